//! Converts real time into the node's ticks.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// Counts elapsed Raft ticks. The count comes from the monotonic clock and not from the number of timer events, because
/// the timer fires late while the actor is busy.
#[derive(Debug)]
pub(super) struct Clock {
    tick: Duration,
    /// The instant up to which ticks have been counted.
    counted: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Clock {
    pub(super) fn new(tick: Duration) -> Self {
        let now = Instant::now();
        Self { tick, counted: now, timer: Box::pin(sleep_until(now)) }
    }

    /// Waits until at most `ticks` uncounted ticks have elapsed. Cancel safe.
    pub(super) async fn wait(&mut self, ticks: u32) {
        let due = self.counted + self.tick * ticks;
        let armed = self.timer.deadline();
        // Do not postpone a running timer. Moving it forward again would cost a system call for each request.
        if armed <= self.counted || due < armed {
            self.timer.as_mut().reset(due);
        }
        self.timer.as_mut().await;
    }

    /// Returns the number of ticks that have elapsed since this method was last called.
    pub(super) fn passed(&mut self) -> u32 {
        let ticks = self.counted.elapsed().as_nanos() / self.tick.as_nanos();
        let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        self.counted += self.tick * ticks;
        ticks
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_shorter_wait_replaces_a_longer_one() {
        let mut clock = Clock::new(Duration::from_millis(10));
        clock.wait(10).await;
        assert_eq!(clock.passed(), 10);
        assert_eq!(clock.wait(10).now_or_never(), None);
        clock.wait(1).await;
        assert_eq!(clock.passed(), 1);
    }
}
