//! Workload: clusters are founded, grow from one node, lose disks and power, and are restored from a backup.
//!
//! Operators do what the documentation says: a node that has lost its disk is started with the flags that it always had, and
//! replaced once it says that this is needed. No more disks are lost than a cluster may lose. Then no acknowledged write may
//! be gone, and a restored cluster has what its backup had.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::client::v1::member_change::Change;
use lograft::client::{Client, v1};
use lograft_fuzzing::chance::Chance;
use tokio::time::sleep;

use crate::cluster::{Cluster, End, NETWORK};
use crate::play::Summary;
use crate::simulation::MachineId;
use crate::trace::Trace;
use crate::{Verdict, Violation, locked};

/// How many clients write.
const WRITERS: u64 = 3;
/// By then, all nodes must serve again once the faults have ended.
const RECOVERY: Duration = Duration::from_secs(60);

/// What clients know.
#[derive(Debug, Default)]
struct Ledger {
    /// The keys whose writes were acknowledged, with their values.
    acknowledged: BTreeMap<String, String>,
    /// The clusters that have acknowledged something.
    clusters: BTreeMap<u64, u64>,
    has_ended: bool,
}

type Shared = Arc<Mutex<Ledger>>;

/// Writes one key after another, and reads back a register that only this client writes.
async fn write(client: Client, number: u64, ledger: Shared, verdict: Verdict, mut chance: Chance) {
    let register = format!("register/{number}");
    let mut newest = 0;
    for count in 1_u64.. {
        if locked(&ledger).has_ended {
            return;
        }
        let value = count.to_string();
        let key = if count % 4 == 0 { register.clone() } else { format!("log/{number}/{count:06}") };
        let set = v1::SetRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        if let Ok(response) = client.set(set).await {
            let mut ledger = locked(&ledger);
            let cluster = response.header.map_or(0, |header| header.cluster_id);
            *ledger.clusters.entry(cluster).or_default() += 1;
            if key == register {
                newest = count;
            } else {
                ledger.acknowledged.insert(key, value);
            }
        }
        if chance.percent(20) {
            let get = v1::GetRequest { key: register.clone(), ..Default::default() };
            if let Ok(response) = client.get(get).await {
                let found = response.kv.and_then(|kv| kv.value.parse().ok()).unwrap_or(0);
                if found < newest {
                    verdict.violate(format!("{register} was {newest}, and a later read returned {found}"));
                }
            }
        }
        sleep(Duration::from_millis(chance.below(60))).await;
    }
}

