//! Workload: a cluster backs itself up under faults, to a bucket that is slow, fails, and stores parts of objects.
//!
//! Whatever can be restored must be a state that the cluster had. Once the faults end, the backup must catch up.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use lograft_continuous_backup::bucket::{self, Bucket, Pending};
use lograft_continuous_backup::{Catalog, Gap, Goal, OnMismatch, restore};
use lograft_fuzzing::chance::Chance;
use lograft_kv::KeyRange;
use lograft_types::Revision;

use crate::cluster::Cluster;
use crate::lifecycle::ledger::Ledger;
use crate::{Map, Violation, locked, require, sleep_ms};

#[derive(Clone, Debug)]
struct FaultyBucket(Arc<Mutex<Objects>>);

#[derive(Debug)]
struct Objects {
    stored: BTreeMap<String, Bytes>,
    chance: Chance,
    failure_percent: u64,
    has_whole_snapshot: bool,
    /// The indexes of the snapshots whose uploads began before any had finished. They had no backup to continue.
    first_snapshots: Vec<u64>,
}

impl Objects {
    fn attempt(&mut self) -> io::Result<()> {
        if self.chance.percent(self.failure_percent) { Err(io::Error::other("injected")) } else { Ok(()) }
    }
}

impl FaultyBucket {
    /// An operation can fail before or after it takes effect.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Objects) -> io::Result<T> + Send + 'static,
    ) -> Pending<T> {
        let objects = Arc::clone(&self.0);
        Box::pin(async move {
            let is_slow = locked(&objects).attempt().is_err();
            let delay_ms = locked(&objects).chance.below(if is_slow { 3_000 } else { 20 });
            sleep_ms(delay_ms).await;
            let mut objects = locked(&objects);
            objects.attempt()?;
            let result = work(&mut objects)?;
            objects.attempt().map(|()| result)
        })
    }
}

impl Bucket for FaultyBucket {
    fn put(&self, path: String, data: Bytes) -> Pending<()> {
        if let Some((_, name)) = path.split_once("/parts/")
            && !locked(&self.0).has_whole_snapshot
        {
            let index = name.split_once('-').and_then(|(index, _)| index.parse().ok());
            locked(&self.0).first_snapshots.push(index.expect("a name should begin with an index"));
        }
        self.run(move |objects| {
            objects.stored.entry(path.clone()).or_insert_with(|| data.slice(..data.len() / 2));
            objects.attempt()?;
            objects.has_whole_snapshot |= path.contains("/snapshots/");
            objects.stored.insert(path, data);
            Ok(())
        })
    }

    fn get(&self, path: String) -> Pending<Bytes> {
        self.run(move |objects| objects.stored.get(&path).cloned().ok_or(io::ErrorKind::NotFound.into()))
    }

    fn delete(&self, path: String) -> Pending<()> {
        self.run(move |objects| {
            objects.stored.remove(&path);
            Ok(())
        })
    }

    fn list(&self, dir: String, after: String) -> Pending<Vec<(String, u64)>> {
        self.run(move |objects| {
            let later = objects.stored.range(format!("{dir}/{after}")..);
            Ok(later
                .map_while(|(path, data)| Some((path.strip_prefix(&dir)?[1..].to_owned(), data.len() as u64)))
                .collect())
        })
    }

    fn directories(&self) -> Pending<Vec<String>> {
        self.run(|objects| {
            let mut dirs: Vec<_> =
                objects.stored.keys().filter_map(|path| Some(path.split_once('/')?.0.to_owned())).collect();
            dirs.dedup();
            Ok(dirs)
        })
    }
}

