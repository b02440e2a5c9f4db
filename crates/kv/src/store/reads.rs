//! Reads ranges of keys from the store.
//!
//! Caveat: sorting or filtering by revision or version scans every key of the range; see [`Selection::is_search`].

use std::ops::Bound;
use std::sync::Arc;

use lograft_types::Revision;

use super::Store;
use crate::effect::{Page, VersionedValue};
use crate::ordered_map::Usage;
use crate::selection::{KeyRange, Selection, Sort};

impl Store {
    /// How many keys are in a range, and how large they are. O(log n).
    pub fn usage(&self, range: &KeyRange) -> Usage {
        self.map.usage(&range.start, range.end.as_deref())
    }

    /// How many keys are in a range. O(log n).
    pub(crate) fn count_in(&self, range: &KeyRange) -> usize {
        usize::try_from(self.usage(range).keys).expect("the key count should fit in usize")
    }

    /// The keys of a range with their values, in bytewise order.
    pub fn range<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], &'a VersionedValue)> + use<'a> {
        let end = range.end.clone();
        let from_start = self.map.range_from(Bound::Included(&range.start));
        let in_range = from_start.take_while(move |(key, _)| end.as_ref().is_none_or(|end| *key < &end[..]));
        in_range.map(|(key, stored)| (key, stored.versioned()))
    }

    /// Returns the keys of a range that were set after a revision, in bytewise order. Skips most older keys without
    /// visiting them.
    pub(crate) fn changed_after<'a>(
        &'a self,
        known: Revision,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], &'a Arc<VersionedValue>)> + use<'a> {
        let end = range.end.clone();
        let newer = self.map.range_since(Bound::Included(&range.start), known.next());
        let in_range = newer.take_while(move |(key, _)| end.as_ref().is_none_or(|end| *key < &end[..]));
        let stored = in_range.map(|(key, stored)| (key, &stored.versioned));
        stored.filter(move |(_, stored)| stored.mod_revision > known)
    }

    /// The keys of a range in reverse order.
    fn range_reversed<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], &'a VersionedValue)> + use<'a> {
        let start = range.start.clone();
        let from_end = self.map.reversed_before(range.end.as_deref());
        let in_range = from_end.take_while(move |(key, _)| *key >= &start[..]);
        in_range.map(|(key, stored)| (key, stored.versioned()))
    }

    /// Returns the first page of a selection, or its count. With `keys_only`, values do not count towards `max_bytes`.
    pub fn page(&self, selection: &Selection) -> Page {
        let is_selected = |(_, stored): &(&[u8], &VersionedValue)| selection.has(stored);
        let found = || self.range(&selection.range).filter(is_selected);
        if selection.is_plain_count() {
            return Page { count: Some(self.usage(&selection.range).keys), ..Page::default() };
        }
        if selection.count_only {
            return Page { count: Some(found().count() as u64), ..Page::default() };
        }
        let sort_key: fn(&VersionedValue) -> u64 = match selection.sort {
            Sort::Key if selection.reverse => {
                return selection.page(self.range_reversed(&selection.range).filter(is_selected));
            }
            Sort::Key => return selection.page(found()),
            Sort::Version => |stored| stored.version,
            Sort::CreateRevision => |stored| stored.create_revision.get(),
            Sort::ModRevision => |stored| stored.mod_revision.get(),
        };
        let mut found: Vec<_> = found().collect();
        // The sort is stable, so ties stay in key order.
        found.sort_by_key(|(_, stored)| sort_key(stored));
        if selection.reverse {
            found.reverse();
        }
        selection.page(found.into_iter())
    }
}
