//! Plans membership changes, on request or when the Raft core reports that a configuration must be appended.
//!
//! A request becomes a joint configuration if this node leads and the Raft core allows the change. It is answered once
//! the final configuration has been applied: from then on, nothing depends on the removed members.
//!
//! The leader appends the first configuration of a cluster only once it knows every member's data directory ID
//! (incarnation) and feature level. Until then, the members cannot change. Only after a bootstrap by a majority does it
//! leave the others unpinned.
//!
//! # Invariants
//! - A change starts from a committed configuration that is not joint, and never from the bootstrap membership.
//! - A new member has a new id, and gains a vote only in a later change. A pin is permanent.
//! - The feature level never falls, and rises only to a level that all current members support.
//! - An automatic promotion removes no voter.

use std::collections::BTreeSet;

use lograft_kv::Command;
use lograft_raft::ChangeRefusal;
use lograft_types::level::Feature;
use lograft_types::{
    ConfiguredMember, DEFAULT_PRIORITY, EntryId, LogIndex, MAX_MEMBERS, MemberChange, Membership, NodeId,
    Revision, is_downgrade, mark,
};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use crate::cluster_view::ClusterView;
use crate::membership::configurations::configuration;
use crate::membership::disk_probe;
use crate::membership::disk_probe::DiskProbes;
use crate::membership::upgrade;
use crate::peers::messages::Refusal;

/// The minimum amount by which a cluster restored from a backup raises its revision if the wall clock is implausible.
///
/// Normally the new revision is the wall-clock time. The fallback is the backup's revision plus a random gap of one to
/// two times this constant.
///
/// 2^36: a week of writes at full load. Even after 500 such restores, revisions remain below [`MAX_CLOCK_REVISION`].
const REVISION_GAP: u64 = 1 << 36;

/// The time from which the first revision of a restored cluster is counted: 2026-01-01, in milliseconds since the Unix
/// epoch.
const REVISION_EPOCH_MS: u64 = 1_767_225_600_000;

/// The first revision of a restored cluster advances this much per millisecond, faster than any cluster writes.
const REVISIONS_PER_MS: u64 = 100;

/// A restored cluster derives its first revision from the clock only if the result is below this limit, which is
/// reached in 2057. Lua's JSON library keeps only 14 digits, and some clients of etcd's API send revisions through it.
const MAX_CLOCK_REVISION: u64 = 99_000_000_000_000;

/// The next step for a requested membership change.
#[derive(Debug)]
pub(crate) enum Plan {
    /// There is nothing to change.
    Done,
    /// The new leader has not heard from all members yet: retry soon.
    Wait,
    /// Hand leadership over to `to`, or a better one of the new `voters`, because the change removes the leader's vote.
    HandOver { to: NodeId, voters: Vec<NodeId> },
    /// Append this joint configuration.
    Change(Membership),
}

/// The leader's state for planning membership changes and promotions. See the [module](self).
#[derive(Debug)]
pub(crate) struct Reconfiguration {
    /// Generates the IDs of new members. Also generates the first revision of a cluster restored from a backup, if the
    /// wall clock is too implausible to be used for that.
    rng: Xoshiro256PlusPlus,
    /// The last term in which this node proposed the command that raises the revision after a restore from a backup.
    raised_by: Option<EntryId>,
    /// When the role, the term or the leader last changed.
    role_since_ms: u64,
    pub(crate) probes: DiskProbes,
}

