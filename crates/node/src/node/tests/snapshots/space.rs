//! Tests of a node whose own disk, or whose followers' disks, are nearly full.

use lograft_kv::{AccessChange, Command, Op, Txn, UserRef};

use super::*;
use crate::WriteBlocker;

fn delete(key: &str) -> Command {
    Command::Delete { key: Bytes::copy_from_slice(key.as_bytes()), if_mod_revision: None }
}

#[test]
fn low_disk_space_rejects_writes_until_space_is_freed() {
    let mut bench = alone();
    write(&mut bench, "v");
    // Space for the next snapshot and two 1 MiB segments.
    let needed = bench.node.store().size_bytes() / 50 * 51 + (64 << 10) + (2 << 20);
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: needed - 1 }]);
    let refused = bench.ask(set("k", "w"));
    assert_eq!(bench.error(refused), Some(&RequestError::DiskFull { node: "n1".to_owned() }));
    assert_eq!(bench.node.status().write_blockers, [WriteBlocker::DiskFull]);
    for consistency in [Consistency::Serializable, Consistency::Linearizable] {
        let read = bench.ask(get("k", consistency));
        assert!(matches!(bench.response_to(read), Some(Ok(_))), "reads continue");
    }
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: needed }]);
    assert_eq!(bench.node.status().write_blockers, []);
    let token = bench.ask(set("k", "w"));
    bench.persist();
    assert!(bench.applied(token).is_some());
}

#[test]
fn the_space_of_a_snapshot_being_written_is_not_counted_twice() {
    let mut bench = alone();
    bench.report_credit(8 << 20, false);
    write(&mut bench, &"x".repeat(1 << 20));
    let free_bytes = (2 << 20) + (512 << 10);
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes }]);
    assert!(bench.node.status().disk_full);
    bench.ask(ClientRequest::Snapshot);
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes }]);
    assert!(bench.node.status().disk_full, "none of the snapshot is written yet");
    let unfinished_bytes = 768 << 10;
    let free_bytes = free_bytes - (64 << 10);
    bench.turn([Event::Space { unfinished_bytes, free_bytes }]);
    assert!(!bench.node.status().disk_full);
}

#[test]
fn deletes_are_accepted_while_the_disk_is_nearly_full() {
    let mut bench = alone();
    write(&mut bench, "x");
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 }]);
    let refused = bench.ask(set("k", "w"));
    assert!(matches!(bench.error(refused), Some(RequestError::DiskFull { .. })));
    let deleted = bench.ask(ClientRequest::Write(delete("k")));
    bench.persist();
    assert!(bench.applied(deleted).is_some());
    let removal = lograft_kv::AccessChange::RemoveUser { name: "eve".to_owned() };
    assert!(lograft_kv::Command::Access(removal).only_deletes(), "removing a user also counts as a delete");
}

#[test]
fn a_leader_does_not_fill_up_the_disks_of_its_followers() {
    let mut bench = three_nodes();
    bench.elect();
    bench.full_peers = vec![N2, N3];
    second(&mut bench);
    bench.acknowledge_heartbeat(N3);
    let refused = bench.ask(set("k", "w"));
    assert_eq!(bench.error(refused), Some(&RequestError::DiskFull { node: "n2,n3".to_owned() }));
    let deleted = bench.ask(ClientRequest::Write(delete("k")));
    assert_eq!(bench.error(deleted), None, "a delete frees space");
    bench.full_peers = vec![N2];
    bench.acknowledge_heartbeat(N3);
    let taken = bench.ask(set("k", "w"));
    assert_eq!(bench.error(taken), None, "two of three have space");
}

#[test]
fn a_disk_that_is_nearly_full_keeps_one_snapshot_and_the_log_after_it() {
    let mut bench = with_files(&[N1], &[6, 4], (4, 8), 8);
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 }]);
    assert_eq!(bench.retained_snapshots.take(), Some(vec![LogIndex::new(6)]));
    assert_eq!(bench.compact.take(), Some(LogIndex::new(6)));
}

#[test]
fn spare_files_are_dropped_before_any_write_is_refused() {
    for has_helped in [true, false] {
        let mut bench = with_files(&[N1], &[6, 4], (4, 8), 8);
        let needed = bench.node.store().size_bytes() / 50 * 51 + (64 << 10) + (2 << 20);
        bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: needed - 1 }]);
        assert!(!bench.node.status().disk_full);
        assert_eq!(bench.retained_snapshots.take(), Some(vec![LogIndex::new(6)]));
        assert_eq!(bench.compact.take(), Some(LogIndex::new(6)));

        let free_bytes = if has_helped { needed } else { needed - 1 };
        bench.turn([Event::Space { unfinished_bytes: 0, free_bytes }]);
        assert_eq!(bench.node.status().disk_full, !has_helped);
    }
}

