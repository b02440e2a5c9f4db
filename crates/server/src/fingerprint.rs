//! Compares the states of stopped members, before one of them becomes the first state of a cluster.
//!
//! Members with the same last entry must have the same contents. Others must have had the same keys at the last
//! revision that they share. Where two differ, only a majority decides which one is right.
//!
//! Caveats: nothing can confirm what only one member has. Leases and auth have no history, so they are compared only
//! between members with the same last entry.

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{KeyRange, Store};
use lograft_node::space::budget::Budget;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{EntryId, LeaseId, LogIndex, Revision, Term};
use ring::digest::{SHA256, digest};

/// Each etcd member raises a TTL to 1.5 times its own election timeout, which is at most 50 s.
const LARGEST_MIN_TTL_MS: u64 = 75_000;

/// Identifies a state for which no Lograft snapshot exists whose checksum could do so.
pub(crate) fn state_id(last: EntryId, state_hash: u128) -> SnapshotId {
    SnapshotId { index: last.index, crc32c: crc32c::crc32c(&state_hash.to_le_bytes()) }
}

/// A member's state, loaded for comparison.
#[derive(Debug)]
pub(crate) struct Contents {
    store: Store,
    committed: Revision,
    hash: u128,
    pub(crate) footprint: Footprint,
}

/// The memory of a state that can be converted again, with less history. Zero for any other state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    /// The memory limit within which it was converted.
    pub(crate) limit_bytes: u64,
    /// The memory limit that it needs.
    pub(crate) needed_bytes: u64,
}

impl Contents {
    /// A state that Lograft's log has produced. `committed` is the last revision that is known to be committed.
    pub(crate) fn from_lograft(store: Store, committed: Revision) -> Self {
        Self { hash: store.state_hash(), store, committed, footprint: Footprint::default() }
    }

    /// A state that was converted from etcd's files or an old format. The comparison omits what differs between healthy
    /// members: the extent and the times of the history, short TTLs, the order of permissions, and password hashes,
    /// which each member of etcd 3.4 salts itself.
    pub(crate) fn from_converted(store: Store, committed: Revision) -> Self {
        let keys =
            store.pairs_hash_at(store.revision()).expect("the current revision should need no history");
        let leases: Vec<_> = store
            .leases_after(LeaseId::NONE)
            .map(|(id, lease)| (id.get(), lease.ttl_ms.max(LARGEST_MIN_TTL_MS)))
            .collect();
        let access = store.access();
        let users: Vec<_> = access.users.iter().map(|(name, user)| (name, &user.roles)).collect();
        let mut permissions = BTreeSet::new();
        for (name, role) in &access.roles {
            for keys in &role.keys {
                permissions.insert((
                    name,
                    &keys.range.start[..],
                    keys.range.end.as_deref(),
                    keys.read,
                    keys.write,
                ));
            }
        }

        let encoded = serde_json::to_vec(&(keys, leases, access.enabled, users, permissions));
        let sha256 = digest(&SHA256, &encoded.expect("lists of strings and numbers should be valid JSON"));
        let hash = u128::from_be_bytes(*sha256.as_ref().first_chunk().expect("a SHA-256 has 32 bytes"));
        Self { store, committed, hash, footprint: Footprint::default() }
    }

    /// Records the budget within which the state was converted.
    pub(crate) fn within(self, budget: Budget) -> Self {
        let needed_bytes = Budget::needed_bytes(self.store.memory());
        Self { footprint: Footprint { limit_bytes: budget.limit_bytes, needed_bytes }, ..self }
    }

    /// Describes the state, whose last entry is `last`. Scans the history for each of `revisions`.
    pub(crate) fn fingerprint(&self, last: EntryId, revisions: &BTreeSet<Revision>) -> Fingerprint {
        let current = self.store.revision();
        let mut key_hashes = BTreeMap::new();
        for &revision in revisions.range(..=current) {
            // etcd's compaction may have left the oldest revision incomplete.
            let is_complete =
                revision == current || revision > self.store.oldest_revision(&KeyRange::default());
            if is_complete && let Ok(hash) = self.store.pairs_hash_at(revision) {
                key_hashes.insert(revision, hash);
            }
        }
        Fingerprint {
            last,
            revision: current,
            committed: self.committed,
            content_hash: Some(self.hash),
            key_hashes,
        }
    }
}

