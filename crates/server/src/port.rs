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
//! | file descriptors | [`connections`]; [`connection`] closes idle ones | only probes are served |
//! | memory | [`lograft_admission`]; [`body`] keeps the reservation | the request is rejected |
//! | CPU time | [`handshakes`] before the first byte, [`paced_stream`] after it | the connection yields to others |
//!
//! Each port has its own guards, so that a flood of clients cannot lock out peers.

mod accept;
pub(crate) mod apis;
pub(crate) mod authority;
mod body;
pub(crate) mod connection;
pub(crate) mod credentials;
mod frames;
mod guards;
pub(crate) mod handshake_gate;
mod handshakes;
pub(crate) mod hosts;
mod paced_stream;
pub(crate) mod peer_routes;
mod recipient;
pub(crate) mod request_filter;
mod requests;
pub(crate) mod starting;
mod streams;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
mod usage;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{Request, Version};
use lograft_admission::connections;
use lograft_admission::connections::memory::ConnectionMemory;
use lograft_admission::reservations::MAX_EXECUTING;
use lograft_api::FrontEnd;
use lograft_node::Limits;
use lograft_service::audit::AuditLog;
use lograft_service::{Error, Reason};
use lograft_telemetry::metrics::Metrics;
use lograft_types::ClusterId;

pub(crate) use accept::serve;

use crate::tls::Tls;
use connection::Timeouts;
use guards::Guards;
use handshake_gate::HandshakeGate;
use hosts::Hosts;
use recipient::Recipient;
use request_filter::RequestFilter;
use starting::Starting;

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
    guards: Guards,
    timeouts: Timeouts,
    socket: SocketSettings,
    /// Only the client port has one.
    handshake_gate: Option<HandshakeGate>,
    audit: Option<Arc<AuditLog>>,
    recipient: Recipient,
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
        Self {
            audience,
            guards: Guards::new(audience, &routes, connections),
            routes,
            etcd_api: None,
            timeouts,
            socket: SocketSettings::default(),
            handshake_gate: None,
            audit: None,
            recipient: Recipient::default(),
            refusal: None,
            grace,
        }
    }

    /// Registers the port's connection and memory metrics.
    pub(crate) fn with_metrics(self, metrics: &Arc<Metrics>) -> Self {
        self.guards.register(metrics);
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
    pub(crate) fn with_replaced_cluster(mut self, replaced: Option<ClusterId>) -> Self {
        self.recipient.replaced = replaced;
        self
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
    pub(crate) fn with_cluster(mut self, cluster: ClusterId) -> Self {
        self.recipient.cluster = Some(cluster);
        self
    }

    /// Sets the allowed values of the `Host` header.
    pub(crate) fn with_hosts(mut self, hosts: Hosts) -> Self {
        self.recipient.hosts = hosts;
        self
    }

    /// Rejects what etcd's settings forbid, and what is not meant for this node. Beyond the connection limit, also
    /// rejects everything but monitoring.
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
        self.recipient.check(request, self.socket.tls.is_some())
    }

    /// Counts the connections of `other` against this port's limit.
    pub(crate) fn with_connections_of(mut self, other: &Self) -> Self {
        self.guards.slots = Arc::clone(&other.guards.slots);
        self.guards.overflow = Arc::clone(&other.guards.overflow);
        self
    }

    /// Limits the memory for the connections of each address, on a node that does not measure it yet.
    pub(crate) fn with_connection_bytes(mut self, max_bytes: usize) -> Self {
        self.guards.memory = ConnectionMemory::unmeasured(max_bytes);
        self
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

/// Whether a request is served beyond the connection limit.
fn is_monitoring<B>(request: &Request<B>) -> bool {
    starting::asks_for_status(request) || matches!(request.uri().path(), "/v1/status" | "/metrics")
}
