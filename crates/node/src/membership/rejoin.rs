//! Decides when the leader replaces a member that has started with an empty data directory.
//!
//! The replacement is an ordinary membership change: the old id is removed, and the node becomes a learner with a new
//! one. So Raft's safety does not depend on [`decide`]. Its conditions keep a clone, a mistyped name or a volume that
//! is never persistent from costing the cluster a working member.
//!
//! The leader relies only on what it has observed itself while leading. A join request is no evidence, because any
//! address can send one. It only makes the status explain why its sender waits.
//!
//! # Invariants
//! - Neither the leader nor a member that is connected to it is replaced.
//! - A replacement removes the old member and no other voter. The remaining voters are a majority of the previous ones.
//! - The new member is a learner, and is pinned to the directory that the leader has reached.

use std::collections::BTreeMap;

use lograft_types::level;
use lograft_types::{ConfiguredMember, MemberChange, Membership, NodeId, is_tls_url};
use serde::{Deserialize, Serialize};

use crate::cluster_view::ClusterView;
use crate::membership::configurations::configuration;

/// How long the old process must be silent, in milliseconds and in election timeouts. Both must have passed.
const SILENCE_MS: u64 = 5_000;
const SILENCE_ELECTION_TIMEOUTS: u64 = 3;
/// How long an answer at the member's peer URL counts. A link redials several times per second.
const EVIDENCE_MS: u64 = 3_000;
/// When a node that neither asks nor answers is dropped. An unreachable member delays its requests by seconds.
const ABSENCE_MS: u64 = 10_000;
/// The longest wait for other replacements, because a learner with a stalled disk never finishes.
const MAX_QUEUED_MS: u64 = 120_000;
// Evidence must be newer than the last sign of the old process, and must expire before its node is dropped.
const _: () = assert!(EVIDENCE_MS < SILENCE_MS && EVIDENCE_MS < ABSENCE_MS);
/// The most rejoins of one member within [`HOUR_MS`].
const MAX_REJOINS: usize = 3;
const HOUR_MS: u64 = 3_600_000;

/// The answer to a handshake from a node with an empty directory, which waits to replace the member of its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyNode {
    /// The node's member name.
    pub name: String,
    /// The random id of its data directory.
    pub incarnation: u64,
    /// The highest feature level that it supports.
    pub feature_level: u32,
}

/// A handshake that an empty node has answered at a member's configured URL.
#[derive(Clone, Debug)]
struct Evidence {
    node: EmptyNode,
    url: String,
    at_ms: u64,
}

/// Everything that [`decide`] depends on.
#[derive(Clone, Copy, Debug)]
struct Facts<'a> {
    /// The member that would be replaced.
    old: &'a ConfiguredMember,
    evidence: Option<&'a Evidence>,
    /// The leader's `--auto-rejoin`.
    is_enabled: bool,
    /// Whether the leader dials `https://` URLs itself, which verifies the certificate. A tunnel does not.
    has_peer_tls: bool,
    cluster_level: u32,
    /// The current voters, with the old member if it is one.
    voters: usize,
    /// The healthy voters, without the old member.
    healthy_voters: usize,
    silent_ms: u64,
    required_silence_ms: u64,
    is_other_under_way: bool,
    waited_ms: u64,
    now_ms: u64,
    wall_clock_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision<'a> {
    Replace(&'a EmptyNode),
    Wait(Obstacle),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    Disabled,
    NoQuorum,
    NotSilent,
    Unverified,
    NotReached,
    OtherRelease,
    TooOften,
    OtherReplacement,
}

