//! Who uses the memory of the history, and whose turn it is to lose some.

mod folders;
mod groups;

use super::changeset::Size;
use super::place::Place;
use crate::map::key::Key;
use folders::Folders;
use groups::Groups;

/// Changesets consist mostly of values if those take more than this many times as much memory as their records.
const VALUES_PER_RECORDS: u64 = 3;

/// The memory charged for a set of changesets.
#[derive(Clone, Debug)]
pub(super) enum Usage {
    /// The rules up to feature level 5.
    Groups(Box<Groups>),
    Folders(Folders),
}

/// The changesets of which the oldest is evicted next.
#[derive(Clone, Debug)]
pub(super) enum Victim {
    Group(usize),
    /// Those in a folder at a level from 1, or all of them at level 0.
    Folder {
        name: Key,
        level: usize,
        has_subfolders: bool,
    },
}

impl Victim {
    pub(super) fn has(&self, place: Place<'_>) -> bool {
        match self {
            Self::Group(group) => place.group() == *group,
            Self::Folder { name, level, has_subfolders } => {
                let mut folders = place.folders();
                (*level == 0 || folders.nth(level - 1) == Some(name))
                    && (*has_subfolders || folders.next().is_none())
            }
        }
    }

    /// Returns bytes that differ from those of any other victim.
    pub(super) fn id(&self) -> Vec<u8> {
        match self {
            Self::Group(group) => vec![*group as u8],
            Self::Folder { name, level, has_subfolders } => {
                [&[*level as u8, u8::from(*has_subfolders)], &**name].concat()
            }
        }
    }
}

impl Size {
    /// Whether dropping values alone frees most of the memory.
    pub(super) const fn is_mostly_values(self) -> bool {
        self.value_bytes > VALUES_PER_RECORDS * self.record_bytes
    }

    /// What a victim with `older` changesets must keep for this new one to keep its values. While it consists mostly
    /// of values, it loses those before any older record.
    fn kept_bytes(self, older: Self) -> u64 {
        self.total_bytes() + older.record_bytes.min(self.value_bytes / VALUES_PER_RECORDS)
    }
}

impl Default for Usage {
    fn default() -> Self {
        Self::Groups(Box::default())
    }
}

impl Usage {
    pub(super) fn by_folder() -> Self {
        Self::Folders(Folders::default())
    }

    pub(super) const fn total_bytes(&self) -> u64 {
        match self {
            Self::Groups(groups) => groups.total_bytes,
            Self::Folders(folders) => folders.total_bytes(),
        }
    }

    pub(super) fn add(&mut self, place: Place<'_>, size: Size) {
        self.change(place, |old| old + size);
    }

    pub(super) fn subtract(&mut self, place: Place<'_>, size: Size) {
        self.change(place, |old| old - size);
    }

    fn change(&mut self, place: Place<'_>, change: impl Fn(Size) -> Size) {
        match self {
            Self::Groups(groups) => groups.change(place, change),
            Self::Folders(folders) => folders.change(place, change),
        }
    }

    /// Returns the victim and its size. It is found sooner if it has the `likely` place.
    pub(super) fn victim(&self, likely: Option<Place<'_>>) -> (Victim, Size) {
        match self {
            Self::Groups(groups) => groups.victim(likely),
            Self::Folders(folders) => folders.victim(likely),
        }
    }

    /// Whether a new changeset of this `size` would keep its values.
    ///
    /// Eviction always takes from the largest. So it reaches the new values only once their place has lost its older
    /// changesets, and no other is larger. They are safe if the history meets its limit by then.
    pub(super) fn can_retain(&self, place: Place<'_>, size: Size, limit_bytes: u64) -> bool {
        match self {
            Self::Groups(groups) => groups.can_retain(place, size, limit_bytes),
            Self::Folders(folders) => folders.can_retain(place, size, limit_bytes),
        }
    }
}
