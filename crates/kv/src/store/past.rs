//! Reads of past revisions: keys and pages as of a revision, the changes of a range, and diffs.
//!
//! A read visits the keys of the map and the tombstones, and consults the history only for keys that changed after the
//! revision. So a range that has not changed can be read even at a revision that the history has evicted. A read that
//! needs an evicted record or a dropped value fails with [`Compacted`]; it never returns a partial result.

use std::borrow::Cow;
use std::iter;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;
use lograft_types::{LeaseId, Revision};

use super::Store;
use crate::command::effect::Page;
use crate::command::selection::{KeyRange, Selection, Sort};
use crate::history::changeset::{Author, Before, DeleteCause, Record, Version};
use crate::history::{Compacted, HistoryStatus};
use crate::map::key::Key;
use crate::map::ordered_map::Usage;
use crate::map::stored_value::StoredValue;
use crate::schemas::SchemaChange;
use crate::store::capacity::deletion_bytes;
use crate::store::state_hash::pair_hash;

/// One change of one key, as the history lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastChange {
    /// The revision of the change, and its position among the changes of that revision.
    pub position: ChangePosition,
    /// Who made the change, and when.
    pub author: Author,
    /// What the author has said about the revision.
    pub message: Option<Arc<str>>,
    /// The key, with its state before and after the change.
    pub diff: KeyDiff,
    /// Why the key was deleted, if it was, and if that is recorded.
    pub cause: Option<DeleteCause>,
}

/// The position of a change in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangePosition {
    /// The revision of the change.
    pub revision: Revision,
    /// The number of earlier changes in that revision.
    pub op: u32,
}

/// A key with its states at two revisions. `None`: the key did not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyDiff {
    /// The key.
    pub key: Key,
    /// The earlier state.
    pub before: Option<Version>,
    /// The later state.
    pub after: Option<Version>,
}

impl KeyDiff {
    /// Returns the total size of the key and the retained values, in bytes.
    pub fn size_bytes(&self) -> usize {
        let values = [&self.before, &self.after].into_iter().flatten().filter_map(Version::retained);
        self.key.len() + values.map(|stored| stored.value().len()).sum::<usize>()
    }

    /// Whether a value of either state was dropped from the history.
    pub fn lacks_value(&self) -> bool {
        [&self.before, &self.after].into_iter().flatten().any(|version| version.retained().is_none())
    }

    /// Whether the two states are known to have the same value, lease and type, or are both absent.
    pub fn is_unchanged(&self) -> bool {
        match (&self.before, &self.after) {
            (Some(Version::Retained(before)), Some(Version::Retained(after))) => {
                (before.value(), before.lease()) == (after.value(), after.lease())
                    && before.value_type().is_like(after.value_type())
            }
            (before, after) => before == after,
        }
    }
}

/// The most revisions that [`Store::replaced`] reads. Each call visits them all. An import of a million keys has fewer.
pub const MAX_MERGED_REVISIONS: u64 = 16_384;

/// A key that a period has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaced {
    /// The key.
    pub key: Key,
    /// Its state before the period; `None` if it did not exist.
    pub before: Option<Version>,
    /// Whether it is known to have changed again after the period.
    pub is_changed_since: bool,
}

/// The number of keys that a range had at a revision. No later write changes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeCount {
    /// The range.
    pub range: KeyRange,
    /// The revision.
    pub revision: Revision,
    /// The number of keys.
    pub keys: u64,
}

/// The last change of a key: its current value, or its deletion.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latest<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) revision: Revision,
    pub(crate) stored: Option<&'a StoredValue>,
}

impl<'a> Latest<'a> {
    fn set((key, stored): (&'a [u8], &'a StoredValue)) -> Self {
        Self { key, revision: stored.mod_revision, stored: Some(stored) }
    }

    const fn deleted((key, revision): (&'a [u8], Revision)) -> Self {
        Self { key, revision, stored: None }
    }
}

impl Store {
    /// Returns the size and extent of the history. O(1).
    pub fn history_status(&self) -> HistoryStatus {
        self.history.status(self.data_size())
    }

