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
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tokio_stream::wrappers::IntervalStream;
use tonic::Status;
use tracing::debug;

use super::dialer::Dialer;
use super::link::keep_alive;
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

/// Sends liveness heartbeats to one peer.
#[derive(Clone, Debug)]
pub(super) struct LivenessSender {
    pub(super) dialer: Dialer,
    /// The peer's name.
    pub(super) peer: String,
    /// The URL at which the link reached the peer.
    pub(super) url: String,
    pub(super) envelope: Envelope,
    /// The peer's current URLs. A link can outlast its URL, which is then no longer dialed.
    pub(super) urls: watch::Receiver<Vec<String>>,
    /// The HTTP/2 keepalive interval and timeout. See [`keep_alive`].
    pub(super) silence: Duration,
}

impl LivenessSender {
    /// Sends liveness heartbeats whenever this node is the leader, until the future is dropped.
    pub(super) async fn while_leading(self, mut leads: watch::Receiver<bool>) -> Infallible {
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let guard = if is_simulated() { None } else { THREAD.acquire().ok() };
            let (thread, epoch) = match &guard {
                Some(guard) => (guard.handle().clone(), *EPOCH),
                None => (Handle::current(), Instant::now()),
            };
            // Dropping the set aborts the task.
            let mut sending = JoinSet::new();
            sending.spawn_on(self.clone().run(epoch).boxed(), &thread);
            if leads.wait_for(|leads| !*leads).await.is_err() {
                break;
            }
        }
        pending().await
    }

    async fn run(self, epoch: Instant) {
        loop {
            if let Err(status) = self.send(epoch).await {
                debug!(peer = self.peer, status = wording::status_message(&status), "liveness stream failed");
            }
            sleep(RETRY).await;
        }
    }

    /// Sends liveness heartbeats until the connection fails.
    async fn send(&self, epoch: Instant) -> Result<(), Status> {
        if !self.urls.borrow().contains(&self.url) {
            return Err(Status::unavailable("the peer's URL has changed"));
        }
        let channel = self.dialer.connect_once(&self.peer, &self.url, keep_alive(self.silence)).await;
        let channel = channel.map_err(|error| Status::unavailable(wording::root_cause(&error)))?;
        let Envelope { cluster, from, to, incarnation } = self.envelope;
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
