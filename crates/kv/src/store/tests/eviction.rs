//! Tests that heavy writers do not evict the history of a quiet key. All use the default limit, unless they set one.

use super::*;
use crate::{
    Attachment, ChangePosition, Compacted, EventFilter, MAX_TOMBSTONES, MIN_DEFAULT_HISTORY_BYTES, Op,
    Position, StoreBlock, Txn, Watcher,
};

const KIB: usize = 1 << 10;

/// Returns a store in which the key `quiet` has the value `old` at revision 2, and another one since revision 3.
fn with_quiet_key(old: &str) -> Store {
    let mut store = Store::new();
    store.run(&set("quiet", old));
    store.run(&set("quiet", "new"));
    store
}

fn assert_quiet_key_survived(store: &Store, old: &str) {
    let status = store.history_status();
    assert!(status.size_bytes <= status.limit_bytes, "{status:?}");
    assert_eq!(store.oldest_revision(&KeyRange::only(&bytes("quiet"))), Revision::EMPTY_STORE);
    assert_eq!(store.get_at(b"quiet", Revision::new(2)), Ok(Some(versioned(old, 2, 2, 1).into())));
}

fn delete_prefix(store: &mut Store, prefix: &str) {
    let success = vec![Op::DeleteRange { range: KeyRange::prefix(&bytes(prefix)), prev_kv: false }];
    assert!(store.run(&Command::Txn(Txn { success, ..Txn::default() })).effect.is_change());
}

/// Sets keys to a value, in transactions of `txn_keys` keys.
fn set_all(store: &mut Store, keys: impl Iterator<Item = String>, value: &str, txn_keys: usize) {
    let set = |key: String| Op::Set {
        key: key.into(),
        value: Some(bytes(value)),
        lease: Attachment::None,
        prev_kv: false,
    };
    for ops in keys.map(set).collect::<Vec<_>>().chunks(txn_keys) {
        let txn = Command::Txn(Txn { success: ops.to_vec(), ..Txn::default() });
        store.apply_command(store.applied().next(), &txn);
    }
}

/// Creates 128 keys in one transaction.
fn import(store: &mut Store, part: usize) {
    set_all(store, (0..128).map(|number| format!("import/{part:010}/{number:010}")), "value", 128);
}

#[test]
fn a_flood_of_large_values_evicts_only_its_own_oldest_values() {
    let (mut store, large) = (with_quiet_key("old"), "x".repeat(100 * KIB));
    for number in 0..600 {
        store.run(&set(&format!("large/{}", number % 100), &large));
    }
    assert_quiet_key_survived(&store, "old");
    assert_eq!(store.get_at(b"large/0", Revision::new(4)), Err(Compacted));
    assert!(store.get_at(b"large/0", Revision::new(404)).is_ok_and(|found| found.is_some()));
    assert_eq!(store.state_hash(), store.recompute_hash());
}

#[test]
fn a_busy_key_does_not_evict_a_quiet_value_of_the_same_size() {
    let value = "x".repeat(2 * KIB);
    let mut store = with_quiet_key(&value);
    store.run(&Command::LimitHistory { limit_bytes: 1 << 20 });
    for _ in 0..3000 {
        store.run(&set("busy", &value));
    }
    assert_quiet_key_survived(&store, &value);
    assert_eq!(store.get_at(b"busy", Revision::new(100)), Err(Compacted));
}

#[test]
fn a_bulk_delete_of_100_mb_keeps_its_records_and_evicts_nothing_else() {
    let (mut store, large) = (with_quiet_key("old"), "x".repeat(100_000));
    for number in 0..1000 {
        store.run(&set(&format!("bulk/{number}"), &large));
    }
    let before = store.revision();
    delete_prefix(&mut store, "bulk/");
    assert_quiet_key_survived(&store, "old");
    assert_eq!(store.get_at(b"bulk/7", before), Err(Compacted));
    let diff = store.diff(&KeyRange::default(), before, store.revision()).unwrap();
    assert_eq!(diff.filter(|diff| diff.as_ref().unwrap().lacks_value()).count(), 1000);
}

#[test]
fn a_bulk_import_of_128_000_keys_evicts_nothing() {
    let mut store = with_quiet_key("old");
    (0..1000).for_each(|part| import(&mut store, part));
    assert_quiet_key_survived(&store, "old");
}

