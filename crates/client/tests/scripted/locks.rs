//! Tests how locks are acquired, released and lost, and that writes are fenced by them.

use std::time::Duration;

use futures_util::future::join_all;
use lograft_client::{Client, Error, Lock, Outcome, Reason, key};
use tokio::runtime::{Builder, Runtime};

use super::setup::{LONG, TIMEOUT, Users, connect, lease_count, node, soon, text};

#[track_caller]
fn assert_fenced<T: std::fmt::Debug>(result: Result<T, Error>) {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::LeaseExpired(_)) && !error.is_transient(), "{error:?}");
    assert_eq!((error.outcome(), error.reason()), (Outcome::NotApplied, Some(Reason::LeaseExpired)));
}

/// Waits until the lock `job` has this many candidates.
pub(super) async fn until_candidates(client: &Client, count: u64) {
    let mut mirror = client.mirror("job/").await.unwrap();
    while mirror.snapshot().len() as u64 != count {
        soon(mirror.changed()).await.unwrap();
    }
}

#[tokio::test]
async fn a_client_that_gives_up_leaves_the_queue() {
    let (_port, client) = node().await;
    let held = client.try_lock("job").await.unwrap().expect("the lock is free");
    assert!(client.try_lock("job").await.unwrap().is_none());
    let error = client.lock("job").timeout(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(error, Error::LockHeld("job".to_owned()));
    assert_eq!((client.count("job/").await, lease_count(&client).await), (Ok(1), 1));
    let waiter = tokio::spawn(client.campaign("job", b"\xff").timeout(Duration::MAX).into_future());
    until_candidates(&client, 2).await;
    held.unlock().await.unwrap();
    let elected = soon(waiter).await.unwrap().unwrap();
    let leader = client.leader("job").await.unwrap().unwrap();
    assert_eq!((leader.key_text(), leader.value()), (Ok(elected.key()), &b"\xff"[..]));
    elected.unlock().await.unwrap();
}

#[tokio::test]
async fn dropping_a_lock_or_a_waiter_releases_it_unless_it_is_abandoned() {
    let (_port, client) = node().await;
    let held = client.lock("job").ttl(LONG).await.unwrap();
    tokio::select! {
        _ = client.lock("job").ttl(LONG) => panic!("the lock is held"),
        () = until_candidates(&client, 2) => {}
    }
    until_candidates(&client, 1).await;
    drop(held);
    soon(client.lock("job").ttl(LONG)).await.unwrap().abandon();
    assert!(client.try_lock("job").await.unwrap().is_none());
}

#[test]
fn a_dropped_lock_is_released_although_its_runtime_shuts_down() {
    let server = Runtime::new().unwrap();
    let (port, observer) = server.block_on(node());
    // Each scenario takes the lock, drops it and shuts down the runtime.
    type Scenario = fn(Runtime, Client);
    let scenarios: [(&str, Scenario); 4] = [
        ("an early return from main", |runtime, client| {
            let main = async {
                let _lock = client.lock("job").ttl(LONG).await?;
                client.set("", "an invalid key").await
            };
            assert!(matches!(runtime.block_on(main), Err(Error::Invalid(_))));
        }),
        ("a task that is still running", |runtime, client| {
            let lock = runtime.block_on(client.lock("job").ttl(LONG).into_future()).unwrap();
            runtime.spawn(async move { lock.lost().await });
        }),
        ("outside of the runtime", |runtime, client| {
            drop(runtime.block_on(client.lock("job").ttl(LONG).into_future()).unwrap());
        }),
        ("after the runtime", |runtime, client| {
            let _lock = runtime.block_on(client.lock("job").ttl(LONG).into_future()).unwrap();
            drop(runtime);
        }),
    ];
    for (name, scenario) in scenarios {
        for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
            scenario(builder.enable_all().build().unwrap(), connect(port.address));
            println!("{name}");
            server.block_on(until_candidates(&observer, 0));
        }
    }
}