impl Reconfiguration {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            raised_by: None,
            role_since_ms: 0,
            probes: DiskProbes::default(),
        }
    }

    /// Records when the role, term or leader changed.
    pub(crate) const fn role_changed(&mut self, now_ms: u64) {
        self.role_since_ms = now_ms;
    }

    /// On a leader: returns the configuration that must be appended without a request, if any. That is the cluster's
    /// first configuration, or the final configuration after a joint one.
    pub(crate) fn due(&self, view: ClusterView<'_>) -> Option<Membership> {
        let due = view.raft.due_configuration()?;
        let index = view.raft.last().index.next();
        let latest = view.latest();
        if latest.is_joint() {
            let members = latest.members.iter().filter(|member| due.contains(member.id)).cloned().collect();
            return Some(Membership { index, outgoing: Vec::new(), members, ..latest.clone() });
        }
        // After a restore from a backup, the leader must propose a command that raises the revision. It does so only
        // while the log contains no configuration, so the first configuration has to wait for that command.
        first_membership(view, index).filter(|_| !self.must_raise_revision(view))
    }

    /// On the leader of a newly restored cluster: returns the command that raises the revision. It must be proposed
    /// before any other command.
    ///
    /// Clients may still hold revisions from the lost cluster: in conditions, as watch positions, and as fencing
    /// tokens. They may also hold revisions from an earlier restore of the same backup. The new revision must exceed
    /// all of these, so it is derived from the wall clock: no cluster writes faster than that clock advances.
    /// The revision is replicated through the log so that all members agree.
    pub(crate) fn revision_bump(
        &mut self,
        view: ClusterView<'_>,
        revision: Revision,
        wall_clock_ms: u64,
    ) -> Option<Command> {
        self.must_raise_revision(view).then(|| {
            let by_clock = wall_clock_ms.saturating_sub(REVISION_EPOCH_MS).saturating_mul(REVISIONS_PER_MS);
            let is_plausible =
                (revision.get().max(2 * REVISION_GAP) + 1..MAX_CLOCK_REVISION).contains(&by_clock);
            // If the wall clock is implausible, raise the revision by a random amount instead, so that two restores of
            // the same backup still start at different revisions.
            let random_revision = revision.get() + REVISION_GAP + self.rng.next_u64() % REVISION_GAP;
            let revision = Revision::new(if is_plausible { by_clock } else { random_revision });
            // A member whose level is unknown will be refused unless it supports that of the others.
            let mut levels = view.latest().members.iter().map(|member| view.level_of(member));
            let is_supported =
                levels.all(|level| level == 0 || Feature::RestoreAgesKeys.is_enabled_at(level));
            Command::Bump { revision, ages_keys: is_supported && !view.config.keeps_restored_ttls }
        })
    }

    /// Records that the command from [`Self::revision_bump`] was proposed as this entry.
    pub(crate) const fn revision_raised(&mut self, entry: EntryId) {
        self.raised_by = Some(entry);
    }

    /// On a leader: whether the command from [`Self::revision_bump`] has yet to be applied. Until then, the store may
    /// have keys that expired long ago.
    pub(crate) fn is_restoring(&self, view: ClusterView<'_>, applied: LogIndex) -> bool {
        self.must_raise_revision(view)
            || self.raised_by.is_some_and(|entry| entry.term == view.raft.term() && applied < entry.index)
    }

    fn must_raise_revision(&self, view: ClusterView<'_>) -> bool {
        view.config.is_restored
            && view.latest().index == LogIndex::ZERO
            && self.raised_by.is_none_or(|entry| entry.term != view.raft.term())
    }

    /// Validates the requested membership changes, and decides on the next step.
    ///
    /// # Errors
    /// Fails with the reason and a remedy if the changes are invalid or cannot be made now.
    pub(crate) fn plan(&mut self, view: ClusterView<'_>, changes: &[MemberChange]) -> Result<Plan, String> {
        let latest = view.latest();
        let index = latest.index;
        let is_settled = !latest.is_joint() && index <= view.commit;
        let mut next = joint_membership(view);
        let is_update = |change: &MemberChange| matches!(change, MemberChange::Update { .. });
        if changes.is_empty() {
            return Err("no membership change was requested".to_owned());
        }
        if changes.len() > 1 && changes.iter().any(is_update) {
            return Err(
                "a member update cannot be combined with other changes: request it separately".to_owned()
            );
        }
        let is_new_in_role = view.now_ms < self.role_since_ms + view.config.election_timeout_ms();
        let mut is_done = true;
        for change in changes {
            is_done &= !self.apply_change(view, &mut next, change)?;
        }
        if is_done {
            return if is_settled { Ok(Plan::Done) } else { Err(under_way(view, index)) };
        }
        if next.voters.is_empty() {
            return Err("the last voter cannot be removed: promote another member first".to_owned());
        }
        if next.members.len() > MAX_MEMBERS {
            return Err(format!("a cluster has at most {MAX_MEMBERS} members: remove one first"));
        }
        // The new membership may be invalid only because an earlier change is unfinished. If there is such a change,
        // report it instead of the validation error.
        next.encode().map_err(|error| if is_settled { error.to_string() } else { under_way(view, index) })?;
        match view.raft.may_configure(&configuration(&next)) {
            Ok(()) => {}
            Err(ChangeRefusal::NoQuorum { .. }) if is_new_in_role => return Ok(Plan::Wait),
            Err(refusal) => return Err(refusal_reason(view, refusal)),
        }
        assert_may_follow(view, &next);

        if !next.voters.contains(&view.id())
            && let Ok(to) = view.raft.successor_among(configuration(&next).incoming())
        {
            mark!(HandoverBeforeRemoval);
            return Ok(Plan::HandOver { to, voters: next.voters });
        }
        Ok(Plan::Change(next))
    }

    /// Applies one requested change to the planned membership `next`. Returns whether `next` was modified.
    fn apply_change(
        &mut self,
        view: ClusterView<'_>,
        next: &mut Membership,
        change: &MemberChange,
    ) -> Result<bool, String> {
        match change {
            MemberChange::Add { name, peer_urls, no_auto_promote } => {
                let replaced = view.latest().members.iter().find(|known| known.name == *name);
                let member = ConfiguredMember {
                    added_index: next.index,
                    no_auto_promote: *no_auto_promote,
                    priority: replaced.map_or(DEFAULT_PRIORITY, |replaced| replaced.priority),
                    ..ConfiguredMember::new(NodeId::new(0), name, peer_urls)
                };
                self.add(view, next, member)
            }
            MemberChange::Promote { member } => {
                let member = member_named(next, member)?;
                if next.voters.contains(&member.id) {
                    return Ok(false);
                }
                if !next.learners.contains(&member.id) {
                    return Err(format!(
                        "member {} ({}) is being removed: only a learner can be promoted",
                        member.id, member.name
                    ));
                }
                if view.raft.is_full(member.id) {
                    return Err(format!(
                        "the disk of {} is full: free disk space before promoting it",
                        member.name
                    ));
                }
                next.learners.retain(|id| *id != member.id);
                insert(&mut next.voters, member.id);
                Ok(true)
            }
            MemberChange::Remove { member } => {
                let member = member_named(next, member)?;
                next.learners.retain(|id| *id != member.id);
                next.voters.retain(|id| *id != member.id);
                // A removed voter stays in `members` as an outgoing voter until the final configuration.
                if !next.outgoing.contains(&member.id) {
                    next.members.retain(|known| known.id != member.id);
                }
                Ok(true)
            }
            MemberChange::Name { member, name } => {
                let holder = next.members.iter().find(|known| known.name == *name).map(|known| known.id);
                match next.member_mut(*member) {
                    Some(unnamed) if unnamed.is_unnamed() && holder.is_none() => {
                        unnamed.name.clone_from(name)
                    }
                    _ if holder == Some(*member) => return Ok(false),
                    _ => return Err(format!("member {member} cannot take the name {name}")),
                }
                Ok(true)
            }
            MemberChange::Pin { name, incarnation, feature_level } => {
                let id = member_named(next, name)?.id;
                let needed = next.feature_level;
                let member = next.member_mut(id).expect("the member that was just found must exist");
                if member.incarnation == *incarnation {
                    return Ok(false);
                }
                if member.incarnation != 0 {
                    return Err(Refusal::OtherDirectory { name: name.clone() }.to_string());
                }
                if *feature_level < needed {
                    let name = name.clone();
                    let level = *feature_level;
                    return Err(Refusal::TooOld { name, level, needed }.to_string());
                }
                member.incarnation = *incarnation;
                member.feature_level = *feature_level;
                Ok(true)
            }
            MemberChange::Update { member, peer_urls, priority } => {
                update(next, member, peer_urls, *priority)
            }
            MemberChange::Fork { old, new } => {
                if next.lineage != *old {
                    return Ok(false);
                }
                next.lineage = *new;
                Ok(true)
            }
            MemberChange::FinalizeUpgrade => {
                if next.feature_level >= view.config.feature_level {
                    return Ok(false);
                }
                upgrade::check_members(view)?;
                next.feature_level = view.config.feature_level;
                for member in &mut next.members {
                    member.feature_level = view.level_of(member);
                }
                Ok(true)
            }
        }
    }

    fn add(
        &mut self,
        view: ClusterView<'_>,
        next: &mut Membership,
        mut member: ConfiguredMember,
    ) -> Result<bool, String> {
        let ConfiguredMember { name, peer_urls, .. } = &member;
        // Ignore the voters that this request removes, so that a new member can reuse the name of one of them.
        let stays = |member: &&ConfiguredMember| {
            next.voters.contains(&member.id) || next.learners.contains(&member.id)
        };
        if let Some(known) = next.members.iter().filter(stays).find(|known| known.name == *name) {
            if known.peer_urls == *peer_urls {
                return Ok(false);
            }
            return Err(format!(
                "{name} is already a member at {}: choose another name, or change its URL with `lograft member \
                 update`",
                known.peer_urls.join(", ")
            ));
        }
        check_peer_urls(next, name, peer_urls)?;
        if view.config.has_peer_tls {
            check_keeps_tls(next, peer_urls)?;
        }
        member.id = loop {
            let id = NodeId::new(self.rng.next_u64());
            if id.get() != 0 && next.member(id).is_none() && view.latest().member(id).is_none() {
                break id;
            }
        };
        let position = next.members.partition_point(|known| known.id < member.id);
        insert(&mut next.learners, member.id);
        next.members.insert(position, member);
        Ok(true)
    }

    /// Called every tick. Returns the joint configuration that promotes the learners that have caught up, and for which
    /// `is_eligible` holds.
    pub(crate) fn promotion(
        &mut self,
        view: ClusterView<'_>,
        is_eligible: impl Fn(NodeId) -> bool,
        mut has_credit_for: impl FnMut(&Membership) -> bool,
    ) -> Option<Membership> {
        let due =
            view.latest().learners.iter().filter(|id| self.may_promote(view, **id) && is_eligible(**id));
        let changes: Vec<_> = due.map(|id| MemberChange::Promote { member: id.to_string() }).collect();
        // Try to promote all learners at once. If that could lose the quorum, try each learner alone. If none can be
        // promoted, the next tick retries.
        for changes in changes.chunks(MAX_MEMBERS).chain(changes.chunks(1)) {
            if let Ok(Plan::Change(membership)) = self.plan(view, changes)
                && missing_for(view, &membership).is_none()
                && has_credit_for(&membership)
            {
                let keeps_voters = membership.outgoing.iter().all(|id| membership.voters.contains(id));
                assert!(keeps_voters, "a promotion must not remove a voter");
                return Some(membership);
            }
        }
        self.probes.end_promotion();
        None
    }

    /// On a leader: whether `learner` is meant to vote, and can keep up with the log.
    fn may_promote(&self, view: ClusterView<'_>, learner: NodeId) -> bool {
        let member = view.latest().member(learner);
        view.raft.takes_changes()
            && member.is_some_and(|member| member.incarnation != 0 && !member.no_auto_promote)
            && view.raft.has_caught_up(learner)
            && !view.raft.is_full(learner)
            && self.probes.has_recovered(view, learner)
    }
}

