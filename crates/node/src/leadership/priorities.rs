//! Decides when a leader hands over to a voter of higher priority, and which successor it prefers.
//!
//! Priorities only choose the target of a leadership transfer (thesis §3.10). Elections ignore them, so any voter leads
//! for as long as no better one can.
//!
//! A leader cannot see whether a voter reaches a quorum, or is about to crash again. So it backs off from a voter that
//! keeps failing to take or to keep the leadership. Followers count the failures too, because any of them may lead
//! next.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use lograft_types::{DEFAULT_PRIORITY, LogIndex, NodeId, Term};

use crate::cluster_view::ClusterView;
use crate::peers::handshakes::{HandshakeInfo, Process};

/// How long a voter must be ready before it gets the leadership. A node in a crash loop rarely runs for that long.
const MIN_WAIT_MS: u64 = 10_000;

/// The limit of the backoff.
const MAX_WAIT_MS: u64 = 300_000;
const _: () = assert!(MIN_WAIT_MS < MAX_WAIT_MS);

/// A voter's failures expire after this time without another. It exceeds the longest wait, or waiting would clear them.
const FAILURE_EXPIRY_MS: u64 = 2 * MAX_WAIT_MS;

/// How long a [`Hold`] lasts: enough for a script that has moved the leadership to stop the previous leader.
const HOLD_MS: u64 = 60_000;

/// The election timeouts that the previous leader gets to become a ready follower, before a [`Hold`] depends on that.
const HOLD_GRACE_TIMEOUTS: u64 = 3;

/// The timers behind leader priorities. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Priorities {
    /// The priorities that differ from the default, kept to detect a change.
    configured: Vec<(NodeId, u32)>,
    /// The last node that was seen to lead, or to be offered the leadership by this node.
    holder: Option<NodeId>,
    failures: BTreeMap<NodeId, Failures>,
    /// On a leader: since when each voter of higher priority has been ready without interruption.
    ready_since_ms: BTreeMap<NodeId, u64>,
    commits: CommitSamples,
    hold: Option<Hold>,
}

/// How often a voter has recently lost the leadership to a lower priority, or failed to take it.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    last_ms: u64,
}

/// The commit index, sampled every half election timeout.
///
/// Under load, a distant follower never has the newest entries. It is current if it has reached the older sample.
#[derive(Debug, Default)]
struct CommitSamples {
    older: LogIndex,
    newer: LogIndex,
    next_ms: u64,
}

/// Suspends the priorities after a handover that they have not caused, so that `move-leader` is not undone at once.
#[derive(Clone, Copy, Debug)]
struct Hold {
    predecessor: NodeId,
    process: Option<Process>,
    term: Term,
    since_ms: u64,
}

impl Priorities {
    /// Called every tick, in every role. Returns the voter to which this node must hand over now.
    pub(crate) fn tick(&mut self, view: ClusterView<'_>) -> Option<NodeId> {
        self.follow_configuration(view);
        self.commits.tick(view);
        self.failures.retain(|_, failures| view.now_ms < failures.last_ms + FAILURE_EXPIRY_MS);
        if let Some(holder) = view.raft.handing_over_to().or(view.raft.leader()) {
            self.record_holder(view, holder);
        }
        self.track_readiness(view);
        self.hold = self.hold.filter(|hold| self.is_in_force(view, *hold));

        let is_changing = view.latest().is_joint() || view.latest().index > view.commit;
        if self.hold.is_some() || is_changing {
            return None;
        }
        let to = self.due_voter(view)?;
        view.raft.may_hand_over_to(to).ok()?;

        // The voter may decline before the next tick.
        self.record_holder(view, to);
        self.ready_since_ms.clear();
        Some(to)
    }

    /// Records that this node has begun to campaign at the request of the leader `predecessor`.
    pub(crate) fn taking_over(&mut self, view: ClusterView<'_>, predecessor: NodeId) {
        self.follow_configuration(view);
        if !self.configured.is_empty() && priority(view, predecessor) >= priority(view, view.id()) {
            let process = process(view, predecessor);
            self.hold = Some(Hold { predecessor, process, term: view.raft.term(), since_ms: view.now_ms });
        }
    }

    /// Returns the best of `voters` that can take over at once, if it outranks `chosen`, the Raft core's successor.
    pub(crate) fn better_successor(
        &self,
        view: ClusterView<'_>,
        chosen: NodeId,
        voters: &[NodeId],
    ) -> Option<NodeId> {
        let better = voters.iter().copied().filter(|&id| priority(view, id) > priority(view, chosen));
        let able = better.filter(|&id| self.is_ready(view, id) && !self.is_backing_off(id, view.now_ms));
        able.filter(|&id| view.raft.may_hand_over_to(id).is_ok()).max_by_key(|&id| priority(view, id))
    }