#[tokio::test]
async fn a_holder_writes_with_all_options_and_a_waiter_with_none() {
    let (_port, client) = node().await;
    let lock = client.lock("job").ttl(LONG).await.unwrap();
    let revision = client.set("k", "1").if_absent().ttl(LONG).fenced_by(&lock).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().unwrap().revision(), revision);
    let again = client.set("k", "2").if_absent().fenced_by(&lock).await;
    assert!(matches!(again, Err(Error::ConditionFailed { found, .. }) if found == revision), "{again:?}");
    let result = client.txn().when(key("k").is_absent()).or_get("k").fenced_by(&lock).await.unwrap();
    assert_eq!((result.succeeded(), result.entries().len()), (false, 1));
    assert_eq!(client.delete("k").fenced_by(&lock).await, Ok(true));
    assert_eq!(client.delete("k").fenced_by(&lock).await, Ok(false));
    let largest = (0..126).fold(client.txn(), |txn, number| txn.set(format!("k{number}"), ""));
    assert!(largest.fenced_by(&lock).await.unwrap().succeeded());

    let waiter = client.lock("job").ttl(LONG).join().await.unwrap();
    assert_fenced(client.set("k", "too early").fenced_by(&waiter).await);
    lock.unlock().await.unwrap();
    soon(waiter.turn()).await.unwrap();
    client.set("k", "3").fenced_by(&waiter).await.unwrap();
    waiter.unlock().await.unwrap();
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    LeaseRevoked,
    KeyDeleted,
    KeyOverwritten,
    KeyRecreated,
    PermissionLost,
    Unreachable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchState {
    Working,
    Silent,
    Broken,
}

/// Takes a lock from its holder, which must notice that, and must not be able to write afterwards.
async fn lose(loss: Loss, watch: WatchState) {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let holder = &users.ann;
    let root = &users.root;
    // With a long TTL, no keep-alive reveals the loss.
    let ttl = if loss == Loss::Unreachable { Duration::from_secs(5) } else { LONG };
    let lock = holder.lock("job").ttl(ttl).await.unwrap();
    holder.set("work", "in time").fenced_by(&lock).await.unwrap();
    match watch {
        WatchState::Working => {}
        WatchState::Silent => port.script.mute_watches(),
        WatchState::Broken => port.script.close_feed(),
    }
    let delayed = holder.set("work", "delayed").fenced_by(&lock);
    match loss {
        Loss::LeaseRevoked => root.raw().revoke(lock.lease().id()).await.map(drop).unwrap(),
        Loss::KeyDeleted => assert!(root.delete(lock.key()).await.unwrap()),
        Loss::KeyOverwritten => root.set(lock.key(), "").await.map(drop).unwrap(),
        Loss::KeyRecreated => {
            root.delete(lock.key()).await.unwrap();
            // This fails if the holder has already noticed, and has revoked its lease.
            drop(root.set(lock.key(), "").lease(lock.lease()).await);
        }
        Loss::PermissionLost => users.restrict("work").await,
        Loss::Unreachable => port.script.hold(),
    }
    // The cluster rejects this write. Unless its watch works, the holder has neither noticed nor revoked its lease.
    match loss {
        Loss::PermissionLost => assert!(matches!(delayed.await, Err(Error::Denied(_)))),
        Loss::Unreachable => {}
        Loss::LeaseRevoked | Loss::KeyDeleted | Loss::KeyOverwritten | Loss::KeyRecreated => {
            assert_fenced(delayed.await);
        }
    }
    let noticed = tokio::time::timeout(TIMEOUT, lock.lost()).await;
    assert!(noticed.is_ok() && !lock.is_held(), "{loss:?} with a {watch:?} watch was not noticed");
    assert_writes_are_fenced(holder, &lock).await;
    port.script.release();
    assert_eq!(text(root, "work").await.unwrap(), "in time");
    lock.abandon();
}

async fn assert_writes_are_fenced(client: &Client, lock: &Lock) {
    assert_fenced(client.set("work", "late").fenced_by(lock).await);
    assert_fenced(client.delete("work").fenced_by(lock).await);
    assert_fenced(client.txn().when(key("work").is_absent()).or_delete("work").fenced_by(lock).await);
    assert_fenced(lock.proclaim("late").await);
}

async fn lose_in_every_way(watch: WatchState) {
    use Loss::*;
    let losses = [LeaseRevoked, KeyDeleted, KeyOverwritten, KeyRecreated, PermissionLost, Unreachable];
    join_all(losses.map(|loss| lose(loss, watch))).await;
}

#[tokio::test]
async fn a_holder_notices_every_loss() {
    lose_in_every_way(WatchState::Working).await;
}

