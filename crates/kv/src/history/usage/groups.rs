//! The usage by the hash of the keys' first word. The largest group is the victim.

use super::Victim;
use crate::history::changeset::Size;
use crate::history::place::{GROUPS, Place};

#[derive(Clone, Debug)]
pub(in crate::history) struct Groups {
    pub(super) total_bytes: u64,
    groups: [Size; GROUPS],
}

impl Default for Groups {
    fn default() -> Self {
        Self { total_bytes: 0, groups: [Size::default(); GROUPS] }
    }
}

impl Groups {
    pub(super) fn change(&mut self, place: Place<'_>, change: impl Fn(Size) -> Size) {
        let size = &mut self.groups[place.group()];
        self.total_bytes -= size.total_bytes();
        *size = change(*size);
        self.total_bytes += size.total_bytes();
    }

    pub(super) fn victim(&self, likely: Option<Place<'_>>) -> (Victim, Size) {
        let bytes = |group: &usize| self.groups[*group].total_bytes();
        let likely = likely.map(Place::group).filter(|group| bytes(group) > self.total_bytes / 2);
        let largest = likely.or_else(|| (0..GROUPS).max_by_key(bytes)).expect("there should be a group");
        (Victim::Group(largest), self.groups[largest])
    }

    pub(super) fn can_retain(&self, place: Place<'_>, size: Size, limit_bytes: u64) -> bool {
        let group = place.group();
        let own_bytes = size.kept_bytes(self.groups[group]);

        // The usual case: the limit is met even if every group is as large as this one.
        if own_bytes * GROUPS as u64 <= limit_bytes {
            return true;
        }

        let others = (0..GROUPS).filter(|other| *other != group);
        let other_bytes: u64 = others.map(|other| self.groups[other].total_bytes().min(own_bytes)).sum();
        own_bytes + other_bytes <= limit_bytes
    }
}
