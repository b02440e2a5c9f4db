//! The replicated limits on the size of the state, and the estimates of memory that they apply to.
//!
//! The history gets whatever the rest of the state leaves of the capacity, so it gives way first. It never gets more
//! than half, because clients use the memory that the state leaves free.
//!
//! The data may take seven eighths of the capacity, and then stops growing. Of the remainder, request records may take
//! half, tombstones an eighth and the growth reserve a sixteenth, which leaves enough history for watches.
//!
//! All numbers here decide what is evicted or refused, so nodes that disagreed about them would diverge.

use lograft_types::ValueType;
use lograft_types::level::{self, Feature};
use serde::{Deserialize, Serialize};

use crate::map::ordered_map::Usage;

/// The lowest limit of the history. Watches read the history, so even one that keeps up needs some.
pub const MIN_HISTORY_BYTES: u64 = 1 << 20;

/// The memory of a key besides its name and value.
const KEY_BYTES: u64 = 96;

/// The further memory of a value that is too long to be stored next to its metadata.
const LARGE_VALUE_BYTES: u64 = 144;

/// What each key counts towards the space quota, besides its name and value.
const QUOTA_KEY_BYTES: u64 = 64;

/// The data leaves at most this much of the capacity, which holds all request records and tombstones.
const MAX_REMAINDER_BYTES: u64 = 512 << 20;

/// The most that one command may add to the length of values at the data limit. That is enough for a longer timestamp,
/// counter or holder's name, as in the renewal of a Kubernetes lease.
pub(crate) const MAX_SMALL_GROWTH_BYTES: u64 = 128;

/// The capacity divided by this is the remainder, from which all limits follow.
const fn remainder_divisor(feature_level: u32) -> u64 {
    if Feature::LargerCapacity.is_enabled_at(feature_level) { 8 } else { 4 }
}

/// The limits that the leader has published. In each field, 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Capacity {
    /// The memory that the smallest voter's limit leaves for the state.
    pub nominal_bytes: u64,
    /// The memory that the state may take. Only a leader of release 0.3 has published less than `nominal_bytes`.
    pub memory_bytes: u64,
    /// The leader's `--quota-backend-bytes`. With a quota, the history does not expire with age.
    pub quota_bytes: u64,
}

/// The estimated memory of a store by purpose, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateMemory {
    /// Keys, values, types, leases, users, roles and schemas.
    pub data_bytes: u64,
    /// The history, as [`HistoryStatus`](crate::HistoryStatus) counts it.
    pub history_bytes: u64,
    /// Request records, tombstones and the index of the history.
    pub records_bytes: u64,
}

impl StateMemory {
    /// The sum of all purposes.
    pub const fn total_bytes(self) -> u64 {
        self.data_bytes + self.history_bytes + self.records_bytes
    }
}

impl Usage {
    /// The estimated memory of these keys and values.
    pub fn memory_bytes(self) -> u64 {
        // The number of large values is not tracked, but short values cannot include many.
        let large_bytes = (self.keys * LARGE_VALUE_BYTES).min(self.bytes / 3);
        self.bytes + self.keys * KEY_BYTES + large_bytes
    }

    /// What these keys and values count towards the space quota.
    pub const fn quota_bytes(self) -> u64 {
        self.bytes + self.keys * QUOTA_KEY_BYTES
    }
}

impl Capacity {
    /// Returns the capacity of `memory_bytes`, without a quota.
    pub const fn new(memory_bytes: u64) -> Self {
        Self { nominal_bytes: memory_bytes, memory_bytes, quota_bytes: 0 }
    }

