//! Leader election (Raft §5.2 and §5.4.1; thesis §4.2.3 and §9.6).
//!
//! A follower *trusts* its leader if it has received a request from it within the election timeout, and the caller's
//! failure detector does not suspect it ([`super::Input::Suspect`]). A leader trusts itself.
//!
//! - **A node that trusts a leader refuses votes and pre-votes.** So one node with a bad link cannot force an election.
//! - **A node without a trusted leader polls:** it asks the voters for pre-votes, which change nothing on any node, and
//!   repeats that with randomized exponential backoff. Why it has no leader makes no difference. With a majority of
//!   pre-votes it takes the next term and asks for votes; with a majority of votes it leads.
//! - **A node that has just voted refuses pre-votes** for one backoff step, so that its candidate has time to win.
//! - **Of two nodes that poll at the same time, the better candidate continues:** the one with the more up-to-date log,
//!   or else the lower id. Followers lose their leader at the same moment, and would otherwise split the vote.
//!
//! Safety depends on none of this timing, only on the rules for votes: one per term, and none for a log that is behind.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use lograft_types::{EntryId, HardState, LogIndex, NodeId, Term, WriteSeq, mark};
use rand_xoshiro::rand_core::Rng;

use super::effects::Effects;
use super::message::{Outgoing, ReplyTo, Request, RequestVote, RequestVoteResponse, Response};
use super::quorum::VoteResult;
use super::{Raft, Role};

/// The state of a follower, with or without a known leader.
#[derive(Clone, Debug, Default)]
pub(super) struct Follower {
    leader: Option<NodeId>,
    /// Ticks since the leader's last request.
    silent_ticks: u32,
}

/// The state of a candidate in the current term.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidate {
    votes: Votes,
}

/// The members that have granted their vote or pre-vote.
type Votes = BTreeSet<NodeId>;

/// The election state of a node in one term. It is independent of the role: a candidate that polls for the next term
/// can still win this one with a vote that arrives late.
#[derive(Clone, Debug, Default)]
pub(super) struct Election {
    /// The pre-votes granted in the latest round. If this node's own pre-vote is missing, the node has yielded to a
    /// better candidate and cannot win the round.
    poll: Option<Votes>,
    /// A node yields only once, because the better candidate may be cut off from a majority.
    has_yielded: bool,
    /// Ticks until the next pre-vote round. 0 while a leader is trusted, so that losing the leader starts one at once.
    wait_ticks: u32,
    /// The last backoff step; 0 before the first.
    step_ticks: u32,
    /// Ticks for which pre-votes are refused because this node has just voted.
    guard_ticks: u32,
    /// While the leader is suspected: this node's last entry at the time the suspicion began.
    suspected_at: Option<EntryId>,
}

impl Election {
    pub(super) const fn is_polling(&self) -> bool {
        self.poll.is_some()
    }
}

