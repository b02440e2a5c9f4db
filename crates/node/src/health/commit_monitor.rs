//! Detects a leader that keeps its quorum but commits nothing.
//!
//! Heartbeats are small and use their own connection, so they get through a network that drops large packets. Neither
//! elections nor reads then reveal that entries are not being replicated.

use lograft_raft::Raft;
use lograft_types::{LogIndex, Term};

use crate::config::NodeConfig;

/// The time without a commit after which the leader reports a stall, in election timeouts. The estimated time to send
/// the pending entries to the followers is added to it.
const STALL_TIMEOUTS: u64 = 5;

/// The slowest leader uplink that is tolerated without reporting a commit stall: 2 Mbit/s, shared by all followers.
const MIN_BYTES_PER_MS: u64 = 250;

/// Detects a leader whose commit index has stopped advancing. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct CommitMonitor {
    /// The term and the commit index at the last tick; `None` unless this node was the leader and had uncommitted
    /// entries.
    waiting_at: Option<(Term, LogIndex)>,
    waited_ms: u64,
    /// Whether the commit index has been stuck for too long. Stays set until the commit index advances, even if new
    /// writes increase the time allowed for the commit.
    is_stalled: bool,
}

impl CommitMonitor {
    pub(crate) fn tick(&mut self, raft: &Raft, members: usize, config: &NodeConfig) {
        let waiting_at = waiting_at(raft);
        if waiting_at.is_none() || waiting_at != self.waiting_at {
            *self = Self { waiting_at, ..Self::default() };
            return;
        }
        self.waited_ms += config.tick_ms;
        let bytes = raft.next_commit_bytes() * (members as u64).saturating_sub(1);
        let allowed_ms = STALL_TIMEOUTS * config.election_timeout_ms() + bytes / MIN_BYTES_PER_MS;
        self.is_stalled |= self.waited_ms >= allowed_ms;
    }

    pub(crate) fn is_stalled(&self, raft: &Raft) -> bool {
        self.is_stalled && self.waiting_at == waiting_at(raft)
    }
}

fn waiting_at(raft: &Raft) -> Option<(Term, LogIndex)> {
    (raft.is_leader() && raft.commit() < raft.last().index).then(|| (raft.term(), raft.commit()))
}
