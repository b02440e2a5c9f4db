//! Workload: clusters bootstrap, grow from one node, lose disks and power, change addresses, upgrade, and are restored.
//!
//! The simulated operator follows the documentation: a node that lost its disk is restarted with its usual flags, and
//! replaced once it reports that this is needed. The operator also makes mistakes that Lograft must tolerate. Disk loss
//! never exceeds the cluster's fault tolerance, so no acknowledged write may be lost, and a restored cluster must
//! contain the backup's data.
//!
//! Half of the seeds turn `--auto-rejoin` off. In the others, most nodes rejoin without asking for a replacement.

mod etcd;
pub(crate) mod ledger;
mod operations;
pub(crate) mod restore;

use std::time::Duration;

use lograft_client::v1;
use lograft_client::v1::member_change::Change;
use lograft_fuzz_helpers::chance::Chance;
use lograft_node::Status;

use crate::cluster::{Cluster, End};
use crate::faults::{Fault, START_CHANGES};
use crate::{RECOVERY, Violation, require, sleep_ms};
use etcd::Goal;
use ledger::Ledger;

/// How many clients write.
const WRITERS: u64 = 2;

/// The state of one run of the lifecycle workload.
struct Lifecycle<'a> {
    cluster: &'a mut Cluster,
    chance: &'a mut Chance,
    ledger: Ledger,
    /// The node whose disk was lost, until its replacement is a voter.
    without_disk: Option<usize>,
    /// The value of `--auto-rejoin` on all nodes.
    auto_rejoin: bool,
}

/// Runs the workload for one seed. Returns the number of responses verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let initial_members = chance.pick(&[1, 3, 3, 3, 5]);
    let is_upgraded = chance.percent(30);
    let nodes: Vec<usize> = (0..initial_members).map(|_| cluster.add_node()).collect();
    if is_upgraded {
        for node in &mut cluster.nodes {
            node.feature_level = lograft_types::level::PREVIOUS;
        }
    }
    let auto_rejoin = chance.percent(50);
    for node in &mut cluster.nodes {
        node.flags.insert("auto-rejoin", auto_rejoin.to_string());
    }
    if initial_members > 1 {
        cluster.list_members(&nodes);
    }
    for node in nodes {
        cut_first_start(cluster, node, chance);
        cluster.start_after(node, Duration::from_millis(chance.below(1_500)));
    }
    let mut lifecycle =
        Lifecycle { cluster, chance, ledger: Ledger::default(), without_disk: None, auto_rejoin };
    lifecycle.ledger.start_writers(lifecycle.cluster, WRITERS, lifecycle.chance);
    lifecycle.disturb(Duration::from_secs(4), 500)?;
    if initial_members == 1 {
        lifecycle.grow(false)?;
        lifecycle.grow(false)?;
    }
    if is_upgraded {
        lifecycle.upgrade()?;
    }
    if initial_members == 1 {
        lifecycle.lose_the_first_disk()?;
    }
    lifecycle.disturb(Duration::from_secs(8), 2_000)?;
    match lifecycle.chance.below(5) {
        0 => lifecycle.add_and_remove_member()?,
        1 => lifecycle.put_back_a_copy()?,
        2 if initial_members > 1 => lifecycle.start_without_mount()?,
        _ => lifecycle.change_addresses()?,
    }
    lifecycle.recover()?;
    if lifecycle.chance.percent(50) {
        lifecycle.restore()?;
        lifecycle.disturb(Duration::from_secs(3), 1_000)?;
        lifecycle.recover()?;
    }
    // The history must then come from the disks.
    if lifecycle.chance.percent(50) && lifecycle.cluster.faults.strikes(Fault::PowerCut, "all nodes") {
        lifecycle.all().into_iter().for_each(|node| lifecycle.cluster.kill(node, false));
        lifecycle.recover()?;
    }
    Ok(lifecycle.ledger.settle(lifecycle.cluster)?.len() as u64)
}

/// Sometimes cuts the power while a node initializes its data directory.
fn cut_first_start(cluster: &mut Cluster, node: usize, chance: &mut Chance) {
    let changes = chance.below(START_CHANGES);
    if chance.percent(30) && cluster.faults.is_chosen(Fault::CutStart, &cluster.nodes[node].name) {
        cluster.cut_power_after(node, changes);
    }
}

