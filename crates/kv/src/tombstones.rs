//! Tombstones: the recently deleted keys.
//!
//! A watch that resumes after a long gap receives a diff against its last revision. The map provides the changed keys,
//! and the tombstones provide the deleted ones. Tombstones are replicated, so a watch can resume at any node.
//!
//! The oldest tombstones are compacted when there are too many, or by a log entry once they are a week old.

use std::ops::Bound;

use lograft_types::Revision;

use crate::line::{compacted_through_line_bytes, tombstone_line_bytes};
use crate::ordered_map::OrderedMap;
use crate::selection::KeyRange;
use crate::state_hash::{compacted_through_hash, tombstone_hash};

/// The maximum number of tombstones. Must never change: nodes with different limits would diverge.
pub const MAX_TOMBSTONES: usize = 100_000;

/// The maximum total size of the tombstones' keys, in bytes. Must never change.
pub const MAX_TOMBSTONES_BYTES: usize = 8 << 20;

/// The key length assumed when estimating tombstone evictions: the default maximum key size.
const LONG_KEY_BYTES: usize = 4 << 10;

/// The tombstones of a store. Cloning is O(1).
///
/// # Invariants
/// - Every deletion after `compacted_through` has a tombstone, unless its key exists again. No earlier deletion has
///   one.
/// - There are no tombstones until `compacted_through` is set, at the cluster's first configuration entry.
/// - `hash_sum` and `size_bytes` are the sums over the tombstones' snapshot lines, including the compaction revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    compacted_through: Option<Revision>,
    by_key: OrderedMap<Revision>,
    /// The tombstones ordered by age: keyed by big-endian revision, then key.
    by_revision: OrderedMap<Revision>,
    key_bytes: usize,
    hash_sum: u128,
    size_bytes: u64,
}

impl Tombstones {
    /// Starts recording tombstones for deletions after `present`, if not yet enabled.
    pub(crate) fn begin(&mut self, present: Revision) {
        if self.compacted_through.is_none() {
            self.set_compacted_through(present);
        }
    }

    /// Returns the revision up to which tombstones are compacted; `None` if tombstones are not enabled yet.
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

    /// Records a tombstone, and evicts the oldest ones if a limit is exceeded.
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
            let oldest = self.oldest().expect("a tombstone table over its limit cannot be empty").0;
            self.compact(oldest);
        }
    }

    /// Estimates how many tombstones `adding` new ones may evict, up to `max_count`. A revision is evicted as a whole.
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

    /// Counts the tombstones up to a revision, stopping at `max_count`.
    pub(crate) fn count_until(&self, through: Revision, max_count: usize) -> usize {
        let oldest = self.by_revision.range_from(Bound::Unbounded).take(max_count);
        oldest.take_while(|(_, revision)| **revision <= through).count()
    }

    /// Removes the tombstone of a key, if any.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        if let Some(revision) = self.by_key.remove(key) {
            self.by_revision.remove(&revision_key(revision, key));
            self.key_bytes -= key.len();
            self.hash_sum = self.hash_sum.wrapping_sub(tombstone_hash(key, revision));
            self.size_bytes -= tombstone_line_bytes(key, revision);
        }
    }

    /// Compacts the tombstones up to and including a revision.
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

    /// Returns the number of tombstones in a range. O(log n).
    pub(crate) fn count_in(&self, range: &KeyRange) -> u64 {
        self.by_key.usage(&range.start, range.end.as_deref()).keys
    }

    /// Returns the revision and key of the oldest tombstone.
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
