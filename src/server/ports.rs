//! The two ports: their services, and the server that accepts connections.
//!
//! A port speaks HTTP/2 (gRPC, or curl with prior knowledge) and HTTP/1.1, distinguished by their first bytes, with TLS
//! or without. The gRPC library's own server does not fit: it ends a request at the client's deadline without reporting a
//! write's outcome, and it hides the accept loop, which must survive whatever a connection does.
//!
//! Clients and peers have separate places ([`Places`]), so that a flood of clients keeps no peer out.
//! [`connection`](super::connection) limits what a connection may do, and [`crate::request_budget`] limits what its requests
//! may hold.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse;
use futures_util::future::{BoxFuture, FutureExt, OptionFuture};
use lograft_node::limits::Limits;
use lograft_types::ClusterId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Builder;
use tracing::debug;

use super::Bound;
use super::connection::{self, Patience};
use super::handshakes::Handshakes;
use super::hosts::Hosts;
use super::places::{Place, Places};
use crate::actor::NodeHandle;
use crate::api::{Api, ApiError};
use crate::audit::Audit;
use crate::change_feed::MAX_WATCHES;
use crate::client::net::{Listener, Stream};
use crate::grpc::{self, AuthService, ClusterService, HealthService, KvService, LeaseService, Reworded};
use crate::http;
use crate::metrics::Metrics;
use crate::proto::v1::auth_server::AuthServer;
use crate::proto::v1::cluster_server::ClusterServer;
use crate::proto::v1::kv_server::KvServer;
use crate::proto::v1::lease_server::LeaseServer;
use crate::proto::{CLUSTER_ID, DESCRIPTOR_SET};
use crate::request_budget::{RequestBudget, WORKING};
use crate::tls::Tls;

/// How long a stream of reflection may take. Tools keep one open while they work.
const REFLECTION: Duration = Duration::from_secs(300);
/// The largest request for reflection or health: a name or two.
const MAX_NAME_REQUEST_BYTES: usize = 16 << 10;
/// How long the accept loop pauses when the system has no file descriptor left, unless a connection ends first.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// How long a connection of an observer may be idle, and may leave a response unread. Whoever holds connections without need
/// must not keep out the probes.
///
/// 10 s: a probe makes a connection each time, and Prometheus connects again.
const OBSERVER_PATIENCE: Duration = Duration::from_secs(10);

/// The streams of peers. Both ends notice by themselves when one hangs.
const PEER_STREAMS: [&str; 3] =
    ["/lograft.v1.Raft/AppendEntries", "/lograft.v1.Raft/Forward", "/lograft.v1.Raft/InstallSnapshot"];

/// The stream of a client that keeps leases alive.
const KEEP_ALIVE: &str = "/lograft.v1.Lease/KeepAlive";

/// The largest request to the service `Lease`: a name and a few numbers, beside a key. Many clients may have one open for ever.
const MAX_LEASE_BYTES: usize = 1 << 10;

/// A gRPC service that a port can offer.
pub(crate) trait GrpcService:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
    + NamedService
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> GrpcService for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// The client port: `Kv`, `Lease`, `Cluster`, `Auth`, health and reflection, and HTTP/JSON for every other path.
pub(crate) fn client_router(api: Api) -> Router {
    let limit = api.limits().max_request_bytes;
    let kv = KvServer::new(KvService(api.clone())).max_decoding_message_size(limit);
    let cluster = ClusterServer::new(ClusterService(api.clone())).max_decoding_message_size(limit);
    let lease = LeaseServer::new(LeaseService(api.clone()))
        .max_decoding_message_size(MAX_LEASE_BYTES + api.limits().max_key_bytes);
    let auth = AuthServer::new(AuthService(api.clone())).max_decoding_message_size(limit);
    // The port for observers has the same, and the descriptors take a while to read.
    static REFLECTED: LazyLock<Routes> = LazyLock::new(|| {
        reflection(&["lograft.v1.Kv", "lograft.v1.Lease", "lograft.v1.Cluster", "lograft.v1.Auth"])
    });
    REFLECTED
        .clone()
        .add_service(Reworded(kv))
        .add_service(Reworded(auth))
        .add_service(Reworded(lease))
        .add_service(Reworded(cluster))
        .add_service(health(HealthService::of_clients(api.handle().clone())))
        .into_axum_router()
        .fallback(move |request: Request<axum::body::Body>| for_http(api.clone(), request))
        .with_state(())
}

