//! The life cycle of a node: its phases, the transitions between them, and what its ports answer in each.
//!
//! ```text
//!                              (bootstrap, join or rejoin)
//! TakingOver <-> Opening -> Agreeing -> Joining -> Loading <-> Repairing
//! or Converting     ^                               |   |
//!                   +---------- Serving <-----------+   +----> OutOfService
//!                   (corrupt or replaced)
//! ```
//!
//! A start skips the phases that its data directory has completed. Only a serving node votes, acknowledges entries or
//! returns data. In every other phase, liveness probes succeed, and requests [wait briefly](crate::port::starting)
//! before they fail with the node's status, which names the phase and its progress. A serving node is not
//! [ready](lograft_node::health::readiness) before it has caught up and votes.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lograft_config::ServerConfig;
use lograft_node::health::readiness::{NotReady, accepts_clients, ends_start};
use lograft_service::Service;
use lograft_storage::{DirectoryState, Meta};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, info};

use super::ports::{Ports, PortsTls};
use super::{StartError, systemd};
use crate::etcd_log;
use crate::peer::routes::unavailable_peer_router;
use crate::port::starting::Stage;
use crate::port::{Audience, Grace, Routes};

/// How long a node that reads its files lets its peers' connections wait, because most starts are over by then.
///
/// After 500 ms it must answer, or a bootstrapping member could take it for absent.
const PEER_DELAY: Duration = Duration::from_millis(500);

/// How often the progress of a long step is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Locks the data directory, and checks that it is this node's.
    Opening,
    /// Converts etcd's files, and agrees with the other members on the result.
    TakingOver,
    /// Converts a directory from before release 0.2, and agrees with the other members on the result.
    Converting,
    /// Agrees with the other members on one of the states that they have restored.
    Agreeing,
    /// Asks the other members whether to bootstrap the cluster or to join it.
    Joining,
    /// Loads the newest snapshot, and recovers and flushes the log.
    Loading,
    /// Fetches from the other members what corruption has destroyed.
    Repairing,
    /// Waits for an operator, because the state was corrupt too often.
    OutOfService,
    /// Runs the actor.
    Serving,
}

impl Phase {
    /// Returns the first phase that a data directory has not completed.
    pub(super) fn next_for(meta: &Meta) -> Self {
        match meta.state {
            DirectoryState::Provisional(_) => Self::Agreeing,
            DirectoryState::Joining(_) | DirectoryState::Restored(_) => Self::Joining,
            DirectoryState::Enrolled(_) | DirectoryState::Member(_) | DirectoryState::Retired(..) => {
                Self::Loading
            }
        }
    }

    fn may_follow(self, previous: Self) -> bool {
        match self {
            Self::Opening => matches!(previous, Self::TakingOver | Self::Converting | Self::Serving),
            Self::TakingOver | Self::Converting | Self::Agreeing => previous == Self::Opening,
            Self::Joining => matches!(previous, Self::Opening | Self::Agreeing),
            Self::Loading => matches!(previous, Self::Opening | Self::Joining | Self::Repairing),
            Self::Repairing | Self::OutOfService | Self::Serving => previous == Self::Loading,
        }
    }

    /// The words with which the node's status begins.
    fn activity(self) -> &'static str {
        match self {
            Self::Opening | Self::Loading => "loading",
            Self::TakingOver => "taking over from etcd",
            Self::Converting => "converting",
            Self::Agreeing | Self::Joining => "bootstrapping",
            Self::Repairing => "repairing",
            Self::OutOfService => "out of service",
            Self::Serving => "serving",
        }
    }
}

/// A node's phase, and the ports that it keeps through all phases.
#[derive(Debug)]
pub(super) struct Lifecycle {
    phase: Phase,
    status: watch::Sender<String>,
    /// Read once, because a key can come from a pipe.
    pub(super) tls: PortsTls,
    /// `None` until the data directory is locked. A second process for one node then fails on the lock, not the port.
    ports: Option<Ports>,
    /// Since when the node has been in phases that only read its files.
    reading_since: Option<Instant>,
    notifies_systemd: bool,
}

impl Lifecycle {
    pub(super) fn new(config: &ServerConfig) -> Result<Self, StartError> {
        Ok(Self {
            phase: Phase::Opening,
            status: watch::Sender::default(),
            tls: PortsTls::open(config)?,
            ports: None,
            reading_since: None,
            notifies_systemd: config.notifies_systemd,
        })
    }

    /// Binds the ports, unless they are bound. The caller must hold the lock on the data directory.
    pub(super) async fn bind(&mut self, config: &ServerConfig) -> Result<(), StartError> {
        if self.ports.is_none() {
            self.ports = Some(Ports::bind(config, &self.tls).await?);
        }
        Ok(())
    }

    pub(super) const fn phase(&self) -> Phase {
        self.phase
    }

    pub(super) fn ports(&mut self) -> &mut Ports {
        self.ports.as_mut().expect("the ports should be bound before a phase uses them")
    }

    /// Enters a phase in which the node does not serve, and refuses its peers, too.
    pub(super) fn enter(&mut self, phase: Phase, progress: &str) {
        self.enter_with_peers(phase, progress, unavailable_peer_router(self.status()));
    }

