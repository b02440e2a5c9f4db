//! Workload: clients write, read and watch a few keys through all nodes.
//!
//! Every response says as of which revision it is. So all of them together can be judged: what different clients have seen of
//! one revision must be equal, no revision may go back in time, and every write counts once, or never if its client was told
//! so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::client::v1::event::Type;
use lograft::client::{Client, Error, v1};
use lograft_fuzzing::chance::Chance;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, NETWORK};
use crate::play::Summary;
use crate::trace::Trace;
use crate::{Verdict, Violation, locked};

const WRITERS: u64 = 3;
const WATCHERS: u64 = 3;
const KEYS: u64 = 12;
/// How long faults strike.
const FAULTS: Duration = Duration::from_secs(15);
/// By then, everybody must know everything once the faults have ended.
const RECOVERY: Duration = Duration::from_secs(60);
/// Deletions are forgotten so soon that watches start over.
const DELETIONS_AGE_MS: u64 = 2_000;

/// The keys, with their values and the revisions of their last changes.
type Map = BTreeMap<String, (String, u64)>;

/// What all clients have seen.
#[derive(Debug, Default)]
struct Seen {
    /// The keys as of each revision, and who saw them first.
    maps: BTreeMap<u64, (Map, String)>,
    /// When each value was written. Each write has one of its own.
    written: BTreeMap<String, u64>,
    /// The values of writes that certainly were not applied.
    refused: BTreeSet<String>,
    /// Whoever asks now is told of this revision, or of a later one.
    newest: u64,
    acknowledged: u64,
    verdict: Verdict,
    has_ended: bool,
}

type Shared = Arc<Mutex<Seen>>;

impl Seen {
    /// A client has seen a key with this value, which was written at this revision.
    fn see(&mut self, key: &str, value: &str, revision: u64, who: &str) {
        // A transaction writes one value to several keys.
        let value = format!("{value} in {key}");
        let first = *self.written.entry(value.clone()).or_insert(revision);
        if first != revision {
            self.verdict
                .violate(format!("{who}: {value} was written at revision {first}, and again at {revision}"));
        }
        if self.refused.contains(&value) {
            self.verdict.violate(format!(
                "{who}: {value} was called not applied, and is there at revision {revision}"
            ));
        }
    }

    /// A client has a whole copy as of this revision.
    fn see_all(&mut self, revision: u64, map: &Map, who: &str) {
        for (key, (value, revision)) in map {
            self.see(key, value, *revision, who);
        }
        let (first, whose) = self.maps.entry(revision).or_insert_with(|| (map.clone(), who.to_owned()));
        if first != map {
            let what = format!("as of revision {revision}, {whose} has {first:?}, and {who} has {map:?}");
            self.verdict.violate(what);
        }
    }

    /// A response that reflects everything before its request, when `newest` was known.
    fn respond(&mut self, newest: u64, header: Option<v1::Header>, who: &str) -> u64 {
        let revision = header.map_or(0, |header| header.revision);
        if revision < newest {
            self.verdict.violate(format!(
                "{who}: an answer is as of revision {revision}, and {newest} was known before"
            ));
        }
        self.newest = self.newest.max(revision);
        revision
    }

    /// The write of a value to these keys has ended.
    fn end_write(
        &mut self,
        newest: u64,
        value: &str,
        keys: &[String],
        result: Result<Option<v1::Header>, Error>,
    ) {
        match result {
            Ok(header) => {
                self.acknowledged += 1;
                let revision = self.respond(newest + 1, header, value);
                for key in keys {
                    self.see(key, value, revision, "its writer");
                }
            }
            Err(Error::UnknownOutcome(_)) => {}
            Err(_) => {
                for value in keys.iter().map(|key| format!("{value} in {key}")) {
                    if let Some(revision) = self.written.get(&value).copied() {
                        self.verdict.violate(format!(
                            "{value} is called not applied, and was seen at revision {revision}"
                        ));
                    }
                    self.refused.insert(value);
                }
            }
        }
    }
}

fn map_of(kvs: Vec<v1::KeyValue>) -> Map {
    kvs.into_iter().map(|kv| (kv.key, (kv.value, kv.mod_revision))).collect()
}

async fn write(client: Client, name: String, seen: Shared, mut chance: Chance) {
    let mut known: BTreeMap<String, u64> = BTreeMap::new();
    for count in 0_u64.. {
        if locked(&seen).has_ended {
            return;
        }
        let newest = locked(&seen).newest;
        let key = format!("k/{:02}", chance.below(KEYS));
        let value = format!("{name}.{count}");
        match chance.below(10) {
            0..5 => {
                let is_conditional = chance.percent(40);
                let if_mod_revision = is_conditional.then(|| known.get(&key).copied().unwrap_or(0));
                let set = v1::SetRequest {
                    key: key.clone(),
                    value: value.clone(),
                    if_mod_revision,
                    ..Default::default()
                };
                let result = client.set(set).await.map(|response| response.header);
                match &result {
                    Ok(header) => drop(known.insert(key.clone(), header.map_or(0, |header| header.revision))),
                    Err(Error::ConditionFailed { found, .. }) => drop(known.insert(key.clone(), *found)),
                    Err(_) => {}
                }
                locked(&seen).end_write(newest, &value, &[key], result);
            }
            5..7 => {
                let keys = [key, format!("k/{:02}", KEYS + chance.below(3))];
                let set = |key: &String| {
                    let set = v1::SetRequest { key: key.clone(), value: value.clone(), ..Default::default() };
                    v1::Op { op: Some(v1::op::Op::Set(set)) }
                };
                let txn = v1::TxnRequest { success: keys.iter().map(set).collect(), ..Default::default() };
                let result = client.txn(txn).await.map(|response| response.header);
                locked(&seen).end_write(newest, &value, &keys, result);
            }
            7 => {
                let delete = v1::DeleteRequest { key, ..Default::default() };
                if let Ok(response) = client.delete(delete).await {
                    locked(&seen).respond(newest, response.header, &name);
                }
            }
            _ => {
                let serializable = chance.percent(30);
                let list = v1::ListRequest { prefix: "k/".to_owned(), serializable, ..Default::default() };
                if let Ok(response) = client.list(list).await {
                    let mut seen = locked(&seen);
                    let revision = if serializable {
                        response.header.map_or(0, |header| header.revision)
                    } else {
                        seen.respond(newest, response.header, &name)
                    };
                    seen.see_all(revision, &map_of(response.kvs), &name);
                }
            }
        }
        sleep(Duration::from_millis(chance.below(50))).await;
    }
}

