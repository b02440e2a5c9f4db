//! Tests leases and locks against scripted nodes.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::client;
use lograft_client::{Client, Error, Lock, Options, RawClient};
use lograft_kv::Command;
use lograft_node::config::limits::Limits;
use lograft_node::{ClientRequest, RequestError};
use lograft_proto::v1;
use lograft_server::scripted_node::Port;

const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test]
async fn waiters_acquire_a_lock_in_order() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let ttl = Duration::from_secs(60);
    let first = Client::from(client.clone()).campaign("jobs", "n1").ttl(ttl).await.unwrap();
    assert!(first.lease().is_held() && first.key().starts_with("jobs/"));
    let second = Client::from(client.clone()).campaign("jobs", "n2").ttl(ttl).join().await.unwrap();
    let third = Client::from(client.clone()).campaign("jobs", "n3").ttl(ttl).join().await.unwrap();
    let third = tokio::spawn(async move { third.turn().await.map(|()| third) });
    let leader = async || client.leader("jobs").await.unwrap().kv.map(|kv| kv.value);
    assert_eq!(leader().await.as_deref(), Some("n1"));
    first.proclaim("n1, twice").await.unwrap();
    assert_eq!(leader().await.as_deref(), Some("n1, twice"));
    let before = first.revision();
    first.unlock().await.unwrap();
    second.turn().await.unwrap();
    assert!(second.revision() > before, "the fencing token increases with each holder");
    assert_eq!(leader().await.as_deref(), Some("n2"));
    assert!(!third.is_finished());
    second.unlock().await.unwrap();
    third.await.unwrap().unwrap().unlock().await.unwrap();
    assert_eq!(leader().await, None);
}

#[tokio::test]
async fn deleting_its_key_removes_a_lock_holder_or_waiter() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let ttl = Duration::from_secs(60);
    let first = Client::from(client.clone()).lock("jobs").ttl(ttl).await.unwrap();
    let second = Client::from(client.clone()).campaign("jobs", "n2").ttl(ttl).join().await.unwrap();
    let third = Client::from(client.clone()).campaign("jobs", "n3").ttl(ttl).join().await.unwrap();
    let delete = async |lock: &Lock| {
        let delete = v1::DeleteRequest { key: lock.key().to_owned(), ..Default::default() };
        client.delete(delete).await.unwrap();
    };
    delete(&second).await;
    let error = second.turn().await.unwrap_err();
    assert!(error.to_string().starts_with("jobs: removed from the lock queue"), "{error}");
    // The third candidate now waits for the first.
    let third = tokio::spawn(async move { third.turn().await.map(|()| third) });
    assert!(first.is_held());
    delete(&first).await;
    first.lost().await;
    assert!(!first.is_held());
    let lease = first.lease().id();
    first.abandon();
    assert!(third.await.unwrap().unwrap().is_held());
    // Once the lease is revoked, the former holder's writes are fenced.
    let ended = async { while client.keep_alive(lease).await.unwrap().ttl_ms > 0 {} };
    timeout(TIMEOUT, ended).await.expect("the lock's lease is revoked");
}

#[tokio::test]
async fn unread_watches_block_neither_a_lock_nor_another_watch() {
    let port = Port::open(Limits::default()).await;
    let [holder, other] = [(); 2].map(|()| client(&[port.address.to_string()]));
    let lock = Client::from(holder.clone()).lock("jobs").ttl(Duration::from_secs(600)).await.unwrap();
    let watch = async |prefix: &str| {
        let mut watch = holder.watch(v1::WatchRequest { prefix: prefix.to_owned(), ..Default::default() });
        watch.next().await.unwrap();
        watch
    };
    let mut read = watch("jobs/").await;
    let _unread = futures_util::future::join_all((0..8).map(|_| watch("large/"))).await;
    for number in 0..40 {
        let key = format!("large/{number}");
        let value = "x".repeat(200 << 10);
        other.set(v1::SetRequest { key, value, ..Default::default() }).await.unwrap();
    }
    other.delete(v1::DeleteRequest { key: lock.key().to_owned(), ..Default::default() }).await.unwrap();
    timeout(TIMEOUT, lock.lost()).await.expect("the holder detects the lost lock");
    assert_eq!(
        timeout(TIMEOUT, read.next()).await.expect("the watch receives the change").unwrap().events.len(),
        1
    );
}

