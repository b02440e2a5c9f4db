//! Tracks what a watch on a key range has received, and computes what to send next.
//!
//! A watcher receives every change, in order, as long as the history has the records and values that it needs.
//! Otherwise it receives a diff against the store: the keys changed since its position, and the keys deleted. A diff
//! needs no history, however long the gap. The watcher starts over with the full range only if tombstones that it has
//! not seen were compacted.
//!
//! A diff is sent in batches, and the store keeps changing between them. A watcher may therefore have several parts of
//! its range, each as of a different revision; it receives diffs until all parts are at the same revision, and only
//! then individual changes. A client may resume at another node at any time, using its [`Position`]. A watcher never
//! retains an old store, so a slow one costs only the memory of its parts.

pub(crate) mod position;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{Revision, mark};

use crate::command::selection::{KeyRange, joined};
use crate::history::Compacted;
use crate::history::changeset::{Changeset, DeleteCause, Record, Version};
use crate::map::key::Key;
use crate::map::stored_value::StoredValue;
use crate::store::Store;
use crate::watcher::position::Position;

/// By default, the events of a revision are split across batches only if they exceed this many bytes.
///
/// 3 MiB, as for a page of a List: gRPC clients accept 4 MiB by default.
const MAX_FRAGMENT_BYTES: usize = 3 << 20;

/// A change of one key, as a watch reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: Key,
    /// The key's new value; `None`: the key was deleted.
    pub stored: Option<StoredValue>,
    /// The key's previous value, if it had one and the watch asked for it. Always `None` in a diff.
    pub prev: Option<StoredValue>,
    /// Why the key was deleted, if it was, and if that is recorded. Always `None` in a diff.
    pub cause: Option<DeleteCause>,
    /// Who has made the change, if the watch asked for that. Always `None` in a diff.
    pub user: Option<Arc<str>>,
    /// What that user has said about the revision, under the same conditions.
    pub message: Option<Arc<str>>,
}

impl Change {
    /// Returns an upper bound on the encoded size of the change, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        const NUMBERS: usize = 64;
        let pair = |stored: &StoredValue| NUMBERS + self.key.len() + stored.value().len();
        let texts: usize = self.user.iter().chain(&self.message).map(|text| NUMBERS + text.len()).sum();
        self.stored.as_ref().map_or(NUMBERS + self.key.len(), pair)
            + self.prev.as_ref().map_or(0, pair)
            + texts
    }
}

/// What a watch reports. The history must have only the values that pass the filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventFilter {
    /// Whether to report keys that were set.
    pub sets: bool,
    /// Whether to report keys that were deleted.
    pub deletes: bool,
    /// Whether to include the previous value with each change.
    pub prev_kv: bool,
    /// Whether to include the user and the message of each change.
    pub authors: bool,
}

impl EventFilter {
    /// Reports all changes, with their previous values but without their authors.
    pub const ALL: Self = Self { sets: true, deletes: true, prev_kv: true, authors: false };

    const fn includes(self, is_delete: bool) -> bool {
        if is_delete { self.deletes } else { self.sets }
    }
}

/// The state of one watch on a key range. See the [module](self).
///
/// # Invariants
/// - The parts cover the whole range. The first part has the oldest revision, and is sent next.
/// - No state older than `newest` is sent any more.
#[derive(Clone, Debug)]
pub struct Watcher {
    /// The smallest range that has all watched keys.
    range: KeyRange,
    /// The watched parts of `range`, in order; `None` if all of it is watched.
    selected: Option<Arc<[KeyRange]>>,
    filter: EventFilter,
    parts: VecDeque<Part>,
    newest: Revision,
    /// See [`Position::next_op`].
    next_op: u32,
    /// Whether the next batch must instruct the client to discard its copy.
    starts_over: bool,
    /// The events of a revision are split across batches only if they exceed this many bytes.
    fragment_bytes: usize,
}

/// A subrange of the watched keys, with the revision up to which it is synced.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    range: KeyRange,
    /// All changes in the subrange up to this revision were delivered; 0: nothing was.
    known: Revision,
}

/// One batch of events for a watcher.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeBatch {
    /// The changes, in the order of their operations. A revision is split across batches only in a diff, or if its
    /// changes exceed 3 MiB; see [`Position::next_op`].
    pub changes: Vec<Change>,
    /// Whether the batch is part of a diff: overwritten changes are omitted, and changes are in key order.
    pub is_diff: bool,
    /// Whether the client must discard its copy: the full contents of the range follow.
    pub starts_over: bool,
    /// The watcher's position after this batch.
    pub position: Position,
}

/// The result of [`Watcher::read`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryRead {
    /// New changes to deliver.
    ChangeBatch(ChangeBatch),
    /// The watcher is up to date.
    Nothing,
    /// The watcher has seen this revision at another node, and must wait until this node reaches it.
    Early(Revision),
    /// The history may lack something that the watcher needs; call [`Watcher::catch_up`].
    Behind,
    /// The scan limit was reached without a match; read again.
    Unfinished,
}

const UNKNOWN: Revision = Revision::new(0);

