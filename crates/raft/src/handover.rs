//! Handing leadership over (thesis §3.10): the leader brings a peer's log up to its own, takes no proposals meanwhile,
//! and then tells the peer to campaign at once. The peer's vote requests say that the leader asked for the election, so
//! voters that still hear the leader grant them too. If the peer does not lead within an election timeout, the leader
//! carries on.
//!
//! A leader whose disk takes no writes, or that is about to stop, hands over by itself, to a peer that can lead. A node
//! that cannot lead does not campaign while another node might.

use std::collections::BTreeSet;

use lograft_types::{EntryId, LogIndex, NodeId, Term, WriteSeq, mark};

use super::effects::Effects;
use super::message::{Outgoing, ReplyTo, Request, Response, TimeoutNow, TimeoutNowResponse};
use super::progress::Progress;
use super::quorum::VoteResult;
use super::replication::Leader;
use super::{Halt, Raft, Role};

/// A node that cannot lead lets this many election timeouts pass before it campaigns, so that any other node goes
/// first. It campaigns in the end because reads need a leader, even an unfit one.
const DEFERRED_TIMEOUTS: u32 = 3;

/// A leader whose flush is stuck hands over only if a successor stays better off for the election timeout divided by this.
///
/// Disks that are one stall together. But under load, a follower that has just flushed is stuck a little later than the leader,
/// and says so only with its next response. And when the disk comes back, any of the flushes may end first.
const OUTPACED_DIVISOR: u32 = 2;

/// Leadership is being handed over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handover {
    pub(super) to: NodeId,
    /// The leader gives up after this many more ticks.
    pub(super) left_ticks: u32,
}

/// What keeps a node from leading.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Eligibility {
    /// The disk of the log has no space for more commands.
    full: bool,
    /// It is about to stop.
    leaving: bool,
    /// It has installed a database file, whose content is still being loaded.
    loading: bool,
    /// Ticks since the log last reported a flush, while writes wait for one.
    flushing_ticks: u32,
    /// Ticks since a leader was heard, or since the last change of `full` or `loading`.
    leaderless_ticks: u32,
}