    /// Whether the history would keep the values of a range if it were deleted now, so that the deletion could be
    /// undone. Later writes can still evict them. Scans the range.
    pub fn can_undo_delete(&self, range: &KeyRange) -> bool {
        let needed_bytes: u64 = self.range(range).map(|(key, _)| deletion_bytes(key)).sum();
        needed_bytes <= self.capacity().deletions_bytes(self.memory(), self.feature_level())
            && self.history.can_retain_deletion(self.range(range), self.data_size())
    }

    /// Like [`Self::can_undo_delete`], for a change that deletes or overwrites only some keys with a prefix. It is an
    /// estimate from their number and size. O(log n).
    pub fn can_undo_replace(&self, prefix: &[u8], replaced: Usage) -> bool {
        let all = self.usage(&KeyRange::default());
        let replaced = Usage { keys: replaced.keys.min(all.keys), bytes: replaced.bytes.min(all.bytes) };
        self.history.can_retain_usage(prefix, replaced, self.data_size())
    }

    /// Whether history or tombstones await eviction at a time, in milliseconds since the Unix epoch. Every command
    /// evicts a bounded amount; without commands, the leader must propose [`Command::Noop`](crate::Command::Noop).
    pub fn is_eviction_due(&self, time_ms: u64) -> bool {
        self.history.is_eviction_due(self.data_size(), time_ms)
            || self.tombstones.is_over_limit() && self.has_tombstones_until(self.revision)
    }

    /// Returns the last of the oldest revisions that only a space quota keeps: they exceed the default limit for old
    /// revisions, and no other limit is set. It considers those written before a time, in milliseconds since the Unix
    /// epoch, and stops after about `max_records` changes.
    pub fn excess_history(&self, before_ms: u64, max_records: usize) -> Option<Revision> {
        self.history.excess(self.data_size(), before_ms, max_records)
    }

    /// Returns the revision from which to read the changes since a time, in milliseconds since the Unix epoch. Below
    /// the floor, it may be earlier than needed; a read from there fails unless that makes no difference. O(log n).
    ///
    /// # Errors
    /// Fails if the history has nothing from before that time, and has discarded something.
    pub fn revision_before(&self, time_ms: u64) -> Result<Revision, Compacted> {
        self.history.revision_before(time_ms)
    }

    /// Whether a restore has skipped a revision above the history's floor. Such a revision cannot be read.
    pub fn is_skipped(&self, revision: Revision) -> bool {
        self.history.is_skipped(revision)
    }

    /// Returns the oldest revision from which on every revision of a range can be read with its values, except those
    /// that a restore skipped. Some older ones may be readable too. Scans the history.
    pub fn oldest_revision(&self, range: &KeyRange) -> Revision {
        let floor = self.history.floor().max(self.history.settings.compacted);
        let is_dropped = |record: &Record| matches!(record.before, Before::Dropped(_));
        let mut incomplete = self.history.between(floor, self.history.oldest_revision());
        let last_dropped = incomplete.rfind(|(_, changeset)| {
            changeset.positions_in(range).iter().any(|op| is_dropped(&changeset.records()[*op as usize]))
                || changeset
                    .schemas()
                    .iter()
                    .any(|change| change.is_dropped() && range.encloses(&change.range()))
        });
        last_dropped.map_or(floor, |(revision, _)| revision)
    }

    /// Returns the revision and key of each change after a revision, in order; `None` if some were evicted,
    /// or the cluster was restored since.
    pub fn changed_keys(&self, known: Revision) -> Option<impl Iterator<Item = (Revision, &[u8])>> {
        let changesets = self.history.after(known);
        let keys = changesets.flat_map(|(revision, changeset)| {
            changeset.records().iter().map(move |record| (revision, &*record.key))
        });
        (known >= self.history.floor().max(self.history.settings.restored)).then_some(keys)
    }

    /// Returns a key's value as of a revision, which must not be in the future.
    ///
    /// # Errors
    /// Fails if the history lacks the value, or cannot tell whether the key existed.
    pub fn get_at(&self, key: &[u8], revision: Revision) -> Result<Option<StoredValue>, Compacted> {
        self.check_compaction(revision)?;
        let version = self.version_at(key, revision)?;
        version.map(|version| version.retained().cloned().ok_or(Compacted)).transpose()
    }

