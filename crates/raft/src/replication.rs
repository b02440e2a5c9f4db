//! The leader's side of the log: its own first entry, proposals, heartbeats, responses, commit (Raft §5.3, §5.4.2).
//!
//! The leader sends entries while its own flush runs, and counts itself once its log is durable (thesis §10.2.1).

use std::collections::BTreeMap;

use lograft_types::{EntryId, EntryMeta, LogIndex, NodeId, Term, mark};

use super::effects::{Effects, Loss, NewEntries};
use super::handover::Handover;
use super::message::{
    AppendEntries, AppendEntriesResponse, AppendResult, InstallSnapshotResponse, Outgoing, Request,
};
use super::progress::{LeaderHeader, Progress};
use super::quorum::{Configuration, VoteResult};
use super::reads::Reads;
use super::{Raft, Role};

/// A leader's state: what it knows about the others, and the reads that wait.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    /// All members but the leader.
    peers: BTreeMap<NodeId, Progress>,
    /// The leader's own first entry. Once it is committed, the commit index covers everything that earlier leaders
    /// committed (§5.4.2, §8).
    first_own: LogIndex,
    since_heartbeat_ticks: u32,
    pub(super) reads: Reads,
    pub(super) handover: Option<Handover>,
    /// After giving up a handover, the leader begins no other one by itself for this many ticks.
    pub(super) no_handover_ticks: u32,
    /// For how long its flush has been stuck while another node could take over.
    pub(super) outpaced_ticks: u32,
}

impl Leader {
    pub(super) fn progress(&self, peer: NodeId) -> Option<&Progress> {
        self.peers.get(&peer)
    }

    pub(super) fn match_indexes(&self) -> impl Iterator<Item = LogIndex> {
        self.peers.values().map(Progress::match_index)
    }

    /// Makes the members of this configuration the peers: new ones are probed at `next_index`, and removed ones get no
    /// more messages. Request ids up to `last_request_id` are taken.
    pub(super) fn set_peers(
        &mut self,
        me: NodeId,
        configuration: &Configuration,
        next_index: LogIndex,
        last_request_id: u64,
    ) {
        let mut known = std::mem::take(&mut self.peers);
        for peer in configuration.members().into_iter().filter(|&member| member != me) {
            let progress = known.remove(&peer);
            self.peers.insert(peer, progress.unwrap_or_else(|| Progress::new(next_index, last_request_id)));
        }
    }

    /// Ends the handover to this peer, which does not take over. It is not asked again until it responds to an append.
    pub(super) fn end_handover_to(&mut self, peer: NodeId) {
        if self.handover.is_some_and(|handover| handover.to == peer) {
            self.handover = None;
            if let Some(progress) = self.peers.get_mut(&peer) {
                progress.declined_to_lead();
            }
        }
    }

    pub(super) fn pending_reads(&self) -> usize {
        self.reads.pending()
    }

    pub(super) fn first_own(&self) -> LogIndex {
        self.first_own
    }
}

/// Wraps a request for a peer, and marks its id as taken.
fn append_to(last_request_id: &mut u64, to: NodeId, request: AppendEntries) -> Outgoing {
    *last_request_id = request.request_id.max(*last_request_id);
    Outgoing::Request { to, request: Request::AppendEntries(request) }
}

impl Raft {
    /// A majority voted for this node. It begins with an entry of its own term: it may not commit older entries
    /// before that one, and once that one is committed, so is everything before it.
    pub(super) fn lead(&mut self, out: &mut Effects) {
        assert!(self.term_leader.is_none(), "two leaders were elected in one term");
        assert!(self.promises.hard_state_is_durable(), "a leader's term is durable before it leads");
        let first_own = self.log.last().index.next();
        self.term_leader = Some(self.config.id);
        let mut leader = Leader {
            peers: BTreeMap::new(),
            first_own,
            since_heartbeat_ticks: 0,
            reads: Reads::default(),
            handover: None,
            no_handover_ticks: 0,
            outpaced_ticks: 0,
        };
        leader.set_peers(self.config.id, self.log.configuration(), first_own, self.last_request_id);
        self.role = Role::Leader(leader);
        let id = EntryId::new(self.term(), first_own);
        let write = self.promises.write(out);
        write.entries = NewEntries::NoOp { id };
        self.log.append(EntryMeta { id, size_bytes: 0 }, write.seq);
        self.send_entries(out);
    }

