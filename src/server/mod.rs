//! One complete node: its directory, its log, the actor, the links to its peers and both ports.
//!
//! The order of a start is essential: lock the directory, recover the log and flush what was recovered, and only then
//! open ports. Otherwise a node could make a promise based on data that is only in the page cache, and then lose that
//! data.

mod address;
mod directory;
mod rights;
pub(crate) mod routes;
pub(crate) mod systemd;

use std::net::SocketAddr;
use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use address::OwnAddress;
use directory::{Opened, become_member, open};
use routes::{client_router, observer_router, peer_router};

use crate::actor::{Actor, ActorEnd, NodeHandle, OpenedDisk, TICK_MS};
use crate::api::{Api, Exposure};
use crate::client::net::Listener;
use crate::config::{ConfigError, HttpUrl, PortTls, ServerConfig, Timings};
use crate::observe::audit::Audit;
use crate::observe::metrics::{Metrics, Stage};
use crate::observe::traces::Traces;
use crate::peer::join::NotAwaited;
use crate::peer::{Dialer, Neighbours, RaftService, Supervisor};
use crate::port::connection_limit::ConnectionLimits;
use crate::port::hosts::Hosts;
use crate::port::{Audience, Bound, Grace, Port};
use crate::proto::v1::raft_server::RaftServer;
use crate::tasks::blocking;
use crate::tls::{self, Tls};
use lograft_node::limits::MAX_PEER_MESSAGE_BYTES;
use lograft_node::{HaltReason, Introduction, NodeConfig};
use lograft_os::process::descriptor_limit;
use lograft_raft as raft;
use lograft_storage::database::DatabaseError;
use lograft_storage::{
    Directory, DirectoryError, HostOs, Log, LogError, LogReport, LogThread, Meta, Standing,
};

pub use directory::found_directory;
pub(crate) use directory::{check_backup, check_standing, new_incarnation, open_directory};

/// How long client connections may take to receive their last responses.
const CLIENT_GRACE: Grace = Grace(Duration::from_secs(1));

/// How long peers may take to receive the last responses to requests that they forwarded. Their streams end after those
/// responses.
const PEER_GRACE: Grace = Grace(Duration::from_secs(1));

/// How long a stop may take, beyond an election timeout, before the server warns that the disk holds it up. Handing
/// over leadership takes an election timeout at most, and the actor then answers requests for two seconds at most.
const STOP_PATIENCE: Duration = Duration::from_secs(3);

/// A node that has just started may campaign after this many heartbeat intervals without a leader, instead of after an
/// election timeout.
const START_HEARTBEATS: u32 = 3;

