//! Coordination primitives: conditional writes, watches, locks and elections.
//!
//!     cargo run --example coordination -- 127.0.0.1:2379 127.0.0.1:22379
//!
//! `coordination.py` does the same over gRPC, and `coordination.sh` over HTTP.

use std::time::Duration;

use lograft_client::v1::{SetRequest, WatchRequest};
use lograft_client::{Client, Error, Options};

/// The lease TTL: how long a crashed process keeps its lock or leadership.
const TTL: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut options = Options::default();
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    if !endpoints.is_empty() {
        options.endpoints = endpoints;
    }
    coordinate(&Client::new(&options)?).await
}

/// Runs the examples. A program needs only one client, because clones share its connections.
pub async fn coordinate(client: &Client) -> Result<(), Error> {
    // If the response is lost, the client retries the write. It is applied only once.
    let limit = SetRequest { key: "config/limit".into(), value: "10".into(), ..Default::default() };
    let revision = client.set(limit.clone()).await?.header.map_or(0, |header| header.revision);

    // Compare-and-swap: write only if no other client has modified the key since that revision.
    let raised = SetRequest { value: "20".into(), if_mod_revision: Some(revision), ..limit };
    client.set(raised.clone()).await?;
    match client.set(raised).await {
        Err(Error::ConditionFailed { found, .. }) => println!("changed since, at revision {found}"),
        other => println!("this must not happen: {other:?}"),
    }

    // Watch all changes since a revision. The watch survives node failures.
    let changes = WatchRequest { prefix: "config/".into(), from_revision: revision, ..Default::default() };
    let mut watch = client.watch(changes);
    let mut received = 0;
    while received < 2 {
        for event in watch.next().await?.events {
            let kv = event.kv.unwrap_or_default();
            println!("revision {}: {} is {}", kv.mod_revision, kv.key, kv.value);
            received += 1;
        }
    }

    // Mutual exclusion. If this process pauses until another acquires the lock, `if_lease` rejects its late write.
    let lock = client.lock("cleanup", TTL).await?;
    let result = SetRequest {
        key: "result".into(),
        value: "clean".into(),
        if_lease: Some(lock.lease().id()),
        ..Default::default()
    };
    client.set(result).await?;
    lock.unlock().await?;

    // Leader election: one process becomes the leader, and any client can look it up.
    let leadership = client.campaign("leader", "127.0.0.1:8080".into(), TTL).await?;
    let leader = client.leader("leader").await?.kv.unwrap_or_default();
    println!("{} leads", leader.value);
    leadership.unlock().await
}
