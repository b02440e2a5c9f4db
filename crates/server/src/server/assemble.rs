//! Builds a serving node from a loaded data directory, and connects its parts.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lograft_actor::pace::WriteActivity;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::{Actor, NodeHandle, OpenedDisk, PeerHandle, PeerQueueHandle, RequestOptions, TICK_MS};
use lograft_config::{HttpUrl, PeerPortExtras, ServerConfig, Timings};
use lograft_etcd_api::peer_port;
use lograft_node::{ClientRequest, HandshakeInfo, NodeConfig};
use lograft_raft as raft;
use lograft_service::audit::AuditLog;
use lograft_service::{Service, ServiceConfig};
use lograft_storage::incidents::Incidents;
use lograft_storage::{Directory, FirstState, HostOs, Log, LogReader, LogReport, LogThread, Meta};
use lograft_telemetry::metrics::{Metrics, Stage};
use lograft_types::LogIndex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::address::{self, OwnAddress};
use super::environment::{Exposure, OwnStatus, ServerEnvironment};
use super::meta_writer::MetaWriter;
use super::ports::{GRACE, Ports, PortsTls};
use super::prepare::members_directory;
use super::uploads::Uploads;
use super::{ActorTask, Process, STOP_TIMEOUT, Server, StartError, auth_flags, joined, otlp, repair};
use crate::data_dir::enrollment::probation_left;
use crate::data_dir::in_memory_warning;
use crate::data_dir::open::OpenDirectory;
use crate::peer::repair::{RepairService, Source};
use crate::peer::routes::peer_router;
use crate::peer::{
    Dialback, Dialer, Gate, Listed, LocalHandshakeInfo, Neighbours, RaftService, Supervisor, tunneled,
};
use crate::port::apis;
use crate::port::{Audience, Port, Routes};

/// How long a restarted node waits for its cluster before it reports its status.
const MEETING_TIMEOUT: Duration = Duration::from_millis(500);

/// The queues of each peer to which the actor needs a link.
type PeerQueues = mpsc::UnboundedReceiver<PeerQueueHandle>;

impl Server {
    /// Takes a node through all phases, until it serves.
    pub(super) async fn assemble(mut process: Process) -> Result<Self, StartError> {
        let mut background = JoinSet::new();
        if let Some(renewal) = process.lifecycle.tls.keep_fresh() {
            background.spawn(renewal);
        }
        let (directory, opened) = load_directory(&mut process).await?;
        let meta = directory.meta().expect("an initialized data directory should have metadata");

        let has_committed = opened.recovered.committed > LogIndex::ZERO;
        let (actor, peer_queues, parts) = create_actor(&process, meta, opened)?;
        let uploads = parts.start_uploads(&process.config, &mut background)?;
        let service = parts.client_service(&process, meta, &uploads);
        let (stop_peer_streams, stopping) = watch::channel(false);
        let raft = parts.peer_service(&process, meta, stopping.clone());

        let ports = process.lifecycle.enter_serving();
        let peers = parts.peer_routes(&service, raft.clone(), stopping);
        let links = parts.links(&process.config, peer_queues, &peers);
        let client_ports = serve_peers(
            ports,
            &process.config,
            meta,
            &service,
            &parts.neighbours,
            peers,
            process.audit.clone(),
        );
        let client_addresses = ports.addresses(Audience::Clients);
        let peer_addresses = ports.addresses(Audience::Peers);

        background.spawn(links.run().boxed());
        let meta_writer = parts.start_maintenance(&process, &service, &mut background);
        let committed = parts.peer_handle.committed_members.subscribe();
        background.spawn(service.clone().report_replacements(committed, meta.added_index).boxed());
        let mut saving = JoinSet::new();
        saving.spawn(repair::save_changes(actor.incidents(), directory.path().to_owned()).boxed());
        process.incidents = Some(actor.incidents());
        let (actor, stop_actor) = actor.spawn();
        let actor = ActorTask(actor);

        if has_committed {
            meet_the_cluster(&parts.handle).await;
        }
        for port in client_ports {
            process.lifecycle.ports().serve(port);
        }
        background.spawn(process.lifecycle.announce_readiness(service.clone()).boxed());

        // These apply only to a start by the operator, and not to a restart after corruption.
        process.config.force_new_cluster = false;
        process.config.disable_auth = false;

        info!(node = %meta.name, clients = %joined(&client_addresses), peers = %joined(&peer_addresses), "listening");
        Ok(Self {
            actor,
            handle: parts.handle,
            service,
            raft,
            client_addresses,
            stop_actor: Some(stop_actor),
            stop_peer_streams,
            background,
            meta_writer,
            stop_timeout: STOP_TIMEOUT + 2 * election_timeout(&process.config),
            saving,
            uploads,
            process,
            directory,
        })
    }
}

