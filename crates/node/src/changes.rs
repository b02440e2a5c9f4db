//! Changes the members, on request or when the core says that a configuration is due.
//!
//! A request becomes a joint configuration if this node leads and the core allows it. It is answered once the final
//! configuration has been applied: from then on, nothing depends on the removed members.
//!
//! The leader appends the first configuration of a cluster only after every member has said that it understands such
//! entries. Until then, the members cannot change. Newer kinds of entries and messages need a higher feature level. The
//! cluster's level rises once every member has announced the higher one, even if some are down now. From then on,
//! members with a lower level are refused.

use std::collections::BTreeSet;

use lograft_kv::{Command, Signer};
use lograft_raft::{ChangeRefusal, Input};
use lograft_types::{
    ConfiguredMember, EntryId, EntryKind, LogIndex, MAX_MEMBERS, MemberChange, Membership, NodeId, Revision,
    level, mark,
};
use rand_xoshiro::rand_core::Rng;
use tracing::info;

use super::credit::{self, Admission};
use super::event::{Effects, ForwardResponse};
use super::memberships::configuration;
use super::peer::Refusal;
use super::pending::{Kind, Operation, Stage, WaiterId};
use super::request::RequestError;
use super::{Carried, Node};

/// A restored cluster begins at least this many revisions after its backup, and at most twice as many.
///
/// 2^40: no cluster writes as much between a backup and its end. After a thousand restores, revisions are still exact where
/// JSON numbers are floating-point ones.
const REVISION_GAP: u64 = 1 << 40;

/// What to do about a request for changes.
enum Plan {
    /// There is nothing to change.
    Done,
    /// A new leader has not heard from all members yet: ask again soon.
    Wait,
    /// Hand leadership to this node first: the leader would lose its vote.
    HandOver(NodeId),
    /// Append this joint configuration.
    Change(Membership),
}

impl Node {
    /// On a leader: appends the configuration that is due, if there is one.
    pub(super) fn configure_what_is_due(&mut self, effects: &mut Effects) {
        let Some(due) = self.raft.due_configuration() else { return };
        let index = self.raft.last().index.next();
        let latest = self.memberships.latest();
        let membership = if latest.is_joint() {
            let stays = |member: &&ConfiguredMember| due.contains(member.id);
            let members = latest.members.iter().filter(stays).cloned().collect();
            Membership { index, outgoing: Vec::new(), members, ..latest.clone() }
        } else {
            // The first configuration says that the cluster has begun: the revision must be above the backup's by then.
            let first = self.first_membership(index).filter(|_| !self.must_raise_revision());
            let Some(membership) = first else { return };
            membership
        };
        self.configure(membership, effects);
    }

    /// The first members with what they have said about themselves. `None` until all have said that they understand
    /// configurations.
    fn first_membership(&self, index: LogIndex) -> Option<Membership> {
        let mut membership = Membership { index, ..self.memberships.latest().clone() };
        for member in &mut membership.members {
            if member.id == self.identity.node {
                (member.incarnation, member.feature_level) = (self.incarnation, self.feature_level);
                continue;
            }
            match self.peers.introduction(member.id) {
                Some(said) => {
                    (member.incarnation, member.feature_level) = (said.incarnation, said.feature_level)
                }
                // It has said so before the cluster began.
                None if member.incarnation != 0 => {}
                None => return None,
            }
            if member.feature_level < level::MEMBERSHIP {
                mark!(OlderMemberAwaited);
                return None;
            }
        }
        let lowest = membership.members.iter().map(|member| member.feature_level).min();
        membership.feature_level = lowest.unwrap_or_default();
        Some(membership)
    }

    /// On a leader, before it proposes anything else: raises the revision if this restored cluster has just begun. Returns
    /// whether other commands may follow.
    ///
    /// Clients may still know revisions of the life that was lost, in conditions and as positions of watches. The log
    /// decides on the new revision, so that all members agree on it, and chance makes it another one each time.
    pub(super) fn raise_revision(&mut self, effects: &mut Effects) -> bool {
        if !self.must_raise_revision() {
            return true;
        }
        let gap = REVISION_GAP + self.rng.next_u64() % REVISION_GAP;
        let revision = Revision::new(self.store.revision().get() + gap);
        let is_proposed = self.propose_own([Command::Bump { revision }], effects) == 1;
        if is_proposed {
            self.raised_in = Some(self.raft.term());
        }
        is_proposed
    }

