//! Tests that a cluster without a leader elects one soon, and that a cluster with a leader keeps it.

use std::collections::BTreeMap;

use lograft_raft::{Config, Input, Request, RequestVote, RequestVoteResponse, Response, RoleName};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::cluster::{Cluster, LONG, Message, Packet, TIMEOUT, id, term, test_config};
use crate::paper::{at, granted};

const SUSPECT: Input = Input::Suspect { is_suspected: true };
const TRUST: Input = Input::Suspect { is_suspected: false };

/// The first step of the election backoff.
fn step_ticks() -> u32 {
    test_config(id(1)).heartbeat_ticks
}

fn led_by_node_1(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size);
    cluster.elect(1);
    cluster
}

/// Builds a vote request from a candidate whose log is as [`led_by_node_1`] leaves it.
fn vote_request(in_term: u64, pre_vote: bool) -> Request {
    Request::RequestVote(RequestVote {
        term: term(in_term),
        last: at(1, 1),
        pre_vote,
        leadership_transfer: false,
    })
}

/// Nodes 2 and 3 are both candidates of term 2, and node 1 is down.
fn split_vote() -> Cluster {
    let mut cluster = led_by_node_1(3);
    cluster.crash(1);
    for (node, other) in [(2, 3), (3, 2)] {
        cluster.step(node, SUSPECT);
        let grant = RequestVoteResponse { term: term(2), granted: true, pre_vote: true };
        cluster.step(node, Input::Response { from: id(other), response: Response::RequestVote(grant) });
    }
    cluster.settle();
    assert_eq!([2, 3].map(|node| cluster.raft(node).role()), [RoleName::Candidate; 2]);
    cluster
}

#[test]
fn followers_that_suspect_their_leader_at_the_same_moment_elect_one_of_them_at_once() {
    for size in [3, 5, 7] {
        let mut cluster = led_by_node_1(size);
        cluster.crash(1);
        for node in (2..=size).rev() {
            cluster.step(node, SUSPECT);
        }
        cluster.settle();
        assert_eq!(cluster.leaders(), [(2, 2)], "{size} nodes");
    }
}

#[test]
fn the_longer_log_wins_at_once_whichever_follower_suspects_first() {
    for order in [[2, 3], [3, 2]] {
        let mut cluster = led_by_node_1(3);
        cluster.cut_one_way(1, 2);
        cluster.propose(1, 1);
        cluster.settle();
        cluster.crash(1);
        for node in order {
            cluster.step(node, SUSPECT);
            cluster.settle();
        }
        assert_eq!(cluster.leaders(), [(3, 2)], "{order:?}");
    }
}

#[test]
fn a_better_candidate_that_cannot_win_does_not_block_the_one_that_can() {
    let mut cluster = Cluster::with_logs(&[(1, &[1, 1, 1]), (1, &[1, 1]), (1, &[1]), (1, &[1]), (1, &[])]);
    cluster.crash(5);
    for far in [3, 4] {
        cluster.cut_one_way(1, far);
        cluster.cut_one_way(far, 1);
    }
    for _ in 0..LONG {
        cluster.tick(2, 1);
        // Node 1 has a fast link to node 2, so the pre-vote request that node 2 triggered arrives before other
        // responses.
        while let Some(at) =
            cluster.network.iter().position(|packet| [packet.from, packet.to].contains(&id(1)))
        {
            let packet = cluster.network.remove(at).expect("it is there");
            cluster.deliver(packet);
        }
        cluster.settle();
    }
    assert_eq!(cluster.leaders(), [(2, 2)]);
}

#[test]
fn a_voter_does_not_yield_to_a_node_without_a_vote() {
    let mut cluster = led_by_node_1(3);
    cluster.crash(1);
    cluster.step(3, SUSPECT);
    cluster.network.clear();
    cluster.step(2, SUSPECT);
    let request = RequestVote { term: term(2), last: at(1, 9), pre_vote: true, leadership_transfer: false };
    cluster.request(4, 2, Request::RequestVote(request));
    cluster.settle();
    assert_eq!(cluster.leaders(), [(2, 2)]);
}

