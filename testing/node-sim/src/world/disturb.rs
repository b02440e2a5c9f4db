//! Injects one fault with an exactly known outcome into an otherwise healthy cluster.
//!
//! Under random faults a leader may lose its majority at any moment, so no check can require a particular leader or
//! term. Here it can. A minority that is partitioned, in one direction or both, changes neither the leader nor the
//! term, even when it reconnects (thesis §4.2.3, §9.6). A leader without a majority steps down, and if the other nodes
//! form a majority, they elect a leader. If no group has a majority, terms do not increase.

use std::collections::BTreeSet;

use bytes::Bytes;
use lograft_kv::{KeyRange, Selection};
use lograft_node::{ClientRequest, ClientToken, Consistency, Event, Node};
use lograft_raft::{Raft, Response, RoleName};
use lograft_types::{LogIndex, Term};

use super::faults::{Crash, DISK_FILLING_WRITES};
use super::settle::SETTLE_TIMEOUTS;
use super::{LONG_TIMEOUT_MS, Machine, World};
use crate::checks::configurations::is_majority;
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};

/// How long a leader may lead without a majority, in election timeouts: one by its own clock, which may run
/// slow.
const STEP_DOWN_TIMEOUTS: u64 = 2;

/// Which links between two groups are cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Both,
    /// Messages from the second group to the first are dropped.
    Deaf,
    /// Messages from the first group to the second are dropped.
    Mute,
}

