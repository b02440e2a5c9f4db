//! Tests of snapshots in the core: compacted logs, peers that need a snapshot, and snapshots that arrive at any time.

use lograft_raft::{
    Config, Configuration, Halt, Input, InstallSnapshot, InstallSnapshotResponse, LogView, NoTerm, Raft,
    ReplyTo, Request, Response, RoleName,
};
use lograft_types::{EntryId, HardState, LogIndex};

use crate::cluster::{Cluster, LONG, Message, Packet, TIMEOUT, id, index, log_of, term, test_config};
use crate::paper::{append, at, heartbeat, matched, result};

fn voters(nodes: &[u64]) -> Configuration {
    Configuration::new(nodes.iter().copied().map(id))
}

/// Builds an `InstallSnapshot` request from the leader of the given term.
fn install(leader_term: u64, last: EntryId) -> Request {
    let configuration = voters(&[1, 2, 3]);
    Request::InstallSnapshot(InstallSnapshot {
        term: term(leader_term),
        last,
        configuration: (last.index, configuration),
    })
}

fn installed(answer_term: u64, commit: u64) -> Response {
    let commit = index(commit);
    Response::InstallSnapshot(InstallSnapshotResponse { term: term(answer_term), commit, installed: true })
}

fn refused(answer_term: u64, commit: u64) -> Response {
    let commit = index(commit);
    Response::InstallSnapshot(InstallSnapshotResponse { term: term(answer_term), commit, installed: false })
}

/// Builds a cluster in which node 1 leads term 1 and has committed six entries. Node 3 has none, and the leader has
/// compacted the entries that node 3 needs.
fn behind_a_compaction() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.isolate(3);
    cluster.elect(1);
    cluster.propose(1, 5);
    cluster.settle();
    cluster.compact(1, index(6));
    cluster.heal();
    cluster
}

fn state_of(cluster: &Cluster, peer: u64) -> (u64, &'static str) {
    let (match_index, state) = cluster.raft(1).progress(id(peer)).expect("node 1 leads");
    (match_index.get(), state)
}

/// Removes the snapshot transfer in flight from the network, and returns it.
fn take_transfer(cluster: &mut Cluster) -> Packet {
    let is_snapshot =
        |packet: &Packet| matches!(packet.message, Message::Request(Request::InstallSnapshot(_)));
    let position = cluster.network.iter().position(is_snapshot).expect("a snapshot is in flight");
    cluster.network.remove(position).expect("it is there")
}

/// Runs the cluster until a snapshot transfer is in flight.
fn run_to_transfer(cluster: &mut Cluster) -> Packet {
    let is_snapshot =
        |packet: &Packet| matches!(packet.message, Message::Request(Request::InstallSnapshot(_)));
    for _ in 0..LONG {
        for node in cluster.ids() {
            cluster.tick(node, 1);
        }
        for _ in 0..20 {
            if cluster.network.iter().any(is_snapshot) {
                return take_transfer(cluster);
            }
            cluster.deliver_one();
        }
        for node in cluster.ids() {
            cluster.persist(node);
        }
    }
    panic!("no snapshot was sent");
}

#[test]
fn a_follower_behind_a_compaction_is_sent_a_snapshot_and_then_the_rest_of_the_log() {
    let mut cluster = behind_a_compaction();
    cluster.propose(1, 2);
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).first_index(), index(7));
    assert_eq!(cluster.raft(3).commit(), index(8));
    assert_eq!(state_of(&cluster, 3), (8, "replicate"));
    cluster.assert_idle();
}

#[test]
fn a_stale_snapshot_changes_nothing_and_is_answered_with_the_commit_index() {
    let mut cluster = Cluster::new(3);
    cluster.ask(2, 1, append(1, EntryId::ORIGIN, &[1, 1, 1, 1], 3));
    for last in [2, 3] {
        let before = cluster.entries(1);
        assert_eq!(cluster.ask(2, 1, install(1, at(1, last))), installed(1, 3), "snapshot up to {last}");
        assert_eq!(cluster.entries(1), before);
        assert_eq!(cluster.unflushed(1), []);
    }
    cluster.compact(1, index(3));
    assert_eq!(cluster.ask(2, 1, install(1, at(1, 2))), installed(1, 3), "snapshot before the log start");
    assert_eq!((cluster.raft(1).commit(), cluster.raft(1).first_index()), (index(3), index(4)));
}

