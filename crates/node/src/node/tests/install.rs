//! Tests of installing snapshots, starting from a snapshot, and loading a store from one.

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use lograft_kv::{AccessChange, Attachment, Command, Op, RequestId, Role, Selection, Txn};
use lograft_mem_os::MemOs;
use lograft_raft::{InstallSnapshotResponse, Response};
use lograft_storage::snapshot::{
    Lines, Progress, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotStream, SnapshotWriter,
    list as snapshot_indexes,
};
use lograft_types::{EntryId, LeaseId, Member, Revision, Term};

use super::*;

fn membership() -> Membership {
    StartState::empty(&[N1, N2, N3].map(|id| Member { id, name: "n".to_owned(), peer_urls: Vec::new() }))
        .membership
}

/// Delivers a snapshot from n2, the leader of term 2.
fn receive(bench: &mut Bench, index: u64) {
    assert_eq!(bench.peer(N2, install(N2, 2, id(index), Some(membership()))), None);
}

fn loaded(bench: &mut Bench, index: u64) {
    bench.turn([Event::SnapshotLoaded { id: info(id(index)).id, store: Ok(Box::new(store_at(index))) }]);
}

#[test]
fn watchers_get_no_store_until_the_installed_one_is_loaded() {
    let mut bench = three_nodes();
    receive(&mut bench, 9);
    bench.persist();
    assert!(bench.node.loaded_store().is_none());
    loaded(&mut bench, 9);
    assert_eq!(bench.node.loaded_store(), Some(&store_at(9)));
}

fn value(bench: &Bench, token: ClientToken) -> Option<u64> {
    match bench.response_to(token)? {
        Ok(ClientResponse { body: ResponseBody::Got(found), .. }) => {
            let value =
                found.as_ref().map_or("0", |found| std::str::from_utf8(&found.stored.value).expect("text"));
            Some(value.parse().expect("a number"))
        }
        other => panic!("{other:?}"),
    }
}

fn list(consistency: Consistency) -> ClientRequest {
    ClientRequest::List {
        selection: Box::new(Selection { limit: 10, max_bytes: 1000, ..Selection::default() }),
        consistency,
    }
}

/// Drains the InstallSnapshot responses as (term, commit index, installed).
fn answers(bench: &mut Bench) -> Vec<(u64, u64, bool)> {
    let answers = bench.peer_responses.drain(..).filter_map(|response| match response.result {
        Ok((_, Response::InstallSnapshot(InstallSnapshotResponse { term, commit, installed }))) => {
            Some((term.get(), commit.get(), installed))
        }
        _ => None,
    });
    answers.collect()
}

/// n1 has applied entries 1 to 3 of term 1.
fn follower() -> Bench {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), (1..=3).map(nth).collect(), 3));
    bench.persist();
    assert_eq!(bench.node.applied(), LogIndex::new(3));
    bench.peer_responses.clear();
    bench
}

#[test]
fn the_old_map_is_dropped_at_once_and_reads_wait_for_the_new_one() {
    let mut bench = follower();
    let before = bench.node.status();
    receive(&mut bench, 9);
    assert_eq!(bench.node.store().len(), 0);
    let now = bench.node.status();
    assert_eq!((now.applied_index, now.state_hash), (before.applied_index, before.state_hash));
    assert_eq!(bench.load_snapshot, Some(info(id(9)).id));
    assert_eq!(bench.node.unfinished(), Some("a snapshot being loaded"));
    let get = bench.ask(get("k", Consistency::Serializable));
    let list = bench.ask(list(Consistency::Serializable));
    bench.ticks(3);
    assert_eq!((bench.response_to(get), bench.response_to(list)), (None, None));
    bench.persist();
    loaded(&mut bench, 9);
    assert_eq!(value(&bench, get), Some(9));
    let Some(Ok(ClientResponse { body: ResponseBody::Listed(page), .. })) = bench.response_to(list) else {
        panic!("{:?}", bench.client_responses)
    };
    assert_eq!(page.items.len(), 1);
    assert_eq!(bench.node.unfinished(), None);
}

