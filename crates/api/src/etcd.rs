//! etcd's v3 API on the client port: gRPC, and the JSON gateway under `/v3/`.
//!
//! This module only translates. It has no state, and permissions, limits, auditing and memory reservations are those of
//! [`lograft_service`]. Both transports share [`METHODS`], whose handlers take and return encoded protobuf messages.
//!
//! Names, field numbers and error texts follow etcd 3.5. `docs/reference/etcd-compatibility.md` lists the differences.

mod auth;
mod cluster;
mod election;
mod error;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fuzzing;
mod gateway;
mod grpc;
mod kv;
mod lease;
mod output;
#[cfg(test)]
mod tests;
mod watch;

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Request, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use lograft_kv::{KeyRange, VersionedValue};
use lograft_node::Header;
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use lograft_service::{Error, Reason};
use prost::Message;

use crate::call::Audience::{self, Public, Users};
use crate::call::{Admit, Call};
use crate::decode_guard::{self, Nesting};
use crate::error::shorten;
use crate::grpc::transport::Messages;
use crate::grpc::{SizeLimit, deadline};
use crate::session::{Served, Session};
pub(crate) use auth::authorization;
use error::Failure;
use output::Output;

/// A method of etcd's API, with its admission policy, size limit and handler.
struct Method {
    /// The gRPC path.
    path: &'static str,
    /// The paths of the JSON gateway, without their `/v3` prefix.
    gateway: &'static [&'static str],
    /// The value of the `method` label in metrics.
    label: &'static str,
    kind: Kind,
    audience: Audience,
    limit: SizeLimit,
    /// Describes the nested messages of the request, so that their fields can be counted and limited before decoding.
    nesting: Option<&'static Nesting>,
    handler: fn(Call, Input) -> BoxFuture<'static, Result<Output, Failure>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Unary,
    /// A unary call that waits for as long as it takes, and therefore counts as a stream.
    Waiting,
    ServerStream,
    Bidirectional,
}

/// The request messages of a call, still encoded.
struct Input {
    messages: Messages<Bytes>,
    nesting: Option<&'static Nesting>,
}

/// The messages of a response stream.
type Responses<T> = BoxStream<'static, Result<T, Failure>>;

macro_rules! methods {
    ($($package:literal $name:literal $gateway:tt: $kind:ident, $audience:expr, $limit:ident, $nesting:expr
        => $serve:ident($handler:path);)*) => {
        &[$(Method {
            path: concat!("/", $package, ".", $name),
            gateway: &$gateway,
            label: concat!("etcd.", $name),
            kind: Kind::$kind,
            audience: $audience,
            limit: SizeLimit::$limit,
            nesting: $nesting,
            handler: |call, input| input.$serve(call, $handler).boxed(),
        },)*]
    };
}

