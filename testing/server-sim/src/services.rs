//! Workload: services register themselves, mirror each other, and wait for one lock, without any retry of their own.
//! Outages and pauses last longer than every timeout, and an operator deletes their keys.
//!
//! Invariants: no wait and no update fails, and a mirror shows its service's own write. In a long outage, every mirror
//! and registration says that it is stale. Once the faults stop, every waiter gets its turn, every mirror is current,
//! and every registration has its key. After the services have closed their clients, no lease is left.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::try_join;
use lograft_client::{Client, Entry, Error, Mirror, Registration, v1};
use lograft_fuzz_helpers::chance::Chance;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::simulation::MachineId;
use crate::{Verdict, Violation, locked, require, retry, sleep_ms};

const SERVICES: usize = 3;
const PREFIX: &str = "services/";
/// All services register this key too.
const CONTESTED: &str = "services/primary";
const LOCK: &str = "scheduler";
/// The number of faults and deletions.
const ROUNDS: usize = 16;
/// In an outage of this length, a mirror notices that it is not current.
const LONG_OUTAGE: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
struct Shared {
    services: BTreeMap<usize, Running>,
    /// Whether the services leave their values as they are.
    is_settling: bool,
    is_closing: bool,
}

#[derive(Debug)]
struct Running {
    mirror: Mirror,
    own: Arc<Registration>,
    contested: Registration,
    /// The value of the last update.
    value: String,
    turns: u64,
}

struct Service {
    number: usize,
    client: Client,
    ttl: Duration,
    shared: Arc<Mutex<Shared>>,
    verdict: Verdict,
}

fn key_of(number: usize) -> String {
    format!("{PREFIX}{number}")
}

impl Service {
    async fn run(self) {
        let closing = async {
            while !locked(&self.shared).is_closing {
                sleep_ms(100).await;
            }
        };
        let result = tokio::select! {
            result = self.serve() => result,
            () = closing => self.client.close().await,
        };
        if let Err(error) = result {
            self.verdict.violate(format!("service {} has failed: {error}", self.number));
        }
        locked(&self.shared).services.remove(&self.number);
    }

    async fn serve(&self) -> Result<(), Error> {
        let mirror = self.client.mirror(PREFIX).await?;
        let own = Arc::new(self.client.register(key_of(self.number), "0").ttl(self.ttl).await?);
        let contested = self.client.register(CONTESTED, self.number.to_string()).ttl(self.ttl).await?;
        let running = Running {
            mirror: mirror.clone(),
            own: Arc::clone(&own),
            contested,
            value: "0".to_owned(),
            turns: 0,
        };
        locked(&self.shared).services.insert(self.number, running);
        try_join(self.take_turns(), self.update(&own, &mirror)).await.map(drop)
    }

    async fn take_turns(&self) -> Result<(), Error> {
        loop {
            let _lock = self.client.lock(LOCK).ttl(self.ttl).await?;
            self.record(|running| running.turns += 1);
            sleep_ms(1_000).await;
        }
    }

    async fn update(&self, own: &Registration, mirror: &Mirror) -> Result<(), Error> {
        let mut count = 0;
        while !locked(&self.shared).is_settling {
            count += 1;
            let value = count.to_string();
            self.record(|running| running.value.clone_from(&value));
            if let Some(revision) = own.update(&value).await? {
                let snapshot = mirror.wait_for(revision).await?;
                // The key may have been deleted since.
                if snapshot.get(key_of(self.number)).is_some_and(|entry| entry.value() != value.as_bytes()) {
                    self.verdict
                        .violate(format!("service {} wrote {value}, but read {snapshot:?}", self.number));
                }
            }
            tokio::time::sleep(2 * self.ttl).await;
        }
        Ok(())
    }

    fn record(&self, change: impl FnOnce(&mut Running)) {
        change(locked(&self.shared).services.get_mut(&self.number).expect("the service runs"));
    }
}

impl Shared {
    /// Whether every registration has its key among those `stored`, and every mirror shows just these.
    fn is_current(&self, stored: &[Entry]) -> bool {
        let has = |key: &str, value: &str| {
            stored.iter().any(|entry| entry.key() == key.as_bytes() && entry.value() == value.as_bytes())
        };
        let is_current = |(number, service): (&usize, &Running)| {
            let is_primary = has(CONTESTED, &number.to_string());
            has(&key_of(*number), &service.value)
                && service.own.stale().is_none()
                && service.contested.stale().is_none() == is_primary
                && service.mirror.stale().is_none()
                && service.mirror.snapshot().iter().eq(stored)
        };
        stored.len() == SERVICES + 1 && self.services.iter().all(is_current)
    }
}

