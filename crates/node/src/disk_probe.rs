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
use lograft_types::{EntryId, LogIndex, NodeId};

use crate::cluster_view::ClusterView;
use crate::pending::WaiterId;

/// A voter has so many election timeouts to flush the probe. After one, a node calls its own disk stuck.
const PROBE_ELECTION_TIMEOUTS: u64 = 2;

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

/// Why the voters are to change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChangeCause {
    /// This request asks for it.
    Request(WaiterId),
    /// A learner has caught up.
    Promotion,
}

/// The probes that a leader has appended.
#[derive(Debug, Default)]
pub(crate) struct DiskProbes {
    /// The latest one for requests. It came after this request, and so after all earlier ones.
    for_requests: Option<(WaiterId, DiskProbe)>,
    for_promotion: Option<DiskProbe>,
    /// The last one for a promotion that has failed.
    failed: LogIndex,
}

impl DiskProbes {
    /// Whether the disks are known to work that this joint configuration needs.
    pub(crate) fn result(
        &mut self,
        cause: ChangeCause,
        view: ClusterView<'_>,
        next: &Configuration,
    ) -> ProbeResult {
        match cause {
            ChangeCause::Request(request) => {
                let probe = self.for_requests.filter(|(after, _)| request <= *after);
                evaluate_probe(probe.map(|(_, probe)| probe), view, next)
            }
            ChangeCause::Promotion => {
                let result = evaluate_probe(self.for_promotion, view, next);
                if let Some(probe) = self.for_promotion.take_if(|_| matches!(result, ProbeResult::Failed(_)))
                {
                    self.failed = probe.entry.index;
                }
                result
            }
        }
    }

    /// The probe that was due has been appended.
    pub(crate) const fn appended(&mut self, cause: ChangeCause, probe: DiskProbe) {
        match cause {
            ChangeCause::Request(request) => self.for_requests = Some((request, probe)),
            ChangeCause::Promotion => self.for_promotion = Some(probe),
        }
    }

    /// No promotion is due any more. The next one needs a probe of its own.
    pub(crate) const fn end_promotion(&mut self) {
        self.for_promotion = None;
    }

    /// Whether a learner has flushed the last probe that failed. One that has not must not hold up the promotion of others.
    pub(crate) fn has_recovered(&self, view: ClusterView<'_>, learner: NodeId) -> bool {
        // The log may have been replaced by a shorter one since then.
        let failed = self.failed.min(view.commit);
        view.raft.progress(learner).is_some_and(|(flushed, _)| flushed >= failed)
    }
}

/// On a leader: judges a joint configuration. `probe`: the latest one since the change is wanted.
fn evaluate_probe(probe: Option<DiskProbe>, view: ClusterView<'_>, next: &Configuration) -> ProbeResult {
    if next.outgoing() == Some(next.incoming()) {
        return ProbeResult::Passed;
    }
    let Some(probe) = probe.filter(|probe| probe.entry.term == view.raft.term()) else {
        return ProbeResult::Due;
    };
    match check_flushed(view, next, probe.entry.index) {
        Ok(()) => ProbeResult::Passed,
        Err(_)
            if view.now_ms
                < probe.appended_ms + PROBE_ELECTION_TIMEOUTS * view.config.election_timeout_ms() =>
        {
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
