//! Workload: clients on separate machines contend for one lock or election, and are paused at random.
//!
//! Invariants: two clients never both believe that they hold the lock, each by its own clock. No lease expires while
//! its holder relies on it. Writes under the lock are fenced, so an earlier holder cannot write after a later one. No
//! client waits for a free lock, a holder notices when it loses the lock, and an unrenewed lease expires in time even
//! on slow nodes. Other clients share a [`semaphore`].

mod semaphore;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_client::{Client, Error, Lock, RawClient, v1};
use lograft_fuzz_helpers::chance::Chance;
use tokio::time::{Instant, timeout};

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::interpose::Clock;
use crate::keys::model::Answer;
use crate::keys::requests::Generator;
use crate::keys::transport::Transport;
use crate::{Verdict, Violation, get_request, locked, require, retry, set_request, sleep_ms};

const CONTENDERS: usize = 4;
const LOCK: &str = "job";
/// The prefix of the keys that are written under the lock.
const GUARDED: &str = "guarded/";
/// Duration of the fault injection phase.
const FAULTS: Duration = Duration::from_secs(25);
/// Without faults, every client learns of a change within this time.
const SOON: Duration = Duration::from_secs(3);

/// Observations shared by the contenders.
#[derive(Debug, Default)]
struct Held {
    by: Option<(usize, Arc<Lock>, Clock)>,
    /// The holder's number for each write under the lock, by revision.
    written: BTreeMap<u64, u64>,
    /// How often each contender has held the lock.
    turns: [u64; CONTENDERS],
    verdict: Verdict,
}

type Shared = Arc<Mutex<Held>>;

impl Held {
    fn take(&mut self, number: usize, lock: &Arc<Lock>) {
        if !lock.is_held() {
            return;
        }
        tracing::info!(key = lock.key(), "lock acquired");
        if let Some((other, ..)) =
            self.by.as_ref().filter(|(_, theirs, clock)| clock.scope(|| theirs.is_held()))
        {
            self.verdict.violate(format!("{other} and {number} hold the lock at the same time"));
        }
        self.by = Some((number, Arc::clone(lock), Clock::current()));
        self.turns[number] += 1;
    }

    fn leave(&mut self, number: usize) {
        self.by.take_if(|(holder, ..)| *holder == number);
    }

    /// Records a write under the lock, and checks that holders never go backwards.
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

struct Contender {
    number: usize,
    client: RawClient,
    endpoints: Vec<String>,
    held: Shared,
    chance: Chance,
}

impl Contender {
    async fn run(mut self) {
        loop {
            let ttl = Duration::from_millis(self.chance.between(1_000, 4_000));
            let name = self.number.to_string();
            // Some contenders time out quickly. The others wait longer than the test does.
            let wait_limit = Duration::from_millis(self.chance.pick(&[300, 600_000, 600_000, 600_000]));
            let Ok(Ok(lock)) =
                timeout(wait_limit, Client::from(self.client.clone()).campaign(LOCK, name).ttl(ttl)).await
            else {
                sleep_ms(self.chance.below(200)).await;
                continue;
            };
            let lock = Arc::new(lock);
            locked(&self.held).take(self.number, &lock);
            for _ in 0..self.chance.below(8) {
                // Write even if the lock may be lost: the cluster must reject late writes.
                let written = match self.chance.percent(30) {
                    true => self.write_fenced(&lock).await,
                    false => self.write(lock.lease().id()).await.and_then(|answer| answer.changed_at()),
                };
                if let Some(revision) = written {
                    locked(&self.held).write(revision, lock.revision());
                }
                self.look(&lock).await;
                sleep_ms(self.chance.below(300)).await;
            }
            locked(&self.held).leave(self.number);
            let lease = lock.lease().id();
            // If unlocking fails, the lease expires on its own.
            let Some(lock) = Arc::into_inner(lock) else { continue };
            if self.chance.percent(10) {
                lock.abandon();
            } else if self.chance.percent(90)
                && lock.unlock().await.is_ok()
                && let Some(answer) = self.write(lease).await
                && answer != Answer::NoLease
            {
                locked(&self.held)
                    .verdict
                    .violate(format!("a write fenced by a revoked lease got {answer:?}"));
            }
        }
    }

    /// Sends a write that is fenced by the lock's lease and key. Returns its revision.
    async fn write_fenced(&mut self, lock: &Lock) -> Option<u64> {
        let set = Client::from(self.client.clone()).set("holder", lock.key()).fenced_by(lock);
        // The lock may be lost in between, which only the cluster can detect.
        sleep_ms(self.chance.below(300)).await;
        set.await.ok()
    }

