//! Tombstones: the recently deleted keys.
//!
//! The map provides the keys that were set since a revision, and the tombstones provide those that were deleted. Reads
//! of past revisions need both, and so does the diff for a watch that resumes beyond the history.
//!
//! A tombstone lives at least as long as the history of its deletion. After that, the oldest tombstones are compacted
//! when there are too many, or by a log entry once they are a week old.

use std::ops::Bound;

use lograft_types::Revision;

use crate::command::selection::KeyRange;
use crate::line::{Totals, compacted_through_line_bytes, tombstone_line_bytes};
use crate::map::ordered_map::OrderedMap;
use crate::store::state_hash::{compacted_through_hash, tombstone_hash};

/// The maximum number of tombstones, unless the history needs more. Must never change: nodes with different limits
/// would diverge.
pub const MAX_TOMBSTONES: usize = 100_000;

/// The maximum total size of the tombstones' keys in bytes, unless the history needs more. Must never change.
pub const MAX_TOMBSTONES_BYTES: usize = 8 << 20;

/// The memory of a tombstone besides its key.
pub(crate) const TOMBSTONE_BYTES: u64 = 160;

/// The tombstones of a store. Cloning is O(1).
///
/// # Invariants
/// - Every deletion after `compacted_through` has a tombstone, unless its key exists again.
/// - `totals` has the sums over the tombstones' snapshot lines, including the compaction revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    compacted_through: Revision,
    by_key: OrderedMap<Revision>,
    /// The tombstones ordered by age: keyed by big-endian revision, then key.
    by_revision: OrderedMap<Revision>,
    key_bytes: usize,
    /// The limit on [`Self::memory_bytes`] that follows from the capacity.
    pub(crate) max_memory_bytes: Option<u64>,
    totals: Totals,
}

impl Tombstones {
    /// Returns a copy without tombstones that still reports the same hash and snapshot size.
    pub(crate) fn emptied(&self) -> Self {
        Self {
            by_key: OrderedMap::default(),
            by_revision: OrderedMap::default(),
            key_bytes: 0,
            ..self.clone()
        }
    }

    /// Returns the revision up to which tombstones may be missing; 0 if none was compacted.
    pub(crate) const fn compacted_through(&self) -> Revision {
        self.compacted_through
    }

    pub(crate) const fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(crate) const fn totals(&self) -> Totals {
        self.totals
    }

    /// Returns the revision that deleted a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Revision> {
        self.by_key.get(key).copied()
    }

    /// Records a tombstone for a key that has none.
    pub(crate) fn insert(&mut self, key: &[u8], revision: Revision) {
        self.by_key.insert(key, revision);
        self.by_revision.insert(&revision_key(revision, key), revision);
        self.tally(key, revision);
    }

    /// Adds a tombstone to the sums without storing it, for verification.
    pub(crate) fn tally(&mut self, key: &[u8], revision: Revision) {
        self.key_bytes += key.len();
        self.totals.add(tombstone_totals(key, revision));
    }

    /// The estimated memory. It is part of the state machine's rules.
    pub(crate) const fn memory_bytes(&self) -> u64 {
        self.len() as u64 * TOMBSTONE_BYTES + 2 * self.key_bytes as u64
    }

    pub(crate) fn is_over_limit(&self) -> bool {
        self.len() > MAX_TOMBSTONES
            || self.key_bytes > MAX_TOMBSTONES_BYTES
            || self.max_memory_bytes.is_some_and(|max_bytes| self.memory_bytes() > max_bytes)
    }

    /// Evicts the oldest tombstones up to revision `through` while a limit is exceeded, but at most `max_count`.
    /// Returns how many it evicted.
    pub(crate) fn trim(&mut self, through: Revision, max_count: usize) -> usize {
        let mut count = 0;
        while self.is_over_limit()
            && count < max_count
            && let Some((revision, key)) = self.oldest().filter(|(revision, _)| *revision <= through)
        {
            self.remove(&key);
            self.set_compacted_through(revision);
            count += 1;
        }
        count
    }

    /// Counts the tombstones up to a revision, stopping at `max_count`.
    pub(crate) fn count_until(&self, through: Revision, max_count: usize) -> usize {
        let oldest = self.by_revision.range_from(Bound::Unbounded).take(max_count);
        oldest.take_while(|(_, revision)| **revision <= through).count()
    }

    /// Removes the tombstone of a key, if any, and returns its revision.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<Revision> {
        let revision = self.by_key.remove(key)?;
        self.by_revision.remove(&revision_key(revision, key));
        self.key_bytes -= key.len();
        self.totals.subtract(tombstone_totals(key, revision));
        Some(revision)
    }

    /// Compacts the tombstones up to and including a revision.
    pub(crate) fn compact(&mut self, through: Revision) {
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

    /// Like [`Self::after`], in reverse key order.
    pub(crate) fn reversed_after<'a>(
        &'a self,
        known: Revision,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], Revision)> + use<'a> {
        let start = range.start.clone();
        let newer = self.by_key.reversed_before(range.end.as_deref()).since(known.next());
        let in_range = newer.take_while(move |(key, _)| *key >= &start[..]);
        in_range.map(|(key, revision)| (key, *revision)).filter(move |(_, revision)| *revision > known)
    }

    /// Returns the number of tombstones in a range. O(log n).
    pub(crate) fn count_in(&self, range: &KeyRange) -> u64 {
        self.by_key.usage(&range.start, range.end.as_deref()).keys
    }

    /// Returns the revision and key of the oldest tombstone.
    pub(crate) fn oldest(&self) -> Option<(Revision, Vec<u8>)> {
        let (revision_key, revision) = self.by_revision.range_from(Bound::Unbounded).next()?;
        Some((*revision, revision_key[size_of::<u64>()..].to_vec()))
    }

    /// Raises the compaction revision without removing any tombstone.
    pub(crate) fn set_compacted_through(&mut self, through: Revision) {
        let before = self.compacted_through;
        if through <= before {
            return;
        }
        if before.get() > 0 {
            self.totals.subtract(compaction_totals(before));
        }
        self.compacted_through = through;
        self.totals.add(compaction_totals(through));
    }
}

fn tombstone_totals(key: &[u8], revision: Revision) -> Totals {
    Totals { hash_sum: tombstone_hash(key, revision), size_bytes: tombstone_line_bytes(key, revision) }
}

fn compaction_totals(through: Revision) -> Totals {
    Totals { hash_sum: compacted_through_hash(through), size_bytes: compacted_through_line_bytes(through) }
}

/// A key that sorts by revision first.
fn revision_key(revision: Revision, key: &[u8]) -> Vec<u8> {
    [&revision.get().to_be_bytes(), key].concat()
}

#[cfg(test)]
mod tests;
