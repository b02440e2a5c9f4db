//! Tests that a cluster makes progress soon: a leader without a majority, slow disks, slow links, long logs.

use lograft_raft::{AppendResult, Input, ReadOutcome, Request, Response};
use lograft_types::EntryId;

use crate::cluster::{Cluster, LONG, Message, Packet, TIMEOUT, id, index, term, test_config};
use crate::paper::{append, at, matched, result};

#[test]
fn a_leader_that_no_majority_answers_steps_down_after_an_election_timeout() {
    let mut cluster = Cluster::new(5);
    cluster.elect(1);
    let read = cluster.read(1);
    for follower in [3, 4, 5] {
        cluster.crash(follower);
    }
    for _ in 0..TIMEOUT - 1 {
        cluster.run(1);
    }
    assert!(cluster.raft(1).is_leader());
    cluster.run(1);
    assert!(!cluster.raft(1).is_leader());
    assert_eq!(cluster.reads[&read], ReadOutcome::Lost { id: read });
}

#[test]
fn heartbeats_are_answered_while_the_disk_is_busy_and_acknowledgements_wait() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 1);
    // For ten election timeouts, only the leader's disk works.
    cluster.persist(1);
    for _ in 0..10 * TIMEOUT {
        for node in 1..=3 {
            cluster.tick(node, 1);
        }
        cluster.deliver_all();
    }
    assert_eq!(cluster.leaders(), [(1, 1)]);
    assert_eq!(cluster.raft(1).commit(), index(1));
    let read = cluster.read(1);
    cluster.deliver_all();
    assert!(matches!(cluster.reads[&read], ReadOutcome::ReadAt { .. }), "reads do not wait for the disk");
    cluster.settle();
    assert_eq!(cluster.raft(1).commit(), index(2));
    cluster.assert_idle();
}

#[test]
fn an_append_that_brings_nothing_new_waits_for_the_flush_of_what_it_matched() {
    let mut cluster = Cluster::new(3);
    let request = append(1, EntryId::ORIGIN, &[1, 1], 0);
    assert_eq!(cluster.request(2, 1, request.clone()), []);
    assert_eq!(cluster.request(2, 1, append(1, at(1, 2), &[1], 0)), []);
    assert_eq!(cluster.request(2, 1, request), []);
    let first = cluster.unflushed(1)[0];
    cluster.persist_through(1, first);
    let answers = cluster.network.drain(..).map(|packet| match packet.message {
        Message::Response(response) => result(response),
        Message::Request(_) => panic!("{packet:?}"),
    });
    assert_eq!(answers.collect::<Vec<_>>(), [matched(2), matched(2)], "the third waits for another flush");
    // The heartbeat follows an entry that is not durable yet. Its response claims only what is durable.
    assert_eq!(result(cluster.request(2, 1, append(1, at(1, 3), &[], 0))[0]), matched(2));
}

#[test]
fn one_node_leads_and_commits_alone() {
    let mut cluster = Cluster::new(1);
    // A sole voter campaigns without waiting for a timeout.
    cluster.tick(1, 1);
    assert!(cluster.network.is_empty());
    cluster.settle();
    assert_eq!(cluster.leaders(), [(1, 1)]);
    let read = cluster.read(1);
    assert_eq!(cluster.reads[&read], ReadOutcome::ReadAt { id: read, index: index(1) });
    cluster.tick(1, 10 * LONG);
    assert_eq!(cluster.leaders(), [(1, 1)]);
}

#[test]
fn a_large_entry_is_sent_once_however_long_it_is_in_transit() {
    for is_probed in [false, true] {
        let mut cluster = Cluster::new(2);
        cluster.elect(1);
        if is_probed {
            cluster.step(1, Input::LinkLost { to: id(2) });
        }
        cluster.step(1, Input::Propose { sizes_bytes: vec![1_000_000] });
        let mut in_transit = Vec::<Packet>::new();
        let mut copies = 0;
        for _ in 0..5 * TIMEOUT {
            [1, 2].into_iter().for_each(|node| cluster.tick(node, 1));
            while let Some(packet) = cluster.network.pop_front() {
                match &packet.message {
                    Message::Request(Request::AppendEntries(request))
                        if request.trails_entries || !request.entries.is_empty() =>
                    {
                        copies += request.entries.len();
                        in_transit.push(packet);
                    }
                    _ => drop(cluster.deliver(packet)),
                }
            }
        }
        assert_eq!(copies, 1, "probed: {is_probed}");
        cluster.network.extend(in_transit);
        cluster.settle();
        assert_eq!(cluster.raft(1).commit(), index(2));
        cluster.assert_idle();
    }
}

#[test]
fn a_single_node_serves_no_read_before_its_first_entry_is_durable() {
    let mut cluster = Cluster::new(1);
    cluster.tick(1, LONG);
    cluster.persist(1);
    let read = cluster.read(1);
    assert!(!cluster.reads.contains_key(&read));
    cluster.persist(1);
    assert!(cluster.reads.contains_key(&read));
}

#[test]
fn a_read_on_a_non_leader_fails_at_once() {
    let mut cluster = Cluster::new(3);
    let read = cluster.read(2);
    assert_eq!(cluster.reads[&read], ReadOutcome::Lost { id: read });
}

#[test]
fn a_lagging_follower_catches_up_in_bounded_messages() {
    let mut cluster = Cluster::new(3);
    cluster.isolate(3);
    cluster.elect(1);
    for _ in 0..200 {
        cluster.propose(1, 500);
        cluster.settle();
    }
    cluster.heal();
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).commit(), cluster.raft(1).last().index);
    assert_eq!(cluster.raft(3).last().index, index(100_001));
    cluster.assert_idle();
}

#[test]
fn a_busy_response_is_not_reported_as_data_loss() {
    let mut cluster = Cluster::new(3);
    cluster.elect(1);
    cluster.propose(1, 4);
    // Node 3 has no credit for entries, and its response says so.
    let refused = |packet: &crate::cluster::Packet| {
        matches!(&packet.message, Message::Request(_)) && packet.to == id(3)
    };
    let position = cluster.network.iter().position(refused).expect("entries for node 3");
    let packet = cluster.network.remove(position).expect("a packet");
    let Message::Request(Request::AppendEntries(request)) = packet.message else { panic!() };
    let busy = lograft_raft::AppendEntriesResponse {
        term: term(1),
        request_id: request.request_id,
        read_round: 0,
        can_lead: true,
        disk_full: false,
        result: AppendResult::Busy { match_index: request.prev.index },
    };
    cluster.step(1, Input::Response { from: id(3), response: Response::AppendEntries(busy) });
    cluster.settle();
    assert_eq!(cluster.raft(1).commit(), index(5));
    assert_eq!(cluster.raft(3).last().index, index(1));
    cluster.run(2 * test_config(id(1)).heartbeat_ticks);
    assert_eq!(cluster.raft(3).commit(), index(5));
}
