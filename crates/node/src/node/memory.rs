//! Acts on the measurements of the [`MemoryMonitor`](crate::space::memory_monitor::MemoryMonitor).

use lograft_kv::{RepackCursor, RepackPause, StateMemory};

use super::Node;
use crate::event::Effects;
use crate::health::halt::HaltReason;
use crate::peers::identity;
use crate::peers::messages::Envelope;
use crate::space::budget::{Budget, Pressure, grown_state};

impl Node {
    /// How large a state this node can hold; 0 without a limit. Send it to the peers along with [`Effects::hashes`].
    pub fn capacity_bytes(&self) -> u64 {
        self.memory.capacity_bytes()
    }

    /// How close the process was to its memory limit at the last measurement.
    pub const fn memory_pressure(&self) -> Pressure {
        self.memory.pressure()
    }

    /// Runs one step of [`Store::repack`](lograft_kv::Store::repack).
    ///
    /// # Errors
    /// Returns the reason if the pass is not complete.
    pub fn repack(&mut self, cursor: &mut RepackCursor, max_bytes: usize) -> Result<(), RepackPause> {
        if self.snapshots.holds_store() {
            // The pass would skip most values.
            return Err(RepackPause::Shared);
        }
        self.applier.repack(cursor, max_bytes)
    }

    pub(super) fn on_peer_memory(&mut self, envelope: &Envelope, capacity_bytes: u64) {
        if identity::check_sender(view!(self), envelope).is_ok() {
            self.memory.received(view!(self), envelope.from, capacity_bytes);
        }
    }

    pub(super) fn on_memory(&mut self, budget: Budget, used_bytes: u64, effects: &mut Effects) {
        let reported_bytes = self.capacity_bytes();
        let state = self.store().memory();
        self.memory.measured(budget, used_bytes);
        if self.capacity_bytes() != reported_bytes {
            self.comparison.report_now();
        }
        if self.applier.is_replacing() {
            return;
        }

        if !self.state_fits(state) {
            let mut error = budget.exceeded_by(state);
            error.needed_bytes = Budget::needed_bytes(self.peak_memory(state));
            effects.halt = Some(HaltReason::OutOfMemory(error));
            return;
        }
        self.snapshots.follow_history_limit(self.applier.store());
        if self.memory.has_shrunk(state) {
            self.snapshots.require_snapshot(self.applied());
        }

        if self.memory.pressure() > Pressure::None {
            // A scheduled snapshot keeps alive all that later entries replace.
            self.snapshots.hurry();
        }
    }

    /// Whether the node may go on. An estimate alone never stops a voter, because the quorum may depend on it.
    fn state_fits(&self, state: StateMemory) -> bool {
        let id = self.config.identity.node;
        let is_learner = self.memberships.latest().learners.contains(&id);
        // Later entries may still shrink the state, so a learner goes on for as long as that is safe.
        let is_current = self.applied() == self.applier.commit() && self.raft.leader().is_some();
        let is_decided = is_current || self.memory.pressure() > Pressure::None;
        if is_learner && is_decided && self.memory.is_too_small(view!(self), id, self.store()) {
            return false;
        }
        self.memory.pressure() < Pressure::Exhausted || !self.memory.is_oversized(state)
    }

    /// Estimates the largest state on the way to the end of the log.
    fn peak_memory(&self, state: StateMemory) -> StateMemory {
        let entries = self.raft.last().index.get() - self.applied().get();
        grown_state(state, self.store().capacity(), entries, self.raft.log_bytes_after(self.applied()))
    }

    /// Whether applying must wait for the memory that the end of a snapshot, a backup or repacking frees.
    pub(super) fn awaits_memory(&self) -> bool {
        self.memory.pressure() >= Pressure::Critical
            && (self.snapshots.holds_store() || self.is_freeing_memory)
    }
}