#[test]
fn transactions_of_many_small_values_do_not_evict_a_quiet_value_of_their_total_size() {
    let (old, value) = ("x".repeat(100_000), "y".repeat(1000));
    let mut store = with_quiet_key(&old);
    for _ in 0..45 {
        set_all(&mut store, (0..768).map(|number| format!("batch/{number}")), &value, 128);
    }
    assert_quiet_key_survived(&store, &old);
    assert_eq!(store.get_at(b"batch/0", Revision::new(4)), Err(Compacted));
}

#[test]
fn importing_and_deleting_100_000_small_keys_drops_only_their_values() {
    for txn_keys in [1, 128] {
        let mut store = with_quiet_key("old");
        set_all(&mut store, (0..100_000).map(|number| format!("bulk/{number:05}")), "0123456789", txn_keys);
        let before = store.revision();
        delete_prefix(&mut store, "bulk/");
        assert_quiet_key_survived(&store, "old");
        assert_eq!(store.get_at(b"bulk/00007", before), Err(Compacted));
    }
}

#[test]
fn records_keep_half_of_the_limit_when_12_classes_are_full() {
    // The memory charged for a record, and for a value in addition to its length.
    const OVERHEAD_BYTES: usize = 112;
    const LIMIT_BYTES: usize = 4096 * KIB;
    let mut store = Store::new();
    store.run(&Command::LimitHistory { limit_bytes: LIMIT_BYTES as u64 });
    // Quiet keys, busy keys and many keys: each fills exactly the share of four sizes.
    for (kind, key_count, earlier_versions) in [("quiet", 1, 0), ("busy", 1, 16), ("many", 8, 0)] {
        for size_bytes in [2 * KIB, 8 * KIB, 32 * KIB, 128 * KIB] {
            let value = "x".repeat(size_bytes / key_count - OVERHEAD_BYTES);
            for round in 0..LIMIT_BYTES / 16 / size_bytes {
                let keys = (0..key_count).map(|number| format!("{kind}/{size_bytes}/{round}/{number}"));
                for value in std::iter::repeat_n("", earlier_versions).chain([value.as_str(), ""]) {
                    set_all(&mut store, keys.clone(), value, key_count);
                }
            }
        }
    }
    let records = |store: &Store| store.changed_keys(Revision::EMPTY_STORE).map(Iterator::count);
    let (reserved, used) = (LIMIT_BYTES / 2 / OVERHEAD_BYTES, records(&store).unwrap());
    set_all(&mut store, (used..reserved).map(|number| format!("new/{number}")), "", 1);
    assert_eq!(records(&store), Some(reserved));
    assert!(store.history_status().size_bytes <= LIMIT_BYTES as u64);
    assert!(store.oldest_revision(&KeyRange::default()) > Revision::EMPTY_STORE, "values were dropped");
}

/// Sets a limit of 1 MiB, and runs a flood with far more records than that. Checks that the whole past of `app/limit`
/// and `app/mode` can still be read, also from a snapshot.
fn assert_flood_spares_quiet_keys(flood: impl FnOnce(&mut Store)) {
    let mut store = Store::new();
    store.run(&Command::LimitHistory { limit_bytes: 1 << 20 });
    for command in [set("app/limit", "10"), set("app/mode", "on"), set("app/limit", "20"), delete("app/mode")]
    {
        store.run(&command);
    }
    flood(&mut store);
    let (mut lines, mut out) = (store.lines(), Vec::new());
    while lines.next(&mut out) > 0 {}
    let blocks = [StoreBlock::parse(&out).unwrap()];
    let loaded = Store::assemble(blocks, store.applied(), store.revision()).unwrap();
    assert_eq!(
        (loaded.state_hash(), loaded.history_status()),
        (store.recompute_hash(), store.history_status())
    );
    for store in [store, loaded] {
        let status = store.history_status();
        assert!(status.floor > Revision::new(5) && status.size_bytes <= status.limit_bytes, "{status:?}");
        assert_eq!(store.get_at(b"app/limit", Revision::new(3)), Ok(Some(versioned("10", 2, 2, 1).into())));
        assert_eq!(store.get_at(b"app/mode", Revision::new(4)), Ok(Some(versioned("on", 3, 3, 1).into())));
        let quiet = KeyRange { start: bytes("app/l"), end: Some(bytes("app/n")) };
        let from = store.revision_before(0).unwrap();
        assert!(store.lists_changes_after(&quiet, from));
        let changes = store.changes(&quiet, from, ChangePosition { revision: store.revision(), op: 0 });
        assert!(changes.map(|change| change.unwrap().position.revision.get()).eq([5, 4, 3, 2]));
        assert!(!store.lists_changes_after(&KeyRange::default(), from), "the flood has lost records");
    }
}