    /// Appends commands. Does nothing if this node takes no proposals: the caller sees that there is no write.
    pub(super) fn propose(&mut self, sizes_bytes: &[u32], out: &mut Effects) {
        if !self.takes_proposals() || sizes_bytes.is_empty() {
            return;
        }
        let term = self.term();
        let write = self.promises.write(out);
        write.entries = NewEntries::Proposals { first: EntryId::new(term, self.log.last().index.next()) };
        for &size_bytes in sizes_bytes {
            let id = EntryId::new(term, self.log.last().index.next());
            self.log.append(EntryMeta { id, size_bytes }, write.seq);
        }
        self.send_entries(out);
    }

    /// Time passes for a leader: it steps down if no majority responds; otherwise heartbeats may become due.
    pub(super) fn tick_leader(&mut self, out: &mut Effects) {
        let header = self.header();
        let Role::Leader(leader) = &mut self.role else { return };
        for (&to, peer) in &mut leader.peers {
            if let Some(request) = peer.tick(&self.log, &self.config, header) {
                out.messages.push(append_to(&mut self.last_request_id, to, request));
            }
        }
        let answers = |voter| {
            let peer = leader.peers.get(&voter);
            Some(peer.map_or(voter == self.config.id, |peer| !peer.is_silent(&self.config)))
        };
        if self.log.configuration().vote_result(answers) != VoteResult::Won {
            mark!(LeaderLostQuorum);
            self.step_down(out);
            // This also shows followers that can still hear this node that it no longer leads.
            self.poll(out);
            return;
        }
        leader.since_heartbeat_ticks += 1;
        if leader.since_heartbeat_ticks >= self.config.heartbeat_ticks {
            leader.since_heartbeat_ticks = 0;
            for (&to, peer) in &mut leader.peers {
                out.messages.push(append_to(
                    &mut self.last_request_id,
                    to,
                    peer.heartbeat_due(&self.log, &self.config, header),
                ));
            }
            // The heartbeat ended the pause of some peers.
            self.send_entries(out);
            // The message to the successor may have been lost.
            self.advance_handover(out);
        }
        self.tick_handover(out);
    }

    /// Sends heartbeats ahead of their interval, for a new round of leadership confirmation.
    pub(super) fn send_heartbeats(&mut self, out: &mut Effects) {
        let header = self.header();
        let Role::Leader(leader) = &mut self.role else { return };
        for (&to, peer) in &mut leader.peers {
            out.messages.push(append_to(&mut self.last_request_id, to, peer.heartbeat(header)));
        }
    }

    /// A follower's response.
    pub(super) fn handle_append_response(
        &mut self,
        from: NodeId,
        response: AppendEntriesResponse,
        out: &mut Effects,
    ) {
        if response.term > self.term() {
            self.adopt_term(response.term, out);
            return;
        }
        let (term, last) = (self.term(), self.log.last().index);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        // A response to a request of an earlier term says nothing about this one.
        if response.term < term || response.read_round > self.read_round {
            mark!(EarlierTermAck);
            return;
        }
        peer.record_response(response.read_round, response.can_lead, response.disk_full);
        let id = response.request_id;
        let advanced = match response.result {
            // The peer claims entries that were never sent: ignore it.
            AppendResult::Matched { match_index } | AppendResult::Busy { match_index }
                if match_index > last =>
            {
                return;
            }
            // The entries are durable at the peer.
            AppendResult::Matched { match_index } => peer.matched(id, match_index, &self.log),
            // Some of them are; the peer has no credit for more.
            AppendResult::Busy { match_index } => peer.busy(id, match_index, &self.log),
            // The peer's log diverges before the request's entries: look further back.
            AppendResult::Conflict { conflict } => {
                let lost = peer.conflicted(id, conflict, &self.log);
                out.loss = lost.map(|acknowledged| Loss { peer: from, acknowledged, kept: conflict.index });
                false
            }
        };
        self.send_entries_to(from, out);
        if advanced {
            self.advance_commit(out);
            self.send_commit_to(from, out);
            if self.handing_over_to() == Some(from) {
                self.advance_handover(out);
            }
        }
        self.advance_reads(out);
    }