#[test]
fn a_linearizable_read_waits_for_the_new_map() {
    let mut bench = follower();
    receive(&mut bench, 9);
    bench.persist();
    let token = bench.ask(get("k", Consistency::Linearizable));
    let forward = bench.forwards.pop().expect("the request is forwarded to the leader");
    // The read index is one that the old store had already applied.
    bench
        .turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::ReadAt(LogIndex::new(2))) }]);
    assert_eq!(bench.response_to(token), None);
    loaded(&mut bench, 9);
    assert_eq!(value(&bench, token), Some(9));
}

#[test]
fn a_read_that_waits_for_the_new_map_times_out() {
    let mut bench = follower();
    receive(&mut bench, 9);
    let token = bench.token();
    let request = get("k", Consistency::Serializable);
    bench.turn([Event::Client { token, tenant: TenantId(0), request, timeout_ms: 100 }]);
    bench.ticks(10);
    assert!(matches!(bench.error(token), Some(RequestError::ReadBehind { waited_ms: 100, .. })));
}

#[test]
fn entries_are_taken_and_acknowledged_while_the_map_is_loaded() {
    let mut bench = follower();
    receive(&mut bench, 9);
    bench.peer(N2, append(N2, 2, (1, 9), vec![entry(2, 10, payload("k", "10"))], 10));
    bench.persist();
    let matched = bench.peer_responses.iter().any(|response| {
        matches!(&response.result, Ok((_, Response::AppendEntries(answer)))
            if answer.result == raft::AppendResult::Matched { match_index: LogIndex::new(10) })
    });
    assert!(matched, "{:?}", bench.peer_responses);
    loaded(&mut bench, 9);
    assert_eq!(bench.node.applied(), LogIndex::new(10));
    assert_eq!(bench.node.store().get(b"k").expect("applied").value(), b"10");
}

#[test]
fn an_install_is_acknowledged_and_older_snapshots_are_removed_only_when_its_reset_is_durable() {
    let mut bench = with_files(&[N1, N2, N3], &[4, 2], (0, 4), 4);
    bench.turn([]);
    bench.retained_snapshots = None;
    receive(&mut bench, 9);
    assert_eq!(bench.writes.last().and_then(|write| write.reset), Some(id(9)));
    loaded(&mut bench, 9);
    bench.ticks(200);
    assert_eq!(answers(&mut bench), []);
    assert_eq!(bench.retained_snapshots, None, "a restart may need the older snapshots");
    bench.persist();
    assert_eq!(answers(&mut bench), [(2, 9, true)]);
    assert_eq!(
        bench.retained_snapshots,
        Some(vec![LogIndex::new(9)]),
        "the log does not reach back to the others"
    );
}

#[test]
fn older_snapshots_stay_until_the_installed_one_is_loaded() {
    let mut bench = with_files(&[N1, N2, N3], &[4, 2], (0, 4), 4);
    bench.turn([]);
    bench.retained_snapshots = None;
    receive(&mut bench, 9);
    bench.persist();
    bench.ticks(200);
    assert_eq!(bench.retained_snapshots, None);
    loaded(&mut bench, 9);
    assert_eq!(bench.retained_snapshots, Some(vec![LogIndex::new(9)]));
}

#[test]
fn a_snapshot_whose_last_entry_the_log_holds_leaves_the_rest_of_the_log() {
    let mut bench = follower();
    bench.peer(N2, append(N2, 1, (1, 3), (4..=8).map(nth).collect(), 3));
    bench.persist();
    bench.peer(N2, install(N2, 1, id(6), Some(membership())));
    assert_eq!(bench.node.raft().last(), id(8));
    loaded(&mut bench, 6);
    bench.peer(N2, append(N2, 1, (1, 8), Vec::new(), 8));
    assert_eq!(bench.node.applied(), LogIndex::new(8));
    assert_eq!(bench.node.store().get(b"k").expect("applied").value(), b"8");
}

