//! Builds a store from keys and leases that no log has produced, such as those in a snapshot of etcd.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use lograft_types::{LeaseId, LogIndex, Revision};

use super::Store;
use crate::access::Access;
use crate::access::state::AuthState;
use crate::command::effect::VersionedValue;
use crate::history::History;
use crate::leases::types::{Attachment, Lease};
use crate::line::Totals;
use crate::line::change::HistoryLine;
use crate::map::key::Key;
use crate::map::ordered_map::OrderedMap;
use crate::map::stored_value::StoredValue;
use crate::store::capacity::type_bytes;

/// A state that no log has produced. Its maker must have checked it against the invariants of [`Store`].
#[derive(Debug, Default)]
pub struct Import {
    /// The current revision.
    pub revision: Revision,
    /// The current keys.
    pub pairs: ImportedPairs,
    /// The leases, including all to which `pairs` are attached.
    pub leases: BTreeMap<LeaseId, Lease>,
    /// The users and roles.
    pub access: Access,
    /// The latest changes, oldest first. They are complete for consecutive revisions up to the current one, change no
    /// key twice in a revision, and give each key the metadata that a Set would.
    pub history: VecDeque<ImportedChange>,
    /// The time to record for those changes, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The revision of the last explicit compaction, or 0. The values that it replaced are dropped from `history`.
    pub compacted: Revision,
    /// The revision of the last restore, or 0. It precedes `history`, and a watch assumes that it has no events.
    pub restored: Revision,
}

/// The keys of an [`Import`]. They become the store's map, so an import takes no more memory than its result.
#[derive(Debug, Default)]
pub struct ImportedPairs(OrderedMap<StoredValue>);

impl ImportedPairs {
    /// Returns the value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        self.0.get(key)
    }

    /// Sets a key, or deletes it if `value` is `None`. Returns its previous value.
    pub fn replace(&mut self, key: &[u8], value: Option<VersionedValue>) -> Option<VersionedValue> {
        let previous = match value {
            Some(value) => self.0.insert(key, value.into()),
            None => self.0.remove(key),
        };
        previous.map(VersionedValue::from)
    }

    /// Returns all pairs, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &StoredValue)> {
        self.0.range_from(Bound::Unbounded)
    }

    /// Returns the pairs whose keys are at least `start`, in order.
    pub fn iter_from<'a>(
        &'a self,
        start: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a StoredValue)> + use<'a> {
        self.0.range_from(Bound::Included(start))
    }
}

/// One change in [`Import::history`].
#[derive(Debug)]
pub struct ImportedChange {
    /// The revision of the change.
    pub revision: Revision,
    /// The key that was set or deleted.
    pub key: Key,
    /// What the key had before.
    pub before: Option<VersionedValue>,
}

impl Store {
    /// Returns a store with an imported state. What precedes its history counts as compacted.
    ///
    /// # Panics
    /// Panics if a key is attached to a missing lease, or if `compacted` or `restored` is too late.
    pub fn import(applied: LogIndex, import: Import) -> Self {
        let Import { revision, mut pairs, leases, access, history, time_ms, compacted, restored } = import;
        // Undo the history, and then redo it in the store.
        let base = history.front().map_or(revision, |first| Revision::new(first.revision.get() - 1));
        let undo = |ImportedChange { revision, key, before }| {
            let after = pairs.replace(&key, before);
            (revision, key, after)
        };
        let mut redo: Vec<_> = history.into_iter().rev().map(undo).collect();
        let later_leases = redo.iter().filter_map(|(_, _, after)| Some(after.as_ref()?.lease));
        let used = pairs.iter().map(|(_, stored)| stored.lease()).chain(later_leases);
        let ended: BTreeSet<_> = used.filter(|id| *id != LeaseId::NONE && !leases.contains_key(id)).collect();

        assert!(restored <= base, "the history should begin after the restore");
        assert!(compacted <= revision, "a future revision cannot be compacted");
        let history = History::new(HistoryLine { restored, time_ms, ..HistoryLine::default() }, base);
        let mut store =
            Self { applied, revision: base, history, auth: AuthState::new(access), ..Self::new() };
        // As after an eviction, the deletions up to the floor are unknown.
        if base > restored.max(Revision::EMPTY_STORE) {
            store.tombstones.set_compacted_through(base);
        }
        for (id, lease) in leases.into_iter().chain(ended.iter().map(|id| (*id, Lease::default()))) {
            store.leases.put(id, lease);
        }
        for (key, stored) in pairs.iter() {
            store.leases.move_key(key, LeaseId::NONE, stored.lease());
            store.totals.add(Totals::of_pair(key, stored));
            store.pair_bytes += (key.len() + stored.value().len()) as u64;
            store.type_bytes += type_bytes(stored.value_type());
        }
        store.map = pairs.0;
        while let Some(&(next, ..)) = redo.last() {
            let before = store.data_size();
            while let Some((_, key, after)) = redo.pop_if(|(revision, ..)| *revision == next) {
                match after {
                    Some(after) => store.set(
                        &key,
                        Some(after.value),
                        Attachment::To(after.lease),
                        Some(after.value_type),
                        next,
                    ),
                    None => store.delete(&key, next, None),
                };
            }
            store.record_changes(None, Default::default(), before, (0, 0));
        }
        ended.into_iter().for_each(|id| store.leases.remove(id));
        store.history.compact(compacted);
        store
    }
}
