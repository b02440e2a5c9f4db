//! One complete node: its directory, its log, the actor, the links to its peers and both ports.
//!
//! The startup order is essential: lock the directory, recover the log, flush the recovered data, and only then serve.
//! Otherwise a node could acknowledge a vote or entry that is only in the page cache, and then lose it. The `lifecycle`
//! module names the phases.

mod address;
mod assemble;
mod auth_flags;
mod cargo_features;
mod convert;
mod environment;
mod error;
mod first_state;
mod joining;
mod lifecycle;
mod meta_writer;
#[cfg_attr(not(feature = "opentelemetry"), path = "server/otlp_disabled.rs")]
mod otlp;
mod ports;
pub mod preflight;
mod prepare;
mod providers;
mod repair;
pub mod systemd;
mod takeover;
mod uploads;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, FusedFuture};
use lograft_actor::{ActorEnd, NodeHandle};
use lograft_admission::memory::detect_budget;
use lograft_config::ServerConfig;
use lograft_node::HaltReason;
use lograft_os::Lock;
use lograft_runtime::tasks::{blocking, raise};
use lograft_service::Service;
use lograft_service::audit::AuditLog;
use lograft_storage::incidents::Incidents;
use lograft_storage::{Directory, Retirement};
use lograft_telemetry::traces::Traces;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};

use crate::data_dir::enrollment::{record_dismissal, retire};
use crate::data_dir::new_incarnation;
use crate::data_dir::open::in_background;
use crate::peer::RaftService;
use lifecycle::{Lifecycle, Phase};
use meta_writer::MetaWriter;

pub use error::StartError;
pub use joining::find_existing_member;

/// If shutdown takes longer than two election timeouts plus this time, the server warns that the disk is delaying it.
/// The leadership transfer takes at most two election timeouts, and answering the pending requests two more seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node through its whole life cycle, until `stop` completes or the node halts or is removed. A node that finds
/// itself corrupt starts again, and repairs itself. One that was replaced sets its files aside, and joins again.
///
/// # Errors
/// Fails if the data directory, a TLS file, the audit log or a listen address is unusable. Nothing is left running.
pub fn serve(config: ServerConfig, stop: BoxFuture<'_, ()>) -> BoxFuture<'_, Result<ActorEnd, StartError>> {
    serve_observed(config, stop, KeptLock::default(), Box::new(|_| {}))
}

/// Keeps a node's data directory locked until the last clone is dropped. The threads of a dropped node may still write,
/// so a process that outlives its node holds this until they have ended.
#[derive(Clone, Debug, Default)]
pub struct KeptLock(Arc<Mutex<Option<Lock>>>);

impl KeptLock {
    fn set(&self, lock: Option<Lock>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = lock;
    }
}

/// Like [`serve`], and calls `on_serving` whenever the node begins to serve: after its start, and after each repair
/// or rejoin.
///
/// # Errors
/// Fails like [`serve`].
pub fn serve_observed(
    config: ServerConfig,
    stop: BoxFuture<'_, ()>,
    lock: KeptLock,
    on_serving: Box<dyn Fn(&Server) + Send>,
) -> BoxFuture<'_, Result<ActorEnd, StartError>> {
    Box::pin(async move {
        let notifies_systemd = config.notifies_systemd;
        let mut stop = stop.map(move |()| {
            if notifies_systemd {
                systemd::stopping();
            }
        });
        let mut starting = Server::start(config, lock);
        loop {
            let mut server = tokio::select! {
                biased;
                // A new or corrupt node may wait for its peers indefinitely, so startup must be interruptible.
                () = &mut stop => return Ok(ActorEnd::ShutDown),
                started = starting => started?,
            };
            on_serving(&server);
            match server.run_actor(&mut stop).await {
                ActorEnd::Corrupt(reason) if !stop.is_terminated() => {
                    warn!(%reason, "restarting the node to repair it");
                    starting = server
                        .reopen("restarting after corruption")
                        .map(|(process, _)| process)
                        .then(Server::assemble)
                        .boxed();
                }
                ActorEnd::Replaced if !stop.is_terminated() => {
                    warn!(
                        "the cluster has replaced this member while its data directory was missing: rejoining"
                    );
                    starting = server.rejoin().boxed();
                }
                ActorEnd::Removed(_) if !stop.is_terminated() && server.was_added_again().await => {
                    starting = server.rejoin().boxed();
                }
                end => return Ok(server.close(end).await),
            }
        }
    })
}

