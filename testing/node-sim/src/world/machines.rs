//! The machines, and which node each of them holds.
//!
//! A machine is identified by its index in [`World::machines`]. Faults affect machines: links are cut, disks fill up,
//! power fails. The data directory on a machine's disk determines its node id. Messages and configurations use node
//! ids, so the world looks up the machine each time, and may find none. Traces number machines from n1.

use std::collections::BTreeMap;

use lograft_kv::Store;
use lograft_node::{Event, HandshakeInfo, Node};
use lograft_storage::incidents::{IncidentKind, Incidents};
use lograft_types::{Identity, LogIndex, Member, Membership, NodeId, level};

use super::corruption::Repairing;
use super::{Append, SimEvent, World};
use crate::Violation;
use crate::checks::configurations::{is_voter, voter_sets};
use crate::disk::Disk;
use crate::scenario::TICK_MS;

/// A simulated host with a disk. It persists across restarts of its node.
#[derive(Debug)]
pub(crate) struct Machine {
    /// The identity in the machine's data directory. No two machines hold the same node. An empty disk has a
    /// placeholder id that no message uses.
    pub(super) identity: Identity,
    pub(super) disk: Disk,
    /// The machine's name, which every node on it uses as its member name.
    pub(super) name: String,
    /// The machine's actual peer URL. The membership may list a different one.
    pub(super) url: String,
    /// The incarnation of the machine's data directory.
    pub(super) incarnation: u64,
    /// The index of the entry that added the machine's node to the cluster.
    pub(super) added_index: LogIndex,
    /// Whether a node is meant to run on the machine; false for a spare.
    pub(super) is_used: bool,
    /// Whether the data directory is new and has not joined yet.
    pub(super) is_new: bool,
    /// The disk has lost entries that its node had acknowledged.
    pub(super) has_lost_entries: bool,
    /// The node's links, by peer.
    pub(super) links: BTreeMap<NodeId, Link>,
    /// The peers that completed a handshake with the running process, with the index of the entry that added each.
    pub(super) handshakes: BTreeMap<NodeId, LogIndex>,
    /// Identifies the node's process: incremented whenever it goes down or its disk is replaced.
    pub(crate) generation: u64,
    /// `None` while the node is down.
    pub(crate) node: Option<Node>,
    /// The repair that precedes the node's start.
    pub(super) repairing: Option<Repairing>,
    /// The peers that the node has recorded in its metadata.
    pub(super) recorded_peers: Option<Vec<Member>>,
    pub(super) incidents: Incidents,
    /// A bit has flipped in the memory of the running process.
    pub(crate) is_tainted: bool,
    /// How far the machine's wall clock is ahead of the slowest possible one.
    pub(super) wall_clock_offset_ms: u64,
    pub(super) mailbox: Vec<Event>,
    pub(super) turn_planned: bool,
    /// When the log will process its queue; `None` if nothing is scheduled.
    pub(super) append: Option<Append>,
    pub(super) flush_planned: bool,
    pub(super) paused_until_us: u64,
    pub(super) disk_is_slow: bool,
    pub(super) disk_is_full: bool,
    pub(super) flush_will_fail: bool,
    /// The additional duration of the next flush.
    pub(super) flush_stall_us: u64,
    /// Whether the disk is set to stop after a few more operations, followed by a power cut.
    pub(super) disk_stops: bool,
    /// The length of one tick of this machine's clock.
    pub(super) tick_us: u64,
    /// Ticks not yet delivered to the node.
    pub(super) ticks: u32,
    /// The delivery time of the last scheduled flush report.
    pub(super) report_at_us: u64,
    /// Flush reports are delayed until this time.
    pub(super) reports_late_until_us: u64,
}

/// A link to a peer.
#[derive(Debug)]
pub(crate) struct Link {
    /// The addresses at which the peer is dialed.
    pub(super) urls: Vec<String>,
    /// Whether the handshake has completed since the link last went down.
    pub(super) is_up: bool,
}

impl Machine {
    /// A spare machine.
    pub(super) fn new(name: String, identity: Identity, incarnation: u64, disk: Disk, tick_us: u64) -> Self {
        Self {
            identity,
            disk,
            url: format!("http://{name}:2380"),
            name,
            incarnation,
            added_index: LogIndex::ZERO,
            is_used: false,
            is_new: false,
            has_lost_entries: false,
            links: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            generation: 0,
            node: None,
            repairing: None,
            recorded_peers: None,
            incidents: Incidents::default(),
            is_tainted: false,
            wall_clock_offset_ms: 0,
            mailbox: Vec::new(),
            turn_planned: false,
            append: None,
            flush_planned: false,
            paused_until_us: 0,
            disk_is_slow: false,
            disk_is_full: false,
            flush_will_fail: false,
            flush_stall_us: 0,
            disk_stops: false,
            tick_us,
            ticks: 0,
            report_at_us: 0,
            reports_late_until_us: 0,
        }
    }

    /// The store of the running node, if its reads must be right.
    pub(crate) fn intact_store(&self) -> Option<&Store> {
        self.node.as_ref().filter(|_| !self.is_tainted)?.loaded_store()
    }

