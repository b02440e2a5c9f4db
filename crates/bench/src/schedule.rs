//! The open loop: when operations are due.
//!
//! A dedicated thread releases operations when they are due, because tokio's timers are accurate only to a millisecond,
//! which is longer than most operations take. Clients take the released operations in order.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The maximum delay before the clock thread notices a stop request.
const MAX_SLEEP: Duration = Duration::from_millis(50);

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// Operations at a fixed rate.
#[derive(Debug)]
pub(super) struct Schedule {
    rate: u32,
    begin: Instant,
    end: Instant,
    /// One permit for each operation that is due and not taken; closed when the schedule is over.
    permits: Semaphore,
    released: AtomicU64,
    taken: AtomicU64,
}

impl Schedule {
    /// `rate` operations per second, at least 1, from `begin` up to but not including `end`.
    pub(super) fn new(rate: u32, begin: Instant, end: Instant) -> Self {
        assert!(rate > 0, "the rate must be positive");
        let permits = Semaphore::new(0);
        let released = AtomicU64::new(0);
        let taken = AtomicU64::new(0);
        Self { rate, begin, end, permits, released, taken }
    }

    /// Waits for the next operation. Returns its number and when it was due, or `None` if the schedule is over.
    pub(super) async fn next(&self) -> Option<(usize, Instant)> {
        self.permits.acquire().await.ok()?.forget();
        let index = self.taken.fetch_add(1, Ordering::Relaxed);
        Some((usize::try_from(index).expect("the operation count should fit in usize"), self.due(index)))
    }

    /// Returns the number of operations that were due but not taken by any client.
    pub(super) fn unsent(&self) -> u64 {
        self.released.load(Ordering::Relaxed) - self.taken.load(Ordering::Relaxed)
    }

    /// Releases operations as they become due. Blocks until the end, or until stopped.
    pub(super) fn run_clock(&self, stopped: &AtomicBool) {
        loop {
            let now = Instant::now();
            if now >= self.end || stopped.load(Ordering::Relaxed) {
                break;
            }
            let next = self.release(now).min(self.end);
            std::thread::sleep(next.saturating_duration_since(Instant::now()).min(MAX_SLEEP));
        }
        if !stopped.load(Ordering::Relaxed) {
            // Release the operations that became due since the last round.
            self.release(self.end);
        }
        self.permits.close();
    }

    /// Releases the operations due by `now`. Returns when the next operation is due.
    fn release(&self, now: Instant) -> Instant {
        let due = self.due_before(now.min(self.end));
        let new = due.saturating_sub(self.released.fetch_max(due, Ordering::Relaxed));
        self.permits.add_permits(usize::try_from(new).expect("the operation count should fit in usize"));
        self.due(due)
    }

    /// How many operations are due at or before this time, not counting one due exactly at the end.
    fn due_before(&self, time: Instant) -> u64 {
        let nanos = time.saturating_duration_since(self.begin).as_nanos();
        let due = nanos * u128::from(self.rate) / NANOS_PER_SECOND;
        let is_end = time == self.end && (nanos * u128::from(self.rate)).is_multiple_of(NANOS_PER_SECOND);
        u64::try_from(due).expect("the operation count should fit in u64") + u64::from(!is_end)
    }

    /// Returns the due time of the operation with this zero-based index, rounded up to a nanosecond.
    fn due(&self, index: u64) -> Instant {
        let nanos = (u128::from(index) * NANOS_PER_SECOND).div_ceil(u128::from(self.rate));
        self.begin
            + Duration::from_nanos(
                u64::try_from(nanos).expect("an operation's scheduled time in nanoseconds should fit in u64"),
            )
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn schedule(rate: u32, length: Duration) -> Schedule {
        let begin = Instant::now();
        Schedule::new(rate, begin, begin + length)
    }

    #[test]
    fn a_delayed_operation_keeps_its_scheduled_time() {
        let schedule = schedule(100, ms(1000));
        // No client was free for 35 ms, during which four operations became due.
        assert_eq!(schedule.release(schedule.begin + ms(35)), schedule.begin + ms(40));
        for index in 0..4 {
            let intended = schedule.begin + ms(10 * index as u64);
            assert_eq!(schedule.next().now_or_never(), Some(Some((index, intended))));
        }
        assert_eq!(schedule.next().now_or_never(), None, "the next operation is not due");
    }

    #[test]
    fn every_operation_is_released_once_and_at_its_time() {
        for rate in [1, 3, 7, 1000, 999_983, 1_000_000] {
            let schedule = schedule(rate, ms(3000));
            let mut at = schedule.begin;
            for index in 1..100 {
                let next = schedule.release(at);
                assert_eq!(schedule.released.load(Ordering::Relaxed), index, "at {rate} per second");
                schedule.release(next - Duration::from_nanos(1));
                assert_eq!(schedule.released.load(Ordering::Relaxed), index, "not earlier, at {rate}");
                at = next;
                if at >= schedule.end {
                    break;
                }
            }
            schedule.release(schedule.end);
            assert_eq!(schedule.unsent(), u64::from(rate) * 3, "none is due at the end");
        }
    }

    #[test]
    fn operations_not_taken_before_the_end_count_as_unsent() {
        let schedule = schedule(1000, ms(20));
        schedule.release(schedule.begin);
        assert_eq!(schedule.next().now_or_never(), Some(Some((0, schedule.begin))));
        schedule.run_clock(&AtomicBool::new(false));
        assert_eq!(schedule.next().now_or_never(), Some(None), "the schedule has ended");
        assert_eq!(schedule.unsent(), 19);
    }

    #[test]
    fn a_schedule_that_was_stopped_is_over() {
        let schedule = schedule(1, ms(1_000_000));
        schedule.run_clock(&AtomicBool::new(true));
        assert_eq!(schedule.next().now_or_never(), Some(None));
        assert_eq!(schedule.unsent(), 0);
    }
}
