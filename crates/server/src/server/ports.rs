//! The three ports of a node: client, peer and metrics. They are bound once. Each phase of the node's
//! [life cycle](super::lifecycle) serves its own routes to peers, while other connections last through all phases of a
//! start.

use std::net::SocketAddr;
use std::num::NonZero;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, join};
use lograft_os::process::descriptor_limit;
use lograft_os::threads::Scope;
use lograft_runtime::tasks::{done, shut_down};
use lograft_storage::etcd_layout::Database;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::error::StartError;
use crate::port::handshake_gate::HandshakeGate;
use crate::port::hosts::Hosts;
use crate::port::request_filter::RequestFilter;
use crate::port::starting::{Stage, Starting};
use crate::port::{self, Audience, Grace, Port, Routes, SocketSettings};
use crate::tls::{self, Tls, Verifier};
use lograft_admission::connections::ConnectionLimits;
use lograft_config::{HttpUrl, Listen, ListenAddress, PortTls, Purpose, ServerConfig};
use lograft_net::Listener;

/// How long clients, and peers that forwarded requests, may take to receive their last responses at shutdown.
pub(super) const GRACE: Grace = Grace(Duration::from_secs(1));

/// The upper bound on the default number of client threads. With more threads, the single actor is the bottleneck.
const MAX_CLIENT_THREADS: usize = 4;

/// The TLS configuration of each port; `None` for a port without TLS files.
#[derive(Clone, Debug)]
pub(super) struct PortsTls {
    pub(super) clients: Option<Arc<Tls>>,
    pub(super) peers: Option<Arc<Tls>>,
    observers: Option<Arc<Tls>>,
}

impl PortsTls {
    /// Loads and checks the TLS files, and writes nothing.
    pub(super) fn open(config: &ServerConfig) -> Result<Self, StartError> {
        let is_takeover = Database::find(&config.data_dir) == Database::Etcd;
        let open = |files: Option<PortTls>, audience: Audience| {
            let is_used = audience != Audience::Peers || config.listen_peer_urls.iter().any(HttpUrl::is_tls);
            let opened = files.map(|files| -> Result<_, String> {
                let tls = Tls::open(files, verifier(config, audience))?;
                if is_takeover && is_used {
                    tls.check_takeover()?;
                }
                Ok(Arc::new(tls))
            });
            opened
                .transpose()
                .map_err(|why| StartError::Setting(format!("TLS for {}: {why}", audience.as_str())))
        };
        Ok(Self {
            clients: open(config.client_tls.clone(), Audience::Clients)?,
            peers: open(config.peer_tls.clone(), Audience::Peers)?,
            observers: open(config.observer_tls(), Audience::Observers)?,
        })
    }

    /// Returns the peer port's files as checked by members that know this one by `urls`. One matching URL suffices.
    pub(super) fn peers_at(&self, config: &ServerConfig, urls: &[HttpUrl]) -> Option<Arc<Tls>> {
        let checked = urls.iter().filter_map(|url| {
            let files = config.peer_tls.clone()?;
            if url.to_string() == config.peer_url || files.auto.is_some() {
                return self.peers.clone();
            }
            Tls::open(files, peer_verifier(config, url.to_string())).ok().map(Arc::new)
        });
        checked.min_by_key(|tls| tls.has_defects()).or_else(|| self.peers.clone())
    }

    /// Writes the generated certificates to their files. The metrics port then reloads those of the client port.
    pub(super) fn save_generated(&self) {
        for tls in [&self.clients, &self.peers].into_iter().flatten() {
            tls.save_generated();
        }
    }

    /// Returns the task that reloads TLS files when they change, or `None` if no port uses TLS.
    pub(super) fn keep_fresh(&self) -> Option<BoxFuture<'static, ()>> {
        let in_use: Vec<_> =
            [&self.clients, &self.peers, &self.observers].into_iter().flatten().cloned().collect();
        (!in_use.is_empty()).then(|| tls::keep_fresh(in_use).boxed())
    }
}

/// Returns the checks for a port's own certificate, which depend on whether peers or clients connect to the port.
fn verifier(config: &ServerConfig, audience: Audience) -> Verifier {
    match audience {
        Audience::Peers => peer_verifier(config, config.peer_url.clone()),
        Audience::Clients | Audience::Observers => {
            let ports = [&config.client_tls, &config.peer_tls].into_iter().flatten();
            Verifier::Clients {
                hosts: config.advertise_client_urls.iter().map(HttpUrl::host).collect(),
                ca_files: ports.filter_map(|files| files.trusted_ca.clone()).collect(),
            }
        }
    }
}

