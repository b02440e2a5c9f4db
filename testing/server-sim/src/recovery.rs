//! Workloads in which a member's files are rewritten before it serves, with power cuts at any point.
//!
//! - [`recover`]: the directories of a majority yield all acknowledged writes, and no member's wrong value.
//! - [`repair`]: a member with a corrupt file gets what it has lost from the others.

use std::path::{Path, PathBuf};
use std::time::Duration;

use lograft_actor::snapshot_files::drive;
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::{Import, KeyRange, Store};
use lograft_node::space::budget::Budget;
use lograft_os::{HostOs, Os};
use lograft_server::data_dir::recover::Recovery;
use lograft_storage::Directory;
use lograft_storage::snapshot::{self, SnapshotHeader};
use lograft_types::Membership;

use crate::cluster::{Cluster, DISK_STOPPED};
use crate::faults::Fault;
use crate::lifecycle::ledger::Ledger;
use crate::{Violation, read_all, require, retry, set_request};

/// More than the disk operations of a recovery or a repair.
const REWRITE_CHANGES: u64 = 50;

/// A key that is written once. Like those of a [`Ledger`], it has its name as its value.
const WITNESS: &str = "log/witness";

fn start(cluster: &mut Cluster, chance: &mut Chance) -> Result<Ledger, Violation> {
    let nodes = cluster.bootstrap(3);
    let client = cluster.client(&nodes);
    cluster.calm()?;
    cluster
        .wait("a key is written", async move { retry(|| client.set(set_request(WITNESS, WITNESS))).await })?;
    let ledger = Ledger::with([WITNESS.to_owned()].into());
    ledger.start_writers(cluster, 2, chance);
    cluster.run_for(Duration::from_millis(chance.below(3_000)))?;
    Ok(ledger)
}

/// Runs the workload `repair`. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn repair(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let ledger = start(cluster, chance)?;
    for node in cluster.all() {
        cluster.stop(node);
        cluster.until("a node has stopped", |cluster| (!cluster.runs(node)).then_some(()))?;
        let mut position = Chance::new(chance.seed(), 0);
        if cluster.faults.strikes(Fault::BitFlip, &cluster.nodes[node].name) {
            flip_bit(cluster, node, &mut position);
        }
        for _ in 0..2 {
            cluster.start_with_power_cuts(&[node], REWRITE_CHANGES, chance)?;
        }
        cluster.calm()?;
    }
    Ok(ledger.settle(cluster)?.len() as u64)
}

/// Flips a bit in the used part of a segment or a snapshot.
fn flip_bit(cluster: &Cluster, node: usize, chance: &mut Chance) {
    let dir = cluster.data_dir(node);
    let disk = cluster.simulation.disk(&dir);
    let mut names = Directory::data_files(&dir).expect("the disk works");
    names.retain(|name| matches!(name.rsplit_once('.'), Some((_, "log" | "db"))));
    let path = dir.join(&names[chance.index(names.len())]);
    let last_used = disk.contents(&path).unwrap_or_default().iter().rposition(|byte| *byte != 0).unwrap_or(0);
    disk.flip_bit(&path, chance.below(8 * (last_used as u64 + 1)));
    cluster.expect_corruption(node);
}

/// Runs the workload `recover`. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn recover(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let ledger = start(cluster, chance)?;
    let has_wrong_value = chance.percent(30) && cluster.faults.strikes(Fault::WrongValue, "n1");
    if has_wrong_value {
        // A wrong value can only be noticed if another member has the right one.
        ledger.settle(cluster)?;
    } else {
        cluster.disturb(Duration::from_secs(2), chance)?;
    }
    let mut survivors = cluster.all();
    for &node in &survivors {
        cluster.kill(node, false);
    }
    cluster.repair();
    if has_wrong_value {
        write_wrong_value(&cluster.data_dir(0));
    }
    chance.shuffle(&mut survivors);
    survivors.truncate(chance.pick(&[2, 3]));

    let dirs: Vec<_> = survivors.iter().map(|node| cluster.data_dir(*node)).collect();
    let node = match recover_from(cluster, &dirs, chance) {
        Err(Violation(why)) if has_wrong_value && survivors.len() == 2 && why.contains("different data") => {
            return Ok(1);
        }
        recovered => recovered?,
    };
    cluster.start_with_power_cuts(&[node], REWRITE_CHANGES, chance)?;
    cluster.repair();

    let acknowledged = ledger.acknowledged();
    let found = cluster.wait("the recovered member serves", read_all(cluster.client(&[node]), "log/"))?;
    for key in &acknowledged {
        let value = found.get(key).map(|kv| &kv.value);
        require!(value == Some(key), "{key} was acknowledged, and is {value:?} after the recovery");
    }
    Ok(acknowledged.len() as u64)
}

/// Runs `lograft recover`, and after a power cut does what the guide says. Returns the recovered node.
fn recover_from(cluster: &mut Cluster, dirs: &[PathBuf], chance: &mut Chance) -> Result<usize, Violation> {
    loop {
        let recovery = Recovery::plan(dirs, Budget::default())
            .map_err(|error| Violation(format!("cannot recover: {error}")))?;
        let meta = recovery.meta.clone();
        let node = cluster.nodes.iter().position(|node| node.name == meta.name).expect("the name is kept");
        let changes = chance.below(REWRITE_CHANGES);
        if chance.percent(70) && cluster.faults.strikes(Fault::PowerCut, &meta.name) {
            cluster.cut_power_after(node, changes);
        }
        let written = recovery.write(None, |_, _| ());
        drop(recovery);
        cluster.kill(node, false);

        let Err(error) = written else { return Ok(node) };
        require!(error.to_string().contains(DISK_STOPPED), "the recovery failed: {error}");
        match Directory::open_for_inspection(&cluster.data_dir(node)) {
            Ok(directory) if directory.meta().map(|meta| meta.cluster_id) != Some(meta.cluster_id) => {}
            Ok(_) => return Ok(node),
            Err(error) => {
                let advice = error.to_string();
                require!(advice.contains("start the node once"), "a power cut broke the directory: {advice}");
                return Ok(node);
            }
        }
    }
}

/// Writes a valid snapshot of the member's last state, but with a wrong value.
fn write_wrong_value(dir: &Path) {
    let Recovery { store, last, .. } =
        Recovery::plan(&[dir.to_owned()], Budget::default()).expect("the directory is intact");
    let mut import = Import { revision: store.revision(), ..Import::default() };
    for (key, stored) in store.range(&KeyRange::default()) {
        let mut versioned = stored.to_versioned();
        if key == WITNESS.as_bytes() {
            versioned.value = "wrong".into();
        }
        import.pairs.replace(key, Some(versioned));
    }
    let store = Store::import(last.index, import);

    let directory = Directory::open_for_inspection(dir).expect("the directory is intact");
    let meta = directory.meta().expect("the directory is intact");
    let header = SnapshotHeader {
        cluster: meta.cluster_id,
        last,
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration: Membership::first(&meta.members),
        keys: store.len() as u64,
        outline: Default::default(),
    };
    snapshot::remove_all(&HostOs, dir).expect("the disk works");
    let writer = lograft_node::snapshot_writer(HostOs, dir, header, store.lines());
    drive(writer, |_, _| Ok(())).expect("the disk works");
    HostOs.sync_dir(dir).expect("the disk works");
}
