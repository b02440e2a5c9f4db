//! `watch --debounce`: decides when a burst of changes has ended, and when a failed run is repeated.

use std::time::Duration;

use tokio::time::Instant;

use super::FirstBatch;
use crate::cli::exit::print_stderr;
use lograft_client::v1;

/// Continuous changes delay the command by at most this many quiet periods.
pub(super) const MAX_PERIODS: u32 = 10;

/// The first and the longest pause before a failed run is repeated.
const PAUSE_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// The pause after the last run, if that has failed.
#[derive(Debug, Default)]
pub(super) struct Repeats(Option<Duration>);

impl Repeats {
    /// Reports a run that has failed, and returns the pause before the next one.
    pub(super) fn pause_after(&mut self, result: Result<(), String>) -> Option<Duration> {
        let previous = self.0.take();
        let why = result.err()?;
        let pause = previous.map_or(PAUSE_RANGE.0, |previous| PAUSE_RANGE.1.min(2 * previous));
        print_stderr(&format!("{why}; it runs again in {pause:?}, or after the next change"));
        self.0 = Some(pause);
        self.0
    }
}

/// The changes for which the command has not run yet.
#[derive(Debug)]
pub(super) struct Burst {
    pub(super) last_event: Option<v1::Event>,
    /// All changes up to this revision have been received.
    pub(super) revision: u64,
    quiet_period: Duration,
    /// When the quiet period ends.
    quiet_at: Instant,
    /// When the command must run even if changes continue.
    deadline: Instant,
    batch: FirstBatch,
    /// False in the middle of a revision, diff or snapshot.
    is_complete: bool,
}

impl Burst {
    /// Starts a burst that ends once there was no change for `quiet_period`.
    pub(super) fn new(quiet_period: Duration, now: Instant) -> Self {
        Self {
            last_event: None,
            revision: 0,
            quiet_period,
            quiet_at: now + quiet_period,
            deadline: now + quiet_period * MAX_PERIODS,
            batch: FirstBatch::default(),
            is_complete: false,
        }
    }

    /// Makes the burst due again after `pause`. A further change makes it due after `quiet_period`, if that is sooner.
    pub(super) fn repeat(&mut self, pause: Duration, quiet_period: Duration, now: Instant) {
        self.quiet_period = quiet_period;
        self.quiet_at = now + pause;
        self.deadline = now + pause;
    }

    /// Records a response that was received at `now`.
    pub(super) fn add(&mut self, mut response: v1::WatchResponse, now: Instant) {
        self.is_complete = self.batch.ends_with(&response, true);
        self.revision = response.complete_revision;
        if response.restart {
            self.last_event = None;
        }
        if let Some(event) = response.events.pop() {
            self.last_event = Some(event);
            self.quiet_at = now + self.quiet_period;
            self.deadline = self.deadline.min(now + self.quiet_period * MAX_PERIODS);
        }
    }

    /// When the command should run; `None` while a revision, diff or snapshot is incomplete.
    pub(super) fn due(&self) -> Option<Instant> {
        self.is_complete.then(|| self.quiet_at.min(self.deadline))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(2);

    fn change(revision: u64, complete_revision: u64) -> v1::WatchResponse {
        let kv = Some(v1::KeyValue { mod_revision: revision, ..Default::default() });
        let events = vec![v1::Event { kv, ..Default::default() }];
        v1::WatchResponse { events, complete_revision, ..Default::default() }
    }

    #[test]
    fn each_change_restarts_the_quiet_period_up_to_a_limit() {
        let start = Instant::now();
        let mut burst = Burst::new(PERIOD, start);
        burst.add(change(2, 2), start + PERIOD / 2);
        assert_eq!(burst.due(), Some(start + PERIOD / 2 + PERIOD));
        burst.add(v1::WatchResponse { complete_revision: 3, ..Default::default() }, start + PERIOD);
        assert_eq!(burst.due(), Some(start + PERIOD / 2 + PERIOD), "a progress notification is no change");
        burst.add(change(4, 4), start + PERIOD * MAX_PERIODS);
        assert_eq!(burst.due(), Some(start + PERIOD * MAX_PERIODS));
    }

    #[test]
    fn a_burst_never_ends_within_a_revision() {
        let now = Instant::now();
        let mut burst = Burst::new(PERIOD, now);
        burst.add(change(2, 2), now);
        burst.add(change(3, 2), now);
        assert_eq!(burst.due(), None);
        burst.add(change(3, 3), now);
        assert_eq!(burst.due(), Some(now + PERIOD));
    }
}