/// All keys below `log/`, as one node returns them.
async fn read_all(client: Client) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut start_after = String::new();
    loop {
        let list = v1::ListRequest {
            prefix: "log/".to_owned(),
            start_after: start_after.clone(),
            ..Default::default()
        };
        match client.list(list).await {
            Ok(page) => {
                all.extend(page.kvs.into_iter().map(|kv| (kv.key, kv.value)));
                if !page.more {
                    return all;
                }
                start_after = all.keys().next_back().cloned().unwrap_or_default();
            }
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

/// The file that `lograft backup` would write.
async fn take_backup(client: Client) -> Vec<u8> {
    loop {
        let mut file = Vec::new();
        if let Ok(mut chunks) = client.backup(false).await {
            while let Ok(Some(chunk)) = chunks.next().await {
                file.extend_from_slice(&chunk.data);
                if file.len() as u64 == chunk.size_bytes {
                    return file;
                }
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// A run.
struct Life {
    cluster: Cluster,
    chance: Chance,
    ledger: Shared,
    /// The node whose disk was lost, until the new one has its vote.
    without_disk: Option<usize>,
    faults: u64,
}

/// Plays a seed.
///
/// # Errors
/// What must never happen, happened.
pub fn run(seed: u64, trace: Trace) -> Result<Summary, Violation> {
    let mut chance = Chance::new(seed, 5);
    let founders = chance.pick(&[1, 3, 3, 3, 5]);
    let mut cluster = Cluster::new(seed, trace, NETWORK);
    let nodes: Vec<usize> = (0..founders).map(|_| cluster.add_node()).collect();
    if founders > 1 {
        cluster.list_members(&nodes);
    }
    let mut life = Life { cluster, chance, ledger: Shared::default(), without_disk: None, faults: 0 };
    for node in nodes {
        let pause = Duration::from_millis(life.chance.below(1_500));
        life.cluster.start_after(node, pause);
    }
    life.begin_to_write();
    life.disturb(Duration::from_secs(6), 500)?;
    if founders == 1 {
        life.grow(false)?;
        life.grow(false)?;
        life.lose_the_first_disk()?;
    }
    life.disturb(Duration::from_secs(12), 2_000)?;
    if life.chance.percent(50) {
        life.come_and_go()?;
    }
    let kept = life.settle()?;
    let mut acknowledged = kept.len() as u64;
    if life.chance.percent(50) {
        life.restore(&kept)?;
        life.disturb(Duration::from_secs(4), 1_000)?;
        acknowledged += life.settle()?.len() as u64;
    }
    Ok(life.cluster.summary(acknowledged, life.faults))
}

impl Life {
    fn clients(&self) -> MachineId {
        self.cluster.clients
    }

    fn all(&self) -> Vec<usize> {
        (0..self.cluster.nodes.len()).collect()
    }

    fn begin_to_write(&mut self) {
        for number in 0..WRITERS {
            let mut nodes = self.all();
            self.chance.shuffle(&mut nodes);
            let client = self.cluster.client(&nodes);
            let chance = Chance::new(self.chance.seed(), number);
            let (ledger, verdict) = (Arc::clone(&self.ledger), self.cluster.verdict.clone());
            let writing = write(client, number, ledger, verdict, chance);
            let clients = self.clients();
            drop(self.cluster.simulation.spawn(clients, writing));
        }
    }

    /// Faults strike for a while, with pauses of at most so many milliseconds.
    fn disturb(&mut self, duration: Duration, pause_ms: u64) -> Result<(), Violation> {
        let until = self.cluster.simulation.now() + duration;
        while self.cluster.simulation.now() < until {
            let pause = Duration::from_millis(self.chance.below(pause_ms));
            self.cluster.run_for(pause)?;
            self.faults += 1;
            self.strike();
            self.replace_if_needed()?;
        }
        self.cluster.simulation.heal();
        Ok(())
    }

    fn strike(&mut self) {
        if self.chance.percent(80) {
            return self.cluster.strike(&mut self.chance);
        }
        let node = self.chance.index(self.cluster.nodes.len());
        // A majority must keep its disks. What a cluster of one or two has is gone with a disk. If a node that was told of no
        // others finds none, it founds a cluster of its own.
        let knows_others = self.cluster.nodes[node].flags.iter().any(|(flag, _)| flag == "initial-cluster");
        if knows_others && self.without_disk.is_none() && self.has_three_voters() {
            drop(self.cluster.lose_disk(node));
            let soon = Duration::from_millis(self.chance.below(1_500));
            self.cluster.start_after(node, soon);
            self.without_disk = Some(node);
        }
    }

    /// Whether the cluster may lose a disk: at least three members have a vote, and all nodes belong to them.
    fn has_three_voters(&self) -> bool {
        let nodes = self.cluster.nodes.len();
        let voters = |at: usize| {
            let members = self.cluster.status(at)?.members;
            Some(members.iter().filter(|member| !member.learner && !member.leaving).count())
        };
        nodes >= 3 && (0..nodes).all(|at| voters(at) == Some(nodes))
    }

    /// Does what a node without its disk has asked for, and finds out whether it has been done.
    fn replace_if_needed(&mut self) -> Result<(), Violation> {
        let Some(node) = self.without_disk else { return Ok(()) };
        let (name, url) = (self.cluster.nodes[node].name.clone(), self.cluster.peer_url(node));
        if self.cluster.runs(node) && self.cluster.status(node).is_some() && self.has_three_voters() {
            // It serves: the cluster had not begun, or it was replaced.
            self.without_disk = None;
            return Ok(());
        }
        let (why, is_displaced) = match &self.cluster.nodes[node].last_end {
            Some(End::Failed(why)) => (why, false),
            Some(End::GoneForGood(why)) => (why, true),
            Some(End::Stopped) | None => return Ok(()),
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
        let replaced = self.cluster.wait("the member is replaced", Duration::from_secs(20), replaced)?;
        tracing::info!(?replaced, "replaced");
        if is_displaced {
            // It had founded a cluster by itself before anybody told it that it must not.
            drop(self.cluster.lose_disk(node));
        } else {
            // It may be about to say so once more, because it has asked before.
            self.cluster.kill(node, true);
        }
        self.cluster.nodes[node].last_end = None;
        self.cluster.start(node);
        Ok(())
    }

    /// Adds a member.
    fn grow(&mut self, no_auto_promote: bool) -> Result<(), Violation> {
        let known = self.all();
        let node = self.cluster.add_node();
        let (name, url) = (self.cluster.nodes[node].name.clone(), self.cluster.peer_url(node));
        known.iter().for_each(|at| self.cluster.start(*at));
        let client = self.cluster.client(&known);
        let added = async move {
            let add = v1::AddMember { name, peer_urls: vec![url], no_auto_promote };
            let change = v1::MemberChange { change: Some(Change::Add(add)) };
            while client.member_change(vec![change.clone()]).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        self.cluster.wait("the member is added", RECOVERY, added)?;
        let listed = self.cluster.listed(&self.all());
        let flags = &mut self.cluster.nodes[node].flags;
        flags.push(("initial-cluster".to_owned(), listed));
        flags.push(("initial-cluster-state".to_owned(), "existing".to_owned()));
        self.cluster.start(node);
        let pause = Duration::from_millis(self.chance.below(4_000));
        self.cluster.run_for(pause)
    }

    /// A member is added, and removed soon after, whatever it knows by then. It must learn of that, and end.
    fn come_and_go(&mut self) -> Result<(), Violation> {
        let no_auto_promote = self.chance.percent(50);
        self.grow(no_auto_promote)?;
        let newest = self.cluster.nodes.len() - 1;
        if self.chance.percent(30) {
            self.cluster.strike(&mut self.chance);
        }
        let others: Vec<_> = (0..newest).collect();
        let (client, name) = (self.cluster.client(&others), self.cluster.nodes[newest].name.clone());
        let removed = async move {
            let remove = v1::RemoveMember { member: name };
            let change = v1::MemberChange { change: Some(Change::Remove(remove)) };
            while let Err(error) = client.member_change(vec![change.clone()]).await {
                // The response to the first request may have been lost.
                if error.to_string().contains("is no member") {
                    return;
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        self.cluster.wait("the member is removed", RECOVERY, removed)?;
        self.cluster.simulation.heal();
        self.cluster.start(newest);
        let until = self.cluster.simulation.now() + RECOVERY;
        loop {
            match &self.cluster.nodes[newest].last_end {
                Some(End::GoneForGood(_)) => break,
                // It had not begun as a member.
                Some(End::Failed(why)) if why.contains("member add") => break,
                end if self.cluster.simulation.now() > until => {
                    return Err(Violation(format!(
                        "a member that was removed runs on; its last end: {end:?}"
                    )));
                }
                _ => self.cluster.run_for(Duration::from_millis(100))?,
            }
        }
        self.cluster.kill(newest, true);
        self.cluster.nodes.pop();
        Ok(())
    }

    /// The first node of a cluster that has grown knows no others. Without its disk, it must not found another cluster while
    /// they are there.
    fn lose_the_first_disk(&mut self) -> Result<(), Violation> {
        self.cluster.simulation.heal();
        let until = self.cluster.simulation.now() + RECOVERY;
        while !self.has_three_voters() {
            self.all().into_iter().for_each(|node| self.cluster.start(node));
            self.cluster.run_for(Duration::from_millis(100))?;
            if self.cluster.simulation.now() > until {
                return Err(Violation("the members that were added get no vote".to_owned()));
            }
        }
        // Until the change is complete, both of the first two voters are needed.
        self.cluster.run_for(Duration::from_secs(1))?;
        drop(self.cluster.lose_disk(0));
        self.without_disk = Some(0);
        let away = Duration::from_millis(self.chance.below(5_000));
        self.cluster.run_for(away)?;
        self.cluster.start(0);
        self.cluster.run_for(Duration::from_secs(3))?;
        self.replace_if_needed()
    }

    /// Takes a backup, loses everything else, and restores the backup on all nodes.
    fn restore(&mut self, kept: &BTreeMap<String, String>) -> Result<(), Violation> {
        let nodes = self.all();
        let from = self.chance.pick(&nodes);
        let taken = take_backup(self.cluster.client(&[from]));
        let backup = self.cluster.wait("a backup is taken", RECOVERY, taken)?;
        let path = PathBuf::from("/backup/taken.db");
        self.cluster.simulation.disk(&path).put(&path, backup);
        for &node in &nodes {
            drop(self.cluster.lose_disk(node));
        }
        self.cluster.list_members(&nodes);
        let mut header = None;
        for &node in &nodes {
            let config = self.cluster.config(node);
            // Power fails now and then, at any moment.
            let mut attempts = 0;
            let restored = loop {
                if self.chance.percent(40) {
                    let disk = self.cluster.simulation.disk(&config.data_dir);
                    disk.stop_after(self.chance.below(30));
                }
                match lograft::restore::restore(&path, &config, |_, _| ()) {
                    Ok(restored) => break restored,
                    Err(error) => {
                        tracing::info!(%error, "not restored");
                        attempts += 1;
                        if attempts > 50 {
                            return Err(Violation(format!("no restore ends: {error}")));
                        }
                        self.faults += 1;
                        self.cluster.kill(node, false);
                    }
                }
            };
            // The process has ended.
            self.cluster.kill(node, self.chance.percent(50));
            let soon = Duration::from_millis(self.chance.below(2_000));
            self.cluster.start_after(node, soon);
            header = Some(restored.header);
        }
        let header = header.expect("there are nodes");
        let before = std::mem::take(&mut *locked(&self.ledger)).clusters;
        let serves = self.cluster.client(&nodes);
        let found = self.cluster.wait("the restored cluster serves", RECOVERY, read_all(serves))?;
        if found != *kept {
            return Err(Violation(format!(
                "the backup had {} keys, and {} are there",
                kept.len(),
                found.len()
            )));
        }
        if before.contains_key(&header.cluster.get()) {
            return Err(Violation("the restored cluster has the id of the old one".to_owned()));
        }
        let hash = self.cluster.state_hash(header.cluster, header.last.index);
        if hash.is_some_and(|hash| hash != header.state_hash) {
            return Err(Violation("the restored state is not that of the backup".to_owned()));
        }
        locked(&self.ledger).acknowledged = found;
        self.begin_to_write();
        Ok(())
    }

    /// The faults end. All nodes must serve, and have what was acknowledged. Returns what they have.
    fn settle(&mut self) -> Result<BTreeMap<String, String>, Violation> {
        self.cluster.recover();
        let until = self.cluster.simulation.now() + RECOVERY;
        while self.without_disk.is_some() {
            self.cluster.run_for(Duration::from_millis(200))?;
            self.replace_if_needed()?;
            if self.cluster.simulation.now() > until {
                return Err(Violation("a node without its disk does not get back".to_owned()));
            }
        }
        locked(&self.ledger).has_ended = true;
        // Writes that are under way may still be applied.
        self.cluster.run_for(Duration::from_secs(6))?;
        let mut all = None;
        for node in self.all() {
            let client = self.cluster.client(&[node]);
            let name = self.cluster.nodes[node].name.clone();
            let found = self.cluster.wait(&format!("{name} serves"), RECOVERY, read_all(client))?;
            let ledger = locked(&self.ledger);
            if let Some((key, _)) =
                ledger.acknowledged.iter().find(|(key, value)| found.get(*key) != Some(value))
            {
                let what = format!(
                    "{key} was acknowledged, and {name} returns {:?}; acknowledged {}, found {}, clusters {:x?}",
                    found.get(key),
                    ledger.acknowledged.len(),
                    found.len(),
                    ledger.clusters
                );
                return Err(Violation(what));
            }
            if ledger.clusters.len() > 1 {
                return Err(Violation(format!(
                    "two clusters have acknowledged writes: {:x?}",
                    ledger.clusters
                )));
            }
            drop(ledger);
            if *all.get_or_insert_with(|| found.clone()) != found {
                return Err(Violation(format!("{name} returns other keys than the nodes before it")));
            }
        }
        Ok(all.unwrap_or_default())
    }
}