/// Why a handover is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverRefusal {
    /// This node does not lead.
    NotLeader,
    /// The successor leads already.
    AlreadyLeader,
    /// The successor has no vote.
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
        /// The last index that it is known to have.
        match_index: LogIndex,
        /// The end of the log.
        last_index: LogIndex,
    },
    /// The successor's disk is full or stuck in a flush, it is about to stop, or it still loads its state.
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

    /// Whether anything but a slow flush keeps it from leading.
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
    /// Whether this node's disk takes writes: it is not full, and no flush takes longer than an election timeout.
    pub fn can_write(&self) -> bool {
        !self.eligibility.full && !self.is_stuck()
    }

    /// The voters whose disks have no space for more commands, as far as this leader knows, if the others are no majority;
    /// otherwise nobody. If the leader filled up their logs, not even deletes could be committed any more. A silent voter is no
    /// help: without it, a commit needs those that are full.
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

    /// Whether this node can lead: it is fit, and has not lost its vote.
    pub(super) fn can_lead(&self) -> bool {
        self.is_eligible() && !self.is_retired()
    }

    /// Whether its disk takes writes, it has its state, and it is not about to stop.
    pub(super) fn is_eligible(&self) -> bool {
        !self.is_stuck() && !self.eligibility.is_blocked()
    }

    /// Whether a flush of this node has taken longer than an election timeout, and has not ended.
    pub fn is_stuck(&self) -> bool {
        self.eligibility.flushing_ticks >= self.config.election_timeout_ticks
    }

    /// Whether this leader's flush is stuck, and it waits to see whether a successor stays better off.
    pub fn waits_to_hand_over(&self) -> bool {
        let ticks = 1..=self.config.election_timeout_ticks / OUTPACED_DIVISOR;
        self.is_stuck() && self.as_leader().is_some_and(|leader| ticks.contains(&leader.outpaced_ticks))
    }

    /// Whether this node may ask for pre-votes. The only voter always may.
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

    /// Whether this node takes proposals: it leads and does not hand over.
    pub fn takes_proposals(&self) -> bool {
        self.is_leader() && self.handing_over_to().is_none()
    }

    /// Checks that leadership can be handed over to a node.
    ///
    /// # Errors
    /// If it cannot, with the reason.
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
        let peer = leader.progress(to).expect("every voter but the leader is a peer");
        if peer.is_silent(&self.config) {
            return Err(HandoverRefusal::Silent);
        }
        let (match_index, last_index) = (peer.match_index(), self.log.last().index);
        if match_index < self.catch_up_index() {
            return Err(HandoverRefusal::Behind { match_index, last_index });
        }
        // What was flushed there while this node's own flush is stuck shows that its disk works.
        let has_flushed = !self.is_stuck() || match_index > self.log.persisted();
        if !peer.can_lead() || !has_flushed {
            return Err(HandoverRefusal::CannotLead);
        }
        Ok(())
    }

    /// On a leader: a peer that has the log up to this index has almost all of it. The rest is little enough to be in
    /// flight at once.
    pub(super) fn catch_up_index(&self) -> LogIndex {
        let first_own = self.as_leader().map_or(LogIndex::ZERO, Leader::first_own);
        // A stuck leader calls this at each tick, so it looks at no more of the log than that.
        let near = self.log.index_before(self.log.last().index, self.config.max_inflight_bytes as u64);
        near.max(first_own)
    }

    /// The best successor. While voters are being removed, one that stays is better than one that goes.
    ///
    /// # Errors
    /// If there is none, with the reason.
    pub fn successor(&self) -> Result<NodeId, HandoverRefusal> {
        let configuration = self.log.configuration();
        match self.successor_among(configuration.incoming()) {
            Err(HandoverRefusal::NoSuccessor) => self.successor_among(&configuration.voters()),
            settled => settled,
        }
    }

    /// The best successor among these voters: of those that can lead, the one that has the most of the log.
    ///
    /// # Errors
    /// If there is none, with the reason.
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
            leader.handover = Some(Handover { to, left_ticks: self.config.election_timeout_ticks });
        }
        self.advance_handover(out);
    }

    /// Tells the successor to campaign, if it has the whole log.
    pub(super) fn advance_handover(&mut self, out: &mut Effects) {
        let (term, last) = (self.term(), self.log.last());
        let Some(to) = self.handing_over_to() else { return };
        let has = self.as_leader().and_then(|leader| leader.progress(to)).map(Progress::match_index);
        if has != Some(last.index) {
            return;
        }
        let request = Request::TimeoutNow(TimeoutNow { term, last });
        self.promises.send(Outgoing::Request { to, request }, WriteSeq::ZERO, out);
    }

    /// Time passes for a leader: a handover may have taken too long, or this node may have to begin one.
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

    /// The disk of the log has filled up, or has space again.
    pub(super) fn set_disk_full(&mut self, full: bool, out: &mut Effects) {
        self.eligibility.set_full(full);
        self.hand_over_if_ineligible(out);
    }

    /// The state of an installed database file is being loaded, or is there.
    pub(super) fn set_loading(&mut self, loading: bool, out: &mut Effects) {
        self.eligibility.set_loading(loading);
        self.hand_over_if_ineligible(out);
    }

    /// This node is about to stop.
    pub(super) fn leave(&mut self, out: &mut Effects) {
        self.eligibility.leaving = true;
        self.hand_over_if_ineligible(out);
    }

    /// If this leader is no longer fit to lead, it hands over to a node that is. If there is none, it goes on leading,
    /// unless it has lost its vote: then it steps down.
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

    /// The leader tells this node to campaign at once.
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

    /// Campaigns, unless the log does not end with `last`: then the leader has gone on since.
    fn take_over(&mut self, last: EntryId, out: &mut Effects) {
        let able = self.log.configuration().is_voter(self.config.id) && self.can_lead();
        if !able || self.log.last() != last {
            mark!(HandoverDeclined);
            return;
        }
        mark!(HandoverAccepted);
        self.campaign(true, out);
    }

    /// The response of the node that was told to campaign: in a higher term it has, in this one it does not.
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
