//! Proposes the entries that time makes due: the end of a lease, a note of how much is left of one, the end of old
//! deletions. Answers requests for leases.

use std::collections::BTreeSet;

use lograft_types::LeaseId;

use super::Node;
use crate::event::{Effects, ForwardResponse};
use crate::leases::{LeaseAnswer, MAX_PER_TICK};
use crate::pending::{Operation, Origin, WaiterId};

impl Node {
    /// Time has passed: ends the leases whose time is over, and notes what is left of those that nobody keeps alive.
    pub(super) fn measure_leases(&mut self, effects: &mut Effects) {
        self.lease_clock.advance(self.pending.now_ms());
        if !self.measures_leases() {
            return;
        }
        let expired = self.lease_clock.expired(&self.pending);
        let revocations: Vec<_> = expired.iter().map(|id| self.lease_clock.revocation(*id)).collect();
        let proposed = self.propose_own(revocations, effects);
        expired[..proposed].iter().for_each(|id| self.lease_clock.revoked(*id));
        self.checkpoint(&self.lease_clock.idle(), effects);
    }

    fn measures_leases(&mut self) -> bool {
        self.lease_clock.follow_role(&self.raft, &self.applier, &self.config)
    }

    /// Notes in the log how much is left of the leases, before this node hands over in order: the next leader would give them
    /// their whole time again.
    pub(super) fn checkpoint_before_handover(&mut self, effects: &mut Effects) {
        if self.measures_leases() {
            self.checkpoint(&self.lease_clock.aged(self.store(), &self.config.limits), effects);
        }
    }

    /// Notes in the log how much is left of these leases, as far as it has room.
    fn checkpoint(&mut self, leases: &[LeaseId], effects: &mut Effects) {
        for leases in leases.chunks(MAX_PER_TICK) {
            let command = self.lease_clock.checkpoint(leases, &self.config.limits);
            if self.propose_own([command], effects) == 1 {
                self.lease_clock.checkpointed(leases, &self.config.limits);
            }
        }
    }

    /// Answers a request for a lease. This node was the leader after the request had arrived, and has applied everything
    /// that was committed by then.
    pub(super) fn answer_lease(&mut self, waiter: WaiterId, effects: &mut Effects) {
        let Some(Operation::Lease { lease: id, keeps_alive, origin }) =
            self.pending.get(waiter).map(|waiter| waiter.operation.clone())
        else {
            unreachable!("the caller has looked")
        };
        if !self.measures_leases() {
            match origin {
                Origin::Client(_) => self.pending.delay(waiter),
                Origin::Peer(_) => self.fail(waiter, self.not_leader(), effects),
            }
            return;
        }
        match self.lease_clock.answer(id, keeps_alive, self.applied(), &self.config) {
            LeaseAnswer::Time(time) => self.respond(waiter, Ok(ForwardResponse::Lease(time)), effects),
            LeaseAnswer::After(index) => self.pending.apply_first(BTreeSet::from([waiter]), index),
            LeaseAnswer::Renew(command) => {
                let index = self.raft.last().index.next();
                if self.propose_own([command], effects) == 1 {
                    self.lease_clock.renewed(id, index);
                    self.pending.apply_first(BTreeSet::from([waiter]), index);
                } else {
                    self.pending.delay(waiter);
                }
            }
        }
    }

    /// A tick has passed: proposes to forget the deletions that are old enough.
    pub(super) fn expire_deletions(&mut self, effects: &mut Effects) {
        let (now_ms, age_ms) = (self.pending.now_ms(), self.config.limits.deletions_age_ms);
        if let Some(command) = self.deletion_expiry.tick(now_ms, age_ms, self.applier.store()) {
            self.propose_own([command], effects);
        }
    }
}
