//! One complete node: its directory, its log, the actor, the links to its peers and both ports.
//!
//! The startup order is essential: lock the directory, recover the log, flush the recovered data, and only then serve.
//! Otherwise a node could acknowledge a vote or entry that is only in the page cache, and then lose it. The `lifecycle`
//! module names the phases.

mod address;
mod budget;
mod disable_auth;
mod environment;
mod error;
mod first_state;
mod joining;
mod lifecycle;
mod meta_writer;
mod ports;
pub mod preflight;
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
use lograft_node::{HaltReason, HandshakeInfo, NodeConfig};
use lograft_os::Lock;
use lograft_raft as raft;
use lograft_storage::incidents::Incidents;
use lograft_storage::{
    Directory, FirstState, HostOs, Log, LogReader, LogReport, LogThread, Meta, Retirement,
};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};
use tracing::{info, warn};

use address::OwnAddress;
use joining::become_member;
use lifecycle::{Lifecycle, Phase};
use meta_writer::MetaWriter;
use ports::{GRACE, Ports, PortsTls};

use crate::data_dir::admission::{abandon, probation_left, retire};
use crate::data_dir::open::{OpenDirectory, check_backup, in_background};
use crate::data_dir::recover::force_new_cluster;
use crate::data_dir::takeover::block_etcd;
use crate::data_dir::{in_memory_warning, open_directory};
use crate::etcd_log;
use crate::peer::repair::{RepairService, Source};
use crate::peer::routes::peer_router;
use crate::peer::{Dialer, Gate, Listed, LocalHandshakeInfo, Neighbours, RaftService, Supervisor};
use crate::port::Audience;
use crate::port::Routes;
use environment::{Exposure, ServerEnvironment};
use lograft_actor::metrics::{Metrics, Stage};
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::tasks::{blocking, raise};
use lograft_actor::traces::Traces;
use lograft_actor::{Actor, ActorEnd, NodeHandle, OpenedDisk, TICK_MS};
use lograft_api::FrontEnd;
use lograft_api::etcd::peer_port;
use lograft_config::{HttpUrl, ServerConfig, Timings};
use lograft_service::audit::AuditLog;
use lograft_service::{Service, ServiceConfig, Timing};

pub use error::StartError;

/// If shutdown takes longer than two election timeouts plus this time, the server warns that the disk is delaying it.
/// The leadership transfer takes at most two election timeouts, and answering the pending requests two more seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node through its whole life cycle, until `stop` completes or the node halts or is removed. A node that finds
/// itself corrupt starts again, and repairs itself.
///
/// # Errors
/// Fails like [`Server::start`].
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

