//! Deterministic simulation testing of the whole program: real servers with their ports, links, log threads and database
//! files, and real clients, in one process and on one thread. A seed determines everything.
//!
//! `testing/sim` simulates the core of a node, a million events a second. This crate runs what people get, and finds what
//! goes wrong between the parts: in founding and joining, links, the client library's retries, restored backups.
//!
//! Where to read on:
//! - [`simulation`]: machines, processes and their clock
//! - `network`, `disk`, `threads`, `interpose`: what takes the place of the operating system
//! - [`cluster`]: nodes as operators see them, and what must never be seen of them
//! - [`faults`]: what happens to them
//! - the workloads: [`lifecycle`], [`keys`], [`locks`], [`auth`], [`certificates`], [`liveness`]
//! - [`play`]: one seed, and how one that fails is shortened
//! - [`cost`]: a load without faults, whose instructions are counted
//!
//! Caveats: threads take turns only where they wait, so races between threads stay unseen; `scripts/schedules` looks for
//! those. Computing takes no time, unless a machine is paused or slow.

pub mod auth;
pub mod certificates;
pub mod cluster;
pub mod cost;
mod disk;
pub mod faults;
mod http;
mod interpose;
pub mod keys;
pub mod lifecycle;
pub mod liveness;
pub mod locks;
pub mod network;
pub mod play;
pub mod simulation;
mod threads;
pub mod trace;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lograft::client::{Client, v1};

/// By then, everything must work again once the faults have ended.
const RECOVERY: Duration = Duration::from_secs(60);

/// Something that must never happen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

/// The first violation that anybody has seen. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Verdict(Arc<Mutex<Option<Violation>>>);

impl Verdict {
    /// Something was seen that must never happen.
    pub fn violate(&self, what: String) {
        tracing::error!("{what}");
        locked(&self.0).get_or_insert(Violation(what));
    }

    fn check(&self) -> Result<(), Violation> {
        locked(&self.0).take().map_or(Ok(()), Err)
    }
}

/// Ends a function with a [`Violation`] unless something holds.
macro_rules! require {
    ($holds:expr, $($what:tt)+) => {
        if !$holds {
            return Err($crate::Violation(format!($($what)+)));
        }
    };
}
use require;

/// Tries until it succeeds.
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

/// All keys with a prefix, page by page.
async fn read_all(client: Client, prefix: &str) -> Map {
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
async fn grant(client: Client, id: u64) {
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

/// The lock of a simulated process that was killed may be poisoned.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}