    /// Returns the number of keys that a range had at a revision, which must not be in the future. Scans the keys that
    /// have changed since.
    ///
    /// # Errors
    /// Fails if the history lacks a record that the count needs.
    pub fn count_at(&self, range: &KeyRange, revision: Revision) -> Result<u64, Compacted> {
        let mut count = self.usage(range).keys;
        if revision < self.revision {
            self.check_range(range, revision)?;
            for latest in self.changed_since(revision, range) {
                count += u64::from(self.rewind(latest, revision)?.is_some());
                count -= u64::from(latest.stored.is_some());
            }
        }
        Ok(count)
    }

    /// Returns the same as [`Self::count_at`] at the revision of `known`. If that is the count of a slightly
    /// larger range, it scans only the changed keys by which the two ranges differ.
    ///
    /// # Errors
    /// Fails if the history lacks a record that the count needs.
    pub fn count_from(&self, known: &RangeCount, range: &KeyRange) -> Result<u64, Compacted> {
        let revision = known.revision;
        // Below the floor, only a scan of the range shows whether the history has all of its records.
        let has_records = revision >= self.history.floor();
        let visits = |range: &KeyRange| self.usage(range).keys + self.tombstones_in(range);
        if !has_records || !known.range.encloses(range) || visits(&known.range) >= 2 * visits(range) {
            return self.count_at(range, revision);
        }

        let before = KeyRange { start: known.range.start.clone(), end: Some(range.start.clone()) };
        let mut outside = self.count_at(&before, revision)?;
        if let Some(end) = &range.end {
            let after = KeyRange { start: end.clone(), end: known.range.end.clone() };
            outside += self.count_at(&after, revision)?;
        }
        Ok(known.keys.saturating_sub(outside))
    }

    /// Returns the result of a List in a transaction that has not changed anything yet, or that reads the present.
    pub(super) fn listed(&self, selection: &Selection) -> Result<Page, Compacted> {
        self.listed_within(selection, usize::MAX)
    }

    /// Like [`Self::listed`], but cuts a complete selection short at `max_bytes`.
    pub(super) fn listed_within(&self, selection: &Selection, max_bytes: usize) -> Result<Page, Compacted> {
        let revision = selection.revision.unwrap_or(self.revision);
        let count = selection.is_complete.then(|| self.count_at(&selection.range, revision)).transpose()?;
        let page = if selection.count_only && count.is_some() {
            Page::default()
        } else if selection.is_complete {
            self.page_at(&Selection { max_bytes, ..selection.clone() }, revision)?
        } else {
            self.page_at(selection, revision)?
        };
        Ok(Page { count: count.or(page.count), ..page })
    }

    /// Like [`Self::page`], as of a revision, which must not be in the future. A count scans the changed keys.
    ///
    /// # Errors
    /// Fails if the history lacks something that the page needs.
    pub fn page_at(&self, selection: &Selection, revision: Revision) -> Result<Page, Compacted> {
        if revision >= self.revision {
            return Ok(self.page(selection));
        }
        let range = &selection.range;
        self.check_range(range, revision)?;
        if selection.is_plain_count() {
            return Ok(Page { count: Some(self.count_at(range, revision)?), ..Page::default() });
        }
        let keys: Box<dyn Iterator<Item = Latest<'_>>> = if selection.scans_in_reverse() {
            let deleted = self.tombstones.reversed_after(revision, range).map(Latest::deleted);
            Box::new(
                self.range_reversed(range)
                    .map(Latest::set)
                    .merge_by(deleted, |one, other| one.key > other.key),
            )
        } else {
            let deleted = self.tombstones.after(revision, range).map(Latest::deleted);
            Box::new(self.range(range).map(Latest::set).merge_by(deleted, |one, other| one.key <= other.key))
        };
        // A dropped value fails the read only if its key ends up in the page, so it is first listed as empty.
        let mut result = Ok(());
        let mut dropped = Vec::new();
        let found = keys.map_while(|latest| {
            if latest.revision <= revision {
                return Some(latest.stored.map(|stored| (latest.key, Cow::Borrowed(stored))));
            }
            let record = self.history.first_after(latest.key, revision, latest.revision);
            Some(match &record.map_err(|compacted| result = Err(compacted)).ok()?.before {
                Before::Absent { .. } => None,
                Before::Retained { stored, .. } => Some((latest.key, Cow::Borrowed(stored))),
                Before::Dropped(metadata) => {
                    dropped.push(latest.key);
                    Some((latest.key, Cow::Owned(metadata.without_value().into())))
                }
            })
        });
        let page = selection.select(found.flatten());
        dropped.sort_unstable();
        // A dropped value cannot be sorted.
        let is_unsortable = selection.sort == Sort::Value && !dropped.is_empty();
        let lacks_value = page.items.iter().any(|pair| dropped.binary_search(&&*pair.key).is_ok());
        result.and(if is_unsortable || lacks_value && !selection.keys_only {
            Err(Compacted)
        } else {
            Ok(page)
        })
    }

