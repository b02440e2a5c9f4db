//! Workload: instances register with a check, and gateways mirror them. Instances are replaced, drain and crash, an
//! older backup is restored, and all clients are cut off from a healthy cluster.
//!
//! Invariants:
//! - A mirror always equals the keys at one revision.
//! - A successor takes its key over once its check passes, without a deletion. The displaced instance does not take it
//!   back after a pause, a failed check or a restore, and a draining one does not take even a free key.
//! - Through a cut or a restore, no mirror loses the key of an instance that runs.
//! - A mirror drops a dead instance within its TTL and the mirror's grace.
//! - After each event, every key has one holder, and every mirror is current.
//!
//! The events do not overlap, so that each has exact expectations. Under random faults a lease may expire, and then only
//! the first and the last invariant apply.

mod gateway;
mod instance;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_client::{Client, Entry, Mirror};
use lograft_fuzz_helpers::chance::Chance;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::lifecycle::restore::{BACKUP, restore_on, take_backup};
use crate::{Violation, locked, require, retry};
use gateway::Shared;
use instance::Instance;

const PREFIX: &str = "services/";
const KEYS: [&str; 3] = ["services/a", "services/b", "services/c"];
const GATEWAYS: usize = 2;
/// How long a mirror may keep a key that is gone.
const GRACE: Duration = Duration::from_secs(5);
/// The time that a client may need to reconnect, or to react to a change.
const REACTION: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Event {
    Deploy,
    Crash,
    CutOff,
    Restore,
    RandomFaults,
}

struct Deployments<'a> {
    cluster: &'a mut Cluster,
    chance: Chance,
    ttl: Duration,
    /// The running instances of each key. Between events, the first one holds the key, and the others stand by.
    instances: [Vec<Instance>; KEYS.len()],
    mirrors: Vec<Mirror>,
    shared: Arc<Mutex<Shared>>,
}