/// Every method of etcd's API that is served. A test checks this table against the protobuf descriptors.
static METHODS: &[Method] = methods! {
    "etcdserverpb" "KV/Range" ["/kv/range"]: Unary, Users, Request, None => output(kv::range);
    "etcdserverpb" "KV/Txn" ["/kv/txn"]: Unary, Users, Request, Some(&decode_guard::ETCD_TXN) => output(kv::txn);
    "etcdserverpb" "KV/Put" ["/kv/put"]: Unary, Users, Request, None => unary(kv::put);
    "etcdserverpb" "KV/DeleteRange" ["/kv/deleterange"]: Unary, Users, Request, None => unary(kv::delete_range);
    "etcdserverpb" "KV/Compact" ["/kv/compaction"]: Unary, Users, Name, None => unary(kv::compact);
    "etcdserverpb" "KV/RangeStream" []: ServerStream, Users, Request, None => server_stream(kv::range_stream);
    "etcdserverpb" "Watch/Watch" ["/watch"]: Bidirectional, Users, Range, None => bidirectional(watch::watch);
    "etcdserverpb" "Lease/LeaseGrant" ["/lease/grant"]: Unary, Users, Name, None => unary(lease::grant);
    "etcdserverpb" "Lease/LeaseRevoke" ["/lease/revoke", "/kv/lease/revoke"]: Unary, Users, Name, None
        => unary(lease::revoke);
    "etcdserverpb" "Lease/LeaseKeepAlive" ["/lease/keepalive"]: Bidirectional, Users, Key, None
        => bidirectional(lease::keep_alive);
    "etcdserverpb" "Lease/LeaseTimeToLive" ["/lease/timetolive", "/kv/lease/timetolive"]: Unary, Users, Name, None
        => unary(lease::time_to_live);
    "etcdserverpb" "Lease/LeaseLeases" ["/lease/leases", "/kv/lease/leases"]: Unary, Users, Name, None
        => unary(lease::leases);
    "etcdserverpb" "Cluster/MemberList" ["/cluster/member/list"]: Unary, Users, Name, None
        => unary(cluster::member_list);
    "etcdserverpb" "Maintenance/Status" ["/maintenance/status"]: Unary, Users, Name, None => unary(cluster::status);
    "etcdserverpb" "Maintenance/Alarm" ["/maintenance/alarm"]: Unary, Users, Name, None => unary(cluster::alarm);
    "etcdserverpb" "Maintenance/Defragment" ["/maintenance/defragment"]: Unary, Users, Name, None
        => unary(cluster::defragment);
    "etcdserverpb" "Maintenance/Hash" ["/maintenance/hash"]: Unary, Users, Name, None => unary(cluster::hash);
    "etcdserverpb" "Maintenance/HashKV" ["/maintenance/hashkv"]: Unary, Users, Name, None => unary(cluster::hash_kv);
    "etcdserverpb" "Maintenance/MoveLeader" ["/maintenance/transfer-leadership"]: Unary, Users, Name, None
        => unary(cluster::move_leader);
    "etcdserverpb" "Auth/Authenticate" ["/auth/authenticate"]: Unary, Public, Name, None => unary(auth::authenticate);
    "etcdserverpb" "Auth/AuthStatus" ["/auth/status"]: Unary, Public, Name, None => unary(auth::status);
    "v3lockpb" "Lock/Lock" ["/lock/lock"]: Waiting, Users, Range, None => unary(election::lock);
    "v3lockpb" "Lock/Unlock" ["/lock/unlock"]: Unary, Users, Range, None => unary(election::unlock);
    "v3electionpb" "Election/Campaign" ["/election/campaign"]: Waiting, Users, Request, None
        => unary(election::campaign);
    "v3electionpb" "Election/Proclaim" ["/election/proclaim"]: Unary, Users, Request, None => unary(election::proclaim);
    "v3electionpb" "Election/Leader" ["/election/leader"]: Unary, Users, Range, None => unary(election::leader);
    "v3electionpb" "Election/Observe" ["/election/observe"]: ServerStream, Users, Range, None
        => server_stream(election::observe);
    "v3electionpb" "Election/Resign" ["/election/resign"]: Unary, Users, Range, None => unary(election::resign);
};

/// The gRPC services of [`METHODS`], for reflection.
pub(crate) const SERVICES: [&str; 8] = [
    "etcdserverpb.Auth",
    "etcdserverpb.Cluster",
    "etcdserverpb.KV",
    "etcdserverpb.Lease",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Watch",
    "v3electionpb.Election",
    "v3lockpb.Lock",
];

/// Whether a path belongs to etcd's API, even if its method is not served.
pub(crate) fn is_etcd(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."].iter().any(|package| path.starts_with(package))
        || gateway::strip_prefix(path).is_some()
}

pub(crate) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    if crate::grpc::is_grpc(&request) {
        grpc::serve(session, request)
    } else {
        gateway::serve(session, request)
    }
}

