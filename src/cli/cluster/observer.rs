//! Polls the nodes of a cluster and reports what changes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{self, MissedTickBehavior};

use lograft_client::{Error, Options, RawClient, TlsFiles};
use lograft_proto::v1;

use crate::cli::events::EventReporter;

use super::child::Event;
use super::plan::Plan;

/// How often the nodes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Polls the nodes forever and reports what has changed.
pub(super) async fn observe(plan: Arc<Plan>, events: mpsc::Sender<Event>) {
    let clients: Vec<RawClient> =
        plan.nodes.iter().filter_map(|node| client(plan.endpoint(node), plan.client_tls())).collect();
    let mut reporter = EventReporter::new(plan.nodes.iter().map(|node| node.name.clone()).collect());
    let mut ready = false;
    let mut interval = time::interval(POLL_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let statuses = join_all(clients.iter().map(RawClient::status)).await;
        // With auth enabled, an unauthenticated client can only find out whether a node is serving.
        let needs_token = statuses.iter().any(is_denied);
        if !needs_token {
            let seen: Vec<_> = statuses.iter().map(|status| status.as_ref().ok()).collect();
            for line in reporter.observe(&seen) {
                if events.send(Event::Observed(line)).await.is_err() {
                    return;
                }
            }
        }
        if !ready && (needs_token || reporter.has_leader()) && all_serve(&clients).await {
            ready = true;
            if events.send(Event::Ready).await.is_err() {
                return;
            }
        }
    }
}

fn client(endpoint: String, tls: TlsFiles) -> Option<RawClient> {
    let options = Options {
        endpoints: vec![endpoint],
        tls,
        dial_timeout: TIMEOUT,
        command_timeout: TIMEOUT,
        ..Options::default()
    };
    RawClient::new(&options).ok()
}

/// Whether the node is up but rejected the request for lack of credentials or permissions.
fn is_denied<T>(answer: &Result<T, Error>) -> bool {
    matches!(answer, Err(Error::Denied(_)))
}

/// Whether each node serves a linearizable read.
async fn all_serve(clients: &[RawClient]) -> bool {
    let read = async |client: &RawClient| {
        let request = v1::GetRequest { key: "ready?".to_owned(), ..Default::default() };
        let read = client.get(request).await;
        // A denial counts as serving, because the node performs the linearizable read before the permission check.
        read.is_ok() || is_denied(&read)
    };
    join_all(clients.iter().map(read)).await.into_iter().all(|served| served)
}