/// Asserts the [invariants](self#invariants) of a change to `next` that the Raft core allows.
fn assert_may_follow(view: ClusterView<'_>, next: &Membership) {
    let latest = view.latest();
    assert!(latest.index > LogIndex::ZERO, "a change must follow the first configuration");
    assert!(!latest.is_joint() && latest.index <= view.raft.commit(), "changes must not overlap");
    assert!(next.voters.iter().all(|id| latest.member(*id).is_some()), "a new member must be a learner");
    assert!(next.feature_level >= latest.feature_level, "the feature level must not fall");

    let needs_all = upgrade::needs_all_members(view, next);
    for old in &latest.members {
        assert!(!needs_all || view.level_of(old) >= next.feature_level, "a member lacks the new level");
        let Some(new) = next.member(old.id) else { continue };
        assert_eq!(new.added_index, old.added_index, "a member's id must not be reused");
        assert!(old.incarnation == 0 || new.incarnation == old.incarnation, "a pin must not change");
    }
}

/// Builds the first configuration from the initial members' handshakes. `None` until the ID of every member's data
/// directory is known, unless the member was absent from the bootstrap.
fn first_membership(view: ClusterView<'_>, index: LogIndex) -> Option<Membership> {
    let mut membership = Membership { index, lineage: lineage(view), ..view.latest().clone() };
    let has_met_majority = membership.has_pinned_majority();
    for member in &mut membership.members {
        if member.id == view.id() {
            member.incarnation = view.config.incarnation;
            member.feature_level = view.config.feature_level;
            continue;
        }
        match view.peers.handshake_info(member.id) {
            Some(announced) => {
                member.incarnation = announced.incarnation;
                member.feature_level = announced.feature_level;
            }
            // No handshake is needed: the ID of this member's data directory was recorded during bootstrap.
            None if member.incarnation != 0 => {}
            None if has_met_majority => {}
            None => return None,
        }
    }
    let lowest =
        membership.members.iter().map(|member| member.feature_level).filter(|level| *level != 0).min();
    membership.feature_level = lowest.unwrap_or_default();
    Some(membership)
}

