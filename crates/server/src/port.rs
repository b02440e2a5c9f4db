//! From socket to request: the accept loop, and the resource limits of each connection.
//!
//! A port speaks HTTP/2 (gRPC, or curl with prior knowledge) and HTTP/1.1, distinguished by their first bytes, with TLS
//! or without. The gRPC library's own server is not used, for two reasons. It ends a request at the client's deadline
//! without reporting a write's outcome. And it hides the accept loop, which must survive any connection's failure.
//!
//! A connection can exhaust three resources, and each has one guard:
//!
//! | Resource | Guard | When it is exhausted |
//! |---|---|---|
//! | file descriptors | [`connections`]; [`connection`] closes idle ones | only probes are served: [`overflow`] |
//! | memory | [`lograft_admission`]; [`body`] keeps the reservation | the request is rejected |
//! | CPU time | [`handshakes`] before the first byte, [`paced_stream`] after it | the connection yields to others |
//!
//! Each port has its own guards, so that a flood of clients cannot lock out peers.

pub(crate) mod apis;
pub(crate) mod authority;
mod body;
pub(crate) mod connection;
pub(crate) mod credentials;
mod frames;
pub(crate) mod handshake_gate;
mod handshakes;
pub(crate) mod hosts;
mod paced_stream;
pub(crate) mod peer_routes;
pub(crate) mod request_filter;
mod requests;
pub(crate) mod starting;
mod streams;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod usage;

use std::io;
use std::net::IpAddr;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderName, Request, Version};
use futures_util::future::{BoxFuture, OptionFuture};
use lograft_admission::connections::memory::ConnectionMemory;
use lograft_admission::connections::overflow::{self, Overflow};
use lograft_admission::connections::{self, ConnectionSlots, SlotResult};
use lograft_admission::free_memory::FreeMemory;
use lograft_admission::refusals::Refused;
use lograft_admission::reservations::MAX_EXECUTING;
use lograft_api::FrontEnd;
use lograft_api::grpc::is_grpc;
use lograft_api::http::{foreign_origin, is_foreign};
use lograft_runtime::rate_limited_log::RateLimitedLog;
use lograft_service::audit::AuditLog;
use lograft_service::{Detail, Error, Reason, quote};
use lograft_types::ClusterId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::debug;

use connection::Timeouts;
use handshake_gate::HandshakeGate;
use handshakes::Handshakes;
use hosts::Hosts;
use lograft_telemetry::metrics::Metrics;
use request_filter::RequestFilter;
use starting::Starting;
use usage::PortUsage;

use crate::tls::Tls;
use lograft_net::{Listener, Stream};
use lograft_node::Limits;
use lograft_proto::CLUSTER_ID;

/// How long the accept loop pauses when the system has no file descriptor left, unless a connection ends first.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// The idle and unread-response timeout of the metrics port, so that unused connections cannot lock out health probes.
///
/// 10 s: a probe opens a new connection each time, and Prometheus reconnects.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The most headers of a request, which is the HTTP library's limit for HTTP/1.1. Over HTTP/2, one byte can stand for a
/// header that takes about a hundred bytes of memory.
const MAX_HEADERS: usize = 100;

/// How long a server waits for its open requests when it shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grace(pub(crate) Duration);

/// The kind of caller that a port serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Clients that read and write keys.
    Clients,
    /// The other nodes.
    Peers,
    /// Monitoring systems and health probes, on the metrics port.
    Observers,
}

impl Audience {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Clients => connections::CLIENTS,
            Self::Peers => "peers",
            Self::Observers => "observers",
        }
    }

    /// The limit of concurrent requests and streams on one HTTP/2 connection. Further requests wait in the client.
    fn max_streams(self, routes: &Routes) -> u32 {
        let mut watches = Limits::default().max_watches;
        if let Routes::Api(front_end) = routes {
            watches = watches.max(front_end.admission().max_watches());
        }
        match self {
            // Allow one connection to carry the node's maximum number of watches, plus ordinary requests.
            Self::Clients => (watches + MAX_EXECUTING) as u32,
            // A peer link has two streams and a few unary calls.
            Self::Peers | Self::Observers => 64,
        }
    }
}

/// The request handlers of a port.
#[derive(Clone)]
pub(crate) enum Routes {
    /// The client API, under admission control.
    Api(Arc<FrontEnd>),
    /// The peer service.
    Router(Router),
    /// The client API of a node that does not serve yet.
    Starting(Arc<Starting>),
}

