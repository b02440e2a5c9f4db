//! Workload: a cluster backs itself up under faults. The bucket fails and loses objects, clocks jump, and a clone
//! uploads too.
//!
//! A restore must give exactly a state that the cluster had at the requested point, or fail. Once the faults end, the
//! backup must catch up.

mod faulty_bucket;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_client::RawClient;
use lograft_continuous_backup::bucket::{self, Bucket};
use lograft_continuous_backup::keys::Keys;
use lograft_continuous_backup::{Catalog, Error, Gap, Goal, OnMismatch, State, restore};
use lograft_fuzz_helpers::chance::Chance;
use lograft_kv::KeyRange;
use lograft_node::space::budget::Budget;
use lograft_os::clock::unix_time_ms;
use lograft_types::Revision;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::interpose::Clock;
use crate::lifecycle::ledger::Ledger;
use crate::{Map, Violation, locked, require, retry, revision_of, set_request, sleep_ms};
use faulty_bucket::FaultyBucket;

/// More than the clocks drift apart during a run.
const DRIFT_MS: u64 = 1000;

/// A write, and the true times between which it took effect.
#[derive(Clone, Copy, Debug)]
struct Tick {
    sent_ms: u64,
    acknowledged_ms: u64,
    revision: u64,
}

/// What the cluster has done.
struct Truth {
    /// Each key was set once, so its revision shows which states have it.
    written: Map,
    ticks: Vec<Tick>,
    /// The cluster's last series.
    series: String,
    /// Whether every point since the first snapshot must be restorable, unless it has expired.
    is_gapless: bool,
    has_right_clocks: bool,
    /// No later point may have expired.
    retained_since_ms: u64,
    first_snapshots: Vec<u64>,
}

fn true_time_ms() -> u64 {
    Clock::TRUE.scope(unix_time_ms)
}

/// Runs the workload for one seed. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let bucket = FaultyBucket::new(Chance::new(chance.seed(), 0));
    bucket::simulate(Arc::new(bucket.clone()));
    let mistake = chance.pick(&[None, Some(Fault::ClockJump), Some(Fault::Clone), Some(Fault::LostObject)]);
    let has_clone = mistake == Some(Fault::Clone);
    // Only the log tells a clone's entries from the cluster's own.
    let keeps_log = has_clone || chance.percent(60);
    cluster.settings.min_log_bytes = if keeps_log { 1 << 30 } else { 0 };
    // A node with a full disk gives up the log that it keeps for the backup.
    cluster.faults.excluded = keeps_log.then_some(Fault::FullDisk);
    let retention_s = chance.pick(&[30, 60, 7 * 86400]);
    let nodes = cluster.bootstrap(if has_clone { 1 } else { 3 });
    for &node in &nodes {
        cluster.kill(node, true);
        let own_s = if node == 1 { chance.pick(&[8, retention_s]) } else { retention_s };
        cluster.nodes[node]
            .flags
            .extend([("backup-url", "s3://bucket".to_owned()), ("backup-retention", format!("{own_s}s"))]);
    }
    cluster.calm()?;

    let ledger = Ledger::default();
    ledger.start_writers(cluster, 1, chance);
    let ticks = Arc::default();
    let ticker = cluster.spawn(tick(cluster.client(&nodes), Arc::clone(&ticks)));
    for round in 0..5 {
        match mistake {
            Some(fault) if round == 2 || round == 3 && !has_clone => {
                make_mistake(fault, cluster, &bucket, chance)?
            }
            Some(_) | None => locked(&bucket.0).failure_percent = chance.pick(&[0, 0, 5, 20, 100]),
        }
        if has_clone {
            cluster.run_for(Duration::from_secs(6))?;
        } else {
            cluster.disturb(Duration::from_secs(6), chance)?;
        }
    }
    if cluster.nodes.len() > nodes.len() {
        cluster.kill(nodes.len(), false);
        cluster.nodes.pop();
    }

    locked(&bucket.0).failure_percent = 0;
    cluster.calm()?;
    cluster.join("the ticks have ended", vec![ticker])?;
    let written = ledger.settle(cluster)?;
    // A slow listing puts off the next one, in which a leader notices what others have done to the bucket.
    let is_tampered = has_clone || mistake == Some(Fault::LostObject);
    cluster.run_for(Duration::from_secs(if is_tampered { 75 } else { 15 }))?;
    let client = cluster.client(&nodes);
    let status = cluster.wait("the series is known", async move { retry(|| client.status()).await })?;
    nodes.iter().for_each(|node| cluster.kill(*node, false));

    let truth = Truth {
        written,
        ticks: locked(&ticks).clone(),
        series: status.backup.unwrap_or_default().series,
        is_gapless: keeps_log && !is_tampered,
        has_right_clocks: mistake != Some(Fault::ClockJump),
        retained_since_ms: true_time_ms() - retention_s * 1000,
        first_snapshots: locked(&bucket.0).first_snapshots.clone(),
    };
    cluster.wait("the backup is restored", truth.check(Arc::new(bucket), Chance::new(chance.seed(), 0)))?
}

async fn tick(client: RawClient, ticks: Arc<Mutex<Vec<Tick>>>) {
    let end_ms = true_time_ms() + 35_000;
    while true_time_ms() < end_ms {
        let sent_ms = true_time_ms();
        if let Ok(response) = client.set(set_request("tick", "")).await {
            locked(&ticks).push(Tick {
                sent_ms,
                acknowledged_ms: true_time_ms(),
                revision: revision_of(response.header),
            });
        }
        sleep_ms(200).await;
    }
}

