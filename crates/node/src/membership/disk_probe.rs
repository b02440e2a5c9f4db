//! Verifies that the voters' disks work before the set of voters changes.
//!
//! A member whose disk hangs still answers heartbeats, and looks up to date while the cluster is idle. If a membership
//! change made that member necessary for a quorum, neither the joint configuration nor any later entry could be
//! committed. So the leader first appends a no-op entry, the probe. The change begins once a majority of the new
//! voters, and every member that gains a vote, has flushed the probe. No majority of the old voters is required: every
//! write already depends on them, and the purpose of the change may be to remove a slow voter.
//!
//! An automatic promotion must also not make the cluster depend on the new voter where it did not before. A voter that
//! has only just failed still looks healthy, so the probe must show that all current voters work, or enough of them to
//! be a majority of the new ones.
//!
//! Before the feature level rises, every member must flush the probe. A connection alone does not show that a member
//! still runs, and one that has hung may be about to be rolled back.
//!
//! Caveat: a disk that fails after the probe can still block the membership change, like any other voter failure during
//! a change.

use std::collections::BTreeSet;

use lograft_raft::Configuration;
use lograft_types::{EntryId, LogIndex, Membership, NodeId};

use crate::cluster_view::ClusterView;
use crate::membership::configurations::configuration;
use crate::membership::upgrade;
use crate::requests::pending::WaiterId;

/// How many election timeouts a voter may take to flush the no-op entry that tests its disk. For comparison, a node
/// reports its own disk as stalled after one election timeout.
const PROBE_ELECTION_TIMEOUTS: u64 = 2;

/// The result of testing the voters' disks with a no-op entry (the probe) before a membership change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The required voters have working disks, so the membership change may begin.
    Passed,
    /// The no-op entry must be appended: there has been none since the membership change was requested.
    Due,
    /// Too few voters have flushed the no-op entry so far, but the deadline has not passed.
    Open,
    /// The membership change needs these voters, but they did not flush the no-op entry in time.
    Failed(BTreeSet<NodeId>),
}

/// A no-op entry that tests whether the voters can flush their logs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskProbe {
    pub(crate) entry: EntryId,
    pub(crate) appended_ms: u64,
}

/// The trigger of a membership change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ChangeCause {
    /// A client requested the change.
    Request(WaiterId),
    /// A learner has caught up.
    Promotion,
    /// The timer of `--auto-finalize-after` has run out.
    Finalization,
    /// A member has started with an empty directory.
    Rejoin,
}

/// The no-op entries (probes) that the leader has appended to test the voters' disks.
#[derive(Debug, Default)]
pub(crate) struct DiskProbes {
    /// The latest disk probe for membership changes that clients requested, with the ID of a request. The probe is
    /// valid for that request and for all requests that arrived before it.
    for_requests: Option<(WaiterId, DiskProbe)>,
    for_promotion: Option<DiskProbe>,
    for_finalization: Option<DiskProbe>,
    for_rejoin: Option<DiskProbe>,
    /// The log index of the last disk probe that timed out while the leader was trying to promote a learner.
    failed: LogIndex,
}

impl DiskProbes {
    /// Checks whether the voters needed for the joint configuration `next` have proved that their disks work, by
    /// flushing a no-op entry (the disk probe).
    pub(crate) fn result(
        &mut self,
        cause: ChangeCause,
        view: ClusterView<'_>,
        next: &Membership,
    ) -> ProbeResult {
        let probe = match cause {
            ChangeCause::Request(request) => {
                self.for_requests.filter(|(after, _)| request <= *after).map(|(_, probe)| probe)
            }
            ChangeCause::Finalization => self.for_finalization,
            ChangeCause::Rejoin => self.for_rejoin,
            ChangeCause::Promotion => self.for_promotion,
        };
        let result = evaluate_probe(cause, probe, view, next);
        if let (ChangeCause::Promotion, Some(probe), ProbeResult::Failed(_)) = (cause, probe, &result) {
            self.failed = probe.entry.index;
            self.end_promotion();
        }
        result
    }