#[tokio::test]
async fn a_holder_with_a_silent_watch_notices_every_loss() {
    lose_in_every_way(WatchState::Silent).await;
}

#[tokio::test]
async fn a_holder_with_a_broken_watch_notices_every_loss() {
    lose_in_every_way(WatchState::Broken).await;
}

#[tokio::test]
async fn releasing_a_lost_lock_fails_even_before_the_holder_has_noticed() {
    let (port, client) = node().await;
    port.script.mute_watches();
    for loss in [Loss::LeaseRevoked, Loss::KeyDeleted, Loss::KeyOverwritten] {
        let lock = client.lock("job").ttl(LONG).await.unwrap();
        if loss == Loss::LeaseRevoked {
            client.raw().revoke(lock.lease().id()).await.unwrap();
        } else if loss == Loss::KeyDeleted {
            client.delete(lock.key()).await.unwrap();
        } else {
            client.set(lock.key(), "").await.unwrap();
        }
        assert_fenced(lock.unlock().await);
        assert_eq!(lease_count(&client).await, 0);
    }
}

#[tokio::test]
async fn only_a_holder_learns_of_a_loss_from_its_release() {
    let (_port, client) = node().await;
    let holder = client.lock("job").ttl(LONG).await.unwrap();
    let waiter = client.lock("job").ttl(LONG).join().await.unwrap();
    client.delete_prefix("job/").await.unwrap();
    soon(holder.lost()).await;
    assert_fenced(holder.unlock().await);
    assert_eq!(waiter.unlock().await, Ok(()));
}

#[tokio::test]
async fn a_lost_lease_can_be_revoked_but_not_released() {
    let (_port, client) = node().await;
    let lost = async || {
        let lease = client.lease(LONG).await.unwrap();
        client.raw().revoke(lease.id()).await.unwrap();
        lease
    };
    assert_eq!(lost().await.revoke().await, Ok(()));
    assert!(matches!(lost().await.release().await, Err(Error::LeaseExpired(_))));
    assert_eq!(client.lease(LONG).await.unwrap().release().await, Ok(()));
    assert_eq!(lease_count(&client).await, 0);
}

#[tokio::test]
async fn any_release_of_a_semaphore_admits_the_next_waiter() {
    let (_port, client) = node().await;
    let request = client.lock("job").slots(3).ttl(LONG);
    let mut holders = Vec::new();
    for _ in 0..3 {
        holders.push(soon(request.clone()).await.unwrap());
    }
    for released in [0, 2, 1] {
        let waiter = request.clone().join().await.unwrap();
        let late = request.clone().timeout(Duration::from_millis(50)).await;
        assert!(matches!(late, Err(Error::LockHeld(_))), "{late:?}");
        let listed = client.raw().locks(Default::default()).await.unwrap().locks.remove(0);
        assert_eq!((listed.holder_count, listed.candidate_count), (3, 4));

        let leaving = holders.remove(released);
        let delayed = client.set("k", "").fenced_by(&leaving);
        let (turn, unlocked) = tokio::join!(soon(waiter.turn()), leaving.unlock());
        turn.and(unlocked).unwrap();
        assert_fenced(delayed.await);
        client.set("k", "").fenced_by(&waiter).await.unwrap();
        holders.push(waiter);
    }
}

#[tokio::test]
async fn no_holder_shares_a_lock_with_more_others_than_it_allows() {
    let (_port, client) = node().await;
    let try_lock = async |slots| client.lock("job").slots(slots).ttl(LONG).timeout(Duration::ZERO).await;
    for (ahead, own, holds) in
        [(&[1][..], 3, false), (&[3], 1, false), (&[2], 1000, true), (&[2, 5], 5, false), (&[5, 5], 2, false)]
    {
        let mut holders = Vec::new();
        for slots in ahead {
            holders.push(try_lock(*slots).await.unwrap());
        }
        assert_eq!(try_lock(own).await.is_ok(), holds, "{own} behind {ahead:?}");
        drop(holders);
        until_candidates(&client, 0).await;
    }

    for invalid in
        [client.lock("job").slots(0), client.lock("job").slots(1001), client.campaign("job", "me").slots(2)]
    {
        assert!(matches!(invalid.await, Err(Error::Invalid(_))));
    }
    assert!(matches!(try_lock(2).await.unwrap().proclaim("me").await, Err(Error::Invalid(_))));
}