/// What may differ between the sockets of one port.
#[derive(Clone, Debug, Default)]
pub(crate) struct SocketSettings {
    /// `None` means plaintext.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Whether plaintext connections are served even with `tls`.
    pub(crate) accepts_plaintext: bool,
    pub(crate) filter: Arc<RequestFilter>,
}

/// The request handlers and limits of a port, shared by all of the port's listeners.
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) audience: Audience,
    routes: Routes,
    /// Serves the gRPC calls of etcd's clients on the peer port.
    etcd_api: Option<Arc<FrontEnd>>,
    /// Counts and logs the times that a connection was throttled for too many rejected requests or HTTP/2 frames.
    throttled: Arc<RateLimitedLog>,
    usage: Arc<PortUsage>,
    timeouts: Timeouts,
    socket: SocketSettings,
    handshakes: Arc<Handshakes>,
    /// Only the client port has one.
    handshake_gate: Option<HandshakeGate>,
    audit: Option<Arc<AuditLog>>,
    /// This node's cluster id; `None` until it is known. Requests addressed to another cluster are rejected.
    cluster: Option<ClusterId>,
    /// The id of the cluster whose backup this cluster was restored from.
    replaced: Option<ClusterId>,
    /// The allowed values of the `Host` header.
    hosts: Hosts,
    slots: Arc<ConnectionSlots>,
    memory: ConnectionMemory,
    overflow: Arc<Overflow>,
    /// Set in the copy that serves a connection beyond the limit: the error for its requests.
    refusal: Option<Arc<Error>>,
    grace: Grace,
}

impl std::fmt::Debug for Port {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Port").field("audience", &self.audience).finish_non_exhaustive()
    }
}

impl Port {
    /// Creates a port with a limit of `connections` open connections.
    pub(crate) fn new(audience: Audience, routes: Routes, connections: usize, grace: Grace) -> Self {
        let timeouts = match audience {
            Audience::Clients | Audience::Peers => Timeouts::default(),
            Audience::Observers => {
                Timeouts { unread: OBSERVER_TIMEOUT, idle: OBSERVER_TIMEOUT, ..Timeouts::default() }
            }
        };
        let usage = match &routes {
            Routes::Api(front_end) => {
                let sizes = front_end.admission().buffer_sizes();
                PortUsage {
                    max_read_bytes: sizes.read_bytes as u64,
                    throttle_ceiling_bytes: sizes.throttle_ceiling_bytes,
                    free_memory: (audience == Audience::Clients)
                        .then(|| Arc::clone(front_end.admission().free_memory())),
                    ..PortUsage::new(sizes.throttled_connections)
                }
            }
            Routes::Router(_) | Routes::Starting(_) => PortUsage::default(),
        };
        let memory = match &routes {
            Routes::Api(front_end) => ConnectionMemory::new(front_end.admission().free_memory()),
            Routes::Router(_) | Routes::Starting(_) => ConnectionMemory::unmeasured(FreeMemory::ANY_BYTES),
        };
        Self {
            audience,
            memory,
            routes,
            etcd_api: None,
            throttled: Arc::default(),
            usage: Arc::new(usage),
            timeouts,
            socket: SocketSettings::default(),
            handshakes: Arc::new(Handshakes::new(audience.as_str())),
            handshake_gate: None,
            audit: None,
            cluster: None,
            replaced: None,
            hosts: Hosts::default(),
            slots: Arc::new(ConnectionSlots::new(audience.as_str(), connections)),
            overflow: Arc::default(),
            refusal: None,
            grace,
        }
    }

    /// Registers the port's connection and memory metrics.
    pub(crate) fn with_metrics(self, metrics: &Arc<Metrics>) -> Self {
        let slots = Arc::clone(&self.slots);
        let throttled = Arc::clone(&self.throttled);
        let handshakes = Arc::clone(&self.handshakes);
        metrics.add_source(move |scrape| {
            scrape.gauge("lograft_client_connections", "Open client connections.", slots.taken() as u64);
            let help = "Client connections rejected at the connection limit.";
            scrape.counter("lograft_refused_connections_total", help, slots.refused());
            let help =
                "Times a client connection was throttled for too many rejected requests or HTTP/2 frames.";
            scrape.counter("lograft_throttled_connections_total", help, throttled.total());
            let help = "Failed TLS handshakes on the client port.";
            scrape.counter("lograft_tls_failures_total", help, handshakes.failures());
        });
        if let Routes::Api(front_end) = &self.routes {
            let admission = Arc::clone(front_end.admission());
            metrics.add_source(move |scrape| {
                let help = "Memory reserved for client requests and responses.";
                scrape.gauge("lograft_reserved_bytes", help, admission.reserved_bytes() as u64);
                let help = "Requests that arrived as operations of `Kv.Pipeline`.";
                scrape.counter("lograft_pipelined_operations_total", help, admission.pipelined_operations());
            });
        }
        self
    }

