//! Tracks what a watch on a key range has received, and computes what to send next.
//!
//! A watcher receives every change, in order, as long as the [`Window`] covers its position. If it falls further
//! behind, it receives a diff against the store: the keys changed since its position, and the keys deleted. A diff
//! needs no history, however long the gap. The watcher starts over with the full range only if tombstones that it has
//! not seen were compacted.
//!
//! A diff is sent in batches, and the store keeps changing between them. A watcher may therefore have several parts of
//! its range, each as of a different revision; it receives diffs until all parts are at the same revision, and only
//! then individual changes. A client may resume at another node at any time, using its [`Position`]. A watcher never
//! retains an old store, so a slow one costs only the memory of its parts.

use std::collections::VecDeque;
use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{Revision, mark};

use crate::effect::VersionedValue;
use crate::position::Position;
use crate::selection::KeyRange;
use crate::store::Store;
use crate::window::{Change, Window};

/// The state of one watch on a key range. See the [module](self).
///
/// # Invariants
/// - The parts cover the whole range. The first part has the oldest revision, and is sent next.
/// - No state older than `newest` is sent any more.
#[derive(Clone, Debug)]
pub struct Watcher {
    range: KeyRange,
    parts: VecDeque<Part>,
    newest: Revision,
    /// Whether the next batch must instruct the client to discard its copy.
    starts_over: bool,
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
    /// The changes. A revision is never split across batches, except in a diff.
    pub changes: Vec<Arc<Change>>,
    /// Whether the batch is part of a diff: overwritten changes are omitted, and changes are in key order.
    pub is_diff: bool,
    /// Whether the client must discard its copy: the full contents of the range follow.
    pub starts_over: bool,
    /// The watcher's position after this batch.
    pub position: Position,
}

/// The result of [`Watcher::read`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WindowRead {
    /// New changes to deliver.
    ChangeBatch(ChangeBatch),
    /// The watcher is up to date.
    Nothing,
    /// The watcher has seen this revision at another node, and must wait until this node reaches it.
    Early(Revision),
    /// The window lacks changes that the watcher needs; call [`Watcher::catch_up`].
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
    pub fn new(range: KeyRange, position: Position) -> Self {
        let Position { complete, newest } = position;
        let parts = VecDeque::from([Part { range: range.clone(), known: complete }]);
        Self { range, parts, newest, starts_over: complete == UNKNOWN }
    }

    /// The keys that are watched.
    pub const fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns the position up to which changes were delivered.
    pub fn position(&self) -> Position {
        Position { complete: self.parts[0].known, newest: self.newest }
    }

    /// Resets a watcher whose position belongs to a different history, so that the full range is sent again.
    pub fn start_over(&mut self) {
        *self = Self::new(self.range.clone(), Position::default());
    }

    /// Advances a synced watcher to `revision`. The caller guarantees that its range has not changed in between.
    pub fn advance_to(&mut self, revision: Revision) {
        if self.position().is_whole() && revision > self.newest {
            self.set_synced(revision);
        }
    }

    /// Reads about `max_bytes` of the next changes from the window, never splitting a revision.
    pub fn read(&mut self, window: &Window, max_bytes: usize) -> WindowRead {
        let position = self.position();
        let known = position.complete;
        if !position.is_whole() && position.newest > window.present() {
            return WindowRead::Early(position.newest);
        }
        if !position.is_whole() || known < window.start() {
            return WindowRead::Behind;
        }
        let (mut changes, mut size_bytes) = (Vec::new(), 0);
        let (mut delivered, mut revisions) = (known, 0);
        let mut rest = window.after(known).peekable();
        while size_bytes < max_bytes
            && revisions < MAX_REVISIONS
            && let Some(next) = rest.peek()
            && let Some(found) = window.within(next, &self.range)
        {
            size_bytes += found.iter().map(|change| change.encoded_bytes()).sum::<usize>();
            changes.extend_from_slice(found);
            (delivered, revisions) = (next.revision, revisions + 1);
            rest.next();
        }
        let is_all = rest.peek().is_none();
        self.set_synced(if is_all { delivered.max(window.present()) } else { delivered });
        if !changes.is_empty() {
            let position = self.position();
            return WindowRead::ChangeBatch(ChangeBatch {
                changes,
                is_diff: false,
                starts_over: false,
                position,
            });
        }
        match is_all {
            true => WindowRead::Nothing,
            false if revisions == MAX_REVISIONS => WindowRead::Unfinished,
            false => WindowRead::Behind,
        }
    }

    /// Returns the next batch, of about `max_bytes`, of the diff between the watcher's position and the store. `None`
    /// if there is nothing to send, or if the store is behind that position.
    pub fn catch_up(&mut self, store: &Store, max_bytes: usize) -> Option<ChangeBatch> {
        let (before, present) = (self.position(), store.revision());
        if present < before.newest {
            return None;
        }
        let compacted_through = store.tombstones().compacted_through().unwrap_or(present);
        if self.parts.iter().any(|part| part.known > UNKNOWN && part.known < compacted_through) {
            mark!(WatchReset);
            *self = Self::new(self.range.clone(), Position { complete: UNKNOWN, ..before });
        }
        let (mut changes, mut size_bytes) = (Vec::new(), 0);
        while size_bytes < max_bytes && self.parts[0].known < present {
            let Part { mut range, known } =
                self.parts.pop_front().expect("a watcher should track at least one key range");
            let mut diff = diff(store, known, range.clone()).peekable();
            while size_bytes < max_bytes
                && let Some(change) = diff.next()
            {
                size_bytes += change.encoded_bytes();
                changes.push(Arc::new(change));
            }
            if let Some(next) = diff.peek() {
                let rest = KeyRange { start: next.key.clone(), end: range.end.replace(next.key.clone()) };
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
        Some(ChangeBatch { changes, is_diff: true, starts_over, position: self.position() })
    }

    /// Marks the whole range as synced up to this revision.
    fn set_synced(&mut self, revision: Revision) {
        self.newest = revision;
        self.parts.truncate(1);
        self.parts[0] = Part { range: self.range.clone(), known: revision };
    }
}

/// Returns the keys of a range that were set or deleted after revision `known`, in key order.
fn diff(store: &Store, known: Revision, range: KeyRange) -> impl Iterator<Item = Change> {
    let change = |key: &[u8], revision, stored: Option<&Arc<VersionedValue>>| Change {
        revision,
        key: Bytes::copy_from_slice(key),
        stored: stored.cloned(),
        prev: None,
    };
    let mut present = store.changed_after(known, &range).peekable();
    // A client with no keys needs no deletions. A client at the empty store's revision does need them: it may have
    // received part of a diff before its connection broke.
    let knows_keys = known > UNKNOWN;
    let mut deleted = store.tombstones().after(known, &range).take_while(move |_| knows_keys).peekable();
    iter::from_fn(move || match (present.peek(), deleted.peek()) {
        (Some((key, _)), Some((deleted_key, _))) if deleted_key < key => {
            deleted.next().map(|(key, revision)| change(key, revision, None))
        }
        (None, Some(_)) => deleted.next().map(|(key, revision)| change(key, revision, None)),
        (Some(_), _) | (None, None) => {
            present.next().map(|(key, stored)| change(key, stored.mod_revision, Some(stored)))
        }
    })
}

#[cfg(test)]
mod tests;
