//! Workload: clients on machines of their own want the same lock, and pause while they hold it.
//!
//! Two clients never believe at the same time that they hold it. What is written under it never goes back to an earlier
//! holder, however late that one wakes up. And nobody waits for a free lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::client::{Client, Lock, v1};
use lograft_fuzzing::chance::Chance;
use tokio::time::sleep;

use crate::cluster::{Cluster, NETWORK};
use crate::play::Summary;
use crate::trace::Trace;
use crate::{Verdict, Violation, locked};

const CONTENDERS: u8 = 4;
/// How long faults strike.
const FAULTS: Duration = Duration::from_secs(25);
/// By then, each contender must have had the lock once the faults have ended.
const RECOVERY: Duration = Duration::from_secs(60);

/// What the contenders know.
#[derive(Debug, Default)]
struct Held {
    by: Option<(u8, Arc<Lock>)>,
    /// By revision, the holder's number in what was written under the lock.
    written: BTreeMap<u64, u64>,
    /// How often each contender has had it.
    turns: [u64; CONTENDERS as usize],
    verdict: Verdict,
}

type Shared = Arc<Mutex<Held>>;

impl Held {
    fn take(&mut self, number: u8, lock: &Arc<Lock>) {
        if !lock.is_held() {
            return;
        }
        if let Some((other, _)) = self.by.as_ref().filter(|(_, theirs)| theirs.is_held()) {
            self.verdict.violate(format!("{other} and {number} hold the lock at the same time"));
        }
        self.by = Some((number, Arc::clone(lock)));
        self.turns[usize::from(number)] += 1;
    }

    fn leave(&mut self, number: u8) {
        self.by.take_if(|(holder, _)| *holder == number);
    }

    /// Something was written under the lock at this revision.
    fn write(&mut self, revision: u64, holder: u64) {
        let before = self.written.range(..revision).next_back().map(|(_, holder)| *holder);
        let after = self.written.range(revision..).next().map(|(_, holder)| *holder);
        if before.is_some_and(|before| before > holder) || after.is_some_and(|after| after < holder) {
            self.verdict.violate(format!(
                "holder {holder} writes at revision {revision}, between {before:?} and {after:?}"
            ));
        }
        self.written.insert(revision, holder);
    }
}

async fn contend(client: Client, number: u8, held: Shared, mut chance: Chance) {
    loop {
        let ttl = Duration::from_millis(chance.between(1_000, 4_000));
        let Ok(lock) = client.lock("job", ttl).await else {
            sleep(Duration::from_millis(chance.below(200))).await;
            continue;
        };
        let lock = Arc::new(lock);
        locked(&held).take(number, &lock);
        for _ in 0..chance.below(6) {
            let set = v1::SetRequest {
                key: "guarded".to_owned(),
                value: lock.revision().to_string(),
                if_lease: Some(lock.lease().id()),
                ..Default::default()
            };
            // Whether the lock is still held does not matter: the cluster has to refuse late writes.
            if let Ok(response) = client.set(set).await {
                locked(&held).write(response.header.map_or(0, |header| header.revision), lock.revision());
            }
            sleep(Duration::from_millis(chance.below(300))).await;
        }
        locked(&held).leave(number);
        if let Some(lock) = Arc::into_inner(lock).filter(|_| chance.percent(80)) {
            // If that fails, it ends by itself.
            drop(lock.unlock().await);
        }
    }
}

/// Plays a seed.
///
/// # Errors
/// What must never happen, happened.
pub fn run(seed: u64, trace: Trace) -> Result<Summary, Violation> {
    let mut chance = Chance::new(seed, 7);
    let mut cluster = Cluster::new(seed, trace, NETWORK);
    let mut nodes = cluster.found(3);
    let held = Held { verdict: cluster.verdict.clone(), ..Held::default() };
    let held = Arc::new(Mutex::new(held));
    let mut machines = Vec::new();
    for number in 0..CONTENDERS {
        chance.shuffle(&mut nodes);
        let own = Chance::new(chance.seed(), number.into());
        let contending = contend(cluster.client(&nodes), number, Arc::clone(&held), own);
        let address = cluster.client_address(number + 1);
        let machine = cluster.simulation.add_machine(&format!("client {number}"), address);
        drop(cluster.simulation.start(machine, contending));
        machines.push(machine);
    }
    let mut faults = 0;
    while cluster.simulation.now() < FAULTS {
        let pause = Duration::from_millis(chance.below(2_000));
        cluster.run_for(pause)?;
        if chance.percent(60) {
            let pause = Duration::from_millis(chance.below(6_000));
            cluster.simulation.pause(chance.pick(&machines), pause);
        } else {
            cluster.strike(&mut chance);
        }
        faults += 1;
    }
    cluster.recover();
    // Nobody sleeps any more after that, and no lease of somebody who slept is left.
    cluster.run_for(Duration::from_secs(12))?;
    let before = locked(&held).turns;
    let until = cluster.simulation.now() + RECOVERY;
    while locked(&held).turns.iter().zip(before).any(|(now, before)| *now == before) {
        cluster.run_for(Duration::from_millis(100))?;
        if cluster.simulation.now() > until {
            let turns = locked(&held).turns;
            return Err(Violation(format!(
                "somebody waits for the lock in vain: from {before:?} to {turns:?}"
            )));
        }
    }
    let turns = locked(&held).turns.iter().sum();
    // What they hold belongs to their processes.
    locked(&held).by = None;
    Ok(cluster.summary(turns, faults))
}
