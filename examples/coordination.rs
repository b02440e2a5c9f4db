//! What programs coordinate with: conditional writes, watches, locks and elections.
//!
//!     cargo run --example coordination -- 127.0.0.1:2379 127.0.0.1:22379
//!
//! `coordination.py` does the same over gRPC, and `coordination.sh` over HTTP.

use std::time::Duration;

use lograft_client::v1::{SetRequest, WatchRequest};
use lograft_client::{Client, Error, Options};

/// Nobody waits longer for a lock or a leader whose process has died.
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

/// Clones of a client share its connections: a program needs one.
pub async fn coordinate(client: &Client) -> Result<(), Error> {
    // If the response is lost, the client sends this again. It takes effect once.
    let limit = SetRequest { key: "config/limit".into(), value: "10".into(), ..Default::default() };
    let revision = client.set(limit.clone()).await?.header.map_or(0, |header| header.revision);

    // Change what you have read, unless somebody else has changed it since.
    let raised = SetRequest { value: "20".into(), if_mod_revision: Some(revision), ..limit };
    client.set(raised.clone()).await?;
    match client.set(raised).await {
        Err(Error::ConditionFailed { found, .. }) => println!("changed since, at revision {found}"),
        other => println!("this must not happen: {other:?}"),
    }

    // Hear of every change from a revision on, whichever nodes fail meanwhile.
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

    // One process at a time. If this one is stopped for so long that another gets the lock, its late write is refused.
    let lock = client.lock("cleanup", TTL).await?;
    let result = SetRequest {
        key: "result".into(),
        value: "clean".into(),
        if_lease: Some(lock.lease().id()),
        ..Default::default()
    };
    client.set(result).await?;
    lock.unlock().await?;

    // One process leads, and everybody can read which one.
    let leadership = client.campaign("leader", "127.0.0.1:8080".into(), TTL).await?;
    let leader = client.leader("leader").await?.kv.unwrap_or_default();
    println!("{} leads", leader.value);
    leadership.unlock().await
}