#[tokio::test]
async fn only_keys_named_after_their_lease_are_lock_candidates() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let ttl = Duration::from_secs(60);
    let set = |key: &str| v1::SetRequest { key: key.to_owned(), ..Default::default() };
    for number in 0..3 {
        client.set(set(&format!("jobs/{number}"))).await.unwrap();
    }
    let nested = Client::from(client.clone()).lock("jobs/cleanup").ttl(ttl).await.unwrap();
    let first = Client::from(client.clone()).lock("jobs").ttl(ttl).await.unwrap();
    let leader = client.leader("jobs").await.unwrap().kv.unwrap();
    assert_eq!(leader.key, first.key());
    // Overwriting the key without its lease breaks the lock, and the leftover key does not block other candidates.
    client.set(set(first.key())).await.unwrap();
    first.lost().await;
    let _second = Client::from(client.clone()).lock("jobs").ttl(ttl).await.unwrap();
    assert!(nested.is_held());
}

#[tokio::test]
async fn a_rejected_lock_request_leaks_no_lease() {
    let port = Port::open(Limits { max_key_bytes: 30, ..Limits::default() }).await;
    let client = client(&[port.address.to_string()]);
    let ttl = Duration::from_secs(60);
    for name in ["", "a name that makes a key that is too long"] {
        assert!(
            matches!(Client::from(client.clone()).lock(name).ttl(ttl).await, Err(Error::Invalid(_))),
            "{name}"
        );
    }
    assert_eq!(client.leases(v1::LeaseListRequest::default()).await.unwrap().leases, []);
}

#[tokio::test]
async fn a_lease_is_granted_by_the_next_endpoint_if_one_hangs() {
    let first = Port::open(Limits::default()).await;
    let second = Port::open(Limits::default()).await;
    let client = client(&[first.address.to_string(), second.address.to_string()]);
    client.get(v1::GetRequest { key: "k".to_owned(), ..Default::default() }).await.unwrap();
    first.script.hold();
    let granted = client.grant(v1::GrantRequest { ttl_ms: 60_000, ..Default::default() }).await.unwrap();
    assert_eq!(client.keep_alive(granted.id).await.unwrap().ttl_ms, 60_000);
}

#[tokio::test]
async fn an_attempt_that_is_applied_late_cannot_bring_a_lease_back() {
    let first = Port::open(Limits::default()).await;
    let second = Port::open(Limits::default()).await;
    first.script.fail_with(RequestError::UnknownOutcome { reason: "it is on its way".to_owned() });
    let client = client(&[first.address.to_string(), second.address.to_string()]);
    let granted = client.grant(v1::GrantRequest { ttl_ms: 60_000, ..Default::default() }).await.unwrap();
    let in_flight = first.script.seen().into_iter().find_map(|(request, _)| match request {
        ClientRequest::Write(Command::Grant { lease, .. }) => Some(lease.get()),
        _ => None,
    });
    assert_ne!(in_flight.expect("the node received the request"), granted.id);
}

#[tokio::test]
async fn a_lease_with_a_reusable_id_is_granted_and_revoked_in_one_attempt_at_a_healthy_node() {
    let first = Port::open(Limits::default()).await;
    let second = Port::open(Limits::default()).await;
    let writes = |port: &Port| {
        port.script
            .seen()
            .iter()
            .filter(|(request, _)| {
                matches!(request, ClientRequest::Write(Command::Grant { .. } | Command::Revoke { .. }))
            })
            .count()
    };
    let grant = || v1::GrantRequest { ttl_ms: 60_000, id: 7, ..Default::default() };
    first.script.fail_with(RequestError::UnknownOutcome { reason: "it is on its way".to_owned() });
    let client_for_first = client(&[first.address.to_string()]);
    assert!(matches!(client_for_first.grant(grant()).await, Err(Error::UnknownOutcome(_))));
    assert!(matches!(client_for_first.revoke(7).await, Err(Error::UnknownOutcome(_))));
    assert_eq!(writes(&first), 2);
    first.script.hold();
    let client_for_both = || client(&[first.address.to_string(), second.address.to_string()]);
    client_for_both().grant(grant()).await.unwrap();
    client_for_both().revoke(7).await.unwrap();
    assert_eq!((writes(&first), writes(&second)), (2, 2));
}

