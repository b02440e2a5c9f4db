//! A member's answer to a node that has lost entries.

use std::ops::RangeInclusive;

use lograft_storage::{LogReader, Os, ReadError};
use lograft_types::{Entry, EntryId, LogIndex, Membership, Term};

use crate::config::limits::MIB;
use crate::event::Event;
use crate::snapshots::file::SnapshotInfo;

/// The most bytes of entries in an offer. A single larger entry is sent alone.
pub(super) const MAX_OFFER_BYTES: usize = MIB;

/// What a member has for a node that has lost a range of entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// Intact entries of the member's log within the range, in order.
    pub entries: Vec<Entry>,
    /// The term of the member's entry at the start of the range, intact or not; `None` if its log has none there.
    pub first_term: Option<Term>,
    /// The last entry that the member knows to be committed.
    pub committed: EntryId,
    /// Whether the member is the leader.
    pub leads: bool,
    /// The member's newest snapshot, if that covers the start of the range.
    pub snapshot: Option<SnapshotInfo>,
    /// The members that it knows.
    pub membership: Membership,
}

impl Offer {
    /// Reads the entries in `range` from a running node's log. Returns the event for that node if one is corrupt.
    pub fn read_entries<O: Os>(
        &mut self,
        reader: &LogReader<O>,
        range: RangeInclusive<LogIndex>,
    ) -> Option<Event> {
        if range.is_empty() {
            return None;
        }
        let (first, last) = range.into_inner();
        let error = match reader.read(first, last, MAX_OFFER_BYTES) {
            Ok(entries) => {
                self.entries = entries;
                return None;
            }
            Err(error) => error,
        };

        let index = match error {
            ReadError::Corrupt { index, .. } => index,
            ReadError::Io { .. } => first,
            ReadError::Gone { .. } | ReadError::PastEnd { .. } | ReadError::Replaced { .. } => return None,
        };
        let last_intact = index.prev()?.max(first);
        self.entries = reader.read(first, last_intact, MAX_OFFER_BYTES).unwrap_or_default();
        Some(Event::EntryCorrupt { index, reason: error.to_string() })
    }
}
