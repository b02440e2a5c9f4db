//! Tests of snapshot transfers, and of corrupt snapshots and entries.

use lograft_raft::{InstallSnapshotResponse, Response};
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{EntryId, MAX_COUNTER};

use super::*;

fn installed(term: u64, commit: u64) -> Response {
    let term = Term::new(term);
    let commit = LogIndex::new(commit);
    Response::InstallSnapshot(InstallSnapshotResponse { term, commit, installed: true })
}

/// n1 leads in term 2, n2 is up to date, and n3 needs a snapshot: its log is empty, and n1's starts after entry 4.
fn sending() -> Bench {
    let mut bench = with_files(&[N1, N2, N3], &[6, 4], (4, 8), 8);
    bench.turn([]);
    bench.elect_without_commit();
    bench.acknowledge_everything(N2);
    assert_eq!(bench.transfers, [], "nothing is known of n3");
    bench.conflict(N3, EntryId::ORIGIN);
    bench.ticks(50);
    assert_eq!(bench.transfers.len(), 1, "the transfer is requested once");
    assert_eq!(bench.node.raft().progress(N3), Some((LogIndex::ZERO, "snapshot")));
    bench
}

#[test]
fn a_transfer_ends_even_if_its_answer_is_refused() {
    let mut bench = sending();
    bench.respond(N3, installed(2, MAX_COUNTER));
    assert_eq!(bench.node.status().refused_messages, 1);
    assert_eq!(bench.node.unfinished(), None);
    for _ in 0..2 {
        bench.conflict(N3, EntryId::ORIGIN);
        bench.ticks(50);
        bench.acknowledge_heartbeat(N2);
    }
    assert_eq!(bench.transfers.len(), 2, "n3 still needs a snapshot");
}

#[test]
fn entries_after_a_transferred_snapshot_stay_until_its_peer_has_them() {
    let mut bench = sending();
    let transfer = bench.transfers[0];
    assert_eq!((transfer.to, transfer.term, transfer.id), (N3, Term::new(2), info(id(6)).id));
    assert_eq!(first_index(&bench), 5);
    (0..3).for_each(|_| write_file(&mut bench));
    second(&mut bench);
    assert_eq!(
        first_index(&bench),
        7,
        "three snapshots later, the log still retains the entries for the transfer"
    );
    bench.messages.clear();
    bench.respond(N3, installed(2, 6));
    second(&mut bench);
    assert_eq!(first_index(&bench), 7, "the entries after the snapshot are still in flight");
    assert_eq!(bench.transfers.len(), 1, "no second transfer is needed");
    bench.acknowledge_everything(N3);
    second(&mut bench);
    assert!(first_index(&bench) > 7, "no peer needs the retained entries any more");
    assert_eq!(bench.node.unfinished(), None);
}

#[test]
fn a_transfer_that_failed_holds_nothing_and_is_asked_for_again() {
    let mut bench = sending();
    bench.turn([Event::TransferFailed { to: N3, term: Term::new(1) }]);
    (0..2).for_each(|_| write_file(&mut bench));
    assert_eq!(first_index(&bench), 7, "the failure of an earlier term's transfer is ignored");
    bench.turn([Event::TransferFailed { to: N3, term: Term::new(2) }]);
    assert!(first_index(&bench) > 7);
    bench.conflict(N3, EntryId::ORIGIN);
    bench.ticks(50);
    assert_eq!(bench.transfers.len(), 2);
    let newest = bench.node.snapshots.newest().expect("there are two").id;
    assert_eq!(bench.transfers[1].id, newest);
}

#[test]
fn a_late_response_to_an_earlier_transfer_does_not_end_this_one() {
    let mut bench = sending();
    bench.respond(N3, installed(1, 3));
    (0..2).for_each(|_| write_file(&mut bench));
    assert_eq!(first_index(&bench), 7);
    assert_eq!(bench.node.unfinished(), Some("transfers"));
}

fn report_corrupt(bench: &mut Bench, id: SnapshotId) {
    bench.turn([Event::SnapshotCorrupt { id, reason: "/data/6.db is corrupt".to_owned() }]);
}

/// Fails the transfer to n3, which still needs a snapshot. Returns the snapshot of the next transfer.
fn ask_again(bench: &mut Bench) -> SnapshotId {
    bench.turn([Event::TransferFailed { to: N3, term: Term::new(2) }]);
    bench.conflict(N3, EntryId::ORIGIN);
    bench.ticks(50);
    bench.acknowledge_heartbeat(N2);
    bench.transfers.last().expect("a transfer").id
}

