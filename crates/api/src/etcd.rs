//! etcd's v3 API on the client port: gRPC, and the JSON gateway under `/v3/`.
//!
//! This module only translates. It has no state, and permissions, limits, auditing and memory reservations are those of
//! [`lograft_service`]. Both transports reach the handlers through the method table.
//!
//! Names, field numbers and error texts follow etcd 3.5. `docs/reference/etcd-compatibility.md` lists the differences.

pub mod access;
pub(crate) mod auth;
pub(crate) mod election;
pub(crate) mod error;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzzing;
pub(crate) mod gateway;
pub(crate) mod kv;
pub(crate) mod large;
pub(crate) mod lease;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod metrics;
pub mod snapshot;
pub(crate) mod watch;

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use lograft_kv::{KeyRange, VersionedValue};
use lograft_node::Header;
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use lograft_service::{Error, Reason, quote};

use error::Failure;

/// The messages of a response stream.
type Responses<T> = BoxStream<'static, Result<T, Failure>>;

/// Whether a path belongs to etcd's API, even if its method is not served.
pub(crate) fn is_etcd(path: &str) -> bool {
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

fn key_value(key: Bytes, stored: &VersionedValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key,
        create_revision: stored.create_revision.get().cast_signed(),
        mod_revision: stored.mod_revision.get().cast_signed(),
        version: stored.version.cast_signed(),
        value: stored.value.clone(),
        lease: stored.lease.get().cast_signed(),
    }
}

/// Converts a key and a range end. An empty end means only the key, and a zero byte means no end.
pub fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::only(&key),
        [0] => KeyRange { start: key, end: None },
        _ => KeyRange { start: key, end: Some(range_end) },
    }
}
