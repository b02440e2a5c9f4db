//! The memberships that this node's log holds, each in force from its entry on.
//!
//! The core (`lograft_raft`) holds the same configurations, but only the members' ids. This module adds what else is
//! known of the members. Both learn of a configuration when its entry is appended, and forget it when its entry is
//! removed.

use std::collections::VecDeque;

use lograft_raft::Configuration;
use lograft_types::{Entry, EntryKind, LogIndex, Member, Membership, NodeId};

/// The memberships by index.
///
/// # Invariants
/// There is at least one, the indexes rise, and the first one is in force at the last index that was applied.
#[derive(Debug)]
pub(crate) struct Memberships {
    known: VecDeque<Membership>,
    /// The members of the latest one.
    members: Vec<Member>,
}

impl Memberships {
    /// Starts with the membership of the database file, and adds those of the entries after it.
    pub(crate) fn new<'e>(first: Membership, entries: impl IntoIterator<Item = &'e Entry>) -> Self {
        let mut memberships = Self { known: VecDeque::from([first]), members: Vec::new() };
        memberships.append(entries);
        memberships.list_members();
        memberships
    }

    /// The latest one, committed or not: it is in force.
    pub(crate) fn latest(&self) -> &Membership {
        self.known.back().expect("there is at least one")
    }

    /// The members of the latest one.
    pub(crate) fn members(&self) -> &[Member] {
        &self.members
    }

    pub(crate) fn is_member(&self, id: NodeId) -> bool {
        self.members.iter().any(|member| member.id == id)
    }

    /// The membership in force at an index, which must not be lower than the last one applied.
    pub(crate) fn at(&self, index: LogIndex) -> &Membership {
        let in_force = self.known.iter().rev().find(|membership| membership.index <= index);
        in_force.expect("the first one is in force at what was applied")
    }

    /// Whether one of them begins at one of these indexes.
    pub(crate) fn begins_within(&self, first: LogIndex, last: LogIndex) -> bool {
        self.known.iter().any(|membership| (first..=last).contains(&membership.index))
    }

    /// All of them, as the core knows them.
    pub(crate) fn configurations(&self) -> impl Iterator<Item = (LogIndex, Configuration)> {
        self.known.iter().map(|membership| (membership.index, configuration(membership)))
    }

    /// These entries were appended, and replace all from the first of them on. Returns whether the latest membership
    /// has changed.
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
        // Not with every write: this copies names and URLs.
        if is_new {
            self.list_members();
        }
        is_new
    }

    /// An installed file covers the log up to `covered`: this membership is in force there. `is_alone`: the log has no
    /// later entries.
    pub(crate) fn install(&mut self, covered: LogIndex, membership: Membership, is_alone: bool) {
        self.known.retain(|known| known.index > covered && !is_alone);
        self.known.push_front(membership);
        self.list_members();
    }

    /// This index was applied: forgets the memberships that were replaced by then.
    pub(crate) fn applied(&mut self, index: LogIndex) {
        while self.known.get(1).is_some_and(|next| next.index <= index) {
            self.known.pop_front();
        }
    }

    fn list_members(&mut self) {
        let member = |member: &lograft_types::ConfiguredMember| Member {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
        };
        self.members = self.latest().members.iter().map(member).collect();
        // By name, as people would list them.
        self.members.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
    }
}

/// The membership that an entry of the log holds.
pub(crate) fn decode(entry: &Entry) -> Membership {
    Membership::decode(&entry.payload).expect("configurations are checked where they enter")
}

/// A membership as the core knows it.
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
