//! etcd's v3 API on the client port: gRPC, and the JSON gateway under `/v3/`.
//!
//! This crate only translates. It has no state, and permissions, limits, auditing and memory reservations are those of
//! [`lograft_service`]. Both transports reach the handlers through the method table.
//!
//! Names, field numbers and error texts follow etcd 3.5. `docs/reference/etcd-compatibility.md` lists the differences.

#![forbid(unsafe_code)]

mod auth;
mod election;
mod error;
mod events;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzzing;
pub mod gateway;
mod grpc;
mod kv;
mod large;
mod lease;
mod maintenance;
mod members;
mod methods;
mod metrics;
mod output;
pub mod peer_port;
#[cfg(test)]
mod tests;
mod watch;

use axum::body::Body;
use axum::http::{HeaderMap, Request, Response};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use lograft_api::call::Admit;
use lograft_api::grpc::{ServiceHealth, deadline, is_grpc};
use lograft_api::method::Kind;
use lograft_api::{Served, Session};
use lograft_etcd_files::keys::{key_range, key_value};
use lograft_node::Header;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::{Error, Reason, Service, quote};

use error::Failure;
use methods::{METHODS, Method};

/// The gRPC services, for health checks and reflection.
pub const SERVICES: &[ServiceHealth] = &[
    ServiceHealth { name: "etcdserverpb.KV", needs_quorum: true },
    ServiceHealth { name: "etcdserverpb.Watch", needs_quorum: true },
    ServiceHealth { name: "etcdserverpb.Lease", needs_quorum: true },
    ServiceHealth { name: "etcdserverpb.Auth", needs_quorum: true },
    ServiceHealth { name: "etcdserverpb.Cluster", needs_quorum: false },
    ServiceHealth { name: "etcdserverpb.Maintenance", needs_quorum: false },
    ServiceHealth { name: "v3lockpb.Lock", needs_quorum: true },
    ServiceHealth { name: "v3electionpb.Election", needs_quorum: true },
];

/// The messages of a response stream.
type Responses<T> = BoxStream<'static, Result<T, Failure>>;

/// Registers etcd's metrics, if the node exports them.
pub fn register_metrics(service: &Service) {
    if let Some(metrics) = service.handle().metrics().etcd() {
        metrics::register(metrics);
    }
}

/// Whether a request is for [`serve`]. The metrics listener has nothing of etcd's API.
pub fn accepts<B>(session: &Session, request: &Request<B>) -> bool {
    is_etcd_path(request.uri().path()) && !session.is_observer
}

/// Serves a request that this API [`accepts`].
pub fn serve(session: &Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    if is_grpc(&request) {
        grpc::serve(session.clone(), request)
    } else {
        gateway::serve(session.clone(), request)
    }
}

/// The error as a response in the protocol of `request`.
pub fn error_response<B>(request: &Request<B>, error: &Error) -> Response<Body> {
    if is_grpc(request) {
        grpc::rejection(request.uri().path(), error)
    } else {
        gateway::error_response(error)
    }
}

/// Every value of the label `method` that etcd's API adds to the request metrics.
pub fn metric_labels() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|method| method.label)
}

/// Describes a request for `method`, or for an unknown method, with etcd's conventions for tokens and deadlines.
fn admit(method: Option<&Method>, headers: &HeaderMap) -> Admit {
    let mut admit = lograft_api::method::admit(method, headers);
    admit.requires_leader = requires_leader(headers);
    admit.authorization = auth::authorization;
    // etcd works until the client's deadline, so that the client reports its own timeout. A waiting call ends earlier,
    // to leave its queue before the client gives up.
    if method.is_none_or(|method| method.kind != Kind::Waiting) {
        admit.timeout = deadline::client_timeout(headers);
    }
    admit
}

/// Whether a path belongs to etcd's API, even if its method is not served.
pub fn is_etcd_path(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."].iter().any(|package| path.starts_with(package))
        || gateway_path(path).is_some()
}

/// Returns a path of the gateway without its version prefix; `None` for any other path.
fn gateway_path(path: &str) -> Option<&str> {
    ["/v3", "/v3beta"]
        .iter()
        .find_map(|prefix| path.strip_prefix(prefix).filter(|rest| rest.starts_with('/')))
}

/// Returns the error for a method that is not served.
fn not_offered(path: &str) -> Error {
    Error::new(Reason::UnknownMethod, format!("Lograft does not offer {} of etcd's API", quote(path)))
}

/// Whether a request has the metadata `hasleader`, directly or in the gateway's form.
fn requires_leader(headers: &HeaderMap) -> bool {
    ["hasleader", "grpc-metadata-hasleader"]
        .iter()
        .any(|name| headers.get(*name).is_some_and(|value| value == "true"))
}

fn header(header: Header) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: header.cluster.get(),
        member_id: header.node.get(),
        revision: header.revision.get().cast_signed(),
        raft_term: header.term.get(),
    })
}
