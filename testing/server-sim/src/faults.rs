//! Fault injection. Faults are numbered within a run, so that the run can be replayed with a subset of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;
use serde::{Deserialize, Serialize};

use crate::Violation;
use crate::cluster::Cluster;

/// Maximum downtime of a node, in milliseconds.
const AWAY_MS: u64 = 1_500;
/// Maximum time until links and disks are repaired, in milliseconds.
const BROKEN_MS: u64 = 5_000;
/// Packet loss or a pause of up to this many milliseconds must not cause an election.
pub const TOLERATED_MS: u64 = 150;
/// About twice the number of disk operations that a node makes during startup.
pub const START_CHANGES: u64 = 24;
/// Maximum free space on a "full" disk: less than the reserve that a node requires.
const FULL_BYTES: u64 = 300 << 10;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
pub enum Fault {
    /// A node loses power: unflushed pages are lost or torn.
    PowerCut,
    /// A node loses power at a disk operation during startup. If it is already serving, this counts as a power cut.
    CutStart,
    /// All nodes lose power.
    Blackout,
    /// A process is killed, as by SIGKILL.
    Kill,
    /// A node shuts down gracefully.
    Stop,
    /// A process is suspended for a while.
    Pause,
    /// A process is slow: each of its turns takes simulated time.
    SlowTurns,
    /// All packets from one node to another are dropped, in one direction only.
    OneWayCut,
    /// A node is cut off from the others. Its clients still reach it.
    Partition,
    /// Responses to a client machine are dropped, and possibly its requests too.
    ClientCut,
    /// A disk is full.
    FullDisk,
    /// An operator transfers leadership.
    Handover,
    /// A node starts with an empty disk.
    LostDisk,
    /// A node starts with an older copy of its directory.
    OldDirectory,
    /// An operator sets a member's peer URL to a wrong address.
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
    /// A stopped member has a wrong value, which no checksum reveals.
    WrongValue,
    /// A bit flips in a file of a stopped member.
    BitFlip,
    /// A leader's wall clock is wrong for some seconds.
    ClockJump,
    /// A second machine runs with a member's name and settings.
    Clone,
    /// An object vanishes from the backup.
    LostObject,
}

impl Fault {
    /// Faults from which the cluster must recover without an operator.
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

    /// Faults that should barely affect a cluster.
    const MINOR: [Self; 5] =
        [Self::LossBurst, Self::LossBurst, Self::ShortPause, Self::DeadConnection, Self::DnsOutage];
}

/// The faults of one run.
#[derive(Debug, Default)]
pub struct Faults {
    /// The numbers of the faults to inject; `None` injects all.
    pub only: Option<BTreeSet<u64>>,
    /// A kind of fault that is never injected.
    pub excluded: Option<Fault>,
    /// The number of faults scheduled so far, including skipped ones.
    pub due: u64,
    /// How many faults of each kind took effect. Killing a node that is already down, for example, does not count.
    pub struck: BTreeMap<Fault, u64>,
    /// Whether a disk has been full, even if its node was down at first.
    pub has_filled_disk: bool,
    /// When links and disks are repaired.
    pub repaired_at: Option<Duration>,
}

impl Faults {
    /// Numbers the next fault, at machine `at`, and counts it if it is enabled. Returns whether to inject it.
    pub fn strikes(&mut self, fault: Fault, at: &str) -> bool {
        let strikes = self.is_chosen(fault, at);
        if strikes {
            self.count(fault);
        }
        strikes
    }

    /// Like [`Self::strikes`], for a fault that may have no effect: the caller counts it if it takes effect.
    pub fn is_chosen(&mut self, fault: Fault, at: &str) -> bool {
        self.due += 1;
        let is_chosen =
            self.excluded != Some(fault) && self.only.as_ref().is_none_or(|only| only.contains(&self.due));
        if is_chosen {
            tracing::warn!("fault {}: {fault:?} at {at}", self.due);
        }
        is_chosen
    }

    /// Records that a fault took effect.
    pub fn count(&mut self, fault: Fault) {
        *self.struck.entry(fault).or_default() += 1;
    }
}