    fn must_raise_revision(&self) -> bool {
        let members = self.memberships.latest();
        self.is_restored
            && members.index == LogIndex::ZERO
            && self.raised_in != Some(self.raft.term())
            && members.members.iter().all(|member| self.level_of(member) >= level::RESTORE)
    }

    fn configure(&mut self, membership: Membership, effects: &mut Effects) {
        let payload = membership.encode().expect("it was checked, or is a part of one that was");
        let size_bytes = u32::try_from(payload.len()).expect("memberships are bounded");
        info!(
            node = %self.name,
            index = membership.index.get(),
            voters = self.names(&membership, &membership.voters),
            outgoing = self.names(&membership, &membership.outgoing),
            learners = self.names(&membership, &membership.learners),
            "appends a configuration"
        );
        let configuration = configuration(&membership);
        let carried = Carried::Configuration(payload.into());
        self.step(Input::Configure { configuration, size_bytes }, carried, effects);
        if !membership.voters.contains(&self.identity.node) {
            // Once this is committed, another node leads.
            self.note_before_handover(effects);
        }
    }

    pub(super) fn names(&self, of: &Membership, ids: &[NodeId]) -> String {
        let names: Vec<_> = ids.iter().filter_map(|id| of.member(*id)).map(|member| &*member.name).collect();
        names.join(",")
    }

    /// Begins the requested changes.
    pub(super) fn change_parked(&mut self, effects: &mut Effects) {
        if !self.raft.takes_changes() {
            // The next leader takes them, or this one once an entry of its own term is committed.
            return;
        }
        let parked: Vec<_> = self.pending.parked(Kind::Change).map(|(id, _)| id).collect();
        let mut unchanged = BTreeSet::new();
        for waiter in parked {
            let Some(Operation::Change { changes, .. }) =
                self.pending.get(waiter).map(|waiter| &waiter.operation)
            else {
                continue;
            };
            let changes = changes.clone();
            match self.plan(&changes) {
                Ok(Plan::Done) => {
                    unchanged.insert(waiter);
                }
                Ok(Plan::Wait) => {}
                Ok(Plan::HandOver(to)) => {
                    // The request goes to the next leader.
                    self.step(Input::HandOver { to }, Carried::Nothing, effects);
                }
                Ok(Plan::Change(membership)) => match self.has_credit_for(&membership) {
                    Admission::Now => {
                        let entry = EntryId::new(self.raft.term(), membership.index);
                        self.pending.proposed(waiter, entry);
                        self.configure(membership, effects);
                    }
                    Admission::Never => {
                        self.fail(waiter, RequestError::DiskFull { node: self.name.clone() }, effects);
                    }
                    Admission::Soon | Admission::Later => {}
                },
                Err(why) => self.fail(waiter, RequestError::NotChanged(why), effects),
            }
        }
        if !unchanged.is_empty() {
            // A leader that has been replaced does not know the latest members.
            let id = self.pending.confirm(unchanged);
            self.step(Input::Read { id }, Carried::Nothing, effects);
        }
    }

    /// There was nothing to change, and this node has led since then. Answers the request, unless something else has changed
    /// meanwhile: then the request is looked at again.
    pub(super) fn answer_unchanged(&mut self, waiter: WaiterId, effects: &mut Effects) {
        let Some(Operation::Change { changes, .. }) =
            self.pending.get(waiter).map(|waiter| waiter.operation.clone())
        else {
            return;
        };
        if matches!(self.plan(&changes), Ok(Plan::Done)) {
            let response = ForwardResponse::Changed(self.memberships.latest().clone());
            self.answer_order(waiter, Ok(response), effects);
        } else {
            self.pending.delay(waiter);
        }
    }

