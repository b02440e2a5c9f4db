//! Tests that a registered key comes back, and leaves with its registration.

use std::future::{pending, ready};
use std::time::Duration;

use lograft_client::{Check, Client, Error};
use lograft_harness::until;
use tokio::sync::watch;

use super::setup::{LONG, Log, TIMEOUT, Users, behind_proxy, lease_count, node, soon, text};

const QUICK: Duration = Duration::from_millis(20);

#[tokio::test]
async fn a_key_is_restored_after_any_change_by_another_client() {
    let (_port, other) = node().await;
    let (client, mut log) = Log::attach(&other);
    let registration = client.register("k", "own").ttl(LONG).await.unwrap();
    let mut assert_restored = async |message| {
        log.expect(message).await;
        let entry = other.get("k").await.unwrap().unwrap();
        assert_eq!(entry.text(), Ok("own"));
        entry.lease().unwrap()
    };

    other.delete("k").await.unwrap();
    assert_restored("written again").await;
    other.set("k", "own").await.unwrap();
    assert_restored("another client").await;
    other.set("k", "edited").keep_lease().await.unwrap();
    let lease = assert_restored("another client").await;
    other.raw().revoke(lease).await.unwrap();
    assert_restored("written again").await;

    registration.close().await.unwrap();
    assert_eq!((text(&other, "k").await, lease_count(&other).await), (None, 0));
    assert!(registration.stale().is_some() && registration.registered().await.is_err());
}

#[tokio::test]
async fn a_registration_begins_in_an_outage_and_keeps_its_key_through_the_next() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    proxy.set_up(0, false);
    let registration = client.register("k", "old").ttl(Duration::from_secs(2)).await.unwrap();
    assert!(registration.stale().unwrap().error.is_transient());
    assert_eq!(registration.update("new").await, Ok(None));
    proxy.set_up(0, true);
    log.expect("INFO").await;
    let before = other.get("k").await.unwrap().unwrap();
    assert_eq!(before.text(), Ok("new"));

    proxy.set_up(0, false);
    log.expect("not registered").await;
    proxy.set_up(0, true);
    soon(registration.registered()).await.unwrap();
    assert_eq!(other.get("k").await, Ok(Some(before)));
}

#[tokio::test]
async fn a_new_registration_takes_the_key_over_and_the_displaced_one_stands_by() {
    let (_port, client) = node().await;
    let (old, mut log) = Log::attach(&client);
    let first = old.register("k", "first").ttl(LONG).await.unwrap();
    let created = client.get("k").await.unwrap().unwrap().create_revision();
    let second = client.register("k", "second").ttl(LONG).await.unwrap();
    let taken = client.get("k").await.unwrap().unwrap();
    assert_eq!((taken.text(), taken.create_revision()), (Ok("second"), created), "it was never deleted");

    log.expect("another process has taken the key over").await;
    assert_eq!(first.update("changed").await, Ok(None));
    assert_eq!((client.get("k").await, second.stale()), (Ok(Some(taken)), None));
    drop(second);
    soon(first.registered()).await.unwrap();
    assert_eq!(text(&client, "k").await.unwrap(), "changed");

    let third = client.register("k", "third").ttl(LONG).await.unwrap();
    first.drain(Duration::ZERO).await;
    assert_eq!(text(&client, "k").await.unwrap(), "third");
    third.close().await.unwrap();
    assert_eq!((text(&client, "k").await, lease_count(&client).await), (None, 0));
}

#[tokio::test]
async fn a_successor_that_keeps_crashing_does_not_slow_down_the_one_that_stands_by() {
    let (_port, client) = node().await;
    let _first = client.register("k", "first").ttl(LONG).await.unwrap();
    // With a growing pause in each round, this would take minutes.
    soon(async {
        for _ in 0..100 {
            client.register("k", "second").ttl(LONG).await.unwrap().close().await.unwrap();
            until("the key is taken back", async || text(&client, "k").await.is_some()).await;
        }
    })
    .await;
}

