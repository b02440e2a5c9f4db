//! Which keys to read, in which order, and how many.

use std::borrow::Borrow;
use std::cmp::Ordering;

use bytes::{Bytes, BytesMut};
use lograft_types::Revision;
use serde::{Deserialize, Serialize};

use crate::command::effect::{KeyValue, Page};
use crate::map::stored_value::StoredValue;

/// The keys from `start` on, up to but not including `end`. The default has all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The first possible key.
    pub start: Bytes,
    /// The first key after the range; `None`: there is no end.
    pub end: Option<Bytes>,
}

impl KeyRange {
    /// Returns the range that contains only `key`.
    pub fn only(key: &Bytes) -> Self {
        Self { start: key.clone(), end: Some(after(key)) }
    }

    /// All keys that begin with `prefix`.
    pub fn prefix(prefix: &Bytes) -> Self {
        // The end is the prefix without its trailing 0xff bytes, with the last remaining byte incremented.
        let kept = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let end = kept.map(|last| [&prefix[..last], &[prefix[last] + 1]].concat().into());
        Self { start: prefix.clone(), end }
    }

    /// The longest prefix that covers the range.
    pub fn common_prefix(&self) -> &[u8] {
        let Some(end) = &self.end else { return &[] };
        let shared = self.start.iter().zip(end).take_while(|(start, end)| start == end).count();
        // The end of a prefix differs from it in the last byte.
        let is_end_of_prefix = end.len() == shared + 1
            && self.start.get(shared).and_then(|byte| byte.checked_add(1)) == Some(end[shared]);
        &self.start[..shared + usize::from(is_end_of_prefix)]
    }

    /// A copy for diagnostics, which holds little memory: long bounds become a prefix that covers them.
    #[must_use]
    pub fn abridged(&self) -> Self {
        const MAX_BYTES: usize = 256;
        if self.size_bytes() <= 2 * MAX_BYTES {
            return Self {
                start: Bytes::copy_from_slice(&self.start),
                end: self.end.as_deref().map(Bytes::copy_from_slice),
            };
        }
        Self::prefix(&self.common_prefix().iter().copied().take(MAX_BYTES).collect())
    }

    /// The keys that are in both ranges.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        let end = match (&self.end, &other.end) {
            (Some(one), Some(other)) => Some(one.min(other).clone()),
            (one, other) => one.as_ref().or(other.as_ref()).cloned(),
        };
        Self { start: (&self.start).max(&other.start).clone(), end }
    }

    /// The keys that begin with `prefix` and sort after `start_after`; if that is empty, from the first key on.
    pub fn after(prefix: &Bytes, start_after: &Bytes) -> Self {
        let all = Self::prefix(prefix);
        if start_after.is_empty() { all } else { all.and(&Self { start: after(start_after), end: None }) }
    }

    /// Returns the key if the range covers exactly one key.
    pub fn key(&self) -> Option<&Bytes> {
        (self.end.as_ref()?.strip_suffix(&[0])? == self.start).then_some(&self.start)
    }

    /// Whether the range has exactly the keys that begin with its start.
    pub fn is_prefix(&self) -> bool {
        *self == Self::prefix(&self.start)
    }

    /// Returns the total size of the range's bounds, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.start.len() + self.end.as_ref().map_or(0, Bytes::len)
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Whether the bounds of `other` are within those of this range.
    pub fn encloses(&self, other: &Self) -> bool {
        let ends_within = |end: &Bytes| other.end.as_ref().is_some_and(|other_end| other_end <= end);
        self.start <= other.start && self.end.as_ref().is_none_or(ends_within)
    }

    /// Whether the range is empty.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }
}

/// Returns the smallest key that sorts after `key`.
fn after(key: &Bytes) -> Bytes {
    [key, &b"\0"[..]].concat().into()
}

/// Which keys a page holds, and in which order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The range.
    pub range: KeyRange,
    /// Only keys that were created at these revisions.
    pub created: Revisions,
    /// Only keys whose last Set was at these revisions.
    pub modified: Revisions,
    /// The sort order.
    pub sort: Sort,
    /// Sort in descending order.
    pub reverse: bool,
    /// The maximum number of keys.
    pub limit: u32,
    /// The maximum bytes of keys and values. At least one key is listed, unless `limit` is 0.
    pub max_bytes: usize,
    /// Leave the values out.
    pub keys_only: bool,
    /// Only count the keys. Neither limit applies.
    pub count_only: bool,
    /// Read the keys as of this revision; `None`: as they are.
    pub revision: Option<Revision>,
    /// Only `limit` may cut the result short, not its size. The page then has the number of keys in the range as its
    /// count, whatever the limit and the filters. A transaction that writes is refused if the result is too large.
    pub is_complete: bool,
}

/// Revisions between two bounds, both included. The default has all revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Revisions {
    /// The lowest revision; `None`: no lower bound.
    pub min: Option<Revision>,
    /// The highest revision; `None`: no upper bound.
    pub max: Option<Revision>,
}

/// The field that keys are sorted by. Ties are in ascending key order, in either direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum Sort {
    /// The key itself, bytewise.
    #[default]
    Key,
    /// The number of Sets since the key was created.
    Version,
    /// The revision at which the key was created.
    CreateRevision,
    /// The revision of the last Set of the key.
    ModRevision,
    /// The value, bytewise.
    Value,
}