    /// Also accepts requests addressed to `replaced`, the cluster whose backup this cluster was restored from.
    pub(crate) fn with_replaced_cluster(self, replaced: Option<ClusterId>) -> Self {
        Self { replaced, ..self }
    }

    /// Also serves etcd's gRPC API, as the peer port of etcd 3.5 does. The calls share the budgets of `clients`.
    pub(crate) fn with_etcd_api(mut self, clients: &Self) -> Self {
        if let Routes::Api(front_end) = &clients.routes {
            self.etcd_api = Some(Arc::clone(front_end));
        }
        self
    }

    /// Records certificate logins in this audit log.
    pub(crate) fn with_audit_log(self, audit: Option<Arc<AuditLog>>) -> Self {
        Self { audit, ..self }
    }

    /// Sets the node's cluster id, so that requests addressed to other clusters are rejected.
    pub(crate) fn with_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// Sets the allowed values of the `Host` header.
    pub(crate) fn with_hosts(self, hosts: Hosts) -> Self {
        Self { hosts, ..self }
    }

    /// Rejects what etcd's settings forbid, requests for another cluster, DNS rebinding attempts, and cross-origin gRPC
    /// calls. Beyond the connection limit, also rejects everything but monitoring.
    fn check<B>(&self, request: &Request<B>) -> Result<(), Error> {
        if let Some(refusal) = &self.refusal
            && !is_monitoring(request)
        {
            return Err(Error::clone(refusal));
        }
        if request.headers().len() > MAX_HEADERS {
            let message = format!("the request has more than {MAX_HEADERS} headers");
            return Err(Error::rejected(Reason::RequestTooLarge, message));
        }
        self.socket.filter.check(request, self.socket.tls.is_some())?;
        if self.socket.tls.is_none() {
            self.hosts.check(request)?;
        }
        authority::check(request)?;
        if !is_foreign(request.method(), request.headers(), request.uri()) {
            self.hosts.check_origin(request)?;
        } else if is_grpc(request) {
            return Err(foreign_origin());
        }
        let (Some(own), Some(meant)) =
            (self.cluster, request.headers().get(const { HeaderName::from_static(CLUSTER_ID) }))
        else {
            return Ok(());
        };
        let parsed = meant.to_str().ok().and_then(|meant| meant.parse().ok()).map(ClusterId::new);
        if parsed.is_some_and(|meant| meant == own || Some(meant) == self.replaced) {
            return Ok(());
        }
        let message = format!(
            "not applied: this node belongs to cluster {own}, but the request is for cluster {}: configure the client \
             with the endpoints of one cluster only",
            parsed.map_or_else(|| quote(meant), |meant| meant.to_string())
        );
        Err(Error::rejected(Reason::WrongCluster, message).with_detail(Detail::Cluster(own)))
    }

    /// Counts the connections of `other` against this port's limit.
    pub(crate) fn with_connections_of(self, other: &Self) -> Self {
        Self { slots: Arc::clone(&other.slots), overflow: Arc::clone(&other.overflow), ..self }
    }

    /// Limits the memory for the connections of each address, on a node that does not measure it yet.
    pub(crate) fn with_connection_bytes(self, max_bytes: usize) -> Self {
        Self { memory: ConnectionMemory::unmeasured(max_bytes), ..self }
    }

    /// Keeps balancing gRPC clients away until `gate` opens.
    pub(crate) fn with_handshake_gate(self, gate: HandshakeGate) -> Self {
        Self { handshake_gate: Some(gate), ..self }
    }

    fn starting(&self) -> Option<&Arc<Starting>> {
        let Routes::Starting(starting) = &self.routes else { return None };
        Some(starting)
    }

