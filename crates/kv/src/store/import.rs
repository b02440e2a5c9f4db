//! Builds a store from keys and leases that no log has produced, such as those in a snapshot of etcd.

use std::collections::BTreeMap;

use lograft_types::{LeaseId, LogIndex, Revision};

use super::Store;
use crate::effect::VersionedValue;
use crate::history::History;
use crate::key::Key;
use crate::lease::Lease;
use crate::line::change::HistoryLine;
use crate::ordered_map::OrderedMap;
use crate::state_hash::pair_hash;
use crate::stored_value::StoredValue;

impl Store {
    /// Returns a store with these leases and keys, and no history, users or request records. The caller must have
    /// checked them against the invariants of [`Store`].
    ///
    /// # Panics
    /// Panics if a key is attached to a lease that is not in `leases`.
    pub fn import(
        applied: LogIndex,
        revision: Revision,
        leases: BTreeMap<LeaseId, Lease>,
        pairs: BTreeMap<Key, VersionedValue>,
    ) -> Self {
        let history = History::new(HistoryLine::default(), revision);
        let mut store = Self { applied, revision, history, ..Self::new() };
        for (id, lease) in leases {
            store.leases.put(id, lease);
        }
        let map = OrderedMap::from_sorted(pairs.into_iter().map(|(key, versioned)| {
            store.leases.move_key(&key, LeaseId::NONE, versioned.lease);
            let stored = StoredValue::from(versioned);
            store.hash_sum = store.hash_sum.wrapping_add(pair_hash(&key, &stored));
            store.size_bytes += stored.line_bytes(&key);
            (key, stored)
        }));
        Self { map: map.expect("a BTreeMap yields its keys in order"), ..store }
    }
}
