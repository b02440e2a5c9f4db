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
use tonic::service::Routes as Services;

use super::join::JoiningNodeService;
use super::repair::agreement::Agreement;
use super::repair::{Fetcher, RepairService, Source};
use super::{Dialback, Gate, MAX_UNAUTHENTICATED_BYTES};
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
    dialback: &Dialback,
) -> Routes {
    let repair = RepairService::server(Source::Salvage(Arc::clone(&fetcher)), files, dialback.clone());
    let services = Services::new(dialback.server()).add_service(repair);
    let dialback = dialback.clone();
    let refuse = async move |request: Request| {
        let (head, body) = request.into_parts();
        if head.uri.path().ends_with("/Handshake")
            && dialback.caller(&head.extensions).check().is_ok()
            && let Ok(body) = axum::body::to_bytes(body, MAX_UNAUTHENTICATED_BYTES).await
            && let Some(Ok(hello)) = body.get(GRPC_PREFIX_BYTES..).map(HandshakeRequest::decode)
        {
            fetcher.dialed_by(hello, head.extensions.get()).await;
        }
        Status::unavailable(state.borrow().as_str()).into_http::<Body>()
    };
    raft_router(services, refuse)
}

/// The peer port's routes while the node is bootstrapping. They accept only small unary requests, and no streams. A
/// restored node also offers its state.
pub(crate) fn bootstrap_peer_router(
    service: JoiningNodeService,
    restored: Option<&(Arc<Agreement>, Dialback)>,
) -> Routes {
    let services = restored.map(|(agreement, dialback)| offering(agreement, dialback));
    raft_router(services.unwrap_or_default(), move |call: Request| service.serve(call))
}

/// The peer port of a node that has not chosen its first state yet.
pub(crate) fn agreement_peer_router(agreement: &Arc<Agreement>, dialback: &Dialback) -> Routes {
    for_peers(offering(agreement, dialback))
}

fn offering(agreement: &Arc<Agreement>, dialback: &Dialback) -> Services {
    Services::new(dialback.server()).add_service(agreement.server(dialback))
}

/// The peer port: `raft` (the service `lograft.v1.Raft`) with its dialback, `repair`, health and reflection.
pub(crate) fn peer_router(
    handle: NodeHandle,
    raft: Gate,
    repair: Option<RepairServer<RepairService>>,
) -> Routes {
    let services = peer_port_services(handle).add_service(raft.dialback().server());
    let services = repair.into_iter().fold(services, Services::add_service);
    raft_router(services, move |call: Request| raft.serve(call))
}

/// Adds the service `lograft.v1.Raft`, whose methods all go to `raft`, to `others`.
fn raft_router<T: 'static>(others: Services, raft: impl Handler<T, ()>) -> Routes {
    for_peers(others.into_axum_router().route(&format!("/{SERVICE_NAME}/{{*method}}"), any(raft)).into())
}
