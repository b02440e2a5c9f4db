//! Routes requests: into the log, to the leader, or directly to the store.
//!
//! Every request except a serializable read is queued ("parked") first. After each batch of events, all queued requests
//! are dispatched together. On the leader, writes form one batch and reads share one leadership confirmation. Other
//! nodes forward requests to the leader, one hop. Without a leader, requests wait for an election or time out.

use std::collections::BTreeSet;

use bytes::Bytes;
use lograft_kv::{AccessChange, Command, with_time};
use lograft_raft::Input;
use lograft_types::{EntryId, EntryKind, MemberChange, Membership, mark};

use super::Node;
use super::step::StepPayloads;
use crate::event::{Effects, ForwardFailure, ForwardRequest, ForwardToken};
use crate::membership::configurations::names;
use crate::membership::upgrade;
use crate::requests::pending::{Kind, Operation, Read, RequestSource};
use crate::requests::write_blocker::WriteBlocker;
use crate::requests::{ClientRequest, ClientToken, Consistency, RequestError, ResponseBody};
use crate::space::disk_reserve::{Candidate, DiskReserve};
use crate::space::log_credit;
use crate::space::log_credit::Admission;
use crate::space::quota::{exceeds_quota, is_quota_reached};

/// The maximum number of ReadIndex rounds (leadership confirmations) in flight. No round completes until the leader has
/// committed an entry of its own term, so rounds can pile up even after their reads have timed out.
///
/// With 1024, every pass of the event loop can start a round for as long as several network round trips take.
const MAX_READ_ROUNDS: usize = 1024;

impl Node {
    pub(super) fn on_client(
        &mut self,
        token: ClientToken,
        request: ClientRequest,
        timeout_ms: u64,
        effects: &mut Effects,
    ) {
        let origin = RequestSource::Client(token);
        let operation = match request {
            ClientRequest::Write(command) => {
                // A member with the previous release would halt at such an entry.
                if let Some(feature) = command.feature()
                    && !feature.is_enabled_at(self.committed_members().feature_level)
                {
                    let error = RequestError::NotUnderstood { needed: feature.level() };
                    effects.client_responses.push((token, Err(error)));
                    return;
                }
                let payload = command.for_level(self.store().feature_level()).encode();
                Operation::Write { payload, origin }
            }
            ClientRequest::Lease { lease, keeps_alive } => Operation::Lease { lease, keeps_alive, origin },
            ClientRequest::HandOver { to } => Operation::HandOver { to, origin },
            ClientRequest::ChangeMembers(changes) => {
                // A leader with the previous release would find nothing to finalize.
                if changes.contains(&MemberChange::FinalizeUpgrade)
                    && let Err(why) = upgrade::check_versions(view!(self))
                {
                    effects.client_responses.push((token, Err(RequestError::NotChanged(why))));
                    return;
                }
                Operation::Change { changes, origin }
            }
            ClientRequest::Barrier => Operation::Read { read: Read::Barrier, token },
            ClientRequest::WasDone(request) => Operation::Read { read: Read::WasDone(request), token },
            ClientRequest::Get { key, consistency } => {
                return self.on_read(token, Read::Get(key), consistency, timeout_ms, effects);
            }
            ClientRequest::List { selection, consistency } => {
                return self.on_read(token, Read::List(selection), consistency, timeout_ms, effects);
            }
            ClientRequest::View { consistency } => {
                return self.on_read(token, Read::View, consistency, timeout_ms, effects);
            }
            ClientRequest::Members => return self.answer_members(token, self.committed_members(), effects),
            ClientRequest::NewestMembers => {
                return self.answer_members(token, self.memberships.latest(), effects);
            }
            ClientRequest::Snapshot => return self.on_snapshot_request(token, effects),
            ClientRequest::Export => return self.on_export_request(token, effects),
        };
        self.pending.park(operation, timeout_ms);
    }

