//! Routes requests: into the log, to the leader, or directly to the store.
//!
//! Every request except a serializable read is queued ("parked") first. After each batch of events, all queued requests
//! are dispatched together. On the leader, the writes whose turn it is form one batch, and reads share one leadership
//! confirmation. Other nodes forward requests to the leader, one hop. Without a leader, requests wait for an election
//! or time out.

use std::collections::BTreeSet;

use lograft_kv::Command;
use lograft_raft::Input;
use lograft_types::{MemberChange, Membership, level, mark};

use super::Node;
use super::step::StepPayloads;
use crate::event::{Effects, ForwardFailure, ForwardRequest, ForwardToken};
use crate::membership::upgrade;
use crate::requests::pending::{Kind, Operation, Read, RequestSource, Write};
use crate::requests::write_blocker::WriteBlocker;
use crate::requests::{ClientRequest, ClientToken, Consistency, RequestError, ResponseBody, TenantId};
use crate::space::quota::is_quota_reached;

/// The maximum number of ReadIndex rounds (leadership confirmations) in flight. No round completes until the leader has
/// committed an entry of its own term, so rounds can pile up even after their reads have timed out.
///
/// With 1024, every pass of the event loop can start a round for as long as several network round trips take.
const MAX_READ_ROUNDS: usize = 1024;

impl Node {
    pub(super) fn on_client(
        &mut self,
        token: ClientToken,
        tenant: TenantId,
        request: ClientRequest,
        timeout_ms: u64,
        effects: &mut Effects,
    ) {
        let origin = RequestSource::Client(token);
        let operation = match request {
            ClientRequest::Write(command) => {
                // A member with the previous release would halt at such an entry. Below the writable level, it waits.
                let feature_level = self.committed_members().feature_level.max(level::WRITABLE);
                if let Some(feature) = command.feature()
                    && !feature.is_enabled_at(feature_level)
                {
                    let error = RequestError::NotUnderstood { needed: feature.level() };
                    effects.client_responses.push((token, Err(error)));
                    return;
                }
                let mut write = Write::new(command.encode(), &command, tenant, self.store());
                if !self.raft.is_leader() {
                    write.charge_result(&command, self.store());
                }
                Operation::Write { write, origin }
            }
            ClientRequest::Lease { lease, action } => Operation::Lease { lease, action, origin },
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
        tenant: TenantId,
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
            ForwardRequest::Write(payload) => match Command::decode(&payload) {
                Ok(command) => {
                    Operation::Write { write: Write::new(payload, &command, tenant, self.store()), origin }
                }
                // In the log, it would stop every node.
                Err(error) => {
                    effects.forward_responses.push((token, Err(RequestError::Refused(error.to_string()))));
                    return;
                }
            },
            ForwardRequest::ReadIndex => Operation::ReadIndex { token },
            ForwardRequest::Lease { lease, action } => Operation::Lease { lease, action, origin },
            ForwardRequest::HandOver(to) => Operation::HandOver { to, origin },
            ForwardRequest::Change(changes) => Operation::Change { changes, origin },
        };
        self.forwarding.received();
        self.pending.park(operation, timeout_ms);
    }

    /// Drops the queued writes that no client waits for.
    pub(super) fn on_abandoned(&mut self, mut sources: Vec<RequestSource>, effects: &mut Effects) {
        sources.sort_unstable();
        let abandoned = self.pending.all_parked().filter(|(_, waiter)| {
            waiter.operation.kind() == Kind::Write
                && sources.binary_search(&waiter.operation.origin()).is_ok()
        });
        let abandoned: Vec<_> = abandoned.map(|(id, waiter)| (id, waiter.timeout_ms)).collect();
        for (id, timeout_ms) in abandoned {
            self.fail(id, RequestError::QueuedTooLong { timeout_ms }, effects);
        }
    }

    /// Dispatches all queued requests: the leader proposes writes and confirms reads, and other nodes forward them.
    pub(super) fn dispatch(&mut self, effects: &mut Effects) {
        self.end_handovers(effects);
        self.take_back_forwards(effects);
        if self.has_alarm() {
            let writes: Vec<_> = self.pending.queued_writes().collect();
            writes.into_iter().for_each(|write| self.fail(write, RequestError::Corrupt, effects));
        }
        if self.raft.is_leader() {
            self.hand_over_parked(effects);
            self.configure_if_due(effects);
            self.change_parked(effects);
            // During a handover, writes wait for the next leader.
            if self.raft.takes_proposals() && self.raise_revision(effects) {
                self.propose_parked(effects);
            }
            if !self.is_restoring() {
                self.protect_leases();
                self.confirm_parked(effects);
            }
        } else {
            for waiter in self.forwarding.stranded(&self.pending) {
                self.fail(waiter, self.not_leader(), effects);
            }
            if let Some(leader) = self.raft.leader() {
                self.forwarding.forward(leader, &mut self.pending, self.applier.store(), effects);
            }
        }
        self.pending.end_dispatch(self.raft.leader().is_some());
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
