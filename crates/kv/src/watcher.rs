//! What somebody who watches a range of keys knows, and what to tell them next.
//!
//! A watcher is told every change, in order, as long as the [`Window`] reaches back to what it knows. If it was away or
//! slow for longer, it is told the difference between what it knows and the store: the keys that have changed since, and
//! those that are gone. That takes no history, however long it was away. Only if the store has forgotten deletions that
//! the watcher has not heard of, it starts over with everything that is there.
//!
//! A difference comes in portions, and the store goes on changing between them. So a watcher may know several parts of
//! its range, each as of another revision, and is told the difference until all are equal. Only then do changes follow. A
//! client may leave for another node at any time: its [`Position`] says what it was told. A watcher never holds on to an old
//! store: a slow one costs nothing but its parts.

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

/// Someone who watches a range of keys. See the [module](self).
///
/// # Invariants
/// - The parts are the whole range. The one that is told next is the first: none is known as of an older revision.
/// - Nothing older than `newest` is told any more.
#[derive(Clone, Debug)]
pub struct Watcher {
    range: KeyRange,
    parts: VecDeque<Part>,
    newest: Revision,
    /// The next news must say that nothing said before counts.
    starts_over: bool,
}

/// A part of the range.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Part {
    range: KeyRange,
    /// Every change of its keys up to this revision is known; 0: nothing is.
    known: Revision,
}

/// What a watcher is told at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeBatch {
    /// The changes. Those of one revision come together, unless this is a difference.
    pub changes: Vec<Arc<Change>>,
    /// This is a part of a difference: changes that did not last are missing, and their order is that of the keys.
    pub is_diff: bool,
    /// What was told before does not count any more: everything that is there follows.
    pub starts_over: bool,
    /// What the watcher knows now.
    pub position: Position,
}

/// The result of a look into the window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WindowRead {
    /// There is news.
    ChangeBatch(ChangeBatch),
    /// The watcher knows everything.
    Nothing,
    /// The watcher was told something at another node that is as new as this revision, and has to wait for it here.
    Early(Revision),
    /// The window does not have what the watcher lacks: see [`Watcher::catch_up`].
    Behind,
    /// Nothing was found yet: read on.
    Unfinished,
}

const UNKNOWN: Revision = Revision::new(0);

/// So many revisions are looked at in one reading. The next changes wait until it ends.
const MAX_REVISIONS: usize = 1000;

impl Watcher {
    /// Someone who goes on from a position, which may be ahead of this node. If they do not know all that is there, they
    /// start over.
    pub fn new(range: KeyRange, position: Position) -> Self {
        let Position { complete, newest } = position;
        let parts = VecDeque::from([Part { range: range.clone(), known: complete }]);
        Self { range, parts, newest, starts_over: complete == UNKNOWN }
    }

    /// The keys that are watched.
    pub const fn range(&self) -> &KeyRange {
        &self.range
    }

    /// What was told.
    pub fn position(&self) -> Position {
        Position { complete: self.parts[0].known, newest: self.newest }
    }

    /// What was told is of another history: everything that is there is told anew.
    pub fn start_over(&mut self) {
        *self = Self::new(self.range.clone(), Position::default());
    }

    /// Nothing in the range has changed up to this revision since the watcher knew everything.
    pub fn advance_to(&mut self, revision: Revision) {
        if self.position().is_whole() && revision > self.newest {
            self.set_synced(revision);
        }
    }

    /// The next changes in the window: about `max_bytes` of them, but those of one revision together.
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

    /// The next portion of the difference between what the watcher knows and the store: about `max_bytes`. `None` if there
    /// is nothing to tell, or the store is older than what was told.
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
            let Part { mut range, known } = self.parts.pop_front().expect("there is a part");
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
        // Whoever knows only a part must also hear when that was all.
        if changes.is_empty() && !starts_over && before.is_whole() {
            return None;
        }
        mark!(WatchDiffSent);
        Some(ChangeBatch { changes, is_diff: true, starts_over, position: self.position() })
    }

    /// The whole range is known as of this revision.
    fn set_synced(&mut self, revision: Revision) {
        self.newest = revision;
        self.parts.truncate(1);
        self.parts[0] = Part { range: self.range.clone(), known: revision };
    }
}

/// The keys of a range that differ from what somebody knows, in order.
fn diff(store: &Store, known: Revision, range: KeyRange) -> impl Iterator<Item = Change> {
    let change = |key: &[u8], revision, stored: Option<&Arc<VersionedValue>>| Change {
        revision,
        key: Bytes::copy_from_slice(key),
        stored: stored.cloned(),
        prev: None,
    };
    let mut present = store.changed_after(known, &range).peekable();
    // Whoever knows no key need not hear that it is gone. Someone who knows the empty store may have heard a part of a
    // difference already, before their connection broke.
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