/// The maximum number of revisions scanned per read. New changes are blocked during a read.
const MAX_REVISIONS: usize = 1000;

impl Watcher {
    /// Creates a watcher that resumes from a position, which may be ahead of this node. If the position's initial state
    /// is incomplete, the watcher starts over.
    pub fn new(range: KeyRange, filter: EventFilter, position: Position) -> Self {
        let Position { complete, newest, next_op } = position;
        let parts = VecDeque::from([Part { range: range.clone(), known: complete }]);
        Self {
            range,
            selected: None,
            filter,
            parts,
            newest,
            next_op,
            starts_over: complete == UNKNOWN,
            fragment_bytes: MAX_FRAGMENT_BYTES,
        }
    }

    /// Like [`Self::new`], for one or more ranges, which may overlap.
    pub fn of_ranges(ranges: Vec<KeyRange>, filter: EventFilter, position: Position) -> Self {
        let ranges = joined(ranges);
        let range = KeyRange { start: ranges[0].start.clone(), end: ranges[ranges.len() - 1].end.clone() };
        Self { selected: (ranges.len() > 1).then(|| ranges.into()), ..Self::new(range, filter, position) }
    }

    /// Sets the size above which the events of a revision are split across batches, in bytes. The default is 3 MiB.
    pub const fn set_fragment_bytes(&mut self, bytes: usize) {
        self.fragment_bytes = bytes;
    }

    /// The smallest range that has all watched keys.
    pub const fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The watched keys, in order.
    pub fn ranges(&self) -> &[KeyRange] {
        self.selected.as_deref().unwrap_or(slice::from_ref(&self.range))
    }

    /// Returns the position up to which changes were delivered.
    pub fn position(&self) -> Position {
        Position { complete: self.parts[0].known, newest: self.newest, next_op: self.next_op }
    }

    /// Moves the watcher to a position. The default position sends the full range again.
    pub fn seek(&mut self, position: Position) {
        *self = Self {
            fragment_bytes: self.fragment_bytes,
            selected: self.selected.take(),
            ..Self::new(self.range.clone(), self.filter, position)
        };
    }

    /// Advances a synced watcher to `revision`. The caller guarantees that its range has not changed in between.
    pub fn advance_to(&mut self, revision: Revision) {
        if self.position().is_whole() && revision > self.newest {
            self.set_synced(revision);
        }
    }

    /// Returns the result of a read at a store with the revision `present`, if the watcher has nothing to read there.
    pub fn idle_at(&self, present: Revision) -> Option<HistoryRead> {
        match self.position() {
            position if position.is_whole() => (position.complete >= present).then_some(HistoryRead::Nothing),
            position => (position.newest > present).then_some(HistoryRead::Early(position.newest)),
        }
    }

    /// Reads about `max_bytes` of the next changes from the history.
    pub fn read(&mut self, store: &Store, max_bytes: usize) -> HistoryRead {
        if let Some(idle) = self.idle_at(store.revision()) {
            return idle;
        }
        let start = self.position();
        let history = store.history();
        if !start.is_exact() || start.complete < history.floor().max(history.settings.restored) {
            return HistoryRead::Behind;
        }
        let mut changes = Vec::new();
        let mut size_bytes = 0;
        let mut position = start;
        for (revision, changeset) in history.after(start.complete).take(MAX_REVISIONS) {
            let earlier = changes.len();
            match self.read_revision(
                store,
                (revision, changeset),
                position.next_op,
                &mut changes,
                &mut size_bytes,
            ) {
                Ok(None) => position = Position::at(revision),
                Ok(Some(next_op)) if earlier == 0 => {
                    position = Position { newest: revision, next_op, ..position }
                }
                // Leave the revision to the next read, which can spend a whole batch on it, or report the gap.
                Ok(Some(_)) | Err(Compacted) => changes.truncate(earlier),
            }
            if position.complete < revision || size_bytes >= max_bytes {
                break;
            }
        }
        if position == start {
            return HistoryRead::Behind;
        }
        self.set_synced(position.complete);
        self.newest = position.newest;
        self.next_op = position.next_op;
        if changes.is_empty() && start.next_op == 0 {
            return self.idle_at(store.revision()).unwrap_or(HistoryRead::Unfinished);
        }
        HistoryRead::ChangeBatch(ChangeBatch { changes, is_diff: false, starts_over: false, position })
    }

    /// Appends a revision's events from position `first_op` on. Returns the position of the first event that does not
    /// fit into the batch, if any.
    fn read_revision(
        &self,
        store: &Store,
        (revision, changeset): (Revision, &Changeset),
        first_op: u32,
        changes: &mut Vec<Change>,
        size_bytes: &mut usize,
    ) -> Result<Option<u32>, Compacted> {
        let mut ops = match &self.selected {
            None => Cow::Borrowed(changeset.positions_in(&self.range)),
            Some(ranges) => ranges.iter().flat_map(|range| changeset.positions_in(range)).copied().collect(),
        };
        if !ops.is_sorted() {
            ops.to_mut().sort_unstable();
        }
        for &op in &ops[ops.partition_point(|op| *op < first_op)..] {
            let record = &changeset.records()[op as usize];
            if self.filter.includes(record.is_delete) {
                let mut change = self.event(store, revision, record)?;
                if self.filter.authors {
                    change.user.clone_from(&changeset.author.user);
                    change.message = changeset.message().cloned();
                }
                *size_bytes += change.encoded_bytes();
                if *size_bytes > self.fragment_bytes && !changes.is_empty() {
                    return Ok(Some(op));
                }
                changes.push(change);
            }
        }
        Ok(None)
    }

