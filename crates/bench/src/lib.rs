//! The load generator of `lograft bench`: many clients that read and write keys, and what they measure.
//!
//! It is generic over its [`Target`], so that the same load can run against another store.
//!
//! - **Closed loop**: each client sends its next operation when its last one has ended.
//! - **Open loop** ([`Plan::rate`]): operations are due at fixed times, and latency counts from the time when an
//!   operation was due. An operation that had to wait for a slow one is thus slow, too: there is no coordinated
//!   omission.
//! - A write is retried only after a node has rejected it, so it is applied at most once. Failed operations are counted
//!   by outcome.
//! - The seed determines which keys each client draws. A value follows from the seed, its key and a sequence number, so
//!   the check keeps two numbers per key instead of the values.
//!
//! # Caveats
//! - Each client has at most one operation in flight, also in an open loop. If an operation was due but no client was
//!   free before the end, it is not sent; [`Part::unsent`] counts it.
//! - On the same machine, the load generator competes for CPU time with the nodes that it measures.
//! - The keys stay in the store; [`Plan::has_key`] recognizes them.

mod check;
mod keys;
mod plan;
mod schedule;
mod tally;

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

pub use check::CheckReport;
use check::Ledger;
use keys::Keys;
pub use plan::{Distribution, MAX_KEYS, PREFIX, Plan};
use schedule::Schedule;
pub use tally::{Part, Tally};

use lograft_client::{Error, RawClient, v1};

/// How long a client waits after it could not connect. A refused connection fails at once: without a pause, the client
/// would spin.
const PAUSE_WITHOUT_CONNECTION: Duration = Duration::from_millis(10);

/// One connection to a store. Operations run concurrently on it.
pub trait Target: Send + Sync + 'static {
    /// Stores a value and returns the revision of this write. Must not apply it twice.
    fn set(&self, key: String, value: String) -> impl Future<Output = Result<u64, Error>> + Send;

    /// Reads a key: linearizably, or serializably from the node's own state.
    fn get(
        &self,
        key: String,
        serializable: bool,
    ) -> impl Future<Output = Result<Option<KeyContent>, Error>> + Send;
}

/// A key's value and mod_revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyContent {
    /// The value.
    pub value: String,
    /// The revision of the write that stored it.
    pub mod_revision: u64,
}

/// A client with one endpoint acts as one connection, and reconnects automatically.
impl Target for RawClient {
    async fn set(&self, key: String, value: String) -> Result<u64, Error> {
        let set = v1::SetRequest { key, value, ..v1::SetRequest::default() };
        let answer = Self::set(self, set).await?;
        Ok(answer.header.unwrap_or_default().revision)
    }

    async fn get(&self, key: String, serializable: bool) -> Result<Option<KeyContent>, Error> {
        let answer = Self::get(self, v1::GetRequest { key, serializable, ..Default::default() }).await?;
        Ok(answer.kv.map(|kv| KeyContent { value: kv.value, mod_revision: kv.mod_revision }))
    }
}

/// A benchmark over a set of connections. Its phases run in order: [`Self::fill`], [`Self::run`], [`Self::check`].
#[derive(Debug)]
pub struct Load<T> {
    plan: Plan,
    connections: Vec<T>,
    /// The sequence number of the next write, starting at 1.
    sequence: AtomicU64,
    /// The number of completed operations in all phases.
    done: AtomicU64,
    stopped: AtomicBool,
    ledger: Option<Ledger>,
}

/// The measurements shared by all clients in one phase.
struct Meter {
    /// Operations that were due before this time belong to the warm-up.
    begin: Instant,
    reads: Mutex<Tally>,
    writes: Mutex<Tally>,
}

