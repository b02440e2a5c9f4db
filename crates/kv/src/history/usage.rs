//! The memory that each group of keys uses in the history.

use super::changeset::Size;
use super::group::{GROUPS, Group};

/// While a group's values take more than this many times as much memory as its records, it can lose values alone.
const VALUES_PER_RECORDS: u64 = 3;

/// The memory charged for a set of changesets, in bytes.
#[derive(Clone, Debug)]
pub(super) struct Usage {
    total_bytes: u64,
    group_bytes: [u64; GROUPS],
    /// The part of `group_bytes` that is not values.
    record_bytes: [u64; GROUPS],
}

impl Default for Usage {
    fn default() -> Self {
        Self { total_bytes: 0, group_bytes: [0; GROUPS], record_bytes: [0; GROUPS] }
    }
}

impl Usage {
    pub(super) const fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub(super) const fn add(&mut self, Group(group): Group, size: Size) {
        self.total_bytes += size.total_bytes();
        self.group_bytes[group] += size.total_bytes();
        self.record_bytes[group] += size.record_bytes;
    }

    pub(super) const fn subtract(&mut self, Group(group): Group, size: Size) {
        self.total_bytes -= size.total_bytes();
        self.group_bytes[group] -= size.total_bytes();
        self.record_bytes[group] -= size.record_bytes;
    }

    /// Returns the group that uses the most. `likely` wins if it has more than half, which saves the search.
    pub(super) fn largest(&self, likely: Group) -> Group {
        if self.group_bytes[likely.0] > self.total_bytes / 2 {
            return likely;
        }
        (0..GROUPS).max_by_key(|group| self.group_bytes[*group]).map_or(likely, Group)
    }

    /// Whether dropping values alone frees most of a group's memory.
    pub(super) const fn is_mostly_values(&self, Group(group): Group) -> bool {
        self.group_bytes[group] - self.record_bytes[group] > VALUES_PER_RECORDS * self.record_bytes[group]
    }

    /// Whether a new changeset keeps its values: the limit is met by evicting the older changesets of its group, and by
    /// shortening the groups that are larger.
    pub(super) fn can_retain(&self, Group(group): Group, size: Size, limit_bytes: u64) -> bool {
        // Older records of the group may outlast the changeset's values.
        let older_bytes = self.record_bytes[group].min(size.value_bytes / VALUES_PER_RECORDS);
        let own_bytes = size.total_bytes() + older_bytes;
        let others = (0..GROUPS).filter(|other| *other != group);
        own_bytes * GROUPS as u64 <= limit_bytes
            || own_bytes + others.map(|other| self.group_bytes[other].min(own_bytes)).sum::<u64>()
                <= limit_bytes
    }
}