impl Cluster {
    /// Injects one fault, preferring the leader as its target. Half of the time, also injects a minor fault.
    pub fn strike(&mut self, chance: &mut Chance) {
        // Use a separate generator, so that skipping this fault does not change later random choices.
        let chance = &mut Chance::new(chance.seed(), 0);
        let minor = chance.pick(&Fault::MINOR);
        let at = chance.index(self.nodes.len());
        let mut of_minor = Chance::new(chance.seed(), 0);
        if chance.percent(50) && self.faults.strikes(minor, &self.nodes[at].name) {
            let duration = Duration::from_millis(of_minor.below(3 * TOLERATED_MS));
            self.disturb_briefly(minor, at, duration, &mut of_minor);
            self.faults
                .repaired_at
                .get_or_insert(self.simulation.now() + Duration::from_millis(of_minor.below(BROKEN_MS)));
        }
        let fault = chance.pick(&Fault::TRANSIENT);
        let all = self.all();
        let any = chance.pick(&all);
        let aims = chance.percent(30);
        let node = self.leader().filter(|_| aims).unwrap_or(any);
        if !self.faults.is_chosen(fault, &self.nodes[node].name) {
            return;
        }
        let needs_peers = matches!(fault, Fault::OneWayCut | Fault::Partition | Fault::Handover);
        let is_hit =
            if fault == Fault::Blackout { all.iter().any(|node| self.runs(*node)) } else { self.runs(node) };
        if is_hit && (all.len() > 1 || !needs_peers) {
            // A `CutStart` is counted later, when the power actually fails during startup.
            self.faults.count(if fault == Fault::CutStart { Fault::PowerCut } else { fault });
        }
        let machine = self.nodes[node].machine;
        let away = Duration::from_millis(chance.below(AWAY_MS));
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
                self.faults.has_filled_disk = true;
                self.simulation.disk(&self.data_dir(node)).set_free_bytes(chance.below(FULL_BYTES));
            }
            Fault::Handover => {
                let client = self.client(&[node]);
                self.spawn(async move { client.transfer_leadership(String::new()).await });
            }
            _ => unreachable!("{fault:?} is not transient"),
        }
    }

    /// Injects a minor fault at a node. A loss or pause lasts for `duration`, a DNS outage until the next repair.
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

    /// Cuts a node's power after `changes` more disk operations, unless a repair comes first.
    pub fn cut_power_after(&mut self, node: usize, changes: u64) {
        self.simulation.disk(&self.data_dir(node)).stop_after(changes);
    }

    /// Starts `nodes`, and runs for a while. Most lose power within their next `max_changes` disk operations.
    ///
    /// # Errors
    /// Fails if an invariant was violated.
    pub fn start_with_power_cuts(
        &mut self,
        nodes: &[usize],
        max_changes: u64,
        chance: &mut Chance,
    ) -> Result<(), Violation> {
        for &node in nodes {
            let changes = chance.below(max_changes);
            if chance.percent(60) && self.faults.is_chosen(Fault::CutStart, &self.nodes[node].name) {
                self.cut_power_after(node, changes);
            }
            self.start(node);
        }
        self.run_for(Duration::from_millis(chance.below(2 * AWAY_MS)))
    }

    /// Cuts all links between a node and the others.
    pub fn cut_off(&mut self, node: usize) {
        let mut others = self.all();
        others.remove(node);
        self.partition(&[node], &others);
    }

    /// Cuts all links between two groups of nodes.
    pub fn partition(&mut self, nodes: &[usize], others: &[usize]) {
        for machine in nodes.iter().map(|node| self.nodes[*node].machine) {
            for other in others.iter().map(|other| self.nodes[*other].machine) {
                self.simulation.cut(machine, other);
                self.simulation.cut(other, machine);
            }
        }
    }

    /// Injects faults repeatedly for `duration`.
    ///
    /// # Errors
    /// Fails if an invariant was violated.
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

    /// Repairs all faults and starts all nodes.
    pub fn recover(&mut self) {
        self.repair();
        self.simulation.wake_all();
        self.all().into_iter().for_each(|node| self.start(node));
    }
}