#[test]
fn a_split_vote_costs_one_backoff_step() {
    let mut cluster = split_vote();
    cluster.run(2 * step_ticks());
    assert!(matches!(cluster.leaders()[..], [(_, 3)]), "{:?}", cluster.leaders());
}

#[test]
fn a_candidate_in_a_new_pre_vote_round_still_wins_with_a_late_vote() {
    let mut cluster = split_vote();
    cluster.tick(3, TIMEOUT);
    assert!(!cluster.network.is_empty());
    let vote = RequestVoteResponse { term: term(2), granted: true, pre_vote: false };
    cluster.step(3, Input::Response { from: id(1), response: Response::RequestVote(vote) });
    cluster.settle();
    assert_eq!(cluster.leaders(), [(3, 2)]);
}

#[test]
fn a_node_that_has_voted_refuses_pre_votes_for_one_step_after_its_flush() {
    let mut cluster = led_by_node_1(5);
    cluster.step(2, SUSPECT);
    cluster.network.clear();
    assert_eq!(cluster.request(3, 2, vote_request(2, false)), []);
    cluster.tick(2, LONG);
    assert!(cluster.network.is_empty(), "no pre-votes while a vote is unflushed");
    cluster.persist(2);
    for _ in 0..step_ticks() {
        assert!(!granted(cluster.ask(4, 2, vote_request(3, true))));
        cluster.tick(2, 1);
    }
    assert!(granted(cluster.ask(4, 2, vote_request(3, true))));
}

#[test]
fn a_leader_that_is_deposed_by_a_candidate_without_votes_is_replaced_soon() {
    let mut cluster = led_by_node_1(3);
    // Node 3 grants a pre-vote, and hears from the leader again before the vote request arrives.
    cluster.step(3, SUSPECT);
    cluster.network.clear();
    cluster.step(2, SUSPECT);
    cluster.deliver_all();
    cluster.step(3, TRUST);
    cluster.settle();
    assert_eq!((cluster.leaders(), cluster.raft(2).role()), (vec![(1, 1)], RoleName::Candidate));
    cluster.run(4 * step_ticks());
    assert!(matches!(cluster.leaders()[..], [(_, 2..)]), "{:?}", cluster.leaders());
}

#[test]
fn a_follower_stops_trusting_a_leader_that_campaigns() {
    let mut cluster = led_by_node_1(3);
    assert!(!granted(cluster.ask(1, 2, vote_request(1, true))), "a late request of its election");
    assert_eq!(cluster.raft(2).leader(), Some(id(1)));
    assert!(granted(cluster.ask(1, 2, vote_request(2, true))));
    assert_eq!(cluster.raft(2).leader(), None);
}

/// A candidate may poll for the next term, and then win its own with a late vote.
#[test]
fn a_follower_ignores_a_pre_vote_that_its_leader_sent_before_it_won() {
    let mut cluster = led_by_node_1(3);
    let delayed = RequestVote { term: term(2), last: at(0, 0), pre_vote: true, leadership_transfer: false };
    assert!(!granted(cluster.ask(1, 2, Request::RequestVote(delayed))));
    assert_eq!(cluster.raft(2).leader(), Some(id(1)));
}

#[test]
fn pre_vote_rounds_back_off_up_to_the_election_timeout() {
    let mut cluster = Cluster::new(3);
    let mut waits = Vec::new();
    let mut waited = 0;
    while waits.len() < 50 {
        waited += 1;
        if !cluster.step(1, Input::Tick).messages.is_empty() {
            waits.push(std::mem::take(&mut waited));
        }
    }
    for (wait, step) in waits.iter().zip([2, 4, 8].into_iter().chain(std::iter::repeat(TIMEOUT / 2))) {
        assert!((step..2 * step).contains(wait), "{waits:?}");
    }
    assert!(waits[3..].iter().any(|wait| *wait != waits[3]), "{waits:?}");
}

