//! Reacts to corruption. A node whose state is intact replaces a corrupt file from memory while it keeps serving. A
//! node whose state is wrong halts, and its owner starts it again from its files.

use std::ops::RangeInclusive;

use lograft_storage::incidents::{IncidentKind, Incidents, IndexedHash};
use lograft_storage::snapshot::SnapshotId;
use lograft_types::LogIndex;

use super::Node;
use crate::event::Effects;
use crate::health::halt::HaltReason;
use crate::health::state_hashes::Verdict;
use crate::peers::identity;
use crate::peers::messages::Envelope;
use crate::repair::Offer;

impl Node {
    /// The corruption that this node has detected.
    pub const fn incidents(&self) -> &Incidents {
        &self.incidents
    }

    /// What this node has for a peer that lacks `range`. The caller [reads](Offer::read_entries) the entries in the
    /// returned range.
    pub fn offer(&self, range: RangeInclusive<LogIndex>) -> (Offer, RangeInclusive<LogIndex>) {
        let (first, last) = range.into_inner();
        let snapshot =
            self.snapshots.newest().filter(|file| file.last.index >= first && !self.comparison.is_disputed());
        let offer = Offer {
            entries: Vec::new(),
            first_term: self.raft.term_at(first).ok(),
            committed: view!(self).last_committed(),
            leads: self.raft.is_leader(),
            snapshot: snapshot.copied(),
            membership: self.committed_members().clone(),
        };
        // After the durable entries, the disk may still hold replaced ones.
        (offer, first..=last.min(self.raft.persisted_index()))
    }

    /// Changes one bit of a value in memory, as failing hardware would. Returns whether the key has a value to change.
    #[doc(hidden)]
    pub fn inject_bit_flip(&mut self, key: &[u8], position: usize) -> bool {
        self.applier.inject_bit_flip(key, position)
    }

    /// Whether the members' states differ without a majority, so that writes are refused.
    pub(super) fn has_alarm(&self) -> bool {
        self.incidents.is_open(IncidentKind::Disagreement)
    }

    pub(super) fn on_hashes(&mut self, envelope: &Envelope, hashes: Vec<IndexedHash>, effects: &mut Effects) {
        if identity::check_sender(view!(self), envelope).is_ok() {
            self.comparison.received(envelope.from, hashes, self.pending.now_ms());
            self.compare_hashes(effects);
        }
    }

    /// Called every tick.
    pub(super) fn report_hashes(&mut self, effects: &mut Effects) {
        if let Some(hashes) = self.comparison.take_report(self.pending.now_ms()) {
            effects.hashes = Some(hashes);
            self.compare_hashes(effects);
        }
    }

    fn compare_hashes(&mut self, effects: &mut Effects) {
        match self.comparison.judge(
            self.raft.configuration(),
            self.raft.persisted_index(),
            self.pending.now_ms(),
        ) {
            Verdict::Undisputed => self.repaired(IncidentKind::Disagreement, effects),
            Verdict::Pending => {}
            Verdict::NoMajority(index) => {
                let detail = format!("the members' states differ at index {index}, and no majority agrees");
                self.detected(IncidentKind::Disagreement, detail, effects);
            }
            Verdict::Diverged(expected) => effects.halt = Some(HaltReason::Diverged(expected)),
        }
    }

    pub(super) fn on_snapshot_corrupt(&mut self, id: SnapshotId, reason: String, effects: &mut Effects) {
        if self.snapshots.snapshot_corrupt(id, self.applier.covered()) {
            self.detected(IncidentKind::Snapshot, reason, effects);
        }
    }

    /// Handles an entry that a peer needs but that cannot be read from the log.
    pub(super) fn on_entry_corrupt(&mut self, index: LogIndex, reason: String, effects: &mut Effects) {
        if index < self.raft.first_index() {
            return;
        }
        if index <= self.applier.covered() {
            // The peer cannot wait for the rest of the log to be applied: that may need its acknowledgement.
            self.snapshots.replace_entries(index);
        } else if self.raft.is_leader() {
            // No snapshot can cover the entry, so this node could never replicate it.
            effects.halt = Some(HaltReason::UnreadableLog { first: index, why: reason });
            return;
        }
        self.on_log_corrupt(reason, effects);
    }

    /// Starts a new segment, so that a snapshot can replace all the present ones.
    pub(super) fn on_log_corrupt(&mut self, reason: String, effects: &mut Effects) {
        effects.seal_log |= self.detected(IncidentKind::Log, reason, effects);
    }

    pub(super) fn on_meta_rewritten(&mut self, reason: String, effects: &mut Effects) {
        self.detected(IncidentKind::Metadata, reason, effects);
        self.repaired(IncidentKind::Metadata, effects);
    }

    /// Continues to replace corrupt files. Must follow all writes of the turn, which precede the new segment.
    pub(super) fn advance_repairs(&mut self, effects: &mut Effects) {
        let last = self.raft.last().index;
        // A new leader may have shortened the log.
        self.sealed_through =
            if effects.seal_log { Some(last) } else { self.sealed_through.map(|sealed| sealed.min(last)) };
        if let Some(sealed) = self.sealed_through {
            if sealed < self.raft.first_index() {
                self.sealed_through = None;
                self.repaired(IncidentKind::Log, effects);
            } else if sealed <= self.applied() && self.snapshots.unreadable() < self.raft.first_index() {
                self.snapshots.replace_entries(sealed);
            }
        }
        if !self.snapshots.lacks_snapshot() {
            self.repaired(IncidentKind::Snapshot, effects);
        }
    }

    fn detected(&mut self, kind: IncidentKind, detail: String, effects: &mut Effects) -> bool {
        let is_new = self.incidents.detected(kind, detail, self.wall_clock_ms);
        effects.has_new_incidents |= is_new;
        is_new
    }

    fn repaired(&mut self, kind: IncidentKind, effects: &mut Effects) {
        effects.has_new_incidents |= self.incidents.repaired(kind);
    }
}
