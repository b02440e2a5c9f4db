//! What each port serves: its gRPC services, and the handler of all other paths.

use std::convert::Infallible;
use std::sync::LazyLock;

use axum::Router;
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Builder;

use crate::api::{Api, ApiError};
use crate::grpc::{self, AuthService, ClusterService, ErrorService, HealthService, KvService, LeaseService};
use crate::http;
use crate::peer::MAX_UNAUTHENTICATED_BYTES;
use crate::peer::join::NewcomerService;
use lograft_actor::NodeHandle;
use lograft_proto::DESCRIPTOR_SET;
use lograft_proto::v1::auth_server::AuthServer;
use lograft_proto::v1::cluster_server::ClusterServer;
use lograft_proto::v1::kv_server::KvServer;
use lograft_proto::v1::lease_server::LeaseServer;
use lograft_proto::v1::raft_server::RaftServer;

/// The largest request for reflection or health: a name or two.
const MAX_NAME_REQUEST_BYTES: usize = 16 << 10;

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
        .add_service(ErrorService(kv))
        .add_service(ErrorService(auth))
        .add_service(ErrorService(lease))
        .add_service(ErrorService(cluster))
        .add_service(health(HealthService::of_clients(NodeHandle::clone(api.handle()))))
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
const OBSERVED: [&str; 8] = [
    "/metrics",
    "/livez",
    "/readyz",
    "/health",
    "/version",
    "/v1/status",
    "/lograft.v1.Cluster/Status",
    "/lograft.v1.Cluster/Health",
];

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

/// The peer port of a bootstrapping node. It reads no stream, and only small requests.
pub(crate) fn bootstrap_peer_router(service: NewcomerService) -> Router {
    let raft = RaftServer::new(service).max_decoding_message_size(MAX_UNAUTHENTICATED_BYTES);
    Routes::new(ErrorService(raft)).into_axum_router()
}

/// The peer port: `raft` (the service `lograft.v1.Raft`), health and reflection.
pub(crate) fn peer_router(handle: NodeHandle, raft: impl GrpcService<Future: Unpin>) -> Router {
    static REFLECTED: LazyLock<Routes> = LazyLock::new(|| reflection(&["lograft.v1.Raft"]));
    let routes = REFLECTED
        .clone()
        .add_service(ErrorService(raft))
        .add_service(health(HealthService::of_peers(handle)));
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

fn health(service: HealthService) -> ErrorService<HealthServer<HealthService>> {
    ErrorService(HealthServer::new(service).max_decoding_message_size(MAX_NAME_REQUEST_BYTES))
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
    Routes::new(ErrorService(v1)).add_service(ErrorService(v1alpha))
}