pub(crate) fn error_response<B>(request: &Request<B>, error: &Error) -> Response<Body> {
    let is_leaderless = error.reason == Reason::Bootstrapping && requires_leader(request.headers());
    let error = if is_leaderless { &Error::leader_required() } else { error };
    if crate::grpc::is_grpc(request) {
        grpc::rejection(request.uri().path(), error)
    } else {
        gateway::error_response(error)
    }
}

/// Returns the gRPC path of each method, with its paths in the gateway.
#[cfg(test)]
pub(crate) fn paths() -> impl Iterator<Item = (&'static str, &'static [&'static str])> {
    METHODS.iter().map(|method| (method.path, method.gateway))
}

pub(crate) fn metric_labels() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|method| method.label)
}

impl Method {
    fn admit(&self) -> Admit {
        Admit {
            label: self.label,
            audience: self.audience,
            is_stream: self.kind != Kind::Unary,
            extra_bytes: 0,
        }
    }

    /// Returns how long the node may work on a request. As in etcd, that is until the client's deadline, so that the
    /// client reports its own timeout. A waiting call ends earlier, to leave its queue before the client gives up.
    fn timeout(&self, headers: &HeaderMap) -> Option<Duration> {
        if self.kind == Kind::Waiting {
            deadline::timeout(headers)
        } else {
            deadline::client_timeout(headers)
        }
    }

    /// Runs the handler on the messages of a request.
    fn call(&self, call: Call, messages: Messages<Bytes>) -> BoxFuture<'static, Result<Output, Failure>> {
        (self.handler)(call, Input { messages, nesting: self.nesting })
    }
}

/// Whether a request has the metadata `hasleader`, directly or in the gateway's form.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    ["hasleader", "grpc-metadata-hasleader"]
        .iter()
        .any(|name| headers.get(*name).is_some_and(|value| value == "true"))
}

impl Input {
    async fn only<Req: Message + Default>(mut self) -> Result<Req, Error> {
        let message = self.messages.try_next().await?;
        decode(self.nesting, message.ok_or_else(|| Error::invalid("the request has no message"))?)
    }

    async fn unary<Req: Message + Default, Resp: Message, F: Future<Output = Result<Resp, Failure>>>(
        self,
        call: Call,
        handler: fn(Call, Req) -> F,
    ) -> Result<Output, Failure> {
        Ok(Output::message(&handler(call, self.only().await?).await?))
    }

    /// Like [`Self::unary`], for a handler whose response may be too large to encode at once.
    async fn output<Req: Message + Default, F: Future<Output = Result<Output, Failure>>>(
        self,
        call: Call,
        handler: fn(Call, Req) -> F,
    ) -> Result<Output, Failure> {
        handler(call, self.only().await?).await
    }

    async fn server_stream<Req, Resp, F>(
        self,
        call: Call,
        handler: fn(Call, Req) -> F,
    ) -> Result<Output, Failure>
    where
        Req: Message + Default,
        Resp: Message + 'static,
        F: Future<Output = Result<Responses<Resp>, Failure>>,
    {
        Ok(Output::stream(handler(call, self.only().await?).await?))
    }

    async fn bidirectional<Req: Message + Default + 'static, F: Future<Output = Result<Output, Failure>>>(
        self,
        call: Call,
        handler: fn(Call, Messages<Req>) -> F,
    ) -> Result<Output, Failure> {
        let Self { messages, nesting } = self;
        handler(call, messages.map(move |message| decode(nesting, message?)).boxed()).await
    }
}

fn decode<Req: Message + Default>(nesting: Option<&'static Nesting>, message: Bytes) -> Result<Req, Error> {
    nesting.map_or(Ok(()), |nesting| nesting.check(&message))?;
    Req::decode(message).map_err(|error| {
        Error::invalid(format!("the request cannot be read: {}", shorten(&error.to_string())))
    })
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
fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::only(&key),
        [0] => KeyRange { start: key, end: None },
        _ => KeyRange { start: key, end: Some(range_end) },
    }
}
