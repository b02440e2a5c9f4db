//! The counts of recent pages, from which those of the next pages follow.
//!
//! Kubernetes lists a range in pages at one revision, and each page reports how many keys remain. Counting
//! them scans all that have changed since. Subtracting from the previous page's count scans only that page,
//! whatever has changed, and needs no index that writes would have to maintain.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lograft_kv::{Compacted, KeyRange, RangeCount, Selection};
use lograft_node::config::limits::KIB;
use lograft_os::sync::lock;
use lograft_types::Revision;

use crate::node_client::view::keys::Keys;

/// How many counts are cached, and so about how many concurrent lists benefit.
const MAX_COUNTS: usize = 256;

/// The count of a range with longer bounds is not cached.
const MAX_RANGE_BYTES: usize = KIB;

/// A cache of counts, oldest first. It affects only the cost of a read. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct RecentCounts(Arc<Mutex<VecDeque<RangeCount>>>);

impl RecentCounts {
    /// Returns the number of keys in a selection's range at a revision. Caches it if more pages may follow.
    pub(super) fn count(
        &self,
        store: &Keys,
        selection: &Selection,
        revision: Revision,
    ) -> Result<u64, Compacted> {
        let range = &selection.range;
        let keys = if revision < store.revision()
            && let Some(known) = self.closest(range, revision)
        {
            store.count_from(&known, range)?
        } else {
            store.count_at(range, revision)?
        };
        if keys > u64::from(selection.limit) && range.size_bytes() <= MAX_RANGE_BYTES {
            self.insert(range, revision, keys);
        }
        Ok(keys)
    }

    /// Returns the smallest count at a revision whose range encloses `range`.
    fn closest(&self, range: &KeyRange, revision: Revision) -> Option<RangeCount> {
        let counts = lock(&self.0);
        let enclosing =
            counts.iter().filter(|known| known.revision == revision && known.range.encloses(range));
        enclosing.min_by_key(|known| known.keys).cloned()
    }

    fn insert(&self, range: &KeyRange, revision: Revision, keys: u64) {
        // Copy the bounds: slices would keep the whole request in memory.
        let start = Bytes::copy_from_slice(&range.start);
        let end = range.end.as_deref().map(Bytes::copy_from_slice);

        let mut counts = lock(&self.0);
        if counts.len() == MAX_COUNTS {
            counts.pop_front();
        }
        counts.push_back(RangeCount { range: KeyRange { start, end }, revision, keys });
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::{Command, Store};

    use super::*;

    fn key(number: u64) -> Bytes {
        format!("{number:04}").into()
    }

    fn set(number: u64) -> Command {
        Command::Set { key: key(number), value: Bytes::new(), if_mod_revision: None }
    }

    fn delete(number: u64) -> Command {
        Command::Delete { key: key(number), if_mod_revision: None }
    }

    fn apply(store: &mut Store, commands: impl IntoIterator<Item = Command>) {
        for command in commands {
            store.apply(store.applied().next(), &command.encode()).unwrap();
        }
    }

    /// Returns a store with the 500 even keys below 1,000.
    fn filled() -> Store {
        let mut store = Store::new();
        apply(&mut store, (0..1000).step_by(2).map(set));
        store
    }

    fn page(start: Bytes) -> Selection {
        Selection { limit: 10, ..Selection::all(KeyRange { start, end: None }) }
    }

    #[test]
    fn pages_have_exact_counts_beside_a_writer_until_their_revision_is_compacted() {
        for stride in [8, 296] {
            let mut store = filled();
            let revision = store.revision();
            let counts = RecentCounts::default();
            for number in 0..50 {
                let page = page(key(20 * number));
                assert_eq!(counts.count(&Keys::all(&store), &page, revision), Ok(500 - 10 * number));
                assert_eq!(
                    counts.count(&Keys::all(&store), &page, store.revision()),
                    Ok(store.usage(&page.range).keys)
                );
                // Overwrite, create, delete and recreate.
                let at = (400 + number * stride) % 1000;
                apply(
                    &mut store,
                    [set(at), set(at + 1), set(at + 3), delete(at + 2), delete(at + 4), set(at + 4)],
                );
            }
            apply(&mut store, [Command::Compact { revision: revision.next(), purge: false }]);
            assert_eq!(counts.count(&Keys::all(&store), &page(key(20)), revision), Err(Compacted));
        }
    }

    #[test]
    fn a_count_follows_from_the_closest_one_unless_a_scan_is_shorter() {
        let mut store = filled();
        let revision = store.revision();
        apply(&mut store, [delete(998)]);
        // Wrong counts show which one was used.
        let counts = RecentCounts::default();
        for (start, keys) in [(0, 9000), (20, 8000), (60, 7000)] {
            counts.insert(&page(key(start)).range, revision, keys);
        }
        assert_eq!(counts.count(&Keys::all(&store), &page(key(40)), revision), Ok(7990));
        assert_eq!(counts.count(&Keys::all(&store), &page(key(900)), revision), Ok(50));
    }

    #[test]
    fn the_cache_is_bounded_and_omits_last_pages_and_long_bounds() {
        let store = filled();
        let counts = RecentCounts::default();
        let count = |start: Bytes| counts.count(&Keys::all(&store), &page(start), store.revision()).unwrap();
        assert_eq!(count(key(980)), 10);
        assert_eq!(count(vec![0_u8; MAX_RANGE_BYTES + 1].into()), 500);
        assert!(lock(&counts.0).is_empty());

        for number in 0..=MAX_COUNTS as u64 {
            count(key(number));
        }
        assert_eq!(lock(&counts.0).len(), MAX_COUNTS);
    }
}
