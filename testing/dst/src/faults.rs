//! What goes wrong. Each fault of a run has a number, so that a run can be played again with only some of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lograft_fuzzing::chance::Chance;
use serde::{Deserialize, Serialize};

use crate::Violation;
use crate::cluster::Cluster;

/// The longest that a node is away, in milliseconds.
const AWAY_MS: u64 = 1_500;
/// The longest until links and disks are repaired, in milliseconds.
const BROKEN_MS: u64 = 5_000;
/// A loss or pause of up to this many milliseconds must not cost an election.
pub const TOLERATED_MS: u64 = 150;
/// A node that starts makes about half as many changes to its disk.
pub const START_CHANGES: u64 = 24;
/// A full disk has up to so many bytes left: less than a node wants to have.
const FULL_BYTES: u64 = 300 << 10;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
pub enum Fault {
    /// A node loses its power: pages that were not flushed are lost or torn.
    PowerCut,
    /// A node loses its power at a change of its disk while it starts. If it serves by then, that counts as a power cut.
    CutStart,
    /// All nodes lose their power.
    Blackout,
    /// A process ends at once.
    Kill,
    /// A node is told to stop.
    Stop,
    /// A process does nothing for a while.
    Pause,
    /// Each turn of a process takes time.
    SlowTurns,
    /// Nothing gets from one node to another.
    OneWayCut,
    /// A node is cut off from the others. Its clients still reach it.
    Partition,
    /// Responses do not reach a machine with clients, and perhaps its requests do not arrive.
    ClientCut,
    /// A disk is full.
    FullDisk,
    /// An operator moves the leader.
    Handover,
    /// A node starts with an empty disk.
    LostDisk,
    /// A node starts with an older copy of its directory.
    OldDirectory,
    /// An operator gives a member an address where it is not.
    WrongAddress,
    /// A member starts at another address.
    Move,
    /// The packets from a node, to it, or both are lost for a moment.
    LossBurst,
    /// A process pauses for a moment.
    ShortPause,
    /// One connection between two nodes silently loses all further packets.
    DeadConnection,
    /// DNS lookups fail, at once or after a timeout.
    DnsOutage,
    /// A paused leader resumes just as an election has begun.
    LeaderReturns,
    /// No node reaches any other.
    TotalPartition,
    /// A client writes a value that occupies a slow link for seconds.
    LargeValue,
    /// A member that was down catches up.
    CatchUp,
}

impl Fault {
    /// After these, everything has to go on by itself.
    const TRANSIENT: [Self; 12] = [
        Self::PowerCut,
        Self::CutStart,
        Self::Blackout,
        Self::Kill,
        Self::Stop,
        Self::Pause,
        Self::SlowTurns,
        Self::OneWayCut,
        Self::Partition,
        Self::ClientCut,
        Self::FullDisk,
        Self::Handover,
    ];

    /// A cluster should hardly notice these.
    const MINOR: [Self; 5] =
        [Self::LossBurst, Self::LossBurst, Self::ShortPause, Self::DeadConnection, Self::DnsOutage];
}

/// The faults of one run.
#[derive(Debug, Default)]
pub struct Faults {
    /// The numbers of those that strike; `None`: all do.
    pub only: Option<BTreeSet<u64>>,
    /// How many were due.
    pub due: u64,
    /// How many of each kind have struck something: not a node that was down already, for example.
    pub struck: BTreeMap<Fault, u64>,
    /// When links and disks are repaired.
    pub repaired_at: Option<Duration>,
}

impl Faults {
    /// A fault is due at this machine. Returns whether it strikes.
    pub fn strikes(&mut self, fault: Fault, at: &str) -> bool {
        let strikes = self.is_chosen(fault, at);
        if strikes {
            self.count(fault);
        }
        strikes
    }

    /// The same for a fault that may miss. The caller counts it if it does not.
    pub fn is_chosen(&mut self, fault: Fault, at: &str) -> bool {
        self.due += 1;
        let is_chosen = self.only.as_ref().is_none_or(|only| only.contains(&self.due));
        if is_chosen {
            tracing::warn!("fault {}: {fault:?} at {at}", self.due);
        }
        is_chosen
    }

    /// A fault has struck.
    pub fn count(&mut self, fault: Fault) {
        *self.struck.entry(fault).or_default() += 1;
    }
}

