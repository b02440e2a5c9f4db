//! Reads every key back through a node, page by page, as part of the history.

use std::collections::BTreeSet;
use std::time::Duration;

use lograft::client::{Options, RawClient};
use lograft::proto::v1;
use lograft_harness::process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;

use crate::faults::history::{Clock, KeyRequest, Operation, Reply};
use crate::faults::holders::HOLDERS;

/// The deadline for one List request. The cluster is healthy during a sweep.
const DEADLINE: Duration = Duration::from_secs(10);
/// The client number under which the final read-back appears in the history.
pub(crate) const SWEEPER: usize = 999;

/// Reads all keys that begin with `prefix` through a node. A List is a linearizable read of each key in its
/// pages, and of each key of `asked_for` that its pages leave out.
pub(crate) async fn sweep(
    cluster: &Cluster,
    node: usize,
    prefix: &str,
    asked_for: &BTreeSet<&str>,
    clock: Clock,
) -> Vec<Operation> {
    let client = RawClient::new(&Options {
        endpoints: vec![cluster.nodes[node].endpoint()],
        dial_timeout: DEADLINE,
        command_timeout: DEADLINE,
        ..Options::default()
    });
    let client = client.expect("a valid address");
    let mut start_after = String::new();
    let mut operations = Vec::new();
    let absent: BTreeSet<&str> = asked_for.iter().copied().filter(|key| key.starts_with(prefix)).collect();
    loop {
        let request = v1::ListRequest {
            prefix: prefix.to_owned(),
            start_after: start_after.clone(),
            ..v1::ListRequest::default()
        };
        let begun = Instant::now();
        let (asked_at, page) = loop {
            let asked_at = clock.now();
            match client.list(request.clone()).await {
                Ok(page) => break (asked_at, page),
                // On a busy machine a leader may be replaced without any fault.
                Err(error) => {
                    let node = &cluster.nodes[node];
                    assert!(begun.elapsed() < TIMEOUT, "{}: {error}\n{}", node.name, node.log_tail());
                    pause().await;
                }
            }
        };
        let replied_at = clock.now();
        let revision = page.header.expect("each response has a header").revision;
        let read = |key: String, found| Operation {
            client: SWEEPER,
            node,
            generation: None,
            by: "List",
            key,
            ask: KeyRequest::Get { serializable: false },
            reply: Reply::Got { found, revision },
            asked_at,
            replied_at,
        };
        let last = page.kvs.last().map(|kv| kv.key.clone());
        let here = |key: &&str| {
            *key > start_after.as_str() && (!page.more || last.as_deref().is_some_and(|last| *key <= last))
        };
        let present: BTreeSet<&str> = page.kvs.iter().map(|kv| kv.key.as_str()).collect();
        let missing = absent.iter().copied().filter(here).filter(|key| !present.contains(key));
        operations.extend(missing.map(|key| read(key.to_owned(), None)));
        // The keys that lock holders write are not part of the history.
        let of_clients = page.kvs.iter().filter(|kv| !kv.key.starts_with(HOLDERS));
        operations
            .extend(of_clients.map(|kv| read(kv.key.clone(), Some((kv.value.clone(), kv.mod_revision)))));
        match last {
            Some(last) if page.more => start_after = last,
            _ => return operations,
        }
    }
}