#[test]
fn an_install_brings_the_configuration() {
    let mut bench = three_nodes();
    let mut other = membership();
    other.voters.pop();
    other.members.pop();
    bench.peer(N2, install(N2, 2, id(9), Some(other.clone())));
    assert_eq!(bench.node.raft().configuration().members().into_iter().collect::<Vec<_>>(), [N1, N2]);
    bench.persist();
    loaded(&mut bench, 9);
    bench.peer(N2, append(N2, 2, (1, 9), vec![entry(2, 10, payload("k", "10"))], 10));
    bench.persist();
    bench.ask(ClientRequest::Snapshot);
    assert_eq!(bench.snapshot.as_ref().expect("an order").header.configuration, other);
}

#[test]
fn membership_changes_complete_only_once_the_new_map_is_loaded() {
    let mut bench = follower();
    let later = Membership { index: LogIndex::new(7), ..membership() };
    assert_eq!(bench.peer(N2, install(N2, 2, id(9), Some(later.clone()))), None);
    bench.ticks(1);
    bench.persist();
    loaded(&mut bench, 9);
    let Some(Ok(ClientResponse { body: ResponseBody::Members(members), .. })) = ({
        let token = bench.ask(ClientRequest::Members);
        bench.response_to(token)
    }) else {
        panic!("{:?}", bench.client_responses)
    };
    assert_eq!(*members, later);
}

#[test]
fn writes_that_an_installed_snapshot_covers_have_an_unknown_outcome() {
    let mut bench = three_nodes();
    bench.elect();
    let term = bench.node.raft().term().get();
    let covered = bench.ask(set("a", "1"));
    let later = bench.ask(set("b", "2"));
    bench.persist();
    let last = EntryId::new(Term::new(term), LogIndex::new(2));
    bench.peer(N2, install(N2, term + 1, last, Some(membership())));
    assert!(matches!(bench.error(covered), Some(RequestError::UnknownOutcome { .. })));
    assert_eq!(bench.response_to(later), None, "the log still holds its entry");
    let mut store = Store::new();
    store.skip(LogIndex::new(1));
    store.apply(LogIndex::new(2), &payload("a", "1")).expect("a Set");
    bench.turn([Event::SnapshotLoaded { id: info(last).id, store: Ok(Box::new(store)) }]);
    bench.peer(N2, append(N2, term + 1, (term, 3), Vec::new(), 3));
    bench.persist();
    assert!(bench.applied(later).is_some());
}

#[test]
fn of_two_installs_in_quick_succession_the_later_one_counts() {
    let mut bench = follower();
    receive(&mut bench, 9);
    receive(&mut bench, 12);
    assert_eq!(bench.load_snapshot, Some(info(id(12)).id));
    let token = bench.ask(get("k", Consistency::Serializable));
    bench.persist();
    loaded(&mut bench, 9);
    assert_eq!(
        (bench.response_to(token), bench.node.store().len()),
        (None, 0),
        "the superseded snapshot is ignored"
    );
    bench.turn([Event::SnapshotLoaded { id: info(id(9)).id, store: Err("a bad sector".to_owned()) }]);
    assert_eq!(bench.halt, None, "a load error of a superseded snapshot is ignored");
    loaded(&mut bench, 12);
    assert_eq!(value(&bench, token), Some(12));
    assert_eq!(bench.retained_snapshots, Some(vec![LogIndex::new(12)]));
    assert_eq!(answers(&mut bench), [(2, 9, true), (2, 12, true)]);
}

#[test]
fn entries_that_were_read_back_for_the_old_map_are_ignored() {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(1, &[nth(1), nth(2)]), default_config());
    bench.peer(N2, append(N2, 2, (1, 2), Vec::new(), 2));
    assert!(bench.load.take().is_some());
    receive(&mut bench, 9);
    bench.persist();
    loaded(&mut bench, 9);
    bench.turn([Event::Loaded { entries: Ok(vec![nth(1), nth(2)]) }]);
    assert_eq!((&bench.halt, bench.node.applied()), (&None, LogIndex::new(9)));
    assert_eq!(bench.node.unfinished(), None);
}

#[test]
fn an_installed_snapshot_that_cannot_be_read_stops_the_node() {
    let mut bench = follower();
    receive(&mut bench, 9);
    bench.turn([Event::SnapshotLoaded { id: info(id(9)).id, store: Err("a bad sector".to_owned()) }]);
    let why = "a bad sector".to_owned();
    assert_eq!(bench.halt, Some(HaltReason::UnreadableSnapshot { index: LogIndex::new(9), why }));
}

