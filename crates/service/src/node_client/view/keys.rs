//! The keys that a permission covers, now and in the history.

use std::sync::Arc;

use bytes::Bytes;
use lograft_kv::{
    Access, ChangeBatch, ChangePosition, Compacted, Compare, DeleteCause, HistoryRead, HistoryStatus,
    KeyDiff, KeyRange, Lease, Op, Page, PastChange, PastSchemaChange, RangeCount, Replaced, Schema,
    SchemaRevert, Selection, Store, StoredValue, Subject, TreeEntry, Txn, Usage, Watcher, containing, joined,
};
use lograft_types::level::Feature;
use lograft_types::{LeaseId, Revision};

use crate::access::authorizer::Permission;
use crate::offload::KEY_BYTES;

/// A store that shows a range only if the permission that the read has named covers all of it, with auth disabled too.
/// Reading another range is a bug: a debug build panics, and a release build finds nothing there.
///
/// The methods are those of [`Store`].
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    pub(super) store: Store,
    /// Sorted, and not adjacent.
    covered: Arc<[KeyRange]>,
}

/// What a reader of a key may know about its lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseTerms {
    pub(crate) ttl_ms: u64,
    pub(crate) granted_revision: Revision,
    pub(crate) is_key_ttl: bool,
}

impl From<&Lease> for LeaseTerms {
    fn from(&Lease { ttl_ms, granted_revision, is_key_ttl, .. }: &Lease) -> Self {
        Self { ttl_ms, granted_revision, is_key_ttl }
    }
}

/// The ranges whose values a permission allows to read.
fn covered_by(permission: Permission<'_>) -> Vec<KeyRange> {
    match permission {
        Permission::Read(range) => vec![range.clone()],
        Permission::ReadEach(ranges) => ranges.to_vec(),
        Permission::ReadKey(key) => vec![KeyRange::only(key)],
        Permission::Txn(txn) => returned_ranges(txn),
        Permission::Backup | Permission::SeeHashes => vec![KeyRange::default()],
        Permission::Authenticated
        | Permission::Write(_)
        | Permission::Undo(_)
        | Permission::Renew(_)
        | Permission::GrantLeases
        | Permission::Observe
        | Permission::Operate => Vec::new(),
    }
}

fn returned_ranges(txn: &Txn) -> Vec<KeyRange> {
    let mut ranges = Vec::new();
    txn.for_each_operation(&mut |operation| match operation {
        Op::Get { key } | Op::Set { key, prev_kv: true, .. } | Op::Delete { key, prev_kv: true } => {
            ranges.push(KeyRange::only(key));
        }
        Op::List(Selection { range, .. }) | Op::DeleteRange { range, prev_kv: true } => {
            ranges.push(range.clone())
        }
        Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } | Op::Txn(_) => {}
    });
    ranges
}

/// Facts that concern no particular key.
impl Keys {
    pub(super) fn new(store: Store, permission: Permission<'_>) -> Self {
        let mut covered = covered_by(permission);
        covered.retain(|range| !range.is_empty());
        Self { store, covered: joined(covered).into() }
    }

    #[cfg(test)]
    pub(crate) fn all(store: &Store) -> Self {
        Self::new(store.clone(), Permission::Backup)
    }

    pub(crate) fn revision(&self) -> Revision {
        self.store.revision()
    }

    pub(crate) fn history_status(&self) -> HistoryStatus {
        self.store.history_status()
    }

    pub(crate) fn is_skipped(&self, revision: Revision) -> bool {
        self.store.is_skipped(revision)
    }

    pub(crate) fn revision_before(&self, time_ms: u64) -> Result<Revision, Compacted> {
        self.store.revision_before(time_ms)
    }

    pub(crate) fn is_enabled(&self, feature: Feature) -> bool {
        self.store.is_enabled(feature)
    }

    /// The auth state for further permission checks; `None` if auth is disabled.
    pub(crate) fn enabled_access(&self) -> Option<&Arc<Access>> {
        self.store.enabled_access()
    }

