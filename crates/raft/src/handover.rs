//! Leadership transfer (thesis §3.10). The leader stops accepting proposals, brings the successor's log up to date, and
//! sends it `TimeoutNow`. The successor's vote requests carry the transfer flag, so voters grant them even while they
//! still hear from the leader. The successor has one election timeout to catch up, and another to start its campaign.
//! If it misses either deadline, the leader resumes.
//!
//! A leader that cannot write to its disk, or is shutting down, hands over automatically to an eligible peer. An
//! ineligible node delays its campaign so that an eligible node can win first.

use std::collections::BTreeSet;

use lograft_types::{EntryId, LogIndex, NodeId, Term, WriteSeq, mark};

use super::effects::Effects;
use super::message::{Outgoing, ReplyTo, Request, Response, TimeoutNow, TimeoutNowResponse};
use super::progress::Progress;
use super::quorum::VoteResult;
use super::replication::Leader;
use super::{Halt, Raft, Role};

/// An ineligible node waits this many election timeouts before it campaigns, so that an eligible node can win first.
/// It campaigns eventually because reads need a leader, even one that cannot write.
const DEFERRED_TIMEOUTS: u32 = 3;

/// A leader with a stalled flush hands over only after a healthier successor has been available for the election
/// timeout divided by this value.
///
/// The delay avoids useless transfers between nodes that share a disk and stall together. Under load, a follower may
/// stall slightly later than the leader and reports it only in its next response. When the disk recovers, the flushes
/// may complete in any order.
const OUTPACED_DIVISOR: u32 = 2;

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handover {
    pub(super) to: NodeId,
    /// Ticks until the leader abandons the transfer.
    pub(super) left_ticks: u32,
    /// Whether `TimeoutNow` has been sent at least once.
    timeout_now_sent: bool,
}

/// The conditions that make a node ineligible to lead.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Eligibility {
    /// The disk of the log has no space for more commands.
    full: bool,
    /// The node is shutting down.
    leaving: bool,
    /// The node is still loading an installed snapshot.
    loading: bool,
    /// Ticks since the log last reported a flush, while writes wait for one.
    flushing_ticks: u32,
    /// Ticks since the last contact with a leader, or since the last change of `full` or `loading`.
    leaderless_ticks: u32,
}

/// Why a handover is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverRefusal {
    /// This node is not the leader.
    NotLeader,
    /// The successor is already the leader.
    AlreadyLeader,
    /// The successor is not a voter.
    NotVoter,
    /// Leadership is being handed over already.
    InProgress {
        /// The successor.
        to: NodeId,
    },
    /// The successor has not answered for an election timeout.
    Silent,
    /// The successor lacks so much of the log that catching up would take too long.
    Behind {
        /// The highest index known to be replicated on the successor.
        match_index: LogIndex,
        /// The leader's last log index.
        last_index: LogIndex,
    },
    /// The successor's disk is full or stalled, or the successor is shutting down or loading a snapshot.
    CannotLead,
    /// No other node can lead now.
    NoSuccessor,
}

impl Eligibility {
    pub(super) fn set_full(&mut self, full: bool) {
        self.full = full;
        self.leaderless_ticks = 0;
    }

    pub(super) fn is_full(&self) -> bool {
        self.full
    }

    pub(super) fn set_loading(&mut self, loading: bool) {
        self.loading = loading;
        self.leaderless_ticks = 0;
    }

    /// Whether the node is ineligible for a reason other than a stalled flush.
    fn is_blocked(&self) -> bool {
        self.full || self.leaving || self.loading
    }

    pub(super) fn tick(&mut self, has_pending_writes: bool, leads: bool) {
        self.leaderless_ticks = if leads { 0 } else { self.leaderless_ticks.saturating_add(1) };
        self.flushing_ticks = if has_pending_writes { self.flushing_ticks.saturating_add(1) } else { 0 };
    }

    pub(super) fn flushed(&mut self) {
        self.flushing_ticks = 0;
    }

    pub(super) fn record_leader_contact(&mut self) {
        self.leaderless_ticks = 0;
    }
}