/// What the comparison needs to know about a state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fingerprint {
    /// The last entry that the state includes.
    pub(crate) last: EntryId,
    pub(crate) revision: Revision,
    /// The last revision that is known to be committed.
    pub(crate) committed: Revision,
    /// `None` if the member does not report its contents.
    pub(crate) content_hash: Option<u128>,
    /// The hashes of all keys and values at some revisions.
    pub(crate) key_hashes: BTreeMap<Revision, u128>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Same,
    Different,
    Unknown,
}

/// Whether a state may become that of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A majority outvotes each state that differs from it, if there is any.
    Trusted,
    /// The state at this position differs from it, and no majority outvotes that one.
    ContradictedBy(usize),
}

impl Fingerprint {
    /// Orders logs as an election does (Raft §5.4.1).
    pub(crate) fn log(&self) -> (Term, LogIndex) {
        (self.last.term, self.last.index)
    }

    /// The last revision that is certainly in both logs; `None` if the logs are equal.
    pub(crate) fn shared_revision(&self, other: &Self) -> Option<Revision> {
        if self.last == other.last {
            return None;
        }
        let behind = if self.log() < other.log() { self } else { other };
        // A later leader may have replaced the entries that were not committed.
        Some(if self.last.term == other.last.term { behind.revision } else { behind.committed })
    }

    fn compare(&self, other: &Self) -> Comparison {
        let hashes = match self.shared_revision(other) {
            None => (self.content_hash, other.content_hash),
            Some(shared) if shared > self.revision.min(other.revision) => return Comparison::Different,
            Some(shared) => (self.key_hashes.get(&shared).copied(), other.key_hashes.get(&shared).copied()),
        };
        match hashes {
            (Some(own), Some(others)) if own == others => Comparison::Same,
            (Some(_), Some(_)) => Comparison::Different,
            (None, _) | (_, None) => Comparison::Unknown,
        }
    }

    /// Judges this state by `all`, which includes it. A state that matches both sides of a difference is too old to
    /// vote on it.
    pub(crate) fn judge(&self, all: &[Self]) -> Verdict {
        for (position, rival) in all.iter().enumerate() {
            if self.compare(rival) != Comparison::Different {
                continue;
            }
            let votes = all.iter().filter(|witness| {
                witness.compare(self) == Comparison::Same && witness.compare(rival) == Comparison::Different
            });
            if 2 * votes.count() <= all.len() {
                return Verdict::ContradictedBy(position);
            }
        }
        Verdict::Trusted
    }
}

#[cfg(test)]
mod tests {
    use lograft_kv::{Import, KeyPermission, Lease};

    use super::*;

    fn hash_after(change: fn(&mut Import)) -> u128 {
        let mut import = Import { revision: Revision::EMPTY_STORE, ..Import::default() };
        grant(&mut import, 2_000);
        import.access.users.entry("user".to_owned()).or_default();
        import.access.roles.entry("role".to_owned()).or_default().keys =
            [true, false].map(|write| KeyPermission { read: true, write, ..KeyPermission::default() }).into();
        change(&mut import);
        Contents::from_converted(Store::import(LogIndex::new(1), import), Revision::EMPTY_STORE).hash
    }

    fn grant(import: &mut Import, ttl_ms: u64) {
        import.leases.insert(LeaseId::new(1), Lease { ttl_ms, left_ms: ttl_ms, ..Lease::default() });
    }

    #[test]
    fn only_what_healthy_etcd_members_share_is_compared() {
        let hash = hash_after(|_| {});
        assert_eq!(hash, hash_after(|state| state.time_ms = 1));
        assert_eq!(hash, hash_after(|state| grant(state, 8_000)));
        assert_eq!(hash, hash_after(|state| state.access.roles.get_mut("role").unwrap().keys.reverse()));
        assert_eq!(
            hash,
            hash_after(|state| state.access.users.get_mut("user").unwrap().password = Some("salted".into()))
        );

        assert_ne!(hash, hash_after(|state| grant(state, 100_000)));
        assert_ne!(hash, hash_after(|state| state.leases.clear()));
        assert_ne!(hash, hash_after(|state| state.access.enabled = true));
        assert_ne!(hash, hash_after(|state| state.access.users.clear()));
        assert_ne!(hash, hash_after(|state| state.access.roles.get_mut("role").unwrap().keys.truncate(1)));
    }
}