#[test]
fn a_flood_of_small_changes_under_another_prefix_spares_quiet_keys() {
    for txn_keys in [1, 10, 128] {
        assert_flood_spares_quiet_keys(|store| {
            set_all(store, (0..30_000).map(|number| format!("/bulk/{number}")), "value", txn_keys);
            delete_prefix(store, "/bulk/");
        });
    }
}

#[test]
fn a_busy_key_or_a_bulk_change_under_the_same_prefix_spares_quiet_keys() {
    assert_flood_spares_quiet_keys(|store| set_all(store, (0..30_000).map(|_| "app/busy".to_owned()), "", 1));
    assert_flood_spares_quiet_keys(|store| {
        set_all(store, (0..30_000).map(|number| format!("app/{number}")), "value", 128);
    });
}

#[test]
fn large_values_under_the_same_prefix_spare_quiet_keys() {
    assert_flood_spares_quiet_keys(|store| {
        (0..3).for_each(|_| drop(store.run(&set("app/blob", &"x".repeat(30 * KIB)))));
        set_all(store, (0..30_000).map(|number| format!("bulk/{number}")), "", 1);
        set_all(store, (0..30_000).map(|_| "busy".to_owned()), "", 1);
    });
}

#[test]
fn a_compaction_purges_the_archive() {
    for (compacted, is_readable) in [(2, true), (3, false), (1000, false)] {
        let mut store = with_quiet_key("secret");
        store.run(&Command::LimitHistory { limit_bytes: 10_000 });
        set_all(&mut store, (0..1000).map(|number| format!("bulk/{number}")), "", 1);
        store.run(&Command::Compact { revision: Revision::new(compacted) });
        let (mut lines, mut out) = (store.lines(), Vec::new());
        while lines.next(&mut out) > 0 {}
        assert_eq!(String::from_utf8(out).unwrap().contains("secret"), is_readable, "{compacted}");
        assert_eq!(store.state_hash(), store.recompute_hash());
    }
}

#[test]
fn a_watch_does_not_skip_archived_changes() {
    let mut store = with_quiet_key("old");
    store.run(&Command::LimitHistory { limit_bytes: 10_000 });
    set_all(&mut store, (0..1000).map(|number| format!("bulk/{number}")), "", 1);
    let (range, start) = (KeyRange::only(&bytes("quiet")), Position::at(Revision::new(2)));
    let batch = Watcher::new(range, EventFilter::ALL, start).catch_up(&store, 1000).unwrap();
    assert!(batch.is_diff && batch.changes.iter().map(|change| change.revision.get()).eq([3]), "{batch:?}");
}

#[test]
fn the_default_limit_is_a_quarter_of_a_large_state() {
    let (mut store, large) = (Store::new(), "x".repeat(1 << 20));
    assert_eq!(store.history_status().limit_bytes, MIN_DEFAULT_HISTORY_BYTES);
    for number in 0..132 {
        store.run(&set(&number.to_string(), &large));
    }
    assert_eq!(store.history_status().limit_bytes >> 20, 33);
}

#[test]
fn tombstones_exceed_their_limit_while_the_history_needs_them() {
    let mut store = Store::new();
    store.run(&Command::LimitHistory { limit_bytes: 1 << 30 });
    let parts = MAX_TOMBSTONES / 128 + 1;
    (0..parts).for_each(|part| import(&mut store, part));
    let before = store.revision();
    (0..parts).for_each(|part| delete_prefix(&mut store, &format!("import/{part:010}/")));
    assert_eq!((store.tombstones.len(), store.compacted_through()), (parts * 128, Revision::new(0)));
    assert!(store.get_at(b"import/0000000000/0000000000", before).is_ok_and(|found| found.is_some()));
    store.run(&Command::LimitHistory { limit_bytes: 1 });
    assert!(store.tombstones.len() > MAX_TOMBSTONES, "one command evicts only a few tombstones");
    for _ in 0..128 {
        store.run(&delete("missing"));
    }
    assert_eq!((store.tombstones.len(), store.compacted_through()), (MAX_TOMBSTONES, before.next()));
}