impl Deployments<'_> {
    fn client(&mut self) -> Client {
        let mut nodes = self.cluster.all();
        self.chance.shuffle(&mut nodes);
        self.cluster.client(&nodes).into()
    }

    /// From now on, every mirror must show one of the first `count` instances of the key.
    fn expect_first(&self, slot: usize, count: usize) {
        let names = self.instances[slot].iter().take(count).map(|instance| instance.name.clone());
        locked(&self.shared).expected.insert(KEYS[slot], names.collect());
    }

    /// From now on, the key may be missing or have any value.
    fn expect_nothing(&self, slot: usize) {
        locked(&self.shared).expected.remove(KEYS[slot]);
    }

    fn stored(&mut self) -> Result<Vec<Entry>, Violation> {
        let client = self.client();
        self.cluster
            .wait("the keys are listed", async move { retry(|| client.list(PREFIX).into_future()).await })
    }

    fn create_revision(&mut self, slot: usize) -> Result<Option<u64>, Violation> {
        Ok(find(&self.stored()?, slot).map(Entry::create_revision))
    }

    /// Whether the instances and the mirrors agree with the `stored` keys.
    fn is_settled(&self, stored: &[Entry]) -> bool {
        let has_one_holder = |(slot, instances): (usize, &Vec<Instance>)| {
            let Some(entry) = find(stored, slot) else { return instances.is_empty() };
            instances.iter().any(|instance| instance.owns(entry))
                && instances.iter().all(|instance| instance.is_listed() == instance.owns(entry))
        };
        let is_current = |mirror: &Mirror| mirror.stale().is_none() && mirror.snapshot().iter().eq(stored);
        self.instances.iter().enumerate().all(has_one_holder) && self.mirrors.iter().all(is_current)
    }

    /// Waits until everything has converged, and expects each key to stay with its holder.
    fn settle(&mut self) -> Result<(), Violation> {
        let deadline = self.cluster.simulation.now() + crate::RECOVERY;
        loop {
            let stored = self.stored()?;
            if self.is_settled(&stored) {
                break;
            }
            require!(self.cluster.simulation.now() < deadline, "the clients do not converge on {stored:?}");
            self.cluster.run_for(Duration::from_millis(300))?;
        }

        for slot in 0..KEYS.len() {
            self.instances[slot].sort_by_key(|instance| !instance.is_listed());
            if !self.instances[slot].is_empty() {
                self.expect_first(slot, 1);
            }
        }
        Ok(())
    }

    /// Starts an instance, and waits until it holds the key.
    fn start_instance(&mut self, slot: usize) -> Result<(), Violation> {
        let client = self.client();
        let instance = Instance::start(self.cluster, client, KEYS[slot], self.ttl)?;
        self.cluster.run_for(Duration::from_millis(self.chance.below(1_500)))?;

        instance.set_healthy(true);
        self.instances[slot].insert(0, instance);
        if self.instances[slot].len() > 1 {
            self.expect_first(slot, 2);
        }
        self.cluster
            .until("a new instance is listed", |_| self.instances[slot][0].is_listed().then_some(()))?;
        self.settle()
    }

    /// Replaces the holder of a key. The displaced instance then pauses, fails its check, or drains.
    fn deploy(&mut self, slot: usize) -> Result<(), Violation> {
        let created = self.create_revision(slot)?;
        let displaced = self.instances[slot][0].name.clone();
        self.start_instance(slot)?;
        require!(self.instances[slot][0].name != displaced, "{displaced} has kept its key from a successor");

        let displaced = &self.instances[slot][1];
        match self.chance.below(3) {
            0 => {
                let pause = self.ttl + Duration::from_millis(self.chance.below(2_000));
                if self.cluster.faults.strikes(Fault::Pause, &displaced.name) {
                    self.cluster.simulation.pause(displaced.machine, pause);
                    self.cluster.run_for(pause)?;
                }
            }
            1 => {
                displaced.set_healthy(false);
                self.cluster.run_for(instance::TIME_TO_FAIL)?;
                displaced.set_healthy(true);
            }
            _ => self.instances[slot].remove(1).drain(self.cluster),
        }
        self.cluster.run_for(REACTION)?;

        require!(self.create_revision(slot)? == created, "{} was deleted during a deployment", KEYS[slot]);
        self.settle()
    }

    /// Kills the holder of a key. Those that stand by may begin to drain just before.
    fn crash(&mut self, slot: usize) {
        self.expect_nothing(slot);
        if self.chance.percent(50) {
            for instance in self.instances[slot].split_off(1) {
                instance.drain(self.cluster);
            }
        }
        self.instances[slot].remove(0).kill(self.cluster, self.chance.percent(50));
    }

    /// Checks that the mirrors drop the dead instances in time, and replaces those. The cluster must be reachable.
    fn outlive_the_dead(&mut self) -> Result<(), Violation> {
        self.cluster.run_for(self.ttl + GRACE + REACTION)?;
        for snapshot in self.mirrors.iter().map(Mirror::snapshot) {
            for entry in snapshot.iter() {
                let runs = self.instances.iter().flatten().any(|instance| instance.owns(entry));
                require!(runs, "a mirror still shows an instance that is dead or drains: {entry:?}");
            }
        }

        self.settle()?;
        for slot in 0..KEYS.len() {
            if self.instances[slot].is_empty() {
                self.start_instance(slot)?;
            }
        }
        Ok(())
    }

    /// Cuts all instances and gateways off until their leases have expired. The holder of `victim` crashes meanwhile.
    fn cut_off(&mut self, victim: Option<usize>) -> Result<(), Violation> {
        if !self.cluster.faults.strikes(Fault::ClientCut, "all clients") {
            return Ok(());
        }
        // The keys become free, so those that stand by may win them.
        for slot in 0..KEYS.len() {
            self.expect_first(slot, usize::MAX);
        }
        for &client in &self.cluster.client_machines {
            for node in &self.cluster.nodes {
                self.cluster.simulation.cut(client, node.machine);
                self.cluster.simulation.cut(node.machine, client);
            }
        }
        if let Some(slot) = victim {
            self.crash(slot);
        }

        let extra = Duration::from_millis(self.chance.between(1_000, 10_000));
        self.cluster.run_for(self.ttl + extra)?;
        self.cluster.repair();
        self.outlive_the_dead()
    }

    fn back_up(&mut self) -> Result<(), Violation> {
        let source = self.cluster.client(&self.cluster.all());
        let (backup, _) =
            self.cluster.wait("a backup is taken", async move { retry(|| take_backup(&source)).await })?;
        self.cluster.simulation.disk(Path::new(BACKUP)).put(Path::new(BACKUP), backup);
        Ok(())
    }

    /// Replaces the cluster by one from the backup. The holder of `victim` crashes meanwhile.
    fn restore(&mut self, victim: Option<usize>) -> Result<(), Violation> {
        if !self.cluster.faults.strikes(Fault::LostDisk, "all nodes") {
            return Ok(());
        }
        let nodes = self.cluster.all();
        for &node in &nodes {
            self.cluster.lose_disk(node);
        }
        if let Some(slot) = victim {
            self.crash(slot);
        }
        self.cluster.run_for(Duration::from_millis(self.chance.pick(&[0, 2_000, 12_000])))?;

        for node in nodes {
            restore_on(self.cluster, node, &mut self.chance)?;
        }
        self.cluster.calm()?;
        self.outlive_the_dead()
    }

    fn inject_random_faults(&mut self) -> Result<(), Violation> {
        for slot in 0..KEYS.len() {
            self.expect_nothing(slot);
        }
        self.cluster.disturb(Duration::from_secs(5), &mut self.chance)?;
        self.cluster.calm()?;
        // A lease that has missed its renewals may still expire.
        self.cluster.run_for(self.ttl)?;
        self.settle()
    }

    fn play(&mut self, event: Event) -> Result<(), Violation> {
        let slot = self.chance.index(KEYS.len());
        let victim = self.chance.percent(40).then_some(self.chance.index(KEYS.len()));
        tracing::info!(?event, slot, ?victim, "the next event");
        match event {
            Event::Deploy => self.deploy(slot),
            Event::Crash => {
                self.crash(slot);
                self.outlive_the_dead()
            }
            Event::CutOff => self.cut_off(victim),
            Event::Restore => {
                // So the backup has at least one outdated instance.
                self.deploy(slot)?;
                self.restore(victim)
            }
            Event::RandomFaults => self.inject_random_faults(),
        }
    }
}

