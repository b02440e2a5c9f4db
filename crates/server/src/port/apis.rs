//! The two APIs of a client port. A request's path decides which of them serves it.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use lograft_api::grpc::{client_port_services, reflection};
use lograft_api::{FrontEnd, PeerStatus, Served, Session};
use lograft_etcd_api::{self as etcd, is_etcd_path};
use lograft_service::{Error, Service};

/// Creates the front end of a port. Its health checks and its reflection cover both APIs.
pub(crate) fn front_end(service: Service, peers: Arc<dyn PeerStatus>) -> Arc<FrontEnd> {
    etcd::register_metrics(&service);
    let reflection = reflection::for_clients(lograft_proto::etcd::DESCRIPTOR_SET, etcd::SERVICES);
    let standard_services = client_port_services(service.clone(), etcd::SERVICES, reflection);
    FrontEnd::new(service, peers, standard_services)
}

/// Serves one request.
pub(super) fn route(session: &Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    if etcd::accepts(session, &request) { etcd::serve(session, request) } else { session.serve(request) }
}

/// The error as a response in the API and the protocol of `request`.
pub(super) fn error_response<B>(request: &Request<B>, error: &Error) -> Response<Body> {
    if is_etcd_path(request.uri().path()) {
        etcd::error_response(request, error)
    } else {
        lograft_api::error_response(request, error)
    }
}