#[test]
fn a_stale_snapshot_is_acknowledged_once_what_is_committed_is_durable() {
    let mut cluster = Cluster::new(3);
    cluster.request(2, 1, append(1, EntryId::ORIGIN, &[1, 1, 1], 3));
    assert_eq!(cluster.raft(1).commit(), index(3));
    assert_eq!(cluster.request(2, 1, install(1, at(1, 2))), [], "entry 3 may still be lost");
    cluster.persist(1);
    let answers: Vec<_> = cluster.network.iter().map(|packet| packet.message.clone()).collect();
    assert!(matches!(answers[1], Message::Response(answer) if answer == installed(1, 3)), "{answers:?}");
}

#[test]
fn a_snapshot_that_contradicts_what_is_committed_halts() {
    let mut cluster = Cluster::with_logs(&[(2, &[1, 1, 1]), (2, &[]), (2, &[])]);
    cluster.ask(2, 1, append(2, at(1, 3), &[], 3));
    assert_eq!(cluster.request(2, 1, install(2, at(2, 2))), []);
    let halt = Halt::CommittedConflict { from: id(2), theirs: at(2, 2), ours: at(1, 2) };
    assert_eq!(cluster.halted(1), Some(&halt));
}

#[test]
fn a_log_that_has_the_last_entry_of_a_snapshot_stays() {
    let mut cluster = Cluster::with_logs(&[(2, &[1, 1, 2, 2]), (2, &[]), (2, &[])]);
    assert_eq!(cluster.ask(2, 1, install(3, at(2, 3))), installed(3, 3));
    assert_eq!(cluster.terms(1), [1, 1, 2, 2], "entry 4 may have been acknowledged");
    assert_eq!(cluster.raft(1).first_index(), index(1));
    assert_eq!(cluster.raft(1).commit(), index(3));
}

#[test]
fn a_kept_log_is_acknowledged_once_the_last_entry_of_the_snapshot_is_durable() {
    let mut cluster = Cluster::new(3);
    cluster.request(2, 1, append(1, EntryId::ORIGIN, &[1, 1, 1], 0));
    cluster.request(2, 1, append(1, at(1, 3), &[1], 0));
    assert_eq!(cluster.request(2, 1, install(1, at(1, 3))), []);
    let writes = cluster.unflushed(1);
    assert_eq!(writes.len(), 2, "nothing needs another write");
    cluster.persist_through(1, writes[0]);
    let has_answered =
        |packet: &Packet| matches!(packet.message, Message::Response(Response::InstallSnapshot(_)));
    assert!(cluster.network.iter().any(has_answered));
}

#[test]
fn a_log_that_lacks_the_last_entry_of_a_snapshot_is_discarded() {
    let logs: [&[u64]; 4] = [&[], &[1, 1], &[1, 1, 1, 1], &[1, 1, 1, 1, 1]];
    for log in logs {
        let mut cluster = Cluster::with_logs(&[(2, log), (2, &[]), (2, &[])]);
        assert_eq!(cluster.ask(2, 1, install(2, at(2, 3))), installed(2, 3));
        assert!(cluster.terms(1).is_empty(), "{log:?}");
        assert_eq!(cluster.raft(1).last(), at(2, 3), "{log:?}");
        assert_eq!(cluster.raft(1).term_at(index(2)), Err(NoTerm::Compacted));
        assert_eq!(result(cluster.ask(2, 1, append(2, at(2, 3), &[2], 4))), matched(4));
        assert_eq!(cluster.raft(1).commit(), index(4));
    }
}

#[test]
fn an_install_is_acknowledged_only_when_the_log_start_is_durable() {
    let mut cluster = Cluster::with_logs(&[(1, &[1]), (1, &[]), (1, &[])]);
    assert_eq!(cluster.request(2, 1, install(1, at(1, 5))), []);
    // Until the log reset is durable, the node acknowledges neither heartbeats nor entries that the snapshot covers.
    assert_eq!(cluster.request(2, 1, append(1, at(1, 1), &[1, 1], 3)), []);
    let answers = cluster.request(2, 1, append(1, at(1, 5), &[], 5));
    assert_eq!(answers.into_iter().map(result).collect::<Vec<_>>(), [matched(0)]);
    cluster.network.clear();
    cluster.persist(1);
    let answers: Vec<_> = cluster.network.iter().map(|packet| packet.message.clone()).collect();
    assert!(matches!(answers[0], Message::Response(answer) if answer == installed(1, 5)), "{answers:?}");
    assert!(matches!(answers[1], Message::Response(answer) if result(answer) == matched(3)), "{answers:?}");
}

