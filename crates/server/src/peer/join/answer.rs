//! Decides how a member answers a join request. The peer service gathers the [`Facts`], and acts on the [`Decision`].
//!
//! An uncommitted configuration is enough to refuse a node, but only a committed one may accept it. A refusal ends the
//! node's start, so the member first tries to confirm that its configuration is current.
//!
//! # Invariants
//! - A node may bootstrap only before the first configuration, and is accepted only after it.
//! - A node is accepted only as an unpinned member, and never with a restored state.
//! - Only the directory that a member is pinned to is known as that member, or may change its URLs.

use lograft_node::{JoinVerdict, Joiner, check_join};
use lograft_proto::v1;
use lograft_types::{ClusterId, LogIndex, Membership, NodeId, level};

const LAGGING: &str = "this member is lagging and does not have the current membership yet: retry";
const UNCOMMITTED: &str = "a membership change is not committed yet: retry";

/// Everything that [`decide`] depends on.
#[derive(Clone, Debug)]
pub(in crate::peer) struct Facts<'a> {
    pub(in crate::peer) request: &'a v1::JoinRequest,
    pub(in crate::peer) cluster: ClusterId,
    /// The tokens that may denote the cluster; empty if this member has joined without one.
    pub(in crate::peer) cluster_tokens: &'a [String],
    /// Whether this member took part in the bootstrap. Any other begins with only the member list of its own join.
    pub(in crate::peer) is_initial_member: bool,
    /// The newest configuration.
    pub(in crate::peer) membership: Membership,
    pub(in crate::peer) is_committed: bool,
    pub(in crate::peer) freshness: Freshness,
}

