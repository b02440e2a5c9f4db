//! Checks that the sender of a message is the member that it claims to be.
//!
//! A node is rejected only on the basis of a committed configuration. An uncommitted one may still be replaced, and a
//! node whose own configuration lags must obey a leader that it does not know (thesis §4.1).
//!
//! - A member is pinned to one data directory: the configuration records the directory's random ID, its incarnation.
//!   A node with the member's name but another directory lacks the member's votes and acknowledged entries.
//! - A copy of a data directory has the same incarnation. The copy is rejected while the original is active.
//!   The member is the process that its peers reach, so a process that no peer has dialed is never elected.
//! - A node that is missing from a committed non-joint configuration was removed, unless a later entry added the node.
//!   To tell these cases apart, each node's handshake includes the index of the entry that added the node.

use lograft_kv::Store;
use lograft_types::level::Feature;
use lograft_types::{ClusterIdentity, LogIndex, Membership, NodeId, Relation, mark};

use crate::cluster_view::ClusterView;
use crate::peers::handshakes::HandshakeInfo;
use crate::peers::log_history;
use crate::peers::messages::{Envelope, PeerRequest, Refusal};
use crate::peers::stale_directory::DiskWatermark;

/// Checks that a peer belongs to this node's cluster.
///
/// # Errors
/// Fails with the refusal that explains the [`Relation`] of the two clusters.
pub fn check_cluster(own: &ClusterIdentity, peer: &ClusterIdentity) -> Result<(), Refusal> {
    let ours = own.instance.id;
    let theirs = peer.instance.id;
    match own.relation(peer) {
        Relation::Same => Ok(()),
        Relation::Predecessor(branch) => Err(Refusal::Predecessor { ours, theirs, branch }),
        Relation::Successor => Err(Refusal::Successor { ours, theirs }),
        Relation::Stranger if ours == theirs => Err(Refusal::OtherBootstrap),
        Relation::Stranger => Err(Refusal::OtherCluster { ours, theirs }),
    }
}

/// See [`Node::requires_peer_auth`](crate::Node::requires_peer_auth).
pub(crate) fn requires_peer_auth(view: ClusterView<'_>, store: &Store) -> bool {
    if store.enabled_access().is_none() {
        return false;
    }

    let latest = view.latest();
    let is_alone = latest.members.iter().all(|member| member.id == view.id());
    let mut level = latest.feature_level;
    if latest.index == LogIndex::ZERO {
        // A restored cluster has data before its first configuration, which will get the level of its oldest member.
        let known = latest.members.iter().map(|member| member.feature_level).filter(|level| *level != 0);
        level = known.min().unwrap_or(0);
    }
    is_alone || Feature::Dialback.is_enabled_at(level)
}

/// Whether a running member has yet to send what [`check_proofs`] needs.
pub(crate) fn awaits_proofs(view: ClusterView<'_>) -> bool {
    let mut peers = view.latest().members.iter().map(|member| member.id).filter(|id| *id != view.id());
    peers.any(|id| view.is_connected(id) && view.peers.proofs(id).is_none())
}

/// Checks that the running members would accept each other's calls if authentication were enabled.
pub(crate) fn check_proofs(view: ClusterView<'_>) -> Result<(), String> {
    for member in view.latest().members.iter().filter(|member| view.is_connected(member.id)) {
        let Some(proofs) = view.peers.proofs(member.id) else { continue };
        let (responder, caller) = if proofs.is_unproven {
            (view.id(), member.id)
        } else if let Some(caller) = proofs.unproven.iter().find(|id| view.latest().member(**id).is_some()) {
            (member.id, *caller)
        } else {
            continue;
        };
        return Err(format!(
            "with authentication, {} would refuse {}, whose calls arrive without a valid proof of membership: a proxy \
             between members must pass on the header lograft-proof, and needs lograft 0.8 or later on all of them",
            view.name_of(responder),
            view.name_of(caller)
        ));
    }
    Ok(())
}

/// Checks that a message is addressed to this node, that its sender was not removed, and that the sender runs with the
/// data directory whose ID the configuration records for it.
pub(crate) fn check_sender(view: ClusterView<'_>, envelope: &Envelope) -> Result<(), Refusal> {
    envelope.check(view.config.identity)?;
    let from = envelope.from;
    // Accept messages from the current leader even if it was removed: after its removal commits, the leader still sends
    // TimeoutNow to its successor.
    let leads = view.raft.leader() == Some(from);
    if !leads && let Some(removal) = removal_of(view, from, None, None) {
        return Err(removal);
    }
    check_pin(view.committed(), from, envelope.incarnation)
        .map_err(|_| Refusal::OtherIncarnation { from, incarnation: envelope.incarnation })?;
    check_history(view, from)
}

/// Checks that the log that `peer` has announced does not conflict with this node's.
pub(crate) fn check_history(view: ClusterView<'_>, peer: NodeId) -> Result<(), Refusal> {
    view.peers.handshake_info(peer).map_or(Ok(()), |announced| log_history::check(view, announced))
}