    /// Returns the keys of a range that were changed after revision `from` and up to `to`, with their states at both
    /// revisions, in key order. Includes keys that ended up [unchanged](KeyDiff::is_unchanged). Scans all keys of the
    /// range that changed after `from`.
    ///
    /// # Errors
    /// Fails, here or in an item, if the history lacks a record. Dropped values are not errors.
    pub fn diff<'a>(
        &'a self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
    ) -> Result<impl Iterator<Item = Result<KeyDiff, Compacted>> + use<'a>, Compacted> {
        self.check_range(range, from)?;
        self.check_compaction(to)?;
        let diff = move |latest: Latest<'_>| {
            let before = self.rewind(latest, from)?;
            let after = self.rewind(latest, to)?;
            let written =
                |version: &Option<Version>| version.as_ref().map(|version| version.metadata().mod_revision);
            Ok((written(&before) != written(&after)).then(|| KeyDiff {
                key: latest.key.into(),
                before,
                after,
            }))
        };
        Ok(self.changed_since(from, range).filter_map(move |latest| diff(latest).transpose()))
    }

    /// Returns what the revisions after `from` and up to `to` have replaced in a range, in key order. Unlike
    /// [`Self::diff`], it needs neither the later history nor the tombstones, but it needs each of those revisions.
    ///
    /// # Errors
    /// Fails if the history lacks one of the revisions, or if there are more than [`MAX_MERGED_REVISIONS`].
    pub fn replaced<'a>(
        &'a self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
    ) -> Result<impl Iterator<Item = Replaced> + use<'a>, Compacted> {
        self.check_compaction(from)?;
        if to.get().saturating_sub(from.get()) > MAX_MERGED_REVISIONS {
            return Err(Compacted);
        }
        let mut lists = Vec::new();
        for revision in (from.get() + 1..=to.get()).map(Revision::new) {
            let changeset = self.history.retained(revision).ok_or(Compacted)?;
            let record = move |op: &u32| (&changeset.records()[*op as usize], revision);
            lists.push(changeset.positions_in(range).iter().map(record));
        }

        let mut records = lists.into_iter().kmerge_by(|a, b| (&*a.0.key, a.1) < (&*b.0.key, b.1)).peekable();
        Ok(iter::from_fn(move || {
            let (first, _) = records.next()?;
            let last = records.peeking_take_while(|(next, _)| next.key == first.key).last();
            let ends_deleted = last.map_or(first, |(last, _)| last).is_delete;
            // A key without a value or a tombstone was deleted long ago.
            let is_changed_since =
                self.latest(&first.key).map_or(!ends_deleted, |latest| latest.revision > to);
            Some(Replaced { key: first.key.clone(), before: first.before.version(), is_changed_since })
        }))
    }

    /// Returns the sum of the hashes of all pairs as of a revision, which must not be in the future. Unlike
    /// [`Self::state_hash`], it depends on nothing that changes without a new revision. Scans the changed keys.
    ///
    /// # Errors
    /// Fails if the history lacks a record or a value.
    pub fn pairs_hash_at(&self, revision: Revision) -> Result<u128, Compacted> {
        if revision >= self.revision {
            return Ok(self.totals.hash_sum);
        }
        let mut diffs = self.diff(&KeyRange::default(), revision, self.revision)?;
        diffs.try_fold(self.totals.hash_sum, |sum, diff| {
            let KeyDiff { key, before, after } = diff?;
            let hash = |version: Option<Version>| {
                version.map_or(Ok(0), |version| Ok(pair_hash(&key, version.retained().ok_or(Compacted)?)))
            };
            Ok(sum.wrapping_sub(hash(after)?).wrapping_add(hash(before)?))
        })
    }

    /// Returns the retained changes of a range after revision `from` and before `end`, newest first. Scans the history;
    /// for a single key, only its archive. See [`Self::lists_changes_after`] for whether the list is complete.
    pub fn changes<'a>(
        &'a self,
        range: &'a KeyRange,
        from: Revision,
        end: ChangePosition,
    ) -> impl Iterator<Item = Result<PastChange, Compacted>> {
        let floor = self.history.floor();
        let newest = end.revision.min(self.revision);
        // For a single key, jump from each change to the previous one.
        let candidate = move |upto: Revision| match range.key() {
            Some(key) => self.last_change(key, upto),
            None => Some(self.history.last_written(upto)),
        };
        let revisions = iter::successors(candidate(newest), move |revision| {
            candidate(Revision::new(revision.get().checked_sub(1)?))
        });
        let logged = revisions.take_while(move |revision| *revision > from.max(floor));
        let logged = logged.filter_map(|revision| Some((revision, self.history.get(revision)?)));
        logged.chain(self.history.archived(from, newest)).flat_map(move |(revision, changeset)| {
            let mut ops = changeset.positions_in(range).to_vec();
            ops.sort_unstable();
            let positions = ops.into_iter().rev().map(move |op| ChangePosition { revision, op });
            let changes = positions.filter(move |position| *position < end).map(move |position| {
                let record = &changeset.records()[position.op as usize];
                let key = record.key.clone();
                let before = record.before.version();
                let diff = KeyDiff { key, before, after: self.written_by(record, revision)? };
                let message = changeset.message().cloned();
                Ok(PastChange {
                    position,
                    author: changeset.author.clone(),
                    message,
                    diff,
                    cause: record.cause,
                })
            });
            // What an archived change wrote is unknown if the key's next change is missing.
            changes.filter(move |change| change.is_ok() || revision > floor)
        })
    }

    /// Whether the history has a record of every change of a range after a revision. Below the floor, that takes a scan
    /// of the changed keys.
    pub fn lists_changes_after(&self, range: &KeyRange, known: Revision) -> bool {
        let is_archived = |key| {
            let previous = |changed: &Revision| Some(self.history.find(key, *changed)?.before.since());
            iter::successors(self.last_change(key, self.history.floor()), previous)
                .any(|since| since <= known)
        };
        known >= self.history.floor() && !self.is_skipped(known)
            || self.check_range(range, known).is_ok()
                && self.changed_since(known, range).all(|latest| is_archived(latest.key))
    }

    /// Returns the smallest range with all keys and schemas that a revision changed, if it is in the history's archive.
    pub fn archived_span(&self, revision: Revision) -> Option<KeyRange> {
        let (_, changeset) =
            self.history.archived(Revision::new(revision.get().checked_sub(1)?), revision).next()?;
        let by_key = changeset.positions_in(&KeyRange::default());
        let only = |op: &u32| KeyRange::only(&Bytes::copy_from_slice(&changeset.records()[*op as usize].key));
        let keys = by_key.first().into_iter().chain(by_key.last()).map(only);
        keys.chain(changeset.schemas().iter().map(SchemaChange::range)).reduce(|one, other| KeyRange {
            start: one.start.min(other.start),
            end: one.end.zip(other.end).map(|(one, other)| one.max(other)),
        })
    }

    /// Whether no key of a range changed between a revision and the history's floor. Scans the changed keys.
    pub(crate) fn is_unchanged_until_floor(&self, range: &KeyRange, known: Revision) -> bool {
        let is_unchanged =
            |key| self.last_change(key, self.history.floor()).is_some_and(|last| last <= known);
        self.check_range(range, known).is_ok()
            && self.changed_since(known, range).all(|latest| is_unchanged(latest.key))
    }

    /// Returns the revision of a key's last change, even if that deleted it; 0 if none is known.
    pub fn last_changed(&self, key: &[u8]) -> Revision {
        self.latest(key).map_or(Revision::new(0), |latest| latest.revision)
    }

    /// Returns why a key that has left a lease was deleted; `None` if it was overwritten instead, or if that is not
    /// recorded. Visits the key's changes since then.
    pub fn cause_of_leaving(&self, key: &[u8], lease: LeaseId) -> Option<DeleteCause> {
        let newest = self.history.find(key, self.last_changed(key));
        let mut records = iter::successors(newest, |record| self.history.find(key, record.before.since()));
        let had_lease = |before: Version| before.metadata().lease == lease;
        records.find(|record| record.before.version().is_some_and(had_lease))?.cause
    }

    /// Returns the version that a change wrote; `None` for a deletion.
    pub(crate) fn written_by(
        &self,
        record: &Record,
        revision: Revision,
    ) -> Result<Option<Version>, Compacted> {
        if record.is_delete {
            Ok(None)
        } else {
            self.version_at(&record.key, revision)?.ok_or(Compacted).map(Some)
        }
    }

    /// Returns the keys of a range that were set or deleted after a revision, in key order.
    pub(crate) fn changed_since<'a>(
        &'a self,
        known: Revision,
        range: &KeyRange,
    ) -> impl Iterator<Item = Latest<'a>> + use<'a> {
        let end = range.end.clone();
        let newer = self.map.range_since(Bound::Included(&range.start), known.next());
        let in_range =
            newer.take_while(move |(key, _)| end.as_ref().is_none_or(|end: &Bytes| *key < &end[..]));
        let set = in_range.map(Latest::set);
        let deleted = self.tombstones.after(known, range).map(Latest::deleted);
        set.filter(move |latest| latest.revision > known).merge_by(deleted, |one, other| one.key <= other.key)
    }

    fn latest<'a>(&'a self, key: &'a [u8]) -> Option<Latest<'a>> {
        match self.map.get(key) {
            Some(stored) => Some(Latest::set((key, stored))),
            None => self.tombstones.get(key).map(|revision| Latest::deleted((key, revision))),
        }
    }

    /// Returns the revision of a key's last change up to `revision`, or a revision that the history has evicted.
    fn last_change(&self, key: &[u8], revision: Revision) -> Option<Revision> {
        let latest = self.latest(key)?.revision;
        if latest <= revision {
            return Some(latest);
        }
        self.history.first_after(key, revision, latest).ok().map(|record| record.before.since())
    }

    fn version_at(&self, key: &[u8], revision: Revision) -> Result<Option<Version>, Compacted> {
        match self.latest(key) {
            Some(latest) => self.rewind(latest, revision),
            None if revision >= self.tombstones.compacted_through() => Ok(None),
            None => Err(Compacted),
        }
    }

    /// Returns the state that a key had at a revision.
    fn rewind(&self, latest: Latest<'_>, revision: Revision) -> Result<Option<Version>, Compacted> {
        if latest.revision <= revision {
            return Ok(latest.stored.cloned().map(Version::Retained));
        }
        Ok(self.history.first_after(latest.key, revision, latest.revision)?.before.version())
    }

    fn check_compaction(&self, revision: Revision) -> Result<(), Compacted> {
        if self.history.is_unreadable(revision) { Err(Compacted) } else { Ok(()) }
    }

    /// Checks that the map and the tombstones name every key that the range has had since a revision.
    fn check_range(&self, range: &KeyRange, revision: Revision) -> Result<(), Compacted> {
        self.check_compaction(revision)?;
        let is_known_key = || range.key().is_some_and(|key| self.latest(key).is_some());
        if revision >= self.tombstones.compacted_through() || is_known_key() {
            Ok(())
        } else {
            Err(Compacted)
        }
    }
}