    /// Enters a phase in which the node does not serve, but answers its peers with `peers`.
    pub(super) fn enter_with_peers(&mut self, phase: Phase, progress: &str, peers: Routes) {
        let stage = match phase {
            Phase::Opening
            | Phase::Loading
            | Phase::TakingOver
            | Phase::Converting
            | Phase::Agreeing
            | Phase::Joining => Stage::Starting,
            Phase::Repairing => Stage::Repairing,
            Phase::OutOfService => Stage::OutOfService,
            Phase::Serving => unreachable!("a serving node has its own routes for clients"),
        };
        self.transition(phase);
        self.report(progress);

        let status = self.status();
        let delay =
            self.reading_since.map_or(Duration::ZERO, |since| PEER_DELAY.saturating_sub(since.elapsed()));
        let ports = self.ports();
        ports.hold_clients(&stage, &status);
        let peers = ports.port(Audience::Peers, peers, Grace(Duration::ZERO));
        ports.accept_after(delay, &peers);
    }

    /// Enters [`Phase::Serving`]. Returns the ports, which the caller must serve.
    pub(super) fn enter_serving(&mut self) -> &mut Ports {
        self.transition(Phase::Serving);
        self.ports()
    }

    fn transition(&mut self, phase: Phase) {
        assert!(
            phase == self.phase || phase.may_follow(self.phase),
            "{phase:?} cannot follow {:?}",
            self.phase
        );
        debug!(?phase, "entering a phase");
        self.phase = phase;
        if matches!(phase, Phase::Opening | Phase::Loading) {
            self.reading_since.get_or_insert_with(Instant::now);
        } else {
            self.reading_since = None;
        }
        // What a node sends to its peers is true for one phase only, so their connections end with it.
        self.ports().pause_peers();
    }

    /// Sets the progress of the current phase. Returns the node's new status.
    pub(super) fn report(&self, progress: &str) -> String {
        self.set_joining_stage(&Stage::Starting);
        self.report_as(self.phase.activity(), progress)
    }

    /// Like [`Self::report`], for an empty node that waits to replace the member of its name.
    pub(super) fn report_rejoining(&self, reason: &str) -> String {
        self.set_joining_stage(&Stage::Rejoining);
        self.report_as("rejoining", reason)
    }

    fn set_joining_stage(&self, stage: &Stage) {
        if let (Phase::Joining, Some(ports)) = (self.phase, &self.ports) {
            ports.set_stage(stage);
        }
    }

    /// Like [`Self::report`], but with a more specific word for what the node does in this phase.
    pub(super) fn report_as(&self, activity: &str, progress: &str) -> String {
        let status = format!("{activity}: {progress}");
        if self.status.send_replace(status.clone()) != status && self.notifies_systemd {
            systemd::status(&status);
        }
        status
    }

    /// Ends the start for systemd, because the node can only continue once other machines have booted. It must either
    /// have its data, or be an initial member that has found no cluster.
    pub(super) fn wait_for_members(&self) {
        if self.notifies_systemd {
            systemd::ready(&self.status.borrow());
        }
    }

    /// Returns the task that ends the start of a serving node, for systemd and for gRPC clients.
    pub(super) fn announce_readiness(&mut self, service: Service) -> impl Future<Output = ()> + use<> {
        let notifies_systemd = self.notifies_systemd;
        let handshakes = self.ports().handshake_gate();
        self.report_as("not ready", "waiting for a leader");
        async move {
            let mut known = None;
            loop {
                let readiness = service.next_readiness(known).await;
                let status = match readiness {
                    Ok(()) => etcd_log::READY.to_owned(),
                    Err(NotReady::Stopping) => return,
                    Err(why) => match service.explain_readiness(why).await {
                        Some(cause) => format!("not ready: {why}. {cause}"),
                        None => format!("not ready: {why}"),
                    },
                };
                info!("{status}");
                if accepts_clients(readiness) {
                    handshakes.open();
                }
                if notifies_systemd && ends_start(readiness) {
                    systemd::ready(&status);
                } else if notifies_systemd {
                    systemd::status(&status);
                }

                let Err(why) = readiness else { return };
                known = Some(why);
            }
        }
    }

    /// Returns a function that reports how much of `step` is done, from any thread. It takes a part and the total.
    pub(super) fn progress(&self, step: &str) -> impl Fn(u64, u64) + Send + Sync + use<> {
        let status = self.status.clone();
        let step = format!("{}: {step}", self.phase.activity());
        let logged = Mutex::new(Instant::now());
        move |done, total| {
            let percent = (100 * done / total.max(1)).min(100);
            status.send_replace(format!("{step} ({percent} %)"));
            let mut logged = logged.lock().unwrap_or_else(PoisonError::into_inner);
            if logged.elapsed() >= PROGRESS_INTERVAL {
                *logged = Instant::now();
                info!(percent, "{step}");
            }
        }
    }

    /// The phase and its progress, as in "bootstrapping: waiting for n2".
    pub(super) fn status(&self) -> watch::Receiver<String> {
        self.status.subscribe()
    }
}

#[cfg(test)]
mod tests;
