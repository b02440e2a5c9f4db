//! Tests of when snapshots are written, and of what log compaction retains.

use bytes::Bytes;
use lograft_storage::record_size_bytes;
use lograft_storage::snapshot::Priority;
use lograft_types::{Entry, EntryId, EntryKind, Member, Term};

use super::*;
use crate::snapshots::turn_among_replicas;

mod space;
mod transfers;

/// The log bytes used by a Set of a one-byte key to `value`.
fn record(value: &str) -> u64 {
    record_size_bytes(payload("k", value).len())
}

fn ordered(bench: &Bench) -> Option<u64> {
    bench.snapshot.as_ref().map(|order| order.header.last.index.get())
}

/// The contents of the snapshot in `order`, as text.
fn lines(order: &SnapshotOrder) -> String {
    let mut lines = Vec::new();
    let mut order = order.lines.clone();
    while order.next(&mut lines) > 0 {}
    String::from_utf8(lines).expect("text")
}

/// The initial log size of a single node: the no-op entry of its term, and the first configuration.
fn at_first() -> u64 {
    let configuration = alone().node.memberships.latest().encode().unwrap();
    record_size_bytes(0) + record_size_bytes(configuration.len())
}

/// Performs a Set, which a single node commits and applies immediately.
fn write(bench: &mut Bench, value: &str) {
    bench.ask(set("k", value));
    bench.persist();
}

/// Limits the history to nothing, so that overwriting a key does not grow the state.
fn disable_history(bench: &mut Bench) {
    bench.ask(ClientRequest::Write(lograft_kv::Command::LimitHistory { limit_bytes: 1 }));
    bench.persist();
}

#[test]
fn an_added_node_writes_no_snapshot_with_the_membership_from_its_join() {
    // With the second interval, only the waiting request causes the snapshot.
    [1, 1000].into_iter().for_each(added_node_defers_its_snapshot);
}

fn added_node_defers_its_snapshot(interval: u64) {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), every(interval));
    bench.node.config.added_index = LogIndex::new(9);
    let token = bench.ask(ClientRequest::Snapshot);
    bench.peer(N2, append(N2, 1, (0, 0), vec![nth(1), nth(2)], 2));
    bench.persist();
    let waiting = bench.ask(ClientRequest::Snapshot);
    bench.ticks(100);
    assert!(matches!(bench.error(token), Some(RequestError::NothingApplied)));
    assert_eq!((ordered(&bench), bench.response_to(waiting)), (None, None));
    let membership =
        Membership { index: LogIndex::new(3), ..Membership::first(bench.node.memberships.members()) };
    let id = EntryId::new(Term::new(1), LogIndex::new(3));
    let payload = membership.encode().unwrap().into();
    bench.peer(N2, append(N2, 1, (1, 2), vec![Entry { id, kind: EntryKind::Configuration, payload }], 3));
    bench.persist();
    bench.ticks(100);
    assert_eq!(bench.snapshot.as_ref().expect("an order").header.configuration, membership);
}

/// Advances the leader's clock by one second while n2 answers heartbeats.
fn second(bench: &mut Bench) {
    for _ in 0..2 {
        bench.ticks(50);
        bench.acknowledge_heartbeat(N2);
    }
}

/// Commits a write with n2's acknowledgement, and then writes a snapshot on the leader.
fn write_file(bench: &mut Bench) {
    bench.ask(set("k", "v"));
    bench.persist();
    bench.acknowledge_everything(N2);
    bench.ask(ClientRequest::Snapshot);
    bench.written();
}

fn first_index(bench: &Bench) -> u64 {
    bench.node.raft().first_index().get()
}

#[test]
fn a_snapshot_is_due_after_both_the_entry_and_byte_thresholds() {
    let mut bench = alone_within(every(4));
    write(&mut bench, "v");
    assert_eq!(ordered(&bench), None, "entries 1 to 3");
    write(&mut bench, "v");
    assert_eq!(ordered(&bench), Some(4));

    let mut config = every(4);
    config.tuning.min_snapshot_bytes = at_first() + 5 * record("v");
    let mut bench = alone_within(config);
    (0..4).for_each(|_| write(&mut bench, "v"));
    assert_eq!(ordered(&bench), None, "enough entries, but not enough bytes");
    write(&mut bench, "v");
    assert_eq!(ordered(&bench), Some(7));
}

