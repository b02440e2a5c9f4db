//! What the peer port serves in each phase of a node.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::routing::{any, post};
use lograft_actor::NodeHandle;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_proto::v1::HandshakeRequest;
use lograft_proto::v1::raft_server::SERVICE_NAME;
use lograft_proto::v1::repair_server::RepairServer;
use prost::Message;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

use super::join::JoiningNodeService;
use super::repair::{Fetcher, RepairService, Source};
use super::{Gate, MAX_UNAUTHENTICATED_BYTES};
use crate::port::Routes;
use crate::port::peer_routes::{for_peers, peer_port_services};

/// The bytes before a gRPC message: its compression flag and its length.
const GRPC_PREFIX_BYTES: usize = 5;

/// The peer port of a node that has nothing to offer. Every call fails with `status`.
pub(crate) fn unavailable_peer_router(status: watch::Receiver<String>) -> Routes {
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
    raft_router(Router::new(), refuse, Some(repair))
}

/// The peer port's routes while the node is bootstrapping. They accept only small unary requests, and no streams.
pub(crate) fn bootstrap_peer_router(
    service: JoiningNodeService,
    repair: Option<RepairServer<RepairService>>,
) -> Routes {
    raft_router(Router::new(), move |call: Request| service.serve(call), repair)
}

/// The peer port of a node that has not chosen its first state yet.
pub(crate) fn agreement_peer_router(repair: RepairServer<RepairService>) -> Routes {
    for_peers(tonic::service::Routes::new(repair))
}

/// The peer port: `raft` (the service `lograft.v1.Raft`), `repair`, health and reflection.
pub(crate) fn peer_router(
    handle: NodeHandle,
    raft: Gate,
    repair: Option<RepairServer<RepairService>>,
) -> Routes {
    raft_router(peer_port_services(handle).into_axum_router(), move |call: Request| raft.serve(call), repair)
}

/// Adds the service `lograft.v1.Raft`, whose methods all go to `raft`, and the service `repair` to `others`.
fn raft_router<T: 'static>(
    others: Router,
    raft: impl Handler<T, ()>,
    repair: Option<RepairServer<RepairService>>,
) -> Routes {
    let services = others.route(&format!("/{SERVICE_NAME}/{{*method}}"), any(raft)).into();
    for_peers(repair.into_iter().fold(services, tonic::service::Routes::add_service))
}
