//! Decides when the leader trims the history, the tombstones and the request records.
//!
//! The store keeps its history within its size limits as it applies entries. But it has no clock, disk or settings, so
//! all other trimming needs a command. Each [`Trigger`] yields at most one: the first of these that is due.
//!
//! | Trigger | Condition | Command |
//! |---|---|---|
//! | tick | tombstones are past their retention | `CompactTombstones` |
//! | tick | automatic compaction is due | `Compact` |
//! | tick | revisions are older than [`AutoCompaction::AtLeast`] keeps | `EvictHistory` |
//! | tick | the deadlines of request ids have long passed | `ExpireRequests` |
//! | tick | the store has history to evict, but no entry to apply | a no-op, which carries the time |
//! | disk | keys were deleted on a full disk, and their values fill the history | `EvictHistory`, all of it |
//! | disk | space is short, and recent revisions make the history large | `EvictHistory`, the older half |
//! | disk | writes are about to be refused, and the next snapshot would fit without the history | `EvictHistory`, the older half |

use std::collections::VecDeque;

use lograft_kv::{Command, Store, UserRef};
use lograft_types::Revision;

use crate::config::limits::MIB;
use crate::config::settings::{AutoCompaction, NodeSettings};
use crate::config::tuning::Tuning;

/// The number of revision samples per tombstone retention period.
const SAMPLES: u64 = 64;

/// The longest time between two periodic compactions, as in etcd.
const MAX_PERIOD_MS: u64 = 3_600_000;

/// The time between two compactions by revision, as in etcd.
const REVISIONS_PERIOD_MS: u64 = 300_000;

/// The time between two evictions of excess history.
const EXCESS_PERIOD_MS: u64 = 60_000;

/// One such eviction covers about this many changes at most, so that a large backlog does not stall the node.
const MAX_EXCESS_RECORDS: usize = 100_000;

/// A smaller history is kept after deletions, because evicting it would free too little space to matter.
const MIN_EVICTED_BYTES: u64 = MIB as u64;

/// Why the history is examined.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Trigger {
    Tick {
        now_ms: u64,
        wall_clock_ms: u64,
        /// Whether this node leads, and its state is current and undisputed.
        may_compact: bool,
        /// Whether the whole log is applied.
        is_idle: bool,
    },
    /// The free disk space was measured.
    Disk {
        needs_space: bool,
        /// How much space the next snapshot lacks, now or within seconds.
        missing_bytes: u64,
    },
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct HistoryTrimmer {
    /// Times in milliseconds with the store's revision, oldest first. Followers sample too, so that a new leader has
    /// the age of each tombstone since its process started.
    samples: VecDeque<(u64, Revision)>,
    compaction_due_ms: u64,
    /// Whether keys were deleted on a full disk since the last measurement.
    has_deleted: bool,
    /// The revision to evict through at the next measurement. Until then, watches can still read the deletions.
    deleted_through: Option<Revision>,
}

impl HistoryTrimmer {
    /// Records that a write was accepted only because it deletes.
    pub(crate) const fn deleted_on_full_disk(&mut self) {
        self.has_deleted = true;
    }

    /// Returns the command to propose, if one is due.
    pub(crate) fn due(
        &mut self,
        trigger: Trigger,
        store: &Store,
        leader: &NodeSettings,
        tuning: &Tuning,
    ) -> Option<Command> {
        match trigger {
            Trigger::Tick { now_ms, wall_clock_ms, may_compact, is_idle } => {
                if let Some(through) = self.expired_tombstones(store, tuning.tombstone_retention_ms, now_ms) {
                    return Some(Command::CompactTombstones { through });
                }
                if may_compact
                    && let Some(kept) = leader.auto_compaction
                    && let Some(command) = self.compaction(store, kept, now_ms, wall_clock_ms)
                {
                    return Some(command);
                }
                let through_s = expired_deadline_s(wall_clock_ms, tuning.request_margin_ms);
                if may_compact && store.has_requests_until(through_s) {
                    return Some(Command::ExpireRequests { through_s });
                }
                (is_idle && store.is_eviction_due(wall_clock_ms)).then_some(Command::Noop)
            }
            Trigger::Disk { needs_space, missing_bytes } => self
                .eviction(store, needs_space, missing_bytes)
                .map(|through| Command::EvictHistory { through }),
        }
    }