#[tokio::test]
async fn a_lease_that_cannot_be_renewed_is_reported_lost_in_time() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let begun = Instant::now();
    let lease = Client::from(client.clone()).lease(Duration::from_millis(300)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert!(lease.is_held(), "the lease was kept alive meanwhile");
    port.script.hold();
    lease.lost().await;
    assert!(!lease.is_held() && begun.elapsed() >= Duration::from_millis(400));
    port.script.release();
    let ended = Client::from(client.clone()).lease(Duration::from_secs(60)).await.unwrap();
    client.revoke(ended.id()).await.unwrap();
    assert_eq!(client.keep_alive(ended.id()).await.unwrap().ttl_ms, 0);
}

#[tokio::test]
async fn lease_validity_counts_from_the_request_not_the_response() {
    // If the lease expires before its renewal, the run is inconclusive: a slow machine needs a longer TTL.
    for ttl in [1, 4, 16, 64].map(Duration::from_secs) {
        if let Some((received, until)) = renew_with_a_late_response(ttl).await {
            return assert!(until <= received + ttl);
        }
    }
    panic!("no lease was renewed");
}

/// Returns when the node had received a keep-alive, and the lease's new deadline. `None` if the lease expired first.
async fn renew_with_a_late_response(ttl: Duration) -> Option<(Instant, Instant)> {
    let port = Port::open(Limits::default()).await;
    // With this timeout, the keep-alive is not sent again while the lease lasts.
    let options =
        Options { endpoints: vec![port.address.to_string()], command_timeout: ttl, ..Options::default() };
    let lease = Client::from(RawClient::new(&options).unwrap()).lease(ttl).await.ok()?;
    let seen = port.script.seen().len();
    port.script.hold();
    while port.script.seen().len() == seen {
        lease.is_held().then_some(())?;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let received = Instant::now();
    let before = lease.until();
    tokio::time::sleep(Duration::from_millis(50)).await;
    port.script.release();
    while lease.until() == before {
        lease.is_held().then_some(())?;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Some((received, lease.until()))
}

#[tokio::test]
async fn a_lock_is_not_acquired_with_a_lost_lease() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let _first =
        Client::from(client.clone()).campaign("jobs", "n1").ttl(Duration::from_secs(60)).await.unwrap();
    let second = Client::from(client.clone())
        .campaign("jobs", "n2")
        .ttl(Duration::from_millis(300))
        .join()
        .await
        .unwrap();
    port.script.hold();
    let error = second.turn().await.unwrap_err();
    assert!(error.to_string().contains("the lease expired while waiting for the lock"), "{error}");
}

#[tokio::test]
async fn lock_waiters_and_holders_tolerate_a_stalled_watch() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let ttl = Duration::from_millis(500);
    let first = Client::from(client.clone()).lock("jobs").ttl(ttl).await.unwrap();
    let second = Client::from(client.clone()).campaign("jobs", "n2").ttl(ttl).join().await.unwrap();
    port.script.mute_watches();
    let (turn, unlocked) = tokio::join!(timeout(TIMEOUT, second.turn()), first.unlock());
    unlocked.unwrap();
    turn.expect("the lock is free").unwrap();
    let delete = v1::DeleteRequest { key: second.key().to_owned(), ..Default::default() };
    client.delete(delete).await.unwrap();
    timeout(TIMEOUT, second.lost()).await.expect("the lock was broken by another client");
}
