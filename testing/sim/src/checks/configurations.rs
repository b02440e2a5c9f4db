//! The configurations: which one is in force where, and how one may follow another.
//!
//! - A configuration entry holds a membership with the entry's index. The first one has the first members. After that,
//!   joint and final ones alternate (Raft §6). The outgoing voters of a joint one are the voters before it, so the
//!   majorities of successive configurations overlap. The final one equals the joint one without the members that go.
//! - Members come, go and are pinned only on request. A pin names the data directory that the member runs in.
//! - A response that reports a change as made holds a configuration that is final and committed. The change is in that
//!   configuration, or in one between the request and it.
//! - A node that is told of its removal is missing from the configuration that it is told of, which is final and
//!   committed.
//! - An elected leader has a vote in the latest configuration of its log, or in the latest one that it knows to be
//!   committed (thesis §4.2.2).
//! - A commit needs a majority of each set of voters; only voters count. The leader counts under the latest
//!   configuration of its log, committed or not, even for entries from before that configuration.
//! - A database file has the membership that is in force at its last entry.
//!
//! A configuration is in force from its entry on, in every log that holds the entry. The entries up to a point
//! determine the configuration in force there, and Log Matching makes them the same in every log. So nothing has to be
//! undone when a log replaces the entry.

use std::collections::{BTreeMap, BTreeSet};

use lograft_types::{
    ConfiguredMember, Entry, EntryId, EntryKind, LogIndex, Member, MemberChange, Membership, NodeId,
};

use super::Checks;
use crate::{Violation, ensure};

/// All configurations that some log has held, by the entries that hold them, and all requested changes.
///
/// # Invariants
/// There is one at the origin: the first one, with all first members.
#[derive(Debug)]
pub(super) struct Configurations {
    known: BTreeMap<EntryId, Membership>,
    /// Names and ids of members whose removal was requested.
    removals: BTreeSet<String>,
    /// Names of members whose addition was requested.
    additions: BTreeSet<String>,
    /// Names, and the incarnations that were to be pinned to them.
    pins: BTreeSet<(String, u64)>,
    /// The data directory that each node runs in.
    directories: BTreeMap<NodeId, u64>,
}

impl Configurations {
    pub(super) fn new(first_members: &[Member]) -> Self {
        Self {
            known: BTreeMap::from([(EntryId::ORIGIN, Membership::first(first_members))]),
            removals: BTreeSet::new(),
            additions: BTreeSet::new(),
            pins: BTreeSet::new(),
            directories: BTreeMap::new(),
        }
    }

    fn at(&self, holder: EntryId) -> &Membership {
        self.known.get(&holder).expect("every configuration entry was learned when it was written")
    }

    pub(super) fn record_start(&mut self, node: NodeId, incarnation: u64) {
        self.directories.insert(node, incarnation);
    }

    fn asked(&mut self, changes: &[MemberChange]) {
        for change in changes {
            match change {
                MemberChange::Add { name, .. } => {
                    self.additions.insert(name.clone());
                }
                MemberChange::Remove { member } => {
                    self.removals.insert(member.clone());
                }
                MemberChange::Pin { name, incarnation, .. } => {
                    self.pins.insert((name.clone(), *incarnation));
                }
                MemberChange::Promote { .. } | MemberChange::Update { .. } => {}
            }
        }
    }

    /// The part of a change that nobody has asked for, if any.
    fn unrequested_change(&self, before: &Membership, next: &Membership) -> Option<String> {
        for member in &before.members {
            let goes = is_voter_or_learner(before, member.id) && !is_voter_or_learner(next, member.id);
            let is_asked =
                self.removals.contains(&member.name) || self.removals.contains(&member.id.to_string());
            if goes && !is_asked {
                return Some(format!("{} goes, and nobody asked for that", member.name));
            }
        }
        for member in &next.members {
            let known = before.member(member.id);
            if known.is_none() && !self.additions.contains(&member.name) {
                return Some(format!("{} comes, and nobody asked for that", member.name));
            }
            let is_pinned = member.incarnation != known.map_or(0, |known| known.incarnation);
            let is_asked = before.index == LogIndex::ZERO
                || self.pins.contains(&(member.name.clone(), member.incarnation));
            if is_pinned && !is_asked {
                return Some(format!("{} is pinned to a directory, and nobody asked for that", member.name));
            }
        }
        None
    }

