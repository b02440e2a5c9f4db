//! Executes the effects of a node's turn, and checks them against the invariants.

use lograft_node::{
    AppendRequest, ClientResponse, ClientToken, Effects, Envelope, Event, ForwardFailure, ForwardResponse,
    ForwardToken, Payloads, PeerMessage, PeerRequest, PeerResponse, Refusal, RequestError, ResponseBody,
};
use lograft_raft::{AppendEntries, AppendResult, Response};
use lograft_storage::incidents::IndexedHash;
use lograft_storage::{LogError, ReadError};
use lograft_types::{Entry, EntryKind, HardState, LogWrite, NodeId, Term, mark};

use super::files::FileEffects;
use super::{Append, Machine, SimEvent, World, role_number};
use crate::checks::{Checks, Outgoing};
use crate::disk::Order;
use crate::model::LeaseEnd;
use crate::network::{Body, Packet, Requester};
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};

/// The number of granted votes that are kept for redelivery in the final disturbance.
const GRANTS_KEPT: usize = 30;

impl World<'_> {
    /// Carries out the effects of a turn that began in `term_before`.
    pub(super) fn apply_effects(
        &mut self,
        at: usize,
        term_before: Term,
        effects: Effects,
    ) -> Result<(), Violation> {
        for write in effects.writes {
            self.hand_in(at, write)?;
        }
        let committed = effects.committed.map(Order::Commit);
        for order in committed
            .into_iter()
            .chain(effects.seal_log.then_some(Order::Seal))
            .chain(effects.compact.map(Order::Compact))
        {
            self.machines[at].disk.hand_in(order);
            self.plan_append(at);
        }
        if let Some(bytes) = effects.wanted_credit_bytes {
            self.machines[at].disk.want_credit(bytes);
            self.plan_flush(at);
        }
        self.check_turn(at)?;
        if let Some(peers) = effects.peers {
            self.link(at, &peers);
        }
        effects.hashes.iter().for_each(|hashes| self.send_hashes(at, hashes));
        if let Some(entry) = effects.long_entry {
            let generation = self.machines[at].generation;
            let event = Event::Applied(entry.apply());
            let in_us = self.timing.below(self.scenario.file_step_us + 1);
            self.plan(in_us, SimEvent::Notice { at, generation, event: Box::new(event) });
        }
        self.apply_file_effects(
            at,
            FileEffects {
                snapshot: effects.snapshot,
                retained_snapshots: effects.retained_snapshots,
                load_snapshot: effects.load_snapshot,
                transfers: effects.transfers,
            },
        )?;
        for (to, message) in effects.messages {
            self.checks.check_message(&message, self.leaving(at, term_before))?;
            self.send_message(at, to, message);
        }
        for answer in effects.peer_responses {
            self.send_response(at, term_before, answer)?;
        }
        for (token, result) in effects.client_responses {
            self.respond_to_client(at, token, &result)?;
        }
        for (token, result) in effects.forward_responses {
            self.respond_to_forward(at, token, result)?;
        }
        for forward in effects.forwards {
            let requester =
                Requester { node: self.id(at), generation: self.machines[at].generation, id: forward.id };
            self.awaited.insert(requester);
            if !self.is_linked(at, forward.to) || self.faults_are_on && self.timing.percent(3) {
                // There is no link, or the leader's queue was full.
                self.forward_done(requester, Err(ForwardFailure::NotTaken));
                continue;
            }
            let body = Body::Forward { requester, request: forward.request, timeout_ms: forward.timeout_ms };
            self.send(Packet { from: at, to: forward.to, body });
        }
        if let Some(load) = effects.load {
            let generation = self.machines[at].generation;
            let in_us = self.timing.below(2_000);
            self.plan(in_us, SimEvent::Load { at, generation, load });
        }
        if effects.unfinished {
            self.plan_turn(at);
        }
        Ok(())
    }

    fn leaving(&self, at: usize, term_before: Term) -> Outgoing<'_> {
        let Machine { identity, disk, .. } = &self.machines[at];
        Outgoing { from: identity.node, term_before, durable: disk.durable() }
    }

    /// Checks a write and queues it for the log, which appends it later.
    pub(super) fn hand_in(&mut self, at: usize, write: LogWrite) -> Result<(), Violation> {
        self.trace.note(self.now_us, || format!("n{} writes {write:?}", at + 1));
        let id = self.id(at);
        if let Some(HardState { term, vote: Some(vote) }) = write.hard_state {
            ensure!(
                vote == id || self.votes_asked.contains(&(id, vote, term)),
                "votes for {vote} in term {term} without a request"
            );
        }
        self.checks.writes(id, self.machines[at].disk.handed_in(), &write.entries)?;
        self.machines[at].disk.hand_in(Order::Write(write));
        self.plan_append(at);
        Ok(())
    }

    /// Schedules the log thread to process its queue: soon, after the flush in progress, or after a long delay.
    fn plan_append(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if machine.append.is_some() {
            return;
        }
        if machine.flush_planned && self.timing.percent(50) {
            machine.append = Some(Append::AfterFlush);
            return;
        }
        machine.append = Some(Append::Planned);
        let generation = machine.generation;
        let is_long = self.faults_are_on && self.timing.percent(self.scenario.long_append_percent);
        let longest_us = if is_long { 2 * ELECTION_US } else { self.scenario.append_us };
        let longest_us = if self.faults_are_on { longest_us } else { longest_us.min(1_000) };
        let in_us = self.timing.below(longest_us + 1);
        self.plan(in_us, SimEvent::Append { at, generation });
    }

    /// Executes all orders queued for the log. Returns whether the node is still running.
    pub(super) fn append(&mut self, at: usize) -> Result<bool, Violation> {
        self.machines[at].append = None;
        while let Some(order) = self.machines[at].disk.next_waiting() {
            let disk = &mut self.machines[at].disk;
            match order {
                Order::Write(write) => {
                    if !self.append_one(at, &write)? {
                        return Ok(false);
                    }
                }
                Order::Commit(committed) => disk.commit(committed),
                Order::Seal => {
                    disk.seal();
                    self.plan_flush(at);
                }
                Order::Compact(through) => {
                    disk.compact(through);
                    self.plan_flush(at);
                }
            }
        }
        Ok(true)
    }

    fn append_one(&mut self, at: usize, write: &LogWrite) -> Result<bool, Violation> {
        // A node never submits more commands than the log's credit allows, even on a full disk.
        let has_commands = write.entries.iter().any(|entry| entry.kind == EntryKind::Normal);
        let machine = &mut self.machines[at];
        match machine.disk.append(write) {
            Ok(()) => {}
            // Either the reserve for votes is used up on a disk that stays full, or the flush of a full segment failed.
            // The process exits.
            Err(error)
                if (machine.disk_is_full && !has_commands && matches!(error, LogError::NoSpace { .. }))
                    || machine.disk_stops
                    || machine.flush_will_fail =>
            {
                self.note(|| format!("n{}: write {} fails: {error}", at + 1, write.seq));
                self.crash_after_log_failure(at)?;
                return Ok(false);
            }
            Err(error) => return Err(Violation::new(format!("write {write:?} failed: {error}"))),
        }
        self.note(|| format!("n{} has appended write {}", at + 1, write.seq));
        self.plan_flush(at);
        // A node that learns a new term from entries writes both at once. A power cut must not separate them.
        let is_joint = write.hard_state.is_some() && !write.entries.is_empty();
        let has_rolled = self.machines[at].disk.has_rolled();
        for _ in 0..u64::from(is_joint) + u64::from(has_rolled) {
            if self.faults_are_on && self.mischief.percent(self.scenario.ambush_percent / 2) {
                let generation = self.machines[at].generation;
                let in_us = self.mischief.below(self.scenario.flush_us);
                self.plan(in_us, SimEvent::PowerCut { at, generation });
            }
        }
        Ok(true)
    }

    pub(super) fn plan_flush(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if !machine.flush_planned {
            machine.flush_planned = true;
            let generation = machine.generation;
            let slower = if machine.disk_is_slow { 30 } else { 1 };
            let stall_us = std::mem::take(&mut machine.flush_stall_us);
            // Disks are fast once the faults end, because no election succeeds if a flush takes longer than its
            // timeout.
            let longest_us = if self.faults_are_on { self.scenario.flush_us * slower } else { 1_000 };
            let in_us = stall_us + self.timing.between(80, longest_us);
            self.plan(in_us, SimEvent::Flush { at, generation });
        }
    }

    pub(super) fn check_turn(&mut self, at: usize) -> Result<(), Violation> {
        let disks = self.machines.iter().map(|machine| (machine.identity.node, &machine.disk));
        let disks = disks.chain(self.buried.iter().map(|(id, disk)| (*id, disk))).collect();
        let machine = &self.machines[at];
        let node = machine.node.as_ref().expect("only a running node takes a turn");
        let terms_led = self.checks.terms_led();
        self.checks.after_turn(machine, node, &disks, &mut self.clients)?;
        for end in self.checks.model.take_ended() {
            match end {
                LeaseEnd::Expired(lease) => self.holders.expired(lease, self.now_us)?,
                LeaseEnd::Revoked(lease) => self.holders.revoked(lease, self.now_us),
            }
        }
        let won = self.checks.terms_led() > terms_led;
        let raft = node.raft();
        if node.applied() > machine.disk.written().last_index() {
            mark!(AppliedBeforeCopied);
        }
        let hash = node.store().state_hash();
        let numbers = [
            raft.term().get(),
            role_number(raft.role()),
            raft.commit().get(),
            node.applied().get(),
            u64::try_from(hash & u128::from(u64::MAX)).expect("masked"),
        ];
        self.trace.mix(&numbers);
        self.trace.note(self.now_us, || {
            format!(
                "n{} is {} of term {}, last {}, commit {}, applied {}",
                at + 1,
                raft.role().as_str(),
                raft.term(),
                raft.last(),
                raft.commit(),
                node.applied()
            )
        });
        if won {
            self.ambush(at);
        }
        self.divide_the_voters(at);
        Ok(())
    }

    fn send_message(&mut self, at: usize, to: NodeId, mut message: PeerMessage) {
        if let PeerMessage::Heartbeat(request) | PeerMessage::Append { request, .. } = &mut message
            && self.faults_are_on
            && self.mischief.percent(self.scenario.whole_commit_percent)
            && let Some(node) = &self.machines[at].node
            && node.raft().is_leader()
        {
            request.commit = node.raft().commit();
        }
        if let PeerMessage::Heartbeat(request) | PeerMessage::Append { request, .. } = &message {
            // A restarted node reuses request ids.
            let sent = (self.id(at), to, request.request_id);
            match request.is_notice {
                true => self.notices.insert(sent),
                false => self.notices.remove(&sent),
            };
        }
        let request = match message {
            PeerMessage::Heartbeat(request) => append_of(self.id(at), &request, Vec::new()),
            PeerMessage::Append { request, payloads: Payloads::Cached(entries) } => {
                append_of(self.id(at), &request, entries)
            }
            PeerMessage::Append { request, payloads: Payloads::InLog } => {
                let generation = self.machines[at].generation;
                let in_us = self.timing.below(2_000);
                self.plan(in_us, SimEvent::Depart { at, generation, to, request });
                return;
            }
            PeerMessage::Vote(vote) => PeerRequest::Vote { candidate: self.id(at), vote },
            PeerMessage::TimeoutNow(request) => PeerRequest::TimeoutNow { leader: self.id(at), request },
        };
        self.send_request(at, to, request);
    }

    /// Reads entries for a peer from the log. If they were replaced meanwhile, or are not there yet, the message
    /// is dropped.
    pub(super) fn depart(&mut self, at: usize, to: NodeId, request: &AppendEntries) {
        let (Some(first), Some(last)) = (request.entries.first(), request.entries.last()) else { return };
        let disk = &self.machines[at].disk;
        if !disk.written().holds(last.id) && disk.handed_in().holds(last.id) {
            mark!(SentBeforeAppended);
        }
        let reader = disk.log().reader();
        let entries = match reader.read(first.id.index, last.id.index, usize::MAX) {
            Ok(entries) => entries,
            Err(error @ ReadError::Corrupt { index, .. }) => {
                return self.post(at, Event::EntryCorrupt { index, reason: error.to_string() });
            }
            Err(_) => return,
        };
        if entries.iter().map(|entry| entry.id).eq(request.entries.iter().map(|meta| meta.id)) {
            let request = append_of(self.id(at), request, entries);
            self.send_request(at, to, request);
        }
    }

    fn send_hashes(&mut self, at: usize, hashes: &[IndexedHash]) {
        let Machine { identity, incarnation, ref links, .. } = self.machines[at];
        let peers: Vec<_> = links.keys().copied().filter(|to| self.is_linked(at, *to)).collect();
        for to in peers {
            let body = Body::Hashes {
                envelope: Envelope::between(identity, incarnation, to),
                hashes: hashes.to_vec(),
            };
            self.send(Packet { from: at, to, body });
        }
    }

    fn send_request(&mut self, at: usize, to: NodeId, mut request: PeerRequest) {
        if !self.is_linked(at, to) {
            return;
        }
        if let PeerRequest::Append(append) = &mut request
            && self.faults_are_on
            && self.mischief.percent(self.scenario.repeat_percent)
            && let Some(node) = &self.machines[at].node
            && node.raft().is_leader()
            && node.raft().term() == append.term
        {
            let repeated = self.mischief.between(1, 4);
            self.begin_earlier(at, append, repeated);
        }
        let Machine { identity, .. } = &self.machines[at];
        let envelope = Envelope::between(*identity, self.machines[at].incarnation, to);
        self.send(Packet { from: at, to, body: Body::Request { envelope, request } });
    }

    /// Prepends earlier entries to an append, as if the leader's next index for the follower were lower. The follower
    /// may already have them, durable or not, and may not know the leader's term yet.
    fn begin_earlier(&self, at: usize, append: &mut AppendRequest, entries: u64) {
        let log = self.machines[at].disk.handed_in();
        for _ in 0..entries {
            let before = append.prev.index.prev();
            let (Some(entry), Some(before)) = (log.entry(append.prev.index), before) else { return };
            append.entries.insert(0, entry.clone());
            append.prev = log.entry(before).map_or(log.log_start(), |entry| entry.id);
        }
    }

    fn send(&mut self, packet: Packet) {
        let arrivals = match self.machine_of(packet.to) {
            Some(to) => self.network.arrivals(&packet, to, self.now_us, &self.scenario),
            None => Vec::new(),
        };
        if arrivals.is_empty() {
            self.trace.note(self.now_us, || format!("lost: {packet:?}"));
            if let Some(requester) = packet.requester() {
                self.lose_forward(requester);
            }
        }
        for at_us in arrivals {
            self.plan(at_us - self.now_us, SimEvent::Deliver(packet.clone()));
        }
    }

    fn send_response(
        &mut self,
        at: usize,
        term_before: Term,
        response: PeerResponse,
    ) -> Result<(), Violation> {
        let exchange = self.exchanges.remove(&response.reply_to);
        let Some(exchange) = exchange.filter(|exchange| exchange.at == at) else {
            return Err(Violation::new(format!("a second response to one request: {response:?}")));
        };
        if let (Some(transfer), Err(Refusal::SnapshotNeeded(_))) = (exchange.transfer, &response.result) {
            self.file_is_wanted(transfer);
            return Ok(());
        }
        let (to, response) = match response.result {
            Ok(answer) => answer,
            Err(refusal) => return self.refused(&exchange, &refusal),
        };
        if !self.check_answered(&exchange, &response)? {
            return Ok(());
        }
        ensure!(to == exchange.requester, "a response for {to}, but {} asked", exchange.requester);
        Checks::check_answer(to, &response, exchange.named.as_ref(), self.leaving(at, term_before))?;
        let envelope = Envelope::between(self.machines[at].identity, self.machines[at].incarnation, to);
        if let Some(transfer) = exchange.transfer {
            self.transfer_answered(transfer, envelope, response);
            return Ok(());
        }
        if let Response::RequestVote(vote) = response
            && vote.granted
        {
            self.grants.push_back((envelope, vote));
            if self.grants.len() > GRANTS_KEPT {
                self.grants.pop_front();
            }
        }
        if let Response::AppendEntries(append) = &response
            && self.notices.remove(&(to, self.id(at), append.request_id))
            && matches!(append.result, AppendResult::Matched { .. })
        {
            // Like the real peer server, do not answer a commit notice that matched.
            return Ok(());
        }
        self.send(Packet { from: at, to, body: Body::Response { envelope, response } });
        Ok(())
    }

    pub(super) fn respond_to_client(
        &mut self,
        at: usize,
        token: ClientToken,
        result: &Result<ClientResponse, RequestError>,
    ) -> Result<(), Violation> {
        self.trace.note(self.now_us, || format!("n{} answers client {}: {result:?}", at + 1, token.0));
        if self.snapshot_requests.remove(&token).is_some() {
            return Self::check_snapshot_response(result);
        }
        if let Ok(ClientResponse { body: ResponseBody::HandedOver { leader, term }, .. }) = result {
            self.checks.led(*leader, *term)?;
        }
        self.clients.answered(token, result, &self.checks.model)?;
        self.holders.answered(token, result);
        if let Some(change) = self.changes.remove(&token) {
            self.change_answered(&change, result)?;
        }
        if let Some(pin) = self.pins.remove(&token) {
            self.pinned(pin, result);
        }
        Ok(())
    }

    pub(super) fn respond_to_forward(
        &mut self,
        at: usize,
        token: ForwardToken,
        result: Result<ForwardResponse, RequestError>,
    ) -> Result<(), Violation> {
        self.trace.note(self.now_us, || format!("n{} answers peer {}: {result:?}", at + 1, token.0));
        let Some((_, requester)) = self.forwarded.remove(&token).filter(|(asked, _)| *asked == at) else {
            return Err(Violation::new(format!("{token:?} was answered but is not pending")));
        };
        self.send(Packet { from: at, to: requester.node, body: Body::ForwardResponse { requester, result } });
        Ok(())
    }

    /// Schedules an event for delivery to a node after a short delay.
    pub(super) fn notice(&mut self, at: usize, event: Event) {
        let generation = self.machines[at].generation;
        let in_us = self.timing.below(2_000);
        self.plan(in_us, SimEvent::Notice { at, generation, event: Box::new(event) });
    }
}

fn append_of(leader: NodeId, request: &AppendEntries, entries: Vec<Entry>) -> PeerRequest {
    PeerRequest::Append(AppendRequest {
        term: request.term,
        leader,
        prev: request.prev,
        entries,
        commit: request.commit,
        request_id: request.request_id,
        read_round: request.read_round,
    })
}
