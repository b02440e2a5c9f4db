//! The memory that each group of keys uses in the history.

use super::changeset::Size;
use super::group::{GROUPS, Group};

/// A group consists mostly of values if they take more than this many times as much memory as its records.
const VALUES_PER_RECORDS: u64 = 3;

/// The memory charged for a set of changesets, in total and by group.
#[derive(Clone, Debug)]
pub(super) struct Usage {
    total_bytes: u64,
    groups: [GroupUsage; GROUPS],
}

#[derive(Clone, Copy, Debug, Default)]
struct GroupUsage {
    /// The records of who has changed which key.
    record_bytes: u64,
    /// The old values, which can be dropped while their records stay.
    value_bytes: u64,
}

impl GroupUsage {
    const fn total_bytes(self) -> u64 {
        self.record_bytes + self.value_bytes
    }
}

impl Default for Usage {
    fn default() -> Self {
        Self { total_bytes: 0, groups: [GroupUsage::default(); GROUPS] }
    }
}

impl Usage {
    pub(super) const fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    pub(super) const fn add(&mut self, Group(group): Group, size: Size) {
        self.total_bytes += size.total_bytes();
        self.groups[group].record_bytes += size.record_bytes;
        self.groups[group].value_bytes += size.value_bytes;
    }

    pub(super) const fn subtract(&mut self, Group(group): Group, size: Size) {
        self.total_bytes -= size.total_bytes();
        self.groups[group].record_bytes -= size.record_bytes;
        self.groups[group].value_bytes -= size.value_bytes;
    }

    /// Returns the group that uses the most. `likely` wins if it has more than half, which saves the search.
    pub(super) fn largest(&self, likely: Group) -> Group {
        if self.groups[likely.0].total_bytes() > self.total_bytes / 2 {
            return likely;
        }
        let largest = (0..GROUPS).max_by_key(|group| self.groups[*group].total_bytes());
        Group(largest.expect("there should be a group"))
    }

    /// Whether dropping values alone frees most of a group's memory.
    pub(super) const fn is_mostly_values(&self, Group(group): Group) -> bool {
        let GroupUsage { record_bytes, value_bytes } = self.groups[group];
        value_bytes > VALUES_PER_RECORDS * record_bytes
    }

    /// Whether a new changeset of this `size` would keep its values.
    ///
    /// Eviction always takes from the largest group. So it reaches the new values only once their group has lost its
    /// older changesets, and no other group is larger. They are safe if the history meets its limit by then.
    pub(super) fn can_retain(&self, Group(group): Group, size: Size, limit_bytes: u64) -> bool {
        // While the group consists mostly of values, it loses those before any older record.
        let older_record_bytes = self.groups[group].record_bytes.min(size.value_bytes / VALUES_PER_RECORDS);
        let own_bytes = size.total_bytes() + older_record_bytes;

        // The usual case: the limit is met even if every group is as large as this one.
        if own_bytes * GROUPS as u64 <= limit_bytes {
            return true;
        }

        let others = (0..GROUPS).filter(|other| *other != group);
        let other_bytes: u64 = others.map(|other| self.groups[other].total_bytes().min(own_bytes)).sum();
        own_bytes + other_bytes <= limit_bytes
    }
}
