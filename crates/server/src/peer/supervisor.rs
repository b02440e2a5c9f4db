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

use super::{Courier, Dialer, Link, OwnIntroduction};
use lograft_actor::metrics::Metrics;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::tasks::raise;
use lograft_actor::{PeerHandle, PeerOutlets};

/// Starts the links of a node. See the [module](self).
#[derive(Debug)]
pub struct Supervisor {
    /// The peers that the actor names.
    pub(crate) outlets: mpsc::UnboundedReceiver<PeerOutlets>,
    pub(crate) actor: PeerHandle,
    pub(crate) dialer: Dialer,
    pub(crate) files: SnapshotFiles,
    /// Reads older entries.
    pub(crate) reader: LogReader<HostOs>,
    pub(crate) introduction: OwnIntroduction,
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
                Some(outlets) = self.outlets.recv() => self.begin(outlets),
                Some(ended) = self.tasks.join_next() => raise(ended),
                else => return,
            }
        }
    }

    fn begin(&mut self, outlets: PeerOutlets) {
        let PeerOutlets { peer, urls, outbox, transfers } = outlets;
        let courier = Courier {
            peer: peer.clone(),
            urls: urls.clone(),
            dialer: self.dialer.clone(),
            actor: self.actor.clone(),
            files: self.files.clone(),
            transfers,
        };
        self.tasks.spawn(courier.run().boxed());
        let name = peer.name.clone();
        let link = Link {
            peer,
            urls,
            dialer: self.dialer.clone(),
            actor: self.actor.clone(),
            outbox,
            reader: self.reader.clone(),
            introduction: self.introduction.clone(),
            silence: self.silence,
            round_trips: self.metrics.round_trips(&name),
        };
        self.tasks.spawn(link.run().boxed());
    }
}

#[cfg(test)]
mod tests;
