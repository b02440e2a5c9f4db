//! Keeps members with conflicting histories apart, after their disks were restored from different moments.
//!
//! Each handshake announces the sender's log. Until this node's own commit index has passed that log:
//!
//! - It refuses all messages of a peer whose log conflicts with its own, and sends it no entries. The peer is
//!   [dismissed](crate::peers::dismissal) once it calls a leader that has a quorum.
//! - It lets a peer win the election if that peer has committed entries that it lacks, so that no conflict arises.
//!
//! While no disk has lost data, no logs conflict, and such a candidate could not win anyway (Raft §5.4.1).

use lograft_storage::LogOutline;
use lograft_types::{EntryId, Term};
use serde::{Deserialize, Serialize};

use crate::cluster_view::ClusterView;
use crate::peers::handshakes::HandshakeInfo;
use crate::peers::messages::Refusal;

/// For how many election timeouts a candidate gives way to a peer with newer data. That peer may be unable to lead.
const YIELD_TIMEOUTS: u64 = 5;

/// What a handshake says about the sender's log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncedLog {
    /// The entries.
    pub outline: LogOutline,
    /// The last entry that the sender knows to be committed.
    pub committed: EntryId,
    /// The sender's term.
    pub term: Term,
}

impl AnnouncedLog {
    /// Whether the two logs cannot come from one history.
    pub fn conflicts(&self, other: &Self) -> bool {
        self.outline.conflicts(self.committed.index, &other.outline, other.committed.index)
    }
}

/// Checks that a peer's log, if it has announced one, can come from the same history as this node's.
pub(crate) fn check(view: ClusterView<'_>, peer: &HandshakeInfo) -> Result<(), Refusal> {
    match &peer.log {
        Some(theirs) if conflicts(view, theirs) => {
            Err(Refusal::OtherHistory { own: view.config.name.clone(), peer: peer.name.clone() })
        }
        Some(_) | None => Ok(()),
    }
}

fn conflicts(view: ClusterView<'_>, theirs: &AnnouncedLog) -> bool {
    let mut settled = view.raft.commit();
    if view.raft.is_leader() {
        // A leader has all entries of its term, and all that were committed up to that term (Raft §5.4).
        if theirs.outline.continues(view.raft.last()) {
            return true;
        }
        if theirs.term <= view.raft.term() {
            settled = view.raft.last().index;
        }
    }
    view.outline.conflicts(settled, &theirs.outline, theirs.committed.index)
}

/// Whether a peer's log agrees with this node's, and no later entry can change that.
pub(crate) fn is_confirmed(view: ClusterView<'_>, theirs: &AnnouncedLog) -> bool {
    view.last_committed() >= theirs.outline.last() && !conflicts(view, theirs)
}

/// Limits how long this node ignores the votes that it receives.
#[derive(Debug, Default)]
pub(crate) struct Yielding {
    since_ms: Option<u64>,
}

impl Yielding {
    /// Whether to ignore a vote or pre-vote for `term`, because a peer has later commits or has seen that term led.
    pub(crate) fn ignores_vote(&mut self, view: ClusterView<'_>, term: Term) -> bool {
        let is_ahead =
            |theirs: &AnnouncedLog| theirs.committed > view.raft.last() || theirs.outline.last().term >= term;
        if !view.peers.announced_logs().any(|(_, theirs)| is_ahead(theirs) && !conflicts(view, theirs)) {
            return false;
        }
        let since_ms = *self.since_ms.get_or_insert(view.now_ms);
        view.now_ms < since_ms + YIELD_TIMEOUTS * view.config.election_timeout_ms()
    }
}