#[test]
fn a_crash_at_any_step_of_an_install_loses_nothing() {
    for flushed in [false, true] {
        let mut cluster = behind_a_compaction();
        let file = run_to_transfer(&mut cluster);
        cluster.deliver(file);
        if flushed {
            cluster.persist(3);
        }
        cluster.crash(3);
        cluster.restart(3);
        assert_eq!(cluster.raft(3).commit(), index(6), "the snapshot is durable");
        assert_eq!(cluster.raft(3).last(), at(1, 6));
        cluster.run(LONG);
        cluster.propose(1, 1);
        cluster.run(LONG);
        assert_eq!(cluster.raft(3).commit(), index(7));
        cluster.assert_nothing_committed_is_lost();
        cluster.assert_idle();
    }
}

#[test]
fn entries_that_an_installed_snapshot_covers_are_acknowledged() {
    let mut cluster = Cluster::with_logs(&[(1, &[1, 1]), (1, &[]), (1, &[])]);
    cluster.ask(2, 1, install(1, at(1, 6)));
    // Send entries that the snapshot covers, then later entries, then a heartbeat with no match index.
    assert_eq!(result(cluster.ask(2, 1, append(1, at(1, 2), &[1, 1], 4))), matched(4));
    assert_eq!(result(cluster.ask(2, 1, append(1, at(1, 4), &[1, 1, 1, 1], 7))), matched(8));
    assert_eq!(result(cluster.ask(2, 1, heartbeat(1))), matched(0));
    assert_eq!(cluster.entries(1), [at(1, 7), at(1, 8)]);
    assert_eq!(cluster.raft(1).commit(), index(7));
    // An entry at the log start itself has a term to compare.
    cluster.request(3, 1, append(2, at(1, 5), &[2], 0));
    let halt = Halt::CommittedConflict { from: id(3), theirs: at(2, 6), ours: at(1, 6) };
    assert_eq!(cluster.halted(1), Some(&halt));
}

#[test]
fn section_5_1_a_snapshot_from_an_old_term_is_refused() {
    let mut cluster = Cluster::with_logs(&[(5, &[1]), (5, &[]), (5, &[])]);
    assert_eq!(cluster.ask(2, 1, install(4, at(4, 9))), refused(5, 0));
    assert_eq!((cluster.raft(1).leader(), cluster.terms(1)), (None, vec![1]));
}

#[test]
fn section_5_1_a_snapshot_from_a_leader_makes_a_follower_of_any_node() {
    for role in [RoleName::PreCandidate, RoleName::Candidate, RoleName::Leader] {
        let mut cluster = Cluster::new(3);
        match role {
            RoleName::PreCandidate => cluster.start_campaign(1),
            RoleName::Candidate => {
                cluster.start_campaign(1);
                cluster.deliver_all();
                cluster.persist(1);
            }
            RoleName::Leader | RoleName::Follower => cluster.elect(1),
        }
        cluster.network.clear();
        assert_eq!(cluster.raft(1).role(), role);
        assert_eq!(cluster.ask(2, 1, install(7, at(6, 9))), installed(7, 9), "{role:?}");
        let raft = cluster.raft(1);
        assert_eq!((raft.role(), raft.term(), raft.leader()), (RoleName::Follower, term(7), Some(id(2))));
        assert_eq!(raft.hard_state().vote, None);
    }
}

#[test]
fn a_snapshot_from_the_term_of_a_candidate_ends_its_campaign_and_one_from_a_second_leader_halts() {
    let mut cluster = Cluster::new(3);
    cluster.start_campaign(1);
    cluster.deliver_all();
    cluster.persist(1);
    cluster.network.clear();
    assert_eq!((cluster.raft(1).role(), cluster.raft(1).term()), (RoleName::Candidate, term(1)));
    assert_eq!(cluster.ask(2, 1, install(1, at(1, 9))), installed(1, 9));
    assert_eq!(cluster.raft(1).leader(), Some(id(2)));
    cluster.request(3, 1, install(1, at(1, 9)));
    let halt = Halt::TwoLeaders { term: term(1), first: id(2), second: id(3) };
    assert_eq!(cluster.halted(1), Some(&halt));
}