    /// A member that `next` pins to a directory it does not run in, if any.
    fn invalid_pin<'a>(&self, before: &Membership, next: &'a Membership) -> Option<&'a ConfiguredMember> {
        next.members.iter().find(|member| {
            let known = before.member(member.id).map_or(0, |known| known.incarnation);
            let runs_in = self.directories.get(&member.id);
            member.incarnation != known && runs_in.is_some_and(|at| *at != member.incarnation)
        })
    }

    /// Learns an entry that is written for the first time. `latest` is the entry that holds the configuration in force
    /// before it. Returns the entry that holds the one in force from then on.
    pub(super) fn learn(&mut self, entry: &Entry, latest: EntryId) -> Result<EntryId, Violation> {
        match entry.kind {
            EntryKind::Normal | EntryKind::NoOp => return Ok(latest),
            EntryKind::Configuration => {}
        }
        let next = Membership::decode(&entry.payload)
            .map_err(|error| Violation::new(format!("{}: {error}", entry.id)))?;
        ensure!(next.index == entry.id.index, "{} holds a membership of index {}", entry.id, next.index);
        let before = self.at(latest);
        ensure!(may_follow(before, &next), "{}: {next:?} may not follow {before:?}", entry.id);
        if let Some(what) = self.unrequested_change(before, &next) {
            return Err(Violation::new(format!("{}: {what}: {next:?} after {before:?}", entry.id)));
        }
        self.known.insert(entry.id, next);
        Ok(entry.id)
    }
}

/// Whether `next` may come after `before`: the first configuration, or a step of joint consensus.
fn may_follow(before: &Membership, next: &Membership) -> bool {
    let same = (&next.voters, &next.learners) == (&before.voters, &before.learners);
    let same_members = || {
        let ids = |of: &Membership| of.members.iter().map(|member| member.id).collect::<Vec<_>>();
        ids(before) == ids(next)
    };
    let has_vote_or_log = |member: &&ConfiguredMember| is_voter_or_learner(next, member.id);
    match (before.outgoing.is_empty(), next.outgoing.is_empty()) {
        (true, true) => before.index == LogIndex::ZERO && same && same_members(),
        (true, false) => before.index > LogIndex::ZERO && next.outgoing == before.voters,
        (false, true) => same && before.members.iter().filter(has_vote_or_log).eq(&next.members),
        (false, false) => false,
    }
}

/// Whether a node is a voter or a learner. A member that is about to go is neither.
fn is_voter_or_learner(configuration: &Membership, node: NodeId) -> bool {
    configuration.voters.contains(&node) || configuration.learners.contains(&node)
}

/// Whether this final configuration has what was asked for when `since` was the latest one.
fn contains(configuration: &Membership, changes: &[MemberChange], since: LogIndex) -> bool {
    let comes = |name: &str| {
        changes.iter().any(|change| matches!(change, MemberChange::Add { name: new, .. } if new == name))
    };
    changes.iter().all(|change| match change {
        MemberChange::Add { name, peer_urls, .. } => {
            configuration.find(name).is_some_and(|member| member.peer_urls == *peer_urls)
        }
        MemberChange::Remove { member } => match configuration.find(member) {
            None => true,
            Some(successor) => comes(member) && successor.added_index > since,
        },
        MemberChange::Promote { member } => {
            configuration.find(member).is_some_and(|member| configuration.voters.contains(&member.id))
        }
        MemberChange::Pin { name, incarnation, .. } => {
            configuration.find(name).is_some_and(|member| member.incarnation == *incarnation)
        }
        MemberChange::Update { member, peer_urls } => {
            configuration.find(member).is_some_and(|member| member.peer_urls == *peer_urls)
        }
    })
}

/// The voters and, while they change, the outgoing voters. A majority of each set must agree.
pub(crate) fn voter_sets(configuration: &Membership) -> impl Iterator<Item = &[NodeId]> {
    [&configuration.voters[..], &configuration.outgoing].into_iter().filter(|set| !set.is_empty())
}

/// Whether a node is in one of the sets of voters.
pub(crate) fn is_voter(configuration: &Membership, node: NodeId) -> bool {
    voter_sets(configuration).any(|set| set.contains(&node))
}

/// Whether these nodes are a majority of each set of voters. This does not use production code, because that is what it
/// judges.
pub(crate) fn is_majority(configuration: &Membership, is_one: impl Fn(NodeId) -> bool) -> bool {
    voter_sets(configuration).all(|set| 2 * set.iter().filter(|&&node| is_one(node)).count() > set.len())
}

