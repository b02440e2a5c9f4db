//! The oldest revision of a database that is taken over. A watch gets all its events, or ends as compacted.

use lograft_kv::{EventFilter, HistoryRead, KeyRange, Position, Watcher};

use super::*;

fn update(revision: i64) -> (&'static str, Record) {
    (
        "key",
        version(revision, "updated", |pair| {
            pair.create_revision = 2;
            pair.version = 3;
        }),
    )
}

fn deletion(revision: i64) -> (&'static str, Record) {
    let (position, record) = version(revision, "deleted", |_| {});
    ("key", ([&position[..], b"t"].concat(), record))
}

fn compaction(revision: i64) -> (&'static str, Record) {
    ("meta", ("finishedCompactRev".into(), version(revision, "", |_| {}).0))
}

fn take_over(contents: &[(&str, Record)], max_history_bytes: usize) -> Store {
    let mut file = LiveFile::new(4096);
    file.commit(contents);
    let state = State::read(
        &mut Database::open(&InMemory(file.bytes), &mut |_, _| {}).unwrap(),
        max_history_bytes,
        Budget::default(),
    );
    let (store, _) = convert(state.unwrap(), IMPORT_ENTRY.index, &Limits::default()).unwrap();
    fuzzing::assert_loads(&store);
    assert!(store.range(&KeyRange::default()).eq(copy_of(contents).0.range(&KeyRange::default())));
    store
}

/// Returns the revisions of the events from a revision that has some; `None` if they are compacted.
fn watch(store: &Store, start: u64) -> Option<Vec<u64>> {
    assert_ne!(store.history_status().restored.get(), start, "etcd's API would skip this revision");
    let mut watcher =
        Watcher::new(KeyRange::default(), EventFilter::ALL, Position::at(Revision::new(start - 1)));
    if let HistoryRead::ChangeBatch(batch) = watcher.read(store, usize::MAX) {
        return Some(batch.changes.iter().map(|change| change.revision.get()).collect());
    }
    assert!(watcher.catch_up(store, usize::MAX).unwrap().starts_over);
    None
}

#[test]
fn the_revision_of_a_compaction_keeps_its_events() {
    for change in [key(5), update(5), deletion(5)] {
        assert_eq!(watch(&take_over(&[compaction(5), change.clone()], usize::MAX), 5), Some(vec![5]));
        let store = take_over(&[compaction(5), change, key(6)], usize::MAX);
        assert_eq!(watch(&store, 5), Some(vec![5, 6]));
        assert_eq!(watch(&store, 4), None);
        assert!(store.pairs_hash_at(Revision::new(4)).is_err());
    }
}

#[test]
fn a_revision_whose_events_are_not_imported_is_compacted() {
    let one_change_bytes = size_of::<lograft_kv::ImportedChange>() + 10;
    for (contents, max_history_bytes) in [
        (vec![key(2), compaction(5)], usize::MAX),
        (vec![update(5)], usize::MAX),
        (vec![key(5)], 0),
        (vec![key(5), key(6)], one_change_bytes),
        (vec![("key", version(4, "deleted", |_| {})), deletion(5), key(6)], one_change_bytes),
    ] {
        assert_eq!(watch(&take_over(&contents, max_history_bytes), 5), None, "{contents:?}");
    }
}

#[test]
fn a_revision_that_etcdutl_has_raised_counts_as_a_restore() {
    let store = take_over(&[key(2), ("key", version(9, "", |pair| pair.clear())), compaction(9)], usize::MAX);
    assert_eq!(store.history_status().restored.get(), 9);
}