#[test]
fn a_snapshot_that_outlives_its_leader_is_refused_and_the_next_leader_sends_its_own() {
    let mut cluster = behind_a_compaction();
    let old = run_to_transfer(&mut cluster);
    cluster.elect(2);
    cluster.compact(2, cluster.raft(2).commit());
    cluster.run(LONG);
    let commit = cluster.raft(3).commit();
    assert_eq!(commit, cluster.raft(2).commit(), "node 2 has caught node 3 up");
    let before = format!("{:?}", cluster.raft(3));
    cluster.deliver(old);
    assert_eq!(format!("{:?}", cluster.raft(3)), before, "the stale snapshot changes nothing");
    cluster.settle();
    cluster.run(LONG);
    cluster.assert_idle();
}

#[test]
fn a_withheld_install_ack_becomes_a_refusal_in_a_later_term_and_the_snapshot_stays() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.request(2, 1, install(1, at(1, 5))), []);
    assert_eq!(cluster.request(3, 1, heartbeat(2)), []);
    cluster.persist(1);
    let Some(Packet { message: Message::Response(answer), to, .. }) = cluster.network.pop_front() else {
        panic!("an answer");
    };
    assert_eq!((to, answer), (id(2), refused(2, 5)));
    assert_eq!(cluster.raft(1).commit(), index(5));
    assert_eq!(cluster.ask(3, 1, install(2, at(1, 5))), installed(2, 5), "the response is immediate");
}

#[test]
fn two_snapshots_in_quick_succession_leave_the_newer_one() {
    for files in [[4, 6], [6, 4]] {
        let mut cluster = Cluster::new(3);
        for last in files {
            cluster.request(2, 1, install(1, at(1, last)));
        }
        assert_eq!(cluster.raft(1).last(), at(1, 6));
        cluster.persist(1);
        assert_eq!(cluster.raft(1).commit(), index(6));
        cluster.crash(1);
        cluster.restart(1);
        assert_eq!((cluster.raft(1).commit(), cluster.raft(1).last()), (index(6), at(1, 6)));
    }
}

#[test]
fn a_follower_converges_while_the_log_moves_on_faster_than_snapshots_arrive() {
    let mut cluster = behind_a_compaction();
    for _ in 0..5 {
        let file = run_to_transfer(&mut cluster);
        cluster.propose(1, 3);
        cluster.deliver_all();
        cluster.settle();
        let commit = cluster.raft(1).commit();
        cluster.compact(1, commit);
        let before = cluster.raft(3).commit();
        cluster.deliver(file);
        assert!(cluster.raft(3).commit() > before, "each snapshot advances the commit index");
    }
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).commit(), cluster.raft(1).commit());
    assert_eq!(state_of(&cluster, 3).1, "replicate");
}

#[test]
fn a_transfer_that_ends_early_is_asked_for_again() {
    let mut cluster = behind_a_compaction();
    for _ in 0..3 {
        let file = run_to_transfer(&mut cluster);
        assert_eq!(state_of(&cluster, 3), (0, "snapshot"));
        cluster.run(LONG);
        assert_eq!(state_of(&cluster, 3), (0, "snapshot"), "the leader considers the transfer running");
        cluster.lose(&file);
    }
    cluster.run(LONG);
    assert_eq!(state_of(&cluster, 3), (6, "replicate"));
}

#[test]
fn a_crashed_sender_or_receiver_does_not_stall_replication() {
    let mut cluster = behind_a_compaction();
    let file = run_to_transfer(&mut cluster);
    cluster.crash(3);
    cluster.restart(3);
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).commit(), index(6), "a second transfer caught node 3 up");
    cluster.deliver(file);

    let mut cluster = behind_a_compaction();
    run_to_transfer(&mut cluster);
    cluster.crash(1);
    cluster.elect(2);
    cluster.run(LONG);
    cluster.restart(1);
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).commit(), cluster.raft(2).commit());
}

#[test]
fn a_transfer_failure_from_an_earlier_term_is_ignored() {
    let mut cluster = behind_a_compaction();
    run_to_transfer(&mut cluster);
    let effects = cluster.step(1, Input::SnapshotFailed { to: id(3), term: term(0) });
    assert_eq!(effects.snapshots, []);
    for _ in 0..5 {
        assert_eq!(cluster.step(1, Input::Tick).snapshots, [], "one transfer at a time");
    }
}

