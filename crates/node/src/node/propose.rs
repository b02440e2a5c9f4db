//! Turns commands into log entries on the leader: the queued writes of clients, and the node's own commands.

use bytes::Bytes;
use lograft_kv::{Command, Store, with_time};
use lograft_raft::Input;
use lograft_types::{EntryId, mark};

use super::Node;
use super::step::StepPayloads;
use crate::config::NodeConfig;
use crate::event::Effects;
use crate::leases::LeaseClock;
use crate::membership::configurations::names;
use crate::membership::upgrade::awaits_first_level;
use crate::requests::RequestError;
use crate::requests::pending::{Pending, Write};
use crate::requests::write_blocker::WriteBlocker;
use crate::requests::write_queue::{Flow, expiry_cost};
use crate::space::log_credit::Fit;
use crate::space::log_space::LogSpace;
use crate::space::quota::exceeds_quota;

/// The most expired leases that are revoked in one turn of the write queue. They are fewer if they have many keys.
const EXPIRED_PER_TURN: usize = 32;

/// Begins a [`Batch`]. Like `view!`, it borrows only the fields that it needs.
macro_rules! batch {
    ($node:expr) => {{
        let takes_commands = $node.space_blocker().is_none();
        let store = $node.applier.store();
        let term = $node.raft.term();
        Batch {
            space: LogSpace::new(&mut $node.credit, &mut $node.disk_reserve, store, term, takes_commands),
            store,
            payloads: Vec::new(),
            last: EntryId::new(term, $node.raft.last().index),
            time_ms: ($node.wall_clock_ms != store.time_ms()).then_some($node.wall_clock_ms),
        }
    }};
}

impl Node {
    /// Proposes the queued writes as one batch, as many as the write queue lets pass and the log has space for.
    pub(super) fn propose_parked(&mut self, effects: &mut Effects) {
        let space_blocker = self.space_blocker();
        // A state that is in dispute must not decide which leases expire.
        let may_expire = self.runs_lease_timers() && !self.has_alarm();
        let mut batch = batch!(self);
        let store = batch.store;

        // A write that has to wait holds up only its own flow.
        let mut blocked = Vec::new();
        while let Some(turn) = self.pending.next_write(&blocked, store, effects) {
            if let Flow::Expiry { is_key_ttl } = turn.flow {
                let cost = if may_expire {
                    batch.add_expired(is_key_ttl, &mut self.lease_clock, &self.pending)
                } else {
                    0
                };
                self.pending.end_expiry(turn, cost, batch.last.index);
                continue;
            }

            let write = self.pending.write(turn.id);
            if exceeds_quota(&self.config.limits, store, &write.payload) {
                self.pending.refuse(turn.id, RequestError::QuotaExceeded, effects);
                continue;
            }
            if awaits_first_level(store, &write.payload) {
                blocked.push(turn.flow);
                continue;
            }
            match batch.add_write(write, &mut self.lease_clock, &self.config) {
                Fit::Now => self.pending.propose_write(turn, batch.last),
                Fit::Soon => break,
                Fit::Later => blocked.push(turn.flow),
                Fit::Never => {
                    mark!(LogFull);
                    let node = match &space_blocker {
                        Some(WriteBlocker::QuorumDiskFull { nodes }) => nodes.clone(),
                        _ => self.config.name.clone(),
                    };
                    self.pending.refuse(turn.id, RequestError::DiskFull { node }, effects);
                }
            }
        }

        if batch.space.has_used_reserve() {
            self.history_trimmer.deleted_on_full_disk();
        }
        let payloads = batch.payloads;
        self.propose(payloads, effects);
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
        let mut batch = batch!(self);
        for command in commands {
            if !batch.add_own(command) {
                break;
            }
        }

        let payloads = batch.payloads;
        let count = payloads.len();
        self.propose(payloads, effects);
        count
    }

    fn propose(&mut self, payloads: Vec<Bytes>, effects: &mut Effects) {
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
}

/// The entries that are proposed together.
struct Batch<'a> {
    space: LogSpace<'a>,
    store: &'a Store,
    payloads: Vec<Bytes>,
    /// The id of the entry that was added last.
    last: EntryId,
    /// The leader's time, which the first entry carries; `None` if the log already has that time.
    time_ms: Option<u64>,
}

impl Batch<'_> {
    /// Adds the write of a client, if the answer is [`Fit::Now`].
    fn add_write(&mut self, write: &Write, lease_clock: &mut LeaseClock, config: &NodeConfig) -> Fit {
        if write.has_ttl
            && let Some(checkpoint) = lease_clock.clock_checkpoint()
        {
            let fit = self.add_for_client(Command::Checkpoint(checkpoint.clone()).encode());
            if fit != Fit::Now {
                return fit;
            }
            lease_clock.checkpointed(&checkpoint, self.last.index, config);
        }
        self.add_for_client(write.payload.clone())
    }

    fn add_for_client(&mut self, command: Bytes) -> Fit {
        let payload = self.next_payload(command);
        let fit = self.space.reserve(&payload);
        if fit == Fit::Now {
            self.push(payload);
        }
        fit
    }

    /// Adds a command of the leader itself. Returns whether it fits.
    fn add_own(&mut self, command: Command) -> bool {
        let payload = self.next_payload(command.encode());
        let fits = self.space.reserve_own(&command, &payload);
        if fits {
            self.push(payload);
        }
        fits
    }

    /// Adds the revocations of the next expired leases, of keys with a TTL or else granted ones. Returns their cost.
    fn add_expired(&mut self, is_key_ttl: bool, lease_clock: &mut LeaseClock, pending: &Pending) -> u64 {
        let max_cost = EXPIRED_PER_TURN as u64 * expiry_cost(1);
        let mut cost = 0;
        for lease in lease_clock.expired(is_key_ttl, EXPIRED_PER_TURN, pending) {
            if cost >= max_cost || !self.add_own(lease_clock.revocation(lease)) {
                break;
            }
            lease_clock.revoked(lease);
            cost += expiry_cost(self.store.count_attached(lease));
        }
        cost
    }

    /// Returns the payload that an encoded command has as the next entry.
    fn next_payload(&self, command: Bytes) -> Bytes {
        match self.time_ms {
            Some(time_ms) if self.payloads.is_empty() => with_time(&command, time_ms),
            Some(_) | None => command,
        }
    }

    fn push(&mut self, payload: Bytes) {
        self.payloads.push(payload);
        self.last.index = self.last.index.next();
    }
}