#[test]
fn a_stale_snapshot_is_answered_without_being_sent() {
    let mut bench = follower();
    assert_eq!(bench.peer(N2, install(N2, 1, id(3), None)), None);
    assert_eq!(answers(&mut bench), [(1, 3, true)], "n1 has committed entry 3");
    let wanted = Refusal::SnapshotNeeded(LogIndex::new(4));
    assert_eq!(bench.peer(N2, install(N2, 1, id(4), None)), Some(wanted), "n1 has not committed entry 4");
    bench.peer(N2, append(N2, 2, (1, 3), Vec::new(), 3));
    bench.persist();
    assert_eq!(bench.peer(N3, install(N3, 1, id(9), None)), None);
    assert_eq!(answers(&mut bench), [(2, 3, false)], "an old term");
    receive(&mut bench, 2);
    assert_eq!((answers(&mut bench), bench.node.applied()), (vec![(2, 3, true)], LogIndex::new(3)));
    assert_eq!((bench.load_snapshot, bench.node.store().len()), (None, 1));
}

#[test]
fn an_impossible_snapshot_is_refused() {
    let mut bench = follower();
    let file = |term, index| EntryId::new(Term::new(term), LogIndex::new(index));
    for last in [file(1, 0), file(0, 4), file(3, 4)] {
        let refusal = bench.peer(N2, install(N2, 2, last, Some(membership())));
        assert!(matches!(refusal, Some(Refusal::OutOfSequence { .. })), "{last}: {refusal:?}");
    }
    let mismatched = InstallRequest {
        outline: Default::default(),
        term: Term::new(2),
        leader: N2,
        file: SnapshotInfo { id: info(id(5)).id, ..info(id(9)) },
        received: None,
    };
    let later = Membership { index: LogIndex::new(10), ..membership() };
    let no_voter = Membership { voters: Vec::new(), ..membership() };
    for request in [
        PeerRequest::Install(mismatched),
        install(N2, 2, id(9), Some(later)),
        install(N2, 2, id(9), Some(no_voter)),
    ] {
        let refusal = bench.peer(N2, request);
        assert!(matches!(refusal, Some(Refusal::Malformed(_))), "{refusal:?}");
    }
    assert_eq!(bench.node.raft().term(), Term::new(1), "the term of a rejected message is ignored");
}

#[test]
fn an_installed_snapshot_answers_clients_that_wait_for_one() {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), every(1));
    // The snapshot is not written until its last entry is durable.
    bench.peer(N2, append(N2, 1, (0, 0), vec![nth(1)], 1));
    let early = bench.ask(ClientRequest::Snapshot);
    assert_eq!((bench.response_to(early), &bench.snapshot.is_some()), (None, &false));
    receive(&mut bench, 9);
    let late = bench.ask(ClientRequest::Snapshot);
    bench.persist();
    assert!(bench.response_to(early).is_none(), "the permissions in the snapshot are not loaded yet");
    loaded(&mut bench, 9);
    for token in [early, late] {
        let Some(Ok(ClientResponse { body: ResponseBody::Snapshot(file), .. })) = bench.response_to(token)
        else {
            panic!("{:?}", bench.client_responses)
        };
        assert_eq!(*file, info(id(9)));
    }
    assert_eq!((bench.snapshot.is_some(), bench.node.unfinished()), (false, None), "the clone was dropped");
}

#[test]
fn the_first_state_of_a_node_may_be_an_installed_one() {
    let mut bench = three_nodes();
    receive(&mut bench, 9);
    let token = bench.ask(ClientRequest::Snapshot);
    bench.persist();
    assert!(bench.response_to(token).is_none(), "the permissions in the snapshot are not loaded yet");
    loaded(&mut bench, 9);
    assert!(matches!(bench.response_to(token), Some(Ok(_))), "{:?}", bench.client_responses);
}

