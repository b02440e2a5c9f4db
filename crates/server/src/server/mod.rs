//! One complete node: its directory, its log, the actor, the links to its peers and both ports.
//!
//! The startup order is essential: lock the directory, recover the log, flush the recovered data, and only then open
//! the ports. Otherwise a node could acknowledge a vote or entry that is only in the page cache, and then lose it.

mod address;
mod directory;
mod disable_auth;
mod environment;
mod error;
mod first_state;
mod meta_writer;
mod ports;
mod repair;
pub(crate) mod routes;
pub mod systemd;
mod takeover;
mod uploads;

use std::net::SocketAddr;
use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_node::{HaltReason, HandshakeInfo, NodeConfig};
use lograft_raft as raft;
use lograft_storage::incidents::Incidents;
use lograft_storage::{Directory, HostOs, Log, LogReader, LogReport, LogThread, MemberState, Meta};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use address::OwnAddress;
use directory::{OpenDirectory, become_member};
use meta_writer::MetaWriter;
use ports::{Listeners, Ports, PortsTls, addresses};
use routes::peer_router;

use crate::peer::repair::{RepairService, Source};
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
use lograft_config::{HttpUrl, ServerConfig, Timings};
use lograft_service::audit::AuditLog;
use lograft_service::{Service, ServiceConfig, Timing};

pub use directory::{bootstrap_directory, in_memory_warning, open_directory};
pub(crate) use directory::{check_backup, check_member_state, new_meta};
pub use error::StartError;
pub use repair::name_entries;

/// If shutdown takes longer than two election timeouts plus this time, the server warns that the disk is delaying it.
/// The leadership transfer takes at most two election timeouts, and answering the pending requests two more seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The upper bound on the default number of client threads. With more threads, the single actor is the bottleneck.
const MAX_CLIENT_THREADS: usize = 4;

/// A running node. Dropping it stops the node at once, as a crash would.
#[derive(Debug)]
pub struct Server {
    handle: NodeHandle,
    service: Service,
    client_addresses: Vec<SocketAddr>,
    actor: tokio::task::JoinHandle<ActorEnd>,
    stop_actor: Option<oneshot::Sender<()>>,
    stop_ports: watch::Sender<bool>,
    ports: JoinSet<()>,
    /// Tasks that run for the server's lifetime, such as the peer links and the reloading of TLS files.
    background: JoinSet<()>,
    meta_writer: MetaWriter,
    /// The dedicated runtime that serves clients; `None` if clients share the actor's runtime.
    client_runtime: Option<Runtime>,
    stop_timeout: Duration,
    /// This node's peer URL, according to the settings.
    peer_url: String,
    /// The task that saves the node's incidents. It ends after the actor.
    saving: JoinSet<()>,
    uploads: uploads::Uploads,
    restart: Restart,
    directory: Directory,
}

/// Starts a node again in this process, after it has ended with [`ActorEnd::Corrupt`].
///
/// It keeps what may not be available a second time: a key can come from a pipe, and a full disk records no incident.
#[derive(Clone, Debug)]
pub struct Restart {
    config: ServerConfig,
    tls: PortsTls,
    audit: Option<Arc<AuditLog>>,
    /// `None` at the first start.
    incidents: Option<watch::Receiver<Incidents>>,
}

impl Restart {
    /// Like [`Server::start`]. The runtime of the previous server must have been dropped, which ends all its work.
    ///
    /// # Errors
    /// See [`Server::start`].
    pub fn start(self) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(Server::assemble(self))
    }
}

impl Server {
    /// Starts a node: recovers or repairs its log, opens its ports, links it to its peers.
    ///
    /// # Errors
    /// Fails if the data directory, a TLS file, the audit log or a listen address is unusable. Nothing is left running.
    pub fn start(config: ServerConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        // Box the future, so that the node's async code is compiled in this crate and not in the calling crate, which
        // is built with less optimisation.
        Box::pin(async {
            let (tls, audit) = (PortsTls::open(&config)?, open_audit(&config)?);
            Restart { config, tls, audit, incidents: None }.start().await
        })
    }

