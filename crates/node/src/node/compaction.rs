//! Carries out the decisions of [`Snapshots`](crate::snapshots::Snapshots): writes snapshots, compacts the log, and
//! sends snapshots to peers.

use lograft_raft::Input;
use lograft_types::{LogIndex, NodeId, Term};

use super::Node;
use super::step::StepPayloads;
use crate::event::Effects;
use crate::requests::{ClientToken, RequestError, ResponseBody};
use crate::snapshots::file::SnapshotInfo;
use crate::snapshots::purge::{PurgeFacts, PurgeStep};
use crate::snapshots::snapshot_header;
use crate::space::history_trimmer::Trigger;

impl Node {
    /// Serves snapshot requests, starts writing a snapshot if one is due, compacts the log, and prunes old snapshots.
    pub(super) fn advance_snapshots(&mut self, effects: &mut Effects) {
        self.answer_snapshot_requests(effects);
        self.snapshots.take_if_due(view!(self), &self.applier);
        effects.snapshot = self.snapshots.start_writing(self.raft.persisted_index());
        if self.snapshots.start_compaction() {
            if let Some(through) = self.snapshots.unreadable_prefix(&self.raft) {
                self.compact_through(through, effects);
            }
            let state_bytes = self.store().size_bytes();
            if let Some(through) = self.snapshots.covered_prefix(view!(self), state_bytes) {
                self.compact_through(through, effects);
            }
        }
        if !self.applier.is_replacing() {
            effects.retained_snapshots = self.snapshots.start_pruning(self.raft.persisted_index());
        }
    }

    /// Continues to replace the files that hold purged values. Must follow all writes of the turn.
    pub(super) fn advance_purge(&mut self, effects: &mut Effects) {
        let Some(store) = self.loaded_store() else { return };
        let facts = PurgeFacts {
            purge_index: store.last_purge().index,
            applied: store.applied(),
            last: self.raft.last().index,
            persisted: self.raft.persisted_index(),
            newest_snapshot: self.snapshots.newest().map(|newest| newest.last.index),
            has_backup: self.config.settings.min_log_bytes > 0,
            now_ms: self.pending.now_ms(),
        };
        match self.purger.next_step(&facts) {
            PurgeStep::Wait => {}
            PurgeStep::Seal => effects.seal_log = true,
            PurgeStep::Snapshot(index) => self.snapshots.require_snapshot(index),
            PurgeStep::Discard(through) => {
                self.snapshots.drop_before(through);
                if through >= self.raft.first_index() {
                    self.compact_through(through, effects);
                }
                effects.remove_evidence = true;
                tracing::info!(node = %self.config.name, index = through.get(), "removing the files with purged values");
            }
        }
    }

    fn compact_through(&mut self, through: LogIndex, effects: &mut Effects) {
        self.step(Input::Compact { through }, StepPayloads::Nothing, effects);
        effects.compact = Some(through);
    }

    /// Handles the result of writing a snapshot.
    pub(super) fn on_snapshot_written(
        &mut self,
        result: Result<SnapshotInfo, String>,
        effects: &mut Effects,
    ) {
        match result {
            Ok(info) => self.snapshots.written(info, view!(self)),
            Err(_) if self.snapshots.is_write_superseded() => self.snapshots.write_cancelled(),
            Err(reason) => {
                self.snapshots.not_written(&reason, &self.config);
                self.fail_snapshot_requests(&reason, effects);
            }
        }
    }

    /// Handles a client's request for a snapshot that covers everything applied so far.
    pub(super) fn on_snapshot_request(&mut self, token: ClientToken, effects: &mut Effects) {
        // If a snapshot from the leader is still being loaded, `covered` is that snapshot's index, so the request needs
        // no new snapshot.
        let covered = self.applier.covered();
        if covered == LogIndex::ZERO {
            effects.client_responses.push((token, Err(RequestError::NothingApplied)));
            return;
        }
        self.snapshots.request(token, covered);
    }

    /// Responds to the clients whose requested snapshot has been written.
    fn answer_snapshot_requests(&mut self, effects: &mut Effects) {
        for (token, file) in self.snapshots.serve_requests(view!(self), &self.applier) {
            let response = self.response(self.store().revision(), ResponseBody::Snapshot(file));
            effects.client_responses.push((token, Ok(response)));
        }
    }

    pub(super) fn fail_snapshot_requests(&mut self, reason: &str, effects: &mut Effects) {
        for token in self.snapshots.abandon_requests() {
            let error = RequestError::SnapshotFailed { reason: reason.to_owned() };
            effects.client_responses.push((token, Err(error)));
        }
    }

    /// Responds with a snapshot header and a clone of the store, for backups when no snapshot can be written to disk.
    pub(super) fn on_export_request(&self, token: ClientToken, effects: &mut Effects) {
        let result = if self.applier.is_replacing() {
            Err(RequestError::SnapshotFailed {
                reason: "the node is loading a snapshot from the leader".to_owned(),
            })
        } else if self.applied() == LogIndex::ZERO {
            Err(RequestError::NothingApplied)
        } else {
            let header = snapshot_header(view!(self), &self.applier);
            let exported = ResponseBody::Exported(Box::new((header, self.store().clone())));
            Ok(self.response(self.store().revision(), exported))
        };
        effects.client_responses.push((token, result));
    }

    /// Starts a snapshot transfer to each of `peers`.
    pub(super) fn send_snapshots(&mut self, peers: Vec<NodeId>, effects: &mut Effects) {
        for to in peers {
            // A copy of a disputed state would give it a majority, or replace the intact one.
            let is_disputed = self.comparison.is_disputed() || self.comparison.differs_from(to);
            match self.snapshots.snapshot_to_send(&self.raft).filter(|_| !is_disputed) {
                Some(file) => effects.transfers.push(self.snapshots.start_transfer(to, file, view!(self))),
                // No snapshot is available yet. The Raft core will request the transfer again.
                None => self.on_transfer_failed(to, self.raft.term(), effects),
            }
        }
    }

    /// Handles a snapshot transfer that ended without a response.
    pub(super) fn on_transfer_failed(&mut self, to: NodeId, term: Term, effects: &mut Effects) {
        self.snapshots.transfer_failed(to, term);
        self.step(Input::SnapshotFailed { to, term }, StepPayloads::Nothing, effects);
    }

    /// Handles a measurement of the free disk space.
    pub(super) fn on_space(&mut self, unfinished_bytes: u64, free_bytes: u64, effects: &mut Effects) {
        let state_bytes = self.store().size_bytes();
        self.snapshots.space_measured(
            free_bytes,
            unfinished_bytes,
            state_bytes,
            &mut self.credit,
            view!(self),
        );
        let needs_space = self.snapshots.space_is_critical() || self.space_blocker().is_some();
        let missing_bytes = self.snapshots.missing_bytes();
        if self.trim_history(Trigger::Disk { needs_space, missing_bytes }, effects) {
            tracing::warn!(node = %self.config.name, "discarding history to free space on a full disk");
        }
    }
}
