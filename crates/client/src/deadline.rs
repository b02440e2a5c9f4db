//! Deadlines that also count the time for which the machine is suspended, which `Instant` does not.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Timers stand still during a suspension, so a waiter looks at the other clock this often.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A point in time on two clocks. It has passed as soon as either clock has reached it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    instant: Instant,
    uptime: Option<Duration>,
}

impl Deadline {
    pub(crate) fn now() -> Self {
        Self { instant: Instant::now(), uptime: uptime() }
    }

    pub(crate) fn plus(self, duration: Duration) -> Self {
        Self { instant: self.instant + duration, uptime: self.uptime.map(|uptime| uptime + duration) }
    }

    /// Returns the deadline as an instant, moved forward by any suspension so far.
    pub(crate) fn instant(self) -> Instant {
        // The clocks are read in the opposite order of `now`, so without a suspension the result never varies.
        let remaining = self.uptime.zip(uptime()).map(|(deadline, now)| deadline.saturating_sub(now));
        remaining.map_or(self.instant, |remaining| self.instant.min(Instant::now() + remaining))
    }

    pub(crate) fn remaining(self) -> Duration {
        self.instant().saturating_duration_since(Instant::now())
    }

    pub(crate) fn has_passed(self) -> bool {
        self.remaining().is_zero()
    }

    /// Waits until the deadline has passed.
    pub(crate) async fn reached(self) {
        while !self.has_passed() {
            let poll = self.uptime.map_or(self.instant, |_| Instant::now() + POLL_INTERVAL);
            sleep_until(self.instant().min(poll)).await;
        }
    }
}

/// Reads a clock that keeps running while the machine is suspended; `None` in a simulation, which has its own time.
fn uptime() -> Option<Duration> {
    #[cfg(unix)]
    if lograft_net::simulated().is_none() {
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let clock = rustix::time::ClockId::Boottime;
        // On macOS, this clock counts a suspension, and `Instant` uses another one.
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        let clock = rustix::time::ClockId::Monotonic;
        return rustix::time::clock_gettime(clock).try_into().ok();
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test]
    async fn a_deadline_passes_while_the_machine_is_suspended() {
        let soon = Deadline::now().plus(Duration::from_millis(50));
        let suspended = Deadline { instant: soon.instant + HOUR, ..soon };
        tokio::time::timeout(HOUR / 60, suspended.reached())
            .await
            .expect("the other clock reaches the deadline");
        assert!(suspended.has_passed() && suspended.instant() <= Instant::now());
    }

    #[test]
    fn without_a_suspension_a_deadline_keeps_its_instant() {
        let deadline = Deadline::now().plus(HOUR);
        assert!((0..1000).all(|_| deadline.instant() == deadline.instant && !deadline.has_passed()));
    }
}
