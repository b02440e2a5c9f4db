//! Schedules TLS handshakes so that a flood of them delays no request. Failures are counted and logged (rate-limited).

use std::fmt::Display;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use lograft_runtime::rate_limited_log::RateLimitedLog;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};
use tracing::warn;

/// How many TLS handshakes may use the CPU before other tasks get to run.
///
/// With a limit of 4, a flood of handshakes from 200 connections delays an established connection by 45 ms. Without a
/// limit, the delay is seconds (measured in a debug build).
const MAX_CONCURRENT: usize = 4;

/// Schedules the TLS handshakes of one port, and counts their failures.
#[derive(Debug)]
pub(crate) struct Handshakes {
    /// The port's name in logs: `clients`, `peers` or `observers`.
    audience: &'static str,
    turns: Semaphore,
    failures: RateLimitedLog,
}

impl Handshakes {
    pub(super) fn new(audience: &'static str) -> Self {
        Self { audience, turns: Semaphore::new(MAX_CONCURRENT), failures: RateLimitedLog::default() }
    }

    /// Runs a TLS handshake. One of the [`MAX_CONCURRENT`] permits is held only while the handshake is polled, not
    /// while it waits for the client, so a slow client delays no other handshake. Returns `None` if the total wait for
    /// the client exceeds `remaining`.
    ///
    /// Waiting for a permit does not count against the timeout. Otherwise every handshake would time out in a flood.
    pub(super) async fn make<T>(
        &self,
        mut remaining: Duration,
        handshake: impl Future<Output = T>,
    ) -> Option<T> {
        let mut handshake = pin!(handshake);
        loop {
            let turn = self.turns.acquire().await;
            // Yield, so that all other ready tasks run before this handshake step.
            yield_now().await;
            let polled = poll_fn(|context| Poll::Ready(handshake.as_mut().poll(context))).await;
            drop(turn);
            if let Poll::Ready(made) = polled {
                return Some(made);
            }
            let begun = Instant::now();
            // Ignore the result: the remaining time shows whether the client has timed out.
            drop(timeout(remaining, woken()).await);
            remaining = remaining.saturating_sub(begun.elapsed());
            if remaining.is_zero() {
                return None;
            }
        }
    }

    /// The number of failed handshakes.
    pub(super) fn failures(&self) -> u64 {
        self.failures.total()
    }

    /// Counts and logs a failed handshake, or a mismatch between TLS and plaintext.
    pub(super) fn failed(&self, why: impl Display) {
        self.failures.record(|others| warn!(port = self.audience, others, "a TLS handshake failed: {why}"));
    }
}

/// Waits until the task is woken, which signals that the future it has just polled can make progress.
async fn woken() {
    let mut waits = true;
    poll_fn(|_| if std::mem::take(&mut waits) { Poll::Pending } else { Poll::Ready(()) }).await;
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Notify;
    use tokio::task::JoinSet;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn handshakes_yield_to_other_tasks() {
        static MADE: AtomicUsize = AtomicUsize::new(0);
        let handshakes = Arc::new(Handshakes::new("clients"));
        let mut flood = JoinSet::new();
        for _ in 0..100 {
            let handshakes = Arc::clone(&handshakes);
            flood.spawn(async move {
                let made = async { MADE.fetch_add(1, Ordering::Relaxed) };
                handshakes.make(TIMEOUT, made).await
            });
        }
        let mut before = 0;
        while flood.try_join_next().is_some() || !flood.is_empty() {
            yield_now().await;
            let made = MADE.load(Ordering::Relaxed);
            assert!(made - before <= MAX_CONCURRENT, "{before} and then {made}");
            before = made;
        }
        assert_eq!(before, 100);
    }

    #[tokio::test]
    async fn handshakes_that_wait_for_their_clients_hold_up_no_other() {
        let handshakes = Handshakes::new("clients");
        let answer = Notify::new();
        let slow = (0..2 * MAX_CONCURRENT).map(|_| handshakes.make(TIMEOUT, answer.notified()));
        let slow = futures_util::future::join_all(slow);
        let quick = async {
            assert_eq!(handshakes.make(TIMEOUT, async { "made" }).await, Some("made"));
            answer.notify_waiters();
        };
        let all = async { tokio::join!(slow, quick) };
        timeout(TIMEOUT, all).await.expect("nobody waits for a slow client");
    }

    #[tokio::test]
    async fn the_handshake_timeout_excludes_the_wait_for_a_busy_node() {
        let handshakes = Handshakes::new("clients");
        let remaining = Duration::from_millis(50);
        assert_eq!(handshakes.make(remaining, std::future::pending::<()>()).await, None);
        let turns = handshakes.turns.acquire_many(MAX_CONCURRENT as u32).await.unwrap();
        let node_is_busy = async {
            tokio::time::sleep(3 * remaining).await;
            drop(turns);
        };
        let (made, ()) = tokio::join!(handshakes.make(remaining, async { "made" }), node_is_busy);
        assert_eq!(made, Some("made"));
    }
}
