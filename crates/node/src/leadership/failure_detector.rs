//! Decides whether a follower suspects that its leader has failed. The Raft core gets the verdict ([`Input::Suspect`]).
//!
//! The leader is suspected while any of these holds:
//! - A stream from the leader broke without a replacement, and nothing has arrived since: its process has probably
//!   exited.
//! - Nothing has arrived from the leader for [`NodeConfig::leader_timeout_ticks`]: it is frozen or partitioned.
//! - This node has been unable to connect to the leader for an election timeout. A leader sends over connections that
//!   it dials itself, so it could otherwise keep leading from behind a firewall or at an unknown address, where no
//!   follower can forward requests to it.
//!
//! A suspicion only leads to pre-votes, so the leader stays in office unless a majority suspects it. The safety of
//! reads and leases does not depend on the failure detector.

use std::collections::BTreeSet;

use lograft_raft::{Input, Raft};
use lograft_types::{NodeId, Term};

use crate::config::NodeConfig;

/// The most ticks by which the failure detector's timers advance in one step. Several ticks arrive at once after the
/// node was busy or paused. It did not read its connections during that time, so the silence is no evidence of a leader
/// failure.
pub(crate) const MAX_COALESCED_TICKS: u32 = 4;

/// Detects the failure of the leader, on a follower. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    /// The peers to which this node has no link.
    unreachable: BTreeSet<NodeId>,
    /// The leader of the current term, unless that is this node.
    leader: Option<Monitored>,
    /// The previous leader, if its term ended by a failure and not by a handover.
    failed: Option<NodeId>,
}

#[derive(Debug, Default)]
struct Monitored {
    id: NodeId,
    term: Term,
    silent_ticks: u32,
    unreachable_ticks: u32,
    /// Whether the leader is suspected, as last reported to the Raft core.
    is_suspected: bool,
    /// Whether other followers may already suspect that this leader has failed. True if the leader has been silent for
    /// half of the failure detector's timeout, or if the local Raft core no longer recognizes a leader.
    is_failing: bool,
}

impl FailureDetector {
    pub(crate) fn set_reachable(&mut self, peer: NodeId, is_reachable: bool) {
        if is_reachable {
            self.unreachable.remove(&peer);
        } else {
            self.unreachable.insert(peer);
        }
    }

    /// Records that bytes have arrived from `peer`. If `peer` is the leader, this restarts the failure timeout.
    pub(crate) fn record_activity(&mut self, peer: NodeId) {
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.id == peer) {
            leader.silent_ticks = 0;
        }
    }

    /// Handles a broken stream from `peer`. If that peer is the leader, it is suspected immediately.
    pub(crate) fn stream_lost(&mut self, peer: NodeId) {
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.id == peer) {
            leader.silent_ticks = u32::MAX;
        }
    }

    pub(crate) fn tick(&mut self) {
        if let Some(leader) = &mut self.leader {
            leader.silent_ticks = leader.silent_ticks.saturating_add(1);
            let is_unreachable = self.unreachable.contains(&leader.id);
            leader.unreachable_ticks =
                if is_unreachable { leader.unreachable_ticks.saturating_add(1) } else { 0 };
        }
    }

    /// The number of ticks that may arrive at once; `None` unless the leader is healthy, so that no suspicion is late.
    ///
    /// All of them count as silence, even if a heartbeat has arrived in between. So they span at most a third of the
    /// heartbeat interval, and leave one tick of [`MAX_COALESCED_TICKS`] for a late timer.
    pub(crate) fn idle_ticks(&self, config: &NodeConfig) -> Option<u32> {
        let leader = self.leader.as_ref()?;
        if leader.is_failing || leader.unreachable_ticks > 0 {
            return None;
        }
        Some((config.raft.heartbeat_ticks / 3).clamp(1, MAX_COALESCED_TICKS - 1))
    }

    /// Re-evaluates whether the current leader is suspected. Returns an input for the Raft core if that has changed.
    pub(crate) fn update(&mut self, raft: &Raft, config: &NodeConfig) -> Option<Input> {
        if let Some(former) = self.leader.take_if(|leader| leader.term != raft.term()) {
            self.failed = former.is_failing.then_some(former.id);
        }
        let id = raft.term_leader().filter(|&leader| leader != raft.id())?;
        let leader = self.leader.get_or_insert(Monitored { id, term: raft.term(), ..Monitored::default() });
        let timeout_ticks = config.leader_timeout_ticks();
        leader.is_failing = raft.leader().is_none() || leader.silent_ticks >= timeout_ticks / 2;
        let is_suspected = leader.silent_ticks >= timeout_ticks
            || leader.unreachable_ticks > config.raft.election_timeout_ticks;
        (std::mem::replace(&mut leader.is_suspected, is_suspected) != is_suspected)
            .then_some(Input::Suspect { is_suspected })
    }

    /// Returns the previous leader if it failed, and clears that record.
    pub(crate) fn take_failed(&mut self) -> Option<NodeId> {
        self.failed.take()
    }
}