/// A serving node. Dropping it stops the node at once, as a crash would.
#[derive(Debug)]
pub struct Server {
    actor: ActorTask,
    handle: NodeHandle,
    service: Service,
    raft: RaftService,
    client_addresses: Vec<SocketAddr>,
    stop_actor: Option<oneshot::Sender<()>>,
    stop_peer_streams: watch::Sender<bool>,
    /// Tasks that run for the server's lifetime, such as the peer links and the reloading of TLS files.
    background: JoinSet<()>,
    meta_writer: MetaWriter,
    stop_timeout: Duration,
    /// The task that saves the node's incidents. It ends after the actor.
    saving: JoinSet<()>,
    uploads: uploads::Uploads,
    process: Process,
    directory: Directory,
}

/// What a node keeps when it starts again after [`ActorEnd::Corrupt`] or [`ActorEnd::Replaced`].
#[derive(Debug)]
struct Process {
    config: ServerConfig,
    lifecycle: Lifecycle,
    lock: KeptLock,
    audit: Option<Arc<AuditLog>>,
    /// The SHA-256 of the token in `--root-token-file`.
    root_token: Option<String>,
    /// Kept in memory, because a full disk records no incident. `None` at the first start.
    incidents: Option<watch::Receiver<Incidents>>,
}

/// The actor's task, which is aborted when this value is dropped.
#[derive(Debug)]
struct ActorTask(JoinHandle<ActorEnd>);