/// Runs the phases before the actor exists.
async fn load_directory(process: &mut Process) -> Result<(Directory, OpenDirectory), StartError> {
    let Process { config, lifecycle, lock, incidents, .. } = process;
    let directory = members_directory(config, lifecycle, lock).await?;
    let incidents = match incidents {
        Some(kept) => kept.borrow().clone(),
        None => Incidents::load(&HostOs, directory.path()),
    };
    repair::open_repaired(config, lifecycle, directory, incidents).await
}

/// Gives this node time to learn whether auth is enabled, before it answers requests for its status.
async fn meet_the_cluster(node: &NodeHandle) {
    // Those need no quorum, so the node answers them after a failure too.
    let _ = node.request(ClientRequest::Barrier, RequestOptions::with_timeout(MEETING_TIMEOUT)).await;
}

/// Starts the log thread, and creates the actor without running it.
fn create_actor(
    process: &Process,
    meta: &Meta,
    opened: OpenDirectory,
) -> Result<(Actor, PeerQueues, Parts), StartError> {
    let config = &process.config;
    let peer_tls = process.lifecycle.tls.peers.clone();
    if let Some(tls) = &peer_tls {
        tls.set_cluster(meta.cluster_id);
    }

    let node = node_config(config, meta);
    let own_address = OwnAddress::from_config(config, meta);
    let mut handshake_info =
        LocalHandshakeInfo::new(handshake_info(&node, &own_address), address::reached_at(meta))
            .with_origin(meta);
    handshake_info.contacts = own_address.contacts.clone();

    let OpenDirectory { files, start_state, log, recovered, .. } = opened;
    let metrics = open_metrics(config)?;
    let reader = log.reader();
    let (log, log_reports) = spawn_log(log, Arc::clone(&metrics));
    let disk = OpenedDisk { files: files.clone(), start_state, recovered, log, reader: reader.clone() };
    let (actor, handle, peer_handle, peer_queues) = Actor::new(node, disk, log_reports, metrics);

    let dialback = Dialback::for_node(meta, &peer_handle);
    let dialer = Dialer::new(peer_tls, Some(meta.cluster_id)).with_dialback(dialback.clone());
    let neighbours = Neighbours::new(dialer.clone());
    let parts = Parts {
        handle,
        peer_handle,
        files,
        reader,
        own_address,
        handshake_info,
        dialback,
        dialer,
        neighbours,
    };
    Ok((actor, peer_queues, parts))
}

/// What the tasks around the actor share.
struct Parts {
    handle: NodeHandle,
    peer_handle: PeerHandle,
    files: SnapshotFiles,
    reader: LogReader<HostOs>,
    own_address: OwnAddress,
    handshake_info: LocalHandshakeInfo,
    dialback: Dialback,
    dialer: Dialer,
    neighbours: Neighbours,
}

impl Parts {
    fn start_uploads(&self, config: &ServerConfig, tasks: &mut JoinSet<()>) -> Result<Uploads, StartError> {
        Uploads::start(config, self.neighbours.clone(), self.handle.clone(), self.reader.clone(), tasks)
    }

    fn client_service(&self, process: &Process, meta: &Meta, uploads: &Uploads) -> Service {
        let environment = ServerEnvironment {
            exposures: exposures(&process.config, &process.lifecycle.tls),
            startup_warnings: startup_warnings(&process.config),
            neighbours: self.neighbours.clone(),
            handshake_info: self.handshake_info.clone(),
            tolerates_unusable_certificates: process.config.policies.tolerates_unusable_certificates,
            backup: uploads.status.clone(),
            data_dir: process.config.data_dir.clone(),
            etcd_wal_dir: crate::data_dir::takeover::wal_dir(&process.config),
            kubernetes_audience: process.config.kubernetes_audience.clone(),
        };
        Service::new(ServiceConfig {
            handle: self.handle.clone(),
            files: self.files.clone(),
            audit_log: process.audit.clone(),
            environment: Box::new(environment),
            ancestors: meta.ancestors.iter().map(|ancestor| ancestor.instance.clone()).collect(),
            etcd_version: process.config.etcd_version.clone(),
            etcd_snapshot_encoder: lograft_etcd_files::snapshot::encode,
            version: env!("CARGO_PKG_VERSION"),
            settings: process.config.api,
            tuning: process.config.tuning,
            requires_auth: process.root_token.is_some(),
            buffer_sizes: process.config.buffer_sizes(),
        })
    }