#[test]
fn a_minority_that_suspects_the_leader_cannot_replace_it() {
    for size in [3, 5] {
        let mut cluster = led_by_node_1(size);
        for node in 2..size {
            cluster.step(node, SUSPECT);
            cluster.settle();
            cluster.step(node, TRUST);
            assert_eq!(cluster.raft(node).leader(), Some(id(1)), "the leader is trusted again at once");
        }
        cluster.cut_one_way(1, size);
        cluster.run(4 * LONG);
        cluster.heal();
        cluster.run(step_ticks());
        for node in cluster.ids() {
            assert_eq!((cluster.raft(node).term(), cluster.raft(node).leader()), (term(1), Some(id(1))));
        }
    }
}

#[test]
fn a_reachable_leader_is_replaced_once_a_majority_suspects_it() {
    let mut cluster = led_by_node_1(3);
    cluster.step(2, SUSPECT);
    cluster.run(LONG);
    assert_eq!(cluster.leaders(), [(1, 1)]);
    cluster.step(3, SUSPECT);
    cluster.settle();
    assert_eq!(cluster.leaders(), [(3, 2)]);
    cluster.run(LONG);
    assert_eq!(cluster.leaders(), [(3, 2)], "the suspicions have ended with their term");
}

#[test]
fn an_unreachable_leader_is_replaced_although_its_entries_overtake_each_request_for_a_vote() {
    let mut cluster = led_by_node_1(3);
    for _ in 0..5 * TIMEOUT {
        for node in [2, 3] {
            if cluster.raft(node).leader() == Some(id(1)) {
                cluster.step(node, SUSPECT);
            }
        }
        for node in 1..=3 {
            cluster.tick(node, 1);
            cluster.persist(node);
        }
        let requests = std::mem::take(&mut cluster.network);
        cluster.propose(1, 1);
        cluster.deliver_all();
        for packet in requests {
            if packet.to != id(1) || matches!(packet.message, Message::Response(_)) {
                cluster.deliver(packet);
            }
        }
    }
    assert!(matches!(cluster.leaders()[..], [(2 | 3, _)]), "{:?}", cluster.leaders());
}

#[test]
fn a_follower_that_suspects_its_leader_still_counts_for_its_majority() {
    let mut cluster = led_by_node_1(3);
    cluster.crash(3);
    cluster.step(2, SUSPECT);
    cluster.propose(1, 1);
    cluster.run(LONG);
    assert_eq!(cluster.leaders(), [(1, 1)]);
    assert_eq!(cluster.raft(1).commit(), cluster.raft(1).last().index);
}

#[test]
fn grants_of_earlier_terms_do_not_count_in_later_rounds() {
    let mut cluster = Cluster::new(5);
    for node in [1, 2, 3, 1] {
        cluster.elect(node);
    }
    cluster.isolate(4);
    for round in 0..5 {
        cluster.tick(4, LONG);
        assert_eq!(cluster.raft(4).role(), RoleName::PreCandidate);
        for (earlier, from) in (1..=4).flat_map(|t| [1, 2, 3, 5].map(|from| (t, from))) {
            for pre_vote in [true, false] {
                let late = RequestVoteResponse { term: term(earlier), granted: true, pre_vote };
                cluster.step(4, Input::Response { from: id(from), response: Response::RequestVote(late) });
            }
        }
        assert_eq!(cluster.raft(4).role(), RoleName::PreCandidate, "round {round}");
        assert_eq!(cluster.raft(4).term(), term(4));
    }
    // One grant of this round and some of earlier terms do not make a majority.
    for (from, t) in [(1, 5), (2, 4), (3, 3), (5, 2)] {
        let grant = RequestVoteResponse { term: term(t), granted: true, pre_vote: true };
        cluster.step(4, Input::Response { from: id(from), response: Response::RequestVote(grant) });
    }
    assert_eq!(cluster.raft(4).term(), term(4));
}

