//! Chains the objects of a series by their contents.

use lograft_types::{Entry, LogIndex};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::object::{Head, command};

/// A running hash of the entries up to an index. It does not depend on how they were cut into chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Link {
    /// Chosen by an uploader that had no link to continue. Only links with the same origin can be compared.
    origin: u32,
    hash: u64,
}

/// A chunk comes from another history than the objects before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fork;

impl Link {
    pub(crate) fn begin() -> Self {
        Self { origin: rand::random(), hash: 0 }
    }

    /// The link after `entries`.
    pub(crate) fn extend(mut self, entries: &[Entry]) -> Self {
        for entry in entries {
            self.hash =
                XxHash3_64::oneshot_with_seed(self.hash.wrapping_add(entry.id.term.get()), command(entry));
        }
        self
    }
}

/// Continues from the link `own` at `index` into a chunk, which must reach back to that index. Returns the chunk's link
/// there, and its later entries.
pub(crate) fn enter<'a>(
    own: Option<Link>,
    index: LogIndex,
    head: &Head,
    entries: &'a [Entry],
) -> Result<(Option<Link>, &'a [Entry]), Fork> {
    let (known, later) = entries.split_at(entries.partition_point(|entry| entry.id.index <= index));
    assert!(later.first().is_none_or(|entry| entry.id.index == index.next()), "entries would be skipped");

    let theirs = head.link.map(|link| link.extend(known));
    match own.zip(theirs) {
        Some((own, theirs)) if own.origin == theirs.origin && own != theirs => Err(Fork),
        Some(_) | None => Ok((theirs.or(own), later)),
    }
}
