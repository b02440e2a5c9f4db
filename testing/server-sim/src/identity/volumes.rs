//! All disks are restored from volume snapshots of different moments, and the members start in any order.
//!
//! The first majority decides which history continues. Every other member must follow it or be dismissed, and no
//! linearizable read may return anything else.

use std::sync::{Arc, Mutex};

use lograft_client::{RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;
use lograft_mem_os::MemOs;

use super::{
    addition, change_members, check_not_retired, check_stays_stopped, dismissal, removal, run_up_to,
    start_load, stored_writes, write,
};
use crate::cluster::Cluster;
use crate::lifecycle::ledger::Ledger;
use crate::{Map, Violation, locked, read_all, require, revision_of, sleep_ms};

/// The prefix of a few keys that tell the histories apart. Each is written once.
const MARKERS: &str = "marker/";
/// The marker that is written after the restore.
const RESTORED: &str = "marker/restored";

/// A snapshot of a member's disk.
struct Volume {
    node: usize,
    disk: MemOs,
}

/// The linearizable reads of the markers since the restore. Clones share them.
#[derive(Clone, Default)]
struct Reads(Arc<Mutex<ReadState>>);

#[derive(Default)]
struct ReadState {
    /// Whether the write of [`RESTORED`] was acknowledged.
    is_marked: bool,
    has_ended: bool,
    reads: Vec<Read>,
}

#[derive(Debug)]
struct Read {
    node: usize,
    /// Whether the read must return [`RESTORED`].
    is_marked: bool,
    revision: u64,
    markers: Vec<v1::KeyValue>,
}

pub(super) fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    if chance.percent(40) {
        cluster.settings.snapshot_count = 100_000;
    }
    let quorum = cluster.bootstrap(chance.pick(&[3, 3, 3, 5])).len() / 2 + 1;
    let volumes = take_volumes(cluster, chance)?;

    let mut order = Vec::new();
    let reads = Reads::default();
    for Volume { node, disk } in volumes {
        cluster.kill(node, false);
        cluster.simulation.replace_disk(&cluster.data_dir(node), disk);
        cluster.spawn(reads.clone().read(node, cluster.client(&[node])));
        order.push(node);
    }
    cluster.set_forked(true);
    let ledger = Ledger::default();
    ledger.start_writers(cluster, chance.below(3), chance);

    if chance.percent(30) {
        chance.shuffle(&mut order);
    }
    if chance.percent(70) {
        start_majority_first(cluster, order.split_at(quorum), &reads, chance)?;
    } else {
        cluster.allow_dismissal(&order);
        for &node in &order {
            cluster.start(node);
            run_up_to(cluster, 1_500, chance)?;
        }
    }
    reads.mark(cluster, &order)?;
    for &node in &order {
        cluster.until(&format!("{} serves or stops", cluster.nodes[node].name), |cluster| {
            (reads.is_served_by(node) || !cluster.runs(node)).then_some(())
        })?;
    }
    locked(&reads.0).has_ended = true;

    order.retain(|node| dismissal(cluster, *node).is_none());
    require!(order.len() >= quorum, "a majority was dismissed");
    check_not_retired(cluster, &order)?;
    let markers = cluster.wait("the majority serves", read_all(cluster.client(&order), MARKERS))?;
    let verified = reads.check(&markers)?;

    cluster.set_forked(false);
    cluster.allow_dismissal(&[]);
    ledger.stop_writers();
    replace_dismissed(cluster, &order)?;
    Ok(verified + ledger.settle(cluster)?.len() as u64)
}

/// Takes a snapshot of one disk after another, under load. Returns the oldest first.
fn take_volumes(cluster: &mut Cluster, chance: &mut Chance) -> Result<Vec<Volume>, Violation> {
    let ledger = start_load(cluster, chance)?;
    let mut nodes = cluster.all();
    chance.shuffle(&mut nodes);

    let mut volumes = Vec::new();
    for &node in &nodes {
        while chance.percent(40) {
            let client = cluster.client(&nodes);
            drop(
                cluster.wait(
                    "a handover ends",
                    async move { client.transfer_leadership(String::new()).await },
                )?,
            );
            run_up_to(cluster, 300, chance)?;
        }
        write(cluster, &[node], &format!("{MARKERS}{node}"))?;
        run_up_to(cluster, chance.pick(&[50, 3_000]), chance)?;

        let disk = cluster.simulation.disk(&cluster.data_dir(node)).crash(chance.seed());
        volumes.push(Volume { node, disk });
    }
    ledger.stop_writers();
    Ok(volumes)
}