fn make_mistake(
    fault: Fault,
    cluster: &mut Cluster,
    bucket: &FaultyBucket,
    chance: &mut Chance,
) -> Result<(), Violation> {
    let mut chance = Chance::new(chance.seed(), 0);
    let node = cluster.leader().unwrap_or(0);
    if !cluster.faults.strikes(fault, &cluster.nodes[node].name) {
        return Ok(());
    }
    let machine = cluster.nodes[node].machine;
    if fault == Fault::ClockJump {
        cluster.simulation.set_clock_error(machine, chance.pick(&[-3600, 3600, 30 * 86400]));
        cluster.run_for(Duration::from_millis(chance.between(300, 6000)))?;
        cluster.simulation.set_clock_error(machine, 0);
    } else if fault == Fault::Clone {
        let clone = cluster.clone_node(node);
        cluster.start_after(clone, Duration::from_millis(chance.below(1500)));
        cluster.simulation.pause(machine, Duration::from_millis(chance.pick(&[0, 2000, 6000])));
        let client = cluster.client(&[clone]);
        cluster.spawn(async move {
            for _ in 0..100 {
                retry(|| client.set(set_request("log/clone", ""))).await;
                sleep_ms(100).await;
            }
        });
    } else {
        let percent = chance.pick(&[10, 30, 100]);
        locked(&bucket.0).stored.retain(|_, _| !chance.percent(percent));
    }
    Ok(())
}

impl Truth {
    async fn check(self, bucket: Arc<dyn Bucket>, mut chance: Chance) -> Result<u64, Violation> {
        let all = Catalog::all(&bucket, &Keys::default(), "")
            .await
            .map_err(|error| Violation(error.to_string()))?;
        let Some(position) = all.iter().position(|catalog| catalog.series.to_string() == self.series) else {
            return Err(Violation(format!("the series {} is missing", self.series)));
        };
        let own = &all[position..=position];
        let spans = own[0].spans();
        // If first snapshots were interrupted or overlapped, the backup begins with the last of them.
        let begun = self.first_snapshots.iter().copied().max().unwrap_or(0);
        if self.is_gapless {
            require!(all.len() == 1, "there is a second series, but no clone");
            let is_whole = spans.iter().all(|span| {
                span.gap.is_none() || span.gap == Some(Gap::Recorded) && span.to.index.get() < begun
            });
            require!(is_whole, "the logs were kept, but there are gaps: {spans:?}");
        }

        // A run is much shorter than the hour by which a clock jumps back.
        let begins_behind = spans.first().is_some_and(|span| span.from.time_ms + 1_800_000 < true_time_ms());
        let mut goals = vec![(Goal::Latest, true)];
        for _ in 0..self.ticks.len().min(8) {
            let tick = chance.pick(&self.ticks);
            // No revision exceeds its index by more than one, so this point follows the first snapshot.
            let is_due = self.is_gapless
                && tick.revision > begun + 1
                && tick.sent_ms > self.retained_since_ms + DRIFT_MS;
            goals.push((Goal::Revision(Revision::new(tick.revision)), is_due));
            goals.push((Goal::Time(tick.acknowledged_ms + DRIFT_MS), is_due && self.has_right_clocks));
        }

        let mut verified = 0;
        for (goal, is_due) in goals {
            let mut restored = restore(&all, goal, OnMismatch::Fail, Budget::default(), &mut |_, _| {}).await;
            if matches!(&restored, Err(Error::NotFound(why)) if why.contains("--series")) {
                restored = restore(own, goal, OnMismatch::Fail, Budget::default(), &mut |_, _| {}).await;
            }
            match restored {
                Ok(state) => {
                    self.compare(goal, &state, begins_behind)?;
                    verified += state.store.len() as u64;
                }
                Err(error) => require!(!is_due, "{goal:?} cannot be restored: {error}"),
            }
        }
        Ok(verified)
    }

    fn compare(&self, goal: Goal, state: &State, begins_behind: bool) -> Result<(), Violation> {
        let revision = state.store.revision().get();
        let newest = self.written.values().map(|kv| kv.mod_revision).max().unwrap_or(1);
        // If the clock was already behind at the oldest snapshot, the restore can only warn.
        let may_be_later = begins_behind
            && state.warnings.iter().any(|warning| warning.contains("nothing confirms the leader's clock"));
        let is_at_goal = match goal {
            Goal::Latest => revision >= newest && self.ticks.iter().all(|tick| tick.revision <= revision),
            Goal::Revision(wanted) => revision == wanted.get(),
            Goal::Time(time_ms) => self.ticks.iter().all(|tick| {
                if tick.revision <= revision {
                    may_be_later || tick.sent_ms < time_ms + DRIFT_MS
                } else {
                    tick.acknowledged_ms + DRIFT_MS > time_ms
                }
            }),
        };
        require!(is_at_goal, "{goal:?} gives {}", state.point());

        let expected =
            self.written.values().filter(|kv| kv.mod_revision <= revision).map(|kv| kv.key.as_bytes());
        let found = state
            .store
            .range(&KeyRange::prefix(&"log/".into()))
            .filter(|(_, stored)| stored.mod_revision.get() <= newest);
        require!(found.map(|(key, _)| key).eq(expected), "{goal:?} has the wrong keys");
        require!(state.store.get(b"log/clone").is_none(), "{goal:?} has a write of the clone");
        Ok(())
    }
}