    /// Records the no-op entry appended to test the voters' disks before the membership change triggered by `cause`.
    pub(crate) const fn appended(&mut self, cause: ChangeCause, probe: DiskProbe) {
        match cause {
            ChangeCause::Request(request) => self.for_requests = Some((request, probe)),
            ChangeCause::Finalization => self.for_finalization = Some(probe),
            ChangeCause::Rejoin => self.for_rejoin = Some(probe),
            ChangeCause::Promotion => self.for_promotion = Some(probe),
        }
    }

    /// Forgets the disk probe for automatic promotions, so that the next promotion tests the disks again.
    pub(crate) const fn end_promotion(&mut self) {
        self.for_promotion = None;
    }

    /// Discards the probe for the automatic finalization, so that the next attempt tests the members again.
    pub(crate) const fn end_finalization(&mut self) {
        self.for_finalization = None;
    }

    /// Discards the probe for a rejoin, so that the next attempt tests the disks again.
    pub(crate) const fn end_rejoin(&mut self) {
        self.for_rejoin = None;
    }

    /// Whether `learner` has by now flushed its log up to the last disk probe that timed out. A learner that has not is
    /// excluded from automatic promotion, so that its slow disk does not delay the promotion of other learners.
    pub(crate) fn has_recovered(&self, view: ClusterView<'_>, learner: NodeId) -> bool {
        // Cap the index at the commit index, because the no-op entry may have been truncated from the log since.
        let failed = self.failed.min(view.commit);
        view.raft.progress(learner).is_some_and(|(flushed, _)| flushed >= failed)
    }
}

/// On the leader: checks whether the members that the joint configuration `next` needs have flushed `probe` in time.
fn evaluate_probe(
    cause: ChangeCause,
    probe: Option<DiskProbe>,
    view: ClusterView<'_>,
    next: &Membership,
) -> ProbeResult {
    let needs_all = upgrade::needs_all_members(view, next);
    if next.outgoing == next.voters && !needs_all {
        return ProbeResult::Passed;
    }
    let Some(probe) = probe.filter(|probe| probe.entry.term == view.raft.term()) else {
        return ProbeResult::Due;
    };
    let flushed = if needs_all {
        check_all_flushed(
            view,
            next.members.iter().map(|member| member.id).filter(|id| *id != view.id()),
            probe.entry.index,
        )
    } else if matches!(cause, ChangeCause::Promotion) {
        check_promotion(view, next, probe.entry.index)
    } else {
        check_flushed(view, &configuration(next), probe.entry.index)
    };
    match flushed {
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

/// On the leader: like [`check_flushed`], for an automatic promotion. If any current voter is behind, the others must be
/// a majority of the new voters by themselves.
pub(crate) fn check_promotion(
    view: ClusterView<'_>,
    next: &Membership,
    index: LogIndex,
) -> Result<(), BTreeSet<NodeId>> {
    check_flushed(view, &configuration(next), index)?;
    match check_all_flushed(view, next.outgoing.iter().copied(), index) {
        Err(behind) if next.outgoing.len() - behind.len() <= next.voters.len() / 2 => Err(behind),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// On the leader: checks that a majority of the new voters in `next`, and every member that gains a vote, have flushed
/// their logs up to `index`. The error lists the voters that are behind.
fn check_flushed(
    view: ClusterView<'_>,
    next: &Configuration,
    index: LogIndex,
) -> Result<(), BTreeSet<NodeId>> {
    view.raft.is_durable_for(&next.without_outgoing(), index)?;
    let gains_vote = |id: &NodeId| next.outgoing().is_some_and(|outgoing| !outgoing.contains(id));
    check_all_flushed(view, next.incoming().iter().copied().filter(gains_vote), index)
}

fn check_all_flushed(
    view: ClusterView<'_>,
    members: impl Iterator<Item = NodeId>,
    index: LogIndex,
) -> Result<(), BTreeSet<NodeId>> {
    let lacks_it = |id: &NodeId| match view.raft.progress(*id) {
        Some((flushed, _)) => flushed < index,
        None => *id != view.id() || view.raft.persisted_index() < index,
    };
    let missing: BTreeSet<_> = members.filter(lacks_it).collect();
    if missing.is_empty() { Ok(()) } else { Err(missing) }
}