    /// Ends the hold and all backoffs when a priority changes.
    fn follow_configuration(&mut self, view: ClusterView<'_>) {
        let members = view.latest().members.iter().filter(|member| member.priority != DEFAULT_PRIORITY);
        let configured = members.map(|member| (member.id, member.priority));
        if configured.clone().ne(self.configured.iter().copied()) {
            self.configured = configured.collect();
            self.failures.clear();
            self.hold = None;
        }
    }

    /// Counts a failure only if the leadership falls to a lower priority: a voter that yields to a better one is
    /// healthy.
    fn record_holder(&mut self, view: ClusterView<'_>, holder: NodeId) {
        if let Some(previous) = self.holder
            && priority(view, previous) > priority(view, holder)
        {
            let failures = self.failures.entry(previous).or_default();
            failures.count = failures.count.saturating_add(1);
            failures.last_ms = view.now_ms;
        }
        self.holder = Some(holder);
    }

    fn track_readiness(&mut self, view: ClusterView<'_>) {
        let own = priority(view, view.id());
        let better = view.latest().voters.iter().copied().filter(|&id| priority(view, id) > own);
        let ready = better.filter(|&id| self.is_ready(view, id));
        let since_ms = |id: NodeId| self.ready_since_ms.get(&id).copied().unwrap_or(view.now_ms);
        self.ready_since_ms = ready.map(|id| (id, since_ms(id))).collect();
    }

    /// Whether this node leads, and voter `id` is healthy and current. A voter is not eligible while it is stopping or
    /// loading a snapshot, or while its disk is full or stalled.
    ///
    /// This avoids `may_hand_over_to`, which scans the log, and refuses every voter during a burst of writes.
    fn is_ready(&self, view: ClusterView<'_>, id: NodeId) -> bool {
        let heartbeat_ms = u64::from(view.config.raft.heartbeat_ticks) * view.config.tick_ms;
        let max_silence_ms = heartbeat_ms + view.config.election_timeout_ms() / 2;
        let is_responsive = view.peers.has_sent_since(id, view.now_ms.saturating_sub(max_silence_ms));
        let is_current = view.raft.progress(id).is_some_and(|(matched, _)| matched >= self.commits.older);
        is_responsive && is_current && view.raft.takes_proposals() && view.raft.is_peer_eligible(id)
    }

    /// A hold ends early once the previous leader restarts or fails, because its purpose is to let that node stop.
    fn is_in_force(&self, view: ClusterView<'_>, hold: Hold) -> bool {
        let age_ms = view.now_ms - hold.since_ms;
        let is_new = age_ms < HOLD_GRACE_TIMEOUTS * view.config.election_timeout_ms();
        age_ms < HOLD_MS
            && hold.term == view.raft.term()
            && hold.process == process(view, hold.predecessor)
            && (is_new || self.is_ready(view, hold.predecessor))
    }

    /// The best voter whose wait is over, unless that of a better one ends soon, which saves a second handover.
    fn due_voter(&self, view: ClusterView<'_>) -> Option<NodeId> {
        let waiting = self.ready_since_ms.iter().map(|(&id, &since_ms)| (id, since_ms + self.wait_ms(id)));
        let soon = waiting.filter(|&(_, due_ms)| due_ms < view.now_ms + MIN_WAIT_MS);
        let (best, due_ms) = soon.max_by_key(|&(id, due_ms)| (priority(view, id), Reverse(due_ms)))?;
        (due_ms <= view.now_ms).then_some(best)
    }

    /// How long voter `id` must be ready. One failure is an ordinary restart, and each further one doubles the wait.
    fn wait_ms(&self, id: NodeId) -> u64 {
        let doublings = self.failures.get(&id).map_or(0, |failures| failures.count - 1);
        MIN_WAIT_MS.saturating_mul(2_u64.saturating_pow(doublings)).min(MAX_WAIT_MS)
    }

    fn is_backing_off(&self, id: NodeId, now_ms: u64) -> bool {
        let Some(failures) = self.failures.get(&id) else { return false };
        failures.count > 1 && now_ms < failures.last_ms + self.wait_ms(id)
    }
}

impl CommitSamples {
    fn tick(&mut self, view: ClusterView<'_>) {
        if view.now_ms >= self.next_ms {
            self.older = self.newer;
            self.newer = view.commit;
            self.next_ms = view.now_ms + view.config.election_timeout_ms() / 2;
        }
    }
}

fn priority(view: ClusterView<'_>, id: NodeId) -> u32 {
    view.latest().member(id).map_or(0, |member| member.priority)
}

fn process(view: ClusterView<'_>, id: NodeId) -> Option<Process> {
    view.peers.handshake_info(id).map(HandshakeInfo::process)
}