#[test]
fn a_snapshot_that_is_older_than_an_installed_one_is_not_kept() {
    let mut bench = follower();
    let token = bench.ask(ClientRequest::Snapshot);
    receive(&mut bench, 9);
    bench.persist();
    loaded(&mut bench, 9);
    assert!(matches!(bench.response_to(token), Some(Ok(_))));
    bench.retained_snapshots = None;
    bench.written();
    assert_eq!(bench.retained_snapshots, Some(vec![LogIndex::new(9)]));
    assert_eq!(bench.node.status().snapshot_index, LogIndex::new(9));
}

#[test]
fn a_snapshot_that_failed_before_an_install_does_not_count_what_the_install_covers() {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), every(3));
    bench.peer(N2, append(N2, 1, (0, 0), (1..=3).map(nth).collect(), 3));
    bench.persist();
    assert!(bench.snapshot.is_some());
    receive(&mut bench, 9);
    bench.persist();
    loaded(&mut bench, 9);
    bench.unwritten();
    bench.peer(N2, append(N2, 2, (1, 9), vec![entry(2, 10, payload("k", "10"))], 10));
    bench.persist();
    bench.ticks(1001);
    assert!(bench.snapshot.is_none());
}

#[test]
fn startup_applies_recovered_entries_before_a_leader_is_known() {
    let mut bench = with_files(&[N1, N2, N3], &[4], (2, 8), 6);
    bench.turn([]);
    assert_eq!((bench.load, bench.node.applied()), (None, LogIndex::new(6)));
    assert_eq!(bench.node.raft().leader(), None);
    let token = bench.ask(get("k", Consistency::Serializable));
    assert_eq!(value(&bench, token), Some(6), "entries 7 and 8 are not known to be committed");
    bench.peer(N2, append(N2, 2, (1, 8), Vec::new(), 8));
    assert_eq!((bench.load, bench.node.applied()), (None, LogIndex::new(8)), "nothing is read twice");
}

#[test]
fn recovered_entries_are_not_applied_once_they_were_replaced() {
    let mut bench = with_files(&[N1, N2, N3], &[4], (2, 8), 6);
    let others = vec![entry(2, 7, payload("k", "another"))];
    bench.peer(N2, append(N2, 2, (1, 6), others, 7));
    assert_eq!((&bench.halt, bench.node.applied()), (&None, LogIndex::new(7)));
    assert_eq!(bench.node.store().get(b"k").expect("applied").value(), b"another");
}

#[test]
fn a_write_that_times_out_before_it_is_applied_reports_that_it_is_committed() {
    let mut bench = three_nodes();
    bench.elect();
    let term = bench.node.raft().term().get();
    let token = bench.token();
    bench.turn([Event::Client { token, tenant: TenantId(0), request: set("a", "1"), timeout_ms: 300 }]);
    bench.persist();
    // n2 leads, and n1 is still loading a snapshot through entry 1, so its store lacks the write.
    bench.node.applier.begin_replacing(info(id(1)).id, Default::default());
    bench.peer(N2, append(N2, term + 1, (term, 2), Vec::new(), 2));
    bench.ticks(30);
    let Some(RequestError::UnknownOutcome { reason }) = bench.error(token) else {
        panic!("{:?}", bench.client_responses)
    };
    assert!(reason.starts_with("entry 2 is committed"), "{reason}");
}

const DIR: &str = "/data";

/// A store with large values, so that its snapshot has several blocks.
fn large() -> Store {
    let mut store = Store::new();
    for index in 1..=40_u64 {
        let command = Command::Set {
            key: Bytes::from(format!("k{index:02}")),
            value: Bytes::from("x".repeat(100_000)),
            if_mod_revision: None,
        };
        store.apply(LogIndex::new(index), &command.encode()).expect("a Set");
    }
    store
}

fn header(store: &Store) -> SnapshotHeader {
    SnapshotHeader {
        cluster: CLUSTER,
        last: id(store.applied().get()),
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration: membership(),
        keys: store.len() as u64,
        outline: Default::default(),
    }
}

fn lines(store: &Store) -> Lines {
    snapshot_lines(store.lines())
}

