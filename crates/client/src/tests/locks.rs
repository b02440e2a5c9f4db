//! Tests of locks, semaphores and leases.

use std::pin::pin;
use std::time::Duration;

use lograft_node::ClientRequest;
use tokio::time::{advance, timeout};

use super::{HOUR, MOMENT, SECOND, at_once, node};
use crate::Error;

#[tokio::test(start_paused = true)]
async fn any_release_of_a_semaphore_admits_the_next_waiter_at_once() {
    let (_port, client, _) = node().await;
    for released in 0..3 {
        let request = client.lock(format!("job{released}")).slots(3).ttl(HOUR);
        let mut holders = Vec::new();
        for _ in 0..3 {
            holders.push(at_once(request.clone()).await.unwrap());
        }
        // The first and the last key are the ends of the range that the waiter watches.
        holders.sort_by(|one, other| one.key().cmp(other.key()));
        let waiter = request.join().await.unwrap();
        let mut turn = pin!(waiter.turn());
        assert!(timeout(SECOND, &mut turn).await.is_err(), "all slots are taken");

        holders.remove(released).unlock().await.unwrap();
        at_once(turn).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn no_holder_shares_a_lock_with_more_others_than_it_allows() {
    let (_port, client, _) = node().await;
    let try_lock = async |slots: u32| client.lock("job").slots(slots).ttl(HOUR).timeout(Duration::ZERO).await;
    for (ahead, own, holds) in [(&[1][..], 3, false), (&[3], 1, false), (&[2], 9, true), (&[2, 5], 5, false)]
    {
        let mut holders = Vec::new();
        for slots in ahead {
            holders.push(try_lock(*slots).await.unwrap());
        }
        assert_eq!(try_lock(own).await.is_ok(), holds, "{own} behind {ahead:?}");
        client.delete_prefix("job/").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_cannot_pose_as_a_semaphore() {
    let (_port, client, _) = node().await;
    assert!(matches!(client.campaign("job", "lograft-slots=2").await, Err(Error::Invalid(_))));
    let leader = client.campaign("job", "me").await.unwrap();
    assert!(matches!(leader.proclaim("lograft-slots=2").await, Err(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_is_acquired_without_listing_its_queue() {
    let (port, client, _) = node().await;
    let _lock = client.lock("job").await.unwrap();
    let seen = port.script.seen();
    assert!(matches!(seen.last(), Some((ClientRequest::Write(_), _))), "{seen:?}");
}

#[tokio::test(start_paused = true)]
async fn releasing_a_lost_lock_fails_even_before_the_holder_has_noticed() {
    let (port, client, _) = node().await;
    let revoked = client.lock("revoked").await.unwrap();
    let deleted = client.lock("deleted").await.unwrap();
    let kept = client.lock("kept").await.unwrap();
    port.script.mute_watches();
    client.raw().revoke(revoked.lease().id()).await.unwrap();
    client.delete(deleted.key()).await.unwrap();

    for lost in [revoked, deleted] {
        assert!(matches!(lost.unlock().await, Err(Error::LeaseExpired(_))));
    }
    assert_eq!(kept.unlock().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_lost_lease_can_be_revoked_but_not_released() {
    let (_port, client, _) = node().await;
    let lost = async || {
        let lease = client.lease(HOUR).await.unwrap();
        client.raw().revoke(lease.id()).await.unwrap();
        lease
    };
    assert_eq!(lost().await.revoke().await, Ok(()));
    assert!(matches!(lost().await.release().await, Err(Error::LeaseExpired(_))));
    assert_eq!(client.lease(HOUR).await.unwrap().release().await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_renewed_at_its_own_interval_and_only_a_renewal_extends_it() {
    let (port, client, _) = node().await;
    let lock = client.lock("job").ttl(30 * SECOND).renew_every(SECOND).await.unwrap();
    let lease = lock.lease();
    for _ in 0..2 {
        assert!(timeout(SECOND + MOMENT, lease.valid_past(lease.until())).await.is_ok());
    }

    port.script.hold();
    assert!(timeout(60 * SECOND, lease.valid_past(lease.until())).await.is_err());
    assert!(!lock.is_held());
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_is_lost_during_a_pause_is_not_valid_past_its_end() {
    let (_port, client, _) = node().await;
    let lease = client.lease(10 * SECOND).await.unwrap();
    let end = lease.until();
    advance(60 * SECOND).await;
    assert!(timeout(SECOND, lease.valid_past(end)).await.is_err());
    assert_eq!(lease.until(), end);
}
