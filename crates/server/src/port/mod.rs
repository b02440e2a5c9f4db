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
//! | memory | the [`RequestBudget`], which [`body`] charges | the request is refused |
//! | time of the thread | [`handshakes`] before the first byte, [`paced_stream`] after it | the connection waits for its turn |
//!
//! Each port has its own guards, so that a flood of clients keeps no peer out.

pub(crate) mod body;
pub(crate) mod connection;
pub(crate) mod connection_limit;
mod frames;
pub(crate) mod framing;
mod handshakes;
pub(crate) mod hosts;
mod paced_stream;

use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderName, Request};
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use lograft_node::limits::Limits;
use lograft_types::ClusterId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::debug;

use connection::Timeouts;
use connection_limit::{Place, Places};
use handshakes::Handshakes;
use hosts::Hosts;

use crate::api::{Api, ApiError};
use crate::budget::{self, RequestBudget, WORKING};
use crate::grpc::direct::DirectCalls;
use crate::grpc::is_grpc;
use crate::http::is_foreign;
use crate::observe::audit::Audit;
use crate::tls::Tls;
use lograft_actor::change_feed::MAX_WATCHES;
use lograft_actor::metrics::Metrics;
use lograft_net::HttpUrl;
use lograft_net::{Listener, Stream};
use lograft_proto::CLUSTER_ID;

/// A listener, and where it listens according to the settings.
pub(crate) type Bound = (Listener, HttpUrl);

/// How long a stream of reflection may take. Tools keep one open while they work.
const REFLECTION: Duration = Duration::from_secs(300);
/// How long the accept loop pauses when the system has no file descriptor left, unless a connection ends first.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// How long a connection of an observer may be idle, and may leave a response unread. Whoever holds connections without need
/// must not keep out the probes.
///
/// 10 s: a probe makes a connection each time, and Prometheus connects again.
const OBSERVER_PATIENCE: Duration = Duration::from_secs(10);

/// The streams of peers. Both ends notice by themselves when one hangs.
const PEER_STREAMS: [&str; 4] = [
    "/lograft.v1.Raft/AppendEntries",
    "/lograft.v1.Raft/Pulse",
    "/lograft.v1.Raft/Forward",
    "/lograft.v1.Raft/InstallSnapshot",
];

/// The stream of a client that keeps leases alive.
const KEEP_ALIVE: &str = "/lograft.v1.Lease/KeepAlive";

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
            // A client may have all watches of a node, and still be served: see `budget::for_work`.
            Self::Clients => (MAX_WATCHES + WORKING) as u32,
            // A link has two streams and a few single calls.
            Self::Peers | Self::Observers => 64,
        }
    }
}

/// What a port serves, and its limits. All listeners of the port share it.
#[derive(Clone)]
pub(crate) struct Port {
    audience: Audience,
    routes: Router,
    /// Comes before the routes.
    direct: Option<Arc<DirectCalls>>,
    budget: RequestBudget,
    timeouts: Timeouts,
    tls: Option<Arc<Tls>>,
    handshakes: Arc<Handshakes>,
    metrics: Option<Arc<Metrics>>,
    audit: Option<Arc<Audit>>,
    /// Requests that are meant for another cluster are refused. `None`: the node does not know its own yet.
    cluster: Option<ClusterId>,
    /// The cluster whose backup this one began with.
    replaced: Option<ClusterId>,
    /// By which names it may be reached.
    hosts: Hosts,
    places: Arc<Places>,
    /// How long the body of a request may take.
    body: Duration,
    grace: Grace,
}

impl Port {
    /// A port for at most `connections`.
    pub(crate) fn new(
        audience: Audience,
        routes: Router,
        limits: &Limits,
        connections: usize,
        grace: Grace,
    ) -> Self {
        let timeouts = match audience {
            Audience::Clients | Audience::Peers => Timeouts::default(),
            Audience::Observers => {
                Timeouts { unread: OBSERVER_PATIENCE, idle: OBSERVER_PATIENCE, ..Timeouts::default() }
            }
        };
        Self {
            audience,
            routes,
            direct: None,
            budget: RequestBudget::new(limits),
            timeouts,
            tls: None,
            handshakes: Arc::new(Handshakes::new(audience.as_str())),
            metrics: None,
            audit: None,
            cluster: None,
            replaced: None,
            hosts: Hosts::default(),
            places: Arc::new(Places::new(audience.as_str(), connections)),
            body: Duration::from_millis(limits.request_timeout_ms),
            grace,
        }
    }