/// Pins the late members that run without having joined, because they bootstrapped just before the first configuration.
pub(crate) fn late_pins(view: ClusterView<'_>) -> Vec<MemberChange> {
    let latest = view.latest();
    let mut pins = Vec::new();
    for member in latest.members.iter().filter(|member| latest.is_late(member.id)) {
        let incarnation = match view.peers.handshake_info(member.id) {
            _ if member.id == view.id() => view.config.incarnation,
            Some(announced) => announced.incarnation,
            None => continue,
        };
        pins.push(MemberChange::Pin {
            name: member.name.clone(),
            incarnation,
            feature_level: view.level_of(member),
        });
    }
    pins
}

/// Applies a [`MemberChange::Update`] to `next`. Returns whether `next` was modified.
fn update(
    next: &mut Membership,
    member: &str,
    peer_urls: &[String],
    priority: Option<u32>,
) -> Result<bool, String> {
    let before = member_named(next, member)?;
    let sets_urls = priority.is_none() || !peer_urls.is_empty();
    if sets_urls {
        check_peer_urls(next, &before.name, peer_urls)?;
    }

    let member = next.member_mut(before.id).expect("the member that was just found must exist");
    member.priority = priority.unwrap_or(before.priority);
    if sets_urls {
        member.peer_urls = peer_urls.to_vec();
    }
    Ok(*member != before)
}