/// Returns a quick check, and the sender of its results. It hangs for `None`.
fn switched_check(initial: Option<bool>) -> (Check, watch::Sender<Option<bool>>) {
    let (sender, receiver) = watch::channel(initial);
    let check = Check::function(move || {
        let result = *receiver.borrow();
        async move {
            match result {
                Some(true) => Ok(()),
                Some(false) => Err("switched off"),
                None => pending().await,
            }
        }
    });
    (check.interval(QUICK).timeout(10 * QUICK), sender)
}

#[tokio::test]
async fn a_key_exists_only_while_its_check_passes() {
    let (_port, other) = node().await;
    let (client, mut log) = Log::attach(&other);
    let predecessor = other.register("k", "old").ttl(LONG).await.unwrap();
    let (check, passes) = switched_check(Some(false));
    let registration = client.register("k", "unready").ttl(LONG).check(check).await.unwrap();
    log.expect("not listed yet: its check does not pass: switched off").await;
    assert_eq!(registration.update("new").await, Ok(None));
    assert_eq!((text(&other, "k").await.unwrap(), predecessor.stale()), ("old".to_owned(), None));

    passes.send_replace(Some(true));
    soon(registration.registered()).await.unwrap();
    assert_eq!(text(&other, "k").await.unwrap(), "new");
    predecessor.close().await.unwrap();

    for (result, reason) in [(Some(false), "switched off"), (None, "no result within")] {
        passes.send_replace(result);
        log.expect(&format!("unlisting the key: its check does not pass: {reason}")).await;
        until("the key is deleted", async || text(&other, "k").await.is_none()).await;
        assert!(registration.stale().is_some());
        passes.send_replace(Some(true));
        soon(registration.registered()).await.unwrap();
    }

    // After a failed check, it takes only a free key.
    passes.send_replace(Some(false));
    log.expect("unlisting").await;
    let _successor = other.register("k", "successor").ttl(LONG).await.unwrap();
    passes.send_replace(Some(true));
    log.expect("standing by").await;
    passes.send_replace(Some(false));
    log.expect("unlisting").await;
    passes.send_replace(Some(true));
    log.expect("standing by").await;
    assert_eq!(text(&other, "k").await.unwrap(), "successor");
}

#[tokio::test]
async fn two_failures_in_a_row_do_not_unlist() {
    let (_port, client) = node().await;
    let (runs, mut counted) = watch::channel(0);
    let check = Check::function(move || {
        runs.send_modify(|runs| *runs += 1);
        ready(if *runs.borrow() % 3 == 1 { Ok(()) } else { Err("flaky") })
    });
    let registration = client.register("k", "").ttl(LONG).check(check.interval(QUICK)).await.unwrap();
    let listed = soon(registration.registered()).await.unwrap();
    let runs = *counted.borrow();
    soon(counted.wait_for(|now| *now > runs + 12)).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().unwrap().revision(), listed);
}

#[tokio::test]
async fn a_check_is_a_url_or_a_command() {
    let (port, other) = node().await;
    let (client, mut log) = Log::attach(&other);
    let register = async |text: &str| {
        let check = Check::new(text).unwrap().interval(QUICK);
        let check = if text.starts_with("sleep") { check.timeout(QUICK) } else { check.timeout(TIMEOUT) };
        client.register("k", "").ttl(LONG).check(check).await.unwrap()
    };

    let address = port.address;
    for passes in [&format!("http://{address}/livez"), &format!("tcp://{address}"), "URL=http://x true"] {
        soon(register(passes).await.registered()).await.unwrap();
    }
    for (fails, reason) in [
        (format!("http://{address}/v1/kv/missing"), "status 404"),
        (format!("https://{address}/livez"), "https://"),
        (format!("tcp://{}", super::dead().await), "refused"),
        ("exit 7".to_owned(), "exit status: 7"),
        ("sleep 600 | cat".to_owned(), "no result within"),
    ] {
        let _registration = register(&fails).await;
        log.expect(reason).await;
    }
    for invalid in [" ", "htp://host/", "tcp://host", "http://", "http://user@host/"] {
        assert!(matches!(Check::new(invalid), Err(Error::Invalid(_))), "{invalid}");
    }
}

