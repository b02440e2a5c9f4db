//! Steps the Raft core with inputs from the log and the peers, and carries out its outputs.

use lograft_raft as raft;
use lograft_raft::{Input, NewEntries, Outgoing, ReplyTo};
use lograft_storage::{LogOutline, LogReport};
use lograft_types::{Entry, EntryId, EntryKind, LogWrite, Membership, NodeId, mark};

use super::Node;
use crate::event::Effects;
use crate::health::halt::HaltReason;
use crate::health::operator_log;
use crate::membership::configurations::configuration;
use crate::peers::handshakes::HandshakeInfo;
use crate::peers::messages::{
    Envelope, InstallRequest, Payloads, PeerMessage, PeerRequest, PeerResponse, Refusal,
};
use crate::peers::stale_directory::DiskWatermark;
use crate::peers::{identity, log_history, messages, stale_directory};
use crate::snapshots::file::SnapshotInfo;

/// The payloads that accompany an input to the Raft core. The core handles only the sizes of payloads, so the node uses
/// this data to build the log entries that the core appends.
pub(super) enum StepPayloads {
    Nothing,
    /// The entries of an AppendEntries request from the leader.
    Request(Vec<Entry>),
    /// The encoded commands that are being proposed.
    Proposals(Vec<bytes::Bytes>),
    /// A configuration, encoded.
    Configuration(bytes::Bytes),
    /// A snapshot received from the leader.
    Install {
        file: SnapshotInfo,
        membership: Membership,
        outline: LogOutline,
    },
}

impl Node {
    /// Steps the Raft core with `input`, and turns its outputs into state changes and effects.
    pub(super) fn step(&mut self, input: Input, carried: StepPayloads, effects: &mut Effects) {
        let stepped = self.raft.step(input);
        if let Some(last) = stepped.installed {
            self.on_installed(last, &carried, effects);
        }
        // Handle the log write first, so that its entries are cached when the messages that carry them are built.
        if let Some(write) = stepped.write {
            self.write(write, carried, effects);
        }
        for message in stepped.messages {
            self.send(message, effects);
        }
        if let Some(commit) = stepped.committed {
            let changes_members = self.memberships.begins_within(self.applier.commit().next(), commit);
            self.applier.committed(commit);
            if changes_members {
                effects.has_new_membership = true;
                self.peers.members_changed(&self.memberships);
            }
        }
        for outcome in stepped.reads {
            self.on_read_outcome(outcome, effects);
        }
        if let Some(loss) = stepped.loss {
            self.peers.count_loss(loss.peer);
            operator_log::entries_lost(view!(self), loss);
        }
        if stepped.changed {
            self.pending.release_forwarded();
            if !self.raft.is_leader() {
                self.pending.step_down();
            }
            self.reconfiguration.role_changed(self.pending.now_ms());
            self.operator_log.role_changed(view!(self));
        }
        if !stepped.snapshots.is_empty() {
            self.send_snapshots(stepped.snapshots, effects);
        }
        if let Some(halt) = stepped.halt {
            effects.halt =
                Some(HaltReason::Protocol { names: operator_log::names_in(view!(self), &halt), halt });
        }
    }

    fn write(&mut self, write: raft::Write, carried: StepPayloads, effects: &mut Effects) {
        let entries = match (write.entries, carried) {
            (NewEntries::Nothing, _) => Vec::new(),
            (NewEntries::NoOp { id }, _) => {
                vec![Entry { id, kind: EntryKind::NoOp, payload: bytes::Bytes::new() }]
            }
            (NewEntries::FromRequest { first }, StepPayloads::Request(mut entries)) => {
                entries.retain(|entry| entry.id.index >= first);
                entries
            }
            (NewEntries::Proposals { first }, StepPayloads::Proposals(payloads)) => {
                let ids = (0..).map(|offset| EntryId::new(first.term, first.index.plus(offset)));
                let made = ids.zip(payloads);
                made.map(|(id, payload)| Entry { id, kind: EntryKind::Normal, payload }).collect()
            }
            (NewEntries::Configuration { id }, StepPayloads::Configuration(payload)) => {
                vec![Entry { id, kind: EntryKind::Configuration, payload }]
            }
            (append, _) => {
                unreachable!(
                    "the Raft core appended {append:?}, but the event being processed carries no payloads \
                 for these entries"
                )
            }
        };
        if self.memberships.append(&entries) {
            self.peers.members_changed(&self.memberships);
        }
        let raft::Write { seq, hard_state, reset, entries: _ } = write;
        for entry in &entries {
            self.outline.put(entry.id, entry.kind, &entry.payload);
        }
        let write = LogWrite { seq, hard_state, reset, entries, committed: self.applier.commit() };
        self.cache.replace(&write.entries, self.raft.persisted_index());
        self.snapshots.appended(self.credit.spent(&write));
        effects.writes.push(write);
    }

