//! Starts two tasks for each peer that the actor needs to reach: a link, which sends Raft messages and forwarded
//! requests, and a snapshot sender.
//!
//! Both tasks exit when the actor closes the peer's queues or stops. A new link to the same peer may connect before the
//! old link has reported its disconnection. That late report makes the Raft core resend the messages in flight, which
//! is harmless.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lograft_runtime::tasks::raise;
use lograft_storage::{HostOs, LogReader};
use lograft_telemetry::metrics::Metrics;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{Dialer, Link, LocalHandshakeInfo, SnapshotSender};
use lograft_actor::pace::WriteActivity;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::{PeerHandle, PeerQueueHandle};

/// Starts the links of a node. See the [module](self).
#[derive(Debug)]
pub struct Supervisor {
    /// Receives the queues of each peer that the actor needs a link to.
    pub(crate) peer_queues: mpsc::UnboundedReceiver<PeerQueueHandle>,
    pub(crate) actor: PeerHandle,
    pub(crate) dialer: Dialer,
    pub(crate) files: SnapshotFiles,
    /// Shows whether clients write, for whom a snapshot transfer is throttled. `None` always throttles it.
    pub(crate) writes: Option<WriteActivity>,
    /// Reads log entries that are no longer in memory.
    pub(crate) reader: LogReader<HostOs>,
    pub(crate) handshake_info: LocalHandshakeInfo,
    /// A peer that is silent for this long is considered dead.
    pub(crate) silence: Duration,
    /// Records the round-trip time to each peer.
    pub(crate) metrics: Arc<Metrics>,
    /// The running links and snapshot senders.
    pub(crate) tasks: JoinSet<()>,
}

impl Supervisor {
    /// Runs until the actor and all links have exited. Aborting this task also aborts the links.
    ///
    /// # Panics
    /// Panics if a link or a snapshot sender panics. Otherwise the node would keep running, silently cut off from that
    /// peer.
    pub async fn run(mut self) {
        loop {
            tokio::select! {
                Some(peer_queues) = self.peer_queues.recv() => self.begin(peer_queues),
                Some(ended) = self.tasks.join_next() => raise(ended),
                else => return,
            }
        }
    }

    fn begin(&mut self, peer_queues: PeerQueueHandle) {
        let PeerQueueHandle { peer, urls, outbox, transfers } = peer_queues;
        let snapshot_sender = SnapshotSender {
            peer: peer.clone(),
            urls: urls.clone(),
            dialer: self.dialer.clone(),
            actor: self.actor.clone(),
            files: self.files.clone(),
            writes: self.writes.clone(),
            transfers,
        };
        self.tasks.spawn(snapshot_sender.run().boxed());
        let name = peer.name.clone();
        let link = Link {
            etcd_metrics: self.metrics.etcd().map(|etcd| etcd.link(peer.id)),
            peer,
            urls,
            dialer: self.dialer.clone(),
            actor: self.actor.clone(),
            outbox,
            reader: self.reader.clone(),
            handshake_info: self.handshake_info.clone(),
            silence: self.silence,
            round_trips: self.metrics.round_trips(&name),
        };
        self.tasks.spawn(link.run().boxed());
    }
}

#[cfg(test)]
mod tests;