/// The most threads that serve clients by default. With more, the one actor would be the bottleneck.
const MAX_CLIENT_THREADS: usize = 4;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The data directory belongs to another node, cluster or configuration.
    #[error(transparent)]
    Identity(#[from] ConfigError),
    /// The database files cannot be used.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log is damaged.
    #[error("{error}. {advice} (docs/OPERATIONS.md, \"A log is damaged\")")]
    Damaged {
        /// What is wrong, and where.
        error: LogError,
        /// What to do if it cannot be repaired.
        advice: String,
    },
    /// The cluster exists, and does not wait for this data directory.
    #[error(transparent)]
    NotAwaited(#[from] NotAwaited),
    /// A restored directory has lost its backup before the first start.
    #[error(
        "{path} was restored from a backup, and the database file with it cannot be used: {why}: move the directory away, and \
         restore the backup again"
    )]
    BackupLost {
        /// The data directory.
        path: PathBuf,
        /// What is wrong with the file.
        why: String,
    },
    /// The node was removed from its cluster.
    #[error(
        "the node of {path} was removed from its cluster: delete the directory. If it was replaced, start the node with a new \
         one; otherwise `lograft member add` makes room for a new node"
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory is an older copy.
    #[error(
        "{path} is older than its node, which has promised more: if the newer directory still exists, start that one, and \
         delete this copy; only if it is lost, `lograft member replace {name}` makes room for a new one"
    )]
    Outdated {
        /// The data directory.
        path: PathBuf,
        /// The node.
        name: String,
    },
    /// The node founded a cluster by itself in the place of a member.
    #[error(
        "{path} is of a cluster that its node founded by itself, at the address of {name} of another cluster: move it away, and \
         follow the advice of that cluster (`lograft member replace {name}`); if it is meant to be a cluster of its own, \
         start it at another peer URL"
    )]
    Displaced {
        /// The data directory.
        path: PathBuf,
        /// The node.
        name: String,
    },
    /// The files for TLS cannot be used.
    #[error("TLS for {of}: {why}")]
    Tls {
        /// Clients or peers.
        of: &'static str,
        /// Which file, and what is wrong with it.
        why: String,
    },
    /// The file for the audit lines cannot be opened.
    #[error("cannot open {path}, which --audit-log names: {source}")]
    AuditLog {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// Traces cannot be sent.
    #[error("cannot send traces to {url}, which --otlp-endpoint names: {why}")]
    Collector {
        /// The collector.
        url: String,
        /// What is wrong with it.
        why: String,
    },
    /// An address cannot be listened on.
    #[error(
        "cannot listen on {address} for {what}: {source}: is another program using the port? Choose another with {flag}"
    )]
    Listen {
        /// The address.
        address: String,
        /// Clients or peers.
        what: &'static str,
        /// The flag that sets it.
        flag: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

/// A running node. Dropping it stops the node at once, as a crash would.
#[derive(Debug)]
pub struct Server {
    handle: NodeHandle,
    client_addresses: Vec<SocketAddr>,
    peer_addresses: Vec<SocketAddr>,
    actor: tokio::task::JoinHandle<ActorEnd>,
    stop_actor: Option<oneshot::Sender<()>>,
    stop_ports: watch::Sender<bool>,
    ports: JoinSet<()>,
    /// What runs for as long as the server: the links, and the files for TLS.
    background: JoinSet<()>,
    /// The task that makes sure that the cluster knows where this member is. It returns that peer URL.
    moving: JoinSet<String>,
    /// The threads that serve clients, if clients have threads of their own.
    client_runtime: Option<Runtime>,
    stop_patience: Duration,
    /// Where its peers reach it, according to the settings.
    peer_url: String,
    directory: Directory,
}

impl Server {
    /// Starts a node: recovers its log, opens its ports, links it to its peers.
    ///
    /// # Errors
    /// [`StartError`]: what is wrong, where, and what to do. Nothing is left running.
    pub async fn start(config: ServerConfig) -> Result<Self, StartError> {
        let tls = PortsTls::open(&config)?;
        let mut background = JoinSet::new();
        let in_use: Vec<_> =
            [&tls.clients, &tls.peers, &tls.observers].into_iter().flatten().cloned().collect();
        if !in_use.is_empty() {
            background.spawn(tls::keep_fresh(in_use).boxed());
        }
        let audit = config.audit_log.as_deref().map(|path| {
            Audit::open(path, config.audit_log_required)
                .map_err(|source| StartError::AuditLog { path: path.to_owned(), source })
        });
        let audit = audit.transpose()?.map(Arc::new);
        let mut directory = open_directory(&config)?;
        check_backup(&directory)?;
        let is_new = |meta: &Meta| matches!(meta.standing, Standing::Joining | Standing::Restored);
        if directory.meta().is_some_and(is_new)
            && let Err(error) = become_member(&config, &mut directory, &tls).await
        {
            if matches!(&error, StartError::NotAwaited(refused) if !refused.may_be_known) {
                directory.abandon();
            }
            return Err(error);
        }
        let Opened { directory, files, database, log, recovered } = open(&config, directory)?;
        let reader = log.reader();
        let traces = config.otlp_endpoint.as_ref().map(|collector| {
            Traces::new(collector, &config.name)
                .map_err(|why| StartError::Collector { url: collector.to_string(), why })
        });
        let metrics = Arc::new(Metrics::new(config.slow_request).with_traces(traces.transpose()?));
        background.spawn(Arc::clone(&metrics).keep_recent().boxed());
        let (log, log_reports) = spawn_log(log, Arc::clone(&metrics));
        let client_runtime = client_runtime(config.client_threads);
        let client_handle = client_runtime.as_ref().map_or_else(Handle::current, |own| own.handle().clone());
        let clients = bind(config.listen_client_urls.clone(), "clients", "--listen-client-urls");
        // A socket belongs to the runtime in which it was made.
        let clients = client_handle.spawn(clients).await.expect("nothing there panics")?;
        let peers = bind(config.listen_peer_urls.clone(), "peers", "--listen-peer-urls").await?;
        let watched = bind(config.listen_metrics_urls.clone(), "observers", "--listen-metrics-urls");
        let watched = client_handle.spawn(watched).await.expect("nothing there panics")?;
        let client_addresses = addresses(&clients);
        let peer_addresses = addresses(&peers);

        let node = node_config(&config, directory.meta());
        let meta = directory.meta().expect("the directory has an identity");
        let own_address = OwnAddress::of(&config, meta);
        let introduction = introduction(&node, &own_address);
        let disk = OpenedDisk { files: files.clone(), database, recovered, log, reader: reader.clone() };
        let (actor, handle, peer_handle, outlets) = Actor::new(node, disk, log_reports, Arc::clone(&metrics));

        let (stop_ports, stopping) = watch::channel(false);
        let mut ports = JoinSet::new();
        let (shares, hosts) = (shares(&config), Hosts::of(&config));
        let exposure = Exposure::default()
            .of_member(&meta.name, meta.cluster_id)
            .with(Audience::Clients.as_str(), &config.listen_client_urls, tls.clients.clone())
            .with(Audience::Peers.as_str(), &config.listen_peer_urls, tls.peers.clone());
        for warning in exposure.warnings() {
            warn!("{warning}");
        }
        let dialer = Dialer::new(tls.peers.clone(), Some(meta.cluster_id)).knowing(handle.feed());
        let api = Api::new(handle.clone(), files.clone(), env!("CARGO_PKG_VERSION"))
            .with_exposure(exposure)
            .with_audit(audit.clone())
            .with_neighbours(Neighbours::new(dialer.clone()));
        api.measure();
        let routes = observer_router(api.clone());
        let port = Port::new(Audience::Observers, routes, &config.limits, shares.clients, CLIENT_GRACE);
        for server in port.named(hosts.clone()).servers(watched, &tls.observers, &stopping) {
            ports.spawn_on(server, &client_handle);
        }
        let routes = client_router(api.clone());
        let port = Port::new(Audience::Clients, routes, &config.limits, shares.clients, CLIENT_GRACE);
        let port = port.measured(&metrics).replacing(meta.replaces).of_cluster(meta.cluster_id);
        for server in port.named(hosts.clone()).audited(audit).servers(clients, &tls.clients, &stopping) {
            ports.spawn_on(server, &client_handle);
        }
        let raft = RaftService::new(
            peer_handle.clone(),
            handle.clone(),
            introduction.clone(),
            files.clone(),
            stopping.clone(),
        );
        let listed = config.others().into_iter().map(|(name, _)| name).collect();
        let raft = raft.asking(dialer.clone(), listed);
        let raft = match directory::doubts_last(meta) {
            Some(lasts) => raft.doubting(Dialer::new(tls.peers.clone(), None), lasts),
            None => raft,
        };
        let raft = raft.reporting(api.clone());
        let raft = RaftServer::new(raft).max_decoding_message_size(MAX_PEER_MESSAGE_BYTES);
        let routes = peer_router(handle.clone(), raft);
        let port = Port::new(Audience::Peers, routes, &config.limits, shares.peers, PEER_GRACE).named(hosts);
        for server in port.servers(peers, &tls.peers, &stopping) {
            ports.spawn(server);
        }
        let silence = Duration::from_millis(config.timings.election_timeout_ms);
        let supervisor =
            Supervisor::new(outlets, peer_handle, dialer.clone(), files, reader, introduction, silence);
        background.spawn(supervisor.measured(metrics).run().boxed());
        if config.disable_rights {
            background.spawn(rights::disable(api).map(drop).boxed());
        }
        let mut moving = JoinSet::new();
        moving.spawn(own_address.announce(handle.clone(), dialer));
        let (stop_actor, stop) = oneshot::channel();
        let actor = tokio::spawn(actor.run(async {
            // A dropped sender means stop, too.
            let _ = stop.await;
        }));
        info!(
            node = %config.name,
            clients = %joined(&client_addresses),
            peers = %joined(&peer_addresses),
            "listening"
        );
        Ok(Self {
            handle,
            client_addresses,
            peer_addresses,
            actor,
            stop_actor: Some(stop_actor),
            stop_ports,
            ports,
            background,
            moving,
            client_runtime,
            stop_patience: STOP_PATIENCE + Duration::from_millis(config.timings.election_timeout_ms),
            peer_url: config.peer_url.to_string(),
            directory,
        })
    }

    /// The handle by which this process reaches the node.
    pub fn handle(&self) -> &NodeHandle {
        &self.handle
    }

    /// The addresses for clients.
    pub fn client_addresses(&self) -> &[SocketAddr] {
        &self.client_addresses
    }

    /// The addresses for peers.
    pub fn peer_addresses(&self) -> &[SocketAddr] {
        &self.peer_addresses
    }

    /// Runs until `stop` completes, then answers what it can, flushes and ends. Ends earlier if the node must
    /// not go on.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> ActorEnd {
        let mut stop = std::pin::pin!(stop);
        let end = tokio::select! {
            () = &mut stop => {
                info!("shutting down");
                if let Some(stop_actor) = self.stop_actor.take() {
                    // An actor that has ended needs no signal.
                    let _ = stop_actor.send(());
                }
                match tokio::time::timeout(self.stop_patience, &mut self.actor).await {
                    Ok(end) => end,
                    Err(_) => {
                        warn!(
                            "still stopping: the disk has not finished the last flush of the log; another SIGTERM or \
                             Ctrl-C ends the process at once, and no acknowledged write is lost with it"
                        );
                        (&mut self.actor).await
                    }
                }
            }
            end = &mut self.actor => end,
            // Without one of these the node would stay up but unreachable, and nothing would report it.
            () = raise_panics(&mut self.background) => unreachable!("it ends only by a panic"),
            () = raise_panics(&mut self.ports) => unreachable!("it ends only by a panic"),
            () = address::remember(&mut self.moving, &mut self.directory) => unreachable!("it never ends"),
        };
        let end = end.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        match &end {
            ActorEnd::Removed(_) => self.end_standing(Standing::Removed),
            ActorEnd::Halted(HaltReason::Outdated { .. }) => self.end_standing(Standing::Outdated),
            ActorEnd::Halted(HaltReason::Displaced(_)) => self.end_standing(Standing::Displaced),
            ActorEnd::Halted(_) | ActorEnd::ShutDown => {}
        }
        if matches!(end, ActorEnd::ShutDown | ActorEnd::Removed(_)) {
            self.stop_ports.send_replace(true);
            while self.ports.join_next().await.is_some() {}
            let metrics = Arc::clone(self.handle.metrics());
            // A thread of its own: the connection to the collector needs this one.
            blocking(move || metrics.traces().map(Traces::end)).await;
        }
        end
    }
}

