//! Deterministic simulation testing (DST) of the whole program: real servers, with their listeners, peer links, log
//! threads and snapshots, and real clients, in one process and on one thread. A seed determines the entire run.
//!
//! `testing/node-sim` simulates only the core of a node, at a million events per second. This crate runs the code that
//! ships, and finds integration bugs: in bootstrap and joining, peer links, client retries, and backup restore.
//!
//! Modules:
//! - [`simulation`]: machines, processes and their clock
//! - `network`, `disk`, `threads`, `interpose`: the simulated operating system
//! - [`cluster`]: starting and stopping nodes, and cluster-wide invariants
//! - [`faults`]: fault injection
//! - the workloads: [`lifecycle`], [`keys`], [`locks`], [`auth`], [`certificates`], [`liveness`], [`backup`],
//!   [`majority`], [`takeover`], [`recovery`], [`identity`], [`rejoin`], [`rollout`], [`services`],
//!   [`deployments`], [`neighbors`], [`schemas`], [`proxy`]
//! - [`play`]: running one seed, and minimizing a failure
//! - [`cost`]: a load without faults, whose instructions are counted
//!
//! Limitations: threads switch only where they block, so data races are not detected; `scripts/soak-parts/schedules`
//! looks for those. Computation takes no simulated time, unless a machine is paused or slow, or a workload sets a
//! duration for blocking jobs.

pub mod auth;
pub mod backup;
pub mod certificates;
pub mod cluster;
pub mod cost;
pub mod deployments;
mod disk;
pub mod faults;
mod http;
pub mod identity;
mod interpose;
pub mod keys;
pub mod lifecycle;
pub mod liveness;
pub mod locks;
pub mod majority;
pub mod neighbors;
pub mod network;
pub mod play;
pub mod proxy;
pub mod recovery;
pub mod rejoin;
pub mod rollout;
pub mod schemas;
pub mod services;
pub mod simulation;
pub mod takeover;
mod threads;
pub mod trace;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lograft_client::{RawClient, v1};

/// How long the cluster may take to recover after the faults have ended.
const RECOVERY: Duration = Duration::from_secs(60);

/// A violated invariant, with its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

/// Holds the first violation that any task has reported. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Verdict(Arc<Mutex<Option<Violation>>>);

impl Verdict {
    /// Reports a violation. Only the first one is kept.
    pub fn violate(&self, what: String) {
        tracing::error!("{what}");
        locked(&self.0).get_or_insert(Violation(what));
    }

    fn check(&self) -> Result<(), Violation> {
        locked(&self.0).take().map_or(Ok(()), Err)
    }
}

/// Returns early with a [`Violation`] unless the condition holds.
macro_rules! require {
    ($holds:expr, $($what:tt)+) => {
        if !$holds {
            return Err($crate::Violation(format!($($what)+)));
        }
    };
}
use require;

/// Retries `attempt` until it succeeds.
async fn retry<T, E, F: Future<Output = Result<T, E>>>(mut attempt: impl FnMut() -> F) -> T {
    loop {
        if let Ok(done) = attempt().await {
            return done;
        }
        sleep_ms(100).await;
    }
}

/// Keys, by their names.
type Map = BTreeMap<String, v1::KeyValue>;

/// Reads all keys with a prefix, page by page.
async fn read_all(client: RawClient, prefix: &str) -> Map {
    let mut all = Map::new();
    loop {
        let start_after = all.keys().next_back().cloned().unwrap_or_default();
        let list = v1::ListRequest { prefix: prefix.to_owned(), start_after, ..Default::default() };
        let page = retry(|| client.list(list.clone())).await;
        all.extend(page.kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        if !page.more {
            return all;
        }
    }
}

/// Grants the lease with this id for an hour.
async fn grant(client: RawClient, id: u64) {
    while retry(|| client.keep_alive(id)).await.ttl_ms == 0 {
        drop(client.grant(v1::GrantRequest { id, ttl_ms: 3_600_000, ..Default::default() }).await);
    }
}

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

fn revision_of(header: Option<v1::Header>) -> u64 {
    header.expect("each response has a header").revision
}

fn set_request(key: &str, value: &str) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), value: value.to_owned(), ..Default::default() }
}

fn get_request(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned(), ..Default::default() }
}

/// Locks a mutex and ignores poisoning, which killing a simulated process may cause.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}