fn peer_verifier(config: &ServerConfig, peer_url: String) -> Verifier {
    Verifier::Peers { member: config.name.clone(), peer_url, cluster: OnceLock::new() }
}

/// A bound socket.
#[derive(Debug)]
struct Socket {
    audience: Audience,
    /// `None` for a Unix socket.
    address: Option<SocketAddr>,
    settings: SocketSettings,
    /// The runtime that created the socket, and therefore drives it.
    runtime: Handle,
    /// Locked by the accept loop. A listener wakes only one task, so the next loop must wait for its turn.
    listener: Arc<Mutex<Listener>>,
}

/// The sockets of all ports, and the tasks that serve them.
#[derive(Debug)]
pub(super) struct Ports {
    sockets: Vec<Socket>,
    limits: ConnectionLimits,
    early_connection_bytes: usize,
    hosts: Hosts,
    /// The client and metrics ports while the node starts.
    starting: Vec<(Port, Arc<Starting>)>,
    handshake_gate: HandshakeGate,
    /// Ends the accept loops of the client and metrics ports. Each keeps a receiver until its connections have closed.
    stop_clients: watch::Sender<bool>,
    /// Ends the accept loops of the peer port.
    stop_peers: watch::Sender<bool>,
    pub(super) tasks: JoinSet<()>,
    /// The dedicated runtime that serves clients; `None` if clients share the actor's runtime.
    client_runtime: Option<Runtime>,
}

impl Ports {
    /// Binds the configured listen URLs. Connections wait in the kernel until their port is served.
    pub(super) async fn bind(config: &ServerConfig, tls: &PortsTls) -> Result<Self, StartError> {
        let mut ports = Self {
            sockets: Vec::new(),
            limits: connection_limits(config),
            early_connection_bytes: config.buffer_sizes().early_connection_bytes,
            hosts: Hosts::from_config(config),
            starting: Vec::new(),
            handshake_gate: HandshakeGate::default(),
            stop_clients: watch::Sender::default(),
            stop_peers: watch::Sender::default(),
            tasks: JoinSet::new(),
            client_runtime: client_runtime(config.client_threads),
        };
        for Listen { purpose, address, accepts_tls, accepts_plaintext } in config.listeners() {
            let (audience, tls) = match purpose {
                Purpose::Clients | Purpose::HttpClients => (Audience::Clients, &tls.clients),
                Purpose::Peers => (Audience::Peers, &tls.peers),
                Purpose::Metrics => (Audience::Observers, &tls.observers),
            };
            let runtime = match &ports.client_runtime {
                Some(runtime) if audience != Audience::Peers => runtime.handle().clone(),
                _ => Handle::current(),
            };
            let failed = |source| StartError::Listen {
                address: address.to_string(),
                what: audience.as_str(),
                flag: purpose.flag(),
                source,
            };
            let listener = done(runtime.spawn(listen(address.clone()))).await.map_err(failed)?;
            let tls = if accepts_tls { tls.clone() } else { None };
            let filter = Arc::new(RequestFilter::new(config, purpose));
            ports.sockets.push(Socket {
                audience,
                address: listener.local_addr().ok(),
                settings: SocketSettings { tls, accepts_plaintext, filter },
                runtime,
                listener: Arc::new(Mutex::new(listener)),
            });
        }
        for address in ports.addresses(Audience::Observers) {
            info!(%address, "bound the metrics port");
        }
        Ok(ports)
    }

    pub(super) fn addresses(&self, audience: Audience) -> Vec<SocketAddr> {
        self.sockets
            .iter()
            .filter(|socket| socket.audience == audience)
            .filter_map(|socket| socket.address)
            .collect()
    }

    /// Returns a port with this node's limits, for [`Self::serve`].
    pub(super) fn port(&self, audience: Audience, routes: Routes, grace: Grace) -> Port {
        let connections = match audience {
            Audience::Clients => self.limits.clients,
            Audience::Peers | Audience::Observers => self.limits.peers,
        };
        let mut port = Port::new(audience, routes, connections, grace).with_hosts(self.hosts.clone());
        if audience == Audience::Clients {
            port = port.with_handshake_gate(self.handshake_gate());
        }
        match self.starting.iter().find(|(early, _)| early.audience == audience) {
            Some((early, _)) => port.with_connections_of(early),
            None => port,
        }
    }

    /// The gate of the client port. It is closed from each [`Self::pause`] until the caller opens it.
    pub(super) fn handshake_gate(&self) -> HandshakeGate {
        self.handshake_gate.clone()
    }

