//! The leader's liveness heartbeats, which let followers distinguish a failed leader from a busy one.
//!
//! Raft heartbeats are sent by the actor's event loop and can be late, because the actor may share its thread with
//! client requests. Liveness heartbeats use a dedicated thread and connection. A follower's failure detector counts
//! them like any other traffic from the leader. A leader whose actor hangs still sends liveness heartbeats, but no Raft
//! heartbeats, so it is replaced after an election timeout.
//!
//! Liveness heartbeats are sent without waiting for responses. If a packet is lost, the next heartbeat therefore
//! triggers a TCP fast retransmit, which avoids the retransmission timeout of 200 ms or more.

use std::convert::Infallible;
use std::future::pending;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use lograft_net::wording;
use lograft_node::Envelope;
use lograft_os::host::is_simulated;
use lograft_runtime::shared_runtime::SharedRuntime;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_stream::wrappers::IntervalStream;
use tonic::Status;
use tracing::debug;

use super::link::Link;
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;

/// The interval between liveness heartbeats.
///
/// 50 ms: eight heartbeats fit into the shortest timeout of the failure detector.
const INTERVAL: Duration = Duration::from_millis(50);

/// The delay before a failed liveness stream is reopened.
const RETRY: Duration = Duration::from_millis(250);

/// The single-thread runtime that sends all liveness heartbeats. If it fails to start, they are sent from the
/// runtime of each peer link.
static THREAD: SharedRuntime = SharedRuntime::new(|| {
    Builder::new_multi_thread().worker_threads(1).thread_name("lograft-liveness").enable_all().build()
});

/// All intervals count from the same instant, so that the thread wakes up once for all peers.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

impl Link {
    /// Sends liveness heartbeats to `url` whenever this node is the leader, until the future is dropped.
    pub(super) async fn send_liveness(&self, url: String) -> Infallible {
        let mut leads = self.actor.leads.subscribe();
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let guard = if is_simulated() { None } else { THREAD.acquire().ok() };
            let (thread, epoch) = match &guard {
                Some(guard) => (guard.handle().clone(), *EPOCH),
                None => (Handle::current(), Instant::now()),
            };
            // Dropping the set aborts the task.
            let mut sending = JoinSet::new();
            sending.spawn_on(self.clone().keep_streaming(url.clone(), epoch).boxed(), &thread);
            if leads.wait_for(|leads| !*leads).await.is_err() {
                break;
            }
        }
        pending().await
    }

    async fn keep_streaming(self, url: String, epoch: Instant) {
        loop {
            if let Err(status) = self.stream_liveness(&url, epoch).await {
                debug!(
                    peer = self.peer.name,
                    status = wording::status_message(&status),
                    "liveness stream failed"
                );
            }
            sleep(RETRY).await;
        }
    }

    /// Sends liveness heartbeats until the connection fails.
    async fn stream_liveness(&self, url: &str, epoch: Instant) -> Result<(), Status> {
        let channel = self.connect_beside(url).await;
        let channel = channel.map_err(|error| Status::unavailable(wording::root_cause(&error)))?;
        let Envelope { cluster, from, to, incarnation } = self.envelope();
        let request =
            v1::LivenessRequest { cluster_id: cluster.get(), from: from.get(), to: to.get(), incarnation };
        let mut ticks = interval_at(epoch, INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        // End the request stream when this future is dropped. The connection's background task polls the stream, and
        // would otherwise keep sending heartbeats.
        let (_open, closed) = oneshot::channel::<()>();
        let requests = IntervalStream::new(ticks).map(move |_| request).take_until(closed);
        RaftClient::new(channel).liveness(requests).await.map(drop)
    }
}
