//! The memberships in this node's log, each in effect from its entry onward.
//!
//! The Raft core (`lograft_raft`) holds the same configurations, but only with member IDs. This module adds the
//! members' metadata. Both adopt a configuration when its entry is appended, and drop it when its entry is truncated.

use std::collections::VecDeque;

use lograft_raft::Configuration;
use lograft_types::{ConfiguredMember, Entry, EntryKind, LogIndex, Member, Membership, NodeId};

/// The memberships in the log, ordered by the index of their configuration entries.
///
/// # Invariants
/// There is at least one membership, indexes increase, and the first is in effect at the applied index. The
/// membership of an installed snapshot is not newer than its last entry.
#[derive(Debug)]
pub(crate) struct Memberships {
    known: VecDeque<Membership>,
    /// The members of the latest membership.
    members: Vec<Member>,
}

impl Memberships {
    /// Creates the list from the snapshot's membership `first` and the configuration entries after the snapshot.
    pub(crate) fn new<'e>(first: Membership, entries: impl IntoIterator<Item = &'e Entry>) -> Self {
        let mut memberships = Self { known: VecDeque::from([first]), members: Vec::new() };
        memberships.append(entries);
        memberships.list_members();
        memberships
    }

    /// The latest membership, which is in effect whether or not it is committed.
    pub(crate) fn latest(&self) -> &Membership {
        self.known.back().expect("there must be at least one membership")
    }

    /// The members of the latest membership, sorted by name.
    pub(crate) fn members(&self) -> &[Member] {
        &self.members
    }

    pub(crate) fn is_member(&self, id: NodeId) -> bool {
        self.members.iter().any(|member| member.id == id)
    }

    /// The membership in effect at `index`, which must not be below the applied index.
    pub(crate) fn at(&self, index: LogIndex) -> &Membership {
        let in_force = self.known.iter().rev().find(|membership| membership.index <= index);
        in_force.expect("the oldest membership must be in effect at the applied index")
    }

    /// Whether any known membership comes from a configuration entry with an index in `first..=last`.
    pub(crate) fn begins_within(&self, first: LogIndex, last: LogIndex) -> bool {
        self.known.iter().any(|membership| (first..=last).contains(&membership.index))
    }

    /// All memberships, converted to the Raft core's configurations.
    pub(crate) fn configurations(&self) -> impl Iterator<Item = (LogIndex, Configuration)> {
        self.known.iter().map(|membership| (membership.index, configuration(membership)))
    }

    /// Updates the memberships for newly appended `entries`, which overwrite any existing entries at or after their
    /// first index. Returns whether the latest membership changed.
    pub(crate) fn append<'e>(&mut self, entries: impl IntoIterator<Item = &'e Entry>) -> bool {
        let mut entries = entries.into_iter().peekable();
        let Some(first) = entries.peek().map(|entry| entry.id.index) else { return false };
        let before = self.known.len();
        while self.known.len() > 1 && self.latest().index >= first {
            self.known.pop_back();
        }
        let mut is_new = self.known.len() < before;
        for entry in entries.filter(|entry| entry.kind == EntryKind::Configuration) {
            self.known.push_back(decode(entry));
            is_new = true;
        }
        // Rebuilding the member list copies all names and URLs, so skip it unless the membership changed.
        if is_new {
            self.list_members();
        }
        is_new
    }

    /// Adopts the `membership` of an installed snapshot whose last index is `covered`. Later memberships are kept,
    /// unless `is_alone` is set, which means that the log has no entries after the snapshot.
    pub(crate) fn install(&mut self, covered: LogIndex, membership: Membership, is_alone: bool) {
        assert!(membership.index <= covered, "a snapshot must include the entry of its membership");
        self.known.retain(|known| known.index > covered && !is_alone);
        self.known.push_front(membership);
        self.list_members();
    }

    /// Drops the memberships that are older than the one in effect at the applied `index`.
    pub(crate) fn applied(&mut self, index: LogIndex) {
        while self.known.get(1).is_some_and(|next| next.index <= index) {
            self.known.pop_front();
        }
    }

    fn list_members(&mut self) {
        self.members = self.latest().members.iter().map(ConfiguredMember::contact).collect();
        // Sort by name, for display.
        self.members.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
    }
}

/// Decodes the membership in a configuration entry.
pub(crate) fn decode(entry: &Entry) -> Membership {
    Membership::decode(&entry.payload).expect("a validated configuration entry must decode")
}

/// Converts a membership to the Raft core's configuration, which has only the member IDs.
pub(crate) fn configuration(membership: &Membership) -> Configuration {
    let configuration = Configuration::new(membership.voters.iter().copied());
    let configuration = configuration.with_learners(membership.learners.iter().copied());
    if membership.is_joint() {
        configuration.with_outgoing(membership.outgoing.iter().copied())
    } else {
        configuration
    }
}

/// The names of these members, separated by commas.
pub(crate) fn names(membership: &Membership, ids: &[NodeId]) -> String {
    let names: Vec<_> =
        ids.iter().filter_map(|id| membership.member(*id)).map(|member| &*member.name).collect();
    names.join(",")
}