#[test]
fn a_stale_or_impossible_install_response_is_ignored() {
    let mut cluster = behind_a_compaction();
    run_to_transfer(&mut cluster);
    cluster.step(1, Input::Response { from: id(3), response: installed(0, 6) });
    assert_eq!(state_of(&cluster, 3), (0, "snapshot"));
    cluster.step(1, Input::Response { from: id(3), response: installed(1, 99) });
    assert_eq!(state_of(&cluster, 3), (0, "snapshot"));
    cluster.step(1, Input::Response { from: id(3), response: refused(4, 0) });
    assert_eq!((cluster.raft(1).role(), cluster.raft(1).term()), (RoleName::Follower, term(4)));
}

#[test]
fn a_leader_stays_leader_while_a_snapshot_is_sent() {
    let mut cluster = behind_a_compaction();
    cluster.isolate(2);
    let file = run_to_transfer(&mut cluster);
    cluster.run(3 * TIMEOUT);
    assert_eq!(cluster.leaders(), [(1, 1)], "node 3 answers heartbeats, and is one of the majority");
    cluster.deliver(file);
    cluster.run(LONG);
    cluster.propose(1, 1);
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).commit(), index(7), "nodes 1 and 3 are a majority");
}

#[test]
fn a_follower_that_lost_what_it_acknowledged_is_reported_and_sent_a_snapshot() {
    // The leader has compacted some of the entries that the follower acknowledged, all of them, or even more.
    for through in [4, 6, 8] {
        let mut cluster = Cluster::new(3);
        cluster.elect(1);
        cluster.propose(1, 5);
        cluster.settle();
        cluster.isolate(3);
        cluster.propose(1, 3);
        cluster.settle();
        cluster.compact(1, index(through));
        cluster.heal();
        cluster.wipe(3);
        cluster.step(1, Input::LinkLost { to: id(3) });
        let mut losses = Vec::new();
        for _ in 0..LONG {
            cluster.tick(1, 1);
            for _ in 0..100 {
                let Some(packet) = cluster.network.pop_front() else { break };
                losses.extend(cluster.deliver(packet).loss);
            }
            cluster.persist(3);
        }
        assert_eq!(losses.len(), 1, "through {through}");
        assert_eq!((losses[0].peer, losses[0].acknowledged, losses[0].kept), (id(3), index(6), index(0)));
        cluster.run(LONG);
        assert_eq!(cluster.raft(3).commit(), index(9));
        assert_eq!(cluster.raft(3).first_index(), index(10), "the snapshot is at the commit index");
    }
}

#[test]
fn compacting_already_compacted_entries_changes_nothing() {
    let mut cluster = behind_a_compaction();
    let before = format!("{:?}", cluster.raft(1));
    let effects = cluster.step(1, Input::Compact { through: index(3) });
    assert_eq!(effects.snapshots, []);
    assert_eq!(format!("{:?}", cluster.raft(1)), before);
}

#[test]
#[should_panic(expected = "entry 2 cannot be compacted: it is not committed yet")]
fn uncommitted_entries_cannot_be_compacted() {
    let mut cluster = Cluster::with_logs(&[(1, &[1, 1])]);
    cluster.step(1, Input::Compact { through: index(2) });
}

/// Starts a node with five entries after the log start 10@3, and the given commit index.
fn started(commit: u64) -> Raft {
    let log = LogView::new(at(3, 10), [(index(10), voters(&[1, 2, 3]))], log_of(&[3; 15]).split_off(10));
    Raft::new(test_config(id(1)), HardState { term: term(3), vote: None }, log, index(commit), 1)
}

#[test]
fn a_node_starts_with_the_commit_index_that_it_knows() {
    assert_eq!(started(10).commit(), index(10));
    let mut raft = started(13);
    assert_eq!(raft.commit(), index(13));
    let request = |request| Input::Request { from: id(2), reply_to: ReplyTo(1), request };
    assert_eq!(raft.step(request(append(3, at(3, 15), &[], 12))).committed, None, "commit never decreases");
    assert_eq!(raft.step(request(append(3, at(3, 15), &[], 14))).committed, Some(index(14)));
    assert!(raft.step(request(append(4, at(4, 14), &[], 0))).halt.is_some(), "and is believed");
}

#[test]
#[should_panic(expected = "commit index 16 is past the log's end 15@3")]
fn a_commit_index_past_the_logs_end_is_a_bug() {
    started(16);
}

#[test]
#[should_panic(expected = "commit index 9 is before the log start 10@3")]
fn a_commit_index_before_the_log_start_is_a_bug() {
    started(9);
}