impl Cluster {
    /// Strikes once, at the leader more often than at others. Half of the time, a minor fault strikes as well.
    pub fn strike(&mut self, chance: &mut Chance) {
        // Whether it strikes changes nothing of what is drawn later.
        let chance = &mut Chance::new(chance.seed(), 0);
        let (minor, at) = (chance.pick(&Fault::MINOR), chance.index(self.nodes.len()));
        let mut of_minor = Chance::new(chance.seed(), 0);
        if chance.percent(50) && self.faults.strikes(minor, &self.nodes[at].name) {
            let duration = Duration::from_millis(of_minor.below(3 * TOLERATED_MS));
            self.disturb_briefly(minor, at, duration, &mut of_minor);
            self.faults
                .repaired_at
                .get_or_insert(self.simulation.now() + Duration::from_millis(of_minor.below(BROKEN_MS)));
        }
        let (fault, all) = (chance.pick(&Fault::TRANSIENT), self.all());
        let (any, aims) = (chance.pick(&all), chance.percent(30));
        let node = self.leader().filter(|_| aims).unwrap_or(any);
        if !self.faults.is_chosen(fault, &self.nodes[node].name) {
            return;
        }
        let needs_peers = matches!(fault, Fault::OneWayCut | Fault::Partition | Fault::Handover);
        let is_hit =
            if fault == Fault::Blackout { all.iter().any(|node| self.runs(*node)) } else { self.runs(node) };
        if is_hit && (all.len() > 1 || !needs_peers) {
            // The cut of the start counts when its moment has come.
            self.faults.count(if fault == Fault::CutStart { Fault::PowerCut } else { fault });
        }
        let (machine, away) = (self.nodes[node].machine, Duration::from_millis(chance.below(AWAY_MS)));
        let broken = Duration::from_millis(chance.below(BROKEN_MS));
        self.faults.repaired_at.get_or_insert(self.simulation.now() + broken);
        match fault {
            Fault::PowerCut | Fault::Kill => {
                self.kill(node, fault == Fault::Kill);
                self.start_after(node, away);
            }
            Fault::CutStart => {
                self.kill(node, false);
                self.cut_power_after(node, chance.below(START_CHANGES));
                self.start_after(node, away);
            }
            Fault::Blackout => {
                for node in all {
                    self.kill(node, false);
                    self.start_after(node, Duration::from_millis(chance.below(AWAY_MS)));
                }
            }
            Fault::Stop => {
                self.stop(node);
                self.start_after(node, away + Duration::from_millis(100));
            }
            Fault::Pause => self.simulation.pause(machine, 2 * away),
            Fault::SlowTurns => self.simulation.slow_down(machine, broken),
            Fault::OneWayCut => {
                let other = (node + 1 + chance.index((all.len() - 1).max(1))) % all.len();
                self.simulation.cut(machine, self.nodes[other].machine);
            }
            Fault::Partition => self.cut_off(node),
            Fault::ClientCut => {
                let clients = chance.pick(&self.client_machines);
                for node in if chance.percent(30) { all } else { vec![node] } {
                    self.simulation.cut(self.nodes[node].machine, clients);
                    if chance.percent(30) {
                        self.simulation.cut(clients, self.nodes[node].machine);
                    }
                }
            }
            Fault::FullDisk => {
                self.simulation.disk(&self.data_dir(node)).set_free_bytes(chance.below(FULL_BYTES))
            }
            Fault::Handover => {
                let client = self.client(&[node]);
                self.spawn(async move { client.transfer_leadership(String::new()).await });
            }
            _ => unreachable!("{fault:?} is not transient"),
        }
    }

    /// Strikes a node with a minor fault. A loss or pause lasts for `duration`, and an outage of DNS until the next repair.
    pub fn disturb_briefly(&mut self, fault: Fault, node: usize, duration: Duration, chance: &mut Chance) {
        let machine = self.nodes[node].machine;
        match fault {
            Fault::LossBurst => {
                let (outbound, inbound) =
                    chance.pick(&[(true, true), (true, true), (true, false), (false, true)]);
                for other in self.nodes.iter().map(|other| other.machine).filter(|other| *other != machine) {
                    if outbound {
                        self.simulation.lose_packets(machine, other, duration);
                    }
                    if inbound {
                        self.simulation.lose_packets(other, machine, duration);
                    }
                }
            }
            Fault::ShortPause => self.simulation.pause(machine, duration),
            Fault::DeadConnection => {
                self.simulation.network().kill_connection(self.nodes[node].address, chance)
            }
            Fault::DnsOutage => {
                self.simulation.network().set_dns_outage(Some(Duration::from_secs(chance.pick(&[0, 10]))));
            }
            _ => unreachable!("{fault:?} is not minor"),
        }
    }

    /// The power of a node fails after so many further changes to its disk, unless things are repaired before.
    pub fn cut_power_after(&mut self, node: usize, changes: u64) {
        self.simulation.disk(&self.data_dir(node)).stop_after(changes);
    }

    /// Cuts all links between a node and the others.
    pub fn cut_off(&mut self, node: usize) {
        let machine = self.nodes[node].machine;
        for other in self.nodes.iter().map(|other| other.machine).filter(|other| *other != machine) {
            self.simulation.cut(machine, other);
            self.simulation.cut(other, machine);
        }
    }

    /// Strikes again and again, for so long.
    ///
    /// # Errors
    /// As [`Self::step`].
    pub fn disturb(&mut self, duration: Duration, chance: &mut Chance) -> Result<(), Violation> {
        let until = self.simulation.now() + duration;
        while self.simulation.now() < until {
            self.run_for(Duration::from_millis(chance.below(AWAY_MS)))?;
            self.strike(chance);
        }
        Ok(())
    }

    /// Repairs all links and disks, and DNS.
    pub fn repair(&mut self) {
        tracing::info!("links and disks are repaired");
        self.faults.repaired_at = None;
        self.simulation.heal();
        self.simulation.network().set_dns_outage(None);
        for node in self.all() {
            let disk = self.simulation.disk(&self.data_dir(node));
            disk.set_free_bytes(1 << 40);
            disk.cancel_stop();
        }
    }

    /// The faults end: everything is repaired, and all nodes run.
    pub fn recover(&mut self) {
        self.repair();
        self.simulation.wake_all();
        self.all().into_iter().for_each(|node| self.start(node));
    }
}