    pub(crate) fn lease(&self, id: LeaseId) -> Option<LeaseTerms> {
        self.store.lease(id).map(LeaseTerms::from)
    }

    /// Like [`Self::lease`], if `user` may attach keys to it.
    pub(crate) fn lease_for(&self, user: Option<&Subject<'_>>, id: LeaseId) -> Option<LeaseTerms> {
        self.store.lease_for(user, id).map(LeaseTerms::from)
    }
}

/// Estimates that schedule work, and so count all keys. They must not reach a response.
impl Keys {
    /// The cost of visiting all keys of a range, as an equivalent number of bytes to process.
    pub(crate) fn scan_cost_bytes(&self, range: &KeyRange) -> usize {
        let Usage { keys, bytes } = self.store.usage(range);
        usize::try_from(KEY_BYTES as u64 * keys + bytes).unwrap_or(usize::MAX)
    }

    /// The cost of visiting all keys and tombstones of a range, as a read of a past revision or a diff may.
    pub(crate) fn past_cost_bytes(&self, range: &KeyRange) -> usize {
        let tombstones = usize::try_from(self.store.tombstones_in(range)).unwrap_or(usize::MAX);
        self.scan_cost_bytes(range).saturating_add(tombstones.saturating_mul(KEY_BYTES))
    }

    /// The keys and bytes that a comparison of a range visits.
    pub(crate) fn compared(&self, comparison: &Compare) -> Usage {
        self.store.usage(&comparison.keys.range())
    }
}

/// Where the documents of schemas lie, so that a change in several revisions can avoid dividing one.
impl Keys {
    /// See [`Schemas::document_of`](lograft_kv::Schemas::document_of).
    pub(crate) fn document_of<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        self.store.schemas().document_of(key)
    }

    /// The prefix and the overrides of each schema that has keys in a range. One may occur twice.
    pub(crate) fn schema_prefixes<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = [&'a str; 2]> {
        self.store.schemas().within(range).map(|schema| [&*schema.prefix, &*schema.overrides])
    }
}

/// Reads of keys.
impl Keys {
    pub(crate) fn covers(&self, range: &KeyRange) -> bool {
        range.is_empty()
            || containing(&self.covered, &range.start).is_some_and(|covering| covering.encloses(range))
    }

    fn within(&self, range: &KeyRange) -> Option<&Store> {
        self.store_if(self.covers(range))
    }

    fn at(&self, key: &[u8]) -> Option<&Store> {
        self.store_if(containing(&self.covered, key).is_some())
    }

    fn store_if(&self, is_covered: bool) -> Option<&Store> {
        // This crate's own tests check what a release build does.
        debug_assert!(is_covered || cfg!(test), "a read should name a permission for all that it reads");
        is_covered.then_some(&self.store)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        self.at(key)?.get(key)
    }

    pub(crate) fn get_at(&self, key: &[u8], revision: Revision) -> Result<Option<StoredValue>, Compacted> {
        self.at(key).map_or(Ok(None), |store| store.get_at(key, revision))
    }

    pub(crate) fn last_changed(&self, key: &[u8]) -> Revision {
        self.at(key).map_or(Revision::new(0), |store| store.last_changed(key))
    }

    pub(crate) fn cause_of_leaving(&self, key: &[u8], lease: LeaseId) -> Option<DeleteCause> {
        self.at(key)?.cause_of_leaving(key, lease)
    }

    pub(crate) fn usage(&self, range: &KeyRange) -> Usage {
        self.within(range).map_or_else(Usage::default, |store| store.usage(range))
    }

    pub(crate) fn tombstones_in(&self, range: &KeyRange) -> u64 {
        self.within(range).map_or(0, |store| store.tombstones_in(range))
    }

