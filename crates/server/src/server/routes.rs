//! What the peer port serves.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use lograft_actor::NodeHandle;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_api::error_response;
use lograft_api::grpc::{is_grpc, peer_port_services};
use lograft_proto::v1::HandshakeRequest;
use lograft_proto::v1::raft_server::{RaftServer, SERVICE_NAME};
use lograft_proto::v1::repair_server::RepairServer;
use lograft_service::{Error, Reason, quote};
use prost::Message;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::peer::MAX_UNAUTHENTICATED_BYTES;
use crate::peer::join::JoiningNodeService;
use crate::peer::repair::{Fetcher, RepairService, Source};
use crate::port::Routes;

/// The bytes before a gRPC message: its compression flag and its length.
const GRPC_PREFIX_BYTES: usize = 5;

/// The peer port of a node that has nothing to offer. Every call fails with `status`.
pub(super) fn unavailable_peer_router(status: watch::Receiver<String>) -> Routes {
    let refuse = async move || Status::unavailable(status.borrow().as_str()).into_http::<Body>();
    for_peers(Router::new().route("/{service}/{method}", post(refuse)).into())
}

/// The peer port of a corrupt node. Every Raft call fails with `state`, but a handshake shows where a member is.
pub(crate) fn repair_peer_router(
    state: watch::Receiver<String>,
    fetcher: Arc<Fetcher>,
    files: SnapshotFiles,
) -> Routes {
    let repair = RepairService::server(Source::Salvage(Arc::clone(&fetcher)), files);
    let refuse = async move |request: Request| {
        let (head, body) = request.into_parts();
        if head.uri.path().ends_with("/Handshake")
            && let Ok(body) = axum::body::to_bytes(body, MAX_UNAUTHENTICATED_BYTES).await
            && let Some(Ok(hello)) = body.get(GRPC_PREFIX_BYTES..).map(HandshakeRequest::decode)
        {
            fetcher.dialed_by(hello, head.extensions.get()).await;
        }
        Status::unavailable(state.borrow().as_str()).into_http::<Body>()
    };
    let raft = Router::new().route(&format!("/{SERVICE_NAME}/{{method}}"), post(refuse));
    for_peers(tonic::service::Routes::from(raft).add_service(repair))
}

/// The peer port's routes while the node is bootstrapping. They accept only small unary requests, and no streams.
pub(crate) fn bootstrap_peer_router(
    service: JoiningNodeService,
    repair: Option<RepairServer<RepairService>>,
) -> Routes {
    let raft = RaftServer::new(service).max_decoding_message_size(MAX_UNAUTHENTICATED_BYTES);
    for_peers(repair.into_iter().fold(tonic::service::Routes::new(raft), tonic::service::Routes::add_service))
}

/// The peer port of a node that has not chosen its first state yet.
pub(super) fn agreement_peer_router(repair: RepairServer<RepairService>) -> Routes {
    for_peers(tonic::service::Routes::new(repair))
}

/// The peer port: `raft` (the service `lograft.v1.Raft`), `repair`, health and reflection.
pub(crate) fn peer_router<S>(
    handle: NodeHandle,
    raft: S,
    repair: Option<RepairServer<RepairService>>,
) -> Routes
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
    S: NamedService + Clone + Send + Sync + 'static,
{
    for_peers(
        repair
            .into_iter()
            .fold(peer_port_services(handle).add_service(raft), tonic::service::Routes::add_service),
    )
}

fn for_peers(services: tonic::service::Routes) -> Routes {
    // Reject requests without a gRPC content type. tonic would accept any type, including those that a web page can
    // send cross-origin without a CORS preflight.
    let only_grpc = async |request: Request, next: Next| match is_grpc(&request) {
        true => {
            let uri = request.uri().clone();
            with_reason(uri.path(), next.run(request).await)
        }
        false => not_for_peers(request).await,
    };
    Routes::Router(
        services.into_axum_router().fallback(not_for_peers).layer(from_fn(only_grpc)).with_state(()),
    )
}

/// Replaces tonic's errors for an oversized message or an unknown method with the errors that the client port returns.
fn with_reason(path: &str, response: Response) -> Response {
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    let error = match status.code() {
        Code::OutOfRange => Error::rejected(Reason::RequestTooLarge, status.message()),
        Code::Unimplemented if status.message().is_empty() => {
            Error::new(Reason::UnknownMethod, format!("no method {} on this port", quote(path)))
        }
        _ => return response,
    };
    lograft_api::grpc::error_response(&error)
}

async fn not_for_peers(request: Request) -> Response {
    let message = format!("no service for {} on this port: it is for peers", quote(request.uri().path()));
    if is_grpc(&request) {
        return error_response(&request, &Error::new(Reason::UnknownMethod, message));
    }
    (StatusCode::NOT_FOUND, message + "\n").into_response()
}