    async fn assemble(Restart { mut config, tls, audit, incidents }: Restart) -> Result<Self, StartError> {
        let mut background = JoinSet::new();
        if let Some(renewal) = tls.keep_fresh() {
            background.spawn(renewal);
        }
        let mut directory = members_directory(&config, &tls).await?;
        let incidents = incidents
            .map_or_else(|| Incidents::load(&HostOs, directory.path()), |kept| kept.borrow().clone());
        let OpenDirectory { files, start_state, log, recovered } =
            repair::open_repaired(&config, &tls, &mut directory, incidents).await?;
        let meta = directory.meta().expect("an initialized data directory should have metadata");
        if let Some(peers) = &tls.peers {
            peers.set_cluster(meta.cluster_id);
        }
        let metrics = open_metrics(&config)?;
        let reader = log.reader();
        let (log, log_reports) = spawn_log(log, Arc::clone(&metrics));
        let client_runtime = client_runtime(config.client_threads);
        let listeners = Listeners::bind(&config, client_runtime.as_ref()).await?;
        let (client_addresses, peer_addresses) = (addresses(&listeners.clients), addresses(&listeners.peers));

        let (node, own_address) = (node_config(&config, meta), OwnAddress::from_config(&config, meta));
        let handshake_info =
            LocalHandshakeInfo::new(handshake_info(&node, &own_address), address::reached_at(meta));
        let reached_at = handshake_info.reached_at();
        let disk = OpenedDisk { files: files.clone(), start_state, recovered, log, reader: reader.clone() };
        let (actor, handle, peer_handle, peer_queues) =
            Actor::new(node, disk, log_reports, Arc::clone(&metrics));

        let (stop_ports, stopping) = watch::channel(false);
        let dialer = Dialer::new(tls.peers.clone(), Some(meta.cluster_id));
        let neighbours = Neighbours::new(dialer.clone());
        let (exposure, startup_warnings) = (exposure(&config, &tls), startup_warnings(&config));
        let uploads =
            uploads::Uploads::start(&config, meta, handle.clone(), reader.clone(), &mut background)?;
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
            stopping.clone(),
        );
        let raft = with_registry(raft, &config, meta, &dialer, &tls);
        let ports = member_ports(
            &config,
            meta,
            &service,
            &neighbours,
            (raft, reader.clone(), files.clone()),
            audit.clone(),
        )
        .serve(listeners, &tls, &stopping);

        let (rewrite_meta, rewrites) = mpsc::channel(1);
        background.spawn(service.clone().scrub(reader.clone(), rewrite_meta).boxed());
        let silence = Duration::from_millis(config.timings.election_timeout_ms);
        let feature_level = peer_handle.feature_level().subscribe();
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
        // Only a start by the operator disables authentication, not a restart after corruption.
        if std::mem::take(&mut config.disable_auth) {
            background.spawn(disable_auth::disable(service.clone()).map(drop).boxed());
        }
        let mut moving = JoinSet::new();
        moving.spawn(own_address.announce(handle.clone(), dialer));
        let meta_writer = MetaWriter { moving, reached_at, rewrites, feature_level };
        let (incidents, mut saving) = (actor.incidents(), JoinSet::new());
        saving.spawn(repair::save_changes(incidents.clone(), directory.path().to_owned()).boxed());
        let (actor, stop_actor) = actor.spawn();
        info!(node = %config.name, clients = %joined(&client_addresses), peers = %joined(&peer_addresses), "listening");
        Ok(Self {
            handle,
            service,
            client_addresses,
            actor,
            stop_actor: Some(stop_actor),
            stop_ports,
            ports,
            background,
            meta_writer,
            client_runtime,
            stop_timeout: STOP_TIMEOUT + 2 * silence,
            peer_url: config.peer_url.to_string(),
            saving,
            uploads,
            restart: Restart { config, tls, audit, incidents: Some(incidents) },
            directory,
        })
    }

    /// Returns the handle for sending requests to the node from within this process.
    pub fn handle(&self) -> &NodeHandle {
        &self.handle
    }

    /// Returns what is needed to start this node again after [`ActorEnd::Corrupt`].
    pub fn restart(&self) -> Restart {
        self.restart.clone()
    }

    /// The bound addresses of the client port.
    pub fn client_addresses(&self) -> &[SocketAddr] {
        &self.client_addresses
    }

    /// Runs until `stop` completes, then answers pending requests for a short grace period, flushes the log and
    /// returns. Returns earlier if the node halts or is removed from the cluster.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> ActorEnd {
        let mut stop = std::pin::pin!(stop);
        let end = tokio::select! {
            () = &mut stop => {
                info!("shutting down");
                self.service.end_campaigns().await;
                self.uploads.finish().await;
                if let Some(stop_actor) = self.stop_actor.take() {
                    // Ignore the error: the send fails only if the actor has already exited.
                    let _ = stop_actor.send(());
                }
                match tokio::time::timeout(self.stop_timeout, &mut self.actor).await {
                    Ok(end) => end,
                    Err(_) => {
                        warn!(
                            "still stopping: the disk has not finished the last flush of the log; a second SIGTERM or \
                             Ctrl-C exits immediately, without losing acknowledged writes"
                        );
                        (&mut self.actor).await
                    }
                }
            }
            end = &mut self.actor => end,
            // Propagate panics of these tasks. Otherwise the node would keep running but be unreachable.
            () = raise_panics(&mut self.background) => unreachable!("raise_panics never returns"),
            () = raise_panics(&mut self.ports) => unreachable!("raise_panics never returns"),
            never = self.meta_writer.run(&mut self.directory) => match never {},
        };
        let end = end.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        match &end {
            ActorEnd::Removed(_) => self.record_final_state(MemberState::Removed),
            ActorEnd::Halted(HaltReason::Outdated { .. }) => self.record_final_state(MemberState::Outdated),
            ActorEnd::Halted(HaltReason::Displaced(_)) => self.record_final_state(MemberState::Displaced),
            ActorEnd::Halted(_) | ActorEnd::ShutDown | ActorEnd::Corrupt(_) => {}
        }
        if !matches!(end, ActorEnd::Halted(_)) {
            self.meta_writer.record_level(&mut self.directory);
            self.saving.join_next().await;
            self.stop_ports.send_replace(true);
            while self.ports.join_next().await.is_some() {}
            let metrics = Arc::clone(self.handle.metrics());
            // Flush traces on a blocking thread. Blocking the current thread would stall the flush, because this thread
            // drives the connection to the trace collector.
            blocking(move || metrics.traces().map(Traces::end)).await;
        }
        end
    }

    /// Records in the directory why its node has stopped permanently, so that every later start is refused at once.
    fn record_final_state(&mut self, member_state: MemberState) {
        let Some(meta) = self.directory.meta().cloned() else { return };
        // Record the peer URL that conflicts with another cluster: the node may restart only at a different URL.
        let peer_url = if member_state == MemberState::Displaced {
            Some(self.peer_url.clone())
        } else {
            meta.peer_url.clone()
        };
        if let Err(error) = self.directory.update(Meta { member_state, peer_url, ..meta }) {
            warn!(%error, ?member_state, "cannot record in the data directory that this node must not restart from it");
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.actor.abort();
        if let Some(runtime) = self.client_runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Creates the dedicated runtime for the client and metrics ports, or returns `None` if its thread count is 0.
/// `threads` defaults to half of the machine's cores, up to [`MAX_CLIENT_THREADS`].
///
/// Dedicated threads keep large List requests from delaying heartbeats. On fewer than four cores the default is 0,
/// because passing each request to another thread costs more than it gains.
fn client_runtime(threads: Option<usize>) -> Option<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let by_default = if cores < 4 { 0 } else { (cores / 2).min(MAX_CLIENT_THREADS) };
    let threads = threads.unwrap_or(by_default);
    (threads > 0).then(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(threads).thread_name("lograft-clients").enable_all();
        runtime.build().expect("failed to start the client runtime")
    })
}

