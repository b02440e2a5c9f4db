//! gRPC on the client port: package `lograft.v1`, health and reflection.
//!
//! `METHODS` has one row for every method. Requests may be compressed with gzip; the size limits apply after
//! decompression.
//!
//! A request with a deadline is answered shortly before that deadline, so that the client learns the outcome of a write
//! instead of timing out.

pub(crate) mod deadline;
mod health;
mod library_errors;
mod pipeline;
mod reflection;
pub(crate) mod transport;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, Response};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_actor::NodeHandle;
use lograft_node::limits::{KIB, Limits};
use lograft_proto::v1;
use lograft_service::{Error, Reason, quote};
use tonic::service::Routes;

use crate::call::Audience::{self, Observers, Public, Users};
use crate::call::{Admit, Call};
use crate::decode_guard::{self, Nesting};
use crate::session::{Served, Session};
use health::HealthService;
use transport::Incoming;

/// The size limit for health and reflection requests, which contain only a name or two.
const MAX_NAME_REQUEST_BYTES: usize = 16 * KIB;

/// A gRPC method with its admission policy, size limit and handler.
#[derive(Debug)]
struct Method {
    path: &'static str,
    /// The value of the `method` label in metrics.
    label: &'static str,
    kind: Kind,
    audience: Audience,
    limit: SizeLimit,
    /// Describes the nested messages of the request, so that their fields can be counted and limited before decoding.
    nesting: Option<&'static Nesting>,
    handler: fn(Incoming) -> BoxFuture<'static, Served>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Unary,
    ServerStream,
    Bidirectional,
}

/// The size limit of a method's request message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SizeLimit {
    /// The limit is `--max-request-bytes`.
    Request,
    /// The limit fits a request that contains only a key, a name and a few numbers.
    Key,
    /// The limit fits a request that contains only the two bounds of a range and a few numbers.
    Range,
    /// The limit is [`MAX_NAME_REQUEST_BYTES`], for requests that contain only a name or two.
    Name,
    /// The limit fits a batch of small requests.
    Pipeline,
}

macro_rules! methods {
    ($($package:literal $name:literal $(as $label:literal)?: $kind:ident, $audience:expr, $limit:ident, $nesting:expr
        => $serve:ident($($handler:expr)?);)*) => {
        &[$(Method {
            path: concat!("/", $package, ".", $name),
            label: [$($label,)? $name][0],
            kind: Kind::$kind,
            audience: $audience,
            limit: SizeLimit::$limit,
            nesting: $nesting,
            handler: |incoming| incoming.$serve($($handler)?).boxed(),
        },)*]
    };
}

/// Every gRPC method of the client port. A test checks this table against the protobuf descriptors.
static METHODS: &[Method] = methods! {
    "lograft.v1" "Kv/Get": Unary, Users, Request, None => unary(Call::get);
    "lograft.v1" "Kv/Set": Unary, Users, Request, None => unary(Call::set);
    "lograft.v1" "Kv/Txn": Unary, Users, Request, Some(&decode_guard::TXN) => unary(Call::txn);
    "lograft.v1" "Kv/List": Unary, Users, Request, None => unary(Call::list);
    "lograft.v1" "Kv/Delete": Unary, Users, Request, None => unary(Call::delete);
    "lograft.v1" "Kv/DeleteRange": Unary, Users, Request, None => unary(Call::delete_range);
    "lograft.v1" "Kv/Watch": ServerStream, Users, Request, None => server_stream(Call::watch);
    "lograft.v1" "Kv/Tree": Unary, Users, Request, None => unary(Call::tree);
    "lograft.v1" "Kv/Search": Unary, Users, Request, None => unary(Call::search);
    "lograft.v1" "Kv/Pipeline": Bidirectional, Users, Pipeline, Some(&decode_guard::TXN) => pipeline();
    "lograft.v1" "History/Changes": Unary, Users, Request, None => unary(Call::changes);
    "lograft.v1" "History/Diff": Unary, Users, Request, None => unary(Call::diff);
    "lograft.v1" "History/Undo": ServerStream, Users, Request, None => server_stream(Call::undo);
    "lograft.v1" "History/Status": Unary, Users, Name, None => unary(Call::history_status);
    "lograft.v1" "History/SetLimit": Unary, Users, Name, None => unary(Call::set_history_limit);
    "lograft.v1" "History/Compact": Unary, Users, Name, None => unary(Call::compact);
    "lograft.v1" "Lease/Grant": Unary, Users, Key, None => unary(Call::grant);
    "lograft.v1" "Lease/Revoke": Unary, Users, Key, None => unary(Call::revoke);
    "lograft.v1" "Lease/KeepAlive": Bidirectional, Users, Key, None => bidirectional(Call::keep_alive_stream);
    "lograft.v1" "Lease/TimeToLive": Unary, Users, Key, None => unary(Call::time_to_live);
    "lograft.v1" "Lease/List": Unary, Users, Key, None => unary(Call::leases);
    "lograft.v1" "Lease/Locks": Unary, Users, Range, None => unary(Call::locks);
    "lograft.v1" "Auth/WhoAmI": Unary, Users, Name, None => unary(Call::who_am_i);
    "lograft.v1" "Auth/Show": Unary, Users, Request, None => unary(show_auth);
    "lograft.v1" "Auth/Change": Unary, Users, Request, Some(&decode_guard::CHANGE_AUTH) => unary(Call::change_auth);
    "lograft.v1" "Cluster/Status": Unary, Observers, Name, None => unary(Call::status);
    "lograft.v1" "Cluster/Samples": Unary, Users, Name, None => unary(Call::samples);
    "lograft.v1" "Cluster/Health": Unary, Audience::Probes, Name, None => unary(cluster_health);
    "lograft.v1" "Cluster/MemberList": Unary, Users, Request, None => unary(Call::member_list);
    "lograft.v1" "Cluster/MemberChange": Unary, Users, Request, Some(&decode_guard::MEMBER_CHANGES)
        => unary(Call::member_change);
    "lograft.v1" "Cluster/TransferLeadership": Unary, Users, Request, None => unary(Call::transfer_leadership);
    "lograft.v1" "Cluster/Snapshot": Unary, Users, Request, None => unary(snapshot);
    "lograft.v1" "Cluster/Backup": ServerStream, Users, Request, None => server_stream(Call::backup_chunks);
    "grpc.health.v1" "Health/Check" as "health": Unary, Public, Name, None => standard();
    "grpc.health.v1" "Health/Watch" as "health": ServerStream, Public, Name, None => standard();
    "grpc.reflection.v1" "ServerReflection/ServerReflectionInfo" as "other": Bidirectional, Public, Name, None
        => reflection();
    "grpc.reflection.v1alpha" "ServerReflection/ServerReflectionInfo" as "other": Bidirectional, Public, Name, None
        => reflection();
};