#[test]
fn a_corrupt_snapshot_is_never_sent_and_another_one_is_written_at_once() {
    let mut bench = sending();
    bench.snapshot = None;
    let sent = bench.transfers[0].id;
    report_corrupt(&mut bench, sent);
    let applied = bench.node.applied();
    assert_eq!(ordered(&bench), Some(applied.get()), "the state is in memory");
    // Meanwhile the older snapshot can be sent, because the log reaches back to it.
    assert_eq!(ask_again(&mut bench), info(id(4)).id);
    report_corrupt(&mut bench, info(id(4)).id);
    bench.turn([Event::TransferFailed { to: N3, term: Term::new(2) }]);
    let before = bench.transfers.len();
    bench.conflict(N3, EntryId::ORIGIN);
    bench.ticks(50);
    bench.acknowledge_heartbeat(N2);
    assert_eq!(bench.transfers.len(), before, "there is no snapshot to send");
    let written = bench.written().header.last;
    assert_eq!(ask_again(&mut bench), info(written).id);
    assert_eq!(bench.retained_snapshots, Some(vec![written.index]));
    // Every reader of a corrupt snapshot reports it, so duplicate reports must be ignored.
    report_corrupt(&mut bench, info(id(6)).id);
    assert_eq!((ordered(&bench), bench.node.snapshots.kept()), (None, vec![written.index]));
}

#[test]
fn a_corrupt_snapshot_is_replaced_by_one_of_the_same_entry_if_nothing_was_written_since() {
    let mut bench = alone_within(every(1_000_000));
    bench.ask(ClientRequest::Snapshot);
    let last = bench.written().header.last;
    report_corrupt(&mut bench, info(last).id);
    assert_eq!(ordered(&bench), Some(last.index.get()));
    // A client that requests a snapshot waits for the replacement.
    let token = bench.ask(ClientRequest::Snapshot);
    assert_eq!(bench.response_to(token), None);
    bench.unwritten();
    assert_eq!(bench.node.snapshots.kept(), []);
    bench.ticks(1000);
    assert_eq!(ordered(&bench), Some(last.index.get()), "the snapshot write is retried");
    bench.written();
    assert_eq!((ordered(&bench), bench.node.snapshots.kept()), (None, vec![last.index]));
}

#[test]
fn a_corrupt_older_snapshot_is_replaced_by_a_new_one() {
    let mut bench = with_files(&[N1, N2, N3], &[6, 4], (4, 8), 8);
    bench.turn([]);
    report_corrupt(&mut bench, info(id(4)).id);
    assert_eq!((ordered(&bench), bench.node.snapshots.kept()), (Some(8), vec![LogIndex::new(6)]));
    bench.ticks(200);
    assert_eq!(first_index(&bench), 5, "the log is not compacted to the only snapshot");
}

fn entry_corrupt(bench: &mut Bench, index: u64) {
    let reason = format!("entry {index} is corrupt");
    bench.turn([Event::EntryCorrupt { index: LogIndex::new(index), reason }]);
}

#[test]
fn peers_that_need_a_corrupt_entry_get_a_snapshot_that_covers_it() {
    // The newest snapshot covers entry 5, and no snapshot covers entry 7.
    for (index, covered) in [(5, Some(LogIndex::new(6))), (7, None)] {
        let mut bench = with_files(&[N1, N2, N3], &[6, 4], (4, 8), 8);
        bench.turn([]);
        bench.elect_without_commit();
        bench.acknowledge_everything(N2);
        bench.conflict(N3, id(4));
        assert_eq!(bench.node.raft().progress(N3).map(|(_, state)| state), Some("probe"));
        bench.snapshot = None;
        entry_corrupt(&mut bench, index);
        let file = covered.unwrap_or_else(|| {
            assert_eq!(bench.compact, None, "no snapshot covers the entry yet");
            bench.written().header.last.index
        });
        assert_eq!(ordered(&bench), None);
        assert_eq!((bench.compact, first_index(&bench)), (Some(file), file.get() + 1));
        assert_eq!(bench.retained_snapshots, Some(vec![file]), "the log reaches back to no other snapshot");
        assert_eq!(bench.node.raft().progress(N3).map(|(_, state)| state), Some("snapshot"));
        bench.conflict(N3, id(4));
        bench.ticks(50);
        assert_eq!(bench.transfers.last().map(|transfer| transfer.id.index), Some(file));
        // Transfers to other peers report the same corrupt entry.
        bench.compact = None;
        entry_corrupt(&mut bench, index);
        assert_eq!((bench.compact, &bench.halt), (None, &None));
        assert_eq!(bench.node.incidents().all().len(), 1);
    }
}

#[test]
fn a_leader_halts_on_an_unreadable_entry_that_no_snapshot_can_cover() {
    let mut bench = three_nodes();
    bench.elect();
    bench.ask(set("k", "v"));
    bench.persist();
    entry_corrupt(&mut bench, 2);
    assert!(matches!(bench.halt, Some(HaltReason::UnreadableLog { .. })), "{:?}", bench.halt);
    // A follower's entry may still be replaced, and its leader does not need it.
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), vec![nth(1), nth(2)], 1));
    entry_corrupt(&mut bench, 2);
    assert_eq!(bench.halt, None);
}
