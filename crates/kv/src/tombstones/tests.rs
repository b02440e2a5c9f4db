//! Tests of when tombstones are recorded and compacted.

use bytes::Bytes;
use lograft_types::LogIndex;

use super::*;
use crate::{Command, Op, Store, Txn};

fn apply(store: &mut Store, command: &Command) {
    store.apply_command(LogIndex::new(store.applied().get() + 1), command);
}

/// Returns a store whose history keeps no tombstone alive.
fn without_history() -> Store {
    let mut store = Store::new();
    apply(&mut store, &Command::LimitHistory { limit_bytes: 1 });
    store
}

fn set(store: &mut Store, key: &str) {
    let key = Bytes::copy_from_slice(key.as_bytes());
    apply(store, &Command::Set { key, value: Bytes::new(), if_mod_revision: None });
}

fn delete(store: &mut Store, key: &str) {
    apply(store, &Command::Delete { key: Bytes::copy_from_slice(key.as_bytes()), if_mod_revision: None });
}

fn tombstones(store: &Store) -> Vec<(&str, u64)> {
    let all = store.tombstones().range_from(Bound::Unbounded);
    all.map(|(key, revision)| (str::from_utf8(key).unwrap(), revision.get())).collect()
}

#[test]
fn a_tombstone_is_kept_until_the_key_exists_again() {
    let mut store = Store::new();
    for key in ["a", "b", "c"] {
        set(&mut store, key);
    }
    set(&mut store, "a");
    delete(&mut store, "c");
    delete(&mut store, "c");
    delete(&mut store, "b");
    assert_eq!(tombstones(&store), [("b", 7), ("c", 6)]);
    set(&mut store, "c");
    assert_eq!((tombstones(&store), store.compacted_through()), (vec![("b", 7)], Revision::new(0)));
}

#[test]
fn compacting_many_tombstones_or_much_history_is_long_work() {
    let mut store = Store::new();
    (0..6000).for_each(|number| set(&mut store, &format!("{number:06}")));
    let success = vec![Op::DeleteRange { range: KeyRange::default(), prev_kv: false }];
    apply(&mut store, &Command::Txn(Txn { success, ..Txn::default() }));
    let compact = Command::CompactTombstones { through: store.revision() };
    assert!(!store.is_long(&compact, 5000), "the history still needs the tombstones");
    let limit = Command::LimitHistory { limit_bytes: 1 };
    for command in [&limit, &Command::Compact { revision: store.revision(), purge: false }] {
        assert!(store.is_long(command, 5000), "{command:?}");
    }
    apply(&mut store, &limit);
    assert!(store.is_long(&compact, 5000));
}

#[test]
fn an_entry_compacts_old_tombstones() {
    let mut store = without_history();
    for key in ["a", "b", "c"] {
        set(&mut store, key);
    }
    for key in ["c", "b", "a"] {
        delete(&mut store, key);
    }
    let compact = |store: &mut Store, through| {
        let before = store.revision();
        apply(store, &Command::CompactTombstones { through: Revision::new(through) });
        assert_eq!(store.revision(), before, "compaction does not change the revision");
        (tombstones(store).len(), store.compacted_through().get())
    };
    assert_eq!(compact(&mut store, 5), (2, 5));
    assert_eq!(compact(&mut store, 3), (2, 5), "the compaction revision never decreases");
    assert_eq!(compact(&mut store, 99), (0, 7), "compaction stops at the current revision");
}

#[test]
fn the_oldest_tombstones_are_evicted_when_there_are_too_many() {
    let mut store = without_history();
    let keys: Vec<String> = (0..=MAX_TOMBSTONES).map(|number| format!("k{number:06}")).collect();
    keys.iter().for_each(|key| set(&mut store, key));
    let first = store.revision().next();
    delete(&mut store, &keys[0]);
    delete(&mut store, &keys[1]);
    // Delete all remaining keys but one in a single revision.
    let range = KeyRange { start: keys[2].clone().into(), end: Some(keys[MAX_TOMBSTONES].clone().into()) };
    let success = vec![Op::DeleteRange { range, prev_kv: false }];
    apply(&mut store, &Command::Txn(Txn { success, ..Txn::default() }));
    assert_eq!(store.tombstones().len(), MAX_TOMBSTONES);
    delete(&mut store, &keys[MAX_TOMBSTONES]);
    assert_eq!((store.tombstones().len(), store.compacted_through()), (MAX_TOMBSTONES, first));
    assert_eq!(store.recompute_hash(), store.state_hash());
}

#[test]
fn long_keys_count_by_their_bytes() {
    let mut store = without_history();
    let keys = ["a", "b", "c"].map(|key| key.repeat(MAX_TOMBSTONES_BYTES / 2));
    keys.iter().for_each(|key| set(&mut store, key));
    keys.iter().for_each(|key| delete(&mut store, key));
    assert_eq!((store.tombstones().len(), store.compacted_through()), (2, Revision::new(5)));
}

#[test]
fn a_command_that_evicts_no_tombstone_is_not_long_work() {
    let mut store = without_history();
    (0..6000).for_each(|number| set(&mut store, &format!("{number:01250}")));
    let only = |operation| Command::Txn(Txn { success: vec![operation], ..Txn::default() });
    apply(&mut store, &only(Op::DeleteRange { range: KeyRange::default(), prev_kv: false }));
    let delete = Command::Delete { key: "x".into(), if_mod_revision: None };
    for command in
        [Command::Checkpoint(crate::Checkpoint::default()), only(Op::Get { key: "x".into() }), delete]
    {
        assert!(!store.is_long(&command, 5000), "{command:?}");
    }
}