    fn peer_service(&self, process: &Process, meta: &Meta, stopping: watch::Receiver<bool>) -> RaftService {
        let raft = RaftService::new(
            self.peer_handle.clone(),
            self.handle.clone(),
            self.handshake_info.clone(),
            self.files.clone(),
            stopping,
        );
        let raft = raft.with_dialback(self.dialback.clone());
        let raft = raft.with_cluster_tokens(meta.cluster_token.as_deref(), process.config.cluster_token());
        // The service asks the other members whether an unknown sender belongs to the cluster.
        let listed = process.config.others().into_iter().map(|(name, url)| {
            let member_at = meta.members.iter().any(|member| member.name == name).then_some(meta.added_index);
            Listed { name, peer_urls: vec![url], member_at }
        });
        let raft = raft.with_registry(self.dialer.clone(), listed.collect());
        let raft = raft.with_election_timeout(election_timeout(&process.config));
        match probation_left(meta) {
            Some(lasts) => raft.on_probation(Dialer::new(process.lifecycle.tls.peers.clone(), None), lasts),
            None => raft,
        }
    }

    fn peer_routes(&self, service: &Service, raft: RaftService, stopping: watch::Receiver<bool>) -> Routes {
        let source = Source::Node(Arc::new(raft.clone()), self.reader.clone());
        let repair = RepairService::server(source, self.files.clone(), self.dialback.clone());
        let raft = Gate::new(raft.with_status_source(Arc::new(OwnStatus(service.clone()))));
        self.dialer.accept_tunnels(peer_router(self.handle.clone(), raft, Some(repair)), stopping)
    }

    fn links(&self, config: &ServerConfig, peer_queues: PeerQueues, routes: &Routes) -> Supervisor {
        let mut dialer = self.dialer.clone();
        if config.listen_peer_urls.iter().any(HttpUrl::is_tls) {
            // This port has no listener, and so needs no connection slots.
            dialer = dialer.with_tunnel_port(Port::new(Audience::Peers, tunneled(routes.clone()), 0, GRACE));
        }
        Supervisor {
            peer_queues,
            actor: self.peer_handle.clone(),
            dialer,
            files: self.files.clone(),
            writes: Some(WriteActivity::new(self.handle.feed())),
            reader: self.reader.clone(),
            handshake_info: self.handshake_info.clone(),
            silence: election_timeout(config),
            metrics: Arc::clone(self.handle.metrics()),
            tasks: JoinSet::new(),
        }
    }

    /// Starts the node's background jobs. Returns the writer of what they change in `meta.json`.
    fn start_maintenance(&self, process: &Process, service: &Service, tasks: &mut JoinSet<()>) -> MetaWriter {
        let config = &process.config;
        let (rewrite_meta, rewrites) = mpsc::channel(1);
        tasks.spawn(service.clone().scrub(self.reader.clone(), rewrite_meta).boxed());
        tasks.spawn(service.clone().monitor().boxed());
        tasks.spawn(self.neighbours.clone().copy_samples(self.handle.clone()).boxed());
        if config.disable_auth {
            tasks.spawn(auth_flags::disable(service.clone()).map(drop).boxed());
        }
        if config.port_options.cors_origins.iter().any(|origin| origin == "*") {
            tasks.spawn(auth_flags::warn_of_open_cors(service.clone()).map(drop).boxed());
        }
        if let (Some(path), Some(sha256)) = (&config.root_token_file, &process.root_token) {
            tasks.spawn(auth_flags::enable(service.clone(), path.clone(), sha256.clone()).map(drop).boxed());
        }

        tasks.spawn(self.own_address.clone().test_urls(self.handle.clone(), self.dialer.clone()).boxed());
        let mut moving = JoinSet::new();
        let announced = self.own_address.clone().announce(self.handle.clone(), self.dialer.clone());
        let handshake_info = self.handshake_info.clone();
        moving.spawn(announced.inspect(move |_| handshake_info.confirm_address()));
        MetaWriter {
            moving,
            reached_at: self.handshake_info.reached_at(),
            rewrites,
            committed: self.peer_handle.committed_members.subscribe(),
            known_peers: self.peer_handle.watch_members(),
            peer_secret: self.dialback.secret(),
            auth_required_at: self.peer_handle.auth_required_at.subscribe(),
            keeps_stubs: config.policies.replaces_etcd_files,
        }
    }
}