impl Drop for ActorTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Server {
    /// Starts a node: opens its ports, recovers or repairs its log, links it to its peers.
    ///
    /// # Errors
    /// Fails if the data directory, a TLS file, the audit log or a listen address is unusable. Nothing is left running.
    fn start(mut config: ServerConfig, lock: KeptLock) -> BoxFuture<'static, Result<Self, StartError>> {
        // Box the future, so that the node's async code is compiled in this crate and not in the calling crate, which
        // is built with less optimisation.
        Box::pin(async {
            cargo_features::check(&config)?;
            config.budget = detect_budget(config.limits.max_memory_bytes);
            if config.budget.limit_bytes == 0 && lograft_net::simulated().is_none() {
                tracing::warn!("cannot learn how much memory this machine has: set --memory-limit");
            }
            let lifecycle = Lifecycle::new(&config)?;
            let audit = open_audit(&config)?;
            let root_token =
                config.root_token_file.as_deref().map(auth_flags::read_root_token).transpose()?;
            Self::assemble(Process { config, lifecycle, lock, audit, root_token, incidents: None }).await
        })
    }

    /// Returns the handle for sending requests to the node from within this process.
    pub fn handle(&self) -> &NodeHandle {
        &self.handle
    }

    /// The bound addresses of the client port.
    pub fn client_addresses(&self) -> &[SocketAddr] {
        &self.client_addresses
    }

    /// Runs until `stop` completes, then answers pending requests for a short grace period and flushes the log. Returns
    /// earlier if the node halts or is removed. Records in the data directory what the next start must know.
    async fn run_actor(&mut self, stop: impl Future<Output = ()>) -> ActorEnd {
        let mut stop = pin!(stop);
        let end = tokio::select! {
            () = &mut stop => {
                info!("shutting down");
                self.service.end_campaigns().await;
                self.uploads.finish().await;
                if let Some(stop_actor) = self.stop_actor.take() {
                    // Ignore the error: the send fails only if the actor has already exited.
                    let _ = stop_actor.send(());
                }
                match tokio::time::timeout(self.stop_timeout, &mut self.actor.0).await {
                    Ok(end) => end,
                    Err(_) => {
                        warn!(
                            "still stopping: the disk has not finished the last flush of the log; a second SIGTERM or \
                             Ctrl-C exits immediately, without losing acknowledged writes"
                        );
                        (&mut self.actor.0).await
                    }
                }
            }
            end = &mut self.actor.0 => end,
            // Propagate panics of these tasks. Otherwise the node would keep running but be unreachable.
            () = raise_panics(&mut self.background) => unreachable!("raise_panics never returns"),
            () = raise_panics(&mut self.process.lifecycle.ports().tasks) => unreachable!("raise_panics never returns"),
            never = self.meta_writer.run(&mut self.directory) => match never {},
        };
        let end = end.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        let config = &self.process.config;
        match &end {
            ActorEnd::Removed(_) => retire(config, &mut self.directory, Retirement::Removed),
            ActorEnd::Halted(HaltReason::Outdated { .. }) => {
                retire(config, &mut self.directory, Retirement::Outdated)
            }
            ActorEnd::Halted(HaltReason::Displaced(_)) => {
                retire(config, &mut self.directory, Retirement::Displaced)
            }
            ActorEnd::Halted(HaltReason::Dismissed(why)) => record_dismissal(self.directory.path(), why),
            ActorEnd::Halted(_) | ActorEnd::ShutDown | ActorEnd::Corrupt(_) | ActorEnd::Replaced => {}
        }
        if !matches!(end, ActorEnd::Halted(_)) {
            self.meta_writer.record_level(&mut self.directory);
            self.saving.join_next().await;
            self.stop_peer_streams.send_replace(true);
        }
        end
    }

    /// Lets clients receive their last responses, unless the node has halted. Returns `end`.
    async fn close(mut self, end: ActorEnd) -> ActorEnd {
        if !matches!(end, ActorEnd::Halted(_)) {
            self.process.lifecycle.ports().close().await;
            self.end_traces().await;
        }
        end
    }

    /// Returns to [`Phase::Opening`] after the actor has ended. Waits until nothing changes the data directory any
    /// more.
    async fn reopen(mut self, progress: &'static str) -> (Process, Directory) {
        let closed = self.process.lifecycle.ports().pause();
        self.process.lifecycle.enter(Phase::Opening, progress);
        self.background.shutdown().await;
        closed.await;
        self.raft.finish_snapshot().await;
        self.end_traces().await;
        (self.process, self.directory)
    }

    /// Whether this member was removed while it was down, and has been added again. One that is removed while it serves
    /// exits in any case, because its operator is about to start the replacement.
    async fn was_added_again(&mut self) -> bool {
        let Process { config, lifecycle, .. } = &self.process;
        !self.handle.feed().has_caught_up()
            && joining::is_awaited_again(config, lifecycle, &self.directory).await
    }

    /// Sets the node's files aside after the actor has ended, and starts it again as an empty node.
    async fn rejoin(self) -> Result<Self, StartError> {
        let (mut process, directory) = self.reopen("setting aside the files of a replaced member").await;
        let incarnation = new_incarnation();
        let (directory, moved) =
            in_background(directory, move |directory| directory.set_aside(incarnation)).await;
        moved?;

        drop(directory);
        process.incidents = None;
        Self::assemble(process).await
    }

    /// Flushes traces on a blocking thread. Blocking the current thread would stall the flush, because this thread
    /// drives the connection to the trace collector.
    async fn end_traces(&mut self) {
        let metrics = Arc::clone(self.handle.metrics());
        blocking(move || metrics.traces().map(Traces::end)).await;
    }
}

fn open_audit(config: &ServerConfig) -> Result<Option<Arc<AuditLog>>, StartError> {
    let Some(path) = &config.audit_log else { return Ok(None) };
    let audit = AuditLog::open(path, config.audit_log_required);
    Ok(Some(Arc::new(audit.map_err(|source| StartError::AuditLog { path: path.clone(), source })?)))
}

fn joined(addresses: &[SocketAddr]) -> String {
    let each: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    each.join(",")
}

/// Waits for a task to panic, and propagates the panic.
async fn raise_panics(tasks: &mut JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        raise(ended);
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "the link is broken")]
    async fn a_task_that_panics_takes_the_node_down() {
        let mut tasks = JoinSet::new();
        tasks.spawn(async {});
        tasks.spawn(async { panic!("the link is broken") });
        let bound = Duration::from_secs(20);
        let _ = tokio::time::timeout(bound, raise_panics(&mut tasks)).await;
    }
}
