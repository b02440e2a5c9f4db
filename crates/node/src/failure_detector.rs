//! Decides whether a follower suspects its leader. The verdict is the core's only input on that ([`Input::Suspect`]).
//!
//! The leader is suspected while any of these holds:
//! - Its stream broke, and nothing has arrived from it since: its process has probably exited.
//! - Nothing at all has arrived from it for [`NodeConfig::leader_timeout_ticks`]: it is frozen or partitioned.
//! - This node has had no link to it for an election timeout. A leader sends over links that it has dialed itself, so
//!   it can keep leading behind a firewall or at an unknown address, where no follower can forward requests to it.
//!
//! A suspicion only leads to pre-votes, so the leader stays unless a majority shares it. No read and no lease relies on
//! it.

use std::collections::BTreeSet;

use lograft_raft::{Input, Raft};
use lograft_types::{NodeId, Term};

use crate::config::NodeConfig;

/// The most coalesced ticks that the failure detector counts. A busy or paused node has not read its connections, so
/// that time is no evidence of a leader failure.
pub(crate) const MAX_COALESCED_TICKS: u32 = 4;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    /// The peers to which this node has no link.
    unreachable: BTreeSet<NodeId>,
    /// The leader of the current term, unless that is this node.
    leader: Option<Monitored>,
    /// The previous leader, if its term ended by a failure and not by a handover.
    failed: Option<NodeId>,
}

#[derive(Debug)]
struct Monitored {
    id: NodeId,
    term: Term,
    silent_ticks: u32,
    unreachable_ticks: u32,
    /// The verdict last reported to the core.
    is_suspected: bool,
    /// Whether the core has no trusted leader or half the timeout has passed, so other followers may already suspect
    /// it.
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

    /// Resets the silence timer if `peer`, from which bytes have just arrived, is the leader.
    pub(crate) fn record_activity(&mut self, peer: NodeId) {
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.id == peer) {
            leader.silent_ticks = 0;
        }
    }

    /// Makes the leader suspect immediately if it is the `peer` whose stream broke.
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

    /// Starts monitoring the core's current leader. Returns an input for the core if the verdict has changed.
    pub(crate) fn update(&mut self, raft: &Raft, config: &NodeConfig) -> Option<Input> {
        if let Some(former) = self.leader.take_if(|leader| leader.term != raft.term()) {
            self.failed = former.is_failing.then_some(former.id);
        }
        let id = raft.term_leader().filter(|&leader| leader != raft.id())?;
        let leader = self.leader.get_or_insert(Monitored {
            id,
            term: raft.term(),
            silent_ticks: 0,
            unreachable_ticks: 0,
            is_suspected: false,
            is_failing: false,
        });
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
