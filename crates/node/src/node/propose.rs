//! Turns commands into log entries on the leader: the queued writes of clients, and the node's own commands.

use bytes::Bytes;
use lograft_kv::{Command, with_time};
use lograft_raft::Input;
use lograft_types::{EntryId, mark};

use super::Node;
use super::step::StepPayloads;
use crate::event::Effects;
use crate::membership::configurations::names;
use crate::membership::upgrade;
use crate::requests::RequestError;
use crate::requests::pending::{Kind, Operation, WaiterId};
use crate::requests::write_blocker::WriteBlocker;
use crate::space::log_credit::Admission;
use crate::space::log_space::LogSpace;
use crate::space::quota::{exceeds_quota, is_quota_reached};

impl Node {
    /// Proposes the queued writes as one batch, as many as fit in the log's available space.
    pub(super) fn propose_parked(&mut self, effects: &mut Effects) {
        let term = self.raft.term();
        let mut batch = self.new_batch();
        let takes_commands = self.space_blocker().is_none();
        let store = self.applier.store();
        let mut space = LogSpace::new(&mut self.credit, &mut self.disk_reserve, store, term, takes_commands);

        let mut accepted = Vec::new();
        let mut refused = Vec::new();
        for (id, waiter) in self.pending.parked(Kind::Write) {
            let Operation::Write { payload, .. } = &waiter.operation else { continue };
            if upgrade::awaits_first_level(store, &waiter.operation) {
                continue;
            }
            let payload = batch.next_payload(payload.clone());
            match space.admit(&payload) {
                Admission::Now => {
                    accepted.push(id);
                    batch.payloads.push(payload);
                }
                Admission::Soon => break,
                Admission::Later => {}
                Admission::Never => refused.push(id),
            }
        }
        if space.has_used_reserve() {
            self.history_trimmer.deleted_on_full_disk();
        }

        refused.into_iter().for_each(|id| self.refuse_for_space(id, effects));
        for (id, offset) in accepted.into_iter().zip(1..) {
            self.pending.proposed(id, EntryId::new(term, self.raft.last().index.plus(offset)));
        }
        self.propose(batch, effects);
    }

    /// Proposes commands that the node itself generated, as many as fit in the log. Returns the number proposed.
    pub(super) fn propose_own(
        &mut self,
        commands: impl IntoIterator<Item = Command>,
        effects: &mut Effects,
    ) -> usize {
        if !self.raft.takes_proposals() {
            return 0;
        }
        let term = self.raft.term();
        let has_alarm = self.has_alarm();
        let mut batch = self.new_batch();
        let takes_commands = self.space_blocker().is_none();
        let store = self.applier.store();
        let mut space = LogSpace::new(&mut self.credit, &mut self.disk_reserve, store, term, takes_commands);

        for command in commands {
            // A state that is in dispute must not decide which leases expire.
            if has_alarm && matches!(command, Command::Revoke { .. }) {
                break;
            }
            let command = command.for_level(store.feature_level());
            let payload = batch.next_payload(command.encode());
            if !space.admit_own(&command, &payload) {
                break;
            }
            batch.payloads.push(payload);
        }

        let count = batch.payloads.len();
        self.propose(batch, effects);
        count
    }

    fn new_batch(&self) -> Batch {
        let is_time_known = self.wall_clock_ms == self.store().time_ms();
        Batch { payloads: Vec::new(), time_ms: (!is_time_known).then_some(self.wall_clock_ms) }
    }

    fn propose(&mut self, Batch { payloads, .. }: Batch, effects: &mut Effects) {
        if payloads.is_empty() {
            return;
        }
        let size = |payload: &Bytes| {
            u32::try_from(payload.len()).expect("a validated payload size must fit in a u32")
        };
        let sizes_bytes = payloads.iter().map(size).collect();
        self.step(Input::Propose { sizes_bytes }, StepPayloads::Proposals(payloads), effects);
    }

    /// Returns why the leader accepts only deletes: its own disk is full, or too few voters have disk space to form a
    /// quorum. `None` if neither is the case.
    pub(super) fn space_blocker(&self) -> Option<WriteBlocker> {
        if !self.credit.takes_commands() {
            return Some(WriteBlocker::DiskFull);
        }
        let full = self.raft.full_majority();
        (!full.is_empty())
            .then(|| WriteBlocker::QuorumDiskFull { nodes: names(self.memberships.latest(), &full) })
    }

    fn refuse_for_space(&mut self, write: WaiterId, effects: &mut Effects) {
        mark!(LogFull);
        let node = match self.space_blocker() {
            Some(WriteBlocker::QuorumDiskFull { nodes }) => nodes,
            _ => self.config.name.clone(),
        };
        self.fail(write, RequestError::DiskFull { node }, effects);
    }

    pub(super) fn refuse_over_quota(&mut self, effects: &mut Effects) {
        let limits = &self.config.limits;
        if limits.quota_bytes == 0 {
            return;
        }
        let is_reached = is_quota_reached(limits, self.store());
        let refused = self.pending.parked(Kind::Write).filter(|(_, waiter)| {
            let Operation::Write { payload, .. } = &waiter.operation else { return false };
            exceeds_quota(limits, is_reached, payload)
        });
        for waiter in refused.map(|(id, _)| id).collect::<Vec<_>>() {
            self.fail(waiter, RequestError::QuotaExceeded, effects);
        }
    }
}

/// The payloads of entries that are proposed together.
struct Batch {
    payloads: Vec<Bytes>,
    /// The leader's time, which the first entry carries; `None` if the log already has that time.
    time_ms: Option<u64>,
}

impl Batch {
    /// Returns the payload that an encoded command has as the next entry.
    fn next_payload(&self, command: Bytes) -> Bytes {
        match self.time_ms {
            Some(time_ms) if self.payloads.is_empty() => with_time(&command, time_ms),
            Some(_) | None => command,
        }
    }
}
