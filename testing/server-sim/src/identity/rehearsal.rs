//! An operator rehearses a recovery or a restore on a copy, which can reach production and be reached by it.
//!
//! No production member may stop, lose a write, or receive one from the copy.

use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;

use super::{
    addition, change_members, check_not_retired, let_nodes_meet, recover_in_place, restore_in_place,
    start_load, write,
};
use crate::cluster::Cluster;
use crate::lifecycle::ledger::Ledger;
use crate::{Violation, require};

const REHEARSAL_KEY: &str = "log/rehearsal";

pub(super) fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let production = cluster.bootstrap(chance.pick(&[1, 3, 3]));
    let original = chance.pick(&production);
    let before = start_load(cluster, chance)?.settle(cluster)?;
    cluster.kill(original, true);
    let copy = cluster.clone_node(original);
    if chance.percent(50) {
        move_away(cluster, &production, original, copy)?;
    }
    cluster.start(original);

    let ledger = Ledger::with(before.into_keys().collect());
    ledger.start_writer(cluster, &production, chance);
    rehearse(cluster, &production, original, copy, chance)?;
    let_nodes_meet(cluster)?;
    check_not_retired(cluster, &production)?;

    // While a member is down, its peers also dial its former address.
    cluster.kill(original, true);
    let_nodes_meet(cluster)?;
    cluster.start(original);
    cluster.disturb(Duration::from_secs(2), chance)?;
    cluster.recover();
    let_nodes_meet(cluster)?;
    check_not_retired(cluster, &production)?;

    cluster.kill(copy, true);
    cluster.nodes.pop();
    let found = ledger.settle(cluster)?;
    require!(!found.contains_key(REHEARSAL_KEY), "production has a write of the rehearsal");
    Ok(found.len() as u64)
}

/// Replaces a node's member list with its own current URL.
fn advertise(cluster: &mut Cluster, node: usize) {
    let url = cluster.peer_url(node);
    let flags = &mut cluster.nodes[node].flags;
    flags.remove("initial-cluster");
    flags.insert("initial-advertise-peer-urls", url);
}

/// Moves a stopped member to a new host, and leaves its former one to the copy.
fn move_away(
    cluster: &mut Cluster,
    production: &[usize],
    original: usize,
    copy: usize,
) -> Result<(), Violation> {
    cluster.swap_hosts(original, copy);
    advertise(cluster, original);
    cluster.start(original);

    let urls = [cluster.peer_url(original)];
    for &node in production {
        cluster.until("each member has stored the new address", |cluster| {
            let status = cluster.status(node)?;
            let is_stored = status.configuration_index <= status.commit_index.min(status.persisted_index);
            (is_stored && status.members.iter().any(|member| member.peer_urls == urls)).then_some(())
        })?;
    }
    Ok(())
}

/// Starts the copy as a new cluster, in which the operator mistakenly uses the peer URLs of production.
fn rehearse(
    cluster: &mut Cluster,
    production: &[usize],
    original: usize,
    copy: usize,
    chance: &mut Chance,
) -> Result<(), Violation> {
    advertise(cluster, copy);
    let mut dialed = production.to_vec();
    let is_renamed = production.len() == 1 || chance.percent(20);
    if is_renamed {
        cluster.nodes[copy].flags.remove("name");
    } else {
        dialed.retain(|node| *node != original);
    }

    if chance.percent(25) {
        // This copy waits for the production members to be restored too.
        let listed =
            format!("{},{}={}", cluster.listed(&dialed), cluster.config(copy).name, cluster.peer_url(copy));
        cluster.nodes[copy].flags.insert("initial-cluster", listed);
        restore_in_place(cluster, copy)?;
        cluster.start(copy);
        return Ok(());
    }
    if is_renamed || chance.percent(30) {
        restore_in_place(cluster, copy)?;
    } else {
        recover_in_place(cluster, copy)?;
    }
    cluster.start(copy);
    write(cluster, &[copy], REHEARSAL_KEY)?;
    change_members(cluster, &[copy], &[addition(cluster, chance.pick(&dialed))])
}
