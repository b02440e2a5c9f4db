//! Detects a node that cannot keep up with the committed entries, whatever the cause: a full or stalled disk, a slow
//! link, or a snapshot that is being received or loaded.
//!
//! The monitor notes the highest index known to be committed, and measures how long the node takes to apply it. A node
//! without a leader learns of no commits, so it does not count as lagging.

use lograft_types::{LogIndex, Term};
use tracing::{info, warn};

/// A node lags if it takes this long to apply an entry that it knows to be committed.
pub const MAX_LAG_MS: u64 = 3000;

/// How long a request waits for a lagging follower to apply entries. Its client then has time to try another node.
pub(crate) const MAX_WAIT_WHILE_LAGGING_MS: u64 = 1000;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct LagMonitor {
    /// The index of the entry that added this member; 0 for an initial member.
    added_index: LogIndex,
    /// The first commit index that this node has learned as a member, from its own log or from a leader.
    first_commit: Option<LogIndex>,
    /// The highest commit index that the newest leader has reported.
    reported: (Term, LogIndex),
    /// The committed index that the node is applying up to, and when it was noted.
    target: (LogIndex, u64),
    is_lagging: bool,
}

impl LagMonitor {
    /// `commit` is the commit index in the node's own log, or `None` if that log has nothing from its time as a member.
    pub(crate) fn new(added_index: LogIndex, commit: Option<LogIndex>) -> Self {
        Self { added_index, first_commit: commit.filter(|commit| *commit >= added_index), ..Self::default() }
    }

    pub(crate) fn leader_committed(&mut self, term: Term, commit: LogIndex) {
        self.reported = self.reported.max((term, commit));
        self.note_commit(commit);
    }

    fn note_commit(&mut self, commit: LogIndex) {
        if commit > LogIndex::ZERO && commit >= self.added_index {
            self.first_commit.get_or_insert(commit);
        }
    }

    /// See [`crate::Status::has_data`].
    pub(crate) fn has_data(&self, applied: LogIndex) -> bool {
        self.first_commit.is_some_and(|commit| applied >= commit)
    }

    pub(crate) fn tick(&mut self, commit: LogIndex, applied: LogIndex, now_ms: u64) {
        let commit = commit.max(self.reported.1);
        self.note_commit(commit);
        let (target, since_ms) = self.target;
        let is_late = applied < commit && now_ms - since_ms >= MAX_LAG_MS;
        let has_reached = applied >= target.min(commit);
        if has_reached {
            self.target = (commit, now_ms);
        }
        // A lagging node recovers only by reaching a target in time, so that a slow one does not flap.
        let is_lagging = is_late || self.is_lagging && !has_reached;
        match (std::mem::replace(&mut self.is_lagging, is_lagging), is_lagging) {
            (false, true) => {
                warn!(%applied, %commit, "the node is lagging: canceling watches and keep-alives")
            }
            (true, false) => info!(%applied, "the node has caught up: serving watches and keep-alives"),
            (false, false) | (true, true) => {}
        }
    }

    pub(crate) const fn is_lagging(&self) -> bool {
        self.is_lagging
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times at which a node starts or stops lagging, given its indexes at each time in milliseconds.
    fn transitions(commit: impl Fn(u64) -> u64, applied: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut monitor = LagMonitor::default();
        let times = (0..60_000).step_by(100).filter(|&now_ms| {
            let before = monitor.is_lagging();
            monitor.tick(LogIndex::new(commit(now_ms)), LogIndex::new(applied(now_ms)), now_ms);
            monitor.is_lagging() != before
        });
        times.collect()
    }

    #[test]
    fn a_node_has_data_once_it_has_applied_its_own_log_or_what_the_leader_had() {
        let index = LogIndex::new;
        assert!(LagMonitor::new(index(0), Some(index(0))).has_data(index(0)), "an initial member");
        assert!(!LagMonitor::new(index(2), Some(index(0))).has_data(index(0)), "an added member");

        // The member's addition, its own commit index, and the least applied index at which it has data.
        for (added, own, needed) in [(0, 7, 7), (5, 7, 7), (0, 0, 20), (10, 0, 20), (10, 7, 20)] {
            let mut monitor = LagMonitor::new(index(added), (own > 0).then_some(index(own)));
            assert_eq!(monitor.has_data(index(own)), needed == own);
            monitor.leader_committed(Term::new(1), index(20));
            monitor.leader_committed(Term::new(1), index(30));
            assert!(!monitor.has_data(index(needed - 1)) && monitor.has_data(index(needed)), "{added} {own}");
        }
    }

    #[test]
    fn a_node_is_lagging_while_its_applied_index_is_seconds_behind() {
        assert_eq!(transitions(|now| now, |now| now.saturating_sub(2000)), [0; 0], "slightly behind");
        assert_eq!(transitions(|now| now / 20_000, |now| now.saturating_sub(500) / 20_000), [0; 0], "idle");
        assert_eq!(transitions(|now| now, |now| now.saturating_sub(4000)).len(), 1, "steadily behind");
        let stalled = |now| if (10_000..20_000).contains(&now) { 9900 } else { now };
        assert_eq!(transitions(|now| now, stalled), [10_000 + MAX_LAG_MS, 20_000]);
    }
}