    /// Decides what to do about these changes.
    ///
    /// # Errors
    /// Why they cannot be made, and what would help.
    fn plan(&mut self, changes: &[MemberChange]) -> Result<Plan, String> {
        let latest = self.memberships.latest();
        let index = latest.index;
        let is_settled = !latest.is_joint() && index <= self.commit;
        let mut next = self.joint_membership();
        let is_update = |change: &MemberChange| matches!(change, MemberChange::Update { .. });
        if changes.is_empty() {
            return Err("no change was asked for".to_owned());
        }
        if changes.len() > 1 && changes.iter().any(is_update) {
            return Err("an update stands alone: ask for it by itself".to_owned());
        }
        let mut is_done = true;
        for change in changes {
            is_done &= !self.apply_change(&mut next, change)?;
        }
        if is_done {
            return if is_settled { Ok(Plan::Done) } else { Err(under_way(index)) };
        }
        if next.voters.is_empty() {
            return Err("the last voter cannot go: promote another member first".to_owned());
        }
        if next.members.len() > MAX_MEMBERS {
            return Err(format!("a cluster has at most {MAX_MEMBERS} members: remove one first"));
        }
        next.encode().map_err(|error| error.to_string())?;
        match self.raft.may_configure(&configuration(&next)) {
            Ok(()) => {}
            Err(ChangeRefusal::NoQuorum { .. }) if self.is_new_in_its_role() => return Ok(Plan::Wait),
            Err(refusal) => return Err(self.why_not(refusal)),
        }
        if !next.voters.contains(&self.identity.node)
            && let Ok(to) = self.raft.successor_among(configuration(&next).incoming())
        {
            mark!(LeaderToGo);
            return Ok(Plan::HandOver(to));
        }
        Ok(Plan::Change(next))
    }

    /// A joint configuration without any change yet.
    fn joint_membership(&self) -> Membership {
        let latest = self.memberships.latest().clone();
        Membership { index: self.raft.last().index.next(), outgoing: latest.voters.clone(), ..latest }
    }

    /// Makes one change to `next`. Returns whether it has any effect.
    fn apply_change(&mut self, next: &mut Membership, change: &MemberChange) -> Result<bool, String> {
        let known = |next: &Membership, named: &str| match next.find(named) {
            Some(member) => Ok(member.clone()),
            None => {
                let names: BTreeSet<_> = next.members.iter().map(|member| &*member.name).collect();
                let names: Vec<_> = names.into_iter().collect();
                Err(format!("{named} is no member: the members are {}", names.join(", ")))
            }
        };
        match change {
            MemberChange::Add { name, peer_urls, no_auto_promote } => {
                let member = ConfiguredMember {
                    id: NodeId::new(0),
                    name: name.clone(),
                    peer_urls: peer_urls.clone(),
                    client_urls: Vec::new(),
                    incarnation: 0,
                    added_index: next.index,
                    feature_level: 0,
                    no_auto_promote: *no_auto_promote,
                };
                self.add(next, member)
            }
            MemberChange::Promote { member } => {
                let member = known(next, member)?;
                if next.voters.contains(&member.id) {
                    return Ok(false);
                }
                next.learners.retain(|id| *id != member.id);
                insert(&mut next.voters, member.id);
                Ok(true)
            }
            MemberChange::Remove { member } => {
                let member = known(next, member)?;
                next.learners.retain(|id| *id != member.id);
                next.voters.retain(|id| *id != member.id);
                // A voter stays in the list until the final configuration.
                if !next.outgoing.contains(&member.id) {
                    next.members.retain(|known| known.id != member.id);
                }
                Ok(true)
            }
            MemberChange::Pin { name, incarnation, feature_level } => {
                let id = known(next, name)?.id;
                let needed = next.feature_level;
                let member = next.member_mut(id).expect("it was found");
                if member.incarnation == *incarnation {
                    return Ok(false);
                }
                if member.incarnation != 0 {
                    return Err(Refusal::OtherDirectory { name: name.clone() }.to_string());
                }
                if *feature_level < needed {
                    let (name, level) = (name.clone(), *feature_level);
                    return Err(Refusal::TooOld { name, level, needed }.to_string());
                }
                (member.incarnation, member.feature_level) = (*incarnation, *feature_level);
                Ok(true)
            }
            MemberChange::Update { member, peer_urls } => {
                let member = known(next, member)?;
                self.reachable(next, &member.name, peer_urls)?;
                let member = next.member_mut(member.id).expect("it was found");
                let before = std::mem::replace(&mut member.peer_urls, peer_urls.clone());
                Ok(before != *peer_urls)
            }
        }
    }

