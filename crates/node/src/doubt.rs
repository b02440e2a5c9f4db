//! When a follower wants another leader, although it may still hear this one.
//!
//! A leader sends over the links that it has made itself. So it can go on leading where nobody reaches it: at an address that
//! nobody knows, behind a firewall, or deaf. Then its followers can forward nothing. And a leader whose pulse has stopped is
//! gone long before an election timeout has passed.
//!
//! A doubt only leads to pre-votes, which win if a majority has the same doubt and reaches each other. The former leader then
//! falls behind, like any member that nobody reaches.

use std::collections::BTreeSet;

use lograft_raft::{Input, Raft};
use lograft_types::{NodeId, Term};

/// What speaks against the leader. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Doubt {
    /// The peers that were not found at any of their URLs.
    unreachable: BTreeSet<NodeId>,
    /// The peer whose pulse is missed, in whichever term it has led.
    without_pulse: Option<NodeId>,
    term: Term,
    /// The node that this one has followed in that term.
    leader: Option<NodeId>,
    /// For how long it has led out of reach.
    unreachable_ticks: u32,
    has_no_pulse: bool,
    /// What the core was told last in that term.
    is_doubted: bool,
}

impl Doubt {
    /// This node has a link to a peer, or finds it nowhere.
    pub(crate) fn set_reachable(&mut self, peer: NodeId, is_reachable: bool) {
        if is_reachable {
            self.unreachable.remove(&peer);
        } else {
            self.unreachable.insert(peer);
        }
    }

    /// The pulse of a peer has stopped, or it is not missed any more.
    pub(crate) fn set_pulse(&mut self, peer: NodeId, has_stopped: bool) {
        if self.leader == Some(peer) {
            self.has_no_pulse = has_stopped;
        }
        self.without_pulse =
            if has_stopped { Some(peer) } else { self.without_pulse.filter(|it| *it != peer) };
    }

    /// The peer whose pulse is missed. It may have been replaced already.
    pub(crate) const fn without_pulse(&self) -> Option<NodeId> {
        self.without_pulse
    }

    /// So many ticks have passed. Returns what the core has to hear, if anything has changed.
    ///
    /// `patience_ticks`: for how long a leader may be out of reach. One that has just started is not found at once.
    pub(crate) fn after(&mut self, ticks: u32, raft: &Raft, patience_ticks: u32) -> Option<Input> {
        if self.term != raft.term() {
            *self = Self {
                unreachable: std::mem::take(&mut self.unreachable),
                without_pulse: self.without_pulse,
                term: raft.term(),
                ..Self::default()
            };
        }
        self.leader = self.leader.or(raft.leader().filter(|_| !raft.is_leader()));
        let is_unreachable = self.unreachable.contains(&self.leader?);
        self.unreachable_ticks =
            if is_unreachable { self.unreachable_ticks.saturating_add(ticks) } else { 0 };
        let is_doubted = self.has_no_pulse || self.unreachable_ticks > patience_ticks;
        (std::mem::replace(&mut self.is_doubted, is_doubted) != is_doubted)
            .then_some(Input::Doubt { is_doubted })
    }
}