async fn show_auth(call: Call, _: v1::ShowAuthRequest) -> Result<v1::ShowAuthResponse, Error> {
    call.show_auth().await
}

async fn cluster_health(call: Call, _: v1::HealthRequest) -> Result<v1::HealthResponse, Error> {
    call.health().await
}

async fn snapshot(call: Call, _: v1::SnapshotRequest) -> Result<v1::SnapshotResponse, Error> {
    call.snapshot().await
}

impl SizeLimit {
    pub(crate) const fn bytes(self, limits: &Limits) -> usize {
        match self {
            Self::Request => limits.max_request_bytes,
            Self::Key => limits.max_key_bytes + KIB,
            Self::Range => 2 * limits.max_key_bytes + KIB,
            Self::Name => MAX_NAME_REQUEST_BYTES,
            Self::Pipeline => lograft_proto::pipeline::MAX_REQUEST_BYTES,
        }
    }

    /// Rejects a request of `bytes` if it exceeds `limit`, which is [`Self::bytes`].
    fn check(self, bytes: usize, limit: usize) -> Result<(), Error> {
        if bytes <= limit {
            return Ok(());
        }
        let flag = if matches!(self, Self::Request) { " (--max-request-bytes)" } else { "" };
        let message = format!("request is {bytes} bytes, the limit is {limit}{flag}");
        Err(Error::rejected(Reason::RequestTooLarge, message))
    }
}

/// Whether the request has a gRPC content type. Browsers can send other types cross-site without a CORS preflight.
pub fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// The error as a gRPC response that has only headers.
pub fn error_response(error: &Error) -> Response<Body> {
    crate::error::status(error).into_http()
}

/// Health and reflection for the peer port.
pub fn peer_port_services(handle: NodeHandle) -> Routes {
    library_errors::with_reasons(
        reflection::for_peers().add_service(HealthService::for_peers(handle).into_server()),
    )
}

pub(crate) fn client_port_services(handle: NodeHandle) -> Routes {
    let health = HealthService::for_clients(handle).into_server();
    library_errors::with_reasons(reflection::for_clients().add_service(health)).prepare()
}

pub(crate) fn is_method(path: &str) -> bool {
    METHODS.iter().any(|method| method.path == path)
}

#[cfg(test)]
pub(crate) fn paths() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|method| method.path)
}

pub(crate) fn metric_labels() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|method| method.label)
}

pub(crate) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    let path = request.uri().path();
    if let Some(method) = METHODS.iter().find(|method| method.path == path && session.serves(method.audience))
    {
        return (method.handler)(Incoming { session, method, request });
    }
    let port = if session.is_observer { "this port (metrics listener)" } else { "this port" };
    let error = Error::new(Reason::UnknownMethod, format!("no method {} on {port}", quote(path)));
    let admit = Admit { label: "other", audience: Public, is_stream: false, extra_bytes: 0 };
    session.exchange(admit, None, request, error_response, |_, _, _| std::future::ready(Err(error))).boxed()
}

#[cfg(test)]
mod tests {
    use protox::prost_reflect::{DescriptorPool, Kind as FieldKind, MessageDescriptor};

    use super::*;

    fn has_lists(message: &MessageDescriptor, depth: usize) -> bool {
        message.fields().any(|field| match field.kind() {
            _ if field.is_list() => true,
            FieldKind::Message(inner) => depth > 0 && has_lists(&inner, depth - 1),
            _ => false,
        })
    }

    #[test]
    fn every_method_in_the_descriptors_has_a_row_that_matches_it() {
        let mut pool = DescriptorPool::new();
        reflection::DESCRIPTOR_SETS.iter().for_each(|set| pool.decode_file_descriptor_set(*set).unwrap());
        let services = pool.services().filter(|service| service.full_name() != "lograft.v1.Raft");
        let described: Vec<_> = services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
        for method in &described {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let row =
                METHODS.iter().find(|row| row.path == path).unwrap_or_else(|| panic!("{path} has no row"));
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => Kind::Unary,
                (false, true) => Kind::ServerStream,
                (true, _) => Kind::Bidirectional,
            };
            assert_eq!(row.kind, kind, "{path}");
            assert_eq!(row.nesting.is_some(), has_lists(&method.input(), 8), "the decode guard of {path}");
        }
        assert_eq!(METHODS.len(), described.len());
        assert!(pool.get_message_by_name("google.rpc.ErrorInfo").is_some());
    }
}
