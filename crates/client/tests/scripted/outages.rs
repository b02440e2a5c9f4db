//! Tests that waiters, mirrors and watches keep trying until their client is closed.

use std::time::Duration;

use futures_util::FutureExt;
use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Client, Error, v1};
use lograft_harness::auth::role;
use lograft_harness::until;

use super::locks::until_candidates;
use super::setup::{LONG, Log, TIMEOUT, Users, behind_proxy, lease_count, node, soon};

#[tokio::test]
async fn a_waiter_outlasts_outages_and_leaves_nothing_behind() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    let held = other.lock("job").ttl(LONG).await.unwrap();
    proxy.set_up(0, false);
    let waiter = tokio::spawn(client.lock("job").ttl(Duration::from_secs(2)).into_future());
    for _ in 0..2 {
        proxy.set_up(0, false);
        log.expect(r#"WARN lock "job": not in the queue"#).await;
        proxy.set_up(0, true);
        log.expect(r#"INFO lock "job": joined the queue"#).await;
    }

    // A scripted node expires no lease, so the waiter must have revoked the one that it has lost.
    held.unlock().await.unwrap();
    soon(waiter).await.unwrap().unwrap().unlock().await.unwrap();
    assert_eq!(other.count("job/").await, Ok(0));
}

#[tokio::test]
async fn a_waiter_whose_key_is_deleted_joins_again_until_it_is_refused() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let (ann, mut log) = Log::attach(&users.ann);
    let held = users.root.lock("job").ttl(LONG).await.unwrap();
    let waiter = tokio::spawn(ann.lock("job").ttl(LONG).into_future());
    until_candidates(&users.root, 2).await;
    let candidates = users.root.list("job/").await.unwrap();
    let waiting = candidates.iter().find(|entry| entry.key() != held.key().as_bytes()).unwrap();
    users.root.delete(waiting.key()).await.unwrap();
    log.expect("joined the queue").await;

    users.restrict("other/").await;
    assert!(matches!(soon(waiter).await.unwrap(), Err(Error::Denied(_))));
}

#[tokio::test]
async fn a_wait_that_times_out_in_an_outage_does_not_report_a_holder() {
    let (port, client) = node().await;
    let unreachable = Client::connect(&super::dead().await).unwrap();
    assert!(matches!(soon(unreachable.try_lock("job")).await, Err(Error::BadConnection(_))));
    port.script.hold();
    for client in [client, unreachable] {
        let error = soon(client.lock("job").timeout(Duration::from_millis(200))).await.unwrap_err();
        assert!(error.is_transient(), "{error:?}");
    }
}

#[tokio::test]
async fn a_mirror_keeps_its_keys_in_an_outage_and_says_since_when() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    other.set("a", "").await.unwrap();
    let mirror = client.mirror("").await.unwrap();
    assert_eq!(mirror.stale(), None);

    proxy.set_up(0, false);
    log.expect(r#"WARN mirror of "": not current"#).await;
    let stale = mirror.stale().unwrap();
    assert!(stale.error.is_transient() && stale.since.elapsed().unwrap() < TIMEOUT, "{stale:?}");
    other.set("b", "").await.unwrap();
    assert_eq!(mirror.current().unwrap().len(), 1);

    proxy.set_up(0, true);
    log.expect(r#"INFO mirror of "": current again"#).await;
    assert_eq!((mirror.stale(), mirror.current().unwrap().len()), (None, 2));
}

#[tokio::test]
async fn a_denied_mirror_presents_nothing_as_current_until_it_is_permitted_again() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let (ann, mut log) = Log::attach(&users.ann);
    let revision = users.root.set("m/a", "public").await.unwrap();
    let mut mirror = ann.mirror("m/").await.unwrap();
    users.restrict("other/").await;
    users.root.set("m/a", "secret").await.unwrap();

    log.expect("not current").await;
    assert!(matches!(mirror.current(), Err(Error::Denied(_))));
    assert!(matches!(mirror.wait_for(revision).await, Err(Error::Denied(_))));
    assert!(matches!(ann.mirror("m/").await, Err(Error::Denied(_))));
    mirror.mark_changed();
    assert_eq!(mirror.changed().now_or_never(), None);
    assert_eq!(mirror.snapshot().get("m/a").unwrap().text(), Ok("public"));

    users.restrict("m/").await;
    assert_eq!(soon(mirror.changed()).await.unwrap().get("m/a").unwrap().text(), Ok("secret"));
    assert_eq!(mirror.stale(), None);
}