    /// The response of a follower that received a database file.
    pub(super) fn handle_install_response(
        &mut self,
        from: NodeId,
        response: InstallSnapshotResponse,
        out: &mut Effects,
    ) {
        if response.term > self.term() {
            self.adopt_term(response.term, out);
            return;
        }
        let (term, last) = (self.term(), self.log.last().index);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        if response.term < term {
            mark!(EarlierTermAck);
            return;
        }
        peer.record_install_response();
        // In the leader's own term, a correct follower neither refuses nor has committed more than this log holds.
        if !response.installed || response.commit > last {
            peer.snapshot_failed();
            return;
        }
        let advanced = peer.installed(response.commit, &self.log);
        self.send_entries_to(from, out);
        if advanced {
            // The peer had already committed everything that it acknowledges here, so the commit index cannot rise. The
            // peer may not know the latest one yet.
            self.send_commit_to(from, out);
        }
    }

    /// A transfer to a peer ended without a response.
    pub(super) fn snapshot_failed(&mut self, to: NodeId, term: Term) {
        if term == self.term()
            && let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.snapshot_failed();
        }
    }

    /// Drops the entries up to `through`, on a node in any role. A leader's peers may need them.
    pub(super) fn compact(&mut self, through: LogIndex, out: &mut Effects) {
        assert!(through <= self.commit, "entry {through} is dropped before it is committed");
        self.log.compact(through);
        if let Role::Leader(leader) = &mut self.role {
            for peer in leader.peers.values_mut() {
                peer.compacted(&self.log);
            }
        }
        self.send_entries(out);
    }

    /// Everything in flight to a peer is lost.
    pub(super) fn link_lost(&mut self, to: NodeId, out: &mut Effects) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.link_lost(&self.log);
            leader.end_handover_to(to);
            self.hand_over_if_ineligible(out);
        }
    }

    /// Commits what a majority holds durably, but only if the last of those entries is of this term: a majority may
    /// hold an entry of an earlier term and another leader still replace it (§5.4.2, figure 8).
    pub(super) fn advance_commit(&mut self, out: &mut Effects) {
        let Role::Leader(leader) = &self.role else { return };
        let persisted = self.log.persisted();
        let me = self.config.id;
        let match_of = |voter| match leader.peers.get(&voter) {
            Some(peer) => peer.match_index(),
            None if voter == me => persisted,
            None => LogIndex::ZERO,
        };
        let reached = self.log.configuration().reached(match_of);
        if reached <= self.commit || reached < leader.first_own {
            // A majority holds the entry durably, and yet another leader may replace it.
            if reached > self.commit {
                mark!(FigureEight);
            }
            return;
        }
        self.raise_commit(reached, out);
        for peer in leader_peers(&self.role) {
            self.send_commit_to(peer, out);
        }
        self.advance_reads(out);
        // The committed entries may include a configuration that takes this node's vote away.
        self.hand_over_if_ineligible(out);
    }

    /// Tells a follower of a new commit index at once, so that it can apply, unless a message in flight will tell it.
    fn send_commit_to(&mut self, to: NodeId, out: &mut Effects) {
        let header = self.header();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&to) else { return };
        if let Some(request) = peer.commit_notice(header) {
            out.messages.push(append_to(&mut self.last_request_id, to, request));
        }
    }

    pub(super) fn send_entries(&mut self, out: &mut Effects) {
        for peer in leader_peers(&self.role) {
            self.send_entries_to(peer, out);
        }
    }

    fn send_entries_to(&mut self, to: NodeId, out: &mut Effects) {
        let header = self.header();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&to) else { return };
        while let Some(request) = peer.next_append(&self.log, &self.config, header) {
            out.messages.push(append_to(&mut self.last_request_id, to, request));
        }
        if peer.needs_snapshot(&self.config) {
            out.snapshots.push(to);
        }
    }

    fn header(&self) -> LeaderHeader {
        LeaderHeader { term: self.term(), commit: self.commit, read_round: self.read_round }
    }
}

fn leader_peers(role: &Role) -> Vec<NodeId> {
    match role {
        Role::Leader(leader) => leader.peers.keys().copied().collect(),
        Role::Follower(_) | Role::Candidate(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests;
