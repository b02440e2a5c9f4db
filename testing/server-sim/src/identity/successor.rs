//! One member is recovered or restored as a new cluster, and the old members meet that cluster later.
//!
//! Each must stop, keep its data, and report truthfully whether it has writes that the new cluster lacks.

use lograft_fuzz_helpers::chance::Chance;

use super::{
    Writes, addition, change_members, check_stays_stopped, dismissal, recover_in_place, restore_in_place,
    run_up_to, start_load, stored_writes, write,
};
use crate::cluster::Cluster;
use crate::lifecycle::ledger::Ledger;
use crate::{Violation, read_all, require};

const HAS_WRITES: &str = "has writes";
const HAS_NO_WRITES: &str = "has no writes";
const MAY_HAVE_WRITES: &str = "may have writes";

pub(super) fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let mut old = cluster.bootstrap(chance.pick(&[3, 3, 5]));
    chance.shuffle(&mut old);
    let survivor = old.remove(0);
    let ledger = start_load(cluster, chance)?;
    let mut kept = ledger.acknowledged();
    cluster.calm()?;

    let mut expected_claim = None;
    if chance.percent(30) {
        ledger.settle(cluster)?;
        expected_claim = Some(HAS_NO_WRITES);
    } else {
        cluster.cut_off(chance.pick(&[survivor, old[0]]));
        run_up_to(cluster, 3_000, chance)?;
        ledger.stop_writers();
    }
    cluster.all().into_iter().for_each(|node| cluster.kill(node, true));
    cluster.repair();

    let inherited = stored_writes(cluster, survivor)?;
    create_successor(cluster, survivor, chance)?;
    let mut new = vec![survivor];
    if chance.percent(30) {
        new.push(old.remove(0));
        join(cluster, survivor, new[1])?;
    }

    if old.len() > new.len() && chance.percent(50) {
        cluster.partition(&old, &new);
        old.iter().for_each(|node| cluster.start(*node));
        write(cluster, &old, "log/old")?;
        for &node in &old {
            let found = cluster.wait("an old member serves", read_all(cluster.client(&[node]), "log/old"))?;
            // The successor can have used the same revision for a write that was never committed.
            let is_ahead = inherited.values().all(|revision| revision.get() < found["log/old"].mod_revision);
            expected_claim = is_ahead.then_some(HAS_WRITES);
        }
        kept.insert("log/old".to_owned());
        cluster.repair();
    }

    // The old members reach only the newest member of the successor.
    cluster.partition(&old, &new[..new.len() - 1]);
    cluster.allow_dismissal(&old);
    for &node in &old {
        if dismissal(cluster, node).is_none() {
            cluster.start(node);
        }
        run_up_to(cluster, 500, chance)?;
    }
    let messages: Vec<_> = cluster.until("the old members stop", |cluster| {
        old.iter().map(|node| dismissal(cluster, *node)).collect()
    })?;
    cluster.allow_dismissal(&[]);

    for (&node, why) in old.iter().zip(&messages) {
        let own = stored_writes(cluster, node)?;
        let lost = kept.iter().find(|key| !own.contains_key(*key));
        require!(lost.is_none(), "a dismissed member has lost {lost:?}");
        check_claim(why, &own, &inherited)?;
        require!(
            expected_claim.is_none_or(|claim| why.contains(claim)),
            "expected {expected_claim:?}: {why}"
        );
        check_stays_stopped(cluster, node, why)?;
        join(cluster, survivor, node)?;
    }
    let found = Ledger::with(inherited.into_keys().filter(|key| key.starts_with("log/")).collect())
        .settle(cluster)?;
    require!(!found.contains_key("log/old"), "the successor has a later write of the old cluster");
    Ok(found.len() as u64)
}

/// Turns a stopped member into a cluster of its own, sometimes twice.
fn create_successor(cluster: &mut Cluster, node: usize, chance: &mut Chance) -> Result<(), Violation> {
    if chance.percent(50) {
        recover_in_place(cluster, node)?;
    } else {
        cluster.list_members(&[node]);
        restore_in_place(cluster, node)?;
    }
    cluster.start(node);
    write(cluster, &[node], "generation/1")?;

    // A backup names only its own cluster, so a second restore would forget the first generation.
    if chance.percent(30) {
        cluster.kill(node, false);
        recover_in_place(cluster, node)?;
        cluster.start(node);
        write(cluster, &[node], "generation/2")?;
    }
    Ok(())
}

/// Applies the remedy for an old member: it joins the successor with an empty directory and its old flags.
fn join(cluster: &mut Cluster, survivor: usize, node: usize) -> Result<(), Violation> {
    cluster.lose_disk(node);
    change_members(cluster, &[survivor], &[addition(cluster, node)])?;
    cluster.start(node);
    write(cluster, &[node], &format!("joined/{node}"))
}

/// Checks what a dismissed member reports about its writes, against those that the successor has `inherited`.
fn check_claim(why: &str, own: &Writes, inherited: &Writes) -> Result<(), Violation> {
    let extra =
        own.iter().find(|(key, revision)| inherited.get(*key).is_none_or(|theirs| theirs < *revision));
    let exact_claim = if extra.is_some() { HAS_WRITES } else { HAS_NO_WRITES };
    require!(
        why.contains(exact_claim) || why.contains(MAY_HAVE_WRITES),
        "the successor lacks {extra:?}, but a member reports: {why}"
    );
    Ok(())
}
