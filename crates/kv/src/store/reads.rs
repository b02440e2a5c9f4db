//! Reads ranges of keys from the store.
//!
//! Caveat: sorting or filtering by revision or version scans every key of the range; see [`Selection::is_search`].

use std::ops::Bound;

use super::Store;
use crate::command::effect::Page;
use crate::command::selection::{KeyRange, Selection};
use crate::map::ordered_map::Usage;
use crate::map::stored_value::StoredValue;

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
    ) -> impl Iterator<Item = (&'a [u8], &'a StoredValue)> + use<'a> {
        let end = range.end.clone();
        let from_start = self.map.range_from(Bound::Included(&range.start));
        from_start.take_while(move |(key, _)| end.as_ref().is_none_or(|end| *key < &end[..]))
    }

    /// The keys of a range in reverse order.
    pub(super) fn range_reversed<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], &'a StoredValue)> + use<'a> {
        let start = range.start.clone();
        let from_end = self.map.reversed_before(range.end.as_deref());
        from_end.take_while(move |(key, _)| *key >= &start[..])
    }

    /// Returns the first page of a selection, or its count. With `keys_only`, values do not count towards `max_bytes`.
    pub fn page(&self, selection: &Selection) -> Page {
        let range = &selection.range;
        if selection.is_plain_count() {
            Page { count: Some(self.usage(range).keys), ..Page::default() }
        } else if selection.scans_in_reverse() {
            selection.select(self.range_reversed(range))
        } else {
            selection.select(self.range(range))
        }
    }
}
