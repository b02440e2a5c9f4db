//! The archive: changesets that outlive the history's log, so that a flood of changes cannot erase the past of other
//! keys.
//!
//! The log has no gaps. Before it can lose a changeset, the older ones of other folders move here. A read can use the
//! archive despite its gaps, because each record names the previous change of its key, which reveals a missing one.

use std::ops::Bound;

use lograft_types::Revision;

use super::changeset::Changeset;
use crate::map::ordered_map::{MapValue, OrderedMap};

/// See the [module](self). Cloning is O(1).
#[derive(Clone, Debug, Default)]
pub(super) struct Archive {
    /// By revision, in big-endian order.
    changesets: OrderedMap<Changeset>,
}

/// The time takes the place of a revision, so that a search for one skips the older branches.
impl MapValue for Changeset {
    fn revised_at(&self) -> Revision {
        Revision::new(self.author.time_ms)
    }
}

const fn key(revision: Revision) -> [u8; 8] {
    revision.get().to_be_bytes()
}

fn with_revision<'a>((key, changeset): (&[u8], &'a Changeset)) -> (Revision, &'a Changeset) {
    (Revision::new(u64::from_be_bytes(key.try_into().expect("a key should be a revision"))), changeset)
}

impl Archive {
    pub(super) const fn is_empty(&self) -> bool {
        self.changesets.is_empty()
    }

    pub(super) fn get(&self, revision: Revision) -> Option<&Changeset> {
        self.changesets.get(&key(revision))
    }

    /// Returns the changesets after revision `known`, oldest first.
    pub(super) fn after(&self, known: Revision) -> impl Iterator<Item = (Revision, &Changeset)> + use<'_> {
        self.changesets.range_from(Bound::Excluded(&key(known))).map(with_revision)
    }

    /// Returns the changesets after revision `known`, up to and including `last`, newest first.
    pub(super) fn reversed(
        &self,
        known: Revision,
        last: Revision,
    ) -> impl Iterator<Item = (Revision, &Changeset)> {
        let end = [&key(last)[..], &[0]].concat();
        let found = self.changesets.reversed_before(Some(&end)).map(with_revision);
        found.take_while(move |(revision, _)| *revision > known)
    }

    /// Returns the last archived revision that was written before a time, in milliseconds since the Unix epoch.
    pub(super) fn revision_before(&self, time_ms: u64) -> Option<Revision> {
        let mut later = self.changesets.range_since(Bound::Unbounded, Revision::new(time_ms));
        let first_later = later.find(|(_, changeset)| changeset.author.time_ms >= time_ms);
        let last = self.changesets.reversed_before(first_later.map(|(key, _)| key)).next()?;
        Some(with_revision(last).0)
    }

    /// Returns the changeset of a revision, unless a clone shares it.
    pub(super) fn get_unshared(&mut self, revision: Revision) -> Option<&mut Changeset> {
        self.changesets.get_unshared(&key(revision))
    }

    pub(super) fn insert(&mut self, revision: Revision, changeset: Changeset) {
        self.changesets.insert(&key(revision), changeset);
    }

    pub(super) fn remove(&mut self, revision: Revision) -> Changeset {
        self.changesets.remove(&key(revision)).expect("the revision should be in the archive")
    }

    /// Removes the oldest changeset, unless it is after `through`.
    pub(super) fn pop_through(&mut self, through: Revision) -> Option<(Revision, Changeset)> {
        let (oldest, _) = self.after(Revision::new(0)).next().filter(|(oldest, _)| *oldest <= through)?;
        Some((oldest, self.remove(oldest)))
    }
}
