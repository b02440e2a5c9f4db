//! Tests of health checks, takeovers and drains.

use std::future::ready;

use futures_util::FutureExt;
use tokio::sync::watch;
use tokio::time::{Instant, advance, sleep, timeout};

use super::{HOUR, MOMENT, SECOND, at_once, node, text};
use crate::{Check, Error};

/// Returns a check that fails at first, and the sender of its results. It runs once per second.
fn switched_check() -> (Check, watch::Sender<bool>) {
    let (sender, passes) = watch::channel(false);
    (Check::function(move || ready(if *passes.borrow() { Ok(()) } else { Err("switched off") })), sender)
}

#[tokio::test(start_paused = true)]
async fn one_passed_check_lists_a_key_and_three_failures_in_a_row_unlist_it() {
    let (_port, client, _) = node().await;
    let (check, passes) = switched_check();
    let _registration = client.register("k", "").ttl(HOUR).check(check).await.unwrap();
    sleep(SECOND / 2).await;
    assert_eq!(text(&client, "k").await, None);

    for (result, runs, is_listed) in [
        (true, 1, true),
        (false, 2, true),
        (true, 1, true),
        (false, 2, true),
        (false, 1, false),
        (true, 1, true),
    ] {
        passes.send_replace(result);
        sleep(runs * SECOND).await;
        assert_eq!(text(&client, "k").await.is_some(), is_listed, "after {runs} runs with {result}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_that_ends_by_its_own_timer_is_reported_as_too_slow() {
    let (_port, client, _) = node().await;
    // It fails in the same step in which its time runs out.
    let check = Check::function(|| async {
        advance(SECOND).now_or_never();
        Err("its own timeout")
    });
    let registration = client.register("k", "").ttl(HOUR).check(check.timeout(SECOND)).await.unwrap();
    sleep(10 * SECOND).await;
    let why = registration.stale().unwrap().error.to_string();
    assert!(why.contains("no result within"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn a_refusal_fails_a_registration_before_its_check_passes() {
    let (_port, client, _) = node().await;
    let too_large = client.register("k", vec![0_u8; 1600 << 10]).check(switched_check().0);
    assert!(matches!(too_large.await, Err(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn a_displaced_registration_stands_by_and_takes_the_free_key_back_at_once() {
    let (_port, client, _) = node().await;
    let first = client.register("k", "first").ttl(HOUR).await.unwrap();
    for _ in 0..3 {
        let second = at_once(client.register("k", "second").ttl(HOUR)).await.unwrap();
        let taken = client.get("k").await.unwrap().unwrap();
        assert_eq!(taken.text(), Ok("second"));
        sleep(SECOND).await;
        assert_eq!(client.get("k").await, Ok(Some(taken)));
        assert!(first.stale().is_some());

        second.close().await.unwrap();
        at_once(first.registered()).await.unwrap();
        assert_eq!(text(&client, "k").await.unwrap(), "first");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_worker_of_a_replaced_instance_leaves_the_key_to_the_successor() {
    let (_port, client, _) = node().await;
    let worker = || client.register("k", "old").ttl(HOUR);
    let (check, passes) = switched_check();
    let before_its_sibling = worker().check(check.clone()).await.unwrap();
    sleep(MOMENT).await;
    let sibling = worker().await.unwrap();
    let after_its_sibling = worker().check(check).await.unwrap();
    sleep(MOMENT).await;

    let successor = client.register("k", "new").ttl(HOUR).await.unwrap();
    let taken = client.get("k").await.unwrap();
    passes.send_replace(true);
    sleep(2 * SECOND).await;
    assert_eq!(client.get("k").await.unwrap(), taken);

    sibling.close().await.unwrap();
    before_its_sibling.close().await.unwrap();
    assert_eq!(client.get("k").await.unwrap(), taken);
    successor.close().await.unwrap();
    at_once(after_its_sibling.registered()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_restarted_instance_takes_its_key_from_one_that_has_only_filled_the_gap() {
    let (_port, client, _) = node().await;
    let previous = client.register("k", "previous").ttl(HOUR).await.unwrap();
    let crashed = client.register("k", "current").ttl(HOUR).await.unwrap();
    let (check, passes) = switched_check();
    let restarted = client.register("k", "current").ttl(HOUR).check(check).await.unwrap();
    sleep(MOMENT).await;
    crashed.close().await.unwrap();
    at_once(previous.registered()).await.unwrap();

    passes.send_replace(true);
    sleep(2 * SECOND).await;
    assert!(restarted.stale().is_none());
    assert_eq!(text(&client, "k").await.unwrap(), "current");
}

#[tokio::test(start_paused = true)]
async fn a_drain_deletes_the_key_and_then_waits_unless_it_was_never_listed() {
    let (_port, client, _) = node().await;
    let listed = client.register("k", "").ttl(HOUR).await.unwrap();
    let begun = Instant::now();
    tokio::join!(listed.drain(3 * SECOND), async {
        sleep(MOMENT).await;
        assert_eq!(text(&client, "k").await, None);
    });
    assert_eq!(begun.elapsed().as_secs(), 3);

    let unlisted = client.register("k", "").check(switched_check().0).await.unwrap();
    at_once(unlisted.drain(3 * SECOND)).await;
}

#[tokio::test(start_paused = true)]
async fn in_an_outage_neither_a_drain_nor_a_later_release_waits_for_its_timeout() {
    let (port, client, _) = node().await;
    let registration = client.register("k", "").ttl(HOUR).await.unwrap();
    let lease = client.lease(HOUR).await.unwrap();
    port.script.hold();
    assert!(timeout(3 * SECOND + MOMENT, registration.drain(3 * SECOND)).await.is_ok());
    assert!(matches!(timeout(SECOND / 2, lease.revoke()).await, Ok(Err(_))));
}