    fn on_read(
        &mut self,
        token: ClientToken,
        read: Read,
        consistency: Consistency,
        timeout_ms: u64,
        effects: &mut Effects,
    ) {
        match consistency {
            Consistency::Linearizable => self.pending.park(Operation::Read { read, token }, timeout_ms),
            // Two kinds of serializable reads are queued instead of being answered at once. List requests can be slow,
            // so they are spread over several passes of the event loop. Any read must wait while a snapshot is being
            // loaded or the log is being replayed after a restart.
            Consistency::Serializable
                if matches!(read, Read::List(_))
                    || self.applier.is_replacing()
                    || self.applied() < self.applier.commit_at_start() =>
            {
                self.pending.read_at(
                    self.applier.commit_at_start(),
                    Operation::Read { read, token },
                    timeout_ms,
                );
            }
            Consistency::Serializable => {
                effects.client_responses.push((token, Ok(self.read(&read))));
            }
        }
    }

    fn answer_members(&self, token: ClientToken, membership: &Membership, effects: &mut Effects) {
        let response = self.response(self.store().revision(), ResponseBody::Members(membership.clone()));
        effects.client_responses.push((token, Ok(response)));
    }

    pub(super) fn on_forwarded(
        &mut self,
        token: ForwardToken,
        request: ForwardRequest,
        timeout_ms: u64,
        effects: &mut Effects,
    ) {
        // Requests are forwarded only one hop: a non-leader rejects them, and the sender retries with the new leader.
        if !self.raft.is_leader() {
            effects.forward_responses.push((token, Err(self.not_leader())));
            return;
        }
        let origin = RequestSource::Peer(token);
        let operation = match request {
            ForwardRequest::Write(payload) => Operation::Write { payload, origin },
            ForwardRequest::ReadIndex => Operation::ReadIndex { token },
            ForwardRequest::Lease { lease, keeps_alive } => Operation::Lease { lease, keeps_alive, origin },
            ForwardRequest::HandOver(to) => Operation::HandOver { to, origin },
            ForwardRequest::Change(changes) => Operation::Change { changes, origin },
        };
        self.forwarding.received();
        self.pending.park(operation, timeout_ms);
    }

    /// Dispatches all queued requests: the leader proposes writes and confirms reads, and other nodes forward them.
    pub(super) fn dispatch(&mut self, effects: &mut Effects) {
        self.end_handovers(effects);
        self.take_back_forwards(effects);
        if self.has_alarm() {
            let writes: Vec<_> = self.pending.parked(Kind::Write).map(|(id, _)| id).collect();
            writes.into_iter().for_each(|write| self.fail(write, RequestError::Corrupt, effects));
        }
        if self.raft.is_leader() {
            self.hand_over_parked(effects);
            self.configure_if_due(effects);
            self.change_parked(effects);
            // During a handover, writes wait for the next leader.
            if self.raft.takes_proposals() && self.raise_revision(effects) {
                self.refuse_over_quota(effects);
                self.propose_parked(effects);
            }
            self.confirm_parked(effects);
        } else {
            for waiter in self.forwarding.stranded(&self.pending) {
                self.fail(waiter, self.not_leader(), effects);
            }
            if let Some(leader) = self.raft.leader() {
                effects.forwards.extend(self.forwarding.forward(
                    leader,
                    &mut self.pending,
                    self.applier.store(),
                ));
            }
        }
    }

    /// Gives up on the requests that were forwarded to a failed leader, as soon as another leader is elected. Otherwise
    /// they would wait until the broken connection is detected, which takes two election timeouts.
    ///
    /// After a leadership handover the old leader still responds, so the requests forwarded to it keep waiting.
    fn take_back_forwards(&mut self, effects: &mut Effects) {
        let Some(leader) = self.raft.leader() else { return };
        self.forwarding.led_by(leader);
        self.detect_failure(effects);
        if self.detector.take_failed().is_none_or(|failed| failed == leader) {
            return;
        }
        for id in self.pending.open_forwards() {
            mark!(ForwardReclaimed);
            let reason = "the leader failed, and another one was elected".to_owned();
            self.on_forward_done(id, Err(ForwardFailure::Lost { reason }), effects);
        }
    }