#[test]
fn writes_go_on_while_a_snapshot_that_fits_is_about_to_free_its_predecessor() {
    for (missing_bytes, is_refused) in [(1, false), ((1 << 20) + 1, true)] {
        let mut bench = alone();
        write(&mut bench, "v");
        bench.ask(ClientRequest::Snapshot);
        let last = bench.node.raft.last();
        bench.turn([Event::SnapshotWritten(Ok(SnapshotInfo { size_bytes: 4 << 20, ..info(last) }))]);
        write(&mut bench, "w");
        bench.ask(ClientRequest::Snapshot);
        let needed = bench.node.store().size_bytes() / 50 * 51 + (64 << 10) + (2 << 20);
        for _ in 0..3 {
            bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: needed - missing_bytes }]);
        }
        assert_eq!(bench.node.status().disk_full, is_refused);
    }
}

#[test]
fn a_measurement_from_before_a_snapshot_was_deleted_refuses_no_write() {
    let mut bench = alone();
    for _ in 0..3 {
        write(&mut bench, "v");
        bench.ask(ClientRequest::Snapshot);
        let last = bench.node.raft.last();
        bench.turn([Event::SnapshotWritten(Ok(SnapshotInfo { size_bytes: 1 << 20, ..info(last) }))]);
    }
    // The older of the two remaining snapshots is too small to make up for this.
    for is_refused in [false, true] {
        bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 512 << 10 }]);
        assert_eq!(bench.node.status().disk_full, is_refused);
    }
}

#[test]
fn the_history_gives_way_to_lasting_writes_that_will_fill_the_disk_but_not_to_a_burst() {
    let value = "x".repeat(1 << 20);
    for (measurements, free_mib, evicts) in [(2, 12, false), (3, 12, true), (3, 1000, false)] {
        let mut bench = alone();
        bench.report_credit(64 << 20, false);
        (0..6).for_each(|_| write(&mut bench, &value));
        let floor = bench.node.store().history_status().floor;
        for _ in 0..measurements {
            bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: free_mib << 20 }]);
            bench.persist();
        }
        assert!(!bench.node.status().disk_full);
        assert_eq!(bench.node.store().history_status().floor > floor, evicts, "{measurements}, {free_mib}");
    }
}

fn by(user: &str, command: Command) -> Command {
    Command::Authenticated(UserRef::User(user.to_owned()), Box::new(command))
}

/// A leader with the keys 0 to 999 and a nearly full disk. The users ann and eve may write, and root is the operator.
fn nearly_full(auth: AccessChange) -> Bench {
    let mut bench = alone();
    bench.ask(ClientRequest::Write(Command::Upgrade { feature_level: lograft_types::level::CURRENT }));
    for key in 0..1000 {
        bench.ask(set(&key.to_string(), "v"));
        bench.persist();
    }
    let role = lograft_kv::Role { operator: false, ..lograft_kv::Role::root() };
    let mut changes = vec![AccessChange::SetRole { name: "app".to_owned(), role }];
    for (name, role) in [("root", "root"), ("ann", "app"), ("eve", "app")] {
        changes.push(AccessChange::SetUser { name: name.to_owned(), roles: [role.to_owned()].into() });
    }
    changes.push(auth);
    assert_eq!(accepted(&mut bench, changes.into_iter().map(Command::Access)), 5);
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 1 }]);
    bench
}

/// Sends all commands before any is applied. Returns how many are not rejected.
fn accepted(bench: &mut Bench, commands: impl IntoIterator<Item = Command>) -> usize {
    let tokens: Vec<_> =
        commands.into_iter().map(|command| bench.ask(ClientRequest::Write(command))).collect();
    bench.persist();
    tokens.into_iter().filter(|token| !matches!(bench.response_to(*token), Some(Err(_)))).count()
}

#[test]
fn a_full_disk_takes_few_writes_that_free_nothing_and_still_takes_the_deletes_of_operators() {
    let missing = "x".repeat(3000);
    let padded = Op::Delete { key: missing.clone().into(), prev_kv: false };
    for useless in [
        delete(&missing),
        Command::Delete { key: "1".into(), if_mod_revision: Some(Revision::new(1)) },
        Command::Txn(Txn { success: vec![padded], ..Txn::default() }),
        Command::Revoke { lease: lograft_types::LeaseId::new(7), granted: None },
        Command::Compact { revision: Revision::new(1 << 40), purge: false },
    ] {
        for auth in [AccessChange::Enable, AccessChange::Disable] {
            let mut bench = nearly_full(auth);
            let count = accepted(&mut bench, vec![by("eve", useless.clone()); 8000]);
            assert!((1..8000).contains(&count), "{count} of {useless:?}");
            assert_eq!(accepted(&mut bench, (1..1000).map(|key| by("root", delete(&key.to_string())))), 999);
        }
    }
}

#[test]
fn the_end_of_a_full_log_is_for_operators() {
    let mut bench = nearly_full(AccessChange::Enable);
    bench.report_credit(32 << 10, true);
    assert_eq!(accepted(&mut bench, [by("eve", delete("0")), by("root", delete("missing"))]), 0);
    let login = lograft_kv::Login { user: "root".to_owned(), expires_s: 2 };
    let remedies = [
        Command::Access(AccessChange::Login { sha256: "ab".to_owned(), login, now_s: 1, epoch: 0 }),
        delete("0"),
        Command::Access(AccessChange::RemoveUser { name: "eve".to_owned() }),
    ];
    assert_eq!(accepted(&mut bench, remedies.map(|command| by("root", command))), 3);
}
