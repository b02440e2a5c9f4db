//! Invariants of membership configurations: which one is in force at each entry, and which transitions are legal.
//!
//! - A configuration entry holds a membership with the entry's index. The first one lists the initial members. After
//!   that, joint and final configurations alternate (Raft §6). The outgoing voters of a joint configuration are the
//!   previous voters, so successive majorities overlap. The final configuration is the joint one without the removed
//!   members.
//! - Members are added, removed and pinned only on request. A pin names the data directory that the member runs in.
//! - A successful response to a membership change holds a committed final configuration. The change appears in that
//!   configuration, or in an earlier one committed since the request.
//! - A removal notice refers to a committed final configuration that does not contain the removed node.
//! - An elected leader is a voter in the latest configuration of its log, or in the latest one that it knows to be
//!   committed (thesis §4.2.2).
//! - A commit needs a majority of each set of voters; only voters count. The leader counts under the latest
//!   configuration of its log, committed or not, even for entries from before that configuration.
//! - A snapshot holds the membership that is in force at its last entry.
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
/// `known` holds the initial configuration at [`EntryId::ORIGIN`].
#[derive(Debug)]
pub(super) struct Configurations {
    known: BTreeMap<EntryId, Membership>,
    /// Names and ids of members whose removal was requested.
    removals: BTreeSet<String>,
    /// Names of members whose addition was requested.
    additions: BTreeSet<String>,
    /// The requested pins, as member name and incarnation.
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
                MemberChange::Name { .. }
                | MemberChange::Promote { .. }
                | MemberChange::Update { .. }
                | MemberChange::Fork { .. }
                | MemberChange::FinalizeUpgrade => {}
            }
        }
    }

    /// Describes a difference between `before` and `next` that no client requested, if any.
    fn unrequested_change(&self, before: &Membership, next: &Membership) -> Option<String> {
        for member in &before.members {
            let goes = is_voter_or_learner(before, member.id) && !is_voter_or_learner(next, member.id);
            let is_asked =
                self.removals.contains(&member.name) || self.removals.contains(&member.id.to_string());
            if goes && !is_asked {
                return Some(format!("{} is removed without a request", member.name));
            }
        }
        for member in &next.members {
            let known = before.member(member.id);
            if known.is_none() && !self.additions.contains(&member.name) {
                return Some(format!("{} is added without a request", member.name));
            }
            let is_pinned = member.incarnation != known.map_or(0, |known| known.incarnation);
            let is_asked = before.index == LogIndex::ZERO
                || self.pins.contains(&(member.name.clone(), member.incarnation));
            if is_pinned && !is_asked {
                return Some(format!("{} is pinned to a data directory without a request", member.name));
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

    /// Records an entry that is written for the first time. `latest` is the configuration entry in force before it.
    /// Returns the configuration entry in force from this entry on.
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

/// Whether a node is a voter or a learner. A member that is being removed is neither.
fn is_voter_or_learner(configuration: &Membership, node: NodeId) -> bool {
    configuration.voters.contains(&node) || configuration.learners.contains(&node)
}

/// Whether this final configuration reflects `changes`, which were requested under the configuration at `since`.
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
        MemberChange::Fork { old, .. } => configuration.lineage != *old,
        MemberChange::FinalizeUpgrade => configuration.feature_level == lograft_types::level::CURRENT,
        MemberChange::Name { member, name } => {
            configuration.find(name).is_some_and(|named| named.id == *member)
        }
        MemberChange::Update { member, peer_urls, priority } => {
            configuration.find(member).is_some_and(|member| {
                (peer_urls.is_empty() || member.peer_urls == *peer_urls)
                    && priority.is_none_or(|priority| member.priority == priority)
            })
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

/// Whether the nodes selected by `is_one` are a majority of each set of voters. Deliberately independent of the
/// production code under test.
pub(crate) fn is_majority(configuration: &Membership, is_one: impl Fn(NodeId) -> bool) -> bool {
    voter_sets(configuration).all(|set| 2 * set.iter().filter(|&&node| is_one(node)).count() > set.len())
}

impl Checks {
    /// Checks the pins of a newly committed configuration. A partitioned leader may append stale pins, but must never
    /// commit them.
    pub(super) fn pins_are_valid(&self, holder: EntryId) -> Result<(), Violation> {
        let untrue = self.configurations.invalid_pin(self.configuration(), self.configurations.at(holder));
        ensure!(untrue.is_none(), "{holder}: a member is pinned to the wrong data directory: {untrue:?}");
        Ok(())
    }

    /// Records that a client has requested these membership changes.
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
            "the returned membership is not a committed final configuration: {answer:?}"
        );
        let mut indexes = (since.get()..=answer.index.get()).map(LogIndex::new);
        let is_made = indexes
            .any(|index| self.final_at(index).is_some_and(|members| contains(members, changes, since)));
        ensure!(is_made, "{changes:?} was reported as applied after {since}, but is missing from {answer:?}");
        Ok(())
    }

    /// Checks a removal notice: the entry at `index` must have removed `node`, which was added at `added_index`.
    pub(crate) fn removed(
        &self,
        node: NodeId,
        added_index: LogIndex,
        index: LogIndex,
    ) -> Result<(), Violation> {
        let is_true = self.final_at(index).is_some_and(|members| members.member(node).is_none());
        ensure!(is_true && added_index <= index, "{node} was wrongly reported as removed by entry {index}");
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
            .ok_or_else(|| Violation::new(format!("no node wrote entry {id}")))
    }

    /// Returns the latest committed configuration.
    pub(crate) fn configuration(&self) -> &Membership {
        let last = self.committed.last().map_or(EntryId::ORIGIN, |committed| committed.entry.id);
        self.configuration_at(last).expect("every committed entry was written")
    }

    /// The configuration in force at this entry, which some log holds.
    pub(super) fn configuration_at(&self, id: EntryId) -> Result<&Membership, Violation> {
        Ok(self.configurations.at(self.in_force_at(id)?))
    }

    /// Returns the configuration entries that were in force while the end of a log moved from `since` to `last`.
    pub(super) fn in_force_since(&self, since: EntryId, last: EntryId) -> Result<Vec<EntryId>, Violation> {
        let mut all = vec![self.in_force_at(last)?];
        while let Some(holder) = all.last().filter(|holder| holder.index > since.index)
            && let Some(written) = self.written.get(holder)
            && let Some(index) = holder.index.prev()
        {
            all.push(self.in_force_at(EntryId::new(written.before, index))?);
        }

        // In one turn, a leader can commit under a configuration, and then lose its entry to the next leader.
        let before = self.in_force_at(since)?;
        if !all.contains(&before) {
            all.push(before);
        }
        Ok(all)
    }

    /// Whether the nodes selected by `has_it` form a quorum in one of these configurations.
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