fn find(entries: &[Entry], slot: usize) -> Option<&Entry> {
    entries.iter().find(|entry| entry.key() == KEYS[slot].as_bytes())
}

/// Runs the workload for one seed. Returns the number of mirror states that were compared with the cluster's.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    // With a small history, the mirrors also receive diffs.
    cluster.history_limit_bytes = chance.pick(&[Some(512), None, None]);
    cluster.bootstrap(3);
    cluster.calm()?;
    let mut deployments = Deployments {
        cluster,
        chance: Chance::new(chance.seed(), 0),
        ttl: Duration::from_secs(chance.pick(&[3, 5, 10])),
        instances: Default::default(),
        mirrors: Vec::new(),
        shared: Arc::default(),
    };
    for _ in 0..GATEWAYS {
        let client = deployments.client();
        let mirror = gateway::start(deployments.cluster, client, &deployments.shared)?;
        deployments.mirrors.push(mirror);
    }
    for slot in 0..KEYS.len() {
        deployments.start_instance(slot)?;
    }
    deployments.back_up()?;

    let mut events = [Event::Deploy, Event::Crash, Event::CutOff, Event::Restore, Event::RandomFaults];
    chance.shuffle(&mut events);
    for event in events {
        // With a generator for each event, a skipped fault does not change the later choices.
        deployments.chance = Chance::new(chance.seed(), 0);
        deployments.play(event)?;
    }
    Ok(locked(&deployments.shared).verified)
}