#[test]
fn a_configuration_counts_when_appended_and_is_rolled_back_with_its_entry() {
    let mut cluster = Cluster::new(4);
    cluster.configurations.insert(at(1, 2), voters(&[1, 2]));
    cluster.configurations.insert(at(2, 2), voters(&[1, 4]));
    let first = cluster.raft(1).configuration().clone();
    cluster.ask(2, 1, append(1, EntryId::ORIGIN, &[1, 1, 1], 1));
    assert_eq!(cluster.raft(1).configuration(), &voters(&[1, 2]));
    cluster.crash(1);
    cluster.restart(1);
    assert_eq!(cluster.raft(1).configuration(), &voters(&[1, 2]), "in force although uncommitted");
    cluster.ask(3, 1, append(2, at(1, 1), &[2], 1));
    assert_eq!(cluster.raft(1).configuration(), &voters(&[1, 4]));
    cluster.ask(3, 1, append(3, at(1, 1), &[3], 1));
    assert_eq!(cluster.raft(1).configuration(), &first);
}

#[test]
fn an_installed_snapshot_brings_its_configuration_and_no_older_one_survives() {
    let mut cluster = Cluster::new(4);
    cluster.configurations.insert(at(1, 2), voters(&[1, 2]));
    cluster.configurations.insert(at(1, 5), voters(&[1, 3, 4]));
    // The log lacks entry 4, the snapshot's last, so the log is discarded together with its configuration.
    cluster.ask(2, 1, append(1, EntryId::ORIGIN, &[1, 1], 0));
    assert_eq!(cluster.raft(1).configuration(), &voters(&[1, 2]));
    let file =
        |last| InstallSnapshot { term: term(2), last, configuration: (last.index, voters(&[1, 2, 3])) };
    cluster.configurations.remove(&at(1, 2));
    cluster.ask(3, 1, Request::InstallSnapshot(file(at(1, 4))));
    assert_eq!(cluster.raft(1).configuration(), &voters(&[1, 2, 3]));
    cluster.crash(1);
    cluster.restart(1);
    assert_eq!(cluster.raft(1).configuration(), &voters(&[1, 2, 3]));
    assert_eq!(cluster.raft(1).configuration_at(index(3)), None);
    // Node 4's log holds the snapshot's last entry, and a later configuration than the snapshot's.
    cluster.ask(2, 4, append(1, EntryId::ORIGIN, &[1, 1, 1, 1, 1, 1], 0));
    cluster.ask(3, 4, Request::InstallSnapshot(file(at(1, 4))));
    assert_eq!(cluster.raft(4).configuration(), &voters(&[1, 3, 4]));
    assert_eq!(cluster.raft(4).configuration_at(index(4)), Some((index(4), &voters(&[1, 2, 3]))));
    // Entry 5 is replaced, so the snapshot's configuration is in force again.
    cluster.ask(3, 4, append(3, at(1, 4), &[3], 0));
    assert_eq!(cluster.raft(4).configuration(), &voters(&[1, 2, 3]));
}

#[test]
fn the_configuration_of_a_dropped_prefix_goes_along_with_the_snapshot() {
    let mut cluster = Cluster::with_logs(&[(1, &[1, 1, 1]), (1, &[1, 1, 1]), (1, &[])]);
    let learner = voters(&[1, 2, 3]).with_learners([id(9)]);
    cluster.configurations.insert(at(1, 2), learner.clone());
    for node in [1, 2, 3] {
        cluster.restart(node);
    }
    cluster.isolate(3);
    cluster.elect(1);
    cluster.compact(1, index(4));
    assert_eq!(cluster.raft(1).configuration(), &learner);
    cluster.heal();
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).first_index(), index(5));
    assert_eq!(cluster.raft(3).configuration(), &learner);
}

#[test]
fn replication_with_minimal_batches_and_windows_survives_a_compaction() {
    let smallest = |node| Config {
        max_append_bytes: 1,
        max_append_entries: 1,
        max_inflight_messages: 1,
        max_inflight_bytes: 1,
        ..test_config(node)
    };
    let mut cluster = Cluster::with_config(&[(1, &[1, 1]), (1, &[1, 1]), (1, &[])], smallest);
    cluster.isolate(3);
    cluster.elect(1);
    for _ in 0..10 {
        cluster.propose(1, 3);
        cluster.settle();
        let commit = cluster.raft(1).commit();
        cluster.compact(1, LogIndex::new(commit.get() - 1));
    }
    cluster.heal();
    cluster.run(LONG);
    assert_eq!(cluster.raft(3).commit(), index(33));
    cluster.assert_idle();
}
