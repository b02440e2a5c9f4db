//! Keeps the reading of a database within the memory budget.
//!
//! The versions are read oldest first, so the data passes through every size that it has had since the last compaction.
//! The history gives way first. Then large values are omitted, and those that are still current at the end are read
//! again. If that is not enough, the rest is only counted, for the error.

use bytes::Bytes;
use lograft_kv::{ImportedChange, StateMemory, StoredValue, Usage, VersionedValue};
use lograft_node::space::budget::{Budget, OutOfMemory};
use lograft_types::LeaseId;

/// What a store counts for a lease, roughly.
const LEASE_BYTES: u64 = 320;
/// What a store counts for attaching a key to a lease, besides the name.
const ATTACHMENT_BYTES: u64 = 64;
/// The most that a store counts for a change, with its tombstone and its entry in the index, besides names and values.
const CHANGE_BYTES: u64 = 544;

/// The sizes of what has been read.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    budget: Budget,
    /// The current keys, including omitted keys and values.
    pub(crate) pairs: Usage,
    /// What the history would take if it had all changes.
    pub(crate) all_changes_bytes: u64,
    /// The part of `pairs` that takes no memory, because the values are omitted.
    omitted_bytes: u64,
    lease_bytes: u64,
    history_bytes: u64,
    /// The largest size that the data has had.
    peak_bytes: u64,
    omits_all_values: bool,
    has_omitted_keys: bool,
    /// Buffers of ascending size. An omitted value is a prefix of one, so it keeps its length.
    zeros: Vec<Bytes>,
}

impl Memory {
    pub(super) fn new(budget: Budget) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(super) fn without_values(budget: Budget) -> Self {
        Self { omits_all_values: true, ..Self::new(budget) }
    }

    /// Estimates the memory of a store with the current keys and leases.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.pairs.memory_bytes() + self.lease_bytes
    }

    fn capacity_bytes(&self) -> u64 {
        match self.budget.capacity_bytes() {
            0 => u64::MAX,
            bytes => bytes,
        }
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.data_bytes() + self.history_bytes > self.capacity_bytes()
    }

    /// Whether no further key can be held. Once values fill the capacity, keys may use an eighth more.
    pub(super) fn is_full_of_keys(&self) -> bool {
        (self.data_bytes() - self.omitted_bytes) / 9 * 8 > self.capacity_bytes()
    }

    pub(super) const fn add_lease(&mut self) {
        self.lease_bytes += LEASE_BYTES;
    }

    /// Counts a change of the current keys.
    pub(super) fn replace(
        &mut self,
        key: &[u8],
        before: Option<&VersionedValue>,
        after: Option<&VersionedValue>,
    ) {
        let key_bytes = key.len() as u64;
        let lease_bytes =
            |lease: LeaseId| if lease == LeaseId::NONE { 0 } else { ATTACHMENT_BYTES + key_bytes };
        if let Some(before) = before {
            self.pairs.keys -= 1;
            self.pairs.bytes -= key_bytes + before.value.len() as u64;
            self.omitted_bytes -= self.omitted_length(before);
            self.lease_bytes -= lease_bytes(before.lease);
        }
        if let Some(after) = after {
            self.pairs.keys += 1;
            self.pairs.bytes += key_bytes + after.value.len() as u64;
            self.omitted_bytes += self.omitted_length(after);
            self.lease_bytes += lease_bytes(after.lease);
            self.peak_bytes = self.peak_bytes.max(self.data_bytes());
        }
    }

    /// Counts a change that etcd has not compacted, whether or not it is kept.
    pub(super) fn note_change(&mut self, key: &[u8], before: Option<&VersionedValue>) {
        self.all_changes_bytes += change_bytes(key, before);
    }

    pub(super) fn add_change(&mut self, change: &ImportedChange) {
        self.history_bytes += change_bytes(&change.key, change.before.as_ref());
    }

    pub(super) fn remove_change(&mut self, change: &ImportedChange) {
        self.history_bytes -= change_bytes(&change.key, change.before.as_ref());
    }

    /// Counts a version as one more key, which overestimates the data.
    pub(super) fn omit_key(&mut self, key: &[u8], versioned: &VersionedValue) {
        self.has_omitted_keys = true;
        self.replace(key, None, Some(versioned));
    }

    /// Returns the value, or shared zeros in its place if it is large and there is no space for it.
    pub(super) fn keep_or_omit(&mut self, value: Bytes) -> Bytes {
        let has_memory = !self.omits_all_values && self.data_bytes() <= self.capacity_bytes();
        if has_memory || StoredValue::is_inline(value.len()) {
            return value;
        }
        if self.zeros.last().is_none_or(|zeros| zeros.len() < value.len()) {
            self.zeros.push(Bytes::from(vec![0_u8; value.len().next_power_of_two()]));
        }
        self.zeros[self.zeros.len() - 1].slice(..value.len())
    }

    pub(super) fn is_omitted(&self, value: &[u8]) -> bool {
        self.zeros.iter().any(|zeros| std::ptr::eq(zeros.as_ptr(), value.as_ptr()))
    }

    fn omitted_length(&self, versioned: &VersionedValue) -> u64 {
        if self.is_omitted(&versioned.value) { versioned.value.len() as u64 } else { 0 }
    }

    pub(super) fn has_omitted_values(&self) -> bool {
        !self.zeros.is_empty()
    }

    /// Fails unless all keys have been read.
    pub(super) fn check_keys(&self) -> Result<(), OutOfMemory> {
        if self.has_omitted_keys { Err(self.error()) } else { Ok(()) }
    }

    /// Fails unless all keys have been read, and fit with their values.
    pub(super) fn check_values(&self) -> Result<(), OutOfMemory> {
        if self.data_bytes() > self.capacity_bytes() { Err(self.error()) } else { self.check_keys() }
    }

    fn error(&self) -> OutOfMemory {
        // Keys that were deleted later had to be read too.
        let data_bytes = if self.has_omitted_keys { self.peak_bytes } else { self.data_bytes() };
        self.budget.exceeded_by(StateMemory { data_bytes, ..StateMemory::default() })
    }
}

fn change_bytes(key: &[u8], before: Option<&VersionedValue>) -> u64 {
    CHANGE_BYTES + (3 * key.len() + before.map_or(0, |before| before.value.len())) as u64
}