#[tokio::test]
async fn a_refusal_fails_the_call_before_the_check_passes() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    users.restrict("other/").await;
    let check = || switched_check(Some(false)).0;
    assert!(matches!(users.ann.register("k", "").check(check()).await, Err(Error::Denied(_))));
    let too_large = users.root.register("k", vec![0; 1600 << 10]).check(check());
    assert!(matches!(too_large.await, Err(Error::Invalid(_))));

    let unlisted = users.root.register("k", "").check(check()).await.unwrap();
    soon(unlisted.drain(LONG)).await;
    assert_eq!(text(&users.root, "k").await, None);
}

#[tokio::test]
async fn a_drain_waits_after_the_deletion_but_not_for_a_cluster_that_hangs() {
    let (port, client) = node().await;
    let registration = client.register("k", "").ttl(LONG).await.unwrap();
    tokio::select! {
        () = registration.drain(LONG) => panic!("the drain has ended"),
        () = until("the key is deleted", async || text(&client, "k").await.is_none()) => {}
    }

    let patient = Client::builder().endpoints(&port.address.to_string()).timeout(LONG).build().unwrap();
    let registration = patient.register("k", "").ttl(LONG).await.unwrap();
    port.script.hold();
    soon(registration.drain(QUICK)).await;
}

#[tokio::test]
async fn after_a_drain_in_an_outage_no_release_waits_for_its_own_timeout() {
    let (port, other) = node().await;
    let client = Client::builder().endpoints(&port.address.to_string()).timeout(LONG).build().unwrap();
    let registration = client.register("k", "").ttl(LONG).await.unwrap();
    let lock = client.lock("lock").ttl(LONG).await.unwrap();
    port.script.hold();
    registration.drain(QUICK).await;
    assert!(soon(lock.unlock()).await.is_err());
    assert!(soon(registration.close()).await.is_err());

    // The revocations go on, and later ones get their whole timeout again.
    port.script.release();
    until("the leases are revoked", async || lease_count(&other).await == 0).await;
    assert_eq!(soon(registration.close()).await, Ok(()));
    client.lock("lock").ttl(LONG).await.unwrap().unlock().await.unwrap();

    let registration = client.register("k", "").ttl(LONG).await.unwrap();
    port.script.hold();
    registration.drain(Duration::from_secs(3)).await;
    tokio::select! {
        biased;
        closed = client.close() => assert!(closed.is_err()),
        () = tokio::time::sleep(Duration::from_secs(1)) => panic!("the client has waited again"),
    }
}

#[tokio::test]
async fn a_refusal_fails_the_call_but_does_not_end_a_registration() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let (ann, mut log) = Log::attach(&users.ann);
    let too_large = vec![0; 1600 << 10];
    assert!(matches!(ann.register("k", &too_large).ttl(LONG).await, Err(Error::Invalid(_))));
    until("no lease is left", async || lease_count(&users.root).await == 0).await;

    let registration = ann.register("k", "valid").ttl(LONG).await.unwrap();
    assert!(matches!(registration.update(&too_large).await, Err(Error::Invalid(_))));
    assert_eq!(registration.stale(), None);

    users.restrict("other/").await;
    assert!(matches!(ann.register("k", "").await, Err(Error::Denied(_))));
    log.expect("not registered").await;
    assert_eq!(registration.update(&too_large).await, Ok(None));
    users.root.delete("k").await.unwrap();
    users.restrict("k").await;
    assert!(matches!(soon(registration.registered()).await, Err(Error::Invalid(_))));
    assert!(matches!(registration.stale().unwrap().error, Error::Invalid(_)));
    assert_eq!(text(&ann, "k").await.unwrap(), "valid");

    assert!(registration.update("new").await.unwrap().is_some());
    assert_eq!(registration.stale(), None);
}
