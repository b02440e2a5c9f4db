//! Clients that write a sequence of unique keys, and the check that no acknowledged write is lost, nor its history.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_client::{Error, RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;

use crate::cluster::Cluster;
use crate::{Map, Verdict, Violation, get_request, locked, read_all, require, set_request, sleep_ms};

/// The acknowledged writes of a cluster since its bootstrap or restore. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger(Arc<Mutex<Promises>>);

#[derive(Debug, Default)]
struct Promises {
    /// The keys whose writes were acknowledged. Each has its name as its value.
    keys: BTreeSet<String>,
    /// The key and revision of each acknowledged write to a register.
    overwrites: Vec<(String, u64)>,
    /// The ids of the clusters that have acknowledged a write.
    clusters: BTreeSet<u64>,
    has_ended: bool,
}

impl Ledger {
    /// Creates the ledger of a cluster that starts with `keys`.
    pub(crate) fn with(keys: BTreeSet<String>) -> Self {
        Self(Arc::new(Mutex::new(Promises { keys, ..Promises::default() })))
    }

    pub(crate) fn acknowledged(&self) -> BTreeSet<String> {
        locked(&self.0).keys.clone()
    }

    pub(crate) fn start_writers(&self, cluster: &mut Cluster, count: u64, chance: &mut Chance) {
        for _ in 0..count {
            let mut nodes = cluster.all();
            chance.shuffle(&mut nodes);
            self.start_writer(cluster, &nodes, chance);
        }
    }

    pub(crate) fn start_writer(&self, cluster: &mut Cluster, through: &[usize], chance: &mut Chance) {
        let client = cluster.client(through);
        cluster.spawn(self.clone().write(client, cluster.verdict.clone(), Chance::new(chance.seed(), 0)));
    }

    /// Stops each writer after its current request.
    pub(crate) fn stop_writers(&self) {
        locked(&self.0).has_ended = true;
    }

    /// Writes unique keys in a loop, and reads back a register that only this client writes.
    async fn write(self, client: RawClient, verdict: Verdict, mut chance: Chance) {
        let name = format!("{:08x}", chance.seed() >> 32);
        let register = format!("register/{name}");
        let mut newest = 0;
        for count in 1_u64.. {
            if locked(&self.0).has_ended {
                return;
            }
            let key = if count % 4 == 0 { register.clone() } else { format!("log/{name}/{count:06}") };
            if let Ok(response) = client.set(set_request(&key, &key)).await {
                let header = response.header.unwrap_or_default();
                let mut promises = locked(&self.0);
                promises.clusters.insert(header.cluster_id);
                if key == register {
                    newest = header.revision;
                    promises.overwrites.push((key, newest));
                } else {
                    promises.keys.insert(key);
                }
            }
            if chance.percent(20)
                && let Ok(response) = client.get(get_request(&register)).await
            {
                let found = response.kv.map_or(0, |kv| kv.mod_revision);
                if found < newest && !locked(&self.0).has_ended {
                    verdict.violate(format!("{register} was written at revision {newest}, and a later read returned revision {found}"));
                }
            }
            sleep_ms(chance.below(100)).await;
        }
    }

    /// Stops the writers and checks that every node serves all acknowledged writes. Returns the last node's keys.
    pub(crate) fn settle(&self, cluster: &mut Cluster) -> Result<Map, Violation> {
        self.stop_writers();
        cluster.run_for(Duration::from_millis(500))?;
        let mut before = Map::new();
        for node in cluster.all() {
            let name = cluster.nodes[node].name.clone();
            let acknowledged = self.acknowledged();
            let found = cluster.wait(&format!("{name} serves"), read_all(cluster.client(&[node]), "log/"))?;
            // An unanswered write may still be applied later, but no key may disappear.
            let lost = acknowledged
                .iter()
                .chain(before.keys())
                .find(|key| found.get(*key).is_none_or(|kv| kv.value != **key || kv.version != 1));
            require!(
                lost.is_none(),
                "{lost:?} was acknowledged or read, but {name} has {:?}",
                lost.and_then(|key| found.get(key))
            );
            before = found;
            let overwrites = locked(&self.0).overwrites.clone();
            cluster.wait(
                &format!("{name} serves its history"),
                check_history(cluster.client(&[node]), overwrites),
            )??;
        }
        let clusters = &locked(&self.0).clusters;
        require!(clusters.len() <= 1, "two clusters have acknowledged writes: {clusters:?}");
        Ok(before)
    }
}

/// Checks that a sample of the writes to registers can be read at their revisions.
async fn check_history(client: RawClient, overwrites: Vec<(String, u64)>) -> Result<(), Violation> {
    for (key, revision) in overwrites.iter().step_by(overwrites.len() / 5 + 1) {
        let found = get_at(&client, key, *revision).await.map(|kv| kv.map(|kv| kv.mod_revision));
        require!(
            matches!(found, Ok(Some(at)) if at == *revision),
            "{key} at its revision {revision} is {found:?}"
        );
    }
    Ok(())
}

/// Reads a key as of a revision. Retries transient errors.
pub(super) async fn get_at(
    client: &RawClient,
    key: &str,
    revision: u64,
) -> Result<Option<v1::KeyValue>, Error> {
    loop {
        match client.get(v1::GetRequest { revision, ..get_request(key) }).await {
            Err(error) if error.is_transient() => sleep_ms(100).await,
            result => return result.map(|response| response.kv),
        }
    }
}