    /// Returns the information that the node sends about itself in a handshake.
    pub(super) fn handshake_info(&self) -> HandshakeInfo {
        HandshakeInfo {
            name: self.name.clone(),
            client_urls: vec![format!("http://{}:2379", self.name)],
            peer_urls: vec![self.url.clone()],
            feature_level: level::CURRENT,
            auto_finalize_ms: None,
            incarnation: self.incarnation,
            added_index: self.added_index,
            run_id: self.generation + 1,
            has_peer_tls: true,
            log: self.node.as_ref().map(|node| Box::new(node.announced_log())),
        }
    }
}

/// The machine that holds this node now, if one does.
pub(super) fn machine_in(machines: &[Machine], id: NodeId) -> Option<usize> {
    machines.iter().position(|machine| machine.identity.node == id)
}

impl World<'_> {
    /// The node that a machine holds.
    pub(super) fn id(&self, at: usize) -> NodeId {
        self.machines[at].identity.node
    }

    /// The machine that holds this node now, if one does.
    pub(super) fn machine_of(&self, id: NodeId) -> Option<usize> {
        machine_in(&self.machines, id)
    }

    /// The committed configuration. In a settled cluster no log holds a later one.
    pub(super) fn configuration(&self) -> &Membership {
        self.checks.configuration()
    }

    /// The machines of all members, in order. A member that never started has none, nor has one that lost its disk.
    pub(super) fn members(&self) -> Vec<usize> {
        let configuration = self.configuration();
        (0..self.machines.len()).filter(|&at| configuration.member(self.id(at)).is_some()).collect()
    }

    /// The machines of all voters, in order.
    pub(super) fn voters(&self) -> Vec<usize> {
        let configuration = self.configuration();
        (0..self.machines.len()).filter(|&at| is_voter(configuration, self.id(at))).collect()
    }

    /// The number of voter failures that the configuration tolerates.
    pub(super) fn minority(&self) -> usize {
        let limit = voter_sets(self.configuration()).map(|set| (set.len() - 1) / 2).min();
        limit.expect("there is always a set of voters")
    }

    /// Sets a machine's wall clock to a random time within the scenario's skew.
    pub(super) fn step_wall_clock(&mut self, at: usize) {
        self.machines[at].wall_clock_offset_ms = self.timing.below(self.scenario.wall_clock_skew_ms);
    }

    /// Recovers a machine's disk and starts its node.
    pub(super) fn start(&mut self, at: usize) -> Result<(), Violation> {
        let machine = &self.machines[at];
        if machine.node.is_some() || machine.repairing.is_some() || !machine.is_used || machine.is_new {
            return Ok(());
        }
        if self.faults_are_on && self.mischief.percent(15) {
            let changes = self.mischief.below(12);
            let seed = self.mischief.seed();
            self.note(|| {
                format!("n{} starts, and loses its power after {changes} changes of the disk", at + 1)
            });
            self.machines[at].disk.interrupt_recovery(changes, seed);
            self.recoveries += 1;
        }
        if self.begin_repair(at)? { Ok(()) } else { self.open_node(at) }
    }

    /// Starts a node from files that need no repair.
    pub(super) fn open_node(&mut self, at: usize) -> Result<(), Violation> {
        self.recoveries += 1;
        let before = self.machines[at].disk.durable().clone();
        let opened = self.machines[at].disk.open();
        let (mut snapshot, recovered, report) =
            opened.map_err(|violation| Violation::new(format!("n{}: {violation}", at + 1)))?;
        self.check_nothing_is_forgotten(at, &before)?;
        let Machine { disk, incidents, .. } = &mut self.machines[at];
        if disk.quarantine_snapshots(&snapshot.files) {
            incidents.detected(IncidentKind::Snapshot, String::new(), 0);
        }
        if self.scenario.lost_write_percent > 0 {
            disk.keep_version();
        }
        incidents.restarted();
        snapshot.incidents = incidents.clone();
        if self.mischief.percent(self.scenario.bit_flip_percent) && !report.disk_full {
            let seed = self.mischief.seed();
            self.flips += 1;
            self.machines[at].disk.check_bit_flip(seed)?;
        }
        let last = recovered.entries.last().map(|entry| entry.id);
        self.note(|| format!("n{} starts with {:?}, last {last:?}", at + 1, recovered.hard_state));
        let config = self.config(at);
        self.checks.map("a snapshot", &snapshot.store)?;
        self.step_wall_clock(at);
        let machine = &mut self.machines[at];
        machine.ticks = 0;
        machine.node = Some(Node::new(config, snapshot, recovered, &report));
        let generation = machine.generation;
        self.checks.record_start(machine.identity.node, machine.incarnation);
        let tick_us = TICK_MS * 1000;
        let to_next_us = tick_us - self.now_us % tick_us;
        let in_us = match self.scenario.clock_spread_us {
            0 => to_next_us,
            spread_us => self.timing.below(spread_us),
        };
        self.plan(in_us, SimEvent::Tick { at, generation });
        Ok(())
    }
}