/// Rejects a message from a second leader in the current term, but only if peer authentication is off, because any host
/// could then have forged the message.
///
/// With peer authentication, a second leader proves that some voter lost its vote record and voted twice. The message
/// is then passed to the Raft core, which halts this node.
pub(crate) fn check_leader(
    view: ClusterView<'_>,
    from: NodeId,
    request: &PeerRequest,
) -> Result<(), Refusal> {
    let term = match request {
        PeerRequest::Append(append) => append.term,
        PeerRequest::Install(install) => install.term,
        PeerRequest::Vote { .. } | PeerRequest::TimeoutNow { .. } => return Ok(()),
    };
    let known = view.raft.term_leader().filter(|leader| *leader != from && term == view.raft.term());
    let Some(first) = known.filter(|_| !view.config.peers_are_authenticated) else { return Ok(()) };
    mark!(SecondLeaderRefused);
    Err(Refusal::SecondLeader { term, first, second: from })
}

/// Whether this process may count votes and pre-votes.
///
/// Until a peer dials it, the process may be a copy at another address. As the leader, it would commit entries on a
/// quorum that includes its own disk, which the original lacks. It cannot vote or follow, since no request reaches it.
pub(crate) fn may_count_vote(view: ClusterView<'_>) -> bool {
    view.peers.was_dialed()
}

/// Validates a handshake against the committed membership. Returns the highest term and the last committed entry that
/// the sender has confirmed earlier. The sender compares them with its disk to detect a stale data directory.
pub(crate) fn check_handshake(
    view: ClusterView<'_>,
    from: NodeId,
    handshake_info: &HandshakeInfo,
    watermark: &DiskWatermark,
) -> Result<DiskWatermark, Refusal> {
    // First check that the sender expects this node's data directory. The directory may be left over from an earlier
    // cluster with the same IDs, and its outdated membership could then wrongly report the sender as removed.
    if watermark.incarnation != 0 && watermark.incarnation != view.config.incarnation {
        return Err(Refusal::StaleIncarnation { name: view.config.name.clone() });
    }
    let committed = view.committed();
    if let Some(removal) = removal_of(view, from, None, Some(handshake_info)) {
        return Err(removal);
    }
    check_pin(committed, from, handshake_info.incarnation)?;
    Refusal::check_level(&handshake_info.name, handshake_info.feature_level, committed.feature_level)?;
    let since_ms = view.now_ms.saturating_sub(view.config.election_timeout_ms());
    if view.peers.is_duplicate_process(from, handshake_info.process(), since_ms) {
        return Err(Refusal::DuplicateProcess { name: handshake_info.name.clone() });
    }
    if !is_outdated(view, handshake_info, watermark) {
        log_history::check(view, handshake_info)?;
    }
    Ok(view.peers.watermark(from, committed))
}

/// Whether a peer's handshake shows that this node must stop for a stale directory. Between two histories, a majority
/// decides instead, whatever one member remembers. But a sole voter is no such majority.
pub(crate) fn is_outdated(view: ClusterView<'_>, peer: &HandshakeInfo, watermark: &DiskWatermark) -> bool {
    let is_sole_voter = view.committed().voters == [view.id()];
    watermark.proves_stale(view.raft, view.config.incarnation)
        && (is_sole_voter || log_history::check(view, peer).is_ok())
}

/// See [`Node::removal_of`](crate::Node::removal_of).
pub(crate) fn removal_of(
    view: ClusterView<'_>,
    node: NodeId,
    added_index: Option<LogIndex>,
    handshake: Option<&HandshakeInfo>,
) -> Option<Refusal> {
    let handshake = handshake.or_else(|| view.peers.handshake_info(node));
    let index = removed_at(view, node, added_index.or(handshake.map(|announced| announced.added_index)))?;
    // A removed node deletes its data, so a removal in another history does not count.
    let conflict = handshake.and_then(|announced| log_history::check(view, announced).err());
    let is_replaced = handshake.is_some_and(|announced| has_rejoined(view, &announced.name));
    Some(conflict.unwrap_or(Refusal::Removed { node, index, is_replaced }))
}

/// Whether the member that now has this name has rejoined by itself, rather than being added by an operator.
pub(crate) fn has_rejoined(view: ClusterView<'_>, name: &str) -> bool {
    view.committed().members.iter().any(|member| member.name == name && !member.rejoin_times_ms.is_empty())
}

/// If `node` was removed, returns the index of the committed non-joint configuration that excludes it. `added_index` is
/// the index of the entry that added the node; if that index is unknown, the result is `None`.
pub(crate) fn removed_at(
    view: ClusterView<'_>,
    node: NodeId,
    added_index: Option<LogIndex>,
) -> Option<LogIndex> {
    view.committed().removal_index(node, added_index?)
}

fn check_pin(committed: &Membership, from: NodeId, incarnation: u64) -> Result<(), Refusal> {
    match committed.member(from) {
        Some(member) if member.incarnation != 0 && member.incarnation != incarnation => {
            Err(Refusal::OtherDirectory { name: member.name.clone() })
        }
        Some(_) | None => Ok(()),
    }
}