#[test]
fn votes_of_earlier_terms_do_not_count() {
    let mut cluster = Cluster::new(5);
    for node in [1, 2, 3, 1] {
        cluster.elect(node);
    }
    cluster.isolate(4);
    cluster.tick(4, LONG);
    let grant = |cluster: &mut Cluster, from, vote_term, pre_vote| {
        let grant = RequestVoteResponse { term: term(vote_term), granted: true, pre_vote };
        cluster.step(4, Input::Response { from: id(from), response: Response::RequestVote(grant) });
    };
    [1, 2].into_iter().for_each(|from| grant(&mut cluster, from, 5, true));
    cluster.run(1);
    assert_eq!((cluster.raft(4).role(), cluster.raft(4).term()), (RoleName::Candidate, term(5)));
    for (earlier, from) in (1..=4).flat_map(|t| [1, 2, 3, 5].map(|from| (t, from))) {
        grant(&mut cluster, from, earlier, false);
    }
    assert_eq!(cluster.raft(4).role(), RoleName::Candidate);
    [1, 2].into_iter().for_each(|from| grant(&mut cluster, from, 5, false));
    assert_eq!(cluster.raft(4).role(), RoleName::Leader);
}

/// A cluster with the default timing, in which a message takes between `delay_ticks` and twice that.
struct Wan {
    cluster: Cluster,
    delay_ticks: u32,
    now: u32,
    in_transit: BTreeMap<u32, Vec<Packet>>,
    rng: Xoshiro256PlusPlus,
}

impl Wan {
    fn below(&mut self, bound: u32) -> u32 {
        self.rng.next_u32() % bound
    }

    /// Advances time by one tick. The `paused` node does nothing, and messages to it are queued.
    fn tick(&mut self, paused: Option<u64>) {
        self.now += 1;
        for packet in self.in_transit.remove(&self.now).unwrap_or_default() {
            if Some(packet.to.get()) == paused {
                self.in_transit.entry(self.now + 1).or_default().push(packet);
            } else {
                self.cluster.deliver(packet);
            }
        }
        for node in self.cluster.ids().into_iter().filter(|node| Some(*node) != paused) {
            self.cluster.persist(node);
            self.cluster.tick(node, 1);
        }
        for packet in std::mem::take(&mut self.cluster.network) {
            let arrival = self.now + self.delay_ticks + self.below(self.delay_ticks);
            self.in_transit.entry(arrival).or_default().push(packet);
        }
    }

    /// The node that all running nodes follow.
    fn agreed_leader(&self) -> Option<u64> {
        let running = || self.cluster.ids().into_iter().filter(|node| self.cluster.is_up(*node));
        let follows = |node, leader| {
            let node = self.cluster.raft(node);
            let leader = self.cluster.raft(leader);
            node.leader() == Some(leader.id()) && node.term() == leader.term()
        };
        running().find(|leader| running().all(|node| follows(node, *leader)))
    }
}

#[test]
fn a_connected_majority_has_a_leader_within_an_election_timeout_whenever_the_old_one_returns() {
    for seed in 0..1_000 {
        let size = [3, 5][seed as usize % 2];
        let cluster = Cluster::with_config(&vec![(0, &[][..]); size], Config::new);
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut wan = Wan { cluster, delay_ticks: 0, now: 0, in_transit: BTreeMap::new(), rng };
        wan.delay_ticks = 1 + wan.below(3);
        (0..200).for_each(|_| wan.tick(None));
        let leader = wan.agreed_leader().expect("a first leader");
        let mut followers: Vec<_> = wan.cluster.ids().into_iter().filter(|node| *node != leader).collect();
        if size == 5 && wan.below(2) == 0 {
            wan.cluster.crash(followers.remove(0));
        }
        wan.cluster.propose(leader, 1);
        let suspects_at: Vec<_> = followers.iter().map(|node| (*node, 6 + wan.below(6))).collect();
        for tick in 0..12 + wan.below(20) {
            for (node, _) in suspects_at.iter().filter(|(_, at)| *at == tick) {
                wan.cluster.step(*node, SUSPECT);
            }
            wan.tick(Some(leader));
        }
        if wan.below(3) == 0 {
            wan.cluster.crash(leader);
        } else {
            followers.iter().for_each(|node| drop(wan.cluster.step(*node, TRUST)));
        }
        (0..Config::new(id(1)).election_timeout_ticks).for_each(|_| wan.tick(None));
        for _ in 0..100 {
            assert!(wan.agreed_leader().is_some(), "seed {seed}, tick {}", wan.now);
            wan.tick(None);
        }
    }
}