impl Raft {
    /// Returns the leader that this node trusts: itself, or a leader that it has heard from within the election timeout
    /// and does not suspect.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            Role::Follower(Follower { leader, silent_ticks }) => leader.filter(|_| {
                *silent_ticks < self.config.election_timeout_ticks && self.election.suspected_at.is_none()
            }),
            Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.config.id),
        }
    }

    pub(super) fn tick_election(&mut self, out: &mut Effects) {
        if let Role::Follower(follower) = &mut self.role {
            follower.silent_ticks = follower.silent_ticks.saturating_add(1);
        }
        // Votes and vote requests are withheld until the hard state is durable, so pause the election timers until
        // then.
        if !self.promises.hard_state_is_durable() {
            return;
        }
        self.election.guard_ticks = self.election.guard_ticks.saturating_sub(1);
        self.election.wait_ticks = self.election.wait_ticks.saturating_sub(1);
        if self.election.wait_ticks == 0 {
            self.poll(out);
        }
    }

    /// Records a request from the leader of the current term, which resets the election timeout.
    pub(super) fn record_leader_contact(&mut self, leader: NodeId) {
        self.role = Role::Follower(Follower { leader: Some(leader), silent_ticks: 0 });
        self.stop_polling_if_led();
    }

    /// See [`super::Input::Suspect`].
    pub(super) fn suspect(&mut self, is_suspected: bool, out: &mut Effects) {
        if self.term_leader.is_none_or(|leader| leader == self.config.id) {
            return;
        }
        self.election.suspected_at = is_suspected.then(|| self.log.last());
        if is_suspected {
            mark!(LeaderSuspected);
            self.poll(out);
        } else {
            self.stop_polling_if_led();
        }
    }

    fn stop_polling_if_led(&mut self) {
        if self.leader().is_some() {
            self.election = Election::default();
        }
    }

    /// Sets the next poll to a random time between one and two steps from now. The first step is the heartbeat
    /// interval, which exceeds a round trip. Each further one doubles, until the wait is up to an election timeout.
    fn back_off(&mut self) {
        let longest = self.config.election_timeout_ticks / 2;
        let step = (2 * self.election.step_ticks).min(longest).max(self.config.heartbeat_ticks);
        self.election.step_ticks = step;
        // Steps are small, so the modulo bias does not matter.
        self.election.wait_ticks = step + self.rng.next_u32() % step;
    }

    /// Abandons the current pre-vote round and resets the election backoff to its first step.
    pub(super) fn restart_backoff(&mut self) {
        self.election.poll = None;
        self.election.step_ticks = 0;
        self.back_off();
    }

    /// Unless this node trusts a leader, asks the voters whether they would vote for it in the next term.
    pub(super) fn poll(&mut self, out: &mut Effects) {
        if self.leader().is_some() {
            return;
        }
        self.back_off();
        if !self.may_campaign() {
            return;
        }
        if !self.participates_in_elections() {
            self.probe_membership(out);
            return;
        }
        if !self.log.configuration().is_voter(self.config.id) {
            mark!(NonVoterCampaigns);
        }
        if matches!(self.role, Role::Candidate(_)) {
            mark!(SplitVote);
        }
        self.election.poll = Some(Votes::from([self.config.id]));
        self.send_pre_votes(out);
        self.count_votes(out);
    }

    /// Checks whether this learner, which has lost contact with the leader, was removed: a removed node is never sent
    /// the entry that removes it. Pre-votes serve as the probe, since peers reject requests from removed nodes.
    fn probe_membership(&mut self, out: &mut Effects) {
        // A node that is removed before it receives the entry that added it will never receive that entry.
        let index = self.log.configuration_index();
        let is_uninitialized = index == LogIndex::ZERO || index < self.config.added_index;
        if is_uninitialized || self.log.configuration().contains(self.config.id) {
            mark!(LearnerChecksMembership);
            self.send_pre_votes(out);
        }
    }

    fn send_pre_votes(&self, out: &mut Effects) {
        let term = self.term().next();
        let last = self.log.last();
        let pre_vote = RequestVote { term, last, pre_vote: true, leadership_transfer: false };
        // A pre-vote promises nothing, so it is the only message that need not wait for the disk.
        out.messages.extend(self.vote_requests(pre_vote));
    }

    /// Increments the term, votes for itself and requests votes (§5.2). `leadership_transfer` is set if the leader
    /// requested this election.
    pub(super) fn campaign(&mut self, leadership_transfer: bool, out: &mut Effects) {
        let term = self.term().next();
        self.enter_term(HardState { term, vote: Some(self.config.id) }, out);
        self.election.guard_ticks = self.config.heartbeat_ticks;
        self.role = Role::Candidate(Candidate::default());
        let vote = RequestVote { term, last: self.log.last(), pre_vote: false, leadership_transfer };
        for request in self.vote_requests(vote) {
            self.promises.send(request, WriteSeq::ZERO, out);
        }
    }

    fn vote_requests(&self, request: RequestVote) -> Vec<Outgoing> {
        let voters = self.log.configuration().voters();
        let others = voters.into_iter().filter(|&voter| voter != self.config.id);
        others.map(|to| Outgoing::Request { to, request: Request::RequestVote(request) }).collect()
    }

    /// Counts the candidate's vote for itself, once that vote is durable.
    pub(super) fn count_own_vote(&mut self, out: &mut Effects) {
        let durable = self.promises.hard_state_is_durable();
        if let Role::Candidate(candidate) = &mut self.role
            && durable
        {
            candidate.votes.insert(self.config.id);
            self.count_votes(out);
        }
    }

    fn count_votes(&mut self, out: &mut Effects) {
        let has_won = |votes: &Votes| {
            let result = self.log.configuration().vote_result(|voter| Some(votes.contains(&voter)));
            result == VoteResult::Won && votes.contains(&self.config.id)
        };
        if matches!(&self.role, Role::Candidate(candidate) if has_won(&candidate.votes)) {
            self.election = Election::default();
            self.lead(out);
        } else if self.election.poll.as_ref().is_some_and(has_won) {
            self.campaign(false, out);
        }
    }

    /// Handles a candidate's request for a vote or a pre-vote.
    pub(super) fn handle_vote_request(
        &mut self,
        from: NodeId,
        reply_to: ReplyTo,
        request: RequestVote,
        out: &mut Effects,
    ) {
        // A leader appends an entry as soon as it wins, so a request without one may have been sent before it won.
        if request.term > self.term() && request.last.term >= self.term() && self.leader() == Some(from) {
            // The leader itself campaigns, so it has stepped down. It may be unable to receive the responses, so this
            // node polls with its next tick, as after any other loss of its leader.
            self.role = Role::Follower(Follower::default());
        }
        let sticky = self.leader().is_some() && !request.leadership_transfer;
        self.mark_vote(from, request, sticky);
        let granted = match request.pre_vote {
            _ if sticky => false,
            true => self.grant_pre_vote(from, request, out),
            false => self.grant_vote(from, request, out),
        };
        let term = if granted { request.term } else { self.term() };
        let response = RequestVoteResponse { term, granted, pre_vote: request.pre_vote };
        let message = Outgoing::Response { to: from, reply_to, response: Response::RequestVote(response) };
        if granted && request.pre_vote {
            out.messages.push(message);
        } else {
            self.promises.send(message, WriteSeq::ZERO, out);
        }
    }

    /// Whether this node can still vote for `candidate` in `term`.
    fn vote_is_free(&self, candidate: NodeId, term: Term) -> bool {
        let HardState { term: current, vote } = self.hard_state();
        term > current
            || (term == current && vote.is_none_or(|vote| vote == candidate) && self.term_leader.is_none())
    }

    fn grant_pre_vote(&mut self, from: NodeId, request: RequestVote, out: &mut Effects) -> bool {
        if self.election.guard_ticks > 0 {
            mark!(PreVoteGuarded);
            return false;
        }
        // A suspected leader may still append entries, and then every request is behind by the time it arrives. A
        // pre-vote promises nothing, and the next term stops that leader.
        if request.last < self.election.suspected_at.unwrap_or(self.log.last()) {
            mark!(CampaignInstead);
            self.poll(out);
            return false;
        }
        let own = (self.term().next(), self.log.last(), Reverse(self.config.id));
        if (request.term, request.last, Reverse(from)) > own
            && self.log.configuration().is_voter(from)
            && let Some(pre_votes) = &mut self.election.poll
            && !std::mem::replace(&mut self.election.has_yielded, true)
        {
            pre_votes.remove(&self.config.id);
            mark!(PollYielded);
        }
        self.vote_is_free(from, request.term)
    }

    fn grant_vote(&mut self, from: NodeId, request: RequestVote, out: &mut Effects) -> bool {
        if request.term > self.term() {
            self.adopt_term(request.term, out);
        }
        // The voter's log must not be ahead of the candidate's. Last terms are compared first, then lengths (§5.4.1).
        let candidate_is_behind = request.last < self.log.last();
        if candidate_is_behind || !self.vote_is_free(from, request.term) {
            return false;
        }
        if self.hard_state().vote.is_none() {
            self.promises.set_hard_state(HardState { term: request.term, vote: Some(from) }, out);
            self.restart_backoff();
            self.election.guard_ticks = self.config.heartbeat_ticks;
        }
        true
    }

    fn mark_vote(&self, from: NodeId, request: RequestVote, sticky: bool) {
        let HardState { term, vote } = self.hard_state();
        if sticky {
            mark!(StickyVote);
        } else if request.last < self.log.last() {
            mark!(CandidateBehind);
        }
        let asked_in_term = request.term == term && !request.pre_vote;
        if asked_in_term && !sticky && vote == Some(from) {
            mark!(VoteRepeated);
        }
        if asked_in_term && self.promises.is_as_recovered() && vote.is_some_and(|vote| vote != from) {
            mark!(VoteKept);
        }
    }

    /// Handles a response to a vote or pre-vote request.
    pub(super) fn handle_vote_response(
        &mut self,
        from: NodeId,
        response: RequestVoteResponse,
        out: &mut Effects,
    ) {
        let promised_only = response.pre_vote && response.granted;
        // A granted pre-vote echoes the proposed term, which no node has entered yet.
        if !promised_only && response.term > self.term() {
            self.adopt_term(response.term, out);
            return;
        }
        if !response.granted || !self.log.configuration().contains(from) {
            return;
        }
        let term = self.term();
        // Until the hard state is durable, the vote requests are withheld: no response can belong to them yet.
        let has_asked = self.promises.hard_state_is_durable();
        let votes = match (&mut self.election.poll, &mut self.role) {
            (Some(pre_votes), _) if response.pre_vote && response.term == term.next() => pre_votes,
            (_, Role::Candidate(candidate)) if has_asked && !response.pre_vote && response.term == term => {
                &mut candidate.votes
            }
            // Ignore a late response to an election that is already over.
            _ => {
                mark!(LateVoteResponse);
                return;
            }
        };
        votes.insert(from);
        self.count_votes(out);
    }

    /// Becomes a follower in a higher term (§5.1), with no known leader and no vote.
    pub(super) fn adopt_term(&mut self, term: Term, out: &mut Effects) {
        if matches!(self.role, Role::Leader(_)) {
            mark!(LeaderDeposed);
        }
        self.enter_term(HardState { term, vote: None }, out);
    }

    fn enter_term(&mut self, hard_state: HardState, out: &mut Effects) {
        self.promises.set_hard_state(hard_state, out);
        self.term_leader = None;
        self.election = Election::default();
        self.step_down(out);
    }

    /// Becomes a follower without a leader. An election may be under way, so the first pre-vote waits one backoff step.
    pub(super) fn step_down(&mut self, out: &mut Effects) {
        self.fail_pending_reads(out);
        self.role = Role::Follower(Follower::default());
        self.restart_backoff();
    }
}