impl Raft {
    /// Whether this node's disk accepts writes: it is not full, and no flush has stalled for an election timeout.
    pub fn can_write(&self) -> bool {
        !self.eligibility.full && !self.is_stuck()
    }

    /// On a leader: returns the voters with full disks if a commit needs at least one of them, that is, if the
    /// responsive voters with free space are not a majority. Otherwise returns an empty list. If the leader filled
    /// those voters' logs completely, not even deletes could be committed.
    pub fn full_majority(&self) -> Vec<NodeId> {
        let Some(leader) = self.as_leader() else { return Vec::new() };
        let is_full =
            |node: &NodeId| if *node == self.config.id { self.eligibility.full } else { self.is_full(*node) };
        let is_silent = |node| leader.progress(node).is_some_and(|peer| peer.is_silent(&self.config));
        let configuration = self.log.configuration();
        match configuration.vote_result(|node| Some(!is_full(&node) && !is_silent(node))) {
            VoteResult::Won => Vec::new(),
            _ => configuration.voters().into_iter().filter(is_full).collect(),
        }
    }

    /// Whether this node can lead: it is eligible, and no committed configuration has removed it from the voters.
    pub(super) fn can_lead(&self) -> bool {
        self.is_eligible() && !self.is_retired()
    }

    /// Whether this node's disk accepts writes, and the node is neither loading a snapshot nor shutting down.
    pub(super) fn is_eligible(&self) -> bool {
        !self.is_stuck() && !self.eligibility.is_blocked()
    }

    /// On a leader: whether `peer` has last reported that it can lead.
    pub fn is_peer_eligible(&self, peer: NodeId) -> bool {
        self.as_leader().and_then(|leader| leader.progress(peer)).is_some_and(Progress::can_lead)
    }

    /// Whether a log flush on this node has been pending for at least an election timeout.
    pub fn is_stuck(&self) -> bool {
        self.eligibility.flushing_ticks >= self.config.election_timeout_ticks
    }

    /// Whether this leader's flush has stalled and it is delaying the handover to confirm that a successor stays
    /// healthy.
    pub fn waits_to_hand_over(&self) -> bool {
        let ticks = 1..=self.config.election_timeout_ticks / OUTPACED_DIVISOR;
        self.is_stuck() && self.as_leader().is_some_and(|leader| ticks.contains(&leader.outpaced_ticks))
    }

    /// Whether this node may start a pre-vote round. A sole voter always may.
    pub(super) fn may_campaign(&self) -> bool {
        if self.can_lead() || self.is_only_voter() {
            return true;
        }
        mark!(CampaignDeferred);
        !self.is_stuck()
            && self.eligibility.leaderless_ticks >= DEFERRED_TIMEOUTS * self.config.election_timeout_ticks
    }

    /// On a leader: the node to which leadership is being handed over.
    pub fn handing_over_to(&self) -> Option<NodeId> {
        Some(self.as_leader()?.handover?.to)
    }

    /// Whether this node accepts proposals: it is the leader and is not transferring leadership.
    pub fn takes_proposals(&self) -> bool {
        self.is_leader() && self.handing_over_to().is_none()
    }

    /// Checks that leadership can be handed over to a node.
    ///
    /// # Errors
    /// Returns a [`HandoverRefusal`] unless this node is the leader, no transfer is in progress, and `to` is another
    /// voter that is responsive, caught up and eligible.
    pub fn may_hand_over_to(&self, to: NodeId) -> Result<(), HandoverRefusal> {
        let leader = self.as_leader().ok_or(HandoverRefusal::NotLeader)?;
        if let Some(Handover { to, .. }) = leader.handover {
            return Err(HandoverRefusal::InProgress { to });
        }
        if to == self.config.id {
            return Err(HandoverRefusal::AlreadyLeader);
        }
        if !self.log.configuration().is_voter(to) {
            return Err(HandoverRefusal::NotVoter);
        }
        let peer = leader.progress(to).expect("the leader must track the progress of every other voter");
        if peer.is_silent(&self.config) {
            return Err(HandoverRefusal::Silent);
        }
        let match_index = peer.match_index();
        let last_index = self.log.last().index;
        if match_index < self.catch_up_index() {
            return Err(HandoverRefusal::Behind { match_index, last_index });
        }
        // If the leader's flush has stalled, the peer must have flushed further, which shows that its disk works.
        let has_flushed = !self.is_stuck() || match_index > self.log.persisted();
        if !peer.can_lead() || !has_flushed {
            return Err(HandoverRefusal::CannotLead);
        }
        Ok(())
    }