    /// Returns every condition that currently makes this node reject writes or unable to store them. The conditions are
    /// the ones that [`Self::dispatch`], the log space check and the leadership handover test.
    pub(super) fn write_blockers(&self) -> Vec<WriteBlocker> {
        let blockers = [
            self.has_alarm().then_some(WriteBlocker::Corrupt),
            self.space_blocker().filter(|blocker| *blocker != WriteBlocker::DiskFull),
            self.credit.disk_full().then_some(WriteBlocker::DiskFull),
            is_quota_reached(&self.config.limits, self.store()).then_some(WriteBlocker::QuotaExceeded),
            self.store().is_memory_full().then_some(WriteBlocker::MemoryFull),
            self.raft.is_stuck().then_some(WriteBlocker::DiskStuck),
            self.raft.leader().is_none().then_some(WriteBlocker::NoLeader),
        ];
        let mut blockers: Vec<_> = blockers.into_iter().flatten().collect();
        // Stalled commits are only a symptom, so report them only if no cause is known.
        if blockers.is_empty() && self.commit_monitor.is_stalled(&self.raft) {
            blockers.push(WriteBlocker::CommitStalled);
        }
        blockers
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

    fn refuse_over_quota(&mut self, effects: &mut Effects) {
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

    /// Proposes the queued writes as one batch, as many as fit in the log's available space.
    fn propose_parked(&mut self, effects: &mut Effects) {
        let mut left_bytes = self.credit.available_bytes();
        let blocker = self.space_blocker();
        let takes_commands = blocker.is_none();
        let term = self.raft.term();
        let has_space = takes_commands && !self.credit.disk_full();
        self.disk_reserve.take_if(|reserve| has_space || reserve.term != term);

        let mut waiters = Vec::new();
        let mut payloads = Vec::new();
        let mut refused = Vec::new();
        for (id, waiter) in self.pending.parked(Kind::Write) {
            let Operation::Write { payload, .. } = &waiter.operation else { continue };
            if upgrade::awaits_first_level(self.applier.store(), &waiter.operation) {
                continue;
            }
            let payload = self.entry_payload(payload.clone(), &payloads);
            let cost = log_credit::cost(EntryKind::Normal, &payload);
            let is_free = takes_commands && self.credit.leaves_the_reserve(cost, left_bytes);
            let delete =
                if is_free { None } else { Command::decode(&payload).ok().filter(Command::only_deletes) };
            if !is_free && delete.is_none() {
                refused.push(id);
                continue;
            }
            match self.credit.admit(cost, left_bytes) {
                Admission::Now => {
                    if let Some(command) = &delete {
                        let store = self.applier.store();
                        let segment_bytes =
                            if self.credit.disk_full() { self.credit.segment_bytes() } else { 0 };
                        let candidate = Candidate {
                            command,
                            cost_bytes: cost,
                            leaves_the_end: self.credit.leaves_the_end(cost, left_bytes),
                            is_next: payloads.is_empty() && store.applied() == self.raft.last().index,
                        };
                        let reserve = self
                            .disk_reserve
                            .get_or_insert_with(|| DiskReserve::new(term, store, segment_bytes));
                        if !reserve.try_spend(store, candidate) {
                            refused.push(id);
                            continue;
                        }
                        self.history_trimmer.deleted_on_full_disk();
                    }
                    left_bytes -= cost;
                    waiters.push(id);
                    payloads.push(payload);
                }
                Admission::Soon => break,
                Admission::Later => {}
                Admission::Never => refused.push(id),
            }
        }
        let names = match blocker {
            Some(WriteBlocker::QuorumDiskFull { nodes }) => nodes,
            _ => self.config.name.clone(),
        };
        for waiter in refused {
            mark!(LogFull);
            let error = RequestError::DiskFull { node: names.clone() };
            self.fail(waiter, error, effects);
        }
        if payloads.is_empty() {
            return;
        }
        let first = EntryId::new(self.raft.term(), self.raft.last().index.next());
        for (waiter, offset) in waiters.into_iter().zip(0..) {
            self.pending.proposed(waiter, EntryId::new(first.term, first.index.plus(offset)));
        }
        let sizes_bytes = payloads.iter().map(size_of_payload).collect();
        self.step(Input::Propose { sizes_bytes }, StepPayloads::Proposals(payloads), effects);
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
        let mut left_bytes = self.credit.available_bytes();
        let takes_commands = self.space_blocker().is_none();
        let mut payloads = Vec::new();
        for command in commands {
            let payload = self.entry_payload(command.encode(), &payloads);
            let cost = log_credit::cost(EntryKind::Normal, &payload);
            // Three kinds of commands are allowed on a full disk:
            // - Deletes and lease revocations, which free space.
            // - The commands that complete a restore or an upgrade, which occur only once.
            // - Lease renewals, which clear a lease's logged deadline. Without the renewal, the lease would expire and
            //   need a revocation entry instead. Each lease needs at most one renewal, because no new deadlines are
            //   logged while the disk is full.
            let occurs_once = matches!(
                command,
                Command::Bump { .. } | Command::Upgrade { .. } | Command::Access(AccessChange::SetRules(_))
            );
            let is_free = takes_commands
                || command.only_deletes()
                || occurs_once
                || matches!(&command, Command::Checkpoint(checkpoint) if checkpoint.is_renewal());
            // Clients decide how many leases expire or are renewed, so those must leave space for operators. But
            // they go further than users' writes, or one user could cost the others their leases. An operator's deletes
            // need the eviction to free any space.
            let fits = self.credit.leaves_half_the_end(cost, left_bytes)
                || occurs_once
                || matches!(command, Command::EvictHistory { .. });
            // A state that is in dispute must not decide which leases expire.
            let is_held = self.has_alarm() && matches!(command, Command::Revoke { .. });
            if is_held || !is_free || !fits || self.credit.admit(cost, left_bytes) != Admission::Now {
                break;
            }
            left_bytes -= cost;
            payloads.push(payload);
        }
        let count = payloads.len();
        if count > 0 {
            let sizes_bytes = payloads.iter().map(size_of_payload).collect();
            self.step(Input::Propose { sizes_bytes }, StepPayloads::Proposals(payloads), effects);
        }
        count
    }

    /// Returns the payload for a command that follows `batch`. The first entry of a batch carries the leader's time,
    /// unless the log already has that time.
    fn entry_payload(&self, command: Bytes, batch: &[Bytes]) -> Bytes {
        let is_known = self.wall_clock_ms == self.store().time_ms();
        if batch.is_empty() && !is_known { with_time(&command, self.wall_clock_ms) } else { command }
    }

    /// Starts one leadership confirmation for all queued linearizable reads and lease requests. If too many
    /// confirmations are already in flight, the requests stay queued and share a later one.
    fn confirm_parked(&mut self, effects: &mut Effects) {
        if self.raft.pending_reads() >= MAX_READ_ROUNDS {
            return;
        }
        let parked = self.pending.parked(Kind::Read).chain(self.pending.parked(Kind::Lease));
        let reads: BTreeSet<_> = parked.map(|(id, _)| id).collect();
        if !reads.is_empty() {
            let id = self.pending.confirm(reads);
            self.step(Input::Read { id }, StepPayloads::Nothing, effects);
        }
    }
}

fn size_of_payload(payload: &Bytes) -> u32 {
    u32::try_from(payload.len()).expect("a validated payload size must fit in a u32")
}
