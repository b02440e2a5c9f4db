//! The keys that were deleted lately.
//!
//! A watch that was away for long hears what differs since the revision that it knows. The map tells which keys have
//! changed, and this tells which are gone. It is a part of the replicated state: every node remembers the same
//! deletions, so a watch can go on at any of them.
//!
//! The oldest deletions are forgotten when there are too many, or by an entry of the log once they are a week old.

use std::ops::Bound;

use lograft_types::Revision;

use crate::line::{compacted_through_line_bytes, tombstone_line_bytes};
use crate::ordered_map::OrderedMap;
use crate::selection::KeyRange;
use crate::state_hash::{compacted_through_hash, tombstone_hash};

/// The most deletions that a store remembers. The same on every node, for ever: nodes that disagreed would diverge.
pub const MAX_TOMBSTONES: usize = 100_000;

/// The most bytes of keys in these deletions. The same on every node, for ever.
pub const MAX_TOMBSTONES_BYTES: usize = 8 << 20;

/// Whoever plans for deletions takes each key for this long: the longest one by default.
const LONG_KEY_BYTES: usize = 4 << 10;

/// The remembered deletions. Cloning is O(1).
///
/// # Invariants
/// - Every deletion after `compacted_through` is here, unless its key exists again. None at or before it is.
/// - Before `compacted_through` is set, nothing is here: a cluster begins to remember at its first configuration entry.
/// - `hash_sum` and `size_bytes` are the sums over the lines that the store writes for this.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    compacted_through: Option<Revision>,
    by_key: OrderedMap<Revision>,
    /// The same, under the revision in big-endian bytes and the key.
    by_revision: OrderedMap<Revision>,
    key_bytes: usize,
    hash_sum: u128,
    size_bytes: u64,
}

impl Tombstones {
    /// Begins to remember deletions, from the next one on, if that has not begun.
    pub(crate) fn begin(&mut self, present: Revision) {
        if self.compacted_through.is_none() {
            self.set_compacted_through(present);
        }
    }

    /// Deletions up to this revision are forgotten; `None`: this store remembers none yet.
    pub(crate) const fn compacted_through(&self) -> Option<Revision> {
        self.compacted_through
    }

    pub(crate) const fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(crate) const fn hash_sum(&self) -> u128 {
        self.hash_sum
    }

    pub(crate) const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// A key was deleted at this revision, the newest.
    pub(crate) fn insert(&mut self, key: &[u8], revision: Revision) {
        if self.compacted_through.is_none_or(|compacted_through| revision <= compacted_through) {
            return;
        }
        self.by_key.insert(key, revision);
        self.by_revision.insert(&revision_key(revision, key), revision);
        self.key_bytes += key.len();
        self.hash_sum = self.hash_sum.wrapping_add(tombstone_hash(key, revision));
        self.size_bytes += tombstone_line_bytes(key, revision);
        while self.len() > MAX_TOMBSTONES || self.key_bytes > MAX_TOMBSTONES_BYTES {
            let oldest = self.oldest().expect("there are too many").0;
            self.compact(oldest);
        }
    }

    /// How many deletions so many new ones may push out, counted up to `max_count`: all those of a revision go together.
    pub(crate) fn count_due(&self, adding: usize, max_count: usize) -> usize {
        let adding_bytes = (adding * LONG_KEY_BYTES).min(MAX_TOMBSTONES_BYTES / 8);
        let is_nearly_full = self.key_bytes + adding_bytes > MAX_TOMBSTONES_BYTES;
        let surplus = (self.len() + adding).saturating_sub(MAX_TOMBSTONES).max(usize::from(is_nearly_full));
        if surplus == 0 || surplus >= max_count {
            return surplus;
        }
        let last = self.by_revision.range_from(Bound::Unbounded).nth(surplus - 1);
        last.map_or(0, |(_, last)| self.count_until(*last, max_count))
    }

    /// How many deletions there are up to a revision, counted up to `max_count`.
    pub(crate) fn count_until(&self, through: Revision, max_count: usize) -> usize {
        let oldest = self.by_revision.range_from(Bound::Unbounded).take(max_count);
        oldest.take_while(|(_, revision)| **revision <= through).count()
    }

    /// A key exists again.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Some(revision) = self.by_key.remove(key) {
            self.by_revision.remove(&revision_key(revision, key));
            self.key_bytes -= key.len();
            self.hash_sum = self.hash_sum.wrapping_sub(tombstone_hash(key, revision));
            self.size_bytes -= tombstone_line_bytes(key, revision);
        }
    }

    /// Forgets the deletions up to a revision.
    pub(crate) fn compact(&mut self, through: Revision) {
        if self.compacted_through.is_none_or(|compacted_through| through <= compacted_through) {
            return;
        }
        while let Some((revision, key)) = self.oldest()
            && revision <= through
        {
            self.remove(&key);
        }
        self.set_compacted_through(through);
    }

    /// The deleted keys from `start` on, in order, each with the revision of its deletion.
    pub(crate) fn range_from(&self, start: Bound<&[u8]>) -> impl Iterator<Item = (&[u8], Revision)> {
        self.by_key.range_from(start).map(|(key, revision)| (key, *revision))
    }

    /// The keys of a range that were deleted after a revision.
    pub(crate) fn after<'a>(
        &'a self,
        known: Revision,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], Revision)> + use<'a> {
        let end = range.end.clone();
        let newer = self.by_key.range_since(Bound::Included(&range.start), known.next());
        let in_range = newer.take_while(move |(key, _)| end.as_ref().is_none_or(|end| *key < &end[..]));
        in_range.map(|(key, revision)| (key, *revision)).filter(move |(_, revision)| *revision > known)
    }

    /// How many keys of a range are deleted. O(log n).
    pub(crate) fn count_in(&self, range: &KeyRange) -> u64 {
        self.by_key.usage(&range.start, range.end.as_deref()).keys
    }

    /// The oldest deletion, and its key.
    pub(crate) fn oldest(&self) -> Option<(Revision, Vec<u8>)> {
        let (revision_key, revision) = self.by_revision.range_from(Bound::Unbounded).next()?;
        Some((*revision, revision_key[size_of::<u64>()..].to_vec()))
    }

    fn set_compacted_through(&mut self, through: Revision) {
        if let Some(before) = self.compacted_through.replace(through) {
            self.hash_sum = self.hash_sum.wrapping_sub(compacted_through_hash(before));
            self.size_bytes -= compacted_through_line_bytes(before);
        }
        self.hash_sum = self.hash_sum.wrapping_add(compacted_through_hash(through));
        self.size_bytes += compacted_through_line_bytes(through);
    }
}

/// A key that sorts by revision first.
fn revision_key(revision: Revision, key: &[u8]) -> Vec<u8> {
    [&revision.get().to_be_bytes(), key].concat()
}

#[cfg(test)]
mod tests;
