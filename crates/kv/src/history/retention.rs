//! The default retention: which revisions are recent, and how large the history may be.
//!
//! Recent revisions are tracked by the minute, and only while the history exceeds the limit for old revisions. A
//! smaller history loses nothing with age, so it needs no log entries to measure time.

use lograft_types::Revision;
use serde::{Deserialize, Serialize};

/// A revision is recent for at least this long: twice the period that Kubernetes expects.
pub const RECENT_HISTORY_MS: u64 = 10 * PERIOD_MS;

/// The default limit for recent revisions is at least this many bytes.
pub const MIN_RECENT_HISTORY_BYTES: u64 = 256 << 20;

/// The default limit for old revisions is at least this many bytes.
pub const MIN_OLD_HISTORY_BYTES: u64 = 32 << 20;

/// The default limit for old revisions is the size of the keys' snapshot lines, divided by this.
const OLD_DIVISOR: u64 = 4;

/// The revisions of one such period become old together.
const PERIOD_MS: u64 = 60_000;

/// An upper bound on how much more the history charges for a deleted pair than the length of its snapshot line.
const PAIR_EXTRA_BYTES: u64 = 180;

/// The size of a store's keys and values, and what they leave for the history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataSize {
    pub(crate) keys: u64,
    /// The total length of the keys' snapshot lines.
    pub(crate) line_bytes: u64,
    /// See [`Capacity::history_ceiling_bytes`](crate::Capacity::history_ceiling_bytes).
    pub(crate) ceiling_bytes: u64,
    /// What deletions can raise `ceiling_bytes` to.
    pub(crate) max_ceiling_bytes: u64,
    /// Whether there is a space quota, which replaces the default retention.
    pub(crate) has_quota: bool,
}

impl DataSize {
    /// Returns an upper bound on what the history would charge for deleting all keys, in bytes.
    const fn charged_bytes(self) -> u64 {
        self.line_bytes + self.keys * PAIR_EXTRA_BYTES
    }

    /// Returns the default limit for old revisions, in bytes.
    pub(super) fn old_limit_bytes(self) -> u64 {
        (self.line_bytes / OLD_DIVISOR).max(MIN_OLD_HISTORY_BYTES)
    }
}

/// The replicated state that tells recent revisions from old ones.
///
/// Its clock is the latest time in the log, plus the time that passed while the leader's clock was behind that. So a
/// clock that was once far ahead does not keep revisions recent until it catches up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RevisionAges {
    /// How far the last time in the log is behind the latest one.
    behind_ms: u64,
    /// The time that has passed while `behind_ms` was not 0.
    stalled_ms: u64,
    /// The last old revision.
    pub(super) old: Revision,
    /// Oldest first.
    periods: Vec<Period>,
}

/// The recent revisions of one minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Period {
    /// The last revision.
    revision: Revision,
    /// The retention clock at that revision.
    clock_ms: u64,
    /// The largest size that the data had; see [`DataSize::charged_bytes`].
    data_bytes: u64,
}

impl RevisionAges {
    /// Returns the fields in the order of their encoding.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        let periods = self.periods.iter();
        let periods = periods.flat_map(|period| [period.revision.get(), period.clock_ms, period.data_bytes]);
        [self.behind_ms, self.stalled_ms, self.old.get()].into_iter().chain(periods)
    }

    /// Returns the length of the JSON encoding without its numbers, in bytes.
    pub(crate) fn syntax_bytes(&self) -> usize {
        let period = r#"{"revision":,"clock_ms":,"data_bytes":},"#.len();
        r#"{"behind_ms":,"stalled_ms":,"old":,"periods":[]}"#.len()
            + (self.periods.len() * period).saturating_sub(",".len())
    }

    /// Returns the last revision that is old or belongs to a period.
    pub(crate) fn last_revision(&self) -> Revision {
        self.periods.last().map_or(self.old, |last| last.revision.max(self.old))
    }

    /// Returns `behind_ms` and `stalled_ms` after an entry with `time_ms`. `latest_ms` is the latest time before it.
    fn lag_at(&self, latest_ms: u64, time_ms: u64) -> (u64, u64) {
        let behind_ms = latest_ms.saturating_sub(time_ms);
        let elapsed_ms = if behind_ms > 0 { self.behind_ms.saturating_sub(behind_ms) } else { 0 };
        (behind_ms, self.stalled_ms.saturating_add(elapsed_ms))
    }

    /// Advances the clock to the time of an entry. `latest_ms` is the latest time before that entry.
    pub(super) fn set_time(&mut self, latest_ms: u64, time_ms: u64) {
        (self.behind_ms, self.stalled_ms) = self.lag_at(latest_ms, time_ms);
    }

    /// Whether an entry with `time_ms` would end a period, or is needed to measure time after the clock was set back.
    pub(super) fn is_due(&self, latest_ms: u64, time_ms: u64) -> bool {
        let (behind_ms, stalled_ms) = self.lag_at(latest_ms, time_ms);
        let is_set_back = behind_ms.saturating_sub(self.behind_ms) > PERIOD_MS;
        let clock_ms = latest_ms.max(time_ms).saturating_add(stalled_ms);
        self.periods.first().is_some_and(|first| is_set_back || first.is_expired(clock_ms))
    }

    /// Notes that the revisions up to `revision` are recent, and that the data had a size until that revision.
    pub(super) fn extend(&mut self, latest_ms: u64, revision: Revision, data: DataSize) {
        let clock_ms = latest_ms.saturating_add(self.stalled_ms);
        let current = self.periods.pop_if(|last| last.clock_ms / PERIOD_MS == clock_ms / PERIOD_MS);
        let data_bytes = current.map_or(0, |current| current.data_bytes).max(data.charged_bytes());
        self.periods.push(Period { revision, clock_ms, data_bytes });
    }

    /// Returns the last revision of the oldest period, if that is no longer recent.
    pub(super) fn expired(&self, latest_ms: u64) -> Option<Revision> {
        let first = self.periods.first()?;
        first.is_expired(latest_ms.saturating_add(self.stalled_ms)).then_some(first.revision)
    }

    /// Removes the oldest period, whose revisions are now counted as old.
    pub(super) fn end_period(&mut self) {
        self.old = self.periods.remove(0).revision.max(self.old);
    }

    /// Returns the default limit for recent revisions, in bytes, after the data has changed from `before` to `now`.
    ///
    /// What the data has shrunk by is added. A deletion only moves memory from the map to the history, so it has no
    /// reason to evict anything.
    pub(super) fn recent_limit_bytes(&self, before: DataSize, now: DataSize) -> u64 {
        let sizes = self.periods.iter().map(|period| period.data_bytes);
        let peak_bytes = sizes.fold(before.charged_bytes().max(now.charged_bytes()), u64::max);
        peak_bytes.max(MIN_RECENT_HISTORY_BYTES).saturating_add(peak_bytes - now.charged_bytes())
    }
}

impl Period {
    const fn is_expired(&self, clock_ms: u64) -> bool {
        clock_ms.saturating_sub(self.clock_ms) > RECENT_HISTORY_MS
    }
}