    /// Returns the smallest `memory_bytes` that holds a state, and has a data limit above its data.
    pub fn needed_bytes(state: StateMemory) -> u64 {
        let remainder_bytes =
            (state.data_bytes / (remainder_divisor(level::CURRENT) - 1)).min(MAX_REMAINDER_BYTES);
        state.total_bytes().max(state.data_bytes + remainder_bytes + 1)
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    /// What the data leaves of the capacity.
    fn remainder_bytes(self, feature_level: u32) -> u64 {
        (self.memory_bytes / remainder_divisor(feature_level)).min(MAX_REMAINDER_BYTES)
    }

    /// The [`StateMemory::data_bytes`] from which on the data cannot grow; `None` without a limit.
    pub fn data_limit_bytes(self, feature_level: u32) -> Option<u64> {
        (self.memory_bytes > 0).then_some(self.memory_bytes - self.remainder_bytes(feature_level))
    }

    /// The most that the history may take, however small the rest of the state is; `u64::MAX` without a limit.
    pub fn max_history_bytes(self, feature_level: u32) -> u64 {
        if self.memory_bytes > 0 && Feature::HistoryLeavesHalf.is_enabled_at(feature_level) {
            (self.memory_bytes / 2).max(MIN_HISTORY_BYTES)
        } else {
            u64::MAX
        }
    }

    /// The most that the history may take beside the rest of the state; `u64::MAX` without a limit.
    pub fn history_ceiling_bytes(self, state: StateMemory, pairs: Usage, feature_level: u32) -> u64 {
        let mut ceiling_bytes = self.max_history_bytes(feature_level);
        if self.memory_bytes > 0 {
            let left_bytes = self.memory_bytes.saturating_sub(state.data_bytes + state.records_bytes);
            ceiling_bytes = ceiling_bytes.min(left_bytes);
        }
        if self.quota_bytes > 0 {
            // About 90%, because etcd's standard alert fires at 95% of the quota.
            let filled_bytes = self.quota_bytes / 32 * 29;
            ceiling_bytes = ceiling_bytes.min(filled_bytes.saturating_sub(pairs.quota_bytes()));
        }
        ceiling_bytes.max(MIN_HISTORY_BYTES)
    }

    /// The growth reserve: how much all small overwrites together may add to data that has reached its limit.
    pub(crate) fn reserve_bytes(self, feature_level: u32) -> u64 {
        self.remainder_bytes(feature_level) / 16
    }

    /// The memory for request records; `None` without a limit.
    pub(crate) fn requests_bytes(self, feature_level: u32) -> Option<u64> {
        (self.nominal_bytes > 0).then_some(self.nominal_bytes / remainder_divisor(feature_level) / 2)
    }

    /// The memory for tombstones that the history does not need; `None` without a limit.
    pub(crate) fn tombstones_bytes(self, feature_level: u32) -> Option<u64> {
        (self.nominal_bytes > 0).then_some(self.nominal_bytes / remainder_divisor(feature_level) / 8)
    }

    /// The memory that one command may take to record its deletions, before anything is evicted for them.
    ///
    /// It may exceed the capacity by an eighth. A node's budget has that much to spare beside the allocator's overhead.
    pub(crate) const fn deletions_bytes(self, state: StateMemory, feature_level: u32) -> u64 {
        if self.memory_bytes == 0 {
            return u64::MAX;
        }
        let free_bytes = self.memory_bytes.saturating_sub(state.total_bytes());
        free_bytes.saturating_add(self.nominal_bytes / remainder_divisor(feature_level))
    }
}

/// The further memory of a key with this type.
pub(crate) const fn type_bytes(value_type: ValueType) -> u64 {
    if value_type.is_none() { 0 } else { 80 }
}

/// The peak memory that it takes to record the deletion of a key: a record, a tombstone and an entry of the index.
pub(crate) const fn deletion_bytes(key: &[u8]) -> u64 {
    448 + 4 * key.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::MAX_REQUESTS_BYTES;
    use crate::tombstones::{MAX_TOMBSTONES, MAX_TOMBSTONES_BYTES, TOMBSTONE_BYTES};

    #[test]
    fn the_limits_never_change() {
        let capacity = Capacity::new(2003);
        let state = StateMemory { data_bytes: 1503, ..StateMemory::default() };
        assert_eq!(capacity.data_limit_bytes(level::CURRENT), Some(1753));
        assert_eq!(capacity.reserve_bytes(level::CURRENT), 15);
        assert_eq!(capacity.requests_bytes(level::CURRENT), Some(125));
        assert_eq!(capacity.tombstones_bytes(level::CURRENT), Some(31));
        assert_eq!(capacity.deletions_bytes(state, level::CURRENT), 500 + 250);

        let capacity = Capacity { nominal_bytes: 3231, ..capacity };
        assert_eq!(capacity.data_limit_bytes(2), Some(1503));
        assert_eq!(capacity.requests_bytes(2), Some(403));
        assert_eq!(capacity.tombstones_bytes(2), Some(100));
        assert_eq!(capacity.deletions_bytes(state, 2), 500 + 807);
    }

    #[test]
    fn a_full_state_leaves_history_for_watches() {
        let max_tombstones_bytes = MAX_TOMBSTONES as u64 * TOMBSTONE_BYTES + 2 * MAX_TOMBSTONES_BYTES as u64;
        for memory_bytes in [40 << 20, 1 << 30, 6 << 30, 1 << 40] {
            let capacity = Capacity::new(memory_bytes);
            let taken_bytes = capacity.data_limit_bytes(level::CURRENT).unwrap()
                + capacity.reserve_bytes(level::CURRENT)
                + capacity.requests_bytes(level::CURRENT).unwrap().min(MAX_REQUESTS_BYTES / 2 * 3)
                + capacity.tombstones_bytes(level::CURRENT).unwrap().min(max_tombstones_bytes);
            assert!(taken_bytes + MIN_HISTORY_BYTES < memory_bytes, "{capacity:?}");
        }
    }
}