    /// Lets the requests of the client and metrics ports wait for a node at `stage`. Open connections continue.
    pub(super) fn hold_clients(&mut self, stage: &Stage, status: &watch::Receiver<String>) {
        self.set_stage(stage);
        if !self.starting.is_empty() {
            return;
        }
        for audience in [Audience::Clients, Audience::Observers] {
            let starting = Starting::new(stage.clone(), status.clone());
            let port = self.port(audience, Routes::Starting(Arc::clone(&starting)), GRACE);
            let port = port.with_connection_bytes(self.early_connection_bytes);
            self.accept_after(Duration::ZERO, &port);
            self.starting.push((port, starting));
        }
    }

    /// Changes what the held ports answer.
    pub(super) fn set_stage(&self, stage: &Stage) {
        for (_, starting) in &self.starting {
            starting.enter(stage.clone());
        }
    }

    /// Serves `port` until the next [`Self::pause`], beginning with the requests that wait for it.
    pub(super) fn serve(&mut self, port: Port) {
        match self.starting.iter().position(|(early, _)| early.audience == port.audience) {
            Some(position) => {
                let (_, starting) = self.starting.remove(position);
                starting.enter(Stage::Serving(Box::new(port)));
            }
            None => self.accept_after(Duration::ZERO, &port),
        }
    }

    /// Starts the accept loops of `port` on the sockets of its audience.
    pub(super) fn accept_after(&mut self, delay: Duration, port: &Port) {
        let stop = if port.audience == Audience::Peers { &self.stop_peers } else { &self.stop_clients };
        for socket in self.sockets.iter().filter(|socket| socket.audience == port.audience) {
            let port = port.clone().with_socket(socket.settings.clone());
            let task = accept(Arc::clone(&socket.listener), port, delay, stop.subscribe());
            self.tasks.spawn_on(task.boxed(), &socket.runtime);
        }
    }

    /// Stops accepting, and begins to close all connections. The result completes once they are closed.
    pub(super) fn pause(&mut self) -> impl Future<Output = ()> + use<> {
        self.starting.clear();
        self.handshake_gate = HandshakeGate::default();
        join(stop_loops(&mut self.stop_clients), stop_loops(&mut self.stop_peers)).map(drop)
    }

    /// Stops accepting peers. Their connections close in the background.
    pub(super) fn pause_peers(&mut self) {
        drop(stop_loops(&mut self.stop_peers));
    }

    /// Refuses new connections, and waits until the open ones are closed.
    pub(super) async fn close(&mut self) {
        self.sockets.clear();
        self.pause().await;
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        if let Some(runtime) = self.client_runtime.take() {
            shut_down(runtime);
        }
    }
}

/// Ends the accept loops that watch `stop`, and renews it. The result completes once their connections are closed.
fn stop_loops(stop: &mut watch::Sender<bool>) -> impl Future<Output = ()> + use<> {
    let stop = std::mem::take(stop);
    stop.send_replace(true);
    async move { stop.closed().await }
}

async fn listen(address: ListenAddress) -> std::io::Result<Listener> {
    match address {
        ListenAddress::Tcp(address) if address.ip() == std::net::Ipv6Addr::UNSPECIFIED => {
            Listener::bind_dual_stack(address.port()).await
        }
        ListenAddress::Tcp(address) => Listener::bind(address).await,
        ListenAddress::DualStack(port) => Listener::bind_dual_stack(port).await,
        ListenAddress::Unix(path) => Listener::bind_unix(path).await,
    }
}

async fn accept(
    listener: Arc<Mutex<Listener>>,
    port: Port,
    delay: Duration,
    mut stop: watch::Receiver<bool>,
) {
    let mut stopped = pin!(stop.wait_for(|stop| *stop).map(drop));
    let turn = async {
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        listener.lock_owned().await
    };
    tokio::select! {
        biased;
        () = &mut stopped => {}
        listener = turn => port::serve(listener, port, stopped).await,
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
        // A request may start a thread, or be the last user of a shared runtime.
        if let Some(scope) = Scope::current() {
            runtime.on_thread_start(move || scope.enter());
        }
        runtime.build().expect("failed to start the client runtime")
    })
}

/// How many connections each port may have.
fn connection_limits(config: &ServerConfig) -> ConnectionLimits {
    let descriptors = descriptor_limit();
    let limits =
        ConnectionLimits::new(descriptors, config.max_connections, config.listens_for(Purpose::Metrics));
    if let Some(asked) = config.max_connections.filter(|asked| limits.clients < *asked) {
        warn!(
            asked,
            connections = limits.clients,
            descriptors,
            "there are not enough file descriptors for --max-connections: raise the limit of the process (ulimit -n)"
        );
    }
    limits
}