impl World<'_> {
    /// Disturbs a settled cluster.
    pub(super) fn disturb(&mut self) -> Result<(), Violation> {
        let nodes = self.voters().len();
        let Some(leader) = self.newest_leader().filter(|_| nodes > 1) else { return Ok(()) };
        if self.mischief.percent(50) {
            self.break_streams(leader)?;
        }
        if !self.peers_are_authenticated() && nodes > 2 {
            let followers = self.followers_of(leader);
            self.claim_to_lead(followers[0], followers[1]);
            self.nothing_changes(leader, ELECTION_US / 2)?;
        }
        match self.mischief.below(8) {
            0 => self.pause_a_follower(leader)?,
            1 => self.cut_off_a_minority(leader)?,
            2 if nodes > 2 => self.cut_off_the_leader(leader)?,
            3 if nodes > 2 => self.fill_a_follower(leader)?,
            4 if nodes > 2 => self.drop_follower_entries(leader)?,
            5 => self.move_the_leader(leader)?,
            6 if nodes > 2 => self.fill_the_leaders_disk(leader)?,
            _ => self.cut_into_minorities(leader)?,
        }
        self.network.heal();
        Ok(())
    }

    /// Breaks the leader's stream to one follower after another. The leader and term must not change.
    fn break_streams(&mut self, leader: usize) -> Result<(), Violation> {
        for _ in 0..self.mischief.between(1, 8) {
            let follower = self.followers_of(leader)[0];
            self.note(|| format!("the stream from n{} to n{} breaks", leader + 1, follower + 1));
            self.post(follower, Event::StreamLost { from: self.id(leader) });
            // Long enough for the follower to hear its leader again.
            self.nothing_changes(leader, ELECTION_US / 2)?;
        }
        Ok(())
    }

    /// Sends every kind of request to every member, with a timeout longer than the run.
    fn ask_with_long_timeout(&mut self) {
        let key = Bytes::from_static(b"k0");
        let consistency = Consistency::Linearizable;
        let range = KeyRange::prefix(&Bytes::from_static(b"k"));
        let selection = Selection { range, limit: 3, max_bytes: usize::MAX, ..Selection::default() };
        let list = ClientRequest::List { selection: Box::new(selection), consistency };
        for at in self.members() {
            if self.machines[at].node.is_none() {
                continue;
            }
            let set = self.clients.set(ClientToken(self.next_number + 1), key.clone(), None, &self.scenario);
            let get = ClientRequest::Get { key: key.clone(), consistency };
            for request in [set, get, list.clone(), ClientRequest::Barrier] {
                let token = ClientToken(self.number());
                self.send_client_request(at, token, request, LONG_TIMEOUT_MS);
            }
        }
    }

    /// Cuts off as many followers as the majority can spare, and fills up the disk of another while it receives
    /// entries. The leader must still commit everything that is durable on a majority.
    fn fill_a_follower(&mut self, leader: usize) -> Result<(), Violation> {
        let followers = self.followers_of(leader);
        let gone = self.minority();
        let full = followers[gone];
        self.cut_off(&followers[..gone], Cut::Both);
        self.note(|| format!("the disk of n{} is full", full + 1));
        self.set_full(full, Some(0));
        for _ in 0..3 {
            self.send_large_writes(leader, DISK_FILLING_WRITES / 3);
            self.run_for(ELECTION_US)?;
        }
        let due = self.durable_on_a_majority();
        self.run_for(2 * ELECTION_US)?;
        let leads = self.machines[leader].node.as_ref().map(Node::raft).filter(|raft| raft.is_leader());
        let Some(commit) = leads.map(Raft::commit) else {
            return Err(Violation::new(format!(
                "n{} had a majority all the time, but no longer leads",
                leader + 1
            )));
        };
        ensure!(
            commit >= due,
            "{due} is durable on a majority, but the leader's commit index stays at {commit}"
        );
        self.free_disk(full);
        Ok(())
    }

    /// Transfers leadership to a follower, which must win the next term without any client request failing. Only in a
    /// slow cluster may the leader abort the transfer.
    fn move_the_leader(&mut self, leader: usize) -> Result<(), Violation> {
        let successor = self.followers_of(leader)[0];
        let members = self.members();
        let through = self.mischief.pick(&members);
        let failures = self.clients.failures;
        let terms = self.terms();
        self.ask_with_long_timeout();
        let token = ClientToken(self.number());
        let to = Some(self.id(successor));
        self.send_client_request(through, token, ClientRequest::HandOver { to }, LONG_TIMEOUT_MS);
        self.ask_with_long_timeout();
        self.answer_all()?;
        let leads = self.newest_leader();
        if self.is_quick() || leads != Some(leader) {
            ensure!(
                leads == Some(successor),
                "leadership should have moved to n{}, but the leader is {leads:?}",
                successor + 1
            );
            ensure!(
                self.clients.failures == failures,
                "{} requests failed while leadership was handed over",
                self.clients.failures - failures
            );
            let next = terms[leader].map(Term::next);
            ensure!(self.terms()[successor] == next, "terms rose from {terms:?} to {:?}", self.terms());
        }
        Ok(())
    }

    /// Fills up the leader's disk, but not those of its followers. One of them must take over, and writes must succeed
    /// again.
    fn fill_the_leaders_disk(&mut self, leader: usize) -> Result<(), Violation> {
        self.note(|| format!("the disk of n{} is full", leader + 1));
        self.set_full(leader, Some(0));
        let until_us = self.now_us + SETTLE_TIMEOUTS * ELECTION_US;
        let mut full_since_us = None;
        let mut before = self.progress();
        // A log that is compacted in time never fills the disk.
        while self.newest_leader() == Some(leader) && self.now_us < until_us {
            // Limit the uncommitted backlog, so that a slow cluster can commit it before clients time out.
            let raft = self.machines[leader].node.as_ref().map(Node::raft);
            if raft.is_none_or(|raft| raft.last().index.get() < raft.commit().get() + DISK_FILLING_WRITES) {
                self.send_large_writes(leader, DISK_FILLING_WRITES / 10);
            }
            self.run_for(ELECTION_US / 5)?;
            let is_full = self.reports_disk_full(leader);
            // With small in-flight limits, a follower needs a long time to catch up far enough to lead.
            let has_gone_on = std::mem::replace(&mut before, self.progress()) != before;
            full_since_us = is_full.then(|| full_since_us.filter(|_| !has_gone_on).unwrap_or(self.now_us));
            let is_long = full_since_us.is_some_and(|since_us| self.now_us > since_us + 10 * ELECTION_US);
            ensure!(!is_long, "n{} still leads with a full disk", leader + 1);
        }
        // Under load, an intermittently full leader can keep slow followers too far behind to lead, so stop the load.
        let until_us = self.now_us + (SETTLE_TIMEOUTS + self.backlog() / 2) * ELECTION_US;
        while self.newest_leader() == Some(leader) && (self.backlog() > 0 || self.reports_disk_full(leader)) {
            ensure!(self.now_us < until_us, "n{} still leads with a full disk and no load", leader + 1);
            self.run_for(ELECTION_US / 5)?;
        }
        self.answer_all()?;
        let through = self.newest_leader().unwrap_or(leader);
        self.write_through(through)?;
        self.free_disk(leader);
        Ok(())
    }

    fn reports_disk_full(&self, at: usize) -> bool {
        self.machines[at].node.as_ref().is_some_and(|node| node.status().disk_full)
    }

    /// Runs until every client has its response.
    pub(super) fn answer_all(&mut self) -> Result<(), Violation> {
        while self.clients.waiting() > 0 {
            self.step()?;
        }
        Ok(())
    }

    /// Whether delays are too short to be mistaken for losses, and no node can fall far behind.
    fn is_quick(&self) -> bool {
        let scenario = &self.scenario;
        scenario.message_us + scenario.turn_us + scenario.append_us + scenario.flush_us + scenario.report_us
            < ELECTION_US / 10
            && scenario.long_append_percent == 0
            && scenario.max_inflight_bytes > DISK_FILLING_WRITES as usize * 1000
    }

    /// Restarts a follower with its term and vote, but without its entries. The other nodes have them, so no data is
    /// lost. Either a peer reports that the follower's data directory is outdated, and the follower stops permanently;
    /// or the leader reaches it first, detects the loss, and resends everything.
    fn drop_follower_entries(&mut self, leader: usize) -> Result<(), Violation> {
        let follower = self.followers_of(leader)[0];
        // The follower also loses its membership, so a node that bootstrapped alone would elect itself again.
        if self.machines[follower].disk.has_bootstrapped_alone() {
            return Ok(());
        }
        self.crash(follower, Crash::Kill);
        self.machines[follower].disk.drop_entries()?;
        self.machines[follower].has_lost_entries = true;
        self.start(follower)?;
        self.nothing_changes(leader, 2 * ELECTION_US)?;
        let status = self.machines[leader].node.as_ref().map(Node::status);
        let members = status.map(|status| status.members).unwrap_or_default();
        let losses =
            members.iter().find(|member| member.id == self.id(follower)).map_or(0, |member| member.losses);
        let has_stopped = self.machines[follower].node.is_none();
        ensure!(
            losses > 0 || has_stopped,
            "n{} lost acknowledged entries, and the loss went undetected",
            follower + 1
        );
        Ok(())
    }

    fn pause_a_follower(&mut self, leader: usize) -> Result<(), Violation> {
        let follower = self.followers_of(leader)[0];
        let paused_us = self.mischief.between(1, 6 * ELECTION_US);
        self.note(|| format!("n{} sleeps for {paused_us} us", follower + 1));
        self.ask_with_long_timeout();
        self.machines[follower].paused_until_us = self.now_us + paused_us;
        // With two voters, the leader loses its majority.
        if self.minority() == 0 {
            return self.run_for(paused_us);
        }
        self.nothing_changes(leader, paused_us + 2 * ELECTION_US)
    }

    fn cut_off_a_minority(&mut self, leader: usize) -> Result<(), Violation> {
        let largest = self.minority();
        let size = self.mischief.between(1, largest.max(1) as u64);
        let minority: Vec<_> =
            self.followers_of(leader).into_iter().take(usize::try_from(size).unwrap_or(1)).collect();
        let cut = self.mischief.pick(&[Cut::Both, Cut::Deaf, Cut::Mute]);
        self.cut_off(&minority, cut);
        let lasts_us = self.mischief.between(2 * ELECTION_US, 6 * ELECTION_US);
        if largest == 0 {
            return self.run_for(lasts_us);
        }
        self.ask_with_long_timeout();
        let until_us = self.now_us + lasts_us;
        while self.now_us < until_us {
            self.repeat_grants(&minority);
            self.nothing_changes(leader, ELECTION_US / 3)?;
        }
        self.note(|| "the minority returns".to_owned());
        self.network.heal();
        self.nothing_changes(leader, 2 * ELECTION_US)
    }

    /// The last index up to which the same entries are durable on a majority.
    fn durable_on_a_majority(&self) -> LogIndex {
        let last_of = |machine: &Machine| machine.disk.durable().last_index();
        let last = self.machines.iter().map(last_of).max().unwrap_or_default();
        let entry_of = |at: usize, index| self.machines[at].disk.durable().entry(index).map(|entry| entry.id);
        let is_on_a_majority = |index: &LogIndex| {
            let copies: BTreeSet<_> =
                (0..self.machines.len()).filter_map(|at| entry_of(at, *index)).collect();
            let has = |voter, copy| self.machine_of(voter).and_then(|at| entry_of(at, *index)) == Some(copy);
            let mut copies = copies.into_iter();
            copies.any(|copy| is_majority(self.configuration(), |voter| has(voter, copy)))
        };
        (1..=last.get()).map(LogIndex::new).rfind(is_on_a_majority).unwrap_or_default()
    }

    /// Redelivers to these nodes the votes and pre-votes that they were granted in earlier elections.
    fn repeat_grants(&mut self, nodes: &[usize]) {
        for (envelope, response) in self.grants.clone() {
            let Some(to) = self.machine_of(envelope.to) else { continue };
            let term = self.machines[to].node.as_ref().map_or(Term::ZERO, |node| node.raft().term());
            if nodes.contains(&to) && response.term <= term {
                let response = Response::RequestVote(response);
                self.post(to, Event::PeerResponse { envelope, response });
            }
        }
    }

    fn cut_off_the_leader(&mut self, leader: usize) -> Result<(), Violation> {
        let cut = self.mischief.pick(&[Cut::Both, Cut::Deaf, Cut::Mute]);
        self.cut_off(&[leader], cut);
        self.ask_with_long_timeout();
        let until_us = self.now_us + SETTLE_TIMEOUTS * ELECTION_US;
        while self.newest_leader().is_none_or(|newest| newest == leader) {
            ensure!(
                self.now_us < until_us,
                "n{} is cut off ({cut:?}), but no new leader was elected",
                leader + 1
            );
            self.step()?;
        }
        // Others may still follow the old leader and lose what they forward to it.
        let through = self.newest_leader().expect("a leader was found above");
        self.write_through(through)?;
        self.steps_down(leader)
    }

    /// Cuts the cluster into groups without a majority.
    fn cut_into_minorities(&mut self, leader: usize) -> Result<(), Violation> {
        let nodes = self.voters().len();
        let size = nodes / 2;
        let mut rest = self.followers_of(leader);
        rest.insert(0, leader);
        self.cut_off(&rest[..size], Cut::Both);
        if nodes % 2 == 1 {
            self.cut_off(&rest[nodes - 1..], Cut::Both);
        }
        self.ask_with_long_timeout();
        let terms = self.terms();
        self.steps_down(leader)?;
        self.run_for(4 * ELECTION_US)?;
        ensure!(self.terms() == terms, "terms rose without a majority: {terms:?} to {:?}", self.terms());
        Ok(())
    }

    fn steps_down(&mut self, leader: usize) -> Result<(), Violation> {
        self.run_for(STEP_DOWN_TIMEOUTS * ELECTION_US)?;
        let role = self.machines[leader].node.as_ref().map(|node| node.raft().role());
        ensure!(role != Some(RoleName::Leader), "n{} still leads without a majority", leader + 1);
        Ok(())
    }

    /// Checks that this node leads all the time, and that no term changes.
    fn nothing_changes(&mut self, leader: usize, lasts_us: u64) -> Result<(), Violation> {
        let terms = self.terms();
        let until_us = self.now_us + lasts_us;
        while self.now_us < until_us {
            self.step()?;
            let leads = self.machines[leader].node.as_ref().is_some_and(|node| node.raft().is_leader());
            ensure!(leads, "n{} had a majority all the time, but no longer leads", leader + 1);
        }
        // A node that has stopped permanently has no term.
        let rises = |(before, now): (&Option<Term>, &Option<Term>)| now.is_some() && now != before;
        let now = self.terms();
        ensure!(!terms.iter().zip(&now).any(rises), "a disturbance raised terms: {terms:?} to {now:?}");
        Ok(())
    }

    fn run_for(&mut self, lasts_us: u64) -> Result<(), Violation> {
        let until_us = self.now_us + lasts_us;
        while self.now_us < until_us {
            self.step()?;
        }
        Ok(())
    }

    /// Returns the machines of all voters except `leader`, rotated at random.
    fn followers_of(&mut self, leader: usize) -> Vec<usize> {
        let mut voters = self.voters();
        let first = self.mischief.index(voters.len());
        voters.rotate_left(first);
        voters.retain(|&at| at != leader);
        voters
    }

    fn cut_off(&mut self, group: &[usize], cut: Cut) {
        self.note(|| {
            let names: Vec<_> = group.iter().map(|at| format!("n{}", at + 1)).collect();
            format!("{} partitioned from the other nodes: {cut:?}", names.join(", "))
        });
        for &one in group {
            for other in (0..self.machines.len()).filter(|other| !group.contains(other)) {
                if matches!(cut, Cut::Both | Cut::Mute) {
                    self.network.cut(one, other);
                }
                if matches!(cut, Cut::Both | Cut::Deaf) {
                    self.network.cut(other, one);
                }
            }
        }
    }

    /// The terms of the members.
    fn terms(&self) -> Vec<Option<Term>> {
        let is_member = |machine: &&Machine| self.configuration().member(machine.identity.node).is_some();
        let members = self.machines.iter().map(|machine| Some(machine).filter(is_member));
        members.map(|machine| machine?.node.as_ref().map(|node| node.raft().term())).collect()
    }
}