/// Lets a majority serve, while the other members are down or cut off.
fn start_majority_first(
    cluster: &mut Cluster,
    (majority, late): (&[usize], &[usize]),
    reads: &Reads,
    chance: &mut Chance,
) -> Result<(), Violation> {
    majority.iter().for_each(|node| cluster.start(*node));
    if chance.percent(50) {
        cluster.partition(majority, late);
        late.iter().for_each(|node| cluster.start(*node));
    }
    cluster.wait("a majority serves", read_all(cluster.client(majority), MARKERS))?;
    if chance.percent(70) {
        reads.mark(cluster, majority)?;
    }
    run_up_to(cluster, 3_000, chance)?;

    cluster.repair();
    cluster.allow_dismissal(late);
    late.iter().for_each(|node| cluster.start(*node));
    match chance.below(3) {
        0 => cluster.partition(late, &[chance.pick(majority)]),
        1 => {
            let restarted = chance.pick(majority);
            cluster.kill(restarted, chance.percent(50));
            cluster.start(restarted);
        }
        _ => {}
    }
    run_up_to(cluster, 3_000, chance)?;
    cluster.repair();
    Ok(())
}

/// Applies the remedy that each dismissed member names.
fn replace_dismissed(cluster: &mut Cluster, majority: &[usize]) -> Result<(), Violation> {
    for node in cluster.all() {
        let Some(why) = dismissal(cluster, node) else { continue };
        let remedy = format!("lograft member replace {}", cluster.nodes[node].name);
        require!(why.contains(&remedy), "a dismissed member does not name its remedy: {why}");
        check_stays_stopped(cluster, node, &why)?;
        require!(
            stored_writes(cluster, node)?.contains_key("log/first"),
            "a dismissed member has lost its data"
        );

        cluster.lose_disk(node);
        change_members(cluster, majority, &[removal(cluster, node), addition(cluster, node)])?;
        cluster.start(node);
        write(cluster, &[node], &format!("replaced/{node}"))?;
    }
    Ok(())
}

impl Reads {
    async fn read(self, node: usize, client: RawClient) {
        while !locked(&self.0).has_ended {
            let is_marked = locked(&self.0).is_marked;
            let request = v1::ListRequest { prefix: MARKERS.to_owned(), ..Default::default() };
            if let Ok(response) = client.list(request).await {
                let read =
                    Read { node, is_marked, revision: revision_of(response.header), markers: response.kvs };
                locked(&self.0).reads.push(read);
            }
            sleep_ms(150).await;
        }
    }

    /// Writes [`RESTORED`], unless that is done.
    fn mark(&self, cluster: &mut Cluster, through: &[usize]) -> Result<(), Violation> {
        if !locked(&self.0).is_marked {
            write(cluster, through, RESTORED)?;
            locked(&self.0).is_marked = true;
        }
        Ok(())
    }

    fn is_served_by(&self, node: usize) -> bool {
        locked(&self.0).reads.iter().any(|read| read.node == node && read.is_marked)
    }

    /// Checks that each read has returned the majority's `markers` as of its revision. Returns the number of reads.
    fn check(&self, markers: &Map) -> Result<u64, Violation> {
        let reads = &locked(&self.0).reads;
        for read in reads {
            let expected = markers.values().filter(|kv| kv.mod_revision <= read.revision);
            require!(
                expected.eq(&read.markers),
                "a read conflicts with the majority: {read:?}, not {markers:?}"
            );
            let is_stale = read.is_marked && read.markers.iter().all(|kv| kv.key != RESTORED);
            require!(!is_stale, "a read lacks an acknowledged write: {read:?}");
        }
        Ok(reads.len() as u64)
    }
}
