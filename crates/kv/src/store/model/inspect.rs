//! What tests read from a real store, to compare it with the model.

use std::ops::Bound;

use bytes::Bytes;
use lograft_types::LeaseId;
use twox_hash::XxHash3_128;

use crate::command::effect::Page;
use crate::command::selection::{KeyRange, Selection};
use crate::history::changeset::Before;
use crate::line::change::{ChangeLine, Changed};
use crate::store::Store;
use crate::store::state_hash::{compacted_through_hash, lease_hash, pair_hash, state_hash, tombstone_hash};

impl Store {
    /// Recomputes the state hash from the store's contents.
    pub(crate) fn recompute_hash(&self) -> u128 {
        let pairs = self.range(&KeyRange::default()).map(|(key, stored)| pair_hash(key, stored));
        let tombstones = self.tombstones.range_from(Bound::Unbounded);
        let tombstones = tombstones.map(|(key, revision)| tombstone_hash(key, revision));
        let leases = self.leases_after(LeaseId::NONE).map(|(id, lease)| lease_hash(id, lease));
        let requests = self.requests.lines().map(|line| XxHash3_128::oneshot(&line));
        let auth =
            Some(self.auth.access()).filter(|access| !lograft_types::is_default(&***access)).map(|access| {
                XxHash3_128::oneshot(
                    format!("{{\"access\":{}}}\n", serde_json::to_string(access).unwrap()).as_bytes(),
                )
            });
        let clock = Some(self.lease_clock_ms()).filter(|ms| *ms > 0);
        let clock = clock.map(|ms| XxHash3_128::oneshot(format!("{{\"lease_clock_ms\":{ms}}}\n").as_bytes()));
        let hashes = pairs
            .chain([self.cluster.totals().hash_sum])
            .chain(auth)
            .chain(tombstones)
            .chain(clock)
            .chain(leases)
            .chain(requests);
        let compacted_through = Some(self.compacted_through()).filter(|through| through.get() > 0);
        let changesets = self.history.all_after(lograft_types::Revision::new(0));
        let changes = changesets.flat_map(|(revision, changeset)| ChangeLine::all(revision, changeset));
        let changes = changes.map(|line| {
            if let Changed::Key(record) = &line.changed
                && let Before::Retained { stored, hash, .. } = &record.before
            {
                assert_eq!(u128::from_le_bytes(*hash), pair_hash(&record.key, stored));
            }
            line.hash()
        });
        let history = changes.chain([self.history.settings.hash()]);
        let hashes = hashes.chain(compacted_through.map(compacted_through_hash)).chain(history);
        state_hash(hashes.fold(0, u128::wrapping_add), self.revision())
    }

    /// The keys that begin with `prefix` and sort after `start_after`.
    pub(crate) fn list(
        &self,
        prefix: &[u8],
        start_after: &[u8],
        limit: u32,
        max_bytes: usize,
        keys_only: bool,
    ) -> Page {
        let range = KeyRange::after(&Bytes::copy_from_slice(prefix), &Bytes::copy_from_slice(start_after));
        self.page(&Selection { range, limit, max_bytes, keys_only, ..Selection::default() })
    }
}
