//! Under `lograft etcd`, two of three members lose their disks, and bootstrap an empty cluster with the same ids.
//!
//! They must wait while the survivor is calling them. Later, neither cluster may stop a node of the other, even if it
//! has removed the member with that id, and `lograft recover` must not choose between them.

use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;
use lograft_node::space::budget::Budget;
use lograft_server::data_dir::recover::{RecoverError, Recovery};

use super::{
    addition, change_members, check_not_retired, let_nodes_meet, removal, start_load, stored_writes, write,
};
use crate::cluster::Cluster;
use crate::{Violation, get_request, read_all, require};

/// Twice the time for which a majority waits for an absent member.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(10);

pub(super) fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let mut nodes: Vec<_> = (0..3).map(|_| cluster.add_node()).collect();
    cluster.list_members(&nodes);
    nodes.iter().for_each(|node| cluster.run_as_etcd(*node));
    chance.shuffle(&mut nodes);
    let survivor = nodes[0];
    let wiped = &nodes[1..];
    let precious = start_load(cluster, chance)?.settle(cluster)?;

    cluster.lose_disk(wiped[0]);
    sometimes_remove(cluster, &[survivor], wiped[0], chance)?;
    cluster.lose_disk(wiped[1]);
    cluster.kill(survivor, true);
    let before = stored_writes(cluster, survivor)?;
    cluster.expect_other_cluster(wiped);
    if chance.percent(40) {
        check_no_bootstrap(cluster, survivor, wiped)?;
    }

    wiped.iter().for_each(|node| cluster.start(*node));
    write(cluster, wiped, "log/empty")?;
    sometimes_remove(cluster, wiped, survivor, chance)?;
    cluster.start(survivor);
    cluster.disturb(Duration::from_secs(2), chance)?;
    cluster.recover();
    let_nodes_meet(cluster)?;
    let client = cluster.client(&[survivor]);
    let read = cluster.wait("a read ends", async move { client.get(get_request("log/first")).await })?;
    require!(read.is_err(), "the survivor has no quorum, but serves {read:?}");
    check_not_retired(cluster, &nodes)?;
    let found = cluster.wait("the empty cluster serves", read_all(cluster.client(wiped), "log/"))?;
    require!(!found.contains_key("log/first"), "the empty cluster has received the survivor's data");

    nodes.iter().for_each(|node| cluster.kill(*node, false));
    require!(stored_writes(cluster, survivor)? == before, "the survivor's data has changed");
    let mut dirs: Vec<_> = nodes[..chance.pick(&[2, 3])].iter().map(|node| cluster.data_dir(*node)).collect();
    chance.shuffle(&mut dirs);
    let planned = Recovery::plan(&dirs, Budget::default()).map(|recovery| recovery.describe());
    require!(
        matches!(planned, Err(RecoverError::OtherCluster(_))),
        "a recovery of two clusters yields {planned:?}"
    );
    Ok(precious.len() as u64)
}

/// Removes a stopped member, replaces it, or does neither.
fn sometimes_remove(
    cluster: &mut Cluster,
    through: &[usize],
    node: usize,
    chance: &mut Chance,
) -> Result<(), Violation> {
    write(cluster, through, "has-leader")?;
    match chance.below(3) {
        0 => change_members(cluster, through, &[removal(cluster, node)]),
        1 => change_members(cluster, through, &[removal(cluster, node), addition(cluster, node)]),
        _ => Ok(()),
    }
}

/// Runs the survivor on a port that the empty members do not know, so that they only receive its calls.
fn check_no_bootstrap(cluster: &mut Cluster, survivor: usize, wiped: &[usize]) -> Result<(), Violation> {
    cluster.nodes[survivor].peer_port += 1;
    cluster.start(survivor);
    wiped.iter().for_each(|node| cluster.start(*node));
    let_nodes_meet(cluster)?;
    cluster.run_for(BOOTSTRAP_WAIT)?;
    require!(
        wiped.iter().all(|node| cluster.status(*node).is_none_or(|status| status.leader.is_none())),
        "an empty cluster was bootstrapped while the survivor was calling"
    );

    cluster.kill(survivor, true);
    cluster.nodes[survivor].peer_port -= 1;
    Ok(())
}
