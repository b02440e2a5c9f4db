//! Proposes time-driven entries: lease revocations, lease checkpoints, and the expiry of tombstones and history. Also
//! answers keep-alives and TTL queries.

use std::collections::BTreeSet;

use lograft_kv::{Checkpoint, Command};
use lograft_types::LogIndex;

use super::Node;
use crate::event::{Effects, ForwardResponse};
use crate::leases::LeaseAnswer;
use crate::requests::pending::{Kind, Operation, RequestSource, WaiterId};
use crate::requests::write_queue::Flow;
use crate::requests::{LeaseAction, RequestError};
use crate::space::history_trimmer::Trigger;

/// The most checkpoints before a handover, with a thousand deadlines each. The successor must copy them while writes
/// wait. The leases that were renewed last are left out, and get a full TTL.
const MAX_FINAL_CHECKPOINTS: usize = 10;

impl Node {
    /// Advances the lease clock, gives expired leases a turn in the write queue, and proposes a checkpoint if one is due.
    pub(super) fn tick_leases(&mut self, effects: &mut Effects) {
        self.lease_clock.advance(self.pending.now_ms(), &self.config);
        if !self.runs_lease_timers() {
            return;
        }
        self.lease_clock.load_due(self.applier.store(), &self.config);
        for is_key_ttl in [false, true] {
            if self.lease_clock.has_expired(is_key_ttl) {
                self.pending.queue_expiry(Flow::Expiry { is_key_ttl });
            }
        }
        if let Some(checkpoint) = self.lease_clock.due_checkpoint(self.store(), &self.config.tuning) {
            self.checkpoint(&checkpoint, effects);
        }
    }

    pub(super) fn runs_lease_timers(&mut self) -> bool {
        let is_restoring = self.raft.is_leader() && self.is_restoring();
        !is_restoring && self.lease_clock.follow_role(&self.raft, &self.applier, &self.config)
    }

    /// Before a leadership handover: writes the lease clock (the time base of lease deadlines) and the lease deadlines
    /// to the log, as far as log space allows. The next leader then resumes the timers instead of extending the leases.
    pub(super) fn checkpoint_before_handover(&mut self, effects: &mut Effects) {
        if !self.runs_lease_timers() {
            return;
        }
        for _ in 0..MAX_FINAL_CHECKPOINTS {
            let Some(checkpoint) = self.lease_clock.final_checkpoint(self.store(), &self.config.tuning)
            else {
                return;
            };
            if self.checkpoint(&checkpoint, effects).is_none() {
                return;
            }
        }
    }

    /// Proposes a lease checkpoint and returns its index; `None` if the log does not accept it now.
    fn checkpoint(&mut self, checkpoint: &Checkpoint, effects: &mut Effects) -> Option<LogIndex> {
        let index = self.raft.last().index.next();
        if self.propose_own([Command::Checkpoint(checkpoint.clone())], effects) == 0 {
            return None;
        }
        self.lease_clock.checkpointed(checkpoint, index, &self.config);
        Some(index)
    }

    /// Protects the leases whose keep-alives have arrived, and await the confirmation of this node's leadership.
    pub(super) fn protect_leases(&mut self) {
        if self.pending.parked(Kind::Lease).next().is_none() || !self.runs_lease_timers() {
            return;
        }
        for (_, waiter) in self.pending.parked(Kind::Lease) {
            if let Operation::Lease { lease, action, .. } = waiter.operation
                && self.may_renew(action)
            {
                self.lease_clock.protect(lease, self.applier.store(), &self.config);
            }
        }
    }

    fn may_renew(&self, action: LeaseAction) -> bool {
        match action {
            LeaseAction::Query => false,
            LeaseAction::Renew => true,
            LeaseAction::RenewWithoutAuth => self.store().enabled_access().is_none(),
        }
    }

    /// Answers a keep-alive or TTL query. Leadership must have been confirmed after the request arrived, and the
    /// resulting read index must be applied.
    pub(super) fn answer_lease(&mut self, waiter: WaiterId, effects: &mut Effects) {
        let Some(Operation::Lease { lease: id, action, origin }) =
            self.pending.get(waiter).map(|waiter| waiter.operation.clone())
        else {
            unreachable!("the pending request must be a lease request")
        };
        if !self.runs_lease_timers() {
            match origin {
                RequestSource::Client(_) => self.pending.delay(waiter),
                RequestSource::Peer(_) => self.fail(waiter, self.not_leader(), effects),
            }
            return;
        }

        let keeps_alive = action != LeaseAction::Query;
        if keeps_alive && !self.may_renew(action) {
            let why = "auth was enabled, but the node that took the keep-alive had not applied that yet";
            self.fail(waiter, RequestError::Refused(why.to_owned()), effects);
            return;
        }
        match self.lease_clock.answer(id, keeps_alive, self.applier.store(), &self.config) {
            LeaseAnswer::Time(time) => self.respond(waiter, Ok(ForwardResponse::Lease(time)), effects),
            LeaseAnswer::After(index) => self.pending.apply_first(BTreeSet::from([waiter]), index),
            LeaseAnswer::Renew(checkpoint) => match self.checkpoint(&checkpoint, effects) {
                Some(index) => self.pending.apply_first(BTreeSet::from([waiter]), index),
                None => self.pending.delay(waiter),
            },
        }
    }

    pub(super) fn tick_history(&mut self, effects: &mut Effects) {
        // A new leader may still be applying the entries of earlier terms, as it does after a start.
        let is_current = self.has_applied_earlier_terms() && !self.is_lagging();
        let trigger = Trigger::Tick {
            now_ms: self.pending.now_ms(),
            wall_clock_ms: self.wall_clock_ms,
            may_compact: self.raft.takes_changes() && is_current && !self.has_alarm(),
            is_idle: self.applied() == self.raft.last().index,
        };
        self.trim_history(trigger, effects);
    }

    /// Proposes to trim the history if that is due. Returns whether an entry was appended.
    pub(super) fn trim_history(&mut self, trigger: Trigger, effects: &mut Effects) -> bool {
        let command = self.history_trimmer.due(
            trigger,
            self.applier.store(),
            &self.config.settings,
            &self.config.tuning,
        );
        command.is_some_and(|command| self.propose_own([command], effects) > 0)
    }
}