#[test]
fn a_snapshot_is_due_when_the_log_has_grown_by_a_quarter_of_the_state() {
    let mut bench = alone_within(every(1));
    disable_history(&mut bench);
    write(&mut bench, "v");
    bench.ask(set("large", &"x".repeat(10_000)));
    bench.persist();
    while bench.snapshot.is_some() {
        bench.written();
    }
    let state_bytes = bench.node.store().size_bytes();
    assert!(state_bytes > 10_000);
    let mut grown = 0;
    while grown + record("v") < state_bytes / 4 {
        write(&mut bench, "v");
        grown += record("v");
        assert_eq!(ordered(&bench), None, "{grown} of {state_bytes} bytes");
    }
    write(&mut bench, "v");
    assert!(bench.snapshot.is_some(), "a quarter of {state_bytes} bytes");
}

#[test]
fn a_snapshot_is_due_by_the_growth_of_the_log_alone() {
    let mut config = every(1_000_000);
    config.tuning.max_log_growth_bytes = at_first() + 3 * record("v");
    let mut bench = alone_within(config);
    (0..2).for_each(|_| write(&mut bench, "v"));
    assert_eq!(ordered(&bench), None);
    write(&mut bench, "v");
    assert_eq!(ordered(&bench), Some(5));
}

#[test]
fn low_space_brings_a_snapshot_forward_even_if_nothing_more_is_written() {
    let mut config = every(1_000_000);
    config.tuning.min_snapshot_bytes = 4 * (at_first() + 2 * record("v"));
    let mut bench = alone_within(config);
    write(&mut bench, "v");
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 3 << 20 }]);
    assert_eq!(ordered(&bench), None, "a snapshot would free too little of the log");
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 << 40 }]);
    write(&mut bench, "v");
    assert_eq!(ordered(&bench), None, "there is space");
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 << 20 }]);
    let refused = bench.ask(set("k", "v"));
    assert!(matches!(bench.error(refused), Some(RequestError::DiskFull { .. })));
    assert_eq!(ordered(&bench), Some(4), "writes are refused: only a snapshot can free space");
}

#[test]
fn the_store_is_cloned_at_the_entry_that_made_the_snapshot_due() {
    let mut bench = alone_within(every(4));
    let sets = ["1", "2", "3", "4"].map(|value| {
        let token = bench.token();
        Event::Client { token, tenant: TenantId(0), request: set("k", value), timeout_ms: 100 }
    });
    bench.turn(sets);
    bench.persist();
    assert_eq!(bench.node.applied(), LogIndex::new(6), "all in one turn");
    let order = bench.snapshot.as_ref().expect("a snapshot is due");
    assert_eq!(order.header.last.index, LogIndex::new(4));
    assert_eq!((order.header.revision.get(), order.header.keys), (3, 1));
    assert!(lines(order).contains(r#""value":"2""#), "{}", lines(order));
    assert_ne!(order.header.state_hash, bench.node.store().state_hash());
}

#[test]
fn replicas_take_their_next_clone_at_the_same_entry_however_long_a_snapshot_takes() {
    let taken = |slow: bool| {
        let mut bench = alone_within(every(4));
        (0..3).for_each(|_| write(&mut bench, "v"));
        if !slow {
            bench.written();
        }
        (0..3).for_each(|_| write(&mut bench, "v"));
        if slow {
            bench.written();
        }
        write(&mut bench, "v");
        ordered(&bench)
    };
    assert_eq!((taken(false), taken(true)), (Some(8), Some(8)));
}

#[test]
fn entries_applied_while_the_clone_waits_count_towards_the_next_snapshot() {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), every(4));
    let entries = (1..=7).map(nth).collect();
    bench.peer(N2, append(N2, 1, (0, 0), entries, 7));
    assert_eq!(ordered(&bench), None, "entry 4 is applied, but not durable here");
    bench.persist();
    assert_eq!(ordered(&bench), Some(4));
    bench.written();
    bench.peer(N2, append(N2, 1, (1, 7), vec![nth(8)], 8));
    bench.persist();
    assert_eq!(ordered(&bench), Some(8));
}