    /// Takes a sample if one is due, and then returns the revision through which tombstones are `age_ms` old.
    fn expired_tombstones(&mut self, store: &Store, age_ms: u64, now_ms: u64) -> Option<Revision> {
        if self.samples.back().is_some_and(|(sampled_ms, _)| now_ms < sampled_ms + age_ms / SAMPLES) {
            return None;
        }
        self.samples.push_back((now_ms, store.revision()));

        // Of the expired samples, only the newest is needed.
        let expired = self.samples.partition_point(|(sampled_ms, _)| sampled_ms + age_ms <= now_ms);
        self.samples.drain(..expired.checked_sub(1)?);
        let (_, through) = self.samples[0];
        store.has_tombstones_until(through).then_some(through)
    }

    /// Returns the command that discards what is not `kept`, once per period.
    fn compaction(
        &mut self,
        store: &Store,
        kept: AutoCompaction,
        now_ms: u64,
        wall_clock_ms: u64,
    ) -> Option<Command> {
        if now_ms < self.compaction_due_ms {
            return None;
        }
        match kept {
            AutoCompaction::Periodic(kept_ms) => {
                self.compaction_due_ms = now_ms + kept_ms.min(MAX_PERIOD_MS);
                compact_at(store, store.revision_before(wall_clock_ms.saturating_sub(kept_ms)).ok()?)
            }
            AutoCompaction::Revisions(kept) => {
                self.compaction_due_ms = now_ms + REVISIONS_PERIOD_MS;
                compact_at(store, Revision::new(store.revision().get().checked_sub(kept)?))
            }
            // Unlike a compaction, an eviction does not make a client's own `Compact` at an earlier revision fail.
            AutoCompaction::AtLeast(kept_ms) => {
                self.compaction_due_ms = now_ms + EXCESS_PERIOD_MS;
                let through =
                    store.excess_history(wall_clock_ms.saturating_sub(kept_ms), MAX_EXCESS_RECORDS)?;
                Some(Command::EvictHistory { through })
            }
        }
    }

    /// Returns the revision to evict through. The history is part of every snapshot, so without this, deleting would
    /// free no space, and overwriting a few keys could fill a small disk.
    fn eviction(&mut self, store: &Store, needs_space: bool, missing_bytes: u64) -> Option<Revision> {
        let is_deleting = std::mem::take(&mut self.has_deleted);
        let due = std::mem::replace(&mut self.deleted_through, is_deleting.then(|| store.revision()));
        if let Some(through) = due
            && store.history_line_bytes() >= MIN_EVICTED_BYTES
        {
            // The last deletions may have been applied only after the previous measurement.
            return Some(if is_deleting { through } else { store.revision() });
        }

        let history = store.history_status();
        let is_large = history.size_bytes / 3 > history.old_limit_bytes / 2;
        let middle = Revision::new(history.floor.next().get().midpoint(store.revision().get()));
        let blocks_writes =
            missing_bytes > 0 && store.history_line_bytes() >= missing_bytes.max(MIN_EVICTED_BYTES);
        (needs_space && is_large || blocks_writes).then_some(middle)
    }
}

/// The last deadline that is at least `margin_ms` old. It advances in steps of a fifth of that, so that one entry
/// expires the records of many writes.
fn expired_deadline_s(wall_clock_ms: u64, margin_ms: u64) -> u64 {
    let step_ms = margin_ms / 5;
    wall_clock_ms.saturating_sub(margin_ms) / step_ms * step_ms / 1000
}

/// Returns the command that compacts at `revision`, unless that would discard nothing.
fn compact_at(store: &Store, revision: Revision) -> Option<Command> {
    let history = store.history_status();
    let done = history.compacted.max(history.restored).max(Revision::EMPTY_STORE);
    (revision > done).then(|| as_operator(store, Command::Compact { revision, purge: false }))
}