impl<T: Target> Load<T> {
    /// A load on these connections, which are used in turn: by the client's number in a closed loop, by the operation's
    /// number in an open loop.
    ///
    /// # Panics
    /// If there is no connection.
    pub fn new(plan: Plan, connections: Vec<T>) -> Arc<Self> {
        assert!(!connections.is_empty(), "a benchmark must have at least one connection");
        let ledger = plan.check.then(|| Ledger::new(plan.keys.max(plan.fill)));
        Arc::new(Self {
            plan,
            connections,
            sequence: AtomicU64::new(1),
            done: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            ledger,
        })
    }

    /// Returns the number of completed operations in all phases.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Stops the load. Operations in flight finish, but no new ones are sent in this or any later phase.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::stop`] was called.
    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Opens all connections by sending a read on each.
    ///
    /// # Errors
    /// Returns the first error that is not a connection failure, or else all connection failures in one error.
    pub async fn connect(&self) -> Result<(), Error> {
        let reads = self.connections.iter().map(|connection| connection.get(self.plan.key(0), true));
        let mut refused = BTreeSet::new();
        for read in futures_util::future::join_all(reads).await {
            match read {
                Err(Error::BadConnection(why)) => drop(refused.insert(why.message)),
                read => drop(read?),
            }
        }
        let refused: Vec<String> = refused.into_iter().collect();
        if refused.is_empty() { Ok(()) } else { Err(Error::BadConnection(refused.join("; ").into())) }
    }

    /// Writes the keys from 0 to `plan.fill`, each once, in a closed loop.
    pub async fn fill(self: &Arc<Self>) -> Part {
        let meter = Meter::from(Instant::now());
        let next = Arc::new(AtomicU64::new(0));
        self.each_client(&meter, |load, meter, client| {
            let next = Arc::clone(&next);
            async move {
                while let Some(key) = load.take_key(&next, load.plan.fill) {
                    load.write(client, key, Instant::now(), &meter).await;
                }
            }
        })
        .await;
        meter.part(0)
    }

    /// Runs the planned reads and writes for `plan.warm_up` plus `plan.duration`.
    pub async fn run(self: &Arc<Self>) -> Part {
        let now = Instant::now();
        let meter = Meter::from(now + self.plan.warm_up);
        let end = meter.begin + self.plan.duration;
        let schedule = self.plan.rate.map(|rate| Arc::new(Schedule::new(rate, now, end)));
        let clock = schedule.clone().map(|schedule| {
            let load = Arc::clone(self);
            tokio::task::spawn_blocking(move || schedule.run_clock(&load.stopped))
        });
        self.each_client(&meter, |load, meter, client| {
            let schedule = schedule.clone();
            async move {
                let mut keys = Keys::new(&load.plan, client);
                loop {
                    // An open loop spreads operations, not clients, over the connections. Otherwise the clients of a
                    // node that fails at once would take most of the operations.
                    let next = match &schedule {
                        Some(schedule) => schedule.next().await,
                        None => {
                            let now = Instant::now();
                            (now < end && !load.is_stopped()).then_some((client, now))
                        }
                    };
                    let Some((connection, intended)) = next else { break };
                    let key = keys.draw();
                    if keys.draw_is_read() {
                        load.read(connection, key, intended, &meter).await;
                    } else {
                        load.write(connection, key, intended, &meter).await;
                    }
                }
            }
        })
        .await;
        if let Some(clock) = clock {
            clock.await.expect("the task that schedules operations should not panic");
        }
        meter.part(schedule.map_or(0, |schedule| schedule.unsent()))
    }

