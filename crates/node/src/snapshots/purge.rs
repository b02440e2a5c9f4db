//! Decides how a node replaces the files that hold the values which a compaction has [purged](lograft_kv::Purge).
//!
//! The node starts a new log segment, writes a snapshot that covers the older ones, and then removes those and the older
//! snapshots. The state has the index of the last purge, so this also happens after a restart, and on a member that
//! catches up from a snapshot.

use lograft_storage::LogReport;
use lograft_types::LogIndex;

use crate::snapshots::file::SnapshotInfo;

/// How long the old entries stay. A follower or a continuous backup that still lacked one would need a whole snapshot.
/// Frequent purges also cost only one snapshot in this time.
const DELAY_MS: u64 = 10_000;

/// With a continuous backup, they stay for most of the promised minute, so that a short outage of it leaves no gap.
const BACKUP_DELAY_MS: u64 = 45_000;
const _: () = assert!(DELAY_MS < BACKUP_DELAY_MS && BACKUP_DELAY_MS < 60_000);

/// Everything that [`Purger::next_step`] depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PurgeFacts {
    /// The index of the last purge that the node has applied; 0 if there is none.
    pub(crate) purge_index: LogIndex,
    pub(crate) applied: LogIndex,
    /// The last entry of the log, and its last durable one.
    pub(crate) last: LogIndex,
    pub(crate) persisted: LogIndex,
    pub(crate) newest_snapshot: Option<LogIndex>,
    pub(crate) has_backup: bool,
    pub(crate) now_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PurgeStep {
    Wait,
    /// Start a new log segment.
    Seal,
    /// Write a snapshot that covers this entry.
    Snapshot(LogIndex),
    /// Discard the entries up to this one, and the snapshots before it.
    Discard(LogIndex),
}

#[derive(Clone, Copy, Debug)]
struct Running {
    purge_index: LogIndex,
    discards_at_ms: u64,
    /// The last entry of the segments to remove; `None` until a new segment has begun.
    sealed_through: Option<LogIndex>,
}

/// The progress of purging this node's files. See the [module](self).
#[derive(Debug)]
pub(crate) struct Purger {
    /// No file holds a value that a purge up to this index has discarded.
    clean_through: LogIndex,
    segment_first_index: LogIndex,
    running: Option<Running>,
}

impl Purger {
    /// For a node that starts with these snapshots, and with the log that has just been recovered.
    pub(crate) fn new(snapshots: &[SnapshotInfo], report: &LogReport) -> Self {
        let segment_first_index = report.segment_first_index;
        let before_log = segment_first_index.prev().unwrap_or_default();
        let clean_through = snapshots.iter().map(|file| file.last.index).fold(before_log, LogIndex::min);
        Self { clean_through, segment_first_index, running: None }
    }

    pub(crate) const fn reported(&mut self, report: &LogReport) {
        self.segment_first_index = report.segment_first_index;
    }

    pub(crate) fn next_step(&mut self, facts: &PurgeFacts) -> PurgeStep {
        let Some(running) = &mut self.running else { return self.begin(facts) };
        if self.segment_first_index <= running.purge_index {
            // On a full disk, the new segment begins only when there is space for it.
            return PurgeStep::Wait;
        }

        // A new leader may have shortened the log.
        let sealed = running.sealed_through.or(self.segment_first_index.prev()).unwrap_or_default();
        let through = sealed.min(facts.last);
        running.sealed_through = Some(through);
        if through > facts.applied {
            return PurgeStep::Wait;
        }
        if facts.newest_snapshot < Some(through) {
            return PurgeStep::Snapshot(through);
        }
        // An installed snapshot may cover entries that are not durable yet.
        if facts.now_ms < running.discards_at_ms || facts.newest_snapshot > Some(facts.persisted) {
            return PurgeStep::Wait;
        }

        self.clean_through = through;
        self.running = None;
        PurgeStep::Discard(through)
    }

    fn begin(&mut self, facts: &PurgeFacts) -> PurgeStep {
        let purge_index = facts.purge_index;
        if purge_index <= self.clean_through {
            return PurgeStep::Wait;
        }
        let discards_at_ms = facts.now_ms + if facts.has_backup { BACKUP_DELAY_MS } else { DELAY_MS };
        self.running = Some(Running { purge_index, discards_at_ms, sealed_through: None });
        if self.segment_first_index <= purge_index { PurgeStep::Seal } else { PurgeStep::Wait }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(first_index: u64) -> LogReport {
        LogReport { segment_first_index: LogIndex::new(first_index), ..LogReport::default() }
    }

    /// A node that has purged at entry 5, and has applied and persisted its log up to entry 7.
    fn facts(newest_snapshot: u64, now_ms: u64) -> PurgeFacts {
        let last = LogIndex::new(7);
        let newest_snapshot = Some(LogIndex::new(newest_snapshot));
        PurgeFacts {
            purge_index: LogIndex::new(5),
            applied: last,
            last,
            persisted: last,
            newest_snapshot,
            has_backup: false,
            now_ms,
        }
    }

    #[test]
    fn the_old_files_go_once_a_new_segment_and_a_snapshot_replace_them() {
        let mut purger = Purger::new(&[], &report(1));
        assert_eq!(purger.next_step(&facts(3, 0)), PurgeStep::Seal);
        assert_eq!(purger.next_step(&facts(7, 2 * DELAY_MS)), PurgeStep::Wait, "the segment is still active");

        purger.reported(&report(7));
        let sealed = LogIndex::new(6);
        assert_eq!(purger.next_step(&facts(5, 1)), PurgeStep::Snapshot(sealed));
        assert_eq!(purger.next_step(&facts(7, 1)), PurgeStep::Wait);
        assert_eq!(purger.next_step(&facts(7, DELAY_MS)), PurgeStep::Discard(sealed));
        assert_eq!(purger.next_step(&facts(7, 9 * DELAY_MS)), PurgeStep::Wait);
    }

    #[test]
    fn a_continuous_backup_gets_more_time_to_read_the_old_entries() {
        let with_backup = |now_ms| PurgeFacts { has_backup: true, ..facts(7, now_ms) };
        let mut purger = Purger::new(&[], &report(1));
        assert_eq!(purger.next_step(&with_backup(0)), PurgeStep::Seal);

        purger.reported(&report(7));
        assert_eq!(purger.next_step(&with_backup(44_000)), PurgeStep::Wait);
        assert_eq!(purger.next_step(&with_backup(45_000)), PurgeStep::Discard(LogIndex::new(6)));
    }

    #[test]
    fn a_restarted_node_purges_again_only_if_an_old_segment_is_left() {
        for (first_index, expected) in [(5, PurgeStep::Seal), (6, PurgeStep::Wait)] {
            let mut purger = Purger::new(&[], &report(first_index));
            assert_eq!(purger.next_step(&facts(7, 0)), expected);
            assert_eq!(purger.next_step(&facts(7, DELAY_MS)), PurgeStep::Wait);
        }
    }
}