fn write(header: SnapshotHeader, lines: Lines) -> SnapshotFile<MemOs> {
    // Some of these snapshots are deliberately invalid, so skip the writer's verification.
    let skip_check = Box::new(|_: &SnapshotFile<MemOs>, _| Ok(()));
    let mut writer =
        SnapshotWriter::new(MemOs::new(), Path::new(DIR), SnapshotStream::new(header, lines), skip_check);
    loop {
        match writer.step().expect("memory does not fail") {
            Progress::More { .. } => {}
            Progress::Done(file) => return file,
        }
    }
}

/// Runs [`load`] and [`verify`] on a snapshot, and asserts that they agree for any number of threads.
fn load_checked(file: &SnapshotFile<MemOs>) -> Result<Store, String> {
    let results = [1, 3, 100].map(|threads| {
        let loaded = load(file, threads);
        let verified = verify(file, threads);
        let loaded = loaded.map_err(|error| error.to_string());
        let verified = verified.map_err(|error| error.to_string());
        assert_eq!(loaded.as_ref().err(), verified.as_ref().err(), "{threads} threads");
        loaded
    });
    let [alone, few, many] = results;
    assert_eq!(alone.as_ref().err(), few.as_ref().err());
    assert_eq!(alone.as_ref().err(), many.as_ref().err());
    alone
}

#[test]
fn a_map_is_read_from_its_snapshot_on_any_number_of_threads() {
    let mut empty = Store::new();
    empty.skip(LogIndex::new(1));
    for store in [empty, store_at(3), large()] {
        let file = write(header(&store), lines(&store));
        let loaded = load_checked(&file).expect("a valid snapshot");
        assert_eq!((loaded.applied(), loaded.revision()), (store.applied(), store.revision()));
        assert_eq!((loaded.state_hash(), loaded.len()), (store.state_hash(), store.len()));
        assert_eq!(loaded.size_bytes(), store.size_bytes());
    }
    assert!(write(header(&large()), lines(&large())).blocks() >= 3, "several threads have something to do");
}

#[test]
fn a_snapshot_that_does_not_match_its_header_is_corrupt() {
    let store = large();
    let error_for = |wrong: SnapshotHeader| {
        load_checked(&write(wrong, lines(&store))).expect_err("the snapshot is corrupt")
    };
    let hash = error_for(SnapshotHeader { state_hash: 7, ..header(&store) });
    assert!(hash.contains("its state hash is"), "{hash}");
    let revision = error_for(SnapshotHeader { revision: Revision::new(20), ..header(&store) });
    assert!(revision.contains("revision"), "{revision}");
}

/// The individual lines of [`large`], rotated so that the third block comes first.
fn rotated(store: &Store) -> impl Iterator<Item = Vec<u8>> + Send + 'static {
    let mut all = Vec::new();
    let mut cursor = store.lines();
    while cursor.next(&mut all) > 0 {}
    let mut lines: Vec<Vec<u8>> = all.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
    // 11 lines make a block.
    lines.rotate_right(22);
    lines.into_iter()
}

/// A store whose snapshot has a line of every kind.
fn store_with_every_line_kind() -> Store {
    let bytes = Bytes::from_static;
    let set = |key| Command::Set { key: bytes(key), value: bytes(b"v"), if_mod_revision: None };
    let delete = |key| Command::Delete { key: bytes(key), if_mod_revision: None };
    let attached = Op::Set {
        key: bytes(b"held"),
        value: None,
        lease: Attachment::To(LeaseId::new(7)),
        value_type: None,
        prev_kv: false,
    };
    let request_id = |id: &str| RequestId { id: id.to_owned(), issued: None };
    let commands = [
        Command::Access(AccessChange::SetRole { name: "reader".to_owned(), role: Role::default() }),
        set(b"a"),
        set(b"b"),
        delete(b"a"),
        Command::Grant { lease: LeaseId::new(7), ttl_ms: 5000, label: None },
        set(b"held"),
        Command::Txn(Txn { success: vec![attached], ..Txn::default() }),
        Command::Idempotent(request_id("first"), Box::new(set(b"c"))),
        Command::Idempotent(request_id("second"), Box::new(delete(b"b"))),
    ];
    let mut store = Store::new();
    for (command, index) in commands.iter().zip(1..) {
        store.apply_command(LogIndex::new(index), command);
    }
    store
}