/// Runs the workload for one seed. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let objects = Arc::new(Mutex::new(Objects {
        stored: BTreeMap::new(),
        chance: Chance::new(chance.seed(), 0),
        failure_percent: 0,
        has_whole_snapshot: false,
        first_snapshots: Vec::new(),
    }));
    let bucket: Arc<dyn Bucket> = Arc::new(FaultyBucket(Arc::clone(&objects)));
    bucket::simulate(Arc::clone(&bucket));
    cluster.limits.min_log_bytes = chance.pick(&[0, 1 << 30]);
    // A node with a full disk gives up the log that it keeps for the backup.
    cluster.faults.excluded = (cluster.limits.min_log_bytes > 0).then_some(crate::faults::Fault::FullDisk);
    let (ledger, retention) = (Ledger::default(), chance.pick(&["20s", "60s", "7d"]));
    for node in cluster.bootstrap(3) {
        cluster.kill(node, true);
        cluster.nodes[node]
            .flags
            .extend([("backup-url", "s3://bucket".to_owned()), ("backup-retention", retention.to_owned())]);
    }
    cluster.calm()?;
    ledger.start_writers(cluster, 2, chance);
    for _ in 0..5 {
        locked(&objects).failure_percent = chance.pick(&[0, 5, 20, 100]);
        cluster.disturb(Duration::from_secs(7), chance)?;
    }
    locked(&objects).failure_percent = 0;
    cluster.calm()?;
    let written = ledger.settle(cluster)?;
    cluster.run_for(Duration::from_secs(10))?;
    cluster.all().into_iter().for_each(|node| cluster.kill(node, false));
    let is_gapless = cluster.limits.min_log_bytes > 0;
    let first_snapshots = locked(&objects).first_snapshots.clone();
    let checked = check(bucket, written, is_gapless, first_snapshots, Chance::new(chance.seed(), 0));
    cluster.wait("the backup is restored", checked)?
}

/// Each key in `written` was set once, so its revision says which states have it.
async fn check(
    bucket: Arc<dyn Bucket>,
    written: Map,
    is_gapless: bool,
    first_snapshots: Vec<u64>,
    mut chance: Chance,
) -> Result<u64, Violation> {
    let all = Catalog::all(&bucket, "").await.map_err(|error| Violation(error.to_string()))?;
    let (spans, mut goals, mut verified) = (all[0].spans(), vec![Goal::Latest], 0);
    require!(spans.iter().all(|span| span.gap != Some(Gap::Missing)), "objects are missing: {spans:?}");
    // If first snapshots were interrupted or overlapped, the backup begins with the last of them.
    let first = spans.iter().rposition(|span| first_snapshots.contains(&span.from.index.get()));
    let begun = &spans[first.unwrap_or(0)..];
    require!(!is_gapless || begun.len() == 1, "the logs were kept, but there are gaps: {spans:?}");
    let newest = written.values().map(|kv| kv.mod_revision).max().unwrap_or(1);
    goals.extend((0..10).map(|_| Goal::Revision(Revision::new(1 + chance.below(newest)))));
    // By their names, partial objects look whole. So only a point that is known to be good vouches for later ones.
    goals.sort_by_key(|goal| if let Goal::Revision(revision) = goal { revision.get() } else { u64::MAX });
    for goal in goals {
        let last = if let Goal::Revision(revision) = goal { revision.get() } else { newest };
        match restore(&all, goal, OnMismatch::Fail, &mut |_, _| {}).await {
            Ok(state) => {
                let expected =
                    written.values().filter(|kv| kv.mod_revision <= last).map(|kv| kv.key.as_bytes());
                let found = state
                    .store
                    .range(&KeyRange::prefix(&"log/".into()))
                    .filter(|(_, stored)| stored.mod_revision.get() <= newest);
                require!(found.map(|(key, _)| key).eq(expected), "{goal:?} has the wrong keys");
                verified += state.store.len() as u64;
            }
            Err(error) => require!(
                goal != Goal::Latest && (!is_gapless || verified == 0 || last < begun[0].from.revision.get()),
                "{goal:?} cannot be restored: {error}"
            ),
        }
    }
    Ok(verified)
}
