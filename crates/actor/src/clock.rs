//! Converts real time into the node's ticks.

use std::time::Duration;

use tokio::time::{Instant, Interval, interval_at};

/// Counts elapsed Raft ticks. The count comes from the monotonic clock and not from the number of timer events, because
/// the timer fires late while the actor is busy.
#[derive(Debug)]
pub(super) struct Clock {
    tick: Duration,
    /// The instant up to which ticks have been counted.
    counted: Instant,
    timer: Interval,
}

impl Clock {
    pub(super) fn new(tick: Duration) -> Self {
        let now = Instant::now();
        Self { tick, counted: now, timer: interval_at(now + tick, tick) }
    }

    /// Waits until the next tick is due. Cancel safe.
    pub(super) async fn tick(&mut self) {
        self.timer.tick().await;
    }

    /// Returns the number of ticks that have elapsed since this method was last called.
    pub(super) fn passed(&mut self) -> u32 {
        let ticks = self.counted.elapsed().as_nanos() / self.tick.as_nanos();
        let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        if ticks > 0 {
            self.counted += self.tick * ticks;
            self.timer.reset_at(self.counted + self.tick);
        }
        ticks
    }
}