    /// Sends a random write that is fenced by this lease, sometimes twice under one id.
    async fn write(&mut self, lease: u64) -> Option<Answer> {
        let operation = Generator::new(self.chance.seed(), GUARDED, lease).write().with_fence(Some(lease));
        let endpoint = self.endpoints[self.chance.index(self.endpoints.len())].clone();
        let mut transports = [Transport::Library(self.client.clone()), Transport::Http(endpoint, None)];
        self.chance.shuffle(&mut transports);
        let id = format!("{:x}", self.chance.seed());
        let answer = transports[0].send(&operation, &id).await.ok()?;
        tracing::debug!("over {}: {operation:?}: {answer:?}", transports[0]);
        // A retry must return the first answer, even if the lease has expired since.
        if self.chance.percent(25)
            && let Ok(again) = transports[1].send(&operation, &id).await
            && again != answer
        {
            locked(&self.held).verdict.violate(format!("{operation:?} got {answer:?}, and then {again:?}"));
        }
        Some(answer)
    }

    /// Checks that the election reports this contender as leader while it holds the lock.
    async fn look(&mut self, lock: &Lock) {
        if self.chance.percent(20) {
            drop(lock.proclaim(self.number.to_string()).await);
        }
        let Ok(leader) = self.client.leader(LOCK).await else { return };
        let is_own = |kv: &v1::KeyValue| kv.key == lock.key() && kv.value == self.number.to_string();
        if lock.is_held() && !leader.kv.as_ref().is_some_and(is_own) {
            locked(&self.held).verdict.violate(format!(
                "{} holds the lock, but the election's leader is {:?}",
                lock.key(),
                leader.kv
            ));
        }
    }
}

/// Holds one lease after another, and renews each manually, at random nodes and ever closer to expiry.
async fn rely_on_leases(clients: Vec<RawClient>, verdict: Verdict, mut chance: Chance) {
    loop {
        let sent = Instant::now();
        let ttl_ms = chance.between(500, 3_000);
        let grant = v1::GrantRequest { ttl_ms, ..Default::default() };
        let Ok(lease) = clients[chance.index(clients.len())].grant(grant).await else {
            sleep_ms(100).await;
            continue;
        };
        let mut until = sent + Duration::from_millis(lease.ttl_ms);
        while Instant::now() < until {
            sleep_ms(chance.below(ttl_ms)).await;
            let sent = Instant::now();
            match clients[chance.index(clients.len())].keep_alive(lease.id).await {
                Ok(kept) if kept.ttl_ms > 0 => until = sent + Duration::from_millis(kept.ttl_ms),
                Ok(_) if Instant::now() < until => {
                    return verdict
                        .violate(format!("lease {} expired while its holder relied on it", lease.id));
                }
                Ok(_) | Err(_) => {}
            }
        }
    }
}

/// Checks, without faults, that a client whose key is deleted loses the lock at once, and that the next waiter gets it.
async fn check_lock_loss(
    client: RawClient,
    by_setting: bool,
    delay_ms: u64,
) -> Result<Result<(), Violation>, Error> {
    let queue = || Client::from(client.clone()).lock("taken").ttl(Duration::from_secs(600)).join();
    let first = queue().await?;
    let second = queue().await?;
    let third = queue().await?;
    first.turn().await?;
    let remove = async |key: String| match by_setting {
        true => client.set(set_request(&key, "")).await.map(drop),
        false => client.delete(v1::DeleteRequest { key, ..Default::default() }).await.map(drop),
    };
    let mut turn = Box::pin(third.turn());
    drop(timeout(Duration::from_millis(200), &mut turn).await);
    // The waiter reads the queue at about the moment when its key is deleted.
    let looks = async {
        sleep_ms(delay_ms).await;
        second.turn().await
    };
    let (removed, seconds_turn) =
        futures_util::future::join(remove(second.key().to_owned()), timeout(SOON, looks)).await;
    removed?;
    let has_overtaken = timeout(Duration::from_millis(300), &mut turn).await.is_ok();
    remove(first.key().to_owned()).await?;
    let is_notified = timeout(SOON, first.lost()).await.is_ok();
    let lease = first.lease().id();
    first.abandon();
    Ok(async {
        require!(!has_overtaken, "a waiter acquired a held lock when its predecessor left the queue");
        require!(is_notified, "a holder was not notified that its key was deleted");
        require!(
            seconds_turn.is_ok_and(|turn| turn.is_err()),
            "a waiter without a key has the lock, or still waits"
        );
        require!(timeout(SOON, turn).await == Ok(Ok(())), "a client waits for a free lock");
        let revoked = async { while retry(|| client.keep_alive(lease)).await.ttl_ms > 0 {} };
        require!(timeout(SOON, revoked).await.is_ok(), "a lock that was taken away keeps its lease");
        Ok(())
    }
    .await)
}

/// Whether a lease that the library keeps alive lasts longer than its time to live.
async fn is_renewed(client: RawClient) -> Result<bool, Error> {
    let lease = Client::from(client.clone()).lease(SOON / 2).await?;
    tokio::time::sleep(SOON).await;
    Ok(lease.is_held())
}

/// Grants a lease for [`SOON`] and returns how long its key survives while a client only polls the TTL. Returns `None`
/// if the leader changed meanwhile, which extends the lease.
async fn outlive(client: RawClient) -> Result<Option<Duration>, Error> {
    let lease =
        client.grant(v1::GrantRequest { ttl_ms: SOON.as_secs() * 1000, ..Default::default() }).await?;
    let granted = Instant::now();
    client.set(v1::SetRequest { lease: lease.id, ..set_request("short", "") }).await?;
    loop {
        drop(client.time_to_live(v1::TimeToLiveRequest { id: lease.id, ..Default::default() }).await);
        let stayed = granted.elapsed();
        let found = client.get(get_request("short")).await?;
        if found.kv.is_none() {
            return Ok((found.header.map(|of| of.term) == lease.header.map(|of| of.term)).then_some(stayed));
        }
        sleep_ms(100).await;
    }
}

/// Runs the workload for one seed. Returns the number of responses verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    // With a small history, the watches of waiting clients also receive diffs.
    cluster.history_limit_bytes = chance.pick(&[Some(512), None]);
    let mut nodes = cluster.bootstrap(3);
    cluster.calm()?;
    chance.shuffle(&mut nodes);
    let refused = |error: Error| Violation(format!("without any fault: {error}"));
    cluster
        .wait(
            "a lock is taken away",
            check_lock_loss(cluster.client(&nodes), chance.percent(50), chance.below(20)),
        )?
        .map_err(refused)??;
    let is_renewed =
        cluster.wait("a lease is kept alive", is_renewed(cluster.client(&nodes[..1])))?.map_err(refused)?;
    require!(is_renewed, "without any fault, a lease expired although it was kept alive");
    let stayed = cluster.wait("a lease expires", outlive(cluster.client(&nodes)))?.map_err(refused)?;
    require!(
        stayed.is_some_and(|stayed| stayed < SOON * 4 / 3),
        "without any fault, a lease of {SOON:?} lives for {stayed:?}"
    );
    if let Some(leader) = cluster.leader().filter(|_| chance.percent(30))
        && cluster.faults.strikes(Fault::SlowTurns, "the leader")
    {
        cluster.simulation.slow_down(cluster.nodes[leader].machine, 3 * SOON);
        let stayed = cluster.wait("a lease expires", outlive(cluster.client(&nodes)))?.ok().flatten();
        require!(stayed < Some(2 * SOON), "a lease of {SOON:?} has lived for {stayed:?}");
    }
    let held = Arc::new(Mutex::new(Held { verdict: cluster.verdict.clone(), ..Held::default() }));
    let mut machines = Vec::new();
    for number in 0..CONTENDERS {
        chance.shuffle(&mut nodes);
        let client = cluster.client(&nodes);
        let endpoints = cluster.endpoints();
        let chance = Chance::new(chance.seed(), 0);
        machines.push(cluster.spawn_on_own_machine(
            Contender { number, client, endpoints, held: Arc::clone(&held), chance }.run(),
        ));
    }
    let pool = Arc::new(Mutex::new(semaphore::Semaphore::default()));
    for number in 0..semaphore::CONTENDERS {
        chance.shuffle(&mut nodes);
        let client = cluster.client(&nodes).into();
        let chance = Chance::new(chance.seed(), 0);
        let contender =
            semaphore::contend(number, client, Arc::clone(&pool), cluster.verdict.clone(), chance);
        machines.push(cluster.spawn_on_own_machine(contender));
    }
    let each = nodes.iter().map(|node| cluster.client(&[*node])).collect();
    cluster.spawn(rely_on_leases(each, cluster.verdict.clone(), Chance::new(chance.seed(), 0)));
    let until = cluster.simulation.now() + FAULTS;
    while cluster.simulation.now() < until {
        cluster.run_for(Duration::from_millis(chance.below(2_000)))?;
        let any = chance.index(machines.len());
        let aims = chance.percent(50);
        let pause = Duration::from_millis(chance.below(6_000));
        let sleeper = locked(&held).by.as_ref().filter(|_| aims).map_or(any, |(holder, ..)| *holder);
        if chance.percent(60) {
            cluster.strike(chance);
        } else if cluster.faults.strikes(Fault::Pause, &format!("client{}", sleeper + 1)) {
            cluster.simulation.pause(machines[sleeper], pause);
        }
    }
    cluster.calm()?;
    let before = locked(&held).turns;
    let all_have_had_it =
        |_: &Cluster| locked(&held).turns.iter().zip(before).all(|(now, before)| *now > before).then_some(());
    cluster.until("each contender gets the lock", all_have_had_it)?;
    let before = locked(&pool).turns;
    cluster.until("each contender gets a slot, and three share the semaphore", |_| {
        let pool = locked(&pool);
        let all_have_had_it = pool.turns.iter().zip(before).all(|(now, before)| *now > before);
        (all_have_had_it && pool.most_holders == 3).then_some(())
    })?;
    let held = locked(&held);
    Ok(held.turns.iter().sum::<u64>() + held.written.len() as u64)
}
