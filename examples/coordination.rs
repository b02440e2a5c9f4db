//! Coordination primitives: conditional writes, watches, locks and elections.
//!
//!     LOGRAFT_ENDPOINTS=127.0.0.1:2379,127.0.0.1:22379 cargo run --example coordination
//!
//! `coordination.sh` does the same over HTTP.

use lograft_client::{Change, Client, Error};

#[tokio::main]
async fn main() -> Result<(), Error> {
    coordinate(&Client::from_env()?).await
}

/// Runs the examples. A program needs only one client, because clones share its connections.
pub async fn coordinate(client: &Client) -> Result<(), Error> {
    // If the response is lost, the client retries the write. It is applied only once.
    let revision = client.set("config/limit", "10").await?;

    // Compare-and-swap: write only if no other client has modified the key since that revision.
    client.set("config/limit", "20").if_revision(revision).await?;
    match client.set("config/limit", "30").if_revision(revision).await {
        Err(Error::ConditionFailed { found, .. }) => println!("changed since, at revision {found}"),
        other => println!("this must not happen: {other:?}"),
    }

    // Watch the changes after a revision. The watch survives node failures.
    let mut changes = client.watch_prefix("config/").resume(revision);
    if let Some(Change::Set(entry)) = changes.next().await.transpose()? {
        println!("revision {}: {} is {}", entry.revision(), entry.key_text()?, entry.text()?);
    }

    // Mutual exclusion. If this process pauses until another acquires the lock, its late write is rejected.
    let lock = client.lock("cleanup").await?;
    client.set("result", "clean").fenced_by(&lock).await?;
    lock.unlock().await?;

    // Leader election: one process becomes the leader, and any client can look it up.
    let leadership = client.campaign("leader", "127.0.0.1:8080").await?;
    if let Some(leader) = client.leader("leader").await? {
        println!("{} leads", leader.text()?);
    }
    leadership.unlock().await
}
