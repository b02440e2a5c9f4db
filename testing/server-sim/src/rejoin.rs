//! Workload: disks are wiped, unmounted and cloned amid other faults, and no operator repairs anything.
//!
//! A quorum of the current voters always keeps its disks. So no acknowledged write may be lost, and the cluster must
//! return to full strength. `roster` checks the configurations on the way. Each seed ends with one of the `scenarios`,
//! whose outcome is known.

mod disks;
mod roster;
mod scenarios;

use std::collections::BTreeMap;
use std::time::Duration;

use lograft_client::v1;
use lograft_client::v1::member_change::Change;
use lograft_fuzz_helpers::chance::Chance;

use crate::cluster::Cluster;
use crate::identity::{change_members, check_not_retired};
use crate::lifecycle::ledger::Ledger;
use crate::{RECOVERY, Violation, certificates, require};
use disks::{DiskHistory, Namesake};
use roster::Roster;

/// How often a member may rejoin within an hour, which is longer than any run.
const MAX_REJOINS: usize = 3;
/// The interval between two checks of the members.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// After this time without faults, a leader that is going to replace a member has done so.
const REPLACEMENT_TIME: Duration = Duration::from_secs(10);

/// The state of one run.
struct Rejoin<'a> {
    cluster: &'a mut Cluster,
    chance: &'a mut Chance,
    ledger: Ledger,
    roster: Roster,
    /// What has happened to the disk of each node.
    disks: BTreeMap<usize, DiskHistory>,
    namesake: Option<Namesake>,
}

/// Runs the workload. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let voters = chance.pick(&[3, 3, 5]);
    let learners = usize::from(chance.percent(30));
    let is_etcd = chance.percent(40);
    for _ in 0..voters + learners {
        let node = cluster.add_node();
        if is_etcd {
            cluster.run_as_etcd(node);
        }
    }
    let _certificates = chance.percent(40).then(|| certificates::enable_tls(cluster));
    start_members(cluster, voters)?;
    let priorities = set_priorities(cluster, chance)?;

    let ledger = Ledger::default();
    ledger.start_writers(cluster, 1, chance);
    let roster = Roster::new(cluster, voters, &priorities);
    let mut rejoin = Rejoin { cluster, chance, ledger, roster, disks: BTreeMap::new(), namesake: None };
    rejoin.recover()?;
    for _ in 0..rejoin.chance.between(2, 4) {
        if rejoin.chance.percent(50) {
            rejoin.strike_with_copy();
        } else {
            rejoin.strike_with_namesake();
        }
        rejoin.strike_disk();
        rejoin.disturb()?;
    }
    rejoin.remove_copy_of_lost_disk();
    rejoin.recover()?;
    for node in rejoin.roster.nodes() {
        if rejoin.remount(node) {
            rejoin.remove_copy_of_lost_disk();
            // A power cut may be due, which a recovery would cancel.
            rejoin.run_for(Duration::from_secs(3))?;
            rejoin.recover()?;
        }
    }
    rejoin.check_files_set_aside()?;
    rejoin.remove_namesake();

    rejoin.play_scenario()?;
    Ok(rejoin.ledger.settle(rejoin.cluster)?.len() as u64)
}

/// Bootstraps a cluster of the first nodes, and adds the others as permanent learners.
pub(crate) fn start_members(cluster: &mut Cluster, voters: usize) -> Result<(), Violation> {
    let nodes = cluster.all();
    let (voters, learners) = nodes.split_at(voters);
    // A learner lists all members, and a voter only the initial ones.
    cluster.list_members(&nodes);
    cluster.list_members(voters);
    voters.iter().for_each(|node| cluster.start(*node));

    for &node in learners {
        let name = cluster.nodes[node].name.clone();
        let addition = v1::AddMember { name, peer_urls: vec![cluster.peer_url(node)], no_auto_promote: true };
        change_members(cluster, voters, &[Change::Add(addition)])?;
        cluster.nodes[node].flags.insert("initial-cluster-state", "existing".to_owned());
    }
    cluster.calm()
}

/// Gives each member a random priority, and returns these.
fn set_priorities(cluster: &mut Cluster, chance: &mut Chance) -> Result<Vec<u32>, Violation> {
    let nodes = cluster.all();
    let mut priorities = Vec::new();
    for &node in &nodes {
        let priority = chance.pick(&[0, 1, 1, 2, 1000]);
        let member = cluster.nodes[node].name.clone();
        let update = v1::UpdateMember { member, peer_urls: Vec::new(), priority: Some(priority) };
        change_members(cluster, &nodes, &[Change::Update(update)])?;
        priorities.push(priority);
    }
    Ok(priorities)
}

impl Rejoin<'_> {
    fn now(&self) -> Duration {
        self.cluster.simulation.now()
    }

    /// Advances the simulation, and checks the members meanwhile.
    fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let until = self.now() + duration;
        while self.now() < until {
            self.cluster.run_for(CHECK_INTERVAL.min(until - self.now()))?;
            self.roster.observe(self.cluster)?;
            check_not_retired(self.cluster, &self.roster.nodes())?;
            self.check_namesake()?;
        }
        Ok(())
    }

    /// Like [`Self::run_for`], until a condition holds.
    fn until(
        &mut self,
        what: &str,
        timeout: Duration,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let deadline = self.now() + timeout;
        while !holds(self) {
            require!(self.now() < deadline, "timed out waiting until {what}: {:?}", self.roster);
            self.run_for(CHECK_INTERVAL)?;
        }
        Ok(())
    }

    /// [`REPLACEMENT_TIME`] on this network.
    fn replacement_time(&self) -> Duration {
        REPLACEMENT_TIME + 2 * self.cluster.profile().dns_delay.unwrap_or_default()
    }

    /// Injects transient faults, and remounts disks. It ends at any stage of a replacement that has just begun.
    fn disturb(&mut self) -> Result<(), Violation> {
        let until = self.now() + Duration::from_millis(self.chance.below(12_000));
        let max_pause_ms = self.chance.pick(&[1_500, 6_000]);
        while self.now() < until {
            let pause = Duration::from_millis(self.chance.below(max_pause_ms));
            self.run_for(pause)?;
            if self.chance.percent(70) {
                self.cluster.strike(self.chance);
            } else {
                let node = self.chance.pick(&self.roster.nodes());
                self.remount(node);
            }
        }
        Ok(())
    }

    /// Ends the transient faults, and requires the cluster to return to full strength.
    fn recover(&mut self) -> Result<(), Violation> {
        self.cluster.recover();
        self.wait_for_full_strength()?;
        if self.roster.has_remounted_disk() {
            self.run_for(self.replacement_time())?;
            self.wait_for_full_strength()?;
            self.roster.trust_remounted_disks();
        }
        Ok(())
    }

    fn wait_for_full_strength(&mut self) -> Result<(), Violation> {
        // Members are replaced one after another.
        self.until("all members are back", 2 * RECOVERY, |this| this.roster.is_complete(this.cluster))
    }
}