/// Clients compact too, so the store accepts that command only from an operator.
fn as_operator(store: &Store, command: Command) -> Command {
    match store.enabled_access().and_then(|access| access.operators().next()) {
        Some((operator, _)) => Command::Authenticated(UserRef::User(operator.clone()), Box::new(command)),
        None => command,
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::{Capacity, Publication, with_time};

    use super::*;

    fn set(value_bytes: usize) -> Command {
        Command::Set { key: "k".into(), value: vec![b'v'; value_bytes].into(), if_mod_revision: None }
    }

    fn apply(store: &mut Store, command: &Command, time_ms: u64) {
        store.apply(store.applied().next(), &with_time(&command.encode(), time_ms)).unwrap();
    }

    #[test]
    fn compaction_keeps_the_retention_in_both_modes() {
        let mut store = Store::new();
        (2..=10).for_each(|revision| apply(&mut store, &set(1), revision * 1000));
        let compact = |revision| Some(Command::Compact { revision: Revision::new(revision), purge: false });
        for (kept, period_ms, expected) in [
            (AutoCompaction::Revisions(3), REVISIONS_PERIOD_MS, compact(7)),
            (AutoCompaction::Revisions(30), REVISIONS_PERIOD_MS, None),
            (AutoCompaction::Periodic(4500), 4500, compact(5)),
            (AutoCompaction::Periodic(9000), 9000, None),
        ] {
            let leader = NodeSettings { auto_compaction: Some(kept), ..NodeSettings::default() };
            let mut trimmer = HistoryTrimmer::default();
            let mut tick = |now_ms, may_compact| {
                let trigger = Trigger::Tick { now_ms, wall_clock_ms: 10_000, may_compact, is_idle: false };
                trimmer.due(trigger, &store, &leader, &Tuning::default())
            };
            assert_eq!(tick(0, false), None);
            let ticks = [0, period_ms - 1, period_ms].map(|now_ms| tick(now_ms, true));
            assert_eq!(ticks, [expected.clone(), None, expected], "{kept:?}");
        }
    }

    #[test]
    fn only_revisions_that_are_both_old_and_beyond_the_default_limit_are_evicted() {
        let leader =
            NodeSettings { auto_compaction: Some(AutoCompaction::AtLeast(100)), ..NodeSettings::default() };
        let due = |store: &Store, wall_clock_ms| {
            let trigger = Trigger::Tick { now_ms: 0, wall_clock_ms, may_compact: true, is_idle: false };
            HistoryTrimmer::default().due(trigger, store, &leader, &Tuning::default())
        };
        let evict = |through| Some(Command::EvictHistory { through: Revision::new(through) });
        let quota = |quota_bytes| {
            let capacity = Capacity { quota_bytes, ..Capacity::default() };
            Command::Publish(Publication { members: Vec::new(), capacity })
        };

        // Revisions 3 to 42 each replace a value of 1 MiB. The default limit holds 31 of them.
        let mut store = Store::new();
        apply(&mut store, &Command::Upgrade { feature_level: lograft_types::level::CURRENT }, 1);
        apply(&mut store, &quota(2 << 30), 1);
        (2..=42).for_each(|revision| apply(&mut store, &set(MIB), revision));
        assert_eq!(
            [0, 102, 106, 1000].map(|time_ms| due(&store, time_ms)),
            [None, None, evict(5), evict(11)]
        );
        assert_eq!(store.excess_history(1000, 3), Some(Revision::new(4)));

        for command in [evict(11).unwrap(), Command::LimitHistory { limit_bytes: 1 << 30 }, quota(0)] {
            let mut store = store.clone();
            apply(&mut store, &command, 42);
            assert_eq!(due(&store, 1000), None, "{command:?}");
        }
    }

    fn measure_twice(trimmer: &mut HistoryTrimmer, store: &Store) -> [Option<Command>; 2] {
        [Trigger::Disk { needs_space: false, missing_bytes: 0 }; 2]
            .map(|trigger| trimmer.due(trigger, store, &NodeSettings::default(), &Tuning::default()))
    }

    #[test]
    fn a_history_gives_way_to_writes_only_if_that_makes_the_next_snapshot_fit() {
        let mut store = Store::new();
        for _ in 0..9 {
            apply(&mut store, &set(MIB), 1000);
        }
        for (missing_mib, evicts) in [(0, false), (1, true), (7, true), (20, false)] {
            let trigger = Trigger::Disk { needs_space: true, missing_bytes: missing_mib << 20 };
            let due =
                HistoryTrimmer::default().due(trigger, &store, &NodeSettings::default(), &Tuning::default());
            assert_eq!(due.is_some(), evicts, "{missing_mib} MiB");
        }
    }

    #[test]
    fn a_large_history_is_evicted_one_measurement_after_a_deletion_on_a_full_disk() {
        let mut store = Store::new();
        let mut trimmer = HistoryTrimmer::default();
        apply(&mut store, &set(MIB), 1000);
        apply(&mut store, &Command::Delete { key: "k".into(), if_mod_revision: None }, 1000);
        assert_eq!(measure_twice(&mut trimmer, &store), [None, None]);

        trimmer.deleted_on_full_disk();
        let command = Command::EvictHistory { through: store.revision() };
        assert_eq!(measure_twice(&mut trimmer, &store), [None, Some(command.clone())]);
        assert!(command.is_leader_only() && command.only_deletes());
        apply(&mut store, &command, 1000);
        assert_eq!((store.history_status().size_bytes, store.history_status().floor), (0, store.revision()));

        trimmer.deleted_on_full_disk();
        assert_eq!(measure_twice(&mut trimmer, &store), [None, None], "the history is small");
    }
}
