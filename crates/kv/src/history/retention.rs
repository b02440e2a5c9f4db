//! The default retention: which revisions are recent, and how large the history may be.
//!
//! Recent revisions are tracked by the minute, and only while the history exceeds the limit for old revisions. A
//! smaller history loses nothing with age, so it needs no log entries to measure time.
//!
//! Deletions and imports are *protected* for a day: they do not count as old until then. For them, the old revisions of
//! the last day are tracked by the hour.

use lograft_types::{Revision, is_default};
use serde::{Deserialize, Serialize};

/// A revision is recent for at least this long: twice the period that Kubernetes expects.
pub const RECENT_HISTORY_MS: u64 = 10 * PERIOD_MS;

/// A deletion or an import is protected for at least this long.
pub const PROTECTED_HISTORY_MS: u64 = 24 * HOUR_MS;

/// The default limit for recent revisions is at least this many bytes.
pub const MIN_RECENT_HISTORY_BYTES: u64 = 256 << 20;

/// The default limit for old revisions is at least this many bytes.
pub const MIN_OLD_HISTORY_BYTES: u64 = 32 << 20;

/// The default limit for old revisions is the size of the keys' snapshot lines, divided by this.
const OLD_DIVISOR: u64 = 4;

/// The revisions of one such period become old together.
const PERIOD_MS: u64 = 60_000;

/// The revisions of one such period lose their protection together.
const HOUR_MS: u64 = 60 * PERIOD_MS;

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
    /// The last revision that has lost its protection. At most `old`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) released: Revision,
    /// The hours whose revisions are old, but still protected. Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    hours: Vec<Period>,
}

/// The revisions of one minute or hour.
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
        let numbers = |period: &Period| [period.revision.get(), period.clock_ms, period.data_bytes];
        let periods = self.periods.iter().flat_map(numbers);
        let released = (!is_default(&self.released)).then_some(self.released.get());
        let hours = self.hours.iter().flat_map(numbers);
        [self.behind_ms, self.stalled_ms, self.old.get()]
            .into_iter()
            .chain(periods)
            .chain(released)
            .chain(hours)
    }

    /// Returns the length of the JSON encoding without its numbers, in bytes.
    pub(crate) fn syntax_bytes(&self) -> usize {
        let period = r#"{"revision":,"clock_ms":,"data_bytes":},"#.len();
        let list = |periods: &[Period]| (periods.len() * period).saturating_sub(",".len());
        let mut bytes = r#"{"behind_ms":,"stalled_ms":,"old":,"periods":[]}"#.len() + list(&self.periods);
        if !is_default(&self.released) {
            bytes += r#","released":"#.len();
        }
        if !self.hours.is_empty() {
            bytes += r#","hours":[]"#.len() + list(&self.hours);
        }
        bytes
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
        let is_due = |periods: &[Period], lasts_ms| {
            periods.first().is_some_and(|first| is_set_back || first.is_older(lasts_ms, clock_ms))
        };
        is_due(&self.periods, RECENT_HISTORY_MS) || is_due(&self.hours, PROTECTED_HISTORY_MS)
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
        first.is_older(RECENT_HISTORY_MS, latest_ms.saturating_add(self.stalled_ms)).then_some(first.revision)
    }

    /// Removes the oldest period, whose revisions are now counted as old. With `protects`, it joins its hour.
    pub(super) fn end_period(&mut self, protects: bool) {
        let ended = self.periods.remove(0);
        self.old = ended.revision.max(self.old);
        if protects {
            let hour = self.hours.pop_if(|last| last.clock_ms / HOUR_MS == ended.clock_ms / HOUR_MS);
            let data_bytes = hour.map_or(0, |hour| hour.data_bytes).max(ended.data_bytes);
            self.hours.push(Period { data_bytes, ..ended });
        }
    }

    /// Returns the last revision of the oldest hour, if that is no longer protected.
    pub(super) fn expired_hour(&self, latest_ms: u64) -> Option<Revision> {
        let first = self.hours.first()?;
        first
            .is_older(PROTECTED_HISTORY_MS, latest_ms.saturating_add(self.stalled_ms))
            .then_some(first.revision)
    }

    /// Removes the oldest hour, whose protected revisions are now counted as old.
    pub(super) fn end_hour(&mut self) {
        self.released = self.hours.remove(0).revision.max(self.released);
    }

    /// Lets the revisions that are old already stay so, when protection begins.
    pub(super) const fn release_old(&mut self) {
        self.released = self.old;
    }

    /// Returns the default limit for recent revisions, in bytes, after the data has changed from `before` to `now`.
    ///
    /// What the data has shrunk by is added. A deletion only moves memory from the map to the history, so it has no
    /// reason to evict anything.
    pub(super) fn recent_limit_bytes(&self, before: DataSize, now: DataSize) -> u64 {
        let sizes = self.periods.iter().chain(&self.hours).map(|period| period.data_bytes);
        let peak_bytes = sizes.fold(before.charged_bytes().max(now.charged_bytes()), u64::max);
        peak_bytes.max(MIN_RECENT_HISTORY_BYTES).saturating_add(peak_bytes - now.charged_bytes())
    }
}

impl Period {
    const fn is_older(&self, age_ms: u64, clock_ms: u64) -> bool {
        clock_ms.saturating_sub(self.clock_ms) > age_ms
    }
}
