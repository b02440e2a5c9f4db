//! Tests that a registered key comes back, and leaves with its registration.

use std::time::Duration;

use lograft_client::Error;
use lograft_harness::until;

use super::setup::{LONG, Log, Users, behind_proxy, lease_count, node, soon, text};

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
async fn rivals_leave_the_key_alone_until_its_owner_ends() {
    let (_port, client) = node().await;
    let (rival, mut log) = Log::attach(&client);
    let first = client.register("k", "first").ttl(LONG).await.unwrap();
    let before = client.get("k").await;
    let second = rival.register("k", "first").ttl(LONG).await.unwrap();
    log.expect("another process has registered the key").await;
    assert_eq!(second.update("second").await, Ok(None));
    rival.register("k", "third").await.unwrap().close().await.unwrap();
    assert_eq!((client.get("k").await, first.stale()), (before, None));

    drop(first);
    soon(second.registered()).await.unwrap();
    assert_eq!(text(&client, "k").await.unwrap(), "second");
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
