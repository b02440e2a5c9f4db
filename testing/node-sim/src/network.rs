//! The simulated network: it drops, delays, duplicates and reorders packets, and partitions machines.
//!
//! The network decides when and how often a packet arrives; the world delivers it. A link connects two machines,
//! numbered as in the world. Packets on one link stay in order unless the scenario allows reordering.

use std::collections::{BTreeMap, BTreeSet};

use lograft_node::{Envelope, ForwardId, ForwardRequest, ForwardResponse, PeerRequest, RequestError};
use lograft_raft::Response;
use lograft_storage::incidents::IndexedHash;
use lograft_types::NodeId;

use super::scenario::{ELECTION_US, Scenario};
use lograft_fuzz_helpers::chance::Chance;

/// The range of delays for a held-up message: long enough to elect another leader.
pub(super) const HELD_US: (u64, u64) = (2 * ELECTION_US, 8 * ELECTION_US);

/// A message in flight. It is addressed to a node, so it reaches the machine that holds the node when it arrives.
#[derive(Clone, Debug)]
pub(super) struct Packet {
    /// The sending machine.
    pub(super) from: usize,
    pub(super) to: NodeId,
    pub(super) body: Body,
}

#[derive(Clone, Debug)]
pub(super) enum Body {
    Request { envelope: Envelope, request: PeerRequest },
    Response { envelope: Envelope, response: Response },
    Hashes { envelope: Envelope, hashes: Vec<IndexedHash> },
    Forward { requester: Requester, request: ForwardRequest, timeout_ms: u64 },
    ForwardResponse { requester: Requester, result: Result<ForwardResponse, RequestError> },
}

/// Identifies a forwarded request: the forwarding node, its process generation, and the request's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Requester {
    pub(super) node: NodeId,
    /// The generation of the forwarding node's process.
    pub(super) generation: u64,
    pub(super) id: ForwardId,
}

impl Packet {
    /// Returns the forwarded request that this packet carries or answers, if any.
    pub(super) fn requester(&self) -> Option<Requester> {
        match &self.body {
            Body::Forward { requester, .. } | Body::ForwardResponse { requester, .. } => Some(*requester),
            Body::Request { .. } | Body::Response { .. } | Body::Hashes { .. } => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Network {
    chance: Chance,
    cut: BTreeSet<(usize, usize)>,
    /// Links that accept nothing new, but deliver what is in flight.
    closed: BTreeSet<(usize, usize)>,
    /// Machines whose messages are slow, and until when.
    slow_until_us: BTreeMap<usize, u64>,
    /// Machines whose messages are held up for several elections, and until when.
    held_until_us: BTreeMap<usize, u64>,
    /// The last arrival on each link.
    last_us: BTreeMap<(usize, usize), u64>,
    /// Whether fault injection has ended.
    healed: bool,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        let chance = Chance::new(seed, 2);
        Self {
            chance,
            cut: BTreeSet::new(),
            closed: BTreeSet::new(),
            slow_until_us: BTreeMap::new(),
            held_until_us: BTreeMap::new(),
            last_us: BTreeMap::new(),
            healed: false,
        }
    }

    pub(super) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cut.contains(&(from, to))
    }

    pub(super) fn cut(&mut self, from: usize, to: usize) {
        self.cut.insert((from, to));
    }

    /// Closes a link to new packets. Packets in flight still arrive, however late.
    pub(super) fn close(&mut self, from: usize, to: usize) {
        self.closed.insert((from, to));
    }

    /// Slows down all packets to or from this machine until `until_us`.
    pub(super) fn slow_down(&mut self, at: usize, until_us: u64) {
        self.slow_until_us.insert(at, until_us);
    }

    /// Delays by several election timeouts all packets sent to or from this machine before `until_us`.
    pub(super) fn hold_up(&mut self, at: usize, until_us: u64) {
        self.held_until_us.insert(at, until_us);
    }

    pub(super) fn heal(&mut self) {
        self.cut.clear();
        self.closed.clear();
    }

    /// Ends all faults for the rest of the run.
    pub(super) fn end_faults(&mut self) {
        self.heal();
        self.healed = true;
    }

    /// Returns the packet's arrival times at machine `to`: none if it is lost, two if it is duplicated.
    pub(super) fn arrivals(
        &mut self,
        packet: &Packet,
        to: usize,
        now_us: u64,
        scenario: &Scenario,
    ) -> Vec<u64> {
        let link = (packet.from, to);
        let mut way_us = self.chance.between(50, scenario.message_us.max(50));
        if self.is_cut(link.0, link.1) || self.closed.contains(&link) {
            return Vec::new();
        }
        if self.healed {
            return vec![self.in_order(link, now_us + way_us.min(1_000))];
        }
        let is_held = |at| self.held_until_us.get(&at).is_some_and(|&until_us| now_us < until_us);
        if is_held(link.0) || is_held(link.1) {
            let (low_us, high_us) = HELD_US;
            return vec![now_us + self.chance.between(low_us, high_us)];
        }
        let is_slow = |at| self.slow_until_us.get(&at).is_some_and(|&until_us| now_us < until_us);
        if is_slow(link.0) || is_slow(link.1) {
            way_us += self.chance.between(ELECTION_US / 4, ELECTION_US);
        }
        if self.chance.percent(scenario.loss_percent) {
            return Vec::new();
        }
        let first_us = if self.chance.percent(scenario.straggler_percent) {
            now_us + self.chance.between(ELECTION_US / 2, 4 * ELECTION_US)
        } else if self.chance.percent(scenario.reorder_percent) {
            now_us + way_us
        } else {
            self.in_order(link, now_us + way_us)
        };
        // A forwarded request travels on a stream, which delivers at most once. Delivering it twice would
        // make two writes.
        if packet.requester().is_none() && self.chance.percent(scenario.duplicate_percent) {
            let late_us = self.chance.pick(&[10, ELECTION_US / 2, 5 * ELECTION_US]);
            return vec![first_us, first_us + self.chance.below(late_us)];
        }
        vec![first_us]
    }

    fn in_order(&mut self, link: (usize, usize), at_us: u64) -> u64 {
        let last_us = self.last_us.entry(link).or_default();
        *last_us = at_us.max(*last_us);
        *last_us
    }
}