/// Freezes a majority of the nodes, or all. Checks that the services notice it.
fn long_outage(cluster: &mut Cluster, shared: &Mutex<Shared>, chance: &mut Chance) -> Result<(), Violation> {
    let frozen = chance.pick(&[2, 3]);
    if !cluster.faults.strikes(Fault::Pause, "a majority") {
        return Ok(());
    }
    cluster.calm()?;
    for node in 0..frozen {
        cluster.simulation.pause(cluster.nodes[node].machine, 2 * LONG_OUTAGE);
    }
    cluster.run_for(LONG_OUTAGE)?;
    for (number, service) in &locked(shared).services {
        require!(service.mirror.stale().is_some(), "mirror {number} is current without a quorum");
        require!(service.own.stale().is_some(), "registration {number} is current without a quorum");
    }
    cluster.simulation.wake_all();
    Ok(())
}

/// Injects a fault, pauses a service, or deletes keys.
fn disturb(cluster: &mut Cluster, machines: &[MachineId], chance: &mut Chance) {
    if chance.percent(60) {
        cluster.strike(chance);
    } else if chance.percent(50) {
        let operator = Client::from(cluster.client(&cluster.all()));
        let prefix = chance.pick(&[PREFIX, LOCK]);
        cluster.spawn(async move { operator.delete_prefix(prefix).await });
    } else {
        let machine = chance.pick(machines);
        let pause = Duration::from_millis(chance.below(12_000));
        if cluster.faults.strikes(Fault::Pause, "a service") {
            cluster.simulation.pause(machine, pause);
        }
    }
}

/// Runs the workload for one seed. Returns the number of turns.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    // With a small history, the mirrors also receive diffs.
    cluster.history_limit_bytes = chance.pick(&[Some(512), None]);
    let mut nodes = cluster.bootstrap(3);
    cluster.calm()?;
    let shared = Arc::new(Mutex::new(Shared::default()));
    let mut machines = Vec::new();
    for number in 0..SERVICES {
        chance.shuffle(&mut nodes);
        let service = Service {
            number,
            client: cluster.client(&nodes).into(),
            ttl: Duration::from_millis(chance.between(2_000, 6_000)),
            shared: Arc::clone(&shared),
            verdict: cluster.verdict.clone(),
        };
        machines.push(cluster.spawn_on_own_machine(service.run()));
    }
    cluster.until("the services start", |_| (locked(&shared).services.len() == SERVICES).then_some(()))?;

    let outage_round = chance.index(ROUNDS);
    for round in 0..ROUNDS {
        cluster.run_for(Duration::from_millis(chance.below(2_000)))?;
        if round == outage_round {
            long_outage(cluster, &shared, chance)?;
        } else {
            disturb(cluster, &machines, chance);
        }
    }
    locked(&shared).is_settling = true;
    cluster.calm()?;

    let turns = || locked(&shared).services.values().map(|service| service.turns).collect::<Vec<_>>();
    let before = turns();
    let all_have_led =
        |_: &Cluster| turns().iter().zip(&before).all(|(now, before)| now > before).then_some(());
    cluster.until("every waiter gets its turn", all_have_led)?;

    let client = Client::from(cluster.client(&nodes));
    let services = Arc::clone(&shared);
    cluster.wait("every mirror and registration is current", async move {
        loop {
            let stored = retry(|| client.list(PREFIX).into_future()).await;
            if locked(&services).is_current(&stored) {
                return;
            }
            sleep_ms(200).await;
        }
    })?;

    let total_turns = turns().iter().sum();
    locked(&shared).is_closing = true;
    cluster.until("the services close", |_| locked(&shared).services.is_empty().then_some(()))?;
    let client = cluster.client(&nodes);
    cluster.wait("no lease is left", async move {
        let left = retry(|| client.list(v1::ListRequest::default())).await.kvs;
        require!(left.is_empty(), "closed clients have left keys: {left:?}");
        // A grant whose response was lost has no keys, and expires.
        while !retry(|| client.leases(v1::LeaseListRequest::default())).await.leases.is_empty() {
            sleep_ms(200).await;
        }
        Ok(total_turns)
    })?
}
