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

/// A leader's state: the replication progress of each peer, and the pending reads.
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
    /// Ticks until the leader may start another automatic handover after one timed out.
    pub(super) no_handover_ticks: u32,
    /// Ticks for which the leader's flush has been stalled while an eligible successor was available.
    pub(super) outpaced_ticks: u32,
}

impl Leader {
    pub(super) fn progress(&self, peer: NodeId) -> Option<&Progress> {
        self.peers.get(&peer)
    }

    pub(super) fn match_indexes(&self) -> impl Iterator<Item = LogIndex> {
        self.peers.values().map(Progress::match_index)
    }

    /// Updates the peers to match `configuration`. New peers are probed at `next_index`, with request ids after
    /// `last_request_id`. Removed peers are sent no more messages.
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

    /// Aborts a handover to `peer`. The peer is not chosen again until it responds to an append.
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

/// Addresses an append request to a peer, and records its request id as used.
fn append_to(last_request_id: &mut u64, to: NodeId, request: AppendEntries) -> Outgoing {
    *last_request_id = request.request_id.max(*last_request_id);
    Outgoing::Request { to, request: Request::AppendEntries(request) }
}

impl Raft {
    /// Becomes the leader and appends a no-op entry. Entries of earlier terms are committed only indirectly, when that
    /// entry commits.
    pub(super) fn lead(&mut self, out: &mut Effects) {
        assert!(self.term_leader.is_none(), "two leaders were elected in one term");
        assert!(self.promises.hard_state_is_durable(), "a leader's term must be durable");
        assert_eq!(self.hard_state().vote, Some(self.config.id), "a leader must have voted for itself");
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

    /// Appends commands to the log. If this node does not accept proposals, does nothing and emits no write.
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

    /// On a leader: the number of ticks until the next heartbeat; at least 1.
    pub fn ticks_until_heartbeat(&self) -> Option<u32> {
        Some(self.config.heartbeat_ticks - self.as_leader()?.since_heartbeat_ticks)
    }

    /// Advances the leader's timers: steps down if no quorum is responsive, and otherwise sends heartbeats when due.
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
            // The pre-vote requests also show any followers still reachable that this node has stepped down.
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
            // Resend `TimeoutNow` in case it was lost.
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

    /// Handles a follower's response to `AppendEntries`.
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
        let term = self.term();
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        // Ignore responses to requests from an earlier term.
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
            // The entries up to `match_index` are durable at the peer, which has no credit for more.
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

    /// Handles a follower's response to `InstallSnapshot`.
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
        let term = self.term();
        let last = self.log.last().index;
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
            // A snapshot response acknowledges only committed entries, so the leader's commit index cannot advance. But
            // the peer's commit index may be behind.
            self.send_commit_to(from, out);
        }
    }

    /// Handles a snapshot transfer that ended without a response.
    pub(super) fn snapshot_failed(&mut self, to: NodeId, term: Term) {
        if term == self.term()
            && let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.snapshot_failed();
        }
    }

    /// Compacts the log up to `through`, in any role. On a leader, lagging peers may then need a snapshot.
    pub(super) fn compact(&mut self, through: LogIndex, out: &mut Effects) {
        assert!(through <= self.commit, "entry {through} cannot be compacted: it is not committed yet");
        self.log.compact(through);
        if let Role::Leader(leader) = &mut self.role {
            for peer in leader.peers.values_mut() {
                peer.compacted(&self.log);
            }
        }
        self.send_entries(out);
    }

    /// Handles a broken connection to a peer: all requests in flight to it are lost.
    pub(super) fn link_lost(&mut self, to: NodeId, out: &mut Effects) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&to)
        {
            peer.link_lost(&self.log);
            leader.end_handover_to(to);
            self.hand_over_if_ineligible(out);
        }
    }

    /// Advances the commit index to the highest index durable on a quorum, if that entry is from the current term. An
    /// entry of an earlier term can be overwritten even when a majority holds it (§5.4.2, figure 8).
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
        assert_eq!(
            self.log.term_at(reached),
            Ok(self.term()),
            "a leader must commit only through its own entries"
        );
        self.raise_commit(reached, out);
        for peer in leader_peers(&self.role) {
            self.send_commit_to(peer, out);
        }
        self.advance_reads(out);
        // The committed entries may include a configuration that takes this node's vote away.
        self.hand_over_if_ineligible(out);
    }

    /// Sends a new commit index to a follower immediately, unless a message in flight will lead to it being sent.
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