#[test]
fn a_clone_waits_until_its_last_entry_is_durable_here() {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), every(2));
    bench.peer(N2, append(N2, 1, (0, 0), vec![nth(1), nth(2)], 2));
    assert_eq!(bench.node.applied(), LogIndex::new(2));
    bench.ticks(100);
    assert_eq!(ordered(&bench), None);
    assert_eq!(bench.node.unfinished(), Some("a snapshot to be written"));
    bench.persist();
    assert_eq!(ordered(&bench), Some(2));
}

#[test]
fn replicas_stagger_their_snapshots() {
    let mut bench = three_nodes();
    bench.elect();
    let turns = |bench: &Bench| [N1, N2, N3].map(|node| turn_among_replicas(bench.node.raft(), node));
    assert_eq!(turns(&bench), [2, 0, 1], "n1 leads");
    let term = bench.node.raft().term().get();
    bench.peer(N2, append(N2, term + 1, (term, 1), Vec::new(), 1));
    assert_eq!(turns(&bench), [0, 2, 1], "n2 leads");
}

/// Starts three nodes whose leader n1 has appended 4 MiB, so a snapshot takes 128 ms, and then lets `seconds` pass. A
/// snapshot becomes due as soon as n2 acknowledges the log.
fn nearly_due(seconds: usize) -> Bench {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), every(2));
    bench.elect();
    bench.report_credit(8 << 20, false);
    bench.ask(set("k", &"x".repeat(4 << 20)));
    bench.persist();
    (0..seconds).for_each(|_| second(&mut bench));
    bench
}

/// Like [`nearly_due`], but n2 has acknowledged the log, so a snapshot is due.
fn due_after(seconds: usize) -> Bench {
    let mut bench = nearly_due(seconds);
    bench.acknowledge_everything(N2);
    bench
}

#[test]
fn the_leader_waits_for_as_long_as_its_followers_write() {
    let mut bench = due_after(2);
    // The leader waits 128 ms for each of its two followers.
    bench.ticks(24);
    assert_eq!(ordered(&bench), None);
    bench.ticks(2);
    assert_eq!(ordered(&bench), Some(2));
}

#[test]
fn no_replica_waits_so_long_that_the_next_snapshot_is_late() {
    let bench = due_after(0);
    assert_eq!(
        ordered(&bench),
        Some(2),
        "at this growth rate, the next snapshot is due in a quarter of a second"
    );
}

#[test]
fn a_snapshot_is_done_halfway_to_the_next_one() {
    let mut bench = nearly_due(2);
    bench.ask(set("l", &"x".repeat(1_400_000)));
    bench.persist();
    bench.acknowledge_everything(N2);
    // The next snapshot is due in 750 ms and this one takes up to 256 ms, so it waits only 119 ms instead of its turn.
    bench.ticks(10);
    assert_eq!(ordered(&bench), None);
    bench.ticks(3);
    assert_eq!(ordered(&bench), Some(2));
}

#[test]
fn a_snapshot_is_written_faster_than_the_log_grows() {
    let rate = |sets: usize| {
        let mut bench = alone_within(every(1_000));
        bench.report_credit(64 << 20, false);
        (0..sets).for_each(|_| write(&mut bench, &"x".repeat(4 << 20)));
        bench.ask(ClientRequest::Snapshot);
        bench.snapshot.as_ref().expect("a snapshot is ordered").bytes_per_second
    };
    assert_eq!(rate(1), 32 << 20);
    let grown = 4 * record(&"x".repeat(4 << 20));
    assert!((6 * grown..7 * grown).contains(&rate(4)), "{} of {grown}", rate(4));
}

