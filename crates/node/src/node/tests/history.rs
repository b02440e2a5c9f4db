//! Tests of the time that a leader writes into the log, and of how the history delays snapshots.

use lograft_kv::{Attachment, Command, MIN_OLD_HISTORY_BYTES, Op, RECENT_HISTORY_MS, Txn, with_time};
use lograft_types::LeaseId;

use super::*;
use crate::config::settings::AutoCompaction;

/// Returns the payloads of all commands that the node has appended.
fn commands(bench: &Bench) -> Vec<Bytes> {
    let entries = bench.writes.iter().flat_map(|write| &write.entries);
    entries.filter(|entry| entry.kind == EntryKind::Normal).map(|entry| entry.payload.clone()).collect()
}

fn write(bench: &mut Bench, request: ClientRequest) {
    bench.ask(request);
    bench.persist();
}

#[test]
fn the_leader_adds_its_time_to_the_first_entry_of_a_batch() {
    let mut bench = alone();
    bench.node.set_wall_clock(1000);
    let batch = ["a", "b"].map(|key| Event::Client {
        token: bench.token(),
        tenant: TenantId(0),
        request: set(key, "v"),
        timeout_ms: 5000,
    });
    bench.turn(batch);
    bench.persist();
    write(&mut bench, set("same time", "v"));
    bench.node.set_wall_clock(1001);
    write(&mut bench, set("later", "v"));
    assert_eq!(
        commands(&bench),
        [
            with_time(&payload("a", "v"), 1000),
            payload("b", "v"),
            payload("same time", "v"),
            with_time(&payload("later", "v"), 1001)
        ]
    );
    assert_eq!(bench.node.store().revision_before(1001), Ok(Revision::new(4)));
}

#[test]
fn a_follower_records_the_time_of_the_leader() {
    let mut bench = three_nodes();
    bench.node.set_wall_clock(9000);
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry(1, 1, with_time(&payload("k", "v"), 1000))], 1));
    bench.persist();
    assert_eq!(bench.node.store().time_ms(), 1000);
}

#[test]
fn the_keys_of_an_expired_lease_are_deleted_at_the_time_of_the_expiry() {
    let mut bench = alone();
    let lease = LeaseId::new(7);
    bench.ticks(1);
    write(&mut bench, ClientRequest::Write(Command::Grant { lease, ttl_ms: 2000, label: None }));
    let attach = Op::Set {
        key: "k".into(),
        value: Some("v".into()),
        lease: Attachment::To(lease),
        value_type: None,
        prev_kv: false,
    };
    write(&mut bench, ClientRequest::Write(Command::Txn(Txn { success: vec![attach], ..Txn::default() })));
    let mut now_ms = 0;
    while !bench.node.store().is_empty() {
        now_ms += 10;
        assert!(now_ms < 10_000, "the lease did not expire");
        bench.node.set_wall_clock(now_ms);
        bench.ticks(1);
        bench.persist();
    }
    let before = |time_ms| bench.node.store().revision_before(time_ms).map(Revision::get);
    assert_eq!([before(now_ms), before(now_ms + 1)], [Ok(2), Ok(3)]);
}

#[test]
fn snapshots_get_rarer_as_the_history_grows_but_the_log_stays_bounded() {
    // Returns the number of Sets between snapshots. Each Set takes about 1 KB of the log.
    let intervals = |limit_bytes| {
        let mut config = every(1);
        config.tuning.min_snapshot_bytes = 10_000;
        let mut bench = alone_within(config);
        write(&mut bench, ClientRequest::Write(Command::LimitHistory { limit_bytes }));
        let interval = |_| {
            let is_due = |_: &u32| {
                write(&mut bench, set("k", &"x".repeat(920)));
                bench.snapshot.is_some()
            };
            let sets = (1..1000).find(is_due).expect("a snapshot is due");
            bench.written();
            sets
        };
        [(); 4].map(interval)
    };
    assert_eq!(intervals(1), [10; 4]);
    let with_history = intervals(0);
    assert!(matches!(with_history, [10, 45..=50, 100, 100]), "{with_history:?}");
}

/// Returns a leader whose history has `count` values of 1 MiB.
fn with_large_history(count: usize) -> Bench {
    let mut bench = alone();
    bench.report_credit(8 << 20, false);
    bench.node.set_wall_clock(1000);
    write(&mut bench, set("k", &"x".repeat(1 << 20)));
    let touch =
        Op::Set { key: "k".into(), value: None, lease: Attachment::None, value_type: None, prev_kv: false };
    for _ in 0..count {
        write(
            &mut bench,
            ClientRequest::Write(Command::Txn(Txn { success: vec![touch.clone()], ..Txn::default() })),
        );
    }
    bench
}

#[test]
fn recent_history_is_evicted_before_it_fills_the_disk() {
    let mut bench = with_large_history(160);
    let sizes_mib = [300, 200, 200, 100, 0].map(|free_mib| {
        bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: free_mib << 20 }]);
        bench.persist();
        bench.node.store().history_status().size_bytes >> 20
    });
    assert_eq!(sizes_mib, [160, 80, 80, 40, 40]);
}

#[test]
fn an_idle_leader_proposes_an_entry_only_when_history_has_become_old() {
    let mut bench = with_large_history(40);
    write(
        &mut bench,
        ClientRequest::Write(Command::Upgrade { feature_level: lograft_types::level::WRITABLE }),
    );
    // Returns the number of proposed entries, and whether the history is within the limit for old revisions.
    let mut idle_at = |time_ms| {
        let before = commands(&bench).len();
        bench.node.set_wall_clock(time_ms);
        for _ in 0..20 {
            bench.ticks(2);
            bench.persist();
        }
        (
            commands(&bench).len() - before,
            bench.node.store().history_status().size_bytes <= MIN_OLD_HISTORY_BYTES,
        )
    };
    assert_eq!(idle_at(1000 + RECENT_HISTORY_MS), (0, false));
    assert_eq!(idle_at(1001 + RECENT_HISTORY_MS), (1, true));
    assert_eq!(idle_at(100 * RECENT_HISTORY_MS), (0, true));
}

#[test]
fn the_first_automatic_compaction_waits_for_the_replay() {
    let stored: Vec<_> = (1..=9).map(|index| entry(1, index, payload("k", "v"))).collect();
    let mut config = default_config();
    config.settings.auto_compaction = Some(AutoCompaction::Revisions(2));
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(1, &stored), config);
    bench.elect();
    assert!(bench.node.raft().takes_changes() && bench.node.applied() == LogIndex::ZERO);

    bench.turn([Event::Loaded { entries: Ok(stored) }]);
    bench.ticks(1);
    let compact = Command::Compact { revision: Revision::new(8), purge: false };
    assert!(
        commands(&bench).iter().any(|payload| Command::decode(payload).is_ok_and(|found| found == compact))
    );
}