/// Writes a verified snapshot from `lines`, as a node does. Returns the error if it was not renamed to its final name.
fn written(store: &Store, lines: &[&[u8]]) -> Option<String> {
    let os = MemOs::new();
    let mut given = lines.concat();
    let keys = lines.iter().filter(|line| line.starts_with(b"{\"key")).count() as u64;
    let lines: Lines = Box::new(move |out| {
        out.append(&mut given);
        Ok(())
    });
    let contents = SnapshotStream::new(SnapshotHeader { keys, ..header(store) }, lines);
    let mut writer =
        SnapshotWriter::new(os.clone(), Path::new(DIR), contents, crate::snapshots::file::check_lines());
    loop {
        match writer.step() {
            Ok(Progress::More { .. }) => {}
            Ok(Progress::Done(file)) => {
                assert_eq!(&load(&file, 1).expect("a verified snapshot"), store);
                return None;
            }
            Err(error) => {
                assert_eq!(snapshot_indexes(&os, Path::new(DIR)).expect("memory does not fail"), []);
                return Some(error.to_string());
            }
        }
    }
}

#[test]
fn a_snapshot_that_lacks_a_line_of_any_kind_is_never_renamed_to_its_final_name() {
    let store = store_with_every_line_kind();
    let mut all = Vec::new();
    store.lines().next(&mut all);
    let lines: Vec<&[u8]> = all.split_inclusive(|byte| *byte == b'\n').collect();
    let kind = |line: &[u8]| String::from_utf8_lossy(line).split('"').nth(1).map(str::to_owned);
    let kinds: BTreeSet<_> = lines.iter().filter_map(|line| kind(line)).collect();
    assert_eq!(kinds.len(), 6, "{kinds:?}");
    assert_eq!(written(&store, &lines), None);
    for lost in 0..lines.len() {
        let rest: Vec<&[u8]> = lines[..lost].iter().chain(&lines[lost + 1..]).copied().collect();
        assert!(written(&store, &rest).is_some(), "{}", String::from_utf8_lossy(lines[lost]));
        let mut twice = lines.clone();
        twice.insert(lost, lines[lost]);
        assert!(written(&store, &twice).is_some());
    }
}

#[test]
fn a_snapshot_with_unsorted_keys_across_blocks_is_corrupt() {
    let store = large();
    let mut lines = rotated(&store);
    let one_by_one = move |out: &mut Vec<u8>| {
        out.extend(lines.next().into_iter().flatten());
        Ok(())
    };
    let error =
        load_checked(&write(header(&store), Box::new(one_by_one))).expect_err("the snapshot is corrupt");
    assert!(error.contains("across blocks"), "{error}");
}

#[test]
fn a_snapshot_with_lines_of_a_newer_version_is_refused_as_newer() {
    let store = store_at(3);
    let mut lines = vec![b"{\"quota\":1}\n".to_vec()];
    let mut cursor = store.lines();
    let newer = move |out: &mut Vec<u8>| {
        if cursor.next(out) == 0 {
            out.extend(lines.pop().into_iter().flatten());
        }
        Ok(())
    };
    let file = write(header(&store), Box::new(newer));
    let error = load_checked(&file).expect_err("the snapshot is rejected");
    let reason = "block 0: line 5: unknown type of line \"quota\": use a newer lograft";
    assert!(error.contains("was written by a newer version") && error.ends_with(reason), "{error}");
    assert!(matches!(load(&file, 1), Err(SnapshotError::Newer { .. })));
}

#[test]
fn a_bad_sector_is_an_error() {
    let store = large();
    let os = MemOs::new();
    let mut writer = snapshot_writer(os.clone(), Path::new(DIR), header(&store), store.lines());
    let file = loop {
        if let Progress::Done(file) = writer.step().expect("memory does not fail") {
            break file;
        }
    };
    assert!(os.fail_reading(file.path(), 2_000_000..2_004_096));
    load_checked(&file).expect_err("the snapshot is unreadable");
}