/// Handles requests that are not for a gRPC service of the client port.
async fn for_http(api: Api, request: Request<axum::body::Body>) -> axum::response::Response {
    if grpc::is_grpc(&request) {
        let message = format!("no service for {} on this port", request.uri().path());
        return tonic::Status::unimplemented(message).into_http();
    }
    http::dispatch(api, request).await
}

/// What the port for observers serves: nothing there changes anything, or tells a key.
const OBSERVED: [&str; 7] =
    ["/metrics", "/livez", "/readyz", "/health", "/version", "/v1/status", "/lograft.v1.Cluster/Status"];

/// The port for whoever watches over the node: a part of the client port, which asks for no certificate and no user.
pub(crate) fn observer_router(api: Api) -> Router {
    let routes = client_router(api.open_to_observers());
    Router::new().fallback(move |request: Request<axum::body::Body>| {
        let mut routes = routes.clone();
        async move {
            if OBSERVED.contains(&request.uri().path()) {
                return routes.call(request).await.into_response();
            }
            let message =
                format!("only {} are served on this port: it is for observers", OBSERVED.join(", "));
            if grpc::is_grpc(&request) {
                return tonic::Status::unimplemented(message).into_http();
            }
            (StatusCode::NOT_FOUND, message + "\n").into_response()
        }
    })
}

/// The client port of a node that does not know yet what it is: every request is told for whom it waits, as of now. The
/// process is alive.
pub(crate) fn newcomer_router(awaited: watch::Receiver<Vec<String>>) -> Router {
    Router::new().fallback(async move |request: Request<axum::body::Body>| {
        let waits = ApiError::waits_for(&awaited.borrow()).not_applied();
        if grpc::is_grpc(&request) {
            return tonic::Status::from(waits).into_http();
        }
        if request.uri().path() == "/livez" { "ok\n".into_response() } else { http::refuse(&waits) }
    })
}

/// The peer port: `raft` (the service `lograft.v1.Raft`), health and reflection.
pub(crate) fn peer_router(handle: NodeHandle, raft: impl GrpcService<Future: Unpin>) -> Router {
    static REFLECTED: LazyLock<Routes> = LazyLock::new(|| reflection(&["lograft.v1.Raft"]));
    let routes =
        REFLECTED.clone().add_service(Reworded(raft)).add_service(health(HealthService::of_peers(handle)));
    routes.into_axum_router().fallback(for_clients).with_state(())
}

/// Handles requests that are not for a service of the peer port.
async fn for_clients(request: Request<axum::body::Body>) -> axum::response::Response {
    let message = format!("no service for {} on this port: it is for peers", request.uri().path());
    if grpc::is_grpc(&request) {
        return tonic::Status::unimplemented(message).into_http();
    }
    (StatusCode::NOT_FOUND, message + "\n").into_response()
}

fn health(service: HealthService) -> Reworded<HealthServer<HealthService>> {
    Reworded(HealthServer::new(service).max_decoding_message_size(MAX_NAME_REQUEST_BYTES))
}