/// Like [`serve`], and calls `on_serving` whenever the node begins to serve: after its start, and after each repair.
///
/// # Errors
/// Fails like [`Server::start`].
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
        let mut starting = Server::start_with_lock(config, lock);
        loop {
            let mut server = tokio::select! {
                biased;
                // A new or corrupt node may wait for its peers indefinitely, so startup must be interruptible.
                () = &mut stop => return Ok(ActorEnd::ShutDown),
                started = starting => started?,
            };
            let status = format!("listening for clients at {}", joined(&server.client_addresses));
            server.process.lifecycle.notify_ready(&status);
            on_serving(&server);
            match server.run_actor(&mut stop).await {
                ActorEnd::Corrupt(reason) if !stop.is_terminated() => {
                    warn!(%reason, "restarting the node to repair it");
                    starting = server.reopen().then(Server::assemble).boxed();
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

/// What a node keeps when it starts again after [`ActorEnd::Corrupt`].
#[derive(Debug)]
struct Process {
    config: ServerConfig,
    lifecycle: Lifecycle,
    lock: KeptLock,
    audit: Option<Arc<AuditLog>>,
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
    pub fn start(config: ServerConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_with_lock(config, KeptLock::default())
    }

    fn start_with_lock(
        mut config: ServerConfig,
        lock: KeptLock,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Box the future, so that the node's async code is compiled in this crate and not in the calling crate, which
        // is built with less optimisation.
        Box::pin(async {
            budget::fit_limits(&mut config);
            let lifecycle = Lifecycle::new(&config)?;
            let audit = open_audit(&config)?;
            Self::assemble(Process { config, lifecycle, lock, audit, incidents: None }).await
        })
    }

    async fn assemble(process: Process) -> Result<Self, StartError> {
        let Process { mut config, mut lifecycle, lock, audit, incidents } = process;
        let tls = lifecycle.tls.clone();
        let mut background = JoinSet::new();
        if let Some(renewal) = tls.keep_fresh() {
            background.spawn(renewal);
        }
        let directory = members_directory(&mut config, &mut lifecycle, &lock).await?;
        // A restart after corruption must keep the members that were added meanwhile.
        config.force_new_cluster = false;
        let incidents = incidents
            .map_or_else(|| Incidents::load(&HostOs, directory.path()), |kept| kept.borrow().clone());
        let (directory, OpenDirectory { files, start_state, log, recovered, .. }) =
            repair::open_repaired(&config, &mut lifecycle, directory, incidents).await?;
        let meta = directory.meta().expect("an initialized data directory should have metadata");
        if let Some(peers) = &tls.peers {
            peers.set_cluster(meta.cluster_id);
        }
        let metrics = open_metrics(&config)?;
        let reader = log.reader();
        let (log, log_reports) = spawn_log(log, Arc::clone(&metrics));

        let (node, own_address) = (node_config(&config, meta), OwnAddress::from_config(&config, meta));
        let handshake_info =
            LocalHandshakeInfo::new(handshake_info(&node, &own_address), address::reached_at(meta))
                .with_origin(meta);
        let reached_at = handshake_info.reached_at();
        let disk = OpenedDisk { files: files.clone(), start_state, recovered, log, reader: reader.clone() };
        let (actor, handle, peer_handle, peer_queues) =
            Actor::new(node, disk, log_reports, Arc::clone(&metrics));

        let (stop_peer_streams, stopping) = watch::channel(false);
        let dialer = Dialer::new(tls.peers.clone(), Some(meta.cluster_id));
        let neighbours = Neighbours::new(dialer.clone());
        let (exposure, startup_warnings) = (exposure(&config, &tls), startup_warnings(&config));
        let uploads = uploads::Uploads::start(
            &config,
            neighbours.clone(),
            handle.clone(),
            reader.clone(),
            &mut background,
        )?;
        let service = Service::new(ServiceConfig {
            handle: handle.clone(),
            files: files.clone(),
            audit_log: audit.clone(),
            environment: Box::new(ServerEnvironment {
                exposure,
                startup_warnings,
                neighbours: neighbours.clone(),
                backup: uploads.status.clone(),
            }),
            version: env!("CARGO_PKG_VERSION"),
            timing: Timing::default(),
        });
        let raft = RaftService::new(
            peer_handle.clone(),
            handle.clone(),
            handshake_info.clone(),
            files.clone(),
            stopping,
        );
        let raft = with_registry(raft, &config, meta, &dialer, &tls);
        let ports = lifecycle.enter_serving();
        let peers = member_peer_router(&service, raft.clone(), reader.clone(), files.clone());
        serve_ports(ports, &config, meta, &service, &neighbours, peers, audit.clone());
        let client_addresses = ports.addresses(Audience::Clients);
        let peer_addresses = ports.addresses(Audience::Peers);

        let (rewrite_meta, rewrites) = mpsc::channel(1);
        background.spawn(service.clone().scrub(reader.clone(), rewrite_meta).boxed());
        let silence = Duration::from_millis(config.timings.election_timeout_ms);
        let feature_level = peer_handle.feature_level().subscribe();
        let known_peers = peer_handle.watch_members();
        let supervisor = Supervisor {
            peer_queues,
            actor: peer_handle,
            dialer: dialer.clone(),
            files,
            reader,
            handshake_info,
            silence,
            metrics,
            tasks: JoinSet::new(),
        };
        background.spawn(supervisor.run().boxed());
        background.spawn(service.clone().monitor().boxed());
        background.spawn(neighbours.copy_samples(handle.clone()).boxed());
        if config.is_etcd {
            background.spawn(etcd_log::announce_ready(handle.clone()).boxed());
        }
        // Only a start by the operator disables authentication, not a restart after corruption.
        if std::mem::take(&mut config.disable_auth) {
            background.spawn(disable_auth::disable(service.clone()).map(drop).boxed());
        }
        let mut moving = JoinSet::new();
        moving.spawn(own_address.announce(handle.clone(), dialer));
        let meta_writer =
            MetaWriter { moving, reached_at, rewrites, feature_level, known_peers, is_etcd: config.is_etcd };
        let (incidents, mut saving) = (actor.incidents(), JoinSet::new());
        saving.spawn(repair::save_changes(incidents.clone(), directory.path().to_owned()).boxed());
        let (actor, stop_actor) = actor.spawn();
        info!(node = %config.name, clients = %joined(&client_addresses), peers = %joined(&peer_addresses), "listening");
        Ok(Self {
            actor: ActorTask(actor),
            handle,
            service,
            raft,
            client_addresses,
            stop_actor: Some(stop_actor),
            stop_peer_streams,
            background,
            meta_writer,
            stop_timeout: STOP_TIMEOUT + 2 * silence,
            saving,
            uploads,
            process: Process { config, lifecycle, lock, audit, incidents: Some(incidents) },
            directory,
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

    /// Runs until `stop` completes, then answers pending requests for a short grace period, flushes the log and
    /// returns. Returns earlier if the node halts or is removed from the cluster.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> ActorEnd {
        let end = self.run_actor(stop).await;
        self.close(end).await
    }

    /// Runs until the actor has ended, and records in the data directory what the next start must know.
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
            ActorEnd::Halted(_) | ActorEnd::ShutDown | ActorEnd::Corrupt(_) => {}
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

    /// Returns to [`Phase::Opening`] after the actor has ended. Waits until nothing changes the data directory any more.
    async fn reopen(mut self) -> Process {
        let closed = self.process.lifecycle.ports().pause();
        self.process.lifecycle.enter(Phase::Opening, "restarting after corruption");
        self.background.shutdown().await;
        closed.await;
        self.raft.finish_snapshot().await;
        self.end_traces().await;
        self.process
    }

    /// Flushes traces on a blocking thread. Blocking the current thread would stall the flush, because this thread
    /// drives the connection to the trace collector.
    async fn end_traces(&mut self) {
        let metrics = Arc::clone(self.handle.metrics());
        blocking(move || metrics.traces().map(Traces::end)).await;
    }
}

/// Locks the data directory. If it is new or restored, bootstraps or joins the cluster.
async fn members_directory(
    config: &mut ServerConfig,
    lifecycle: &mut Lifecycle,
    lock: &KeptLock,
) -> Result<Directory, StartError> {
    // A restart after corruption locks the directory anew.
    lock.set(None);
    if config.force_new_cluster && Directory::is_initialized(&config.data_dir) {
        drop_other_members(config, lifecycle).await?;
    }
    if config.is_etcd {
        takeover::take_over(config, lifecycle).await?;
    }
    let directory = open_directory(config)?;
    lock.set(Some(directory.share_lock()));
    // Probes need the files while the node waits for other members. Until a takeover has ended, the files are etcd's.
    lifecycle.tls.save_generated();
    lifecycle.bind(config).await?;
    let ports = lifecycle.ports();
    config.advertise_bound_ports(&ports.addresses(Audience::Clients), &ports.addresses(Audience::Peers));
    lifecycle.enter(Phase::Opening, "checking the data directory");
    let (mut directory, checked) = in_background(directory, |directory| check_backup(directory)).await;
    checked?;

    if directory.meta().map(Phase::next_for) == Some(Phase::Agreeing) {
        first_state::settle(config, lifecycle, &mut directory).await?;
    }
    // A late member asks twice: with its restored state, and without.
    while directory.meta().map(Phase::next_for) == Some(Phase::Joining) {
        if let Err(error) = become_member(config, &mut directory, lifecycle).await {
            if matches!(&error, StartError::NotAwaited(refused) if !refused.may_be_known) {
                abandon(config, directory);
            }
            return Err(error);
        }
    }
    if config.is_etcd {
        block_etcd(&directory);
    }
    Ok(directory)
}

async fn drop_other_members(config: &ServerConfig, lifecycle: &mut Lifecycle) -> Result<(), StartError> {
    let directory = Directory::open_for_inspection(&config.data_dir)?;
    lifecycle.bind(config).await?;
    lifecycle.enter(Phase::Opening, "replaying the log for --force-new-cluster");
    drop(directory);

    let dir = config.data_dir.clone();
    let progress = lifecycle.progress("writing the new cluster's snapshot");
    let recovered = blocking(move || force_new_cluster(&dir, progress)).await;
    recovered.map_err(|error| StartError::Recovery(Box::new(error)))
}

fn open_audit(config: &ServerConfig) -> Result<Option<Arc<AuditLog>>, StartError> {
    let Some(path) = &config.audit_log else { return Ok(None) };
    let audit = AuditLog::open(path, config.audit_log_required);
    Ok(Some(Arc::new(audit.map_err(|source| StartError::AuditLog { path: path.clone(), source })?)))
}

fn open_metrics(config: &ServerConfig) -> Result<Arc<Metrics>, StartError> {
    let traces = config.otlp_endpoint.as_ref().map(|collector| {
        // The exporter's connection runs on the runtime in which the exporter is built.
        let exporter = SpanExporter::builder().with_tonic().with_endpoint(collector.to_string()).build();
        exporter
            .map(|exporter| Traces::new(exporter, &config.name))
            .map_err(|error| StartError::Collector { url: collector.to_string(), why: error.to_string() })
    });
    let metrics =
        Metrics::new(config.slow_request, lograft_api::metric_labels()).with_traces(traces.transpose()?);
    Ok(Arc::new(if config.is_etcd { metrics.with_etcd(config.limits.quota_bytes) } else { metrics }))
}

/// Logs and returns warnings about unsafe settings that cannot change while this process runs.
fn startup_warnings(config: &ServerConfig) -> Vec<String> {
    let disables_auth = config.disable_auth.then(|| {
        "started with --disable-auth: every start with this flag disables authentication in the whole cluster; enable \
         authentication, then restart this node without the flag"
            .to_owned()
    });
    let warnings: Vec<_> = disables_auth.into_iter().chain(in_memory_warning(&config.data_dir)).collect();
    for warning in &warnings {
        warn!("{warning}");
    }
    warnings
}

/// Collects the ports' URLs and TLS settings, and logs security warnings about them.
fn exposure(config: &ServerConfig, tls: &PortsTls) -> Exposure {
    let exposure = Exposure::default()
        .with(Audience::Clients.as_str(), &config.urls_with_keys(), tls.clients.clone())
        .with(Audience::Peers.as_str(), &config.listen_peer_urls, tls.peers.clone());
    for warning in exposure.warnings() {
        warn!("{warning}");
    }
    exposure
}

/// Configures the peer service to ask the other members whether an unknown sender belongs to the cluster.
fn with_registry(
    raft: RaftService,
    config: &ServerConfig,
    meta: &Meta,
    dialer: &Dialer,
    tls: &PortsTls,
) -> RaftService {
    let listed = config.others().into_iter().map(|(name, url)| {
        let member_at = meta.members.iter().any(|member| member.name == name).then_some(meta.added_index);
        Listed { name, peer_urls: vec![url], member_at }
    });
    let raft = raft.with_registry(dialer.clone(), listed.collect());
    let raft = raft.with_election_timeout(Duration::from_millis(config.timings.election_timeout_ms));
    match probation_left(meta) {
        Some(lasts) => raft.on_probation(Dialer::new(tls.peers.clone(), None), lasts),
        None => raft,
    }
}

fn member_peer_router(
    service: &Service,
    raft: RaftService,
    reader: LogReader<HostOs>,
    files: SnapshotFiles,
) -> Routes {
    let repair = RepairService::server(Source::Node(Arc::new(raft.clone()), reader), files);
    let raft = Gate::new(raft.with_status_source(Arc::new(service.clone())));
    peer_router(service.handle().clone(), raft, Some(repair))
}

/// Serves the client, peer and metrics ports of a running member.
fn serve_ports(
    ports: &mut Ports,
    config: &ServerConfig,
    meta: &Meta,
    service: &Service,
    neighbours: &Neighbours,
    peers: Routes,
    audit: Option<Arc<AuditLog>>,
) {
    let api = || {
        Routes::Api(FrontEnd::new(service.clone(), Arc::new(neighbours.clone()), config.etcd_version.clone()))
    };
    let observers = ports.port(Audience::Observers, api(), GRACE);
    let clients = ports
        .port(Audience::Clients, api(), GRACE)
        .with_metrics(service.handle().metrics())
        .with_audit_log(audit)
        .with_replaced_cluster(meta.replaces)
        .with_cluster(meta.cluster_id);
    let peers = match peers {
        Routes::Router(router) if config.is_etcd => {
            Routes::Router(peer_port::add_routes(router, service.clone(), &config.etcd_version))
        }
        routes @ (Routes::Router(_) | Routes::Api(_) | Routes::Starting(_)) => routes,
    };
    let mut peers = ports.port(Audience::Peers, peers, GRACE);
    // Milvus's start script runs etcdctl with the peer URLs. That must not bypass the TLS of either port, nor
    // expose a store that only local clients can reach.
    let is_plaintext = config.client_tls.is_none() && config.peer_tls.is_none();
    let is_local = |urls: &[HttpUrl]| urls.iter().all(HttpUrl::is_loopback);
    let would_expose = is_local(&config.listen_client_urls) && !is_local(&config.listen_peer_urls);
    if config.is_etcd && is_plaintext && !would_expose {
        peers = peers.with_etcd_api(&clients);
    }
    for port in [observers, clients, peers] {
        ports.serve(port);
    }
}

/// Starts the log thread. Also returns a channel of its reports, whose initial value describes the recovered log.
fn spawn_log(log: Log<HostOs>, metrics: Arc<Metrics>) -> (LogThread, watch::Receiver<LogReport>) {
    let (reports, log_reports) = watch::channel(LogReport::from_log(&log));
    let log = LogThread::spawn(log, move |report| {
        let (append, flush) = report.took;
        if !flush.is_zero() {
            metrics.observe_stage(Stage::Append, append);
            metrics.observe_stage(Stage::Flush, flush);
        }
        reports.send_replace(report);
    });
    (log, log_reports)
}

fn node_config(config: &ServerConfig, meta: &Meta) -> NodeConfig {
    let ticks =
        |ms: u64| u32::try_from(ms.div_ceil(TICK_MS)).expect("a validated timeout should fit in u32 ticks");
    let limits = config.limits;
    let Timings { heartbeat_interval_ms, election_timeout_ms } = config.timings;
    NodeConfig {
        identity: meta.identity(),
        incarnation: meta.incarnation,
        added_index: meta.added_index,
        name: meta.name.clone(),
        client_urls: config.published_client_urls(),
        is_restored: matches!(meta.state.first(), FirstState::Backup(_)),
        listed_peers: address::listed_peers(config, meta),
        peers_are_authenticated: config.listen_peer_urls.iter().all(HttpUrl::is_tls)
            && config.peer_tls.as_ref().is_some_and(lograft_config::PortTls::requires_certificate),
        has_peer_tls: config.peer_tls.is_some(),
        feature_level: config.feature_level,
        auto_finalize_ms: config.auto_finalize_ms,
        limits,
        raft: raft::Config {
            election_timeout_ticks: ticks(election_timeout_ms),
            heartbeat_ticks: ticks(heartbeat_interval_ms),
            max_append_bytes: limits.max_append_bytes,
            max_append_entries: limits.max_append_entries,
            max_inflight_messages: limits.max_inflight_messages,
            max_inflight_bytes: limits.max_inflight_bytes,
            ..raft::Config::new(meta.node_id)
        },
        tick_ms: TICK_MS,
        seed: rand::random(),
    }
}

/// Builds the information that this node sends in peer handshakes.
fn handshake_info(node: &NodeConfig, own_address: &OwnAddress) -> HandshakeInfo {
    HandshakeInfo {
        name: node.name.clone(),
        client_urls: node.client_urls.clone(),
        peer_urls: own_address.peer_urls.clone(),
        feature_level: node.feature_level,
        auto_finalize_ms: node.auto_finalize_ms,
        incarnation: node.incarnation,
        added_index: node.added_index,
        run_id: own_address.run_id,
        has_peer_tls: node.has_peer_tls,
    }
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
