//! The store: the map, and the history, tombstones, leases, request records and auth state that are replicated with it.
//!
//! This file defines the state. The child modules change it (`apply` and `annotated`, after `authorization`, `checks`,
//! `plan` and `quota` have checked the command), read it (`reads`, `browse`, `past`, `work`), and convert it to and
//! from snapshot lines (`lines`).
//!
//! Caveat: as long as a clone lives, everything that it shares with the original stays in memory.

mod annotated;
pub(crate) mod apply;
mod authorization;
pub(crate) mod browse;
pub(crate) mod capacity;
pub(crate) mod checks;
pub(crate) mod cluster_state;
mod early_rules;
pub(crate) mod import;
pub(crate) mod lines;
#[cfg(any(test, fuzzing))]
pub(crate) mod model;
pub(crate) mod past;
pub(crate) mod past_schemas;
mod plan;
mod quota;
mod reads;
pub(crate) mod rebuild;
pub(crate) mod state_hash;
mod ttl;
mod work;

use lograft_types::level::Feature;
use lograft_types::{LeaseId, LogIndex, Revision};

use crate::access::owner_id;
use crate::access::state::AuthState;
use crate::command::selection::KeyRange;
use crate::history::History;
use crate::history::changeset::Record;
use crate::history::retention::DataSize;
use crate::leases::Leases;
use crate::leases::types::Lease;
use crate::line::Totals;
use crate::line::change::{HistoryLine, Purge};
use crate::map::key::Key;
use crate::map::ordered_map::{OrderedMap, Usage};
use crate::map::repack::{RepackCursor, RepackPause, Step};
use crate::map::stored_value::StoredValue;
use crate::requests::{RequestMark, Requests};
use crate::schemas::Schemas;
use crate::store::capacity::{Capacity, StateMemory};
use crate::store::cluster_state::{ClusterState, PublishedMember};
use crate::store::state_hash::state_hash;
use crate::tombstones::Tombstones;

/// The key-value store: the state that the log's entries produce. Cloning is O(1), and a clone never changes with the
/// original.
///
/// Invariants:
/// - Entries are applied in order, each once: `applied` rises by one.
/// - `totals` has the sums over the snapshot lines of the pairs in the map.
/// - For each key, `create_revision <= mod_revision <= revision` of the store, and `version >= 1`.
/// - Stored keys and values are not slices of larger allocations: they keep no network or log buffer in memory.
/// - No key is both in the map and among the tombstones.
/// - Tombstones are never compacted beyond the floor of the history, because reads find deleted keys through them.
/// - A key is attached to a lease that exists, or to none.
#[derive(Clone, Debug)]
pub struct Store {
    map: OrderedMap<StoredValue>,
    history: History,
    tombstones: Tombstones,
    leases: Leases,
    requests: Requests,
    auth: AuthState,
    schemas: Schemas,
    cluster: ClusterState,
    retries: checks::Retries,
    /// See [`Self::set_early_level`]. It is not part of the state.
    early_level: Option<u32>,
    /// The changes of the command that is being applied. Empty between commands.
    changes: Vec<Record>,
    /// The memory left for recording the deletions of that command; `None` once a deletion was not recorded.
    deletions_bytes: Option<u64>,
    /// The number of keys that the last command changed or scanned.
    touched_keys: usize,
    /// How much later than all earlier entries the last one is, by the leaders' clocks; 0 if that is unknown.
    pause_ms: u64,
    applied: LogIndex,
    revision: Revision,
    totals: Totals,
    /// The total length of the keys and values.
    pair_bytes: u64,
    /// The memory of the keys' types.
    type_bytes: u64,
}

/// A key of the map and its value.
pub(crate) type Pair = (Key, StoredValue);

/// Two stores are equal if they have the same state after the same number of entries; see [`Store::state_hash`].
impl PartialEq for Store {
    fn eq(&self, other: &Self) -> bool {
        (self.applied, self.state_hash()) == (other.applied, other.state_hash())
    }
}