    /// Checks that members can reach another one at these URLs, and that nobody else is there.
    fn reachable(&self, next: &Membership, name: &str, peer_urls: &[String]) -> Result<(), String> {
        if peer_urls.is_empty() {
            return Err(format!("{name} needs a URL at which its peers reach it"));
        }
        let is_secure = |url: &String| url.starts_with("https://");
        if let Some(secure) = peer_urls.iter().find(|url| is_secure(url) && !self.has_peer_tls) {
            return Err(format!(
                "{secure} needs TLS, and {} has no certificate for its peers: write http://, or first give all members \
                 --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
                self.name
            ));
        }
        let stays = |member: &&ConfiguredMember| {
            member.name != name && (next.voters.contains(&member.id) || next.learners.contains(&member.id))
        };
        let others = || next.members.iter().filter(stays);
        // A new member that has never run proves nothing.
        let has_run =
            |member: &ConfiguredMember| member.incarnation != 0 || member.added_index == LogIndex::ZERO;
        let has_tls = |member: &&ConfiguredMember| has_run(member) && member.peer_urls.iter().any(is_secure);
        // Whoever answers there would get the whole log, without a certificate.
        if let Some(plain) = peer_urls.iter().find(|url| !is_secure(url))
            && let Some(secure) = others().find(has_tls)
        {
            let why =
                format!("{plain} has no TLS, and {} is at {}", secure.name, secure.peer_urls.join(", "));
            return Err(format!("{why}: give an address that begins with https://"));
        }
        // The first one that speaks TLS takes all others with it.
        let lacks_tls = |member: &&ConfiguredMember| {
            let said = || self.peers.introduction(member.id).is_some_and(|said| said.has_peer_tls);
            has_run(member) && member.id != self.identity.node && !said()
        };
        if let Some(secure) = peer_urls.iter().find(|url| is_secure(url))
            && !next.members.iter().any(|member| has_tls(&member))
            && let Some(other) = others().find(lacks_tls)
        {
            return Err(format!(
                "{secure} needs TLS, and {} has not said yet that it has certificates for its peers: give it --peer-cert-file, \
                 --peer-key-file and --peer-trusted-ca-file, and start it",
                other.name
            ));
        }
        let taken = |member: &&ConfiguredMember| member.peer_urls.iter().any(|url| peer_urls.contains(url));
        match others().find(taken) {
            Some(other) => Err(format!(
                "{0} is at {1} already; if it has moved, too, first give it any free address: `lograft member update {0} URL`",
                other.name,
                peer_urls.join(", ")
            )),
            None => Ok(()),
        }
    }

    fn add(&mut self, next: &mut Membership, mut member: ConfiguredMember) -> Result<bool, String> {
        let ConfiguredMember { name, peer_urls, .. } = &member;
        // A voter that the same request removes does not block a new member of the same name.
        let stays = |member: &&ConfiguredMember| {
            next.voters.contains(&member.id) || next.learners.contains(&member.id)
        };
        if let Some(known) = next.members.iter().filter(stays).find(|known| known.name == *name) {
            if known.peer_urls == *peer_urls {
                return Ok(false);
            }
            return Err(format!(
                "{name} is a member already, at {}: choose another name, or move it with an update",
                known.peer_urls.join(", ")
            ));
        }
        self.reachable(next, name, peer_urls)?;
        member.id = loop {
            let id = NodeId::new(self.rng.next_u64());
            if id.get() != 0 && next.member(id).is_none() {
                break id;
            }
        };
        let place = next.members.partition_point(|known| known.id < member.id);
        insert(&mut next.learners, member.id);
        next.members.insert(place, member);
        Ok(true)
    }

