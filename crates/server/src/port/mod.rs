//! From socket to request: the server that accepts connections, and what keeps each of them within bounds.
//!
//! A port speaks HTTP/2 (gRPC, or curl with prior knowledge) and HTTP/1.1, distinguished by their first bytes, with TLS
//! or without. The gRPC library's own server does not fit: it ends a request at the client's deadline without reporting a
//! write's outcome, and it hides the accept loop, which must survive whatever a connection does.
//!
//! A connection can use up three things, and each has one guard:
//!
//! | What | Guard | When it is used up |
//! |---|---|---|
//! | file descriptors | [`connection_limit`]; [`connection`] ends those that are idle | the connection is told why, and closed |
//! | memory | [`lograft_service::admission`]; [`body`] keeps the reservation | the request is refused |
//! | time of the thread | [`handshakes`] before the first byte, [`paced_stream`] after it | the connection waits for its turn |
//!
//! Each port has its own guards, so that a flood of clients keeps no peer out.

mod body;
pub(crate) mod connection;
pub(crate) mod connection_limit;
mod frames;
mod handshakes;
pub(crate) mod hosts;
mod paced_stream;
mod requests;
#[cfg(test)]
mod tests;
mod usage;

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderName, Request};
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use lograft_actor::rate_limited_log::RateLimitedLog;
use lograft_api::FrontEnd;
use lograft_api::grpc::is_grpc;
use lograft_api::http::{foreign_origin, is_foreign};
use lograft_service::admission::MAX_EXECUTING;
use lograft_service::audit::AuditLog;
use lograft_service::{Detail, Error, Reason, quote};
use lograft_types::ClusterId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::debug;

use connection::Timeouts;
use connection_limit::{ConnectionSlots, SlotResult};
use handshakes::Handshakes;
use hosts::Hosts;

use crate::tls::Tls;
use lograft_actor::change_feed::MAX_WATCHES;
use lograft_actor::metrics::Metrics;
use lograft_net::HttpUrl;
use lograft_net::{Listener, Stream};
use lograft_proto::CLUSTER_ID;

/// A listener, and where it listens according to the settings.
pub(crate) type Bound = (Listener, HttpUrl);

/// How long the accept loop pauses when the system has no file descriptor left, unless a connection ends first.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// How long a connection of an observer may be idle, and may leave a response unread. Whoever holds connections without need
/// must not keep out the probes.
///
/// 10 s: a probe makes a connection each time, and Prometheus connects again.
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server waits for its open requests when it shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grace(pub(crate) Duration);

/// Who connects to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Whoever reads and writes keys.
    Clients,
    /// The other nodes.
    Peers,
    /// Whoever watches over the node.
    Observers,
}

impl Audience {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Clients => "clients",
            Self::Peers => "peers",
            Self::Observers => "observers",
        }
    }

    /// Concurrent requests on one connection, streams among them; more wait in the client.
    const fn max_streams(self) -> u32 {
        match self {
            // A client may have all watches of a node, and still be served.
            Self::Clients => (MAX_WATCHES + MAX_EXECUTING) as u32,
            // A link has two streams and a few single calls.
            Self::Peers | Self::Observers => 64,
        }
    }
}

/// What a port serves.
#[derive(Clone)]
pub(crate) enum Routes {
    /// The client API, under admission control.
    Api(Arc<FrontEnd>),
    /// The peer service, or the fixed responses of a node that is still bootstrapping.
    Router(Router),
}

/// What a port serves, and its limits. All listeners of the port share it.
#[derive(Clone)]
pub(crate) struct Port {
    audience: Audience,
    routes: Routes,
    /// How often a connection was throttled.
    throttled: Arc<RateLimitedLog>,
    timeouts: Timeouts,
    tls: Option<Arc<Tls>>,
    handshakes: Arc<Handshakes>,
    audit: Option<Arc<AuditLog>>,
    /// Requests that are meant for another cluster are refused. `None`: the node does not know its own yet.
    cluster: Option<ClusterId>,
    /// The cluster whose backup this one began with.
    replaced: Option<ClusterId>,
    /// By which names it may be reached.
    hosts: Hosts,
    slots: Arc<ConnectionSlots>,
    grace: Grace,
}

impl Port {
    /// A port for at most `connections`.
    pub(crate) fn new(audience: Audience, routes: Routes, connections: usize, grace: Grace) -> Self {
        let timeouts = match audience {
            Audience::Clients | Audience::Peers => Timeouts::default(),
            Audience::Observers => {
                Timeouts { unread: OBSERVER_TIMEOUT, idle: OBSERVER_TIMEOUT, ..Timeouts::default() }
            }
        };
        Self {
            audience,
            routes,
            throttled: Arc::default(),
            timeouts,
            tls: None,
            handshakes: Arc::new(Handshakes::new(audience.as_str())),
            audit: None,
            cluster: None,
            replaced: None,
            hosts: Hosts::default(),
            slots: Arc::new(ConnectionSlots::new(audience.as_str(), connections)),
            grace,
        }
    }