    fn send(&mut self, message: Outgoing, effects: &mut Effects) {
        match message {
            Outgoing::Request { to, request: raft::Request::RequestVote(vote) } => {
                effects.messages.push((to, PeerMessage::Vote(vote)));
            }
            Outgoing::Request { to, request: raft::Request::TimeoutNow(request) } => {
                effects.messages.push((to, PeerMessage::TimeoutNow(request)));
            }
            Outgoing::Request { request: raft::Request::InstallSnapshot(_), .. } => {
                unreachable!("InstallSnapshot must come from the snapshot sender, not from the Raft core")
            }
            Outgoing::Request { to, request: raft::Request::AppendEntries(request) } => {
                // Such a peer would follow this node, and answer linearizable reads from its own history.
                if identity::check_history(view!(self), to).is_err() {
                    return;
                }
                let message = if request.entries.is_empty() && !request.trails_entries {
                    PeerMessage::Heartbeat(request)
                } else {
                    let cached = self.cache.payloads(&request.entries);
                    PeerMessage::Append {
                        payloads: cached.map_or(Payloads::InLog, Payloads::Cached),
                        request,
                    }
                };
                effects.messages.push((to, message));
            }
            Outgoing::Response { to, reply_to, response } => {
                effects.peer_responses.push(PeerResponse { reply_to, result: Ok((to, response)) });
            }
        }
    }

    pub(super) fn on_log(&mut self, report: &LogReport, effects: &mut Effects) {
        if let Some(reason) = HaltReason::from_log_report(report) {
            effects.halt = Some(reason);
            return;
        }
        self.credit.reported(report);
        self.purger.reported(report);

        self.acknowledged(self.config.identity.node, Input::Persisted { write: report.persisted }, effects);
        self.cache.evict(self.raft.persisted_index());
    }

    /// Passes a member's acknowledgement to the Raft core. If the commit index advances as a result, records which
    /// member caused that.
    fn acknowledged(&mut self, by: NodeId, input: Input, effects: &mut Effects) {
        let commit = self.raft.commit();
        self.step(input, StepPayloads::Nothing, effects);
        if self.raft.commit() > commit {
            self.peers.last_of_majority = by;
        }
        self.peers.record_acknowledgements(&self.raft);
    }

    pub(super) fn on_peer_request(
        &mut self,
        envelope: Envelope,
        reply_to: ReplyTo,
        request: PeerRequest,
        effects: &mut Effects,
    ) {
        let fits = identity::check_sender(view!(self), &envelope).and_then(|()| request.check(envelope.from));
        if let Err(refusal) = fits.and_then(|()| identity::check_leader(view!(self), envelope.from, &request))
        {
            self.peers.count_refused();
            if matches!(refusal, Refusal::OtherIncarnation { .. }) {
                mark!(IncarnationMismatch);
            }
            if matches!(refusal, Refusal::Removed { .. }) {
                mark!(RemovedRefused);
            }
            if let Refusal::SecondLeader { term, first, second } = refusal {
                self.operator_log.second_leader(view!(self), term, first, second);
            }
            effects.peer_responses.push(PeerResponse { reply_to, result: Err(refusal) });
            return;
        }
        let from = envelope.from;
        self.peers.received(&envelope, request.durable_term(), self.pending.now_ms());
        match request {
            PeerRequest::Append(mut append) => {
                self.on_peer_activity(from, effects);
                self.lag_monitor.leader_committed(append.term, append.commit);
                let clipped = self.credit.clip(&mut append.entries, &self.raft);
                if clipped {
                    mark!(AppendClipped);
                    if append.prev.index.plus(append.entries.len() as u64) < self.raft.last().index {
                        mark!(ClippedWhileReplacing);
                    }
                }
                let request = raft::Request::AppendEntries(append.for_core(clipped));
                let input = Input::Request { from, reply_to, request };
                self.step(input, StepPayloads::Request(append.entries), effects);
            }
            PeerRequest::Vote { vote, .. } => {
                self.peers.vote_requested(from, &self.memberships);
                let request = raft::Request::RequestVote(vote);
                self.step(Input::Request { from, reply_to, request }, StepPayloads::Nothing, effects);
            }
            PeerRequest::TimeoutNow { request, .. } => {
                let term = self.raft.term();
                let request = raft::Request::TimeoutNow(request);
                self.step(Input::Request { from, reply_to, request }, StepPayloads::Nothing, effects);
                if self.raft.term() > term && self.raft.role() == raft::RoleName::Candidate {
                    self.priorities.taking_over(view!(self), from);
                }
            }
            PeerRequest::Install(install) => self.on_install_request(from, reply_to, install, effects),
        }
        // Re-run the failure detector: the request may have come from a new leader, or shown that the leader has
        // stepped down.
        if effects.halt.is_none() {
            self.detect_failure(effects);
        }
    }

