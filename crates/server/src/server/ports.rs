//! The three ports of a node: client, peer and metrics. A node with a new data directory opens them twice: first to
//! bootstrap or join, and then to serve.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use lograft_os::process::descriptor_limit;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::warn;

use super::error::StartError;
use crate::port::connection_limit::ConnectionLimits;
use crate::port::hosts::Hosts;
use crate::port::{Audience, Bound, Grace, Port, Routes};
use crate::tls::{self, Tls, Verifier};
use lograft_config::{HttpUrl, PortTls, ServerConfig};
use lograft_net::Listener;

/// How long clients, and peers that forwarded requests, may take to receive their last responses at shutdown.
const GRACE: Grace = Grace(Duration::from_secs(1));

/// The TLS configuration of each port; `None` for a port without TLS files.
#[derive(Clone, Debug)]
pub(super) struct PortsTls {
    pub(super) clients: Option<Arc<Tls>>,
    pub(super) peers: Option<Arc<Tls>>,
    observers: Option<Arc<Tls>>,
}

impl PortsTls {
    pub(super) fn open(config: &ServerConfig) -> Result<Self, StartError> {
        let open = |files: Option<PortTls>, audience: Audience| {
            let opened = files.map(|files| Tls::open(files, verifier(config, audience)).map(Arc::new));
            opened.transpose().map_err(|why| StartError::Tls { audience: audience.as_str(), why })
        };
        Ok(Self {
            clients: open(config.client_tls.clone(), Audience::Clients)?,
            peers: open(config.peer_tls.clone(), Audience::Peers)?,
            observers: open(config.observer_tls(), Audience::Observers)?,
        })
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
        Audience::Peers => Verifier::Peers {
            member: config.name.clone(),
            peer_url: config.peer_url.to_string(),
            cluster: OnceLock::new(),
        },
        Audience::Clients | Audience::Observers => {
            let ports = [&config.client_tls, &config.peer_tls].into_iter().flatten();
            Verifier::Clients {
                hosts: config.advertise_client_urls.iter().map(HttpUrl::host).collect(),
                ca_files: ports.filter_map(|files| files.trusted_ca.clone()).collect(),
            }
        }
    }
}

/// The bound sockets of each port, before their accept loops start.
pub(super) struct Listeners {
    pub(super) clients: Vec<Bound>,
    pub(super) peers: Vec<Bound>,
    observers: Vec<Bound>,
    /// The runtime that serves the client and metrics ports.
    client_runtime: Handle,
}

impl Listeners {
    /// Binds the configured listen URLs. `client_runtime` is the dedicated runtime for clients, if there is one.
    pub(super) async fn bind(
        config: &ServerConfig,
        client_runtime: Option<&Runtime>,
    ) -> Result<Self, StartError> {
        let client_runtime = client_runtime.map_or_else(Handle::current, |own| own.handle().clone());
        // Bind on the client runtime, because a tokio socket is driven by the runtime that created it.
        let there = async |urls: &[HttpUrl], what, flag| {
            client_runtime
                .spawn(bind(urls.to_vec(), what, flag))
                .await
                .expect("the bind task should not panic")
        };
        let clients = there(&config.listen_client_urls, "clients", "--listen-client-urls").await?;
        let peers = bind(config.listen_peer_urls.clone(), "peers", "--listen-peer-urls").await?;
        let observers = there(&config.listen_metrics_urls, "observers", "--listen-metrics-urls").await?;
        Ok(Self { clients, peers, observers, client_runtime })
    }
}

/// The routes and connection limits of the three ports.
pub(super) struct Ports {
    pub(super) clients: Port,
    peers: Port,
    observers: Port,
}

impl Ports {
    pub(super) fn new(config: &ServerConfig, observers: Routes, clients: Routes, peers: Routes) -> Self {
        let (limits, hosts) = (connection_limits(config), Hosts::from_config(config));
        let port = |audience, routes, connections| {
            Port::new(audience, routes, connections, GRACE).with_hosts(hosts.clone())
        };
        Self {
            clients: port(Audience::Clients, clients, limits.clients),
            peers: port(Audience::Peers, peers, limits.peers),
            observers: port(Audience::Observers, observers, limits.clients),
        }
    }

    /// Starts the tasks that accept connections, until `stopping` is true.
    pub(super) fn serve(
        self,
        listeners: Listeners,
        tls: &PortsTls,
        stopping: &watch::Receiver<bool>,
    ) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for (port, bound, tls, runtime) in [
            (self.observers, listeners.observers, &tls.observers, &listeners.client_runtime),
            (self.clients, listeners.clients, &tls.clients, &listeners.client_runtime),
            (self.peers, listeners.peers, &tls.peers, &Handle::current()),
        ] {
            for server in port.servers(bound, tls, stopping) {
                tasks.spawn_on(server, runtime);
            }
        }
        tasks
    }
}

/// How many connections each port may have.
fn connection_limits(config: &ServerConfig) -> ConnectionLimits {
    let descriptors = descriptor_limit();
    let limits =
        ConnectionLimits::new(descriptors, config.max_connections, !config.listen_metrics_urls.is_empty());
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

async fn bind(urls: Vec<HttpUrl>, what: &'static str, flag: &'static str) -> Result<Vec<Bound>, StartError> {
    let mut bound = Vec::new();
    for url in urls {
        let address = url.socket_addr().expect("a validated listen URL should have a socket address");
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

pub(super) fn addresses(bound: &[Bound]) -> Vec<SocketAddr> {
    bound.iter().filter_map(|(listener, _)| listener.local_addr().ok()).collect()
}