    /// On a leader: returns the match index at which a peer counts as caught up. The entries after that index fit into
    /// the in-flight window.
    pub(super) fn catch_up_index(&self) -> LogIndex {
        let first_own = self.as_leader().map_or(LogIndex::ZERO, Leader::first_own);
        // A stalled leader calls this on every tick, so scan at most one in-flight window of the log.
        let near = self.log.index_before(self.log.last().index, self.config.max_inflight_bytes as u64);
        near.max(first_own)
    }

    /// Returns the best successor. During a membership change, prefers voters that remain in the new configuration.
    ///
    /// # Errors
    /// Fails if this node is not the leader, a transfer is in progress, or no voter is eligible.
    pub fn successor(&self) -> Result<NodeId, HandoverRefusal> {
        let configuration = self.log.configuration();
        match self.successor_among(configuration.incoming()) {
            Err(HandoverRefusal::NoSuccessor) => self.successor_among(&configuration.voters()),
            settled => settled,
        }
    }

    /// Returns the eligible node among `voters` that has the highest match index.
    ///
    /// # Errors
    /// Fails if this node is not the leader, a transfer is in progress, or none of `voters` is eligible.
    pub fn successor_among(&self, voters: &BTreeSet<NodeId>) -> Result<NodeId, HandoverRefusal> {
        let leader = self.as_leader().ok_or(HandoverRefusal::NotLeader)?;
        if let Some(Handover { to, .. }) = leader.handover {
            return Err(HandoverRefusal::InProgress { to });
        }
        let able = voters.iter().rev().copied().filter(|&voter| self.may_hand_over_to(voter).is_ok());
        let best = able.max_by_key(|&voter| leader.progress(voter).map(Progress::match_index));
        best.ok_or(HandoverRefusal::NoSuccessor)
    }

    /// Begins a handover. Does nothing if [`Self::may_hand_over_to`] refuses it: the caller has checked that.
    pub(super) fn hand_over(&mut self, to: NodeId, out: &mut Effects) {
        if self.may_hand_over_to(to).is_err() {
            return;
        }
        mark!(HandoverStarted);
        if let Role::Leader(leader) = &mut self.role {
            let left_ticks = self.config.election_timeout_ticks;
            leader.handover = Some(Handover { to, left_ticks, timeout_now_sent: false });
        }
        self.advance_handover(out);
    }

    /// Sends `TimeoutNow` to the successor once it has the whole log.
    pub(super) fn advance_handover(&mut self, out: &mut Effects) {
        let term = self.term();
        let last = self.log.last();
        let Some(to) = self.handing_over_to() else { return };
        let has = self.as_leader().and_then(|leader| leader.progress(to)).map(Progress::match_index);
        if has != Some(last.index) {
            return;
        }
        // A leader that resumed with `TimeoutNow` in flight would be deposed by a successor that lacks its new entries
        // and cannot win.
        if let Role::Leader(Leader { handover: Some(handover), .. }) = &mut self.role
            && !std::mem::replace(&mut handover.timeout_now_sent, true)
        {
            handover.left_ticks = self.config.election_timeout_ticks;
        }
        let request = Request::TimeoutNow(TimeoutNow { term, last });
        self.promises.send(Outgoing::Request { to, request }, WriteSeq::ZERO, out);
    }