/// The member with this name or id.
fn member_named(membership: &Membership, named: &str) -> Result<ConfiguredMember, String> {
    membership.find(named).cloned().ok_or_else(|| {
        let names: BTreeSet<_> = membership.members.iter().map(|member| &*member.name).collect();
        format!("{named} is not a member: the members are {}", Vec::from_iter(names).join(", "))
    })
}

/// A joint configuration whose old and new voters are both the current voters.
fn joint_membership(view: ClusterView<'_>) -> Membership {
    let latest = view.latest().clone();
    Membership {
        index: view.raft.last().index.next(),
        outgoing: latest.voters.clone(),
        lineage: lineage(view),
        ..latest
    }
}

fn lineage(view: ClusterView<'_>) -> u64 {
    Some(view.latest().lineage).filter(|lineage| *lineage != 0).unwrap_or(view.config.incarnation)
}

/// Validates the `peer_urls` of member `name`: the list must not be empty, and no other member may use the same
/// URLs.
fn check_peer_urls(next: &Membership, name: &str, peer_urls: &[String]) -> Result<(), String> {
    if peer_urls.is_empty() {
        return Err(format!("{name} needs a peer URL"));
    }
    let stays = |member: &&ConfiguredMember| {
        member.name != name && (next.voters.contains(&member.id) || next.learners.contains(&member.id))
    };
    let taken = |member: &&ConfiguredMember| member.peer_urls.iter().any(|url| peer_urls.contains(url));
    match next.members.iter().filter(stays).find(taken) {
        Some(other) => Err(format!(
            "{0} already uses {1}; two members cannot share a peer URL. If {0} has moved elsewhere, first assign \
             it an unused URL: `lograft member update {0} URL`",
            other.name,
            peer_urls.join(", ")
        )),
        None => Ok(()),
    }
}

/// Refuses a plaintext URL for a new member if all others use TLS. Any host there would receive the whole log.
fn check_keeps_tls(next: &Membership, peer_urls: &[String]) -> Result<(), String> {
    let started = next.members.iter().filter(|member| member.has_started());
    let in_use: Vec<_> = started.flat_map(|member| member.peer_urls.clone()).collect();
    match peer_urls.iter().find(|url| is_downgrade(&in_use, url)) {
        Some(url) => Err(format!("{url} does not use TLS, but all members do: give an https:// URL")),
        None => Ok(()),
    }
}