impl Eq for Store {}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// The store before the first entry.
    pub fn new() -> Self {
        Self {
            map: OrderedMap::default(),
            history: History::new(HistoryLine::default(), Revision::EMPTY_STORE),
            tombstones: Tombstones::default(),
            leases: Leases::default(),
            requests: Requests::default(),
            auth: AuthState::default(),
            schemas: Schemas::default(),
            cluster: ClusterState::default(),
            retries: checks::Retries::default(),
            early_level: None,
            changes: Vec::new(),
            deletions_bytes: Some(u64::MAX),
            touched_keys: 0,
            pause_ms: 0,
            applied: LogIndex::ZERO,
            revision: Revision::EMPTY_STORE,
            totals: Totals::default(),
            pair_bytes: 0,
            type_bytes: 0,
        }
    }

    /// The feature level, whose rules apply to the next entry.
    pub const fn feature_level(&self) -> u32 {
        self.cluster.feature_level()
    }

    /// Whether the feature level enables `feature`. This is the only way in which a rule may depend on a version.
    pub const fn is_enabled(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.feature_level())
    }

    /// The members' client URLs, as last published by a leader.
    pub fn published_members(&self) -> &[PublishedMember] {
        self.cluster.members()
    }

    /// Moves about `max_bytes` of keys and values to new allocations, from the cursor on, so that the allocator can
    /// return sparse pages. The state does not change.
    ///
    /// # Errors
    /// Returns the reason if the pass is not complete yet. Call again with the same cursor.
    pub fn repack(&mut self, cursor: &mut RepackCursor, max_bytes: usize) -> Result<(), RepackPause> {
        let mut step = Step { left_bytes: max_bytes };
        if let Some(key) = &mut cursor.key {
            self.map.repack(key, &mut step)?;
            cursor.key = None;
            cursor.last_revision = self.revision;
        }
        self.history.repack(cursor, &mut step)
    }

    pub(crate) const fn history(&self) -> &History {
        &self.history
    }

    /// The limits on the size of the state, as last published by a leader.
    pub fn capacity(&self) -> Capacity {
        self.cluster.capacity()
    }

    /// The number and size of all keys and values. O(1).
    pub const fn total_usage(&self) -> Usage {
        Usage { keys: self.len() as u64, bytes: self.pair_bytes }
    }

    /// What the keys, values and schemas count towards the space quota, in bytes.
    pub fn quota_bytes(&self) -> u64 {
        (self.total_usage() + self.schema_usage(&KeyRange::default())).quota_bytes()
    }

    /// The estimated memory of the state. It is the same on every node. O(1).
    pub fn memory(&self) -> StateMemory {
        StateMemory {
            data_bytes: self.total_usage().memory_bytes()
                + self.type_bytes
                + self.leases.memory_bytes()
                + 4 * self.auth.totals().size_bytes
                + self.schemas.memory_bytes(self.feature_level()),
            history_bytes: self.history.size_bytes(),
            records_bytes: self.requests.memory_bytes()
                + self.tombstones.memory_bytes()
                + self.history.index_bytes(),
        }
    }

    /// The data's part of the capacity; `None` without a limit.
    pub fn data_limit_bytes(&self) -> Option<u64> {
        self.capacity().data_limit_bytes(self.feature_level())
    }

    /// Whether the data has reached its part of the capacity, so that it cannot grow.
    pub fn is_memory_full(&self) -> bool {
        self.data_limit_bytes().is_some_and(|limit_bytes| self.memory().data_bytes >= limit_bytes)
    }

    /// Passes the capacity on to the parts that have a share of it.
    fn divide_capacity(&mut self) {
        let capacity = self.capacity();
        self.tombstones.max_memory_bytes = capacity.tombstones_bytes(self.feature_level());
        self.requests.limit_memory(capacity.requests_bytes(self.feature_level()));
    }

    fn data_size(&self) -> DataSize {
        let capacity = self.capacity();
        DataSize {
            keys: self.len() as u64,
            line_bytes: self.totals.size_bytes,
            ceiling_bytes: capacity.history_ceiling_bytes(
                self.memory(),
                self.total_usage(),
                self.feature_level(),
            ),
            max_ceiling_bytes: capacity.max_history_bytes(self.feature_level()),
            has_quota: capacity.quota_bytes > 0,
        }
    }

    pub(crate) const fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// A copy without keys and history, to stand in for this store until another one replaces it. The copy still
    /// reports the same index, revision and hash, because nodes compare their hashes at equal indexes.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Self {
            map: OrderedMap::default(),
            history: self.history.emptied(),
            tombstones: self.tombstones.emptied(),
            leases: self.leases.without_keys(),
            ..self.clone()
        }
    }

    /// Flips the lowest bit of one byte of a value without updating the state hash, as failing memory would. For
    /// simulations. Returns whether the key has a value with that byte.
    #[doc(hidden)]
    pub fn inject_bit_flip(&mut self, key: &[u8], position: usize) -> bool {
        let Some(mut versioned) = self.get(key).map(StoredValue::to_versioned) else { return false };
        let mut value = versioned.value.to_vec();
        let Some(byte) = value.get_mut(position) else { return false };
        *byte ^= 1;
        versioned.value = value.into();
        self.map.insert(key, versioned.into());
        true
    }

    #[cfg(test)]
    pub(crate) fn expire_requests(&mut self, through: Revision) {
        self.requests.set_expired_through(crate::line::ANY_USER, through);
    }

    /// Whether the request was applied, or may have been applied and its deduplication record has expired.
    pub fn may_have_applied(&self, request: &RequestMark) -> bool {
        self.requests.may_have_applied(request)
    }

    /// Whether a [`Command::ExpireRequests`](crate::Command::ExpireRequests) up to this deadline would remove a record.
    pub fn has_requests_until(&self, through_s: u64) -> bool {
        self.is_enabled(Feature::RequestDeadlines) && self.requests.first_due(through_s).is_some()
    }

    /// Rebuilds a clone's request id index ahead of time, so that the next request need not wait for it.
    pub fn index_requests(&mut self) {
        self.requests.index();
    }

    /// Returns the cost of the last command, as the number of keys that it changed or scanned.
    pub const fn work(&self) -> usize {
        self.touched_keys
    }

    /// Returns the latest time that a leader has written into the log, in milliseconds since the Unix epoch; see
    /// [`with_time`](crate::with_time).
    pub const fn time_ms(&self) -> u64 {
        self.history.settings.time_ms
    }

    /// Returns the revision up to which tombstones are compacted; 0 if none was.
    pub const fn compacted_through(&self) -> Revision {
        self.tombstones.compacted_through()
    }

    /// Returns the number of tombstones in a range. O(log n).
    pub fn tombstones_in(&self, range: &KeyRange) -> u64 {
        self.tombstones.count_in(range)
    }

    /// The last compaction that purges the members' files. Its fields are 0 if there was none.
    pub fn last_purge(&self) -> Purge {
        self.history.settings.purge.unwrap_or_default()
    }

    /// Whether a [`Command::CompactTombstones`](crate::Command::CompactTombstones) up to this revision would remove any
    /// tombstone.
    pub fn has_tombstones_until(&self, through: Revision) -> bool {
        self.tombstones.oldest().is_some_and(|(oldest, _)| oldest <= through.min(self.history.floor()))
    }

    /// Returns the value of a key, with its metadata.
    pub fn get(&self, key: &[u8]) -> Option<&StoredValue> {
        self.map.get(key)
    }

    /// A lease, if it exists.
    pub fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(id)
    }

    /// The lease clock at the last [`Checkpoint`](crate::Checkpoint): a lower bound on the milliseconds for which the
    /// cluster has had a leader. Lease deadlines refer to it.
    pub const fn lease_clock_ms(&self) -> u64 {
        self.leases.clock_ms()
    }

    /// How many leases there are, including those of keys with a TTL.
    pub const fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// How many leases were granted, rather than created for a key's TTL.
    pub const fn granted_leases(&self) -> usize {
        self.leases.granted()
    }

    /// How many leases were granted to a user.
    pub fn leases_granted_to(&self, user: &str) -> usize {
        self.leases.granted_to(owner_id(user)) as usize
    }

    /// Returns the leases with an id above `id`, in order. Pass 0 for all leases.
    pub fn leases_after(&self, id: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.after(id)
    }

    /// The keys that are attached to a lease, in order.
    pub fn attached_keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.leases.keys(id)
    }

    /// Returns the lease's attached keys that sort after `key`, in order.
    pub fn attached_keys_after(&self, id: LeaseId, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        self.leases.keys_after(id, key)
    }

    /// How many keys are attached to a lease.
    pub fn count_attached(&self, id: LeaseId) -> usize {
        self.leases.count_keys(id)
    }

    /// The index of the last entry that was applied or skipped; 0 if there was none.
    pub const fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The revision of the last change.
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// How many keys there are.
    pub const fn len(&self) -> usize {
        self.map.len()
    }

    /// Whether there are no keys.
    pub const fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Returns the total length in bytes of the snapshot lines from [`Self::lines`]. O(1).
    pub fn size_bytes(&self) -> u64 {
        self.totals_without_history().size_bytes + self.history.line_bytes()
    }

    /// Returns the limit that an operator has set for the history; `u64::MAX` if there is none.
    pub const fn hard_history_limit_bytes(&self) -> u64 {
        match self.history.settings.limit_bytes {
            0 => u64::MAX,
            limit_bytes => limit_bytes,
        }
    }

    /// Returns the part of [`Self::size_bytes`] that is history. O(1).
    pub fn history_line_bytes(&self) -> u64 {
        self.history.line_bytes()
    }

    /// Returns a hash of the whole state: keys with their values and metadata, history, tombstones, leases, request
    /// records, auth state, feature level, client URLs and the revision. O(1).
    pub fn state_hash(&self) -> u128 {
        state_hash(
            self.totals_without_history().hash_sum.wrapping_add(self.history.hash_sum()),
            self.revision,
        )
    }

    /// The history is left out, because its hash is too costly for a caller that needs only the size.
    #[inline]
    fn totals_without_history(&self) -> Totals {
        let Self { tombstones, leases, requests, auth, cluster, .. } = self;
        let mut totals = self.totals;
        totals.add(self.schemas.totals());
        for part in [tombstones.totals(), leases.totals(), requests.totals(), auth.totals(), cluster.totals()]
        {
            totals.add(part);
        }
        totals
    }
}

#[cfg(test)]
mod tests;
