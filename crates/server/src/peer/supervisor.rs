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
use tokio::task::{JoinError, JoinSet};

use super::{Courier, Dialer, Link, OwnIntroduction};
use lograft_actor::metrics::Metrics;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::{PeerHandle, PeerOutlets};

/// Starts the links of a node. See the [module](self).
#[derive(Debug)]
pub struct Supervisor {
    outlets: mpsc::UnboundedReceiver<PeerOutlets>,
    actor: PeerHandle,
    dialer: Dialer,
    files: SnapshotFiles,
    reader: LogReader<HostOs>,
    introduction: OwnIntroduction,
    silence: Duration,
    metrics: Arc<Metrics>,
    tasks: JoinSet<()>,
}

impl Supervisor {
    /// A supervisor for the peers that come out of `outlets`.
    ///
    /// `dialer` connects to them. Database files are read from `files`, and older entries with `reader`. Each link
    /// introduces this node with `introduction`. A peer that is silent for `silence` is considered dead.
    pub(crate) fn new(
        outlets: mpsc::UnboundedReceiver<PeerOutlets>,
        actor: PeerHandle,
        dialer: Dialer,
        files: SnapshotFiles,
        reader: LogReader<HostOs>,
        introduction: OwnIntroduction,
        silence: Duration,
    ) -> Self {
        Self {
            outlets,
            actor,
            dialer,
            files,
            reader,
            introduction,
            silence,
            metrics: Arc::default(),
            tasks: JoinSet::new(),
        }
    }

    /// The same with `metrics` that learn how long round trips take.
    pub(crate) fn measured(self, metrics: Arc<Metrics>) -> Self {
        Self { metrics, ..self }
    }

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

fn raise(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}

#[cfg(test)]
mod tests;