    /// Reads back every key that has an acknowledged write; `None` if the plan has no check. If a connection fails, the
    /// others are tried before the key counts as unread.
    pub async fn check(self: &Arc<Self>) -> Option<CheckReport> {
        self.ledger.as_ref()?;
        let meter = Meter::from(Instant::now());
        let next = Arc::new(AtomicU64::new(0));
        let checked = Arc::new(Mutex::new(CheckReport::default()));
        self.each_client(&meter, |load, _, client| {
            let next = Arc::clone(&next);
            let checked = Arc::clone(&checked);
            async move {
                let ledger = load
                    .ledger
                    .as_ref()
                    .expect("the read-back check should run only if writes were recorded");
                while let Some(key) = load.take_key(&next, ledger.keys()) {
                    if !ledger.is_checked(key) {
                        continue;
                    }
                    let found = load.read_back(client, key).await;
                    let value = |sequence| load.plan.value(key, sequence);
                    let verdict = found.map(|found| ledger.verify(key, found.as_ref(), value));
                    let mut checked = checked.lock().unwrap_or_else(PoisonError::into_inner);
                    checked.count(&load.plan.key(key), verdict);
                    load.done.fetch_add(1, Ordering::Relaxed);
                }
            }
        })
        .await;
        let checked = checked.lock().unwrap_or_else(PoisonError::into_inner);
        Some(checked.clone())
    }

    async fn each_client<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        meter: &Arc<Meter>,
        work: impl Fn(Arc<Self>, Arc<Meter>, usize) -> F,
    ) {
        let mut clients = JoinSet::new();
        for client in 0..self.plan.clients {
            clients.spawn(work(Arc::clone(self), Arc::clone(meter), client).boxed());
        }
        // Panics if a client has panicked.
        clients.join_all().await;
    }

    /// Hands out each number below `keys` once, until the load is stopped.
    fn take_key(&self, next: &AtomicU64, keys: u64) -> Option<u64> {
        let key = next.fetch_add(1, Ordering::Relaxed);
        (key < keys && !self.is_stopped()).then_some(key)
    }

    fn connection(&self, number: usize) -> &T {
        &self.connections[number % self.connections.len()]
    }

    async fn write(&self, connection: usize, key: u64, intended: Instant, meter: &Meter) {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let value = self.plan.value(key, sequence);
        let written = self.connection(connection).set(self.plan.key(key), value).await;
        if let Some(ledger) = &self.ledger {
            ledger.record_write(key, sequence, &written);
        }
        self.record_result(meter, &meter.writes, intended, written.err(), Tally::fail_write).await;
    }

    async fn read(&self, connection: usize, key: u64, intended: Instant, meter: &Meter) {
        let read = self.connection(connection).get(self.plan.key(key), self.plan.serializable).await;
        self.record_result(meter, &meter.reads, intended, read.err(), Tally::fail_read).await;
    }

    async fn record_result(
        &self,
        meter: &Meter,
        tally: &Mutex<Tally>,
        intended: Instant,
        error: Option<Error>,
        fail: fn(&mut Tally, &Error),
    ) {
        let latency = intended.elapsed();
        self.done.fetch_add(1, Ordering::Relaxed);
        if intended >= meter.begin {
            let mut tally = tally.lock().unwrap_or_else(PoisonError::into_inner);
            match &error {
                None => tally.succeed(latency),
                Some(error) => fail(&mut tally, error),
            }
        }
        if matches!(error, Some(Error::BadConnection(_))) {
            sleep(PAUSE_WITHOUT_CONNECTION).await;
        }
    }

    /// Reads a key, trying each connection until one succeeds, starting with the client's own.
    async fn read_back(&self, client: usize, key: u64) -> Result<Option<KeyContent>, Error> {
        let mut read = self.connection(client).get(self.plan.key(key), false).await;
        for other in 1..self.connections.len() {
            if read.is_ok() || self.is_stopped() {
                break;
            }
            read = self.connection(client + other).get(self.plan.key(key), false).await;
        }
        read
    }
}

impl Meter {
    fn from(begin: Instant) -> Arc<Self> {
        Arc::new(Self { begin, reads: Mutex::default(), writes: Mutex::default() })
    }

    fn part(&self, unsent: u64) -> Part {
        let taken = |tally: &Mutex<Tally>| tally.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Part { elapsed: self.begin.elapsed(), reads: taken(&self.reads), writes: taken(&self.writes), unsent }
    }
}

#[cfg(test)]
mod tests;