/// On the leader: explains why `learner` has not been promoted yet, and suggests a remedy.
pub(crate) fn vote_waits_for(view: ClusterView<'_>, learner: &ConfiguredMember) -> Option<String> {
    if !view.raft.is_leader() {
        return None;
    }
    let name = &learner.name;
    if learner.incarnation == 0 {
        return Some("it has not started yet".to_owned());
    }
    if learner.no_auto_promote {
        return Some(format!("`lograft member promote {name}`"));
    }
    if view.raft.is_full(learner.id) {
        return Some("free space on its disk".to_owned());
    }
    if !view.raft.has_caught_up(learner.id) {
        return Some("it has not caught up yet".to_owned());
    }
    let mut next = joint_membership(view);
    next.learners.retain(|id| *id != learner.id);
    insert(&mut next.voters, learner.id);
    missing_for(view, &next).or_else(|| {
        let missing = disk_probe::check_promotion(view, &next, view.commit).err()?;
        Some(format!(
            "waiting for a log flush on {}: if this persists, check the disk",
            names_of(view, missing)
        ))
    })
}

/// On the leader: checks whether unavailable voters make it unsafe to promote learners automatically, which would
/// result in membership `next`. If so, returns a message that names those voters and suggests a remedy. An operator may
/// still promote manually.
fn missing_for(view: ClusterView<'_>, next: &Membership) -> Option<String> {
    let missing = view.raft.may_gain_votes(&configuration(next).without_outgoing()).err()?;
    Some(format!(
        "{}, which is down: without it, adding a voter could lose the quorum; start it or remove it",
        names_of(view, missing)
    ))
}

fn refusal_reason(view: ClusterView<'_>, refusal: ChangeRefusal) -> String {
    match refusal {
        ChangeRefusal::NotLeader => format!("{} is not the leader", view.config.name),
        ChangeRefusal::TermUncommitted | ChangeRefusal::HandingOver { .. } => {
            format!(
                "{} was just elected or is handing over leadership: try again in a moment",
                view.config.name
            )
        }
        ChangeRefusal::InProgress { index: LogIndex::ZERO } => {
            let members = view.latest().members.iter();
            let silent = members.filter(|member| view.level_of(member) == 0);
            let names: Vec<_> = silent.map(|member| &*member.name).collect();
            format!(
                "the first configuration is not in the log yet: every member must have started once; start {}",
                names.join(", ")
            )
        }
        ChangeRefusal::InProgress { index } => under_way(view, index),
        ChangeRefusal::NotNext => unreachable!("a planned change must start from the current voters"),
        ChangeRefusal::Behind { node, match_index, last_index } => format!(
            "{} is too far behind to vote ({match_index} of {last_index} entries): promote it when it has caught up",
            view.name_of(node)
        ),
        ChangeRefusal::NoQuorum { missing } => no_majority(view, missing),
    }
}

/// The error message for a membership change that was rejected because the `missing` members did not flush a test entry
/// to disk in time.
pub(crate) fn not_flushed(view: ClusterView<'_>, missing: BTreeSet<NodeId>) -> String {
    format!(
        "the change needs members that have not flushed an entry in time ({}): check \
         their disks, or remove them first",
        names_of(view, missing)
    )
}

/// The error message for a membership change that cannot reach a quorum without the `missing` voters.
fn no_majority(view: ClusterView<'_>, missing: BTreeSet<NodeId>) -> String {
    format!(
        "no majority could commit the change. These voters are down, too far behind, or unable to write: {}. \
         Start them, check their disks, or remove them first",
        names_of(view, missing)
    )
}

fn under_way(view: ClusterView<'_>, index: LogIndex) -> String {
    let advice = match view.raft.can_commit() {
        Ok(()) => "try again in a moment".to_owned(),
        Err(missing) => {
            format!(
                "it is waiting for {}; start those members, or check their disks",
                names_of(view, missing)
            )
        }
    };
    format!("another change is still in progress (entry {index}): {advice}")
}

fn names_of(view: ClusterView<'_>, ids: BTreeSet<NodeId>) -> String {
    ids.into_iter().map(|id| view.name_of(id)).collect::<Vec<_>>().join(", ")
}

/// Adds an id to a sorted list.
fn insert(ids: &mut Vec<NodeId>, id: NodeId) {
    ids.insert(ids.partition_point(|known| *known < id), id);
}