    /// Measures its connections and its requests.
    pub(crate) fn measured(self, metrics: &Arc<Metrics>) -> Self {
        let (places, handshakes) = (Arc::clone(&self.places), Arc::clone(&self.handshakes));
        metrics.read("lograft_client_connections", "Connections of clients.", move || places.taken() as f64);
        let places = Arc::clone(&self.places);
        metrics.read("lograft_refused_connections", "Connections of clients that got no place.", move || {
            places.refused() as f64
        });
        let budget = self.budget.clone();
        metrics.read(
            "lograft_slowed_connections",
            "How often a connection sent much and asked for nothing.",
            move || budget.slowed() as f64,
        );
        metrics.read("lograft_tls_failures", "TLS handshakes of clients that failed.", move || {
            handshakes.failures() as f64
        });
        Self { metrics: Some(Arc::clone(metrics)), ..self }
    }

    /// The same for routes that serve the keys of this API: the most frequent calls go there directly.
    pub(crate) fn calling(self, api: Api) -> Self {
        Self { direct: Some(Arc::new(DirectCalls::new(api, self.routes.clone()))), ..self }
    }

    /// The same for a restored cluster, which also takes requests that are meant for this one.
    pub(crate) fn replacing(self, replaced: Option<ClusterId>) -> Self {
        Self { replaced, ..self }
    }

    /// The same for a node that notes what clients do.
    pub(crate) fn audited(self, audit: Option<Arc<Audit>>) -> Self {
        Self { audit, ..self }
    }

    /// The same for a node of this cluster.
    pub(crate) fn of_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// The same for a node that may be reached by these names.
    pub(crate) fn named(self, hosts: Hosts) -> Self {
        Self { hosts, ..self }
    }

    /// Checks that a request is not meant for another cluster, and that no web page has sent it by a name of its own.
    fn admits<B>(&self, request: &Request<B>) -> Result<(), ApiError> {
        if self.tls.is_none() {
            self.hosts.check(request)?;
        }
        if is_grpc(request) && is_foreign(request.headers(), request.uri()) {
            return Err(ApiError::foreign_page());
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
        Err(ApiError::other_cluster(own, &String::from_utf8_lossy(meant.as_bytes())))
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

    /// Whether a client sends more requests on this call while it is answered.
    fn is_stream_of_client(&self, path: &str) -> bool {
        self.audience == Audience::Clients && (path == KEEP_ALIVE || path.starts_with(budget::REFLECTION))
    }

    /// How long the body of a request may take. `None` for a stream that has no known end.
    fn body_timeout(&self, path: &str) -> Option<Duration> {
        match self.audience {
            Audience::Clients if path.starts_with(budget::REFLECTION) => Some(REFLECTION),
            Audience::Clients if path == KEEP_ALIVE => None,
            Audience::Peers if PEER_STREAMS.contains(&path) => None,
            Audience::Clients | Audience::Peers | Audience::Observers => Some(self.body),
        }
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
                Err(error) if is_of_a_connection(&error) => {
                    debug!(%error, "a connection broke before it was accepted");
                }
                Err(error) => {
                    port.places.no_descriptor(&error);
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
    match Arc::clone(&port.places).take(from) {
        Place::Served(place) => {
            let served = connection::serve(port.clone(), stream, stopping);
            Some(Box::pin(async move {
                served.await;
                drop(place);
            }))
        }
        Place::TurnedAway(slot, error) => Some(Box::pin(async move {
            connection::turn_away(stream, error).await;
            drop(slot);
        })),
        Place::Closed => None,
    }
}

/// Whether an error of `accept` concerns one connection only. Any other error is a lack of file descriptors or of
/// memory.
fn is_of_a_connection(error: &io::Error) -> bool {
    let of_a_connection = [
        io::ErrorKind::ConnectionRefused,
        io::ErrorKind::ConnectionAborted,
        io::ErrorKind::ConnectionReset,
        io::ErrorKind::Interrupted,
    ];
    of_a_connection.contains(&error.kind())
}