/// Reflection for `services`, health and itself, both in v1 and in the v1alpha that older tools use.
fn reflection(services: &[&str]) -> Routes {
    const COMMON: [&str; 3] = [
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
    ];
    let builder = || {
        let sets = [
            DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ];
        let builder = Builder::configure().include_reflection_service(false);
        let builder =
            sets.into_iter().fold(builder, |builder, set| builder.register_encoded_file_descriptor_set(set));
        services.iter().chain(&COMMON).fold(builder, |builder, name| builder.with_service_name(*name))
    };
    let compiled = "the descriptors were compiled into the program";
    let v1 = builder().build_v1().expect(compiled).max_decoding_message_size(MAX_NAME_REQUEST_BYTES);
    let v1alpha =
        builder().build_v1alpha().expect(compiled).max_decoding_message_size(MAX_NAME_REQUEST_BYTES);
    Routes::new(Reworded(v1)).add_service(Reworded(v1alpha))
}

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
    pub(super) const fn max_streams(self) -> u32 {
        match self {
            // A client may have all watches of a node, and still be served: see `request_budget::for_work`.
            Self::Clients => (MAX_WATCHES + WORKING) as u32,
            // A link has two streams and a few single calls.
            Self::Peers | Self::Observers => 64,
        }
    }
}

/// What a port serves, and its limits. All listeners of the port share it.
#[derive(Clone)]
pub(crate) struct Port {
    pub(super) audience: Audience,
    pub(super) routes: Router,
    pub(super) memory: RequestBudget,
    pub(super) patience: Patience,
    pub(super) tls: Option<Arc<Tls>>,
    pub(super) handshakes: Arc<Handshakes>,
    pub(super) metrics: Option<Arc<Metrics>>,
    pub(super) audit: Option<Arc<Audit>>,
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
        let patience = match audience {
            Audience::Clients | Audience::Peers => Patience::default(),
            Audience::Observers => {
                Patience { unread: OBSERVER_PATIENCE, idle: OBSERVER_PATIENCE, ..Patience::default() }
            }
        };
        Self {
            audience,
            routes,
            memory: RequestBudget::new(limits),
            patience,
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
        let memory = self.memory.clone();
        metrics.read(
            "lograft_slowed_connections",
            "How often a connection sent much and asked for nothing.",
            move || memory.slowed() as f64,
        );
        metrics.read("lograft_tls_failures", "TLS handshakes of clients that failed.", move || {
            handshakes.failures() as f64
        });
        Self { metrics: Some(Arc::clone(metrics)), ..self }
    }

    /// The same for a restored cluster, which also takes requests that are meant for this one.
    pub(crate) fn replacing(self, replaced: Option<ClusterId>) -> Self {
        Self { replaced, ..self }
    }

    /// The same for a node that notes what clients do.
    pub(super) fn audited(self, audit: Option<Arc<Audit>>) -> Self {
        Self { audit, ..self }
    }

    /// The same for a node of this cluster.
    pub(crate) fn of_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// The same for a node that may be reached by these names.
    pub(super) fn named(self, hosts: Hosts) -> Self {
        Self { hosts, ..self }
    }

    /// Checks that a request is not meant for another cluster, and that no web page has sent it by a name of its own.
    pub(super) fn admits<B>(&self, request: &Request<B>) -> Result<(), ApiError> {
        if self.tls.is_none() {
            self.hosts.check(request)?;
        }
        let (Some(own), Some(meant)) = (self.cluster, request.headers().get(CLUSTER_ID)) else {
            return Ok(());
        };
        let parsed = meant.to_str().ok().and_then(|meant| meant.parse().ok()).map(ClusterId::new);
        if parsed.is_some_and(|meant| meant == own || Some(meant) == self.replaced) {
            return Ok(());
        }
        Err(ApiError::other_cluster(own, &String::from_utf8_lossy(meant.as_bytes())))
    }

    /// The tasks that serve this port on these listeners until the node stops, with TLS where the URL says so.
    pub(super) fn servers(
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
    pub(crate) fn with_patience(self, patience: Patience) -> Self {
        Self { patience, ..self }
    }

    /// How long the body of a request may take. `None` for a stream that has no known end.
    pub(super) fn body_patience(&self, path: &str) -> Option<Duration> {
        match self.audience {
            Audience::Clients if path.starts_with("/grpc.reflection.") => Some(REFLECTION),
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