    /// Advances the leader's handover timers: abandons a transfer that timed out, or starts one if the leader is
    /// ineligible.
    pub(super) fn tick_handover(&mut self, out: &mut Effects) {
        let is_outpaced = self.is_stuck() && self.successor() != Err(HandoverRefusal::NoSuccessor);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.outpaced_ticks = if is_outpaced { leader.outpaced_ticks.saturating_add(1) } else { 0 };
        leader.no_handover_ticks = leader.no_handover_ticks.saturating_sub(1);
        if let Some(handover) = &mut leader.handover {
            handover.left_ticks -= 1;
            if handover.left_ticks == 0 {
                mark!(HandoverTimedOut);
                leader.handover = None;
                leader.no_handover_ticks = self.config.election_timeout_ticks;
                if self.is_retired() {
                    self.step_down(out);
                    return;
                }
            }
        }
        self.hand_over_if_ineligible(out);
    }

    /// Records whether the log's disk is full, and hands over leadership if necessary.
    pub(super) fn set_disk_full(&mut self, full: bool, out: &mut Effects) {
        self.eligibility.set_full(full);
        self.hand_over_if_ineligible(out);
    }

    /// Records whether an installed snapshot is being loaded, and hands over leadership if necessary.
    pub(super) fn set_loading(&mut self, loading: bool, out: &mut Effects) {
        self.eligibility.set_loading(loading);
        self.hand_over_if_ineligible(out);
    }

    /// Records that this node is shutting down, and hands over leadership if possible.
    pub(super) fn leave(&mut self, out: &mut Effects) {
        self.eligibility.leaving = true;
        self.hand_over_if_ineligible(out);
    }

    /// Transfers leadership if this leader has become ineligible. Without an eligible successor it remains the leader,
    /// unless it is no longer a voter, in which case it steps down.
    pub(super) fn hand_over_if_ineligible(&mut self, out: &mut Effects) {
        let Some(leader) = self.as_leader() else { return };
        let is_outpaced = self.is_stuck() && leader.outpaced_ticks > 0 && !self.waits_to_hand_over();
        if leader.no_handover_ticks > 0
            || !(is_outpaced || self.eligibility.is_blocked() || self.is_retired())
        {
            return;
        }
        if self.is_retired() {
            mark!(LeaderRetired);
        }
        match self.successor() {
            Ok(successor) => {
                mark!(HandoverWhenIneligible);
                self.hand_over(successor, out);
            }
            Err(HandoverRefusal::NoSuccessor) if self.is_retired() => self.step_down(out),
            Err(_) => {}
        }
    }

    /// Handles `TimeoutNow`, the leader's request to campaign immediately.
    pub(super) fn timeout_now(
        &mut self,
        from: NodeId,
        reply_to: ReplyTo,
        request: TimeoutNow,
        out: &mut Effects,
    ) -> Result<(), Halt> {
        if request.term >= self.term() {
            if request.term > self.term() {
                self.adopt_term(request.term, out);
            }
            self.follow(from)?;
            self.take_over(request.last, out);
        }
        let response = Response::TimeoutNow(TimeoutNowResponse { term: self.term() });
        self.promises.send(Outgoing::Response { to: from, reply_to, response }, WriteSeq::ZERO, out);
        Ok(())
    }

    /// Campaigns if this node is an eligible voter and its log ends with `last`. A different last entry means that the
    /// `TimeoutNow` request is stale.
    fn take_over(&mut self, last: EntryId, out: &mut Effects) {
        let able = self.log.configuration().is_voter(self.config.id) && self.can_lead();
        if !able || self.log.last() != last {
            mark!(HandoverDeclined);
            return;
        }
        mark!(HandoverAccepted);
        self.campaign(true, out);
    }

    /// Handles the response to `TimeoutNow`. A higher term means that the successor campaigned; the current term means
    /// that it declined.
    pub(super) fn handle_timeout_now_response(&mut self, from: NodeId, term: Term, out: &mut Effects) {
        if term > self.term() {
            self.adopt_term(term, out);
        } else if term == self.term()
            && let Role::Leader(leader) = &mut self.role
        {
            leader.end_handover_to(from);
            self.hand_over_if_ineligible(out);
        }
    }
}
