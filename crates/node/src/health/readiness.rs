//! Decides whether a node is ready: whether it may get traffic, and whether the next member may be taken down.
//!
//! Every signal that other programs act on follows [`decide`]: the probes, gRPC health, the HTTP/2 handshake of the
//! client port, exit codes, and systemd. A node whose actor does not run yet is never ready.
//!
//! A node that is not ready may still be *alive*, which means that a restart would not help.
//!
//! # Invariants
//! - A ready node has caught up, and has confirmed a quorum.

use lograft_types::{Membership, NodeId};

/// What readiness depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Facts {
    /// Whether the node has begun to shut down.
    pub is_stopping: bool,
    /// See [`crate::Status::has_data`].
    pub has_data: bool,
    /// Whether the node has caught up with a leader since it started, and has not been lagging for the last seconds.
    pub is_caught_up: bool,
    /// The result of a linearizable read that was attempted just now.
    pub quorum: Quorum,
    /// The node's part in elections and commits.
    pub vote: Vote,
    /// Whether a new cluster is about to commit its first configuration, and rejects some requests until then.
    pub awaits_first_configuration: bool,
    /// Whether so many running voters refuse the node, or are refused by it, that the others form no majority.
    pub is_refused: bool,
    /// Whether the node has never been ready, and only tunnels lead to it, but not its peer URL.
    pub is_unreached: bool,
    /// Whether the node has never been ready, and its own TLS files show that clients or peers must refuse it.
    pub has_unusable_certificate: bool,
}

/// Whether a node reaches a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quorum {
    /// The node has served a linearizable read.
    Confirmed,
    /// It has not, but it has a leader or an election may be in progress.
    Unconfirmed,
    /// It has had no leader for three election timeouts.
    Lost,
}

/// A member's part in elections and commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vote {
    /// It votes in the committed configuration.
    Voter,
    /// It is a learner until an operator promotes it.
    PermanentLearner,
    /// Its promotion is in its log, but is not known to be complete. A joint configuration still needs a majority of
    /// the other voters, so it tolerates no further failure.
    BeingPromoted,
    /// It is a learner that the leader will promote.
    Awaited,
}

impl Vote {
    pub(crate) fn new(id: NodeId, committed: &Membership, latest: &Membership) -> Self {
        let voters = if committed.is_joint() { &committed.outgoing } else { &committed.voters };
        if voters.contains(&id) {
            Self::Voter
        } else if latest.voters.contains(&id) {
            Self::BeingPromoted
        } else if committed.member(id).is_some_and(|member| member.no_auto_promote) {
            Self::PermanentLearner
        } else {
            Self::Awaited
        }
    }
}

/// Why a node is not ready. Unauthenticated clients see these messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    /// The node has begun to shut down.
    #[error("the node is shutting down")]
    Stopping,
    /// The node's state says nothing about the cluster's keys, users or permissions.
    #[error("this member has not received the cluster's data yet, or is still loading it")]
    Empty,
    /// The node's state is behind the leader's.
    #[error("this member has not caught up with a leader yet")]
    CatchingUp,
    /// The node has done all that it can do without the other members.
    #[error("no leader: is a majority of the cluster running?")]
    NoQuorum,
    /// No absent member could give the node a quorum.
    #[error(
        "no leader, because too many running members refuse this one or cannot connect to it: check its \
         version, certificates and peer URL"
    )]
    Refused,
    /// The node works only as long as some peers have no TLS.
    #[error("this member has not been reached at its peer URL: check that URL and its certificate")]
    Unreached,
    /// The node's own TLS files show that clients or peers must refuse it.
    #[error("a certificate or CA of this member is expired, revoked or unsuitable: its log names the file")]
    UnusableCertificate,
    /// The node has its data, but neither a quorum nor a vote.
    #[error("no leader, and this member does not vote yet")]
    IsolatedLearner,
    /// A linearizable read has failed, as it does during an election.
    #[error("no leader confirmed a read in time")]
    Unconfirmed,
    /// The cluster tolerates one failure less until the node is promoted.
    #[error("this member does not vote yet: `lograft member list` shows why")]
    AwaitsVote,
    /// A new cluster has not committed its first configuration.
    #[error("the cluster is starting: its first configuration is not committed yet")]
    Bootstrapping,
}

/// Decides whether a node is ready.
///
/// # Errors
/// Returns the reason if it is not.
pub fn decide(facts: Facts) -> Result<(), NotReady> {
    if facts.is_stopping {
        return Err(NotReady::Stopping);
    }
    if !facts.has_data && !facts.is_caught_up {
        return Err(NotReady::Empty);
    }
    if facts.quorum == Quorum::Lost && facts.is_refused {
        return Err(NotReady::Refused);
    }
    if facts.quorum == Quorum::Lost && facts.is_unreached {
        return Err(NotReady::Unreached);
    }
    if facts.quorum == Quorum::Lost {
        // Without a quorum, a member cannot learn that its promotion was committed, and the others may need its vote.
        return Err(if facts.vote == Vote::Awaited { NotReady::IsolatedLearner } else { NotReady::NoQuorum });
    }
    if facts.quorum == Quorum::Unconfirmed && facts.is_caught_up {
        return Err(NotReady::Unconfirmed);
    }
    if !facts.is_caught_up {
        return Err(NotReady::CatchingUp);
    }
    if matches!(facts.vote, Vote::Awaited | Vote::BeingPromoted) {
        return Err(NotReady::AwaitsVote);
    }
    if facts.awaits_first_configuration {
        return Err(NotReady::Bootstrapping);
    }
    if facts.is_unreached {
        return Err(NotReady::Unreached);
    }
    if facts.has_unusable_certificate {
        return Err(NotReady::UnusableCertificate);
    }

    assert!(facts.is_caught_up && facts.quorum == Quorum::Confirmed, "a ready node must be up to date");
    Ok(())
}

/// Whether a node has finished starting, given a result of [`decide`].
///
/// A voter that has its data but finds no quorum has finished too, so that machines can boot one after another. One
/// that is [refused](NotReady::Refused) has not, so that a rollout of its settings stops.
pub const fn ends_start(readiness: Result<(), NotReady>) -> bool {
    matches!(readiness, Ok(()) | Err(NotReady::NoQuorum))
}

/// Whether a starting node should accept balancing clients, given a result of [`decide`].
///
/// It must during an outage, because those clients also read and back up what may be the last copy of the data.
pub const fn accepts_clients(readiness: Result<(), NotReady>) -> bool {
    match readiness {
        Ok(()) => true,
        Err(why) => matches!(
            why,
            NotReady::NoQuorum
                | NotReady::Refused
                | NotReady::IsolatedLearner
                | NotReady::Unreached
                | NotReady::UnusableCertificate
        ),
    }
}

#[cfg(test)]
mod tests;
