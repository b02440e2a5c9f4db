//! The links between nodes, their handshakes, and the handling of messages from removed nodes and impostors.
//!
//! A node sends only to its current peers. A response goes back on the connection of its request, which belongs to the
//! other node's link.

use std::collections::BTreeSet;

use lograft_node::{AppendRequest, Envelope, Event, PeerRequest, Refusal};
use lograft_raft::{ReplyTo, RequestVote, Response};
use lograft_types::{EntryId, Identity, LogIndex, LogWrite, Member, Membership, NodeId};

use super::faults::Crash;
use super::machines::Link;
use super::{Exchange, Machine, Sender, SimEvent, World};
use crate::network::{Body, Packet, Requester};
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};

impl World<'_> {
    /// Whether a node's link to this peer is up, that is, its handshake has completed.
    pub(super) fn is_linked(&self, at: usize, to: NodeId) -> bool {
        self.machines[at].links.get(&to).is_some_and(|link| link.is_up)
    }

    /// Whether a node has this peer's current address.
    fn finds(&self, at: usize, to: NodeId) -> bool {
        let far = self.machine_of(to).map(|far| &self.machines[far].url);
        let link = self.machines[at].links.get(&to);
        link.zip(far).is_some_and(|(link, url)| link.urls.contains(url))
    }

    /// Links a node with these peers, and closes its other links.
    pub(super) fn link(&mut self, at: usize, peers: &[Member]) {
        self.note(|| {
            format!("n{} is linked with {:?}", at + 1, peers.iter().map(|peer| peer.id).collect::<Vec<_>>())
        });
        if !self.disk_may_fail(at) {
            self.machines[at].recorded_peers = Some(peers.to_vec());
        }
        let wanted: BTreeSet<NodeId> = peers.iter().map(|peer| peer.id).collect();
        let links = &self.machines[at].links;
        let ended: Vec<_> = links.keys().filter(|peer| !wanted.contains(peer)).copied().collect();
        for peer in ended {
            self.machines[at].links.remove(&peer);
            self.end_link(at, peer);
        }
        for peer in peers {
            let urls = peer.peer_urls.clone();
            match self.machines[at].links.get_mut(&peer.id) {
                Some(link) => link.urls = urls,
                None => {
                    self.machines[at].links.insert(peer.id, Link { urls, is_up: false });
                    self.plan_handshake(at, peer.id);
                }
            }
        }
    }

    /// Changes a machine's address, which requires a restart.
    pub(super) fn move_to(&mut self, at: usize, url: String) {
        self.note(|| format!("n{} moves to {url}", at + 1));
        self.machines[at].url = url;
        if self.machines[at].node.is_some() {
            self.crash(at, Crash::Kill);
        }
    }

    /// Closes a link. Requests that were forwarded to this peer are lost.
    fn end_link(&mut self, at: usize, peer: NodeId) {
        let this = self.id(at);
        let far = self.machine_of(peer);
        let is_lost = |sim_event: &SimEvent| match sim_event {
            SimEvent::Deliver(Packet { from, to, body: Body::Forward { .. } }) => (*from, *to) == (at, peer),
            SimEvent::Deliver(Packet { from, body: Body::ForwardResponse { requester, .. }, .. }) => {
                Some(*from) == far && requester.node == this
            }
            _ => false,
        };
        let lost: Vec<_> = self.agenda.extract_if(.., |_, sim_event| is_lost(sim_event)).collect();
        let asker_of = |(_, sim_event)| match sim_event {
            SimEvent::Deliver(packet) => packet.requester(),
            _ => None,
        };
        let mut askers: Vec<Requester> = lost.into_iter().filter_map(asker_of).collect();
        let open = self
            .forwarded
            .values()
            .filter(|(machine, requester)| Some(*machine) == far && requester.node == this);
        askers.extend(open.map(|(_, requester)| *requester));
        askers.into_iter().for_each(|requester| self.lose_forward(requester));
        self.end_transfers(at, peer);
    }

    fn plan_handshake(&mut self, at: usize, to: NodeId) {
        let generation = self.machines[at].generation;
        let longest_us = if self.faults_are_on { ELECTION_US / 2 } else { ELECTION_US / 20 };
        let in_us = self.timing.between(100, longest_us);
        self.plan(in_us, SimEvent::Handshake { at, generation, to });
    }

    /// Takes a link down and schedules a new handshake.
    pub(super) fn link_breaks(&mut self, at: usize, to: NodeId) {
        if let Some(link) = self.machines[at].links.get_mut(&to)
            && std::mem::take(&mut link.is_up)
        {
            self.plan_handshake(at, to);
        }
    }

    /// Takes down all links to a node.
    pub(super) fn links_break(&mut self, to: NodeId) {
        (0..self.machines.len()).for_each(|at| self.link_breaks(at, to));
    }

    /// Heals the network, and breaks some connections at random.
    pub(super) fn links_heal(&mut self) {
        self.network.heal();
        for at in 0..self.machines.len() {
            let peers: Vec<_> = self.machines[at].links.keys().copied().collect();
            for peer in peers {
                if self.timing.percent(30) {
                    self.link_breaks(at, peer);
                }
            }
        }
    }

    /// Attempts a handshake between a node and a peer, and schedules a retry if it fails.
    pub(super) fn perform_handshake(&mut self, at: usize, to: NodeId) -> Result<(), Violation> {
        if self.machines[at].links.get(&to).is_none_or(|link| link.is_up) {
            return Ok(());
        }
        let is_lost =
            self.faults_are_on && self.timing.percent(self.scenario.loss_percent) || !self.finds(at, to);
        let reached =
            self.machine_of(to).filter(|&far| !is_lost && far != at && !self.is_partitioned(at, far));
        let Some((far, node)) = reached.and_then(|far| Some((far, self.machines[far].node.as_ref()?))) else {
            self.plan_handshake(at, to);
            return Ok(());
        };
        let this = self.id(at);
        let handshake_info = self.machines[at].handshake_info();
        let watermark = self.machines[at].node.as_ref().map(|node| node.watermark_of(to)).unwrap_or_default();
        match node.check_handshake(this, &handshake_info, &watermark) {
            Ok(of_this) => {
                if let Some(link) = self.machines[at].links.get_mut(&to) {
                    link.is_up = true;
                }
                let theirs = self.machines[far].handshake_info();
                let process = theirs.process();
                self.notice(far, Event::Handshake { from: this, handshake_info, watermark });
                self.notice(far, Event::Dialed);
                self.notice(at, Event::Handshake { from: to, handshake_info: theirs, watermark: of_this });
                self.notice(at, Event::Linked { to, process });
                return Ok(());
            }
            // A message from the node's previous process arrived only recently; retry.
            Err(Refusal::DuplicateProcess { .. }) => {}
            Err(Refusal::Removed { index, .. }) => self.notify_removal(at, index)?,
            Err(refusal) => {
                return Err(Violation::new(format!(
                    "n{} rejected the handshake of n{}: {refusal}",
                    far + 1,
                    at + 1
                )));
            }
        }
        self.plan_handshake(at, to);
        Ok(())
    }

    pub(super) fn is_partitioned(&self, one: usize, other: usize) -> bool {
        self.network.is_cut(one, other) || self.network.is_cut(other, one)
    }

    /// Delivers an external event to a node.
    pub(super) fn learn(&mut self, at: usize, event: Event) {
        if let Event::Handshake { from, handshake_info, .. } = &event {
            self.machines[at].handshakes.insert(*from, handshake_info.added_index);
        }
        if let Event::Linked { to, process } = &event {
            let far = self.machine_of(*to).map(|far| self.machines[far].handshake_info().process());
            if !self.is_linked(at, *to) || far.as_ref() != Some(process) {
                // Drop the stale event: the node has already seen the link go down, and a real node sees both in order.
                return;
            }
        }
        self.post(at, event);
    }

    /// Classifies the sender of a request by what the receiving node knows about it.
    pub(super) fn sender_at(&self, at: usize, request: &PeerRequest, from: NodeId) -> Sender {
        let is_removed = |added_index: &LogIndex| {
            let node = self.machines[at].node.as_ref();
            node.is_some_and(|node| {
                node.raft().leader() != Some(from)
                    && excludes_node(node.committed_members(), from, *added_index)
            })
        };
        match request {
            PeerRequest::Vote { .. } if self.machines[at].handshakes.get(&from).is_some_and(is_removed) => {
                Sender::Removed
            }
            PeerRequest::Vote { .. }
            | PeerRequest::Append(AppendRequest { .. })
            | PeerRequest::Install(_)
            | PeerRequest::TimeoutNow { .. } => Sender::Honest,
        }
    }

    /// Checks the response to a request that was not rejected. Returns whether to deliver the response.
    pub(super) fn check_answered(&self, exchange: &Exchange, response: &Response) -> Result<bool, Violation> {
        let Exchange { at, requester, sender, .. } = exchange;
        match sender {
            Sender::Honest => Ok(true),
            Sender::Removed => {
                let granted = matches!(response, Response::RequestVote(vote) if vote.granted);
                ensure!(
                    !granted,
                    "{requester} was removed, but got a vote from a node that knows of the removal"
                );
                Ok(true)
            }
            Sender::SecondLeader => Err(Violation::new(format!(
                "{requester} falsely claimed to lead, but got the response {response:?}"
            ))),
            Sender::Impostor => {
                let node = self.machines[*at].node.as_ref();
                let member = node.and_then(|node| node.committed_members().member(*requester));
                let is_pinned = member.is_some_and(|member| member.incarnation != 0);
                ensure!(!is_pinned, "{response:?} was sent to an impostor of {requester}");
                Ok(false)
            }
        }
    }

    /// Checks that a node was right to reject a request because of its sender, and notifies a removed sender.
    pub(super) fn refused(&mut self, exchange: &Exchange, refusal: &Refusal) -> Result<(), Violation> {
        self.refusals_are_due = true;
        match refusal {
            Refusal::OtherDirectory { .. } | Refusal::OtherIncarnation { .. } | Refusal::Removed { .. }
                if exchange.sender == Sender::Impostor => {}
            Refusal::SecondLeader { .. } if exchange.sender == Sender::SecondLeader => {}
            Refusal::Removed { node, index, .. } if *node == exchange.requester => {
                if let Some(number) = exchange.transfer {
                    self.fail_transfer(number);
                }
                if let Some(to) = self.machine_of(*node).filter(|&to| !self.is_partitioned(exchange.at, to)) {
                    self.notify_removal(to, *index)?;
                }
            }
            refusal => return Err(Violation::new(format!("a legitimate peer was rejected: {refusal}"))),
        }
        Ok(())
    }

    /// Checks a peer's removal notice and delivers it to the removed node.
    fn notify_removal(&mut self, at: usize, index: LogIndex) -> Result<(), Violation> {
        self.refusals_are_due = true;
        self.checks.removed(self.id(at), self.machines[at].added_index, index)?;
        self.notice(at, Event::Removed { index, is_replaced: false });
        Ok(())
    }

    /// Stops a node that was removed. Sometimes it is restarted, and must then discover its removal again.
    pub(super) fn retire(
        &mut self,
        at: usize,
        index: LogIndex,
        writes: Vec<LogWrite>,
    ) -> Result<(), Violation> {
        self.note(|| format!("n{} was removed by entry {index}", at + 1));
        // The writes of this last turn are never appended. But this may be the only node that knows the entry to be
        // committed, so the checks must see the turn.
        writes.into_iter().try_for_each(|write| self.hand_in(at, write))?;
        self.check_turn(at)?;
        self.checks.removed(self.id(at), self.machines[at].added_index, index)?;
        self.machines[at].is_used = self.faults_are_on && self.mischief.percent(20);
        self.crash(at, Crash::Kill);
        Ok(())
    }

    /// Permanently stops a node whose data directory a peer has reported as outdated. The member must be replaced.
    pub(super) fn give_up(&mut self, at: usize) {
        self.note(|| format!("n{} has an outdated directory, and stops", at + 1));
        self.machines[at].is_used = false;
        self.crash(at, Crash::Kill);
    }

    /// Sends a node a vote request from an impostor: a wiped data directory that uses the id of a member pinned to
    /// another directory.
    pub(super) fn masquerade(&mut self, at: usize) {
        let Some(node) = self.machines[at].node.as_ref() else { return };
        let this = self.id(at);
        let committed = node.committed_members();
        let term = node.raft().term();
        let pinned = committed.members.iter().filter(|member| member.incarnation != 0 && member.id != this);
        let pinned: Vec<_> = pinned.map(|member| (member.id, member.incarnation)).collect();
        if pinned.is_empty() {
            return;
        }
        let cluster = self.machines[at].identity.cluster;
        let (candidate, incarnation) = self.mischief.pick(&pinned);
        let vote = RequestVote {
            term: term.next(),
            last: EntryId::new(term, LogIndex::new(1 << 40)),
            pre_vote: self.mischief.percent(50),
            leadership_transfer: true,
        };
        let incarnation = self.mischief.pick(&[0, incarnation ^ 2]);
        let envelope = Envelope { cluster, from: candidate, to: this, incarnation };
        let reply_to = ReplyTo(self.number());
        let exchange =
            Exchange { at, requester: candidate, named: None, transfer: None, sender: Sender::Impostor };
        self.exchanges.insert(reply_to, exchange);
        // The member may be removed before the request is handled. While it is pinned, any response is a violation.
        if !vote.pre_vote {
            self.votes_asked.insert((this, candidate, vote.term));
        }
        let request = PeerRequest::Vote { candidate, vote };
        self.post(at, Event::PeerRequest { envelope, reply_to, request });
    }

    /// Sends a follower a forged heartbeat of its current term, in the name of another follower. The sender is not
    /// authenticated, so the follower must keep following its leader.
    pub(super) fn claim_to_lead(&mut self, at: usize, named: usize) {
        self.note(|| format!("n{} gets a forged heartbeat from n{}", at + 1, named + 1));
        let Some(term) = self.machines[at].node.as_ref().map(|node| node.raft().term()) else { return };
        let leader = self.id(named);
        let to = self.id(at);
        let Machine { identity: Identity { cluster, .. }, incarnation, .. } = self.machines[named];
        let envelope = Envelope { cluster, from: leader, to, incarnation };
        let heartbeat = AppendRequest {
            term,
            leader,
            prev: EntryId::ORIGIN,
            entries: Vec::new(),
            commit: LogIndex::ZERO,
            request_id: 1,
            read_round: 0,
        };
        let reply_to = ReplyTo(self.number());
        let exchange =
            Exchange { at, requester: leader, named: None, transfer: None, sender: Sender::SecondLeader };
        self.exchanges.insert(reply_to, exchange);
        self.post(at, Event::PeerRequest { envelope, reply_to, request: PeerRequest::Append(heartbeat) });
    }
}

/// Whether `committed` is a final configuration from which `node`, added at `added_index`, has been removed.
pub(super) fn excludes_node(committed: &Membership, node: NodeId, added_index: LogIndex) -> bool {
    let is_final = committed.index > LogIndex::ZERO && committed.outgoing.is_empty();
    is_final && added_index <= committed.index && committed.member(node).is_none()
}
