//! The model's history: a full copy of the map for every revision. Nothing is ever evicted, so the store's answers must
//! equal the model's, or else be [`Compacted`] where the store admits a gap.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use lograft_types::Revision;

use super::{Model, is_in};
use crate::{
    Author, Change, ChangePosition, Compacted, DeleteCause, EventFilter, HistoryRead, Key, KeyDiff, KeyRange,
    Metadata, Op, Page, Position, RangeCount, Refusal, Selection, Store, Txn, Version, VersionedValue,
    Watcher,
};

type Map = BTreeMap<Bytes, VersionedValue>;

/// Every revision that changed a key, and the settings of the history.
#[derive(Clone, Default)]
pub(super) struct Past {
    revisions: BTreeMap<Revision, Rc<Written>>,
    pub(super) time_ms: u64,
    /// The revision of the last compaction.
    pub(super) compacted: Revision,
    pub(super) purged: Revision,
    /// The revision of the last restore.
    pub(super) restored: Revision,
    /// Whether a limit was ever set. The default limit is too large for any test to reach.
    pub(super) was_limited: bool,
}

struct Written {
    author: Author,
    /// The cause of the deletions.
    cause: Option<DeleteCause>,
    /// The changed keys, in the order of their first operation.
    keys: Vec<Bytes>,
    map: Map,
}

/// A change of one key, with the key's states before and after the revision.
struct Event<'a> {
    position: ChangePosition,
    author: &'a Author,
    cause: Option<DeleteCause>,
    key: &'a Bytes,
    before: Option<&'a VersionedValue>,
    after: Option<&'a VersionedValue>,
}

impl Past {
    /// Records a revision. `changed` may name a key more than once.
    pub(super) fn record(
        &mut self,
        revision: Revision,
        user: Option<&str>,
        cause: Option<DeleteCause>,
        changed: &[Bytes],
        map: &Map,
    ) {
        let first = changed.iter().enumerate().filter(|(at, key)| !changed[..*at].contains(key));
        let keys = first.map(|(_, key)| key.clone()).collect();
        let author = Author { time_ms: self.time_ms, user: user.map(Into::into) };
        self.revisions.insert(revision, Rc::new(Written { author, cause, keys, map: map.clone() }));
    }

    /// Whether a restore has skipped a revision: no change wrote it, and none started from it.
    fn is_skipped(&self, revision: Revision) -> bool {
        revision < self.restored && self.revisions.range(revision..=revision.next()).next().is_none()
    }

    /// Whether every read at a revision must fail, even of keys that have not changed.
    fn is_unreadable(&self, store: &Store, revision: Revision) -> bool {
        revision < self.compacted
            || revision < self.restored.min(store.history_status().floor)
            || self.is_skipped(revision)
    }

    fn map_at(&self, revision: Revision) -> &Map {
        static EMPTY: Map = Map::new();
        self.revisions.range(..=revision).next_back().map_or(&EMPTY, |(_, written)| &written.map)
    }

    /// Returns the changes of a range after a revision, in order.
    fn events(&self, range: &KeyRange, known: Revision) -> Vec<Event<'_>> {
        let events = self.revisions.range(known.next()..).flat_map(|(&revision, written)| {
            written.keys.iter().zip(0..).map(move |(key, op)| Event {
                position: ChangePosition { revision, op },
                author: &written.author,
                cause: if written.map.contains_key(key) { None } else { written.cause },
                key,
                before: self.map_at(Revision::new(revision.get() - 1)).get(key),
                after: written.map.get(key),
            })
        });
        events.filter(|event| is_in(event.key, range)).collect()
    }
}

