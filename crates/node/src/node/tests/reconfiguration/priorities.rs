//! Tests of leader priorities. A tick is 10 ms.

use std::collections::VecDeque;

use lograft_raft::{DEFAULT_MAX_INFLIGHT_BYTES, TimeoutNow, TimeoutNowResponse};
use lograft_types::LeaseId;

use super::*;

const BOTH: &[NodeId] = &[N2, N3];

fn prioritize(member: &str, priority: u32) -> MemberChange {
    MemberChange::Update { member: member.to_owned(), peer_urls: Vec::new(), priority: Some(priority) }
}

fn complete(bench: &mut Bench, changes: Vec<MemberChange>) -> Membership {
    let token = bench.ask(change(changes));
    for _ in 0..4 {
        flush_probe(bench, &[N2]);
    }
    changed(bench, token).expect("the change is complete")
}

/// A cluster that n1 leads, in which n3 has the highest priority.
fn preferring_n3() -> Bench {
    let mut bench = leading();
    complete(&mut bench, vec![prioritize("n3", 5)]);
    flush_probe(&mut bench, BOTH);
    bench
}

/// Lets time pass while `peers` respond. Returns the target of the first handover, and the whole seconds until then.
fn next_handover(bench: &mut Bench, peers: &[NodeId], limit_s: u64) -> Option<(NodeId, u64)> {
    for tick in 1..=limit_s * 100 {
        bench.ticks(1);
        if let Some(to) = bench.node.raft().handing_over_to() {
            return Some((to, tick / 100));
        }
        flush_probe(bench, peers);
    }
    assert!(bench.node.raft().is_leader());
    None
}

fn decline(bench: &mut Bench, from: NodeId) {
    let term = bench.node.raft().term();
    bench.respond(from, Response::TimeoutNow(TimeoutNowResponse { term }));
}

/// Commits more than one in-flight window of writes, which n3 does not acknowledge yet.
fn write_burst(bench: &mut Bench) {
    bench.report_credit(4 * DEFAULT_MAX_INFLIGHT_BYTES as u64, false);
    let value = "v".repeat(DEFAULT_MAX_INFLIGHT_BYTES / 16);
    for _ in 0..20 {
        bench.ask(set("k", &value));
        flush_probe(bench, &[N2]);
    }
    assert!(!bench.node.raft().has_caught_up(N3));
}

/// Makes n1 follow `leader` in the next term.
pub(super) fn follow(bench: &mut Bench, leader: NodeId) {
    let term = bench.node.raft().term().next();
    let last = bench.node.raft().last();
    bench.peer(leader, append(leader, term.get(), (last.term.get(), last.index.get()), Vec::new(), 0));
    bench.persist();
    bench.ticks(1);
}

/// Lets `leader` lead, and then hand over to n1.
fn take_over_from(bench: &mut Bench, leader: NodeId) {
    follow(bench, leader);
    let request = TimeoutNow { term: bench.node.raft().term(), last: bench.node.raft().last() };
    bench.peer(leader, PeerRequest::TimeoutNow { leader, request });
    bench.persist();
    let vote = RequestVoteResponse { term: bench.node.raft().term(), granted: true, pre_vote: false };
    bench.respond(leader, Response::RequestVote(vote));
    flush_probe(bench, BOTH);
}

#[test]
fn a_priority_survives_a_new_url_and_a_replacement() {
    let mut bench = preferring_n3();
    let moved = complete(&mut bench, vec![update("n3", "http://n3:9")]);
    assert_eq!(moved.find("n3").unwrap().priority, 5);
    let lowered = complete(&mut bench, vec![prioritize("n3", 0)]);
    assert_eq!(lowered.find("n3").unwrap().peer_urls, ["http://n3:9"]);
    let replaced =
        complete(&mut bench, vec![remove("n3"), add("n3", "http://n3:9"), add("n4", "http://n4:9")]);
    assert_eq!(["n3", "n4"].map(|name| replaced.find(name).unwrap().priority), [0, 1]);
}

