//! A size-bounded cache of recent log entries, which are still to be replicated or applied.
//!
//! An entry is evicted once it is applied and replicated to all peers. The cache of a healthy cluster is therefore
//! almost empty, and its memory is reused while it is still in the CPU cache.
//!
//! An entry that is still here at a tick gets a checksum, because it may wait for a peer for a long time. A flipped bit
//! in it would otherwise reach the peers' logs as a valid entry.
//!
//! # Invariants
//! - The entries have consecutive indexes.
//! - Entries that are not durable yet are never evicted, because reading them back from the log may fail. The limits on
//!   writes in flight bound the total size of these entries.

use std::collections::VecDeque;

use lograft_types::{Entry, EntryMeta, LogIndex};

/// The bytes that each entry counts against the cache's capacity, in addition to its payload.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// A contiguous range of recent log entries.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    entries: VecDeque<Entry>,
    /// The checksums of the first entries.
    checksums: VecDeque<u32>,
    is_corrupt: bool,
    size_bytes: usize,
    capacity_bytes: usize,
}

impl EntryCache {
    pub(crate) fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, ..Self::default() }
    }

    /// Inserts `entries`, replacing all cached entries at or after their first index. Then evicts the oldest durable
    /// entries if the cache is over its capacity.
    pub(crate) fn replace(&mut self, entries: &[Entry], persisted: LogIndex) {
        let Some(first) = entries.first() else { return };
        while self.entries.back().is_some_and(|last| last.id.index >= first.id.index) {
            let dropped = self.entries.pop_back();
            self.size_bytes -= dropped.as_ref().map_or(0, weight);
        }
        self.checksums.truncate(self.entries.len());
        if self.entries.back().is_some_and(|last| last.id.index.next() != first.id.index) {
            self.clear();
        }
        self.size_bytes += entries.iter().map(weight).sum::<usize>();
        self.entries.extend(entries.iter().cloned());
        self.evict(persisted);
    }

    /// Drops all entries.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.checksums.clear();
        self.size_bytes = 0;
    }

    /// Evicts the oldest entries until the cache is within its capacity. Entries after index `persisted` are not
    /// durable yet, and always stay.
    pub(crate) fn evict(&mut self, persisted: LogIndex) {
        while self.size_bytes > self.capacity_bytes && self.evict_oldest(persisted) {}
    }

    /// Evicts the entries up to and including `through`, which must be durable.
    pub(crate) fn release(&mut self, through: LogIndex) {
        while self.evict_oldest(through) {}
    }

    /// Evicts the oldest entry if its index is at most `through`. Returns whether an entry was evicted.
    fn evict_oldest(&mut self, through: LogIndex) -> bool {
        let oldest = self.entries.pop_front_if(|oldest| oldest.id.index <= through);
        self.checksums.pop_front_if(|_| oldest.is_some());
        oldest.map(|oldest| self.size_bytes -= weight(&oldest)).is_some()
    }

    /// Computes the checksums of the entries that have none.
    pub(crate) fn tick(&mut self) {
        let new = self.entries.range(self.checksums.len()..);
        self.checksums.extend(new.map(|entry| crc32c::crc32c(&entry.payload)));
    }

    /// Whether an entry was withheld because it has changed in memory.
    pub(crate) const fn is_corrupt(&self) -> bool {
        self.is_corrupt
    }

    fn offset(&self, index: LogIndex) -> Option<usize> {
        usize::try_from(index.distance_from(self.entries.front()?.id.index)?).ok()
    }

    /// Returns the entry at `index` without checking it.
    pub(crate) fn peek(&self, index: LogIndex) -> Option<&Entry> {
        self.entries.get(self.offset(index)?)
    }

    /// Returns the entry at `index`, if it is cached and intact.
    pub(crate) fn get(&mut self, index: LogIndex) -> Option<&Entry> {
        let offset = self.offset(index)?;
        let entry = self.entries.get(offset)?;
        self.is_corrupt |=
            self.checksums.get(offset).is_some_and(|sum| *sum != crc32c::crc32c(&entry.payload));
        (!self.is_corrupt).then_some(entry)
    }

    /// Returns the entries listed in `wanted`, or `None` unless all of them are cached.
    pub(crate) fn payloads(&mut self, wanted: &[EntryMeta]) -> Option<Vec<Entry>> {
        wanted
            .iter()
            .map(|meta| self.get(meta.id.index).filter(|entry| entry.id == meta.id).cloned())
            .collect()
    }
}

pub(crate) fn weight(entry: &Entry) -> usize {
    entry.payload.len() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use lograft_types::{EntryId, EntryKind, Term};

    use super::*;

    fn entry(term: u64, index: u64) -> Entry {
        let id = EntryId::new(Term::new(term), LogIndex::new(index));
        Entry { id, kind: EntryKind::Normal, payload: bytes::Bytes::from(vec![b'x'; 36]) }
    }

    fn ids(cache: &EntryCache) -> Vec<(u64, u64)> {
        cache.entries.iter().map(|entry| (entry.id.term.get(), entry.id.index.get())).collect()
    }

    #[test]
    fn entries_that_are_not_durable_are_never_evicted() {
        let mut cache = EntryCache::new(250);
        let entries: Vec<_> = (1..=10).map(|index| entry(1, index)).collect();
        cache.replace(&entries, LogIndex::ZERO);
        assert_eq!(ids(&cache).len(), 10, "nothing is durable: nothing may be evicted");

        cache.evict(LogIndex::new(5));
        assert_eq!(ids(&cache).first(), Some(&(1, 6)), "the durable ones are evicted");

        cache.evict(LogIndex::new(10));
        assert_eq!(ids(&cache), [(1, 9), (1, 10)], "two entries of 100 bytes fit into 250");
    }

    #[test]
    fn a_new_term_replaces_the_suffix() {
        let mut cache = EntryCache::new(10_000);
        cache.replace(&[entry(1, 1), entry(1, 2), entry(1, 3)], LogIndex::ZERO);
        cache.replace(&[entry(2, 2)], LogIndex::ZERO);
        assert_eq!(ids(&cache), [(1, 1), (2, 2)]);
        let old = EntryMeta { id: EntryId::new(Term::new(1), LogIndex::new(2)), size_bytes: 36 };
        assert_eq!(cache.payloads(&[old]), None, "an entry that was replaced is not handed out");
    }

    #[test]
    fn an_entry_that_changes_while_it_waits_is_withheld() {
        let mut cache = EntryCache::new(10_000);
        let with =
            |term, index, payload: &'static str| Entry { payload: payload.into(), ..entry(term, index) };
        cache.replace(&[with(1, 1, "a"), with(1, 2, "b"), with(1, 3, "c")], LogIndex::ZERO);
        cache.tick();
        cache.release(LogIndex::new(1));
        cache.replace(&[with(2, 3, "d")], LogIndex::ZERO);
        assert!([2, 3].into_iter().all(|index| cache.get(LogIndex::new(index)).is_some()));
        cache.entries[0].payload = "c".into();
        assert!(cache.get(LogIndex::new(2)).is_none() && cache.is_corrupt());
    }

    #[test]
    fn a_gap_empties_the_cache() {
        let mut cache = EntryCache::new(10_000);
        cache.replace(&[entry(1, 1)], LogIndex::ZERO);
        cache.replace(&[entry(1, 5)], LogIndex::ZERO);
        assert_eq!(ids(&cache), [(1, 5)]);
        assert_eq!(cache.size_bytes, 100);
    }
}