#[test]
fn a_client_request_starts_a_delayed_snapshot_at_once() {
    let mut bench = due_after(2);
    assert_eq!(ordered(&bench), None);
    let token = bench.ask(ClientRequest::Snapshot);
    assert_eq!(ordered(&bench), Some(2));
    bench.written();
    assert!(matches!(bench.response_to(token), Some(Ok(_))));
}

#[test]
fn a_trigger_is_not_lost_while_a_snapshot_is_written() {
    let mut bench = alone_within(every(4));
    (0..2).for_each(|_| write(&mut bench, "v"));
    let first = bench.snapshot.take().expect("a snapshot is due");
    (0..9).for_each(|_| write(&mut bench, "v"));
    assert_eq!(ordered(&bench), None, "one at a time");
    bench.turn([Event::SnapshotWritten(Ok(info(first.header.last)))]);
    assert_eq!(ordered(&bench), Some(13), "at once, though nothing more is written");
}

#[test]
fn a_failed_snapshot_is_retried_after_a_pause() {
    let mut bench = alone_within(every(4));
    (0..2).for_each(|_| write(&mut bench, "v"));
    assert_eq!(ordered(&bench), Some(4));
    bench.unwritten();
    write(&mut bench, "v");
    bench.ticks(999);
    assert_eq!(ordered(&bench), None, "10 seconds");
    bench.ticks(1);
    assert_eq!(ordered(&bench), Some(5), "though nothing more is written");
    bench.written();
    (0..3).for_each(|_| write(&mut bench, "v"));
    assert_eq!(ordered(&bench), None, "entries in a snapshot are not counted again");
}

#[test]
fn a_client_is_answered_once_its_snapshot_is_written() {
    let mut bench = alone_within(every(1_000_000));
    let first = bench.ask(ClientRequest::Snapshot);
    assert_eq!(ordered(&bench), Some(2));
    write(&mut bench, "v");
    let second = bench.ask(ClientRequest::Snapshot);
    let third = bench.ask(ClientRequest::Snapshot);
    let index = |bench: &Bench, token| match bench.response_to(token) {
        Some(Ok(ClientResponse { body: ResponseBody::Snapshot(info), .. })) => info.last.index.get(),
        other => panic!("{other:?}"),
    };
    bench.written();
    assert_eq!(index(&bench, first), 2);
    assert_eq!(bench.response_to(second), None, "the first snapshot does not cover the later write");
    assert_eq!(ordered(&bench), Some(3), "the next one follows at once");
    bench.written();
    assert_eq!((index(&bench, second), index(&bench, third)), (3, 3));
    let fourth = bench.ask(ClientRequest::Snapshot);
    assert_eq!(index(&bench, fourth), 3, "the existing snapshot covers everything");
    assert_eq!((ordered(&bench), bench.node.unfinished()), (None, None));
}

#[test]
fn a_snapshot_request_fails_if_the_snapshot_cannot_be_written() {
    let mut bench = alone_within(every(1_000_000));
    let first = bench.ask(ClientRequest::Snapshot);
    let second = bench.ask(ClientRequest::Snapshot);
    bench.unwritten();
    let failed = RequestError::SnapshotFailed { reason: "the disk is full".to_owned() };
    assert_eq!((bench.error(first), bench.error(second)), (Some(&failed), Some(&failed)));
    let third = bench.ask(ClientRequest::Snapshot);
    assert_eq!(ordered(&bench), Some(2), "a client need not wait for the end of the pause");
    bench.written();
    assert!(matches!(bench.response_to(third), Some(Ok(_))));
}

#[test]
fn a_snapshot_request_fails_if_nothing_was_applied() {
    let mut bench = three_nodes();
    let token = bench.ask(ClientRequest::Snapshot);
    assert_eq!(bench.error(token), Some(&RequestError::NothingApplied));
    assert_eq!(bench.node.unfinished(), None);
}