    /// A tick has passed: once a learner has been caught up for long enough, it gets its vote, together with all others
    /// that have caught up.
    pub(super) fn promote_who_has_caught_up(&mut self, effects: &mut Effects) {
        if !self.raft.takes_changes() {
            self.caught_up_ticks.clear();
            return;
        }
        let latest = self.memberships.latest();
        let waits = |id: &&NodeId| {
            let member = latest.member(**id);
            member.is_some_and(|member| member.incarnation != 0 && !member.no_auto_promote)
                && self.raft.has_caught_up(**id)
        };
        let waiting: BTreeSet<NodeId> = latest.learners.iter().filter(waits).copied().collect();
        self.caught_up_ticks.retain(|id, _| waiting.contains(id));
        for &id in &waiting {
            *self.caught_up_ticks.entry(id).or_default() += 1;
        }
        let due_ms = self.limits.promote_after_ms;
        let is_due = self.caught_up_ticks.values().any(|&ticks| u64::from(ticks) * self.tick_ms >= due_ms);
        if !is_due {
            return;
        }
        let changes: Vec<_> =
            waiting.iter().map(|id| MemberChange::Promote { member: id.to_string() }).collect();
        // If all together could cost the majority, one alone may not. An obstacle may be temporary: the next tick tries
        // again.
        for changes in std::iter::once(&changes[..]).chain(changes.chunks(1)) {
            if let Ok(Plan::Change(membership)) = self.plan(changes)
                && self.missing_for(&membership).is_none()
                && self.has_credit_for(&membership) == Admission::Now
            {
                mark!(PromotedByItself);
                self.caught_up_ticks.clear();
                self.configure(membership, effects);
                return;
            }
        }
    }

    /// On a leader: why this learner has no vote yet, and what helps.
    pub(super) fn vote_waits_for(&self, learner: &ConfiguredMember) -> Option<String> {
        if !self.raft.is_leader() {
            return None;
        }
        let name = &learner.name;
        if learner.incarnation == 0 {
            return Some("it has not started yet".to_owned());
        }
        if learner.no_auto_promote {
            return Some(format!("`lograft member promote {name}`"));
        }
        if !self.raft.has_caught_up(learner.id) {
            return Some("it has not caught up yet".to_owned());
        }
        let mut next = self.memberships.latest().clone();
        next.learners.retain(|id| *id != learner.id);
        insert(&mut next.voters, learner.id);
        self.missing_for(&next)
    }

    /// On a leader: who is missing for the cluster to get these voters without being asked, and what helps. An operator may
    /// know better.
    fn missing_for(&self, next: &Membership) -> Option<String> {
        let missing = self.raft.may_gain_votes(&configuration(next).without_outgoing()).err()?;
        let names: Vec<_> = missing.into_iter().map(|id| self.name_of(id)).collect();
        Some(format!(
            "{}, which is down: without it, a cluster with one more voter could stop; start it or remove it",
            names.join(", ")
        ))
    }

    /// Whether the cluster takes this command. A new kind of command needs every member to understand it.
    ///
    /// # Errors
    /// [`RequestError::NotUnderstood`].
    pub(super) fn check_level(&self, command: &Command) -> Result<(), RequestError> {
        let needed = needed_level(command);
        if needed == 0 {
            return Ok(());
        }
        let committed = self.committed_members();
        if committed.feature_level >= needed {
            return Ok(());
        }
        let older = committed.members.iter().filter(|member| self.level_of(member) < needed);
        let names: Vec<_> = older.map(|member| &*member.name).collect();
        // Once every member has announced the level, the leader soon raises that of the cluster.
        let members = if names.is_empty() { "every member".to_owned() } else { names.join(", ") };
        Err(RequestError::NotUnderstood { members })
    }

    /// The feature level of a member: the one it announced last, or else the one in the configuration.
    pub(super) fn level_of(&self, member: &ConfiguredMember) -> u32 {
        if member.id == self.identity.node {
            return self.feature_level;
        }
        self.peers.introduction(member.id).map_or(member.feature_level, |said| said.feature_level)
    }

    /// A tick has passed: if every member understands more than the cluster uses, the feature level rises.
    pub(super) fn raise_feature_level(&mut self, effects: &mut Effects) {
        let latest = self.memberships.latest();
        let lowest = latest.members.iter().map(|member| self.level_of(member)).min().unwrap_or_default();
        if !self.raft.takes_changes() || latest.index == LogIndex::ZERO || lowest <= latest.feature_level {
            return;
        }
        let mut next = self.joint_membership();
        next.feature_level = lowest;
        for member in &mut next.members {
            member.feature_level = self.level_of(member);
        }
        // An obstacle may be temporary: the next tick tries again.
        if self.raft.may_configure(&configuration(&next)).is_ok()
            && self.has_credit_for(&next) == Admission::Now
        {
            info!(node = %self.name, level = lowest, "every member understands more: the feature level rises");
            self.configure(next, effects);
        }
    }

