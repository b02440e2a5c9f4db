//! A leader's liveness heartbeats, which tell a leader that has failed from one that is only busy.
//!
//! Raft's heartbeats leave between the turns of the actor, which may share its thread with clients, so they can be late.
//! Pulses come from a thread that does nothing else, over a connection of their own. A follower's failure detector counts
//! their bytes like any others from the leader. A leader whose actor hangs still sends pulses, and is replaced after an
//! election timeout.
//!
//! Pulses have no responses and never wait for one. After a packet loss, the next pulse therefore makes TCP retransmit at
//! once, instead of after its timer of 200 ms or more.

use std::convert::Infallible;
use std::future::pending;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use lograft_net::wording;
use lograft_node::Envelope;
use lograft_os::host::is_simulated;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_stream::wrappers::IntervalStream;
use tonic::Status;
use tracing::debug;

use super::dialer::Dialer;
use super::link::keep_alive;
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;

/// The time between two pulses.
///
/// 50 ms: eight fit into the shortest timeout of the failure detector.
const INTERVAL: Duration = Duration::from_millis(50);

/// The pause before a stream of pulses that has failed is opened again.
const RETRY: Duration = Duration::from_millis(250);

/// The thread of all pulses. `None` if it could not be started: pulses then share the thread of their link.
static THREAD: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).thread_name("lograft-liveness").enable_all().build().ok()
});

/// The pulse for one peer.
#[derive(Clone, Debug)]
pub(super) struct LivenessSender {
    pub(super) dialer: Dialer,
    /// The peer's name.
    pub(super) peer: String,
    /// Where the link has found it.
    pub(super) url: String,
    pub(super) envelope: Envelope,
    /// See [`keep_alive`].
    pub(super) silence: Duration,
}

impl LivenessSender {
    /// Sends pulses whenever this node leads, until this future is dropped.
    pub(super) async fn while_leading(self, mut leads: watch::Receiver<bool>) -> Infallible {
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let thread = (!is_simulated()).then(|| THREAD.as_ref()).flatten();
            let thread = thread.map_or_else(Handle::current, |thread| thread.handle().clone());
            // The task ends with the set.
            let mut sending = JoinSet::new();
            sending.spawn_on(self.clone().run().boxed(), &thread);
            if leads.wait_for(|leads| !*leads).await.is_err() {
                break;
            }
        }
        pending().await
    }

    async fn run(self) {
        loop {
            if let Err(status) = self.send().await {
                debug!(peer = self.peer, status = wording::status_message(&status), "cannot send pulses");
            }
            sleep(RETRY).await;
        }
    }

    /// Sends pulses until the connection fails.
    async fn send(&self) -> Result<(), Status> {
        let channel = self.dialer.connect_once(&self.peer, &self.url, keep_alive(self.silence)).await;
        let channel = channel.map_err(|error| Status::unavailable(wording::root_cause(&error)))?;
        let Envelope { cluster, from, to, incarnation } = self.envelope;
        let request =
            v1::LivenessRequest { cluster_id: cluster.get(), from: from.get(), to: to.get(), incarnation };
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The connection's own task drives the stream, and would outlive this call.
        let (_open, closed) = oneshot::channel::<()>();
        let requests = IntervalStream::new(ticks).map(move |_| request).take_until(closed);
        RaftClient::new(channel).liveness(requests).await.map(drop)
    }
}