#[test]
fn a_leader_hands_over_only_to_a_higher_priority() {
    let mut bench = leading();
    complete(&mut bench, vec![prioritize("n3", 0)]);
    assert_eq!(next_handover(&mut bench, BOTH, 12), None);
    complete(&mut bench, vec![prioritize("n1", 0)]);
    assert_eq!(next_handover(&mut bench, BOTH, 12), Some((N2, 10)));
}

#[test]
fn the_best_running_voter_gets_the_leadership_in_one_handover() {
    for (peers, expected) in [(BOTH, (N3, 10)), (&[N2][..], (N2, 8))] {
        let mut bench = preferring_n3();
        complete(&mut bench, vec![prioritize("n2", 3)]);
        assert_eq!(next_handover(&mut bench, &[N2], 2), None);
        assert_eq!(next_handover(&mut bench, peers, 12), Some(expected));
    }
}

#[test]
fn the_wait_restarts_when_the_voter_is_ineligible_or_disconnects() {
    let mut bench = preferring_n3();
    bench.ineligible_peers.push(N3);
    assert_eq!(next_handover(&mut bench, BOTH, 25), None);
    bench.ineligible_peers.clear();
    assert_eq!(next_handover(&mut bench, BOTH, 9), None);
    bench.turn([Event::StreamLost { from: N3 }]);
    assert_eq!(next_handover(&mut bench, BOTH, 12), Some((N3, 10)));
}

#[test]
fn under_load_a_distant_voter_is_current_but_a_slow_one_is_not() {
    for (lag_ticks, expected) in [(10, Some(N3)), (150, None)] {
        let mut bench = preferring_n3();
        let mut in_flight = VecDeque::from(vec![bench.node.raft().last().index; lag_ticks]);
        for _ in 0..1010 {
            bench.ask(set("k", "v"));
            flush_probe(&mut bench, &[N2]);
            in_flight.push_back(bench.node.raft().last().index);
            bench.acknowledge_through(N3, in_flight.pop_front().unwrap());
            bench.ticks(1);
        }
        assert_eq!(bench.node.raft().handing_over_to(), expected);
    }
}

#[test]
fn a_burst_of_writes_delays_the_handover_but_does_not_restart_the_wait() {
    let mut bench = preferring_n3();
    assert_eq!(next_handover(&mut bench, BOTH, 10), None);
    write_burst(&mut bench);
    bench.ticks(5);
    assert!(!bench.node.is_handing_over());
    assert_eq!(next_handover(&mut bench, BOTH, 1), Some((N3, 0)));
}

#[test]
fn a_burst_of_writes_does_not_end_a_move() {
    let mut bench = preferring_n3();
    take_over_from(&mut bench, N3);
    assert_eq!(next_handover(&mut bench, BOTH, 5), None);
    write_burst(&mut bench);
    assert_eq!(next_handover(&mut bench, BOTH, 12), None);
}

#[test]
fn a_move_during_a_burst_of_writes_chooses_a_voter_that_has_caught_up() {
    let mut bench = preferring_n3();
    write_burst(&mut bench);
    bench.ask(ClientRequest::HandOver { to: None });
    assert_eq!(bench.node.raft().handing_over_to(), Some(N2));
}

#[test]
fn the_wait_doubles_for_a_voter_that_does_not_take_over_until_its_failures_expire() {
    let mut bench = preferring_n3();
    for wait_s in [10, 10, 20, 40, 80, 160, 300, 300] {
        assert_eq!(next_handover(&mut bench, BOTH, 301), Some((N3, wait_s)));
        decline(&mut bench, N3);
    }
    assert_eq!(next_handover(&mut bench, &[N2], 600), None);
    assert_eq!(next_handover(&mut bench, BOTH, 12), Some((N3, 10)));
}

#[test]
fn the_wait_doubles_for_a_voter_that_keeps_losing_the_leadership_to_a_lower_priority() {
    let mut bench = preferring_n3();
    for leader in [N3, N2, N3, N2, N3] {
        follow(&mut bench, leader);
    }
    bench.elect();
    assert_eq!(next_handover(&mut bench, BOTH, 41), Some((N3, 40)));
    follow(&mut bench, N3);
    bench.elect();
    assert_eq!(next_handover(&mut bench, BOTH, 81), Some((N3, 80)));
}

