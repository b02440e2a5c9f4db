//! Proves that the disks of the voters work, before the voters change.
//!
//! A member whose disk hangs answers heartbeats, and lacks nothing while the cluster is idle. If a change made it necessary
//! for a majority, the joint configuration could not be committed, and neither could anything after it. So the leader first
//! appends an entry that changes nothing. The change begins once a majority of the new voters has flushed that,
//! and everybody who gains a vote.
//! The old voters have no such limit: every write needs them already, and a slow one may be what the change removes.
//!
//! Caveat: a disk that fails after the probe stops the change like any voter that fails in the middle of one.

use std::collections::BTreeSet;

use lograft_raft::Configuration;
use lograft_types::{EntryId, LogIndex, NodeId, level};

use crate::cluster_view::ClusterView;

/// A voter has so many election timeouts to flush the probe. After one, a node calls its own disk stuck.
const PATIENCE_TIMEOUTS: u64 = 2;

/// What the probe says about a change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The change may begin.
    Passed,
    /// No probe was appended since the change is wanted.
    Due,
    /// Too few have flushed the probe so far.
    Open,
    /// These voters are needed, and have not flushed it in time.
    Failed(BTreeSet<NodeId>),
}

/// An entry that changes nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskProbe {
    pub(crate) entry: EntryId,
    pub(crate) appended_ms: u64,
}

/// On a leader: judges a joint configuration. `probe`: the latest one since the change is wanted.
pub(crate) fn judge(probe: Option<DiskProbe>, view: ClusterView<'_>, next: &Configuration) -> ProbeResult {
    // Older members know no command that changes nothing.
    if next.outgoing() == Some(next.incoming()) || view.latest().feature_level < level::WATCH {
        return ProbeResult::Passed;
    }
    let Some(probe) = probe.filter(|probe| probe.entry.term == view.raft.term()) else {
        return ProbeResult::Due;
    };
    match check_flushed(view, next, probe.entry.index) {
        Ok(()) => ProbeResult::Passed,
        Err(_) if view.now_ms < probe.appended_ms + PATIENCE_TIMEOUTS * view.config.election_timeout_ms() => {
            ProbeResult::Open
        }
        Err(missing) => ProbeResult::Failed(missing),
    }
}

/// On a leader: checks that those have flushed an entry whom a joint configuration needs. The error names who is missing.
pub(crate) fn check_flushed(
    view: ClusterView<'_>,
    next: &Configuration,
    index: LogIndex,
) -> Result<(), BTreeSet<NodeId>> {
    view.raft.is_durable_for(&next.without_outgoing(), index)?;
    let gains_vote = |id: &NodeId| next.outgoing().is_some_and(|outgoing| !outgoing.contains(id));
    let lacks_it = |id: &NodeId| view.raft.progress(*id).is_none_or(|(flushed, _)| flushed < index);
    let missing: BTreeSet<_> = next.incoming().iter().copied().filter(gains_vote).filter(lacks_it).collect();
    if missing.is_empty() { Ok(()) } else { Err(missing) }
}