    /// Whether the log takes a joint configuration now.
    fn has_credit_for(&mut self, membership: &Membership) -> Admission {
        let payload = membership.encode().expect("it was checked");
        let cost = credit::cost(EntryKind::Configuration, &payload);
        let left_bytes = self.credit.available_bytes();
        if self.credit.takes_commands() { self.credit.admit(cost, left_bytes) } else { Admission::Never }
    }

    /// Answers the requests whose change has ended.
    pub(super) fn end_changes(&mut self, effects: &mut Effects) {
        let changing = self.pending.changing();
        if changing.is_empty() || self.replacing.is_some() {
            // The old map has applied less than the installed file, whose membership is the first one known.
            return;
        }
        let now = self.memberships.at(self.store.applied());
        if now.is_joint() {
            return;
        }
        let response = ForwardResponse::Changed(now.clone());
        let index = now.index;
        for waiter in changing {
            let begun = self.pending.get(waiter).map(|waiter| waiter.stage);
            if matches!(begun, Some(Stage::Changing(begun)) if begun < index) {
                self.answer_order(waiter, Ok(response.clone()), effects);
            }
        }
    }

    fn why_not(&self, refusal: ChangeRefusal) -> String {
        match refusal {
            ChangeRefusal::NotLeader => format!("{} does not lead", self.name),
            ChangeRefusal::TermUncommitted | ChangeRefusal::HandingOver { .. } => {
                format!("{} has just begun to lead, or is about to end: try again in a moment", self.name)
            }
            ChangeRefusal::UnderWay { index: LogIndex::ZERO } => {
                let members = self.memberships.latest().members.iter();
                let silent = members.filter(|member| self.level_of(member) < level::MEMBERSHIP);
                let names: Vec<_> = silent.map(|member| &*member.name).collect();
                format!(
                    "the first configuration is not in the log yet: every member must have run this version once; start \
                     or upgrade {}",
                    names.join(", ")
                )
            }
            ChangeRefusal::UnderWay { index } => under_way(index),
            ChangeRefusal::NotNext => unreachable!("every plan begins with today's voters"),
            ChangeRefusal::Behind { node, match_index, last_index } => format!(
                "{} is too far behind to vote ({match_index} of {last_index} entries): promote it when it has caught up",
                self.name_of(node)
            ),
            ChangeRefusal::NoQuorum { missing } => {
                let names: Vec<_> = missing.into_iter().map(|id| self.name_of(id).to_owned()).collect();
                format!(
                    "no majority could commit it; down or too far behind: {}: start them, or remove them first",
                    names.join(", ")
                )
            }
        }
    }
}

/// The feature level that every member must have for this command; 0: any.
fn needed_level(command: &Command) -> u32 {
    match command {
        Command::Set { .. } | Command::Delete { .. } => 0,
        Command::Txn(txn) if txn.has_leases() => level::LEASE,
        Command::Txn(_) => level::TXN,
        Command::Forget { .. } => level::WATCH,
        Command::Grant { label: Some(_), .. } => level::RIGHTS,
        Command::Grant { .. } | Command::Revoke { .. } | Command::Checkpoint(_) => level::LEASE,
        Command::Once(_, command) => needed_level(command).max(level::LEASE),
        Command::Access(change) => change.needed_level().max(level::ACCESS),
        Command::By(Signer::User(_), command) => needed_level(command).max(level::ACCESS),
        Command::By(Signer::Token { .. }, command) => needed_level(command).max(level::RIGHTS),
        Command::Bump { .. } => level::RESTORE,
    }
}

fn under_way(index: LogIndex) -> String {
    format!("another change has not ended yet (entry {index}): try again in a moment")
}

/// Adds an id to a sorted list.
fn insert(ids: &mut Vec<NodeId>, id: NodeId) {
    ids.insert(ids.partition_point(|known| *known < id), id);
}

#[cfg(test)]
mod tests;