/// Locks the data directory. If it is new or restored, bootstraps or joins the cluster.
async fn members_directory(config: &ServerConfig, tls: &PortsTls) -> Result<Directory, StartError> {
    if config.is_etcd {
        takeover::take_over(config, tls).await?;
    }
    let mut directory = open_directory(config)?;
    check_backup(&directory)?;
    first_state::settle(config, tls, &mut directory).await?;
    let is_new = |meta: &Meta| matches!(meta.member_state, MemberState::Joining | MemberState::Restored);
    if directory.meta().is_some_and(is_new)
        && let Err(error) = become_member(config, &mut directory, tls).await
    {
        if matches!(&error, StartError::NotAwaited(refused) if !refused.may_be_known) {
            directory.abandon();
        }
        return Err(error);
    }
    if config.is_etcd {
        Directory::block_etcd(directory.path())?;
    }
    Ok(directory)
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
        .with(Audience::Clients.as_str(), &config.listen_client_urls, tls.clients.clone())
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
    match directory::probation_left(meta) {
        Some(lasts) => raft.on_probation(Dialer::new(tls.peers.clone(), None), lasts),
        None => raft,
    }
}

/// Builds the client, peer and metrics ports of a running member.
fn member_ports(
    config: &ServerConfig,
    meta: &Meta,
    service: &Service,
    neighbours: &Neighbours,
    (raft, reader, files): (RaftService, LogReader<HostOs>, SnapshotFiles),
    audit: Option<Arc<AuditLog>>,
) -> Ports {
    let repair = RepairService::server(Source::Node(Arc::new(raft.clone()), reader), files);
    let peers = peer_router(
        service.handle().clone(),
        Gate::new(raft.with_status_source(Arc::new(service.clone()))),
        Some(repair),
    );
    let api = || {
        Routes::Api(FrontEnd::new(service.clone(), Arc::new(neighbours.clone()), config.etcd_version.clone()))
    };
    let mut ports = Ports::new(config, api(), api(), peers);
    let clients = ports.clients.with_metrics(service.handle().metrics()).with_audit_log(audit);
    ports.clients = clients.with_replaced_cluster(meta.replaces).with_cluster(meta.cluster_id);
    ports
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
        client_urls: config.advertise_client_urls.iter().map(HttpUrl::to_string).collect(),
        is_restored: meta.restored_from.is_some() && !meta.continues_etcd,
        listed_peers: address::listed_peers(config, meta),
        peers_are_authenticated: config.listen_peer_urls.iter().all(HttpUrl::is_tls),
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