impl Server {
    /// Records in the directory why its node has stopped for good, so that every later start is refused at once.
    fn end_standing(&mut self, standing: Standing) {
        let Some(meta) = self.directory.meta().cloned() else { return };
        // A displaced node may go on at another address.
        let peer_url =
            if standing == Standing::Displaced { Some(self.peer_url.clone()) } else { meta.peer_url.clone() };
        if let Err(error) = self.directory.update(Meta { standing, peer_url, ..meta }) {
            warn!(%error, ?standing, "the data directory does not say that it must not be used any more");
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

/// Creates the threads that serve clients and observers, or returns `None` if there are none. `threads` is their number,
/// by default half of the machine's cores.
///
/// With threads of their own, clients that list much do not delay heartbeats. On fewer than four cores, handing each
/// request to another thread costs more than it gains.
fn client_runtime(threads: Option<usize>) -> Option<Runtime> {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let by_default = if cores < 4 { 0 } else { (cores / 2).min(MAX_CLIENT_THREADS) };
    let threads = threads.unwrap_or(by_default);
    (threads > 0).then(|| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(threads).thread_name("lograft-clients").enable_all();
        runtime.build().expect("threads for clients")
    })
}

/// The TLS of each port; `None`: it has no files for that.
struct PortsTls {
    clients: Option<Arc<Tls>>,
    peers: Option<Arc<Tls>>,
    observers: Option<Arc<Tls>>,
}

impl PortsTls {
    fn open(config: &ServerConfig) -> Result<Self, StartError> {
        let open = |files: Option<PortTls>, audience: Audience| {
            let opened = files.map(Tls::open).transpose();
            let opened = opened.map_err(|why| StartError::Tls { of: audience.as_str(), why })?;
            Ok::<_, StartError>(opened.map(Arc::new))
        };
        Ok(Self {
            clients: open(config.client_tls.clone(), Audience::Clients)?,
            peers: open(config.peer_tls.clone(), Audience::Peers)?,
            observers: open(config.observer_tls(), Audience::Observers)?,
        })
    }
}

/// Starts the thread of the log. Returns what it reports, too, beginning with how the log was opened.
fn spawn_log(log: Log<HostOs>, metrics: Arc<Metrics>) -> (LogThread, watch::Receiver<LogReport>) {
    let (reports, log_reports) = watch::channel(LogReport::of(&log));
    let log = LogThread::spawn(log, move |report| {
        let (append, flush) = report.took;
        if !flush.is_zero() {
            metrics.took(Stage::Append, append);
            metrics.took(Stage::Flush, flush);
        }
        reports.send_replace(report);
    });
    (log, log_reports)
}

fn node_config(config: &ServerConfig, meta: Option<&Meta>) -> NodeConfig {
    let meta = meta.expect("the directory has an identity");
    let ticks = |ms: u64| u32::try_from(ms.div_ceil(TICK_MS)).expect("checked with the configuration");
    let limits = config.limits;
    let Timings { heartbeat_interval_ms, election_timeout_ms } = config.timings;
    NodeConfig {
        identity: meta.identity(),
        incarnation: meta.incarnation,
        added_index: meta.added_index,
        name: meta.name.clone(),
        client_urls: client_urls(config),
        is_restored: meta.restored_from.is_some(),
        listed_peers: address::listed_peers(config, meta),
        peers_are_proved: config.listen_peer_urls.iter().all(HttpUrl::is_tls),
        has_peer_tls: config.peer_tls.is_some(),
        feature_level: config.feature_level,
        limits,
        raft: raft::Config {
            election_timeout_ticks: ticks(election_timeout_ms),
            head_start_ticks: ticks(election_timeout_ms)
                .saturating_sub(START_HEARTBEATS * ticks(heartbeat_interval_ms)),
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

/// What a node says about itself to others.
fn introduction(node: &NodeConfig, own_address: &OwnAddress) -> Introduction {
    Introduction {
        name: node.name.clone(),
        client_urls: node.client_urls.clone(),
        peer_urls: own_address.peer_urls.clone(),
        feature_level: node.feature_level,
        incarnation: node.incarnation,
        added_index: node.added_index,
        run_id: own_address.run_id,
        has_peer_tls: node.has_peer_tls,
    }
}

/// How many connections each port may have.
fn shares(config: &ServerConfig) -> ConnectionLimits {
    let descriptors = descriptor_limit();
    let shares =
        ConnectionLimits::of(descriptors, config.max_connections, !config.listen_metrics_urls.is_empty());
    if let Some(asked) = config.max_connections.filter(|asked| shares.clients < *asked) {
        warn!(
            asked,
            connections = shares.clients,
            descriptors,
            "there are not enough file descriptors for --max-connections: raise the limit of the process (ulimit -n)"
        );
    }
    shares
}

fn client_urls(config: &ServerConfig) -> Vec<String> {
    config.advertise_client_urls.iter().map(HttpUrl::to_string).collect()
}

async fn bind(urls: Vec<HttpUrl>, what: &'static str, flag: &'static str) -> Result<Vec<Bound>, StartError> {
    let mut bound = Vec::new();
    for url in urls {
        let address = url.socket_addr().expect("checked with the configuration");
        let listener = Listener::bind(address).await;
        let listener = listener.map_err(|source| StartError::Listen {
            address: address.to_string(),
            what,
            flag,
            source,
        })?;
        bound.push((listener, url));
    }
    Ok(bound)
}

fn addresses(bound: &[Bound]) -> Vec<SocketAddr> {
    bound.iter().filter_map(|(listener, _)| listener.local_addr().ok()).collect()
}

fn joined(addresses: &[SocketAddr]) -> String {
    let each: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    each.join(",")
}

/// Waits for a task to panic, and panics with it.
async fn raise_panics(tasks: &mut JoinSet<()>) {
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "the link is broken")]
    async fn pitfall_54_a_task_that_panics_takes_the_node_down() {
        let mut tasks = JoinSet::new();
        tasks.spawn(async {});
        tasks.spawn(async { panic!("the link is broken") });
        let bound = Duration::from_secs(20);
        let _ = tokio::time::timeout(bound, raise_panics(&mut tasks)).await;
    }
}