#[tokio::test]
async fn nothing_is_current_on_a_node_that_reaches_no_quorum() {
    let (port, _) = node().await;
    let [mirroring, watching, registering] =
        [(); 3].map(|()| Log::attach(&Client::connect(&port.address.to_string()).unwrap()));
    let _mirror = mirroring.0.mirror("m/").await.unwrap();
    let _registration = registering.0.register("r", "").ttl(LONG).await.unwrap();
    let mut watch = watching.0.watch("k").start().await.unwrap();
    tokio::spawn(async move { watch.next().await });

    // The node ends its watches when it fails to confirm their next progress notification.
    port.script.hold();
    let mut logs = [mirroring.1, watching.1, registering.1];
    for log in &mut logs {
        log.expect("WARN").await;
    }
    port.script.release();
    for log in &mut logs {
        log.expect("INFO").await;
    }
}

#[tokio::test]
async fn a_quota_refuses_a_new_waiter_but_not_one_that_joins_again() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let (ann, mut log) = Log::attach(&users.ann);
    let _held = users.root.lock("job").ttl(LONG).await.unwrap();
    let other_lease = ann.lease(LONG).await.unwrap();
    let waiter = tokio::spawn(ann.lock("job").ttl(LONG).into_future());
    until_candidates(&users.root, 2).await;
    let quota = Some(v1::Resources { leases: 1, ..Default::default() });
    users.root.raw().change_auth(Change::SetRole(v1::Role { quota, ..role("ann", "") })).await.unwrap();
    assert!(matches!(soon(ann.lock("job")).await, Err(Error::Rejected(_))));

    users.root.delete_prefix("job/").await.unwrap();
    log.expect("quota").await;
    drop(other_lease);
    assert!(soon(waiter).await.unwrap().unwrap().is_held());
}

#[tokio::test]
async fn a_quota_that_stays_full_ends_the_wait_of_a_waiter_that_joins_again() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let _held = users.root.lock("job").ttl(LONG).await.unwrap();
    let _other_lease = users.ann.lease(LONG).await.unwrap();
    let waiter = tokio::spawn(users.ann.lock("job").ttl(Duration::from_secs(2)).into_future());
    until_candidates(&users.root, 2).await;
    let quota = Some(v1::Resources { leases: 1, ..Default::default() });
    users.root.raw().change_auth(Change::SetRole(v1::Role { quota, ..role("ann", "") })).await.unwrap();

    users.root.delete_prefix("job/").await.unwrap();
    assert!(matches!(soon(waiter).await.unwrap(), Err(Error::Rejected(_))));
}

#[tokio::test]
async fn a_watch_that_has_started_waits_for_the_end_of_an_outage() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    let mut watch = client.watch("k").start().await.unwrap();
    let change = tokio::spawn(async move { watch.next().await });
    proxy.set_up(0, false);
    log.expect(r#"WARN watch of "k": disconnected"#).await;
    let missed = other.set("k", "").await.unwrap();
    proxy.set_up(0, true);
    assert_eq!(soon(change).await.unwrap().unwrap().unwrap().revision(), Some(missed));
}

#[tokio::test]
async fn closing_ends_every_wait_and_returns_without_leases() {
    let (_port, client) = node().await;
    let lock = client.lock("job").ttl(LONG).await.unwrap();
    let lease = client.lease(LONG).await.unwrap();
    let waiter = tokio::spawn(client.lock("job").ttl(LONG).into_future());
    until_candidates(&client, 2).await;
    let mut mirror = client.mirror("m/").await.unwrap();
    let mut watch = client.watch("k").start().await.unwrap();
    drop(client.lease(LONG).await.unwrap());
    // This grant is still in flight.
    assert!(client.lease(LONG).now_or_never().is_none());

    client.close().await.unwrap();
    assert!(!lock.is_held() && !lease.is_held());
    assert_eq!(lease_count(&client).await, 0);
    assert_eq!(soon(watch.next()).await, None);
    for error in [
        soon(waiter).await.unwrap().unwrap_err(),
        soon(mirror.changed()).await.unwrap_err(),
        soon(mirror.wait_for(u64::MAX)).await.unwrap_err(),
        client.lease(LONG).await.unwrap_err(),
        client.mirror("m/").await.unwrap_err(),
    ] {
        assert_eq!(error.to_string(), "the client is closed");
    }
}

#[tokio::test]
async fn closing_reports_a_lease_that_it_cannot_revoke() {
    let (port, client) = node().await;
    let lease = client.lease(LONG).await.unwrap();
    port.script.hold();
    assert!(soon(client.close()).await.is_err());
    assert!(!lease.is_held());
}

#[tokio::test]
async fn a_release_that_fails_is_completed_after_the_outage() {
    let (port, other) = node().await;
    let (client, proxy, _) = behind_proxy(&port).await;
    let lock = client.lock("job").ttl(LONG).await.unwrap();
    proxy.set_up(0, false);
    lock.unlock().await.unwrap_err();
    proxy.set_up(0, true);
    until("the lease is revoked", async || lease_count(&other).await == 0).await;
}