impl Checks {
    /// Checks the configuration of an entry that is committed now. A leader that was cut off may write pins that are not
    /// true; they are never committed.
    pub(super) fn pins_are_valid(&self, holder: EntryId) -> Result<(), Violation> {
        let untrue = self.configurations.invalid_pin(self.configuration(), self.configurations.at(holder));
        ensure!(untrue.is_none(), "{holder}: a pin to a directory that is not the member's: {untrue:?}");
        Ok(())
    }

    /// Records that somebody has asked for these changes.
    pub(crate) fn change_asked(&mut self, changes: &[MemberChange]) {
        self.configurations.asked(changes);
    }

    /// The committed final configuration that the entry at this index holds.
    fn final_at(&self, index: LogIndex) -> Option<&Membership> {
        let holder = match index.get().checked_sub(1) {
            None => EntryId::ORIGIN,
            Some(pos) => self.committed.get(usize::try_from(pos).ok()?)?.entry.id,
        };
        let membership = self.configurations.known.get(&holder)?;
        membership.outgoing.is_empty().then_some(membership)
    }

    /// Checks a response that reports these changes as made. `since` was the configuration when they were requested.
    pub(crate) fn change_answered(
        &self,
        changes: &[MemberChange],
        since: LogIndex,
        answer: &Membership,
    ) -> Result<(), Violation> {
        ensure!(
            self.final_at(answer.index) == Some(answer),
            "{answer:?} is said to be the members, and is no committed final configuration"
        );
        let mut indexes = (since.get()..=answer.index.get()).map(LogIndex::new);
        let is_made = indexes
            .any(|index| self.final_at(index).is_some_and(|members| contains(members, changes, since)));
        ensure!(is_made, "{changes:?} was said to be made since {since}, and is not in {answer:?}");
        Ok(())
    }

    /// Checks what a node is told: that the entry at `index` removed it. The entry at `added_index` had added it.
    pub(crate) fn removed(
        &self,
        node: NodeId,
        added_index: LogIndex,
        index: LogIndex,
    ) -> Result<(), Violation> {
        let is_true = self.final_at(index).is_some_and(|members| members.member(node).is_none());
        ensure!(
            is_true && added_index <= index,
            "{node} was said to be removed by {index}, which is not true"
        );
        Ok(())
    }

    /// The entry that holds the configuration in force at `id`. Some log must have held `id`.
    pub(super) fn in_force_at(&self, id: EntryId) -> Result<EntryId, Violation> {
        if id == EntryId::ORIGIN {
            return Ok(id);
        }
        let written = self.written.get(&id);
        written
            .map(|written| written.configuration)
            .ok_or_else(|| Violation::new(format!("nobody wrote {id}")))
    }

    /// The configuration that is in force after everything committed.
    pub(crate) fn configuration(&self) -> &Membership {
        let last = self.committed.last().map_or(EntryId::ORIGIN, |committed| committed.entry.id);
        self.configuration_at(last).expect("what is committed was written")
    }

    /// The configuration in force at this entry, which some log holds.
    pub(super) fn configuration_at(&self, id: EntryId) -> Result<&Membership, Violation> {
        Ok(self.configurations.at(self.in_force_at(id)?))
    }

    /// The entries that hold the configurations in force at the end of a log since it ended with index `since`, newest
    /// first. It ends with `last` now.
    pub(super) fn in_force_since(&self, since: LogIndex, last: EntryId) -> Result<Vec<EntryId>, Violation> {
        let mut all = vec![self.in_force_at(last)?];
        while let Some(holder) = all.last().filter(|holder| holder.index > since)
            && let Some(written) = self.written.get(holder)
            && let Some(index) = holder.index.prev()
        {
            all.push(self.in_force_at(EntryId::new(written.before, index))?);
        }
        Ok(all)
    }

    /// Whether these nodes can commit under one of these configurations.
    pub(super) fn may_commit(&self, holders: &[EntryId], has_it: impl Fn(NodeId) -> bool) -> bool {
        holders.iter().any(|&holder| is_majority(self.configurations.at(holder), &has_it))
    }

    /// Whether a node may campaign if its log ends with `last`, and it knows the entries up to `committed` to be
    /// committed.
    pub(super) fn may_campaign(
        &self,
        node: NodeId,
        last: EntryId,
        committed: EntryId,
    ) -> Result<bool, Violation> {
        let has_vote = |id| self.configuration_at(id).map(|configuration| is_voter(configuration, node));
        Ok(has_vote(last)? || has_vote(committed)?)
    }
}

#[cfg(test)]
mod tests;