/// What a read barrier has shown about this member's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::peer) enum Freshness {
    Confirmed,
    /// No quorum has responded, or none was [needed](needs_barrier).
    Unconfirmed,
    /// A quorum has responded, and has committed entries that this member has not applied.
    Behind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::peer) enum Decision {
    /// This member cannot decide yet.
    Retry(&'static str),
    MayBootstrap,
    /// Record the node's data directory for this member, so that no other directory can act as it.
    Accept(NodeId),
    /// The configuration already records the node's data directory.
    Known,
    /// The sender is this member, and has new peer URLs.
    UpdateUrls(NodeId),
    AwaitReplacement(NodeId),
    /// Refuse this initial member, without which the cluster has started.
    Late(NodeId, String),
    /// Refuse this probe, and report that an empty node would be accepted in its place.
    Vacant(NodeId, String),
    /// The id is that of the member with the node's name, or 0.
    Refuse(NodeId, String),
}

/// Whether the decision depends on [`Facts::freshness`].
pub(in crate::peer) fn needs_barrier(facts: &Facts<'_>) -> bool {
    matches!(verdict(facts), JoinVerdict::Refused(_))
}

pub(in crate::peer) fn decide(facts: &Facts<'_>) -> Decision {
    let request = facts.request;
    let member = facts.membership.find_joining(&request.name, &request.url);
    let (id, incarnation) =
        member.map_or((NodeId::new(0), None), |member| (member.id, Some(member.incarnation)));
    let decision = match verdict(facts) {
        JoinVerdict::Refused(reason) => decide_refusal(facts, id, incarnation, reason),
        _ if !facts.is_committed => Decision::Retry(UNCOMMITTED),
        JoinVerdict::MayBootstrap if !facts.is_initial_member => Decision::Retry(LAGGING),
        JoinVerdict::MayBootstrap => Decision::MayBootstrap,
        JoinVerdict::Awaited => Decision::Accept(id),
        JoinVerdict::Known if request.peer_urls.is_empty() => Decision::Known,
        JoinVerdict::Known => Decision::UpdateUrls(id),
    };

    let is_configured = facts.membership.index > LogIndex::ZERO;
    if decision == Decision::MayBootstrap {
        assert!(!is_configured, "a configured cluster must not be bootstrapped again");
    } else if decision == Decision::Accept(id) {
        assert!(is_configured && incarnation == Some(0), "only an awaited member may be accepted");
        assert!(!request.is_restored, "a restored node must not be accepted");
    } else if matches!(decision, Decision::Known | Decision::UpdateUrls(_)) {
        assert_eq!(incarnation, Some(request.incarnation), "only its own directory may act as a member");
    }
    decision
}

/// Decides whether a refusal is final. `id` and `incarnation` are those of the member with the node's name.
fn decide_refusal(facts: &Facts<'_>, id: NodeId, incarnation: Option<u64>, reason: String) -> Decision {
    let Facts { request, cluster, membership, freshness, .. } = facts;
    let is_configured = membership.index > LogIndex::ZERO;
    let lags = match freshness {
        Freshness::Confirmed => false,
        Freshness::Unconfirmed => !is_configured && !facts.is_initial_member,
        Freshness::Behind => true,
    };
    // A late member can join as soon as the majority has committed its first configuration.
    let is_early = !is_configured && membership.has_pinned_majority() && incarnation == Some(0);
    if lags || is_early {
        return Decision::Retry(LAGGING);
    }

    // The configuration need not be committed: a restarted member without a quorum may not know that it is, and the
    // leader decides.
    let has_other_directory = incarnation.is_some_and(|known| known != 0 && known != request.incarnation);
    if is_configured && has_other_directory && request.wants_rejoin && !request.is_restored {
        if !has_other_token(facts) {
            return Decision::AwaitReplacement(id);
        }
        let reason = format!(
            "{} is a member of cluster {cluster}, which has another --initial-cluster-token: use that token to \
             rejoin, or stop all members of that cluster to bootstrap a new one",
            request.name
        );
        return Decision::Refuse(id, reason);
    }

    if *freshness == Freshness::Confirmed && membership.is_late(id) {
        return Decision::Late(id, reason);
    }
    if *freshness == Freshness::Confirmed && probes_vacancy(facts, id) {
        return Decision::Vacant(id, reason);
    }
    Decision::Refuse(id, reason)
}

/// Whether the request is a probe from the URL of member `id`, which has not started yet. A replacement at another URL
/// is not meant for the prober.
fn probes_vacancy(facts: &Facts<'_>, id: NodeId) -> bool {
    let Some(member) = facts.membership.member(id) else { return false };
    // Changes do not overlap, so all configurations before the newest are committed.
    let is_added = facts.is_committed || member.added_index < facts.membership.index;
    facts.request.feature_level == 0
        && is_added
        && member.incarnation == 0
        && member.peer_urls.contains(&facts.request.url)
}

fn has_other_token(facts: &Facts<'_>) -> bool {
    let Some(token) = &facts.request.cluster_token else { return false };
    let has_same_id = facts.request.cluster_id == facts.cluster.get();
    !has_same_id && !facts.cluster_tokens.is_empty() && !facts.cluster_tokens.contains(token)
}

/// Compares the request with the configuration.
fn verdict(facts: &Facts<'_>) -> JoinVerdict {
    let Facts { request, cluster, membership, .. } = facts;
    let name = &request.name;
    let needed = membership.feature_level;
    let joiner = Joiner {
        name,
        peer_url: &request.url,
        incarnation: request.incarnation,
        bootstrap_cluster: (request.cluster_id != 0).then_some(ClusterId::new(request.cluster_id)),
    };
    let reason = match check_join(*cluster, membership, joiner) {
        // The message suggests replacing the one member before it suggests restoring the whole cluster, because a
        // restore discards all writes since the backup.
        JoinVerdict::Refused(_) if request.is_restored => format!(
            "that member belongs to cluster {cluster}, but {name} was restored from a backup. If only {name} has lost \
             its data, give it an empty directory, and run `lograft member replace {name}` unless it rejoins by \
             itself. Only if the backup is to replace the whole cluster, stop each member of cluster {cluster}, and \
             restore the backup there, too"
        ),
        JoinVerdict::Awaited if request.is_restored => format!(
            "that member belongs to cluster {cluster}, which expects {name} to join with an empty directory, not a \
             restored backup: start {name} with an empty data directory"
        ),
        // Feature level 0 and new URLs come from a node that has already bootstrapped a cluster. Never accept it.
        JoinVerdict::Awaited if request.feature_level == 0 || !request.peer_urls.is_empty() => format!(
            "cluster {cluster} expects {name} to join with an empty directory after `lograft member replace` or \
             `add`: move this data directory away and restart the node"
        ),
        // A release supports its own feature level and the one before it.
        JoinVerdict::Awaited if !matches!(request.feature_level.checked_sub(needed), Some(0 | 1)) => {
            let age = if request.feature_level < needed { "old" } else { "new" };
            let program = level::program_name(level::release(needed));
            format!(
                "the release of {name} is too {age} for cluster {cluster}, which has feature level {needed}: use \
                 {program}"
            )
        }
        verdict => return verdict,
    };
    JoinVerdict::Refused(reason)
}

#[cfg(test)]
mod tests;