impl Lifecycle<'_> {
    fn all(&self) -> Vec<usize> {
        self.cluster.all()
    }

    /// Retries a membership change through the given nodes until it succeeds. A fault may be injected meanwhile.
    fn change(&mut self, through: &[usize], change: Change) -> Result<(), Violation> {
        let client = self.cluster.client(through);
        let what = format!("{change:?} is made");
        let change = v1::MemberChange { change: Some(change) };
        self.under_fault(&what, async move {
            // The response to an earlier removal may have been lost.
            while let Err(error) = client.member_change(vec![change.clone()]).await
                && !error.to_string().contains("is not a member")
            {
                tracing::info!(%error, "membership change failed");
                sleep_ms(100).await;
            }
        })
    }

    /// Like [`Self::change`], through etcd's API.
    fn pursue(&mut self, through: &[usize], url: &str, goal: Goal) -> Result<(), Violation> {
        let endpoints = through.iter().map(|at| self.cluster.endpoint(*at)).collect();
        self.under_fault(&format!("{url} is {goal:?}"), etcd::pursue(endpoints, url.to_owned(), goal))
    }

    fn under_fault(
        &mut self,
        what: &str,
        change: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Violation> {
        let changed = self.cluster.spawn(change);
        // A membership change takes about this long, so the fault lands in the middle of it.
        self.cluster.run_for(Duration::from_millis(self.chance.below(30)))?;
        if self.chance.percent(50) {
            self.cluster.strike(self.chance);
        }
        self.cluster.until(what, |_| changed.take())
    }

    /// Injects faults for `duration`, at most `pause_ms` apart.
    fn disturb(&mut self, duration: Duration, pause_ms: u64) -> Result<(), Violation> {
        let until = self.cluster.simulation.now() + duration;
        while self.cluster.simulation.now() < until {
            let pause = Duration::from_millis(self.chance.below(pause_ms));
            self.cluster.run_for(pause)?;
            self.strike();
            self.replace_if_needed()?;
        }
        self.cluster.repair();
        Ok(())
    }

    fn strike(&mut self) {
        if self.chance.percent(80) {
            return self.cluster.strike(self.chance);
        }
        let node = self.chance.index(self.cluster.nodes.len());
        // A majority must keep its disks, so a cluster of one or two cannot lose any. Also, an empty node without
        // `--initial-cluster` bootstraps a new cluster unless its peers reach it.
        let knows_others = self.cluster.nodes[node].flags.contains_key("initial-cluster");
        if knows_others
            && self.without_disk.is_none()
            && self.has_three_voters()
            && self.cluster.faults.strikes(Fault::LostDisk, &self.cluster.nodes[node].name)
        {
            drop(self.cluster.lose_disk(node));
            let soon = Duration::from_millis(self.chance.below(1_500));
            self.cluster.start_after(node, soon);
            self.without_disk = Some(node);
        }
    }

    /// Whether the cluster can tolerate a lost disk: every node is a voter, and there are at least three.
    fn has_three_voters(&self) -> bool {
        let nodes = self.cluster.nodes.len();
        let voters = |at: usize| {
            // Until a membership change commits, the previous voters are needed too.
            let is_settled = |status: &Status| status.configuration_index <= status.commit_index;
            let members = self.cluster.status(at).filter(is_settled)?.members;
            Some(members.iter().filter(|member| !member.learner && !member.leaving).count())
        };
        nodes >= 3 && (0..nodes).all(|at| voters(at) == Some(nodes))
    }

    /// Replaces the member whose disk was lost if its node asks for that, and checks whether it has rejoined.
    fn replace_if_needed(&mut self) -> Result<(), Violation> {
        let Some(node) = self.without_disk else { return Ok(()) };
        let name = self.cluster.nodes[node].name.clone();
        let url = self.cluster.peer_url(node);
        if self.cluster.runs(node) && self.cluster.status(node).is_some() && self.has_three_voters() {
            // The node is serving: either the cluster had not yet bootstrapped, or the member was replaced.
            self.without_disk = None;
            return Ok(());
        }
        let (why, is_displaced) = match &self.cluster.nodes[node].last_end {
            Some(End::Failed(why)) => (why, false),
            Some(End::GoneForGood(why)) => (why, true),
            Some(End::Stopped | End::Dismissed(_)) | None => return Ok(()),
        };
        if !why.contains("member replace") {
            return Ok(());
        }
        let others: Vec<_> = self.all().into_iter().filter(|other| *other != node).collect();
        let client = self.cluster.client(&others);
        let replaced = async move {
            let change = |change| v1::MemberChange { change: Some(change) };
            let remove = Change::Remove(v1::RemoveMember { member: name.clone() });
            let add = Change::Add(v1::AddMember { name, peer_urls: vec![url], no_auto_promote: false });
            client.member_change(vec![change(remove), change(add)]).await
        };
        let replaced = self.cluster.wait("the member is replaced", replaced)?;
        tracing::info!(?replaced, "replaced");
        if is_displaced {
            // The node had bootstrapped its own cluster before any peer reached it.
            drop(self.cluster.lose_disk(node));
        } else {
            // The node may be about to exit again on a rejection that it received before the replacement.
            self.cluster.kill(node, true);
        }
        self.cluster.nodes[node].last_end = None;
        self.cluster.start(node);
        if !self.cluster.nodes[node].flags.contains_key("initial-cluster") {
            // Without `--initial-cluster`, the node bootstraps its own cluster unless its peers reach it during
            // startup.
            self.cluster.repair();
            self.cluster.run_for(Duration::from_secs(3))?;
        }
        Ok(())
    }

    /// Adds a member.
    fn grow(&mut self, no_auto_promote: bool) -> Result<(), Violation> {
        let known = self.all();
        let node = self.cluster.add_node();
        let name = self.cluster.nodes[node].name.clone();
        let url = self.cluster.peer_url(node);
        // Hide the new node from fault injection, which could start it before its flags are set.
        let new = self.cluster.nodes.pop().expect("the node was just added");
        known.iter().for_each(|at| self.cluster.start(*at));
        let uses_etcd = self.chance.percent(50);
        let is_learner = no_auto_promote || self.chance.percent(50);
        if uses_etcd {
            // As in etcd, the strict reconfiguration check refuses additions until the failed member is dealt with.
            if self.without_disk.is_some() {
                self.recover()?;
            }
            let mistyped = "http://nowhere:2380";
            self.pursue(&known, mistyped, Goal::Added { is_learner })?;
            self.pursue(&known, mistyped, Goal::MovedTo(url.clone()))?;
        } else {
            self.change(
                &known,
                Change::Add(v1::AddMember { name, peer_urls: vec![url.clone()], no_auto_promote }),
            )?;
        }
        self.cluster.nodes.push(new);
        let listed = self.cluster.listed(&self.all());
        let flags = &mut self.cluster.nodes[node].flags;
        flags.insert("auto-rejoin", self.auto_rejoin.to_string());
        flags.insert("initial-cluster", listed);
        flags.insert("initial-cluster-state", "existing".to_owned());
        cut_first_start(self.cluster, node, self.chance);
        self.cluster.start(node);
        if uses_etcd && !no_auto_promote {
            self.pursue(&known, &url, Goal::Promoted)?;
        }
        let pause = Duration::from_millis(self.chance.below(4_000));
        self.cluster.disturb(pause, self.chance)
    }

    /// Adds a member and removes it soon after, at any stage of joining. The node must learn of its removal and exit.
    fn add_and_remove_member(&mut self) -> Result<(), Violation> {
        let no_auto_promote = self.chance.percent(50);
        self.grow(no_auto_promote)?;
        let newest = self.cluster.nodes.len() - 1;
        let others: Vec<_> = (0..newest).collect();
        if self.chance.percent(50) {
            self.change(
                &others,
                Change::Remove(v1::RemoveMember { member: self.cluster.nodes[newest].name.clone() }),
            )?;
        }
        // A member that has not taken its name yet can be found only by its URL.
        self.pursue(&others, &self.cluster.peer_url(newest), Goal::Removed)?;
        self.cluster.repair();
        self.cluster.start(newest);
        self.cluster.until("a removed member exits", |cluster| {
            match &cluster.nodes[newest].last_end {
                Some(End::GoneForGood(_)) => Some(()),
                // The node was removed before it had joined.
                Some(End::Failed(why)) if why.contains("member add") => Some(()),
                Some(End::Failed(_) | End::Stopped | End::Dismissed(_)) | None => None,
            }
        })?;
        self.cluster.kill(newest, true);
        self.cluster.nodes.pop();
        Ok(())
    }

    /// Wipes the disk of a grown cluster's first node, which has no `--initial-cluster`. The node must not bootstrap a
    /// second cluster while its peers are up.
    fn lose_the_first_disk(&mut self) -> Result<(), Violation> {
        self.recover()?;
        if !self.cluster.faults.strikes(Fault::LostDisk, "n1") {
            return Ok(());
        }
        if self.chance.percent(40) {
            return self.bootstrap_second_cluster();
        }
        drop(self.cluster.lose_disk(0));
        self.without_disk = Some(0);
        let away = Duration::from_millis(self.chance.below(5_000));
        self.cluster.run_for(away)?;
        self.cluster.start(0);
        self.cluster.run_for(Duration::from_secs(3))?;
        self.recover()
    }

    /// The wiped first node bootstraps a second cluster while its peers are down, and must exit when they return. No
    /// client writes meanwhile, because those writes would be lost.
    fn bootstrap_second_cluster(&mut self) -> Result<(), Violation> {
        self.ledger = Ledger::with(self.ledger.settle(self.cluster)?.into_keys().collect());
        self.all().into_iter().for_each(|node| self.cluster.kill(node, false));
        drop(self.cluster.lose_disk(0));
        self.without_disk = Some(0);
        self.cluster.start(0);
        self.cluster.run_for(Duration::from_secs(3))?;
        self.recover()?;
        self.ledger.start_writers(self.cluster, WRITERS, self.chance);
        Ok(())
    }

    /// Repairs all faults, and requires every node to become a voter and serve requests.
    fn recover(&mut self) -> Result<(), Violation> {
        self.cluster.recover();
        let until = self.cluster.simulation.now() + RECOVERY;
        while self.without_disk.is_some() || !self.has_three_voters() {
            self.cluster.run_for(Duration::from_millis(200))?;
            self.replace_if_needed()?;
            require!(
                self.cluster.simulation.now() < until,
                "not all nodes became voters; node that lost its disk: {:?}",
                self.without_disk
            );
        }
        // Until the last membership change completes, the previous voters are needed too.
        self.cluster.run_for(Duration::from_secs(1))?;
        self.cluster.calm()
    }
}