    /// Returns the port that has taken over this one's socket at the end of the start, or else this one.
    fn current(&self) -> Self {
        let Some(successor) = self.starting().and_then(|starting| starting.successor()) else {
            return self.clone();
        };
        Self { refusal: self.refusal.clone(), socket: self.socket.clone(), ..successor }
    }

    /// The version of HTTP for a TLS client that offers both. A probe must not wait in the handshake of HTTP/2.
    fn preferred_version(&self) -> Version {
        if self.refusal.is_some() { Version::HTTP_11 } else { Version::HTTP_2 }
    }

    /// Returns the port as one of its sockets serves it.
    pub(crate) fn with_socket(self, socket: SocketSettings) -> Self {
        Self { socket, ..self }
    }

    /// Overrides the connection timeouts.
    #[cfg(test)]
    pub(crate) fn with_timeouts(self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self }
    }
}

/// Accepts and serves connections until `shutdown` completes. Then stops accepting, and waits for the open requests to
/// finish, for at most the port's grace period.
///
/// An error or panic in one connection never stops the accept loop.
pub(crate) async fn serve(
    listener: impl Deref<Target = Listener>,
    port: Port,
    shutdown: impl Future<Output = ()>,
) {
    let (stop, stopping) = watch::channel(());
    let mut connections = JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let mut pause = pin!(None);
    loop {
        tokio::select! {
            // Leave a waiting connection to the next user of the listener.
            biased;
            () = &mut shutdown => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => pause.set(None),
            Some(()) = OptionFuture::from(pause.as_mut().as_pin_mut()), if pause.is_some() => pause.set(None),
            accepted = listener.accept(), if pause.is_none() => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(admit(&port, stream, from.ip().to_canonical(), stopping.clone()));
                    if port.overflow.is_full() {
                        // Let the open connections proceed before the next one displaces any.
                        tokio::task::yield_now().await;
                    }
                }
                Err(error) if is_connection_error(&error) => {
                    debug!(%error, "a connection broke before it was accepted");
                }
                Err(error) => {
                    port.slots.no_descriptor(&error);
                    pause.set(Some(tokio::time::sleep(ACCEPT_PAUSE)));
                }
            },
        }
    }
    drop(listener);
    drop(stop);
    let finished = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(port.grace.0, finished).await.is_err() {
        debug!(
            connections = connections.len(),
            "shutdown grace period expired: closing connections that still have requests in flight"
        );
    }
}

/// Returns the task that serves a new connection.
fn admit(port: &Port, stream: Stream, from: IpAddr, stopping: watch::Receiver<()>) -> BoxFuture<'static, ()> {
    let current = port.current();
    let charge = current.memory.charge(from, port.socket.tls.is_some());
    match Arc::clone(&port.slots).take(from, charge) {
        SlotResult::Served(slot, charge) => {
            let served = charge.hold_during(Box::pin(connection::serve(current, stream, stopping)));
            Box::pin(async move {
                served.await;
                drop(slot);
            })
        }
        SlotResult::TurnedAway { message, limit } => {
            let error = Error::rejected(Reason::TooManyConnections, message).with_limit(limit);
            let mut port = current;
            if let Routes::Api(front_end) = &port.routes {
                error.record_refusal(front_end.metrics(), Refused::Connection);
            }
            port.refusal = Some(Arc::new(error));
            port.timeouts.first_bytes = overflow::REQUEST_WINDOW;
            let displaced = port.overflow.enter(from);
            Box::pin(async move {
                tokio::select! {
                    biased;
                    _ = tokio::time::timeout(overflow::LIFETIME, displaced) => {}
                    () = connection::serve(port, stream, stopping) => {}
                }
            })
        }
    }
}

/// Whether a request is served beyond the connection limit.
fn is_monitoring<B>(request: &Request<B>) -> bool {
    starting::asks_for_status(request) || matches!(request.uri().path(), "/v1/status" | "/metrics")
}

/// Whether an error of `accept` concerns one connection only. Any other error is a lack of file descriptors or of
/// memory.
fn is_connection_error(error: &io::Error) -> bool {
    let connection_errors = [
        io::ErrorKind::ConnectionRefused,
        io::ErrorKind::ConnectionAborted,
        io::ErrorKind::ConnectionReset,
        io::ErrorKind::Interrupted,
    ];
    connection_errors.contains(&error.kind())
}
