//! Under `lograft etcd`, a majority bootstraps a new or restored cluster. The others start at any later moment.
//!
//! Sometimes a second majority bootstraps instead, with a member that has lost its disk. The two clusters have the same
//! ids, and neither may receive the other's entries.

use std::path::Path;
use std::time::Duration;

use lograft_continuous_backup::keys::Keys;
use lograft_fuzz_helpers::chance::Chance;
use lograft_server::data_dir::restore::restore;

use crate::cluster::Cluster;
use crate::lifecycle::ledger::Ledger;
use crate::takeover::files;
use crate::{Violation, get_request, read_all, require, retry, set_request};

/// More than the disk operations of a first start.
const START_CHANGES: u64 = 120;

/// What the members start with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Nothing,
    /// A directory from `lograft restore`.
    Backup,
    /// A directory of etcd that has never had a leader.
    Etcd,
}

/// Runs the workload. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let source = chance.pick(&[Source::Nothing, Source::Backup, Source::Etcd]);
    let count = if source == Source::Etcd { 3 } else { chance.pick(&[3, 5]) };
    let mut nodes: Vec<_> = (0..count).map(|_| cluster.add_node()).collect();
    cluster.list_members(&nodes);
    for &node in &nodes {
        cluster.run_as_etcd(node);
        prepare(cluster, node, source);
    }
    chance.shuffle(&mut nodes);
    if chance.percent(25) {
        return bootstrap_twice(cluster, &nodes, source);
    }

    let (first, late) = nodes.split_at(count / 2 + 1);
    cluster.start_with_power_cuts(first, START_CHANGES, chance)?;
    match chance.below(3) {
        0 => cluster.run_for(Duration::from_millis(chance.below(12_000)))?,
        1 => cluster.until("a member has bootstrapped", |cluster| cluster.status(first[0]).map(drop))?,
        _ => write(cluster, first, "early")?,
    }
    let ledger = Ledger::default();
    ledger.start_writers(cluster, 1, chance);
    cluster.start_with_power_cuts(late, START_CHANGES, chance)?;
    cluster.disturb(Duration::from_secs(2), chance)?;
    cluster.calm()?;

    cluster.until("all members are pinned", |cluster| {
        let status = cluster.status(cluster.leader()?)?;
        status.members.iter().all(|member| member.incarnation != 0).then_some(())
    })?;
    for &node in &nodes {
        let found = cluster.wait("all keys are read", read_all(cluster.client(&[node]), ""))?;
        let is_restored = found.values().any(|kv| kv.lease == files::RESTORED_LEASE);
        require!(is_restored == (source != Source::Nothing), "after {source:?}, a member has {found:?}");
    }
    Ok((ledger.settle(cluster)?.len() + nodes.len()) as u64)
}

fn prepare(cluster: &Cluster, node: usize, source: Source) {
    let dir = cluster.data_dir(node);
    match source {
        Source::Nothing => {}
        Source::Backup => {
            let path = Path::new("/backup/etcd.db");
            cluster.simulation.disk(path).put(path, files::SNAPSHOT.to_vec());
            restore(path, &cluster.config(node), &Keys::default(), |_, _| ())
                .expect("the snapshot is intact");
        }
        Source::Etcd => {
            let disk = cluster.simulation.disk(&dir);
            for (name, contents) in files::restored(&cluster.nodes[node].name) {
                disk.put(&dir.join(name), contents);
            }
        }
    }
}

fn write(cluster: &mut Cluster, nodes: &[usize], key: &'static str) -> Result<(), Violation> {
    let client = cluster.client(nodes);
    cluster.wait("a majority serves", async move { retry(|| client.set(set_request(key, key))).await })?;
    Ok(())
}

fn bootstrap_twice(cluster: &mut Cluster, nodes: &[usize], source: Source) -> Result<u64, Violation> {
    let middle = nodes.len() / 2;
    let first = &nodes[..=middle];
    let second = &nodes[middle..];
    first.iter().for_each(|node| cluster.start(*node));
    write(cluster, first, "twice/first")?;
    first.iter().for_each(|node| cluster.kill(*node, false));

    cluster.lose_disk(nodes[middle]);
    prepare(cluster, nodes[middle], source);
    cluster.expect_other_cluster(second);
    second.iter().for_each(|node| cluster.start(*node));
    write(cluster, second, "twice/second")?;
    cluster.recover();
    cluster.run_for(Duration::from_secs(4))?;

    for &node in second {
        let found = cluster.wait("the second cluster serves", read_all(cluster.client(&[node]), "twice/"))?;
        require!(found.keys().eq(["twice/second"]), "the second cluster has {found:?}");
    }
    for &node in &nodes[..middle] {
        let client = cluster.client(&[node]);
        let read =
            cluster.wait("a read ends", async move { client.get(get_request("twice/first")).await })?;
        require!(read.is_err(), "a minority of the first cluster serves {read:?}");
    }
    Ok(nodes.len() as u64)
}
