//! Decides whether a follower suspects its leader. The verdict is the core's only input on that ([`Input::Suspect`]).
//!
//! The leader is suspected while any of these holds:
//! - Its stream broke, and nothing has arrived from it since: its process has probably exited.
//! - Nothing at all has arrived from it for [`NodeConfig::leader_timeout_ticks`]: it is frozen or cut off.
//! - This node has had no link to it for an election timeout. A leader sends over links that it has dialed itself, so it
//!   can keep leading behind a firewall or at an unknown address, where no follower can forward requests to it.
//!
//! A suspicion only leads to pre-votes, so the leader stays unless a majority shares it. No read and no lease relies on it.

use std::collections::BTreeSet;

use lograft_raft::{Input, Raft};
use lograft_types::{NodeId, Term};

use crate::config::NodeConfig;

/// Of ticks that come together, the detector counts no more than this: a node that was busy or paused has not read its
/// connections meanwhile, so that time says nothing about the leader.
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
    /// The verdict that the core has.
    is_suspected: bool,
    /// The core does not trust it, or it is halfway to a suspicion: other followers may get there first.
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

    /// Bytes have arrived from a peer.
    pub(crate) fn record_activity(&mut self, peer: NodeId) {
        if let Some(leader) = self.leader.as_mut().filter(|leader| leader.id == peer) {
            leader.silent_ticks = 0;
        }
    }

    /// A peer's stream broke, which counts as a silence of any length.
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

    /// Follows the core to its current leader. Returns the input for the core if the verdict has changed.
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

    /// The previous leader if it failed, once.
    pub(crate) fn take_failed(&mut self) -> Option<NodeId> {
        self.failed.take()
    }
}