const fn election_timeout(config: &ServerConfig) -> Duration {
    Duration::from_millis(config.timings.election_timeout_ms)
}

fn open_metrics(config: &ServerConfig) -> Result<Arc<Metrics>, StartError> {
    let traces = config.otlp_endpoint.as_ref().map(|collector| otlp::open(collector, &config.name));
    let metrics = Metrics::new(
        config.slow_request,
        lograft_api::metric_labels().chain(lograft_etcd_api::metric_labels()),
    )
    .with_traces(traces.transpose()?);
    Ok(Arc::new(if config.policies.exports_etcd_metrics {
        metrics.with_etcd(config.limits.quota_bytes)
    } else {
        metrics
    }))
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
fn exposures(config: &ServerConfig, tls: &PortsTls) -> [Exposure; 2] {
    let exposures = [
        Exposure { audience: Audience::Clients, urls: config.urls_with_keys(), tls: tls.clients.clone() },
        Exposure { audience: Audience::Peers, urls: config.listen_peer_urls.clone(), tls: tls.peers.clone() },
    ];
    for warning in exposures.iter().flat_map(Exposure::warnings) {
        warn!("{warning}");
    }
    exposures
}

/// Serves the peer port of a running member. Returns its client and metrics ports, which the caller must serve.
fn serve_peers(
    ports: &mut Ports,
    config: &ServerConfig,
    meta: &Meta,
    service: &Service,
    neighbours: &Neighbours,
    peers: Routes,
    audit: Option<Arc<AuditLog>>,
) -> [Port; 2] {
    let api = || Routes::Api(apis::front_end(service.clone(), Arc::new(neighbours.clone())));
    let observers = ports.port(Audience::Observers, api(), GRACE);
    let clients = ports
        .port(Audience::Clients, api(), GRACE)
        .with_metrics(service.handle().metrics())
        .with_audit_log(audit)
        .with_replaced_cluster(meta.cluster().ancestors.first().map(|latest| latest.instance.id))
        .with_cluster(meta.cluster_id);
    let extras = config.policies.peer_port_extras;
    let peers = match peers {
        Routes::Router(router) if extras != PeerPortExtras::None => {
            Routes::Router(peer_port::add_routes(router, service.clone()))
        }
        routes @ (Routes::Router(_) | Routes::Api(_) | Routes::Starting(_)) => routes,
    };
    let mut peers = ports.port(Audience::Peers, peers, GRACE);
    if extras == PeerPortExtras::DocumentsAndApi {
        peers = peers.with_etcd_api(&clients);
    }
    ports.serve(peers);
    [observers, clients]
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
    let buffer_sizes = config.buffer_sizes();
    let Timings { heartbeat_interval_ms, election_timeout_ms } = config.timings;
    NodeConfig {
        identity: meta.identity(),
        incarnation: meta.incarnation,
        added_index: meta.added_index,
        name: meta.name.clone(),
        client_urls: config.published_client_urls(),
        is_restored: matches!(meta.state.first(), FirstState::Backup(_)),
        keeps_restored_ttls: meta.keeps_ttls,
        listed_peers: address::listed_peers(config, meta),
        peers_are_authenticated: config.listen_peer_urls.iter().all(HttpUrl::is_tls)
            && config.peer_tls.as_ref().is_some_and(lograft_config::PortTls::requires_certificate),
        has_peer_tls: config.peer_tls.is_some(),
        feature_level: config.feature_level,
        auto_finalize_ms: config.auto_finalize_ms,
        limits: config.limits,
        settings: config.settings,
        tuning: config.tuning,
        budget: config.budget,
        buffer_sizes,
        raft: raft::Config {
            election_timeout_ticks: ticks(election_timeout_ms),
            heartbeat_ticks: ticks(heartbeat_interval_ms),
            max_inflight_bytes: buffer_sizes.inflight_bytes,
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
        log: None,
    }
}