impl Selection {
    /// Returns the complete selection of all keys of a range.
    pub fn all(range: KeyRange) -> Self {
        Self { range, limit: u32::MAX, max_bytes: usize::MAX, is_complete: true, ..Self::default() }
    }

    /// Whether the selection counts as a scan of the whole range, however small the page is. Must never change between
    /// versions: nodes that disagreed about a transaction's limits would diverge.
    pub fn is_search(&self) -> bool {
        self.count_only
            || self.sort != Sort::Key
            || self.has_bounds()
            || self.revision.is_some()
            || self.is_complete
    }

    /// Whether the selection is an unfiltered count, which takes O(log n).
    pub fn is_plain_count(&self) -> bool {
        self.count_only && !self.has_bounds()
    }

    /// Whether the selection filters by revision.
    pub fn has_bounds(&self) -> bool {
        [self.created, self.modified].iter().any(|revisions| *revisions != Revisions::default())
    }

    pub(crate) fn has(&self, stored: &StoredValue) -> bool {
        self.created.contains(stored.create_revision) && self.modified.contains(stored.mod_revision)
    }

    /// Whether [`Self::select`] expects the keys in descending order.
    pub(crate) fn scans_in_reverse(&self) -> bool {
        self.reverse && self.sort == Sort::Key
    }

    /// Filters and sorts the pairs of the range, and returns their first page or their count.
    pub(crate) fn select<'a, V: Borrow<StoredValue>>(
        &self,
        pairs: impl Iterator<Item = (&'a [u8], V)>,
    ) -> Page {
        let found = pairs.filter(|(_, stored)| self.has(stored.borrow()));
        if self.count_only {
            return Page { count: Some(found.count() as u64), ..Page::default() };
        }
        let order: fn(&StoredValue, &StoredValue) -> Ordering = match self.sort {
            Sort::Key => return self.page(found),
            Sort::Version => |one, other| one.version.cmp(&other.version),
            Sort::CreateRevision => |one, other| one.create_revision.cmp(&other.create_revision),
            Sort::ModRevision => |one, other| one.mod_revision.cmp(&other.mod_revision),
            Sort::Value => |one, other| one.value().cmp(other.value()),
        };
        let mut found: Vec<_> = found.collect();
        // The sort is stable, so ties stay in key order.
        found.sort_by(|(_, one), (_, other)| {
            let order = order(one.borrow(), other.borrow());
            if self.reverse { order.reverse() } else { order }
        });
        self.page(found.into_iter())
    }

    /// Builds a page from as many leading pairs of `found` as fit.
    pub(crate) fn page<'a, V: Borrow<StoredValue>>(
        &self,
        found: impl Iterator<Item = (&'a [u8], V)>,
    ) -> Page {
        let mut taken = Vec::new();
        let mut more = false;
        let mut page_bytes = 0_usize;
        let mut copied_bytes = 0;
        // A sorted range cannot be read in chunks, so its page may have any size.
        let copies_values = !self.keys_only && self.sort == Sort::Key;
        for (key, stored) in found {
            let value_bytes = if self.keys_only { 0 } else { stored.borrow().value().len() };
            page_bytes = page_bytes.saturating_add(key.len() + value_bytes);
            more = taken.len() as u64 >= u64::from(self.limit)
                || (page_bytes > self.max_bytes && !taken.is_empty());
            if more {
                break;
            }
            copied_bytes += key.len() + if copies_values { stored.borrow().copied_bytes() } else { 0 };
            taken.push((key, stored));
        }
        // One allocation for all keys and small values.
        let mut buffer = BytesMut::with_capacity(copied_bytes);
        let mut copy = |bytes: &[u8]| {
            buffer.extend_from_slice(bytes);
            buffer.split().freeze()
        };
        let items = taken.iter().map(|(key, stored)| {
            let stored = match self.keys_only {
                true => stored.borrow().metadata().without_value(),
                false if copies_values => stored.borrow().to_versioned_with(&mut copy),
                false => stored.borrow().to_shared(),
            };
            KeyValue { key: copy(key), stored }
        });
        Page { items: items.collect(), more, count: None }
    }
}

impl Revisions {
    /// Whether a revision is between the bounds.
    pub fn contains(&self, revision: Revision) -> bool {
        self.min.is_none_or(|min| min <= revision) && self.max.is_none_or(|max| revision <= max)
    }
}

/// Merges ranges into sorted, non-adjacent ranges.
pub fn joined(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_unstable_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup_by(|next, range| {
        let is_joined = range.end.as_ref().is_none_or(|end| next.start <= *end);
        if is_joined {
            range.end = range.end.take().zip(next.end.take()).map(|(end, other)| end.max(other));
        }
        is_joined
    });
    ranges
}

/// Whether any of the sorted `ranges` contains `key`.
pub(crate) fn contains(ranges: &[KeyRange], key: &[u8]) -> bool {
    containing(ranges, key).is_some()
}

/// Returns the one of the sorted `ranges` that contains `key`.
pub fn containing<'r>(ranges: &'r [KeyRange], key: &[u8]) -> Option<&'r KeyRange> {
    let after = ranges.partition_point(|range| *range.start <= *key);
    ranges[..after].last().filter(|range| range.contains(key))
}

#[cfg(test)]
mod tests;