impl Model {
    /// Returns the revisions worth reading: the first, the last, and those around each change.
    pub(crate) fn revisions(&self) -> Vec<Revision> {
        let first = Revision::EMPTY_STORE;
        let last = self.revision();
        let centers = self.past.revisions.keys().chain([&first, &last]).map(|revision| revision.get());
        let around = centers.flat_map(|center| center.saturating_sub(2)..=center.saturating_add(1));
        let mut all: Vec<_> = around.map(|revision| Revision::new(revision).clamp(first, last)).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns the result of a List in a transaction.
    pub(super) fn listed(&self, selection: &Selection) -> Page {
        let map = selection.revision.map_or(&self.map, |revision| self.past.map_at(revision));
        let state = Self { map: map.clone(), ..Self::default() };
        if !selection.is_complete {
            return state.page(selection);
        }
        let count = map.keys().filter(|key| is_in(key, &selection.range)).count();
        Page {
            count: Some(count as u64),
            ..state.page(&Selection { max_bytes: usize::MAX, ..selection.clone() })
        }
    }

    /// Returns the refusal of the first List that a transaction would execute, and whose revision cannot be read.
    pub(super) fn unreadable(&self, store: &Store, txn: &Txn) -> Option<Refusal> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let operations = if succeeded { &txn.success } else { &txn.failure };
        operations.iter().find_map(|operation| match operation {
            Op::List(selection) if selection.revision > Some(self.revision()) => {
                Some(Refusal::FutureRevision { present: self.revision() })
            }
            Op::List(selection) => {
                let page =
                    self.admitted(store, &selection.range, selection.revision?, store.listed(selection));
                let compacted = store.history_status().floor.max(self.past.compacted);
                page.is_none().then_some(Refusal::Compacted { compacted })
            }
            Op::Txn(inner) => self.unreadable(store, inner),
            Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } | Op::Get { .. } => None,
        })
    }

    /// Checks the size and extent of the store's history, and its clock.
    pub(crate) fn check_history(&self, store: &Store) {
        let status = store.history_status();
        let past = &self.past;
        assert!(status.size_bytes <= status.limit_bytes, "{status:?}");
        assert_eq!(status.oldest_revision, store.oldest_revision(&KeyRange::default()));
        assert!(store.compacted_through() <= status.floor, "the history needs its tombstones");
        assert_eq!(
            (status.compacted, status.restored, store.time_ms()),
            (past.compacted, past.restored, past.time_ms)
        );
        if !past.was_limited {
            let oldest = match past.revisions.range(past.compacted..).next() {
                Some((first, _)) => past.compacted.max(Revision::new(first.get() - 1)),
                None => self.revision(),
            };
            assert_eq!(
                store.oldest_revision(&KeyRange::default()),
                oldest,
                "nothing is evicted without need"
            );
        }
    }

    /// Checks [`Store::revision_before`].
    pub(crate) fn check_time(&self, store: &Store, time_ms: u64) {
        let floor = store.history_status().floor;
        let retained = || self.past.revisions.range(floor.next()..);
        let earlier =
            retained().rfind(|(_, written)| written.author.time_ms < time_ms).map(|(revision, _)| *revision);
        let floor_time_ms = store.history().settings.floor_time_ms;
        let is_known = floor == Revision::EMPTY_STORE || floor_time_ms < time_ms;
        match store.revision_before(time_ms) {
            found if is_known => assert_eq!(found, Ok(earlier.unwrap_or(floor))),
            // A read of the archive is exact if it succeeds, provided that it starts early enough.
            Ok(found) => {
                assert!(
                    self.past.revisions.get(&found).is_none_or(|written| written.author.time_ms < time_ms)
                );
                let next = store.history().archived(found, floor).last();
                assert!(next.is_none_or(|(_, changeset)| changeset.author.time_ms >= time_ms));
            }
            Err(Compacted) => assert!(store.history().archived(Revision::new(0), floor).next().is_none()),
        }
        if let Some(written) = self.past.revisions.get(&floor) {
            assert_eq!(floor_time_ms, written.author.time_ms);
        }
    }

    /// Checks every kind of read of a selection's range as of a revision, and of its changes since then.
    pub(crate) fn check_reads(&self, store: &Store, selection: &Selection, revision: Revision) {
        let range = &selection.range;
        let map = self.past.map_at(revision);
        let expected = Self { map: map.clone(), ..Self::default() }.page(selection);
        if let Some(page) = self.admitted(store, range, revision, store.page_at(selection, revision)) {
            assert_eq!(page, expected, "{selection:?} at {revision}");
        }
        let complete = Selection { revision: Some(revision), is_complete: true, ..selection.clone() };
        if let Some(page) = self.admitted(store, range, revision, store.listed(&complete)) {
            assert_eq!(page, self.listed(&complete), "{complete:?}");
        }
        if let Some(key) = range.key()
            && let Some(found) = self.admitted(store, range, revision, store.get_at(key, revision))
        {
            assert_eq!(found.map(VersionedValue::from).as_ref(), map.get(key), "{key:?} at {revision}");
        }
        for to in [
            revision.next(),
            Revision::new(revision.get().midpoint(store.revision().get())),
            store.revision(),
        ] {
            self.check_diff(store, range, revision, to);
        }
        self.check_changes(store, range, revision, selection.limit.max(1) as usize);
        self.check_counts(store, range, revision);
    }

    /// Checks that a known count of any other range changes neither a count nor its error.
    fn check_counts(&self, store: &Store, range: &KeyRange, revision: Revision) {
        let map = self.past.map_at(revision);
        let ranges = [
            range.clone(),
            KeyRange { start: range.start.clone(), end: None },
            KeyRange { start: Bytes::new(), end: range.end.clone() },
            KeyRange::default(),
        ];
        let counts = ranges.map(|range| {
            let keys = map.keys().filter(|key| is_in(key, &range)).count() as u64;
            RangeCount { range, revision, keys }
        });
        for RangeCount { range, keys, .. } in &counts {
            let scanned = store.count_at(range, revision);
            assert!(scanned == Ok(*keys) || scanned == Err(Compacted), "{range:?} at {revision}");
            for known in &counts {
                assert_eq!(store.count_from(known, range), scanned, "{range:?} from {known:?}");
            }
        }
    }

    /// Checks that a read failed if it had to, and only if it was allowed to. Returns its result.
    fn admitted<T>(
        &self,
        store: &Store,
        range: &KeyRange,
        at: Revision,
        read: Result<T, Compacted>,
    ) -> Option<T> {
        match read {
            Ok(_) => assert!(!self.past.is_unreadable(store, at), "{range:?} must not be readable at {at}"),
            Err(Compacted) => {
                assert!(
                    at < store.oldest_revision(range) || self.past.is_skipped(at),
                    "{range:?} must be readable at {at}"
                )
            }
        }
        read.ok()
    }

    fn check_diff(&self, store: &Store, range: &KeyRange, from: Revision, to: Revision) {
        let read = store.diff(range, from, to).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        if self.past.is_skipped(to) {
            return assert_eq!(read, Err(Compacted), "{range:?} from {from} to {to}");
        }
        let Some(found) = self.admitted(store, range, from, read) else { return };
        let before = self.past.map_at(from);
        let after = self.past.map_at(to);
        let is_changed = |key: &&Bytes| is_in(key, range) && before.get(*key) != after.get(*key);
        let mut keys: Vec<_> = before.keys().chain(after.keys()).filter(is_changed).collect();
        keys.sort();
        keys.dedup();
        assert_eq!(found.len(), keys.len(), "{range:?} from {from} to {to}: {found:?}");
        for (diff, key) in found.iter().zip(keys) {
            check_key_diff(diff, key, before.get(key), after.get(key));
            assert!(!diff.lacks_value() || from < store.oldest_revision(range), "{diff:?}");
        }
    }

    /// Checks the list of changes after a revision, which is read in pages.
    fn check_changes(&self, store: &Store, range: &KeyRange, from: Revision, page_len: usize) {
        let mut found = Vec::new();
        let mut end = ChangePosition { revision: store.revision().next(), op: 0 };
        loop {
            let page = store.changes(range, from, end).take(page_len);
            found.extend(page.map(|change| change.expect("a retained change can be listed")));
            match found.last().map(|last| last.position).filter(|last| *last < end) {
                Some(last) => end = last,
                None => break,
            }
        }
        let all = self.past.events(range, from);
        let floor = store.history_status().floor;
        let is_archived = |event: &Event<'_>| found.iter().any(|change| change.position == event.position);
        let retained: Vec<_> =
            all.iter().rev().filter(|event| event.position.revision > floor || is_archived(event)).collect();
        assert_eq!(found.len(), retained.len(), "{range:?} after {from}: {found:?}");
        let oldest = store.oldest_revision(range);
        for (change, event) in found.iter().zip(retained) {
            assert_eq!(
                (change.position, &change.author, change.cause),
                (event.position, event.author, event.cause)
            );
            check_key_diff(&change.diff, event.key, event.before, event.after);
            assert!(!change.diff.lacks_value() || change.position.revision <= oldest, "{change:?}");
            let is_purged = change.diff.before.as_ref().and_then(Version::retained).is_none();
            assert!(is_purged || change.position.revision > self.past.compacted, "{change:?}");
        }
        match store.lists_changes_after(range, from) {
            true if self.past.is_skipped(from) => panic!("the changes after {from} may have been lost"),
            true => assert_eq!(found.len(), all.len(), "{range:?} after {from} is reported as complete"),
            false => assert!(from < floor || self.past.is_skipped(from)),
        }
    }

    /// Checks the events of a watch from a position on, until it is up to date or falls back to a diff. After each
    /// batch, the watch resumes from the text of its position. A watch from before a restore must start over.
    pub(crate) fn check_watch(&self, store: &Store, range: &KeyRange, filter: EventFilter, start: Position) {
        if start.complete < self.past.restored {
            let mut watcher = Watcher::new(range.clone(), filter, start);
            assert!(matches!(watcher.read(store, 300), HistoryRead::Behind), "{range:?} from {start}");
            let batch = watcher.catch_up(store, 300);
            return assert!(batch.is_some_and(|batch| batch.starts_over), "{range:?} from {start}");
        }
        let mut position = start;
        while position.complete < store.revision() {
            let resumed = Position::parse(&position.to_string()).expect("a position survives as text");
            let mut watcher = Watcher::new(range.clone(), filter, resumed);
            let found = match watcher.read(store, 300) {
                HistoryRead::ChangeBatch(batch) => {
                    assert_eq!(
                        (batch.is_diff, batch.starts_over, batch.position),
                        (false, false, watcher.position())
                    );
                    batch.changes
                }
                HistoryRead::Nothing | HistoryRead::Unfinished => Vec::new(),
                HistoryRead::Behind => {
                    assert!(position.complete < store.oldest_revision(range), "{range:?} from {position}");
                    match watcher.catch_up(store, 300) {
                        Some(batch) => return assert!(batch.is_diff),
                        None => Vec::new(),
                    }
                }
                HistoryRead::Early(revision) => panic!("the store has reached {revision}"),
            };
            assert!(
                next_change(position) < next_change(watcher.position()),
                "the watch is stuck at {position}"
            );
            assert_eq!(
                found,
                self.events(range, filter, position, watcher.position()),
                "{range:?} from {position}"
            );
            position = watcher.position();
        }
    }

    /// Returns the events that a watch must receive between two positions.
    pub(crate) fn events(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: Position,
        to: Position,
    ) -> Vec<Change> {
        let mut events = self.past.events(range, from.complete);
        events.retain(|event| (next_change(from)..next_change(to)).contains(&event.position));
        events.retain(|event| if event.after.is_some() { filter.sets } else { filter.deletes });
        let change =
            |Event { position: ChangePosition { revision, .. }, key, before, after, cause, .. }| Change {
                revision,
                cause,
                user: None,
                message: None,
                key: Key::from(&key[..]),
                stored: after.cloned().map(Into::into),
                prev: before
                    .filter(|_| filter.prev_kv && revision > self.past.compacted)
                    .cloned()
                    .map(Into::into),
            };
        events.into_iter().map(change).collect()
    }
}

fn next_change(position: Position) -> ChangePosition {
    ChangePosition { revision: position.complete.next(), op: position.next_op }
}

/// Checks a key's two states. A dropped value must still have the right metadata.
fn check_key_diff(
    diff: &KeyDiff,
    key: &Bytes,
    before: Option<&VersionedValue>,
    after: Option<&VersionedValue>,
) {
    assert_eq!(*diff.key, key[..]);
    for (found, expected) in [(&diff.before, before), (&diff.after, after)] {
        assert_eq!(found.as_ref().map(Version::metadata), expected.map(Metadata::new), "{diff:?}");
        if let Some(retained) = found.as_ref().and_then(Version::retained) {
            assert_eq!(Some(&retained.to_versioned()), expected);
        }
    }
}