/// Keeps a copy, and goes on at another node now and then. Ends once it has everything up to `until`.
async fn watch(clients: Vec<Client>, name: String, seen: Shared, mut chance: Chance) {
    let mut copy = Map::new();
    let mut request = v1::WatchRequest { prefix: "k/".to_owned(), initial: true, ..Default::default() };
    loop {
        let client = clients[chance.index(clients.len())].clone();
        let mut watch = client.watch(request.clone()).with_silence(Duration::from_secs(3));
        for _ in 0..chance.between(1, 40) {
            let response = match timeout(Duration::from_secs(2), watch.next()).await {
                Ok(Ok(response)) => response,
                Ok(Err(_)) | Err(_) => break,
            };
            if response.restart {
                copy.clear();
            }
            for event in response.events {
                let is_set = event.r#type() == Type::Set;
                let Some(kv) = event.kv else { continue };
                if is_set {
                    locked(&seen).see(&kv.key, &kv.value, kv.mod_revision, &name);
                    copy.insert(kv.key, (kv.value, kv.mod_revision));
                } else {
                    copy.remove(&kv.key);
                }
            }
            if response.complete_revision > 0 {
                let mut seen = locked(&seen);
                seen.see_all(response.complete_revision, &copy, &name);
                if seen.has_ended && response.complete_revision >= seen.newest {
                    return;
                }
            }
            request = v1::WatchRequest {
                prefix: "k/".to_owned(),
                position: response.position,
                ..Default::default()
            };
        }
        // Now and then somebody is away for so long that deletions are forgotten.
        let away_ms = if chance.percent(20) { 3 * DELETIONS_AGE_MS } else { 200 };
        sleep(Duration::from_millis(chance.below(away_ms))).await;
    }
}

/// Plays a seed.
///
/// # Errors
/// What must never happen, happened.
pub fn run(seed: u64, trace: Trace) -> Result<Summary, Violation> {
    let mut chance = Chance::new(seed, 6);
    let mut cluster = Cluster::new(seed, trace, NETWORK);
    cluster.adjust = |config| config.limits.deletions_age_ms = DELETIONS_AGE_MS;
    let mut nodes = cluster.found(3);
    let seen = Seen { verdict: cluster.verdict.clone(), ..Seen::default() };
    let seen = Arc::new(Mutex::new(seen));
    let clients = cluster.clients;
    let mut watchers = Vec::new();
    for number in 0..WRITERS + WATCHERS {
        chance.shuffle(&mut nodes);
        let own = Chance::new(chance.seed(), number);
        if number < WRITERS {
            let writing = write(cluster.client(&nodes), format!("w{number}"), Arc::clone(&seen), own);
            drop(cluster.simulation.spawn(clients, writing));
        } else {
            let each = nodes.iter().map(|node| cluster.client(&[*node])).collect();
            let watching = watch(each, format!("watcher {number}"), Arc::clone(&seen), own);
            watchers.push(cluster.simulation.spawn(clients, watching));
        }
    }
    let mut faults = 0;
    while cluster.simulation.now() < FAULTS {
        let pause = Duration::from_millis(chance.below(1_500));
        cluster.run_for(pause)?;
        cluster.strike(&mut chance);
        faults += 1;
    }
    cluster.recover();
    // Writes that are under way may still be applied.
    cluster.run_for(Duration::from_secs(10))?;
    locked(&seen).has_ended = true;
    let last = cluster.client(&nodes);
    let end = async move {
        // A change that everybody has to be told.
        for attempt in 0.. {
            let set = v1::SetRequest {
                key: "k/last".to_owned(),
                value: format!("{attempt}"),
                ..Default::default()
            };
            if let Ok(response) = last.set(set).await {
                return response.header.map_or(0, |header| header.revision);
            }
        }
        0
    };
    let newest = cluster.wait("the cluster serves again", RECOVERY, end)?;
    locked(&seen).newest = newest;
    let until = cluster.simulation.now() + RECOVERY;
    while !watchers.is_empty() {
        cluster.run_for(Duration::from_millis(100))?;
        watchers.retain(|watcher| watcher.take().is_none());
        if cluster.simulation.now() > until {
            return Err(Violation(format!("{} watchers were not told everything", watchers.len())));
        }
    }
    let acknowledged = locked(&seen).acknowledged;
    Ok(cluster.summary(acknowledged, faults))
}