#[test]
fn a_shutdown_answers_pending_snapshot_requests() {
    let mut bench = alone_within(every(1_000_000));
    let token = bench.ask(ClientRequest::Snapshot);
    bench.client_responses = bench.node.shut_down().client_responses;
    assert!(matches!(bench.error(token), Some(RequestError::SnapshotFailed { .. })));
    bench.client_responses = bench.node.shut_down().client_responses;
    assert_eq!(bench.client_responses, [], "the request is answered once");
}

#[test]
fn the_log_is_compacted_to_the_older_of_two_snapshots() {
    let mut bench = alone_within(every(1_000_000));
    disable_history(&mut bench);
    (0..2).for_each(|_| write(&mut bench, "v"));
    bench.ask(ClientRequest::Snapshot);
    bench.written();
    bench.ticks(100);
    assert_eq!((bench.compact, first_index(&bench)), (None, 1), "the newest snapshot may be unreadable");
    (0..2).for_each(|_| write(&mut bench, "v"));
    bench.ask(ClientRequest::Snapshot);
    bench.written();
    assert_eq!((bench.compact, first_index(&bench)), (Some(LogIndex::new(5)), 6));
    assert_eq!(bench.retained_snapshots, Some(vec![LogIndex::new(7), LogIndex::new(5)]));
    write(&mut bench, "v");
    bench.ask(ClientRequest::Snapshot);
    bench.written();
    assert_eq!(bench.retained_snapshots, Some(vec![LogIndex::new(8), LogIndex::new(7)]), "two are kept");
    assert_eq!(bench.compact, Some(LogIndex::new(7)));
}

#[test]
fn a_compaction_leaves_a_tail_for_slow_peers() {
    let mut bench = with_files(&[N1, N2, N3], &[60, 50], (0, 60), 60);
    bench.turn([]);
    let state_bytes = bench.node.store().size_bytes();
    let tail = state_bytes / 5;
    let through = bench.compact.expect("startup compacts the log of the previous run").get();
    let bytes = |from: u64| (from + 1..=50).map(|index| nth(index).payload.len() as u64).sum::<u64>();
    assert!(bytes(through) <= tail, "{through}: the tail is at most a fifth of {state_bytes} bytes");
    assert!(bytes(through - 1) > tail, "{through}: and no less");
    assert_eq!(bench.node.raft().first_index(), LogIndex::new(through + 1));
}

#[test]
fn the_tail_is_shorter_by_what_the_log_grew_while_the_snapshot_was_written() {
    let set_all = |bench: &mut Bench, keys: std::ops::Range<u32>| {
        for key in keys {
            bench.ask(set(&format!("key{key:03}"), "a value"));
            bench.persist();
        }
    };
    // Returns how many entries covered by the older snapshot remain in the log.
    let kept = |grown: u32| {
        let mut bench = alone_within(every(1_000_000));
        disable_history(&mut bench);
        set_all(&mut bench, 0..100);
        bench.ask(ClientRequest::Snapshot);
        let older = bench.written().header.last.index.get();
        set_all(&mut bench, 0..50);
        bench.ask(ClientRequest::Snapshot);
        set_all(&mut bench, 0..grown);
        bench.written();
        older + 1 - first_index(&bench)
    };
    let tail = kept(0);
    assert!(tail > 5, "a tail of {tail} entries");
    assert_eq!(kept(5), tail - 5);
    assert_eq!(kept(100), 0);
}

#[test]
fn entries_covered_by_an_installed_snapshot_are_compacted_only_when_durable() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), (1..=6).map(nth).collect(), 0));
    bench.retained_snapshots = None;
    for index in [3, 5] {
        let received = Some(bench.node.memberships.latest().clone());
        bench.peer(N2, install(N2, 1, id(index), received));
    }
    bench.turn([Event::SnapshotLoaded {
        id: info(id(5)).id,
        store: Ok(Box::new(without_history(&store_at(5)))),
    }]);
    bench.ticks(200);
    assert_eq!(
        (bench.compact, bench.retained_snapshots.take()),
        (None, None),
        "nothing of the log is durable"
    );
    bench.persist();
    assert_eq!(bench.retained_snapshots, Some(vec![LogIndex::new(5), LogIndex::new(3)]));
    bench.ticks(100);
    assert_eq!(bench.compact, Some(LogIndex::new(3)));
}

