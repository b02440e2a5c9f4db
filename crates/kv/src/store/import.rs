//! Builds a store from keys and leases that no log has produced, such as those in a snapshot of etcd.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use lograft_types::{LeaseId, LogIndex, Revision};

use super::Store;
use crate::access::Access;
use crate::auth_state::AuthState;
use crate::effect::VersionedValue;
use crate::history::History;
use crate::key::Key;
use crate::lease::{Attachment, Lease};
use crate::line::change::HistoryLine;
use crate::ordered_map::OrderedMap;
use crate::state_hash::pair_hash;
use crate::stored_value::StoredValue;

/// A state that no log has produced. Its maker must have checked it against the invariants of [`Store`].
#[derive(Debug, Default)]
pub struct Import {
    /// The current revision.
    pub revision: Revision,
    /// The current keys.
    pub pairs: BTreeMap<Key, VersionedValue>,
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
            let after = match before {
                Some(before) => pairs.insert(key.clone(), before),
                None => pairs.remove(&key),
            };
            (revision, key, after)
        };
        let mut redo: Vec<_> = history.into_iter().rev().map(undo).collect();
        let used = pairs
            .values()
            .chain(redo.iter().filter_map(|(_, _, after)| after.as_ref()))
            .map(|versioned| versioned.lease);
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
        let map = OrderedMap::from_sorted(pairs.into_iter().map(|(key, versioned)| {
            store.leases.move_key(&key, LeaseId::NONE, versioned.lease);
            let stored = StoredValue::from(versioned);
            store.hash_sum = store.hash_sum.wrapping_add(pair_hash(&key, &stored));
            store.size_bytes += stored.line_bytes(&key);
            store.pair_bytes += (key.len() + stored.value().len()) as u64;
            (key, stored)
        }));
        store.map = map.expect("a BTreeMap yields its keys in order");
        while let Some(&(next, ..)) = redo.last() {
            let before = store.data_size();
            while let Some((_, key, after)) = redo.pop_if(|(revision, ..)| *revision == next) {
                match after {
                    Some(after) => store.set(&key, Some(after.value), Attachment::To(after.lease), next),
                    None => store.delete(&key, next),
                };
            }
            store.record_changes(None, before, (0, 0));
        }
        ended.into_iter().for_each(|id| store.leases.remove(id));
        store.history.compact(compacted);
        store
    }
}
