//! etcd's v3 API on the client port: gRPC, and the JSON gateway under `/v3/`.
//!
//! This module only translates. It has no state, and permissions, limits, auditing and memory reservations are those of
//! [`lograft_service`]. Both transports reach the handlers through the method table.
//!
//! Names, field numbers and error texts follow etcd 3.5. `docs/reference/etcd-compatibility.md` lists the differences.

pub(crate) mod auth;
pub(crate) mod election;
pub(crate) mod error;
mod events;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzzing;
pub(crate) mod gateway;
pub(crate) mod kv;
pub(crate) mod large;
pub(crate) mod lease;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod metrics;
pub mod peer_port;
pub(crate) mod watch;

use axum::http::HeaderMap;
use futures_util::stream::BoxStream;
use lograft_etcd_files::keys::{key_range, key_value};
use lograft_node::Header;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::{Error, Reason, quote};

use error::Failure;

/// The messages of a response stream.
type Responses<T> = BoxStream<'static, Result<T, Failure>>;

/// Whether a path belongs to etcd's API, even if its method is not served.
pub(crate) fn is_etcd_path(path: &str) -> bool {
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
pub(crate) fn not_offered(path: &str) -> Error {
    Error::new(Reason::UnknownMethod, format!("Lograft does not offer {} of etcd's API", quote(path)))
}

/// Whether a request has the metadata `hasleader`, directly or in the gateway's form.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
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

/// The version that etcd reports for a cluster whose members run `server_version`.
pub(crate) fn cluster_version(server_version: &str) -> String {
    format!("{}.0", server_version.rsplit_once('.').map_or("", |(release, _)| release))
}