#[test]
fn an_abandoned_transfer_releases_no_entries_that_another_one_needs() {
    let mut entries: Vec<Entry> = (1..=20).map(nth).collect();
    entries.iter_mut().skip(10).for_each(|entry| entry.payload = Bytes::new());
    let mut recovered = recovered(1, &entries);
    recovered.entries.iter_mut().skip(10).for_each(|meta| meta.size_bytes = 1 << 27);
    recovered.committed = LogIndex::new(20);
    let members = [N1, N2, N3].map(|id| Member { id, name: "n".to_owned(), peer_urls: Vec::new() });
    let files = vec![info(id(20)), info(id(10))];
    let state = StartState {
        outline: Default::default(),
        incidents: Incidents::default(),
        store: without_history(&store_at(20)),
        membership: Membership::first(&members),
        files,
    };
    let mut bench = Bench::started(state, recovered, default_config());
    bench.node.snapshots.start_transfer(N3, info(id(5)), view!(bench.node));
    bench.node.snapshots.start_transfer(N2, info(id(15)), view!(bench.node));
    bench.ticks(100);
    let tail = bench.compact.expect("10 entries of 128 MiB are more than n3 may hold");
    assert!(tail <= LogIndex::new(10));
    for index in [18, 20] {
        bench.node.snapshots.installed(info(id(index)), view!(bench.node));
    }
    bench.ticks(100);
    assert_eq!(bench.compact, Some(LogIndex::new(15)), "the entries for n2 are held");
}

#[test]
fn the_commit_index_is_reported_to_the_log_once_per_tick() {
    let mut bench = alone();
    bench.ticks(1);
    assert_eq!(bench.committed.take(), Some(LogIndex::new(2)));
    write(&mut bench, "v");
    assert_eq!(bench.committed, None, "not for each entry");
    bench.ticks(1);
    assert_eq!(bench.committed.take(), Some(LogIndex::new(3)));
    bench.ticks(10);
    assert_eq!(bench.committed, None);

    let mut bench = with_files(&[N1, N2, N3], &[4], (0, 8), 6);
    bench.ticks(10);
    assert_eq!(bench.committed, None, "the log already recorded this commit index");
}

#[test]
fn the_history_delays_a_snapshot_only_under_heavy_load_also_after_a_restart() {
    const START_MS: u64 = 1_798_761_600_000;
    let at = |index: u64, time_ms| entry(1, index, lograft_kv::with_time(&nth(index).payload, time_ms));
    for (entry_ms, is_due) in [(0, false), (1, true)] {
        let mut store = store_at(99);
        store.apply(LogIndex::new(100), &at(100, START_MS).payload).unwrap();
        let members = [N1, N2, N3];
        let state =
            StartState { store, files: vec![info(id(100))], ..StartState::empty(&configured(&members)) };
        let log = RecoveredLog { log_start: id(100), committed: LogIndex::new(100), ..recovered(1, &[]) };
        let mut config = every(1);
        config.tuning.min_snapshot_bytes = 4 << 10;
        let mut bench = Bench::started(state, log, config);

        let entries = (101..=300).map(|index| at(index, START_MS + (index - 100) * entry_ms)).collect();
        bench.peer(N2, append(N2, 1, (1, 100), entries, 300));
        bench.persist();
        bench.ticks(100);
        assert_eq!(bench.node.applied(), LogIndex::new(300));
        assert_eq!(ordered(&bench).is_some(), is_due, "with an entry every {entry_ms} ms");

        bench.ask(ClientRequest::Snapshot);
        let priority = bench.snapshot.as_ref().expect("an order").priority;
        assert_eq!(priority, if is_due { Priority::Space } else { Priority::Speed });
    }
}