    /// Handles an InstallSnapshot request, before or after the snapshot itself has been received.
    fn on_install_request(
        &mut self,
        from: NodeId,
        reply_to: ReplyTo,
        install: InstallRequest,
        effects: &mut Effects,
    ) {
        let InstallRequest { term, file, received, outline, .. } = install;
        let is_stale = file.last.index <= self.raft.commit() || term < self.raft.term();
        let membership = match received {
            Some(membership) => membership,
            // The Raft core will not install a stale snapshot, so the configuration passed with it is irrelevant.
            None if is_stale => self.memberships.latest().clone(),
            None => {
                let result = Err(Refusal::SnapshotNeeded(file.last.index));
                effects.peer_responses.push(PeerResponse { reply_to, result });
                return;
            }
        };
        let configuration = (membership.index, configuration(&membership));
        let request = raft::InstallSnapshot { term, last: file.last, configuration };
        let request = raft::Request::InstallSnapshot(request);
        self.step(
            Input::Request { from, reply_to, request },
            StepPayloads::Install { file, membership, outline },
            effects,
        );
    }

    pub(super) fn on_peer_response(
        &mut self,
        envelope: Envelope,
        response: raft::Response,
        effects: &mut Effects,
    ) {
        let from = envelope.from;
        let fits =
            identity::check_sender(view!(self), &envelope).and_then(|()| messages::check_response(&response));
        let transfer_result = match &response {
            raft::Response::InstallSnapshot(answer) => Some((answer.term, answer.installed)),
            raft::Response::AppendEntries(_)
            | raft::Response::RequestVote(_)
            | raft::Response::TimeoutNow(_) => None,
        };
        if fits.is_err() {
            self.peers.count_refused();
            // If the rejected response (for example from a removed peer) answers a snapshot transfer, still end the
            // transfer. Otherwise the entries kept in the log for that peer would never be compacted.
            if let Some((term, _)) = transfer_result {
                self.snapshots.transfer_answered(from, term, false);
                let term = self.raft.term();
                self.step(Input::SnapshotFailed { to: from, term }, StepPayloads::Nothing, effects);
            }
            return;
        }
        self.peers.received(&envelope, stale_directory::durable_term(&response), self.pending.now_ms());
        if let raft::Response::RequestVote(vote) = &response
            && vote.granted
            && (!identity::may_count_vote(view!(self)) || self.yielding.ignores_vote(view!(self), vote.term))
        {
            return;
        }
        // Mark the snapshot transfer as finished before stepping the Raft core, because the core may immediately
        // request another transfer to the same peer.
        if let Some((term, installed)) = transfer_result {
            self.snapshots.transfer_answered(from, term, installed);
        }
        self.acknowledged(from, Input::Response { from, response }, effects);
    }

    /// Handles a peer's handshake. The peer need not be a known member: a later configuration may have added it.
    pub(super) fn on_handshake(
        &mut self,
        from: NodeId,
        handshake_info: HandshakeInfo,
        watermark: &DiskWatermark,
        effects: &mut Effects,
    ) {
        if !handshake_info.is_valid() || !watermark.is_plausible() {
            self.peers.count_refused();
            return;
        }
        if identity::is_outdated(view!(self), &handshake_info, watermark) {
            mark!(DirectoryOutdated);
            let name = self.config.name.clone();
            let witness = handshake_info.name;
            effects.halt = Some(HaltReason::Outdated { name, witness, watermark: *watermark });
            return;
        }
        self.peers.record_handshake(from, handshake_info, &self.memberships);
    }

    /// Called every tick: stops comparing a peer's log once it can no longer conflict, which keeps messages cheap.
    pub(super) fn confirm_logs(&mut self) {
        let view = view!(self);
        let confirmed =
            self.peers.announced_logs().find(|(_, theirs)| log_history::is_confirmed(view, theirs));
        if let Some((peer, _)) = confirmed {
            self.peers.confirm_log(peer);
        }
    }

    /// Reports to the failure detector that bytes have arrived from `peer`.
    pub(super) fn on_peer_activity(&mut self, peer: NodeId, effects: &mut Effects) {
        self.detector.record_activity(peer);
        self.detect_failure(effects);
    }

    /// Notifies the Raft core when the failure detector starts or stops suspecting the leader.
    pub(super) fn detect_failure(&mut self, effects: &mut Effects) {
        if let Some(input) = self.detector.update(&self.raft, &self.config) {
            if input == (Input::Suspect { is_suspected: true }) {
                operator_log::leader_suspected(view!(self));
            }
            self.step(input, StepPayloads::Nothing, effects);
        }
    }
}