#[test]
fn yielding_to_an_equal_or_higher_priority_is_not_a_failure() {
    for priority in [3, 5] {
        let mut bench = preferring_n3();
        complete(&mut bench, vec![prioritize("n2", priority)]);
        for leader in [N2, N3, N2, N3] {
            follow(&mut bench, leader);
        }
        bench.elect();
        assert_eq!(next_handover(&mut bench, &[N2], 12), Some((N2, 10)));
    }
}

#[test]
fn leases_are_checkpointed_before_the_handover() {
    let mut bench = preferring_n3();
    bench.ask(ClientRequest::Write(Command::Grant { lease: LeaseId::new(7), ttl_ms: 60_000, label: None }));
    assert_eq!(next_handover(&mut bench, BOTH, 12), Some((N3, 10)));
    let last = bench.writes.last().unwrap().entries.last().unwrap();
    assert!(last.id.index > bench.node.applied());
    assert!(matches!(Command::decode(&last.payload), Ok(Command::Checkpoint(_))));
}

#[test]
fn every_choice_of_a_successor_prefers_a_running_voter_of_higher_priority() {
    for (is_running, expected) in [(true, N3), (false, N2)] {
        let ask = |request| Event::Client {
            token: ClientToken(1000),
            tenant: TenantId(0),
            request,
            timeout_ms: 5000,
        };
        for order in
            [Event::Leaving, ask(ClientRequest::HandOver { to: None }), ask(change(vec![remove("n1")]))]
        {
            let mut bench = preferring_n3();
            bench.ask(set("k", "v"));
            flush_probe(&mut bench, &[N2]);
            if !is_running {
                bench.turn([Event::StreamLost { from: N3 }]);
            }
            bench.turn([order]);
            assert_eq!(bench.node.raft().handing_over_to(), Some(expected));
        }
    }
}

#[test]
fn a_stopping_leader_does_not_prefer_a_voter_that_keeps_failing() {
    let mut bench = preferring_n3();
    for _ in 0..2 {
        assert_eq!(next_handover(&mut bench, BOTH, 12), Some((N3, 10)));
        decline(&mut bench, N3);
    }
    assert_eq!(next_handover(&mut bench, BOTH, 1), None);
    bench.turn([Event::Leaving]);
    assert_eq!(bench.node.raft().handing_over_to(), Some(N2));
}

#[test]
fn a_move_lasts_a_minute_unless_it_came_from_a_lower_priority() {
    for (priority, wait_s) in [(2, 60), (1, 60), (0, 10)] {
        let mut bench = preferring_n3();
        complete(&mut bench, vec![prioritize("n2", priority)]);
        take_over_from(&mut bench, N2);
        assert_eq!(next_handover(&mut bench, BOTH, 61), Some((N3, wait_s)));
    }
}

#[test]
fn a_move_ends_when_the_previous_leader_stops_or_restarts_or_a_priority_changes() {
    let ends: [fn(&mut Bench); 3] = [
        |bench| bench.turn([Event::StreamLost { from: N2 }]),
        |bench| {
            let handshake_info =
                HandshakeInfo { run_id: 2, feature_level: level::CURRENT, ..HandshakeInfo::default() };
            bench.turn([Event::Handshake { from: N2, handshake_info, watermark: DiskWatermark::default() }]);
        },
        |bench| {
            complete(bench, vec![prioritize("n3", 6)]);
        },
    ];
    for end in ends {
        let mut bench = preferring_n3();
        take_over_from(&mut bench, N2);
        assert_eq!(next_handover(&mut bench, BOTH, 15), None);
        end(&mut bench);
        assert_eq!(next_handover(&mut bench, BOTH, 1), Some((N3, 0)));
    }
}

#[test]
fn a_handover_waits_for_a_membership_change() {
    let mut bench = preferring_n3();
    assert_eq!(next_handover(&mut bench, BOTH, 10), None);
    bench.ask(change(vec![add("n4", "http://n4:1")]));
    bench.ticks(5);
    assert!(!bench.node.is_handing_over());
    assert_eq!(next_handover(&mut bench, BOTH, 1), Some((N3, 0)));
}