    pub(crate) fn range<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], &'a StoredValue)> + use<'a> {
        self.within(range).map(|store| store.range(range)).into_iter().flatten()
    }

    pub(crate) fn page(&self, selection: &Selection) -> Page {
        self.within(&selection.range).map_or_else(Page::default, |store| store.page(selection))
    }

    pub(crate) fn page_at(&self, selection: &Selection, revision: Revision) -> Result<Page, Compacted> {
        self.within(&selection.range)
            .map_or_else(|| Ok(Page::default()), |store| store.page_at(selection, revision))
    }

    pub(crate) fn count_at(&self, range: &KeyRange, revision: Revision) -> Result<u64, Compacted> {
        self.within(range).map_or(Ok(0), |store| store.count_at(range, revision))
    }

    pub(crate) fn count_from(&self, known: &RangeCount, range: &KeyRange) -> Result<u64, Compacted> {
        self.within(range).map_or(Ok(0), |store| store.count_from(known, range))
    }

    /// Evaluates the comparisons of the transaction that the read has named. Some need only the permission to write.
    pub(crate) fn compare(&self, comparisons: &[Compare]) -> bool {
        self.store.compare(comparisons)
    }

    pub(crate) fn children(
        &self,
        prefix: &Bytes,
        start: &Bytes,
        reverse: bool,
    ) -> impl Iterator<Item = TreeEntry> {
        let store = self.within(&KeyRange::prefix(prefix));
        store.map(|store| store.children(prefix, start, reverse)).into_iter().flatten()
    }

    pub(crate) fn largest(
        &self,
        prefix: &Bytes,
        depth: usize,
        limit: usize,
    ) -> Option<[impl Iterator<Item = TreeEntry>; 2]> {
        Some(self.within(&KeyRange::prefix(prefix))?.largest(prefix, depth, limit))
    }

    pub(crate) fn search<'a>(
        &'a self,
        range: &KeyRange,
        text: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], Option<TreeEntry>)> + use<'a> {
        self.within(range).map(|store| store.search(range, text)).into_iter().flatten()
    }

    pub(crate) fn diff<'a>(
        &'a self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
    ) -> Result<impl Iterator<Item = Result<KeyDiff, Compacted>> + use<'a>, Compacted> {
        let diffs = self.within(range).map(|store| store.diff(range, from, to)).transpose()?;
        Ok(diffs.into_iter().flatten())
    }

    pub(crate) fn replaced<'a>(
        &'a self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
    ) -> Result<impl Iterator<Item = Replaced> + use<'a>, Compacted> {
        let replaced = self.within(range).map(|store| store.replaced(range, from, to)).transpose()?;
        Ok(replaced.into_iter().flatten())
    }

    pub(crate) fn changes<'a>(
        &'a self,
        range: &'a KeyRange,
        from: Revision,
        end: ChangePosition,
    ) -> impl Iterator<Item = Result<PastChange, Compacted>> {
        self.within(range).map(|store| store.changes(range, from, end)).into_iter().flatten()
    }

    pub(crate) fn schema(&self, prefix: &str) -> Option<&Arc<Schema>> {
        self.within(&KeyRange::prefix(&Bytes::copy_from_slice(prefix.as_bytes())))?.schemas().get(prefix)
    }

    pub(crate) fn schema_changes<'a>(
        &'a self,
        range: &'a KeyRange,
        from: Revision,
        end: ChangePosition,
    ) -> impl Iterator<Item = PastSchemaChange> {
        self.within(range).map(|store| store.schema_changes(range, from, end)).into_iter().flatten()
    }

    pub(crate) fn schema_reverts(
        &self,
        range: &KeyRange,
        from: Revision,
        to: Revision,
    ) -> Result<Vec<SchemaRevert>, Compacted> {
        self.within(range).map_or(Ok(Vec::new()), |store| store.schema_reverts(range, from, to))
    }

    pub(crate) fn lists_changes_after(&self, range: &KeyRange, known: Revision) -> bool {
        self.within(range).is_none_or(|store| store.lists_changes_after(range, known))
    }

    pub(crate) fn oldest_revision(&self, range: &KeyRange) -> Revision {
        self.within(range).map_or_else(|| self.revision(), |store| store.oldest_revision(range))
    }

    /// The part of `range` that an archived revision has changed.
    pub(crate) fn archived_span(&self, range: &KeyRange, revision: Revision) -> Option<KeyRange> {
        Some(self.within(range)?.archived_span(revision)?.and(range))
    }

    pub(crate) fn pairs_hash_at(&self, revision: Revision) -> Result<u128, Compacted> {
        self.within(&KeyRange::default()).map_or(Ok(0), |store| store.pairs_hash_at(revision))
    }

    /// Reads a watcher's next changes. If the history lacks them, returns the next batch of a coalesced diff.
    pub(crate) fn next_changes(&self, watcher: &mut Watcher, max_bytes: usize) -> Option<ChangeBatch> {
        if watcher.ranges().iter().any(|range| self.within(range).is_none()) {
            return None;
        }
        match watcher.read(&self.store, max_bytes) {
            HistoryRead::ChangeBatch(batch) => Some(batch),
            HistoryRead::Behind => watcher.catch_up(&self.store, max_bytes),
            HistoryRead::Nothing | HistoryRead::Early(_) | HistoryRead::Unfinished => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::Command;

    use super::*;

    fn prefix(text: &'static str) -> KeyRange {
        KeyRange::prefix(&Bytes::from(text))
    }

    /// For each way to read, whether it finds the one key with `folder`.
    fn finds(keys: &Keys, folder: &'static str) -> Vec<bool> {
        let range = prefix(folder);
        let key = format!("{folder}k");
        let folder = Bytes::from(folder);
        let first = Revision::EMPTY_STORE;
        let now = keys.revision();
        let selection = Selection::all(range.clone());
        let end = ChangePosition { revision: now, op: u32::MAX };
        vec![
            keys.get(key.as_bytes()).is_some(),
            keys.get_at(key.as_bytes(), now).unwrap().is_some(),
            keys.last_changed(key.as_bytes()) > first,
            keys.usage(&range).keys > 0,
            keys.range(&range).count() > 0,
            !keys.page(&selection).items.is_empty(),
            !keys.page_at(&selection, now).unwrap().items.is_empty(),
            keys.count_at(&range, now).unwrap() > 0,
            keys.children(&folder, &Bytes::new(), false).count() > 0,
            keys.largest(&folder, 1, 1).is_some(),
            keys.search(&range, b"k").count() > 0,
            keys.diff(&range, first, now).unwrap().count() > 0,
            keys.replaced(&range, first, now).unwrap().count() > 0,
            keys.changes(&range, first, end).count() > 0,
        ]
    }

    #[test]
    fn only_the_keys_of_the_named_permission_are_visible() {
        let mut store = Store::new();
        for key in ["a/k", "b/k", "c/k"] {
            let set = Command::Set { key: key.into(), value: "v".into(), if_mod_revision: None };
            store.apply(store.applied().next(), &set.encode()).unwrap();
        }
        let ranges = [prefix("c/"), prefix("a/")];
        let delete = |folder, prev_kv| Op::DeleteRange { range: prefix(folder), prev_kv };
        let inner = Txn { failure: vec![delete("b/", true), delete("c/", false)], ..Txn::default() };
        let txn =
            Txn { success: vec![Op::List(Selection::all(prefix("a/"))), Op::Txn(inner)], ..Txn::default() };
        let write = Command::Txn(txn.clone());

        for (permission, visible) in [
            (Permission::Read(&ranges[1]), [true, false, false]),
            (Permission::ReadEach(&ranges), [true, false, true]),
            (Permission::Txn(&txn), [true, true, false]),
            (Permission::SeeHashes, [true; 3]),
            (Permission::Authenticated, [false; 3]),
            (Permission::Write(&write), [false; 3]),
            (Permission::Undo(&ranges[1]), [false; 3]),
            (Permission::Renew(&ranges[1]), [false; 3]),
            (Permission::Operate, [false; 3]),
        ] {
            let keys = Keys::new(store.clone(), permission);
            for (folder, is_visible) in ["a/", "b/", "c/"].into_iter().zip(visible) {
                let found = finds(&keys, folder);
                assert_eq!(found, vec![is_visible; found.len()], "{folder} with {permission:?}");
            }
            let sees_all = visible == [true; 3];
            assert_eq!(keys.range(&KeyRange::default()).count(), if sees_all { 3 } else { 0 });
        }
    }
}