    /// Exports the metrics of its connections and its memory.
    pub(crate) fn with_metrics(self, metrics: &Arc<Metrics>) -> Self {
        let (slots, handshakes) = (Arc::clone(&self.slots), Arc::clone(&self.handshakes));
        metrics.register_gauge("lograft_client_connections", "Connections of clients.", move || {
            slots.taken() as f64
        });
        let slots = Arc::clone(&self.slots);
        metrics.register_counter(
            "lograft_refused_connections_total",
            "Connections of clients that got no place.",
            move || slots.refused() as f64,
        );
        let throttled = Arc::clone(&self.throttled);
        metrics.register_counter(
            "lograft_throttled_connections_total",
            "How often a connection sent much and asked for nothing.",
            move || throttled.total() as f64,
        );
        metrics.register_counter(
            "lograft_tls_failures_total",
            "TLS handshakes of clients that failed.",
            move || handshakes.failures() as f64,
        );
        if let Routes::Api(front_end) = &self.routes {
            front_end.admission().register_metrics(metrics);
        }
        self
    }

    /// The same for a restored cluster, which also takes requests that are meant for this one.
    pub(crate) fn with_replaced_cluster(self, replaced: Option<ClusterId>) -> Self {
        Self { replaced, ..self }
    }

    /// The same for a node that notes what clients do.
    pub(crate) fn with_audit_log(self, audit: Option<Arc<AuditLog>>) -> Self {
        Self { audit, ..self }
    }

    /// The same for a node of this cluster.
    pub(crate) fn with_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// The same for a node that may be reached by these names.
    pub(crate) fn with_hosts(self, hosts: Hosts) -> Self {
        Self { hosts, ..self }
    }

    /// Checks that a request is not meant for another cluster, and that no web page has sent it by a name of its own.
    fn check<B>(&self, request: &Request<B>) -> Result<(), Error> {
        if self.tls.is_none() {
            self.hosts.check(request)?;
        }
        if is_grpc(request) && is_foreign(request.headers(), request.uri()) {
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
            "not applied: this node is of cluster {own}, and the request is for cluster {}: give a client the endpoints of \
             one cluster only",
            parsed.map_or_else(|| quote(meant), |meant| meant.to_string())
        );
        Err(Error::rejected(Reason::WrongCluster, message).with_detail(Detail::Cluster(own)))
    }

    /// The tasks that serve this port on these listeners until the node stops, with TLS where the URL says so.
    pub(crate) fn servers(
        self,
        bound: Vec<Bound>,
        tls: &Option<Arc<Tls>>,
        stopping: &watch::Receiver<bool>,
    ) -> impl Iterator<Item = BoxFuture<'static, ()>> {
        let (tls, stopping) = (tls.clone(), stopping.clone());
        bound.into_iter().map(move |(listener, url)| {
            let port = self.clone().with_tls(tls.clone().filter(|_| url.is_tls()));
            let mut stopping = stopping.clone();
            serve(listener, port, async move {
                // A dropped server has stopped.
                let _ = stopping.wait_for(|stop| *stop).await;
            })
            .boxed()
        })
    }

    /// The same with TLS, or without.
    pub(crate) fn with_tls(self, tls: Option<Arc<Tls>>) -> Self {
        Self { tls, ..self }
    }

    /// The same with other time limits.
    #[cfg(test)]
    pub(crate) fn with_timeouts(self, timeouts: Timeouts) -> Self {
        Self { timeouts, ..self }
    }
}

/// Accepts connections and serves them until `shutdown` is ready. Then it accepts no more, lets each connection
/// finish its requests, for at most the port's grace, and returns.
///
/// No connection can end this loop, whatever it does.
pub(crate) async fn serve(listener: Listener, port: Port, shutdown: impl Future<Output = ()>) {
    let (stop, stopping) = watch::channel(());
    let mut connections = JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let mut pause = pin!(None);
    loop {
        tokio::select! {
            () = &mut shutdown => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => pause.set(None),
            Some(()) = OptionFuture::from(pause.as_mut().as_pin_mut()), if pause.is_some() => pause.set(None),
            accepted = listener.accept(), if pause.is_none() => match accepted {
                Ok((stream, from)) => {
                    if let Some(served) = admit(&port, stream, from.ip().to_canonical(), stopping.clone()) {
                        connections.spawn(served);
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
        debug!(connections = connections.len(), "closing connections that still have requests");
    }
}

/// Returns the task that serves a new connection or turns it away, or `None` if it is closed at once.
fn admit(
    port: &Port,
    stream: Stream,
    from: IpAddr,
    stopping: watch::Receiver<()>,
) -> Option<BoxFuture<'static, ()>> {
    match Arc::clone(&port.slots).take(from) {
        SlotResult::Served(slot) => {
            let served = connection::serve(port.clone(), stream, stopping);
            Some(Box::pin(async move {
                served.await;
                drop(slot);
            }))
        }
        SlotResult::TurnedAway(permit, error) => Some(Box::pin(async move {
            connection::turn_away(stream, error).await;
            drop(permit);
        })),
        SlotResult::Closed => None,
    }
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
