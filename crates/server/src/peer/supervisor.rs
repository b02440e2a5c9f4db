//! Starts a link and a courier for each peer that the actor names.
//!
//! They end by themselves when the actor closes the outlets of their peer, or has ended. A new link to the same peer
//! may be up before the old one has reported its end. The core then sends the messages in flight again, which is
//! harmless.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lograft_storage::{HostOs, LogReader};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{Dialer, Link, LocalHandshakeInfo, SnapshotSender};
use lograft_actor::metrics::Metrics;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::tasks::raise;
use lograft_actor::{PeerHandle, PeerQueueHandle};

/// Starts the links of a node. See the [module](self).
#[derive(Debug)]
pub struct Supervisor {
    /// The peers that the actor names.
    pub(crate) peer_queues: mpsc::UnboundedReceiver<PeerQueueHandle>,
    pub(crate) actor: PeerHandle,
    pub(crate) dialer: Dialer,
    pub(crate) files: SnapshotFiles,
    /// Reads older entries.
    pub(crate) reader: LogReader<HostOs>,
    pub(crate) handshake_info: LocalHandshakeInfo,
    /// A peer that is silent for this long is considered dead.
    pub(crate) silence: Duration,
    /// They learn how long round trips take.
    pub(crate) metrics: Arc<Metrics>,
    /// The links and couriers that run.
    pub(crate) tasks: JoinSet<()>,
}

impl Supervisor {
    /// Runs until the actor and all links have ended. If the task is aborted, the links are, too.
    ///
    /// # Panics
    /// If a link or a courier panics. Otherwise the node would stay up without reaching that peer, and nothing would
    /// report it.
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
            transfers,
        };
        self.tasks.spawn(snapshot_sender.run().boxed());
        let name = peer.name.clone();
        let link = Link {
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
