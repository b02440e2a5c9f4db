//! The usage by folder.
//!
//! The search for a victim begins at the top, and compares the parts of a folder: each subfolder that stands out, the
//! folder's own keys, and all other subfolders together. It descends if a subfolder is the largest part. If the many
//! small ones are, the whole folder is the victim, so that its oldest changeset goes.

use std::ops::Bound;

use lograft_types::Revision;

use super::Victim;
use crate::history::changeset::Size;
use crate::history::place::{LEVELS, Place};
use crate::map::ordered_map::{MapValue, OrderedMap};

/// A folder stands out if it has at least this fraction of the whole. That bounds the cost of the search.
const STANDING_OUT: u64 = 256;

/// A changeset below this fraction of the limit always keeps its values at first.
const SMALL_CHANGESET: u64 = 1024;

#[derive(Clone, Debug, Default)]
pub(in crate::history) struct Folders {
    top: Folder,
    /// The folders of each level, by name. None is empty.
    levels: [OrderedMap<Folder>; LEVELS],
}

#[derive(Clone, Copy, Debug, Default)]
struct Folder {
    all: Size,
    /// The changesets that are in no single subfolder.
    own: Size,
}

/// The size takes the place of a revision, so that a search for large folders skips the branches without any.
impl MapValue for Folder {
    fn revised_at(&self) -> Revision {
        Revision::new(self.all.total_bytes())
    }
}

impl Folders {
    pub(super) const fn total_bytes(&self) -> u64 {
        self.top.all.total_bytes()
    }

    pub(super) fn change(&mut self, place: Place<'_>, change: impl Fn(Size) -> Size) {
        let changed = |Folder { all, own }, is_innermost| Folder {
            all: change(all),
            own: if is_innermost { change(own) } else { own },
        };
        let mut names = place.folders().peekable();
        self.top = changed(self.top, names.peek().is_none());
        for level in &mut self.levels {
            let Some(name) = names.next() else { break };
            let mut folder = Folder::default();
            level.update(name, |old| {
                folder = changed(old.copied().unwrap_or_default(), names.peek().is_none());
                folder
            });
            if folder.all.total_bytes() == 0 {
                level.remove(name);
            }
        }
    }

    pub(super) fn victim(&self, likely: Option<Place<'_>>) -> (Victim, Size) {
        let mut likely = likely.into_iter().flat_map(Place::folders);
        let mut name = &b""[..];
        let mut folder = self.top;
        let mut level = 0;
        loop {
            let victim = |has_subfolders| Victim::Folder { name: name.into(), level, has_subfolders };
            let inner_bytes = folder.all.total_bytes() - folder.own.total_bytes();
            if inner_bytes == 0 {
                return (victim(false), folder.own);
            }

            let guess = likely.next().filter(|inner| inner.starts_with(name));
            let guess = guess.and_then(|inner| Some((inner, *self.levels[level].get(inner)?)));
            let least_bytes = self.least_bytes().max(folder.all.total_bytes() / 2 + 1);
            let mut largest = guess.filter(|(_, inner)| inner.all.total_bytes() >= least_bytes);
            if largest.is_none() {
                let mut small_bytes = inner_bytes;
                let subfolders = self
                    .standing_out(name, level)
                    .inspect(|(_, inner)| small_bytes -= inner.all.total_bytes());
                largest = subfolders.max_by_key(|(_, inner)| inner.all.total_bytes());
                let largest_bytes = largest.map_or(0, |(_, inner)| inner.all.total_bytes());
                if small_bytes >= largest_bytes.max(folder.own.total_bytes()) {
                    return (victim(true), folder.all);
                }
                if folder.own.total_bytes() >= largest_bytes {
                    return (victim(false), folder.own);
                }
            }
            (name, folder) = largest.expect("a subfolder should be the largest part");
            level += 1;
        }
    }

    pub(super) fn can_retain(&self, place: Place<'_>, size: Size, limit_bytes: u64) -> bool {
        if size.total_bytes() * SMALL_CHANGESET <= limit_bytes {
            return true;
        }
        let mut path = vec![(&b""[..], self.top)];
        let inner = place.folders().zip(&self.levels);
        path.extend(inner.map(|(name, level)| (name, level.get(name).copied().unwrap_or_default())));

        // From the inside out, every other part may stay as large as the one with the new changeset.
        let mut kept_bytes = size.kept_bytes(path[path.len() - 1].1.own);
        for (level, (name, folder)) in path.iter().enumerate().rev() {
            let ours = path.get(level + 1);
            let mut small_bytes = folder.all.total_bytes() - folder.own.total_bytes();
            small_bytes -= ours.map_or(0, |(_, inner)| inner.all.total_bytes());
            let mut other_bytes = ours.map_or(0, |_| folder.own.total_bytes().min(kept_bytes));
            if small_bytes > 0 {
                let others = self
                    .standing_out(name, level)
                    .filter(|(other, _)| ours.is_none_or(|ours| ours.0 != *other));
                for bytes in others.map(|(_, other)| other.all.total_bytes()) {
                    small_bytes -= bytes;
                    other_bytes += bytes.min(kept_bytes);
                }
            }
            kept_bytes += other_bytes + small_bytes.min(kept_bytes);
        }
        kept_bytes <= limit_bytes
    }

    /// The size from which a folder stands out.
    const fn least_bytes(&self) -> u64 {
        self.total_bytes().div_ceil(STANDING_OUT)
    }

    /// Returns those subfolders of the folder `name` at `level` that stand out.
    fn standing_out<'a>(&'a self, name: &'a [u8], level: usize) -> impl Iterator<Item = (&'a [u8], Folder)> {
        let least_bytes = self.least_bytes();
        let found = self.levels[level].range_since(Bound::Included(name), Revision::new(least_bytes));
        let inside = found.take_while(move |(inner, _)| inner.starts_with(name));
        inside
            .filter(move |(_, inner)| inner.all.total_bytes() >= least_bytes)
            .map(|(name, inner)| (name, *inner))
    }
}
