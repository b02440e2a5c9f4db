//! Workload: the nodes of one member list end up in different clusters, or with different histories.
//!
//! Each seed runs one scenario:
//! - `successor`: old members return after a recovery or a restore, and stop.
//! - `rehearsal`: a recovered or restored copy runs beside production, and never stops it.
//! - `wiped`: a majority loses its disks, and the last copy of the data survives.
//! - `volumes`: the disks are restored from different moments, and clients see one history.
//!
//! No cluster here removes a member that runs afterwards. So no node may report its removal, or advise deleting data.

mod rehearsal;
mod successor;
mod volumes;
mod wiped;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use lograft_client::v1;
use lograft_client::v1::member_change::Change;
use lograft_continuous_backup::keys::Keys;
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::KeyRange;
use lograft_node::space::budget::Budget;
use lograft_server::data_dir::recover::Recovery;
use lograft_server::data_dir::restore::restore;
use lograft_types::Revision;

use crate::cluster::{Cluster, End};
use crate::lifecycle::ledger::Ledger;
use crate::{Violation, require, retry, set_request};

/// Phrases after which an operator or a start script deletes a data directory.
const DELETION_PHRASES: [&str; 5] =
    ["removed from the cluster", "removed by entry", "delete its", "delete the", "cluster ID mismatch"];

/// Runs the workload. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let verified = match chance.below(5) {
        0 => successor::run(cluster, chance)?,
        1 => rehearsal::run(cluster, chance)?,
        2 => wiped::run(cluster, chance)?,
        _ => volumes::run(cluster, chance)?,
    };
    for phrase in DELETION_PHRASES {
        require!(!cluster.simulation.has_logged(phrase), "a node that was not removed has logged {phrase:?}");
    }
    Ok(verified)
}

/// Starts all nodes, and a client that keeps writing to them.
fn start_load(cluster: &mut Cluster, chance: &mut Chance) -> Result<Ledger, Violation> {
    cluster.calm()?;
    let first = "log/first";
    write(cluster, &cluster.all(), first)?;
    let ledger = Ledger::with([first.to_owned()].into());
    ledger.start_writers(cluster, 1, chance);
    run_up_to(cluster, 2_000, chance)?;
    Ok(ledger)
}

fn run_up_to(cluster: &mut Cluster, max_ms: u64, chance: &mut Chance) -> Result<(), Violation> {
    cluster.run_for(Duration::from_millis(chance.below(max_ms)))
}

/// Runs until the nodes have had time to dial each other repeatedly.
fn let_nodes_meet(cluster: &mut Cluster) -> Result<(), Violation> {
    cluster.run_for(Duration::from_secs(3) + 2 * cluster.profile().dns_delay.unwrap_or_default())
}

/// Creates a key with its name as its value.
fn write(cluster: &mut Cluster, through: &[usize], key: &str) -> Result<(), Violation> {
    let client = cluster.client(through);
    let request = v1::SetRequest { request_id: key.replace('/', "-"), ..set_request(key, key) };
    cluster.wait(&format!("{key} is written"), async move { retry(|| client.set(request.clone())).await })?;
    Ok(())
}

fn addition(cluster: &Cluster, node: usize) -> Change {
    let name = cluster.nodes[node].name.clone();
    Change::Add(v1::AddMember { name, peer_urls: vec![cluster.peer_url(node)], no_auto_promote: false })
}

pub(crate) fn removal(cluster: &Cluster, node: usize) -> Change {
    Change::Remove(v1::RemoveMember { member: cluster.nodes[node].name.clone() })
}

pub(crate) fn change_members(
    cluster: &mut Cluster,
    through: &[usize],
    changes: &[Change],
) -> Result<(), Violation> {
    let client = cluster.client(through);
    let request: Vec<_> =
        changes.iter().map(|change| v1::MemberChange { change: Some(change.clone()) }).collect();
    let changed = async move { retry(|| client.member_change(request.clone())).await };
    cluster.wait(&format!("{changes:?} is made"), changed)?;
    Ok(())
}

/// The revision at which each key was last written, according to the whole log of a stopped node.
type Writes = BTreeMap<String, Revision>;

fn stored_writes(cluster: &Cluster, node: usize) -> Result<Writes, Violation> {
    let store = plan(cluster, node)?.store;
    let mut writes = Writes::new();
    for (key, stored) in store.range(&KeyRange::default()) {
        writes.insert(String::from_utf8_lossy(key).into_owned(), stored.to_versioned().mod_revision);
    }
    Ok(writes)
}

fn plan(cluster: &Cluster, node: usize) -> Result<Recovery, Violation> {
    Recovery::plan(&[cluster.data_dir(node)], Budget::default())
        .map_err(|error| Violation(format!("cannot recover: {error}")))
}

/// Runs `lograft recover` on the directory of a stopped node.
fn recover_in_place(cluster: &Cluster, node: usize) -> Result<(), Violation> {
    let written = plan(cluster, node)?.write(None, |_, _| ());
    written.map(drop).map_err(|error| Violation(format!("the recovery failed: {error}")))
}

/// Backs up the directory of a stopped node, and restores that onto an empty disk with the node's current flags.
fn restore_in_place(cluster: &mut Cluster, node: usize) -> Result<(), Violation> {
    let backup = plan(cluster, node)?.backup(false).expect("the members can be encoded");
    let contents = backup.chunks.flat_map(|chunk| chunk.expect("the state can be encoded")).collect();
    let path = Path::new("/backup/taken.db");
    cluster.simulation.disk(path).put(path, contents);

    cluster.lose_disk(node);
    let restored = restore(path, &cluster.config(node), &Keys::default(), |_, _| ());
    restored.map(drop).map_err(|error| Violation(format!("the restore failed: {error}")))
}

/// The message with which a node has stopped, if a peer has dismissed it.
fn dismissal(cluster: &Cluster, node: usize) -> Option<String> {
    match cluster.nodes[node].last_end.as_ref()? {
        End::Dismissed(why) => Some(why.clone()),
        End::Stopped | End::GoneForGood(_) | End::Failed(_) => None,
    }
}

/// Checks that a dismissed node refuses to start with the same message, even if it reaches no peer.
fn check_stays_stopped(cluster: &mut Cluster, node: usize, why: &str) -> Result<(), Violation> {
    cluster.kill(node, false);
    cluster.cut_off(node);
    cluster.start(node);
    cluster.until("a dismissed node refuses to start", |cluster| (!cluster.runs(node)).then_some(()))?;
    cluster.repair();

    let end = cluster.nodes[node].last_end.take();
    require!(
        matches!(&end, Some(End::GoneForGood(refusal)) if refusal.contains(why)),
        "the next start of a dismissed node ended with {end:?}"
    );
    Ok(())
}

/// Checks that none of `nodes` has stopped for good.
pub(crate) fn check_not_retired(cluster: &Cluster, nodes: &[usize]) -> Result<(), Violation> {
    for node in nodes.iter().map(|node| &cluster.nodes[*node]) {
        if let Some(End::GoneForGood(why) | End::Dismissed(why)) = &node.last_end {
            return Err(Violation(format!("{} has stopped for good: {why}", node.name)));
        }
    }
    Ok(())
}