    fn event(&self, store: &Store, revision: Revision, record: &Record) -> Result<Change, Compacted> {
        let value = |version: Option<Version>| match version {
            Some(Version::Retained(stored)) => Ok(Some(stored)),
            Some(Version::Dropped(_)) => Err(Compacted),
            None => Ok(None),
        };
        // As in etcd, the revision of a compaction can be watched, although the values that it replaced are gone.
        let has_prev = self.filter.prev_kv && revision > store.history().settings.compacted;
        Ok(Change {
            revision,
            key: record.key.clone(),
            stored: value(store.written_by(record, revision)?)?,
            prev: if has_prev { value(record.before.version())? } else { None },
            cause: record.cause,
            user: None,
            message: None,
        })
    }

    /// Catches up a watcher that is [behind](HistoryRead::Behind), which scans the changed keys of its range. Returns
    /// the next batch, of about `max_bytes`, of the diff between the watcher's position and the store.
    ///
    /// `None` means that there is no diff to send, and the caller should [read](Self::read) again: for example, because
    /// the evicted changes did not touch the range.
    pub fn catch_up(&mut self, store: &Store, max_bytes: usize) -> Option<ChangeBatch> {
        let before = self.position();
        let present = store.revision();
        let floor = store.history().floor();
        if present < before.newest {
            return None;
        }
        if before.is_whole()
            && before.complete < floor
            && self.ranges().iter().all(|range| store.is_unchanged_until_floor(range, before.complete))
        {
            self.set_synced(floor);
            return None;
        }
        // After a restore, the client may know changes that were lost, which no diff would revert.
        let compacted_through = store.tombstones().compacted_through().max(store.history().settings.restored);
        if self.parts.iter().any(|part| part.known > UNKNOWN && part.known < compacted_through) {
            mark!(WatchReset);
            self.seek(Position { complete: UNKNOWN, ..before });
        }
        self.next_op = 0;
        let mut changes = Vec::new();
        let mut size_bytes = 0;
        while size_bytes < max_bytes && self.parts[0].known < present {
            let Part { mut range, known } =
                self.parts.pop_front().expect("a watcher should track at least one key range");
            let selected: Vec<_> = self.ranges().iter().map(|watched| watched.and(&range)).collect();
            let mut diff = selected.iter().flat_map(|selected| diff(store, known, selected)).peekable();
            while size_bytes < max_bytes
                && let Some(change) = diff.next()
            {
                size_bytes += change.encoded_bytes();
                changes.push(change);
            }
            if let Some(next) = diff.peek() {
                let start = Bytes::copy_from_slice(&next.key);
                let rest = KeyRange { start: start.clone(), end: range.end.replace(start) };
                self.parts.push_front(Part { range: rest, known });
            }
            match self.parts.back_mut().filter(|last| last.known == present) {
                Some(last) if last.range.end.as_ref() == Some(&range.start) => last.range.end = range.end,
                _ => self.parts.push_back(Part { range, known: present }),
            }
        }
        self.newest = present;
        if self.parts[0].known == present {
            self.set_synced(present);
        }
        let starts_over = std::mem::take(&mut self.starts_over);
        // A partially synced client needs even an empty batch, to learn that the diff is complete.
        if changes.is_empty() && !starts_over && before.is_whole() {
            return None;
        }
        mark!(WatchDiffSent);
        changes.retain(|change| self.filter.includes(change.stored.is_none()));
        Some(ChangeBatch { changes, is_diff: true, starts_over, position: self.position() })
    }

    /// Marks the whole range as synced up to this revision.
    fn set_synced(&mut self, revision: Revision) {
        self.newest = revision;
        self.next_op = 0;
        if self.parts.len() > 1 {
            self.parts.truncate(1);
            self.parts[0].range = self.range.clone();
        }
        self.parts[0].known = revision;
    }
}

/// Returns the keys of a range that were set or deleted after revision `known`, in key order.
fn diff<'a>(store: &'a Store, known: Revision, range: &KeyRange) -> impl Iterator<Item = Change> + use<'a> {
    // A client with no keys needs no deletions. A client at the empty store's revision does need them: it may have
    // received part of a diff before its connection broke.
    let changed =
        store.changed_since(known, range).filter(move |latest| known > UNKNOWN || latest.stored.is_some());
    changed.map(|latest| Change {
        revision: latest.revision,
        key: latest.key.into(),
        stored: latest.stored.cloned(),
        prev: None,
        cause: None,
        user: None,
        message: None,
    })
}

#[cfg(test)]
mod tests;