fn decide(facts: Facts<'_>) -> Decision<'_> {
    let old = facts.old;
    if !facts.is_enabled {
        return Decision::Wait(Obstacle::Disabled);
    }
    if facts.healthy_voters <= facts.voters / 2 {
        return Decision::Wait(Obstacle::NoQuorum);
    }
    if facts.silent_ms < facts.required_silence_ms {
        return Decision::Wait(Obstacle::NotSilent);
    }
    if !facts.has_peer_tls && old.peer_urls.iter().all(|url| is_tls_url(url)) {
        return Decision::Wait(Obstacle::Unverified);
    }

    let Some(Evidence { node, url, at_ms }) = facts.evidence else {
        return Decision::Wait(Obstacle::NotReached);
    };
    if facts.now_ms >= at_ms + EVIDENCE_MS || !old.peer_urls.contains(url) || node.name != old.name {
        return Decision::Wait(Obstacle::NotReached);
    }
    if !matches!(node.feature_level.checked_sub(facts.cluster_level), Some(0 | 1)) {
        return Decision::Wait(Obstacle::OtherRelease);
    }

    // A time far in the future comes from a wrong clock, and must not block the member until then.
    let is_recent = |time_ms: &&u64| time_ms.abs_diff(facts.wall_clock_ms) < HOUR_MS;
    if old.rejoin_times_ms.iter().filter(is_recent).count() >= MAX_REJOINS {
        return Decision::Wait(Obstacle::TooOften);
    }
    if facts.is_other_under_way && facts.waited_ms < MAX_QUEUED_MS {
        return Decision::Wait(Obstacle::OtherReplacement);
    }
    Decision::Replace(node)
}

fn explain(obstacle: Obstacle, facts: Facts<'_>) -> String {
    let name = &facts.old.name;
    let urls = facts.old.peer_urls.join(", ");
    match obstacle {
        Obstacle::Disabled => {
            format!("--auto-rejoin is off on the leader: run `lograft member replace {name}`")
        }
        Obstacle::NoQuorum => {
            format!("the healthy voters are no quorum without {name}: start the others, or check their disks")
        }
        // Every rejoin begins with this obstacle, and the connection to a dead process may linger for a moment.
        Obstacle::NotSilent if facts.waited_ms < facts.silent_ms + facts.required_silence_ms => format!(
            "the leader waits {} s to confirm that the previous {name} has stopped",
            facts.required_silence_ms / 1000
        ),
        Obstacle::NotSilent => {
            format!(
                "member {name} is still running: stop the empty node or correct its --name, or stop any copy of {name}"
            )
        }
        Obstacle::Unverified => format!(
            "the leader has no peer certificate, and cannot reach {urls} to verify the new node: give it one, or run \
             `lograft member replace {name}`"
        ),
        Obstacle::NotReached => format!(
            "the leader cannot reach the new node at {urls}: check its name, certificate and network, or run \
             `lograft member update {name} URL` if it has moved"
        ),
        Obstacle::OtherRelease => format!(
            "the new node's release does not support the cluster's feature level: use {}",
            level::program_name(level::release(facts.cluster_level))
        ),
        Obstacle::TooOften => format!(
            "{name} has rejoined {MAX_REJOINS} times in the last hour: check that its volume is persistent, then wait \
             or run `lograft member replace {name}`"
        ),
        Obstacle::OtherReplacement => format!("another member is being replaced, and {name} follows it"),
    }
}

/// A replacement that [`decide`] has agreed to.
#[derive(Debug)]
pub(crate) struct Replacement {
    pub(crate) old: ConfiguredMember,
    node: EmptyNode,
    stays_learner: bool,
}

impl Replacement {
    pub(crate) fn changes(&self) -> [MemberChange; 3] {
        let name = &self.old.name;
        let EmptyNode { incarnation, feature_level, .. } = self.node;
        [
            MemberChange::Remove { member: self.old.id.to_string() },
            MemberChange::Add {
                name: name.clone(),
                peer_urls: self.old.peer_urls.clone(),
                no_auto_promote: self.stays_learner,
            },
            MemberChange::Pin { name: name.clone(), incarnation, feature_level },
        ]
    }

    /// Records the rejoin in the joint configuration that was planned for [`Self::changes`].
    ///
    /// # Errors
    /// Fails if that makes the configuration too large.
    pub(crate) fn record(&self, mut next: Membership, wall_clock_ms: u64) -> Result<Membership, String> {
        let earlier = &self.old.rejoin_times_ms;
        let kept = &earlier[earlier.len().saturating_sub(MAX_REJOINS - 1)..];
        let index = next.index;
        let new = next.members.iter_mut().find(|member| member.added_index == index);
        let new = new.expect("a replacement must add a member");
        new.rejoin_times_ms = kept.to_vec();
        new.rejoin_times_ms.push(wall_clock_ms);

        assert_eq!(new.incarnation, self.node.incarnation, "a rejoin must pin the node that was reached");
        assert!(next.learners.contains(&new.id), "an empty node must rejoin as a learner");
        assert!(!next.learners.contains(&self.old.id), "a rejoin must remove the old learner");
        let others = next.outgoing.iter().filter(|id| **id != self.old.id);
        assert!(others.eq(&next.voters), "a rejoin must remove the old voter, and no other");
        assert!(next.voters.len() > next.outgoing.len() / 2, "a rejoin must leave a majority of the voters");

        next.check().map_err(|error| error.to_string())?;
        Ok(next)
    }
}

/// What the leader has observed since an empty node first claimed a member's name.
#[derive(Debug, Default)]
struct Claim {
    first_ms: u64,
    last_ms: u64,
    /// Since when the member's old process has been silent.
    silent_since_ms: u64,
    evidence: Option<Evidence>,
    /// Why the last attempt at the membership change has failed.
    failure: Option<String>,
}

/// The empty nodes that wait for this leader, by the id of the member that each would replace.
#[derive(Debug, Default)]
pub(crate) struct Rejoins {
    claims: BTreeMap<NodeId, Claim>,
    /// Until then, the latest replacement counts as under way even if its node has not connected.
    starting_until_ms: u64,
}

impl Rejoins {
    /// Records a join request from an empty node with the name of member `id`.
    pub(crate) fn requested(&mut self, view: ClusterView<'_>, id: NodeId) {
        if pinned_member(view, id).is_some() {
            self.renew_claim(id, view.now_ms);
        }
    }

    /// Records that `node` has answered when member `id` was dialed at `url`.
    pub(crate) fn reached(&mut self, view: ClusterView<'_>, id: NodeId, url: String, node: EmptyNode) {
        let Some(member) = pinned_member(view, id) else { return };
        // A node that has just joined answers like this until its next join request.
        let is_new = ![0, member.incarnation].contains(&node.incarnation);
        // An answer at a fallback URL must not displace the one that counts.
        if is_new && member.peer_urls.contains(&url) {
            self.renew_claim(id, view.now_ms).evidence = Some(Evidence { node, url, at_ms: view.now_ms });
        }
    }

    fn renew_claim(&mut self, id: NodeId, now_ms: u64) -> &mut Claim {
        let new = Claim { first_ms: now_ms, silent_since_ms: now_ms, ..Claim::default() };
        let claim = self.claims.entry(id).or_insert(new);
        claim.last_ms = now_ms;
        claim
    }

    /// Records a sign of life other than a Raft message. A learner that the leader cannot dial sends none of those.
    pub(crate) fn heard_from(&mut self, id: NodeId, now_ms: u64) {
        if let Some(claim) = self.claims.get_mut(&id) {
            claim.silent_since_ms = now_ms;
        }
    }

    /// Called every tick. Returns the replacements of which one may begin now.
    pub(crate) fn tick(&mut self, view: ClusterView<'_>, wall_clock_ms: u64) -> Vec<Replacement> {
        self.claims.retain(|id, claim| {
            pinned_member(view, *id).is_some() && view.now_ms < claim.last_ms + ABSENCE_MS
        });
        for (id, claim) in &mut self.claims {
            if *id == view.id() || view.is_connected(*id) {
                claim.silent_since_ms = view.now_ms;
            }
        }

        let mut due = Vec::new();
        for id in self.claims.keys() {
            if let Some(facts) = self.facts(view, *id, wall_clock_ms)
                && let Decision::Replace(node) = decide(facts)
            {
                assert!(*id != view.id() && !view.is_connected(*id), "a running member must not be replaced");
                let stays_learner = facts.old.no_auto_promote && view.latest().learners.contains(id);
                due.push(Replacement { old: facts.old.clone(), node: node.clone(), stays_learner });
            }
        }
        due
    }

    /// Records that the configuration of a replacement was appended.
    pub(crate) fn started(&mut self, view: ClusterView<'_>) {
        self.starting_until_ms = view.now_ms + required_silence_ms(view);
    }

    /// Records why the membership change that replaces member `id` could not begin.
    pub(crate) fn failed(&mut self, id: NodeId, why: String) {
        if let Some(claim) = self.claims.get_mut(&id) {
            claim.failure = Some(why);
        }
    }

    /// Explains why an empty node has not replaced member `id` yet; `None` if there is no such node.
    pub(crate) fn waits_for(&self, view: ClusterView<'_>, id: NodeId, wall_clock_ms: u64) -> Option<String> {
        let facts = self.facts(view, id, wall_clock_ms)?;
        Some(match decide(facts) {
            Decision::Wait(obstacle) => explain(obstacle, facts),
            Decision::Replace(_) => {
                self.claims[&id].failure.as_deref().unwrap_or("the replacement is about to begin").to_owned()
            }
        })
    }

    fn facts<'a>(&'a self, view: ClusterView<'a>, id: NodeId, wall_clock_ms: u64) -> Option<Facts<'a>> {
        let claim = self.claims.get(&id)?;
        let latest = view.latest();
        let is_healthy = |voter: NodeId| {
            voter == view.id() || (view.raft.has_caught_up(voter) && !view.raft.is_full(voter))
        };
        Some(Facts {
            old: pinned_member(view, id)?,
            evidence: claim.evidence.as_ref(),
            is_enabled: view.config.settings.auto_rejoin,
            has_peer_tls: view.config.has_peer_tls,
            cluster_level: view.committed().feature_level,
            voters: latest.voters.len(),
            healthy_voters: latest.voters.iter().filter(|voter| **voter != id && is_healthy(**voter)).count(),
            silent_ms: view.now_ms - claim.silent_since_ms,
            required_silence_ms: required_silence_ms(view),
            is_other_under_way: view.now_ms < self.starting_until_ms
                || latest.members.iter().any(|other| other.id != id && is_regaining_vote(view, other)),
            waited_ms: view.now_ms - claim.first_ms,
            now_ms: view.now_ms,
            wall_clock_ms,
        })
    }
}

/// On the leader: returns member `id` if it has a data directory, and is not being removed.
fn pinned_member(view: ClusterView<'_>, id: NodeId) -> Option<&ConfiguredMember> {
    let latest = view.latest();
    let member = latest.member(id)?;
    let stays = latest.voters.contains(&id) || latest.learners.contains(&id);
    (view.raft.is_leader() && stays && member.incarnation != 0).then_some(member)
}

fn required_silence_ms(view: ClusterView<'_>) -> u64 {
    SILENCE_MS.max(SILENCE_ELECTION_TIMEOUTS * view.config.election_timeout_ms())
}

/// Whether `member` has rejoined, is running, and will be promoted once it has caught up.
fn is_regaining_vote(view: ClusterView<'_>, member: &ConfiguredMember) -> bool {
    let id = member.id;
    if member.rejoin_times_ms.is_empty() || member.no_auto_promote || !view.latest().learners.contains(&id) {
        return false;
    }
    // The promotion may itself wait for the removal of the next member that has lost its directory.
    let mut promoted = Membership { outgoing: Vec::new(), learners: Vec::new(), ..view.latest().clone() };
    promoted.voters.push(id);
    view.is_connected(id)
        && !view.raft.is_full(id)
        && view.raft.may_gain_votes(&configuration(&promoted)).is_ok()
}

#[cfg(test)]
mod tests;
