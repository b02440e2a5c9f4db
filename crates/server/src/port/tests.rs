//! The client port over real connections, with a scripted node.

use std::time::Duration;

use axum::http;
use lograft_actor::RequestOptions;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_kv::{AccessChange, Command, KeyPermission, Role, UserRef};
use lograft_node::config::limits::{Limits, MAX_LIST_BYTES, MIB};
use lograft_node::{ClientRequest, Consistency, RequestError};
use lograft_service::{Reason, ServiceConfig};
use lograft_types::{LogIndex, MemberChange, NodeId, token};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_stream::StreamExt;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_types::StatusExt;

use crate::port::testing::Port;
use lograft_actor::testing::{CLUSTER, NODE, node, snapshot_file};
use lograft_proto::v1;
use lograft_proto::v1::cluster_client::ClusterClient;
use lograft_proto::v1::kv_client::KvClient;
use lograft_proto::v1::lease_client::LeaseClient;
use lograft_proto::v1::member_change::Change;
use lograft_proto::{FOUND_MOD_REVISION, OUTCOME};

mod admission;
mod endings;
mod library_errors;
mod members;
mod pipeline;
mod ports;
mod wire;

async fn port() -> (Port, KvClient<Channel>) {
    let port = Port::open(Limits::default()).await;
    let client = KvClient::new(port.channel().await);
    (port, client)
}

fn set(key: impl Into<String>, value: impl Into<String>) -> v1::SetRequest {
    v1::SetRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn get(key: impl Into<String>) -> v1::GetRequest {
    v1::GetRequest { key: key.into(), ..Default::default() }
}

fn delete(key: impl Into<String>) -> v1::DeleteRequest {
    v1::DeleteRequest { key: key.into(), ..Default::default() }
}

#[track_caller]
pub(super) fn reason(status: &Status) -> Reason {
    let info = status.get_details_error_info().unwrap_or_else(|| panic!("no reason: {status:?}"));
    Reason::from_name(&info.reason).expect("a known reason")
}

/// How many writes have reached the node.
pub(super) fn writes(port: &Port) -> usize {
    port.script.seen().iter().filter(|(request, _)| matches!(request, ClientRequest::Write(_))).count()
}

async fn change_auth(port: &Port, change: AccessChange) {
    let mut command = Command::Access(change);
    if port.handle.feed().auth_state().is_some() {
        command = Command::Authenticated(UserRef::User("root".to_owned()), Box::new(command));
    }
    port.handle.request(ClientRequest::Write(command), RequestOptions::default()).await.unwrap();
}

/// Enables auth, and returns the token of the user `root`, who has all permissions.
async fn enable_auth(port: &Port) -> String {
    let root = || "root".to_owned();
    let secret = token::new();
    let keys = vec![KeyPermission::for_prefix("", true, true)];
    let sha256 = token::digest(&secret).unwrap();
    for change in [
        AccessChange::SetRole { name: root(), role: Role { operator: true, keys, ..Default::default() } },
        AccessChange::SetUser { name: root(), roles: [root()].into() },
        AccessChange::AddToken { user: root(), sha256, created_s: 0, expires_s: 0 },
        AccessChange::Enable,
    ] {
        change_auth(port, change).await;
    }
    secret
}

async fn revoke_token(port: &Port, secret: &str) {
    let sha256 = token::digest(secret).unwrap();
    change_auth(port, AccessChange::RemoveToken { user: "root".to_owned(), sha256 }).await;
}

#[track_caller]
fn assert_invalid(status: &Status, message: &str) {
    assert_eq!((status.code(), status.message()), (Code::InvalidArgument, message));
    assert_eq!(status.metadata().get(OUTCOME).unwrap(), "not-applied");
}

#[tokio::test]
async fn a_key_is_set_read_listed_and_deleted() {
    let (port, mut kv) = port().await;
    let answer = kv.set(set("greeting", "hello")).await.unwrap().into_inner();
    let header = answer.header.unwrap();
    assert_eq!(
        (header.cluster_id, header.node_id, header.term, header.revision),
        (CLUSTER.get(), NODE.get(), 3, 2)
    );
    assert_eq!(answer.prev_kv, None, "prev_kv without a request for it");

    let again = v1::SetRequest { prev_kv: true, ..set("greeting", "hi") };
    let before = kv.set(again).await.unwrap().into_inner().prev_kv.unwrap();
    assert_eq!((before.key.as_str(), before.value.as_str(), before.mod_revision), ("greeting", "hello", 2));

    let kv_now = kv.get(get("greeting")).await.unwrap().into_inner().kv.unwrap();
    assert_eq!((kv_now.create_revision, kv_now.mod_revision, kv_now.version), (2, 3, 2));
    assert_eq!(kv.get(get("nothing")).await.unwrap().into_inner().kv, None);

    let page = kv.list(v1::ListRequest::default()).await.unwrap().into_inner();
    assert_eq!((page.kvs, page.more), (vec![kv_now.clone()], false));

    let gone = v1::DeleteRequest { prev_kv: true, ..delete("greeting") };
    let gone = kv.delete(gone).await.unwrap().into_inner();
    assert_eq!((gone.deleted, gone.prev_kv), (1, Some(kv_now)));
    assert_eq!(kv.delete(delete("greeting")).await.unwrap().into_inner().deleted, 0);

    let status = ClusterClient::new(port.channel().await)
        .status(v1::StatusRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (status.name.as_str(), status.version.as_str(), status.role.as_str()),
        ("n1", "1.2.3", "leader")
    );
    assert_eq!(status.state_hash, "0000000000000000000000000000beef");
}

#[tokio::test]
async fn a_snapshot_is_written_and_streamed_as_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot_file(dir.path(), 30, 20_000);
    let (handle, script) = node(Limits::default());
    script.has_file(&file);
    let files = SnapshotFiles::new(dir.path(), CLUSTER);
    let port =
        Port::open_service(ServiceConfig { files, ..lograft_api::testing::config(handle) }, script).await;
    let mut cluster = ClusterClient::new(port.channel().await);
    let snapshot = cluster.snapshot(v1::SnapshotRequest {}).await.unwrap().into_inner();
    assert_eq!((snapshot.index, snapshot.keys, snapshot.size_bytes), (31, 30, file.size_bytes()));
    let mut chunks = cluster.backup(v1::BackupRequest::default()).await.unwrap().into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        assert_eq!((chunk.offset, chunk.size_bytes), (bytes.len() as u64, file.size_bytes()));
        assert_eq!(chunk.header.unwrap().cluster_id, CLUSTER.get());
        bytes.extend_from_slice(&chunk.data);
    }
    assert_eq!(bytes, std::fs::read(file.path()).unwrap());

    // A client whose deadline passes gets an error that the snapshot is still being written.
    port.script.hold();
    let mut request = Request::new(v1::SnapshotRequest {});
    request.set_timeout(Duration::from_millis(200));
    let late = cluster.snapshot(request).await.unwrap_err();
    assert_eq!(late.code(), Code::Unavailable);
    assert!(late.message().contains("the node keeps writing it"), "{late}");
}

#[tokio::test]
async fn keys_outside_the_limits_are_invalid_and_exactly_the_limit_works() {
    let (_port, mut kv) = port().await;
    let empty = String::new();
    let longest = "k".repeat(4096);
    let too_long = "k".repeat(4097);
    for (key, message) in [
        (&empty, "key is 0 bytes, the minimum is 1"),
        (&too_long, "key is 4097 bytes, the limit is 4096 (--max-key-bytes)"),
    ] {
        assert_invalid(&kv.get(get(key)).await.unwrap_err(), message);
        assert_invalid(&kv.set(set(key, "v")).await.unwrap_err(), message);
        assert_invalid(&kv.delete(delete(key)).await.unwrap_err(), message);
    }
    kv.set(set(&longest, "v")).await.unwrap();
    kv.get(get(&longest)).await.unwrap();
    kv.delete(delete(&longest)).await.unwrap();
}

#[tokio::test]
async fn values_over_the_limit_are_invalid_and_exactly_the_limit_works() {
    let (_port, mut kv) = port().await;
    let limit = Limits::default().max_value_bytes;
    kv.set(set("k", "v".repeat(limit))).await.unwrap();
    let stored = kv.get(get("k")).await.unwrap().into_inner().kv.unwrap();
    assert_eq!(stored.value.len(), limit);
    let message = "value is 1572865 bytes, the limit is 1572864 (--max-value-bytes)";
    assert_invalid(&kv.set(set("k", "v".repeat(limit + 1))).await.unwrap_err(), message);
    // The limit is in bytes, not characters.
    let message = "value is 1572866 bytes, the limit is 1572864 (--max-value-bytes)";
    assert_invalid(&kv.set(set("k", "ä".repeat(limit / 2 + 1))).await.unwrap_err(), message);
}

/// A Set with exactly this size on the wire.
fn set_of_wire_size(bytes: usize) -> v1::SetRequest {
    let mut request = set("k", "v".repeat(bytes));
    while request.encoded_len() > bytes {
        request.value.pop();
    }
    assert_eq!(request.encoded_len(), bytes);
    request
}

#[tokio::test]
async fn requests_over_the_limit_are_invalid_and_exactly_the_limit_is_read() {
    let limits = Limits { max_value_bytes: 2 * MIB, ..Limits::default() };
    let port = Port::open(limits).await;
    let mut kv = KvClient::new(port.channel().await);
    kv.set(set_of_wire_size(limits.max_request_bytes)).await.unwrap();
    for bytes in [limits.max_request_bytes + 1, 3 * MIB, 5 * MIB, 24 * MIB] {
        let refused = kv.set(set_of_wire_size(bytes)).await.unwrap_err();
        let message = format!("request is {bytes} bytes, the limit is 2097152 (--max-request-bytes)");
        assert_invalid(&refused, &message);
    }
    assert_eq!(port.script.seen().len(), 1, "a refused request reached the node");
    kv.set(set("k", "v")).await.expect("the connection still works");
}

#[tokio::test]
async fn list_limits_are_checked_and_zero_is_the_servers_own_bound() {
    let (port, mut kv) = port().await;
    let list = |limit| v1::ListRequest { limit, ..Default::default() };
    let message = "the requested limit is 1001 keys, the maximum is 1000";
    assert_invalid(&kv.list(list(1001)).await.unwrap_err(), message);
    kv.list(list(1000)).await.unwrap();
    kv.list(list(0)).await.unwrap();
    for (request, _) in port.script.seen() {
        let ClientRequest::List { selection: list, .. } = request else { panic!("{request:?}") };
        assert_eq!((list.limit, list.max_bytes), (1000, MAX_LIST_BYTES));
    }
    let long = "p".repeat(4097);
    let prefix = v1::ListRequest { prefix: long.clone(), ..Default::default() };
    let message = "prefix is 4097 bytes, the limit is 4096 (--max-key-bytes)";
    assert_invalid(&kv.list(prefix).await.unwrap_err(), message);
    let start_after = v1::ListRequest { start_after: long, ..Default::default() };
    let message = "start_after is 4097 bytes, the limit is 4096 (--max-key-bytes)";
    assert_invalid(&kv.list(start_after).await.unwrap_err(), message);
}

/// A scan over many keys must run on a view of the store, so that it does not block the actor.
#[tokio::test]
async fn a_search_runs_on_a_view_of_the_store_outside_the_actor() {
    let (port, mut kv) = port().await;
    kv.set(set("k", "v")).await.unwrap();
    let count = v1::ListRequest { count_only: true, ..Default::default() };
    assert_eq!(kv.list(count).await.unwrap().into_inner().count, Some(1));
    let seen = port.script.seen();
    assert!(matches!(seen.last(), Some((ClientRequest::View { .. }, _))), "{seen:?}");
}

/// A SetRequest with bytes for strings, as a client in another language may send it.
#[derive(Clone, PartialEq, prost::Message)]
struct RawSet {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

async fn raw_set(channel: Channel, raw: RawSet) -> Result<v1::SetResponse, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = http::uri::PathAndQuery::from_static("/lograft.v1.Kv/Set");
    let codec = tonic_prost::ProstCodec::<RawSet, v1::SetResponse>::default();
    grpc.unary(Request::new(raw), path, codec).await.map(tonic::Response::into_inner)
}

#[tokio::test]
async fn bytes_that_are_not_utf8_are_invalid() {
    let (port, _) = port().await;
    let good = RawSet { key: b"k".to_vec(), value: "ä€𝄞\0".as_bytes().to_vec() };
    raw_set(port.channel().await, good.clone()).await.unwrap();
    for (field, raw) in [
        ("key", RawSet { key: vec![0xff], ..good.clone() }),
        ("value", RawSet { value: vec![b'a', 0xc3], ..good }),
    ] {
        let refused = raw_set(port.channel().await, raw).await.unwrap_err();
        let message = format!(
            "the request cannot be read: failed to decode Protobuf message: SetRequest.{field}: \
             invalid string value: data is not UTF-8 encoded"
        );
        assert_invalid(&refused, &message);
    }
}

#[tokio::test]
async fn over_http2_only_non_grpc_responses_have_a_date_header() {
    let (port, mut kv) = port().await;
    assert!(!kv.set(set("k", "v")).await.unwrap().metadata().contains_key("date"));
    let mut channel = port.channel().await;
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let response = channel.call(http::Request::get("/livez").body(tonic::body::Body::empty()).unwrap()).await;
    assert!(httpdate::parse_http_date(response.unwrap().headers()["date"].to_str().unwrap()).is_ok());
}

#[tokio::test]
async fn each_error_of_the_node_has_its_code_and_outcome() {
    let (port, mut kv) = port().await;
    let node = NodeId::new(7);
    let refused = Code::Unavailable;
    let exhausted = Code::ResourceExhausted;
    for (error, code, outcome) in [
        (RequestError::Overloaded { what: "max-pending-requests", limit: 9 }, exhausted, Some("not-applied")),
        (RequestError::DiskFull { node: "n2".to_owned() }, exhausted, Some("not-applied")),
        (RequestError::NoLeader { waited_ms: 5000 }, refused, Some("not-applied")),
        (RequestError::NotLeader { node, leader: None }, refused, Some("not-applied")),
        (RequestError::Replaced, refused, Some("not-applied")),
        (RequestError::Refused("why".to_owned()), refused, Some("not-applied")),
        (RequestError::ShuttingDown, refused, Some("not-applied")),
        (RequestError::ReadTimedOut { waited_ms: 5000 }, refused, None),
        (RequestError::ReadBehind { waited_ms: 5000, applied: LogIndex::new(9) }, refused, None),
        (RequestError::UnknownOutcome { reason: "it is over".to_owned() }, refused, Some("unknown")),
    ] {
        port.script.fail_with(error.clone());
        let status = kv.set(set("k", "v")).await.unwrap_err();
        assert_eq!((status.code(), status.message()), (code, error.to_string().as_str()));
        let reported = status.metadata().get(OUTCOME).map(|reported| reported.to_str().unwrap());
        assert_eq!(reported, outcome, "{error}");
    }
}

#[tokio::test]
async fn a_write_whose_outcome_is_unknown_is_never_reported_as_failed() {
    let (port, mut kv) = port().await;
    port.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    let status = kv.set(set("k", "v")).await.unwrap_err();
    assert!(status.message().starts_with("outcome unknown: the leader was lost"), "{status:?}");
    assert!(!status.message().contains("not applied"), "{status:?}");
    assert_eq!(status.metadata().get(OUTCOME).unwrap(), "unknown");
}

#[tokio::test]
async fn a_failed_condition_returns_the_revision_found() {
    let (_port, mut kv) = port().await;
    kv.set(set("k", "v")).await.unwrap();
    let prefix = "not applied: the condition does not hold: if_mod_revision is";
    for (key, asked, found, expected_text) in [
        ("k", 0, "2", "0 (no such key), but the key's mod_revision is 2"),
        ("k", 7, "2", "7, but the key's mod_revision is 2"),
        ("none", 7, "0", "7, but there is no such key (0)"),
    ] {
        let conditional = v1::SetRequest { if_mod_revision: Some(asked), ..set(key, "w") };
        let on_set = kv.set(conditional).await.unwrap_err();
        let conditional = v1::DeleteRequest { if_mod_revision: Some(asked), ..delete(key) };
        let on_delete = kv.delete(conditional).await.unwrap_err();
        for status in [on_set, on_delete] {
            assert_eq!(status.code(), Code::FailedPrecondition);
            assert_eq!(status.message(), format!("{prefix} {expected_text}"));
            assert_eq!(status.metadata().get(FOUND_MOD_REVISION).unwrap(), found);
            assert_eq!(status.metadata().get(OUTCOME).unwrap(), "not-applied");
        }
    }
    let fits = v1::SetRequest { if_mod_revision: Some(2), ..set("k", "w") };
    kv.set(fits).await.expect("the condition holds");
    let absent = v1::DeleteRequest { if_mod_revision: Some(0), ..delete("none") };
    assert_eq!(kv.delete(absent).await.unwrap().into_inner().deleted, 0);
}

#[tokio::test]
async fn deadlines_and_consistency_reach_the_node() {
    let (port, mut kv) = port().await;
    kv.get(get("k")).await.unwrap();
    let mut timed = Request::new(v1::GetRequest { serializable: true, ..get("k") });
    timed.set_timeout(Duration::from_millis(1000));
    kv.get(timed).await.unwrap();
    let mut with_long_timeout = Request::new(get("k"));
    with_long_timeout.set_timeout(Duration::from_secs(3600));
    kv.get(with_long_timeout).await.unwrap();
    let seen: Vec<_> = port
        .script
        .seen()
        .into_iter()
        .map(|(request, timeout_ms)| match request {
            ClientRequest::Get { consistency, .. } => (consistency, timeout_ms),
            other => panic!("{other:?}"),
        })
        .collect();
    let own = Limits::default().request_timeout_ms;
    let expected = [
        (Consistency::Linearizable, own),
        (Consistency::Serializable, 800),
        (Consistency::Linearizable, own),
    ];
    assert_eq!(seen.len(), expected.len());
    for ((consistency, timeout_ms), (expected, max_ms)) in seen.into_iter().zip(expected) {
        // The node receives the remaining time until the deadline.
        assert_eq!(consistency, expected);
        assert!(timeout_ms <= max_ms && (max_ms == 800 || timeout_ms > 800), "{timeout_ms} of {max_ms}");
    }
}

#[tokio::test]
async fn a_request_without_a_permit_is_rejected_at_once() {
    let port = Port::open(Limits { max_pending_requests: 1, ..Limits::default() }).await;
    port.script.hold();
    let mut kv = KvClient::new(port.channel().await);
    let mut waiting = kv.clone();
    let waiting = tokio::spawn(async move { waiting.set(set("k", "v")).await });
    let mut health = HealthClient::new(port.channel().await);
    while port.script.seen().is_empty() {
        // Each round trip gives the first request time to arrive.
        health.check(HealthCheckRequest::default()).await.unwrap();
    }
    let refused = kv.set(set("k", "v")).await.unwrap_err();
    assert_eq!(reason(&refused), Reason::Overloaded);
    assert!(refused.message().contains("max-pending-requests is exhausted (limit 1)"), "{refused:?}");
    port.script.release();
    waiting.await.unwrap().unwrap();
    kv.set(set("k", "v")).await.expect("the permit is free again");
}

async fn health_of(client: &mut HealthClient<Channel>, service: &str) -> Result<ServingStatus, Code> {
    let request = HealthCheckRequest { service: service.to_owned() };
    client.check(request).await.map(|answer| answer.into_inner().status()).map_err(|status| status.code())
}

#[tokio::test]
async fn health_follows_readiness() {
    let (port, _) = port().await;
    let mut health = HealthClient::new(port.channel().await);
    let request = HealthCheckRequest { service: "lograft.v1.Kv".to_owned() };
    let mut watch = health.watch(request).await.unwrap().into_inner();
    for (leaderless, expected) in
        [(false, ServingStatus::Serving), (true, ServingStatus::NotServing), (false, ServingStatus::Serving)]
    {
        if leaderless {
            port.script.fail_with(lograft_node::RequestError::NoLeader { waited_ms: 1 });
        } else {
            port.script.recover();
        }
        assert_eq!(watch.next().await.unwrap().unwrap().status(), expected);
        assert_eq!(health_of(&mut health, "").await, Ok(expected));
        assert_eq!(health_of(&mut health, "lograft.v1.Kv").await, Ok(expected));
        assert_eq!(health_of(&mut health, "lograft.v1.Cluster").await, Ok(ServingStatus::Serving));
    }
    assert_eq!(
        health_of(&mut health, "lograft.v1.Raft").await,
        Err(Code::NotFound),
        "the service of the peer port"
    );
    let request = HealthCheckRequest { service: "nobody".to_owned() };
    let mut watch = health.watch(request).await.unwrap().into_inner();
    assert_eq!(watch.next().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
}

#[tokio::test]
async fn a_stream_keeps_many_leases_alive_and_ends_with_its_node() {
    let (port, _) = port().await;
    let mut leases = LeaseClient::new(port.channel().await);
    for id in [1, 2] {
        leases.grant(v1::GrantRequest { ttl_ms: 1000 * id, id, ..Default::default() }).await.unwrap();
    }
    let (ask, asked) = tokio::sync::mpsc::channel(8);
    let asked = tokio_stream::wrappers::ReceiverStream::new(asked);
    let mut kept = leases.keep_alive(asked).await.unwrap().into_inner();
    for (id, ttl_ms) in [(1, 1000), (3, 0), (2, 2000)] {
        ask.send(v1::KeepAliveRequest { id }).await.unwrap();
        let answer = kept.message().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl_ms), (id, ttl_ms));
    }
    port.script.close_feed();
    assert_eq!(
        kept.message().await.unwrap_err().code(),
        Code::Unavailable,
        "the client should continue on another node"
    );
}

#[tokio::test]
async fn an_unauthenticated_client_gets_no_stream_of_keep_alives() {
    let (port, _) = port().await;
    enable_auth(&port).await;
    let silent = tokio_stream::pending::<v1::KeepAliveRequest>();
    let refused = LeaseClient::new(port.channel().await).keep_alive(silent).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
}

#[tokio::test]
async fn a_silent_stream_of_keep_alives_ends_when_its_token_is_revoked() {
    let (port, _) = port().await;
    let secret = enable_auth(&port).await;
    let mut silent = tonic::Request::new(tokio_stream::pending::<v1::KeepAliveRequest>());
    silent.metadata_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
    let mut stream = LeaseClient::new(port.channel().await).keep_alive(silent).await.unwrap().into_inner();
    revoke_token(&port, &secret).await;
    let ended =
        tokio::time::timeout(Duration::from_secs(60), stream.message()).await.expect("the stream ends");
    assert_eq!(ended.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn keep_alives_with_unread_responses_release_their_slots() {
    let (port, _) = port().await;
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", port.address)).unwrap();
    let mut deaf = LeaseClient::new(endpoint.initial_stream_window_size(0).connect().await.unwrap());
    let mut unread = Vec::new();
    for _ in 0..20 {
        let burst = tokio_stream::iter([v1::KeepAliveRequest { id: 7 }; 1000]);
        unread.push(deaf.keep_alive(burst.chain(tokio_stream::pending())).await.unwrap());
    }
    let mut holder = LeaseClient::new(port.channel().await);
    for _ in 0..20 {
        let kept = holder.keep_alive(tokio_stream::once(v1::KeepAliveRequest { id: 7 })).await;
        kept.unwrap().into_inner().message().await.unwrap();
    }
}

#[tokio::test]
async fn reflection_streams_are_limited_and_leave_slots_for_lease_holders() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    let (port, _) = port().await;
    let mut reflection = ServerReflectionClient::new(port.channel().await);
    let mut open = Vec::new();
    let refused = loop {
        match reflection.server_reflection_info(tokio_stream::pending()).await {
            Ok(stream) => open.push(stream),
            Err(refused) => break refused,
        }
        assert!(open.len() <= 200);
    };
    assert_eq!(reason(&refused), Reason::Overloaded);
    assert!(open.len() >= 64, "{}", open.len());
    LeaseClient::new(port.channel().await).keep_alive(tokio_stream::pending()).await.unwrap();
}

const LISTED: [&str; 18] = [
    "etcdserverpb.Auth",
    "etcdserverpb.Cluster",
    "etcdserverpb.KV",
    "etcdserverpb.Lease",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Watch",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
    "lograft.v1.Auth",
    "lograft.v1.Cluster",
    "lograft.v1.History",
    "lograft.v1.Import",
    "lograft.v1.Kv",
    "lograft.v1.Lease",
    "lograft.v1.Settings",
    "v3electionpb.Election",
    "v3lockpb.Lock",
];

const LISTED_TO_PEERS: [&str; 6] = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
    "lograft.v1.Dialback",
    "lograft.v1.Raft",
    "lograft.v1.Repair",
];

macro_rules! reflection_test {
    ($name:ident, $version:ident, $port:ident, $listed:ident) => {
        #[tokio::test]
        async fn $name() {
            use tonic_reflection::pb::$version::ServerReflectionRequest;
            use tonic_reflection::pb::$version::server_reflection_client::ServerReflectionClient;
            use tonic_reflection::pb::$version::server_reflection_request::MessageRequest;
            use tonic_reflection::pb::$version::server_reflection_response::MessageResponse;

            let port = Port::$port(Limits::default()).await;
            let mut client = ServerReflectionClient::new(port.channel().await);
            let mut ask = vec![MessageRequest::ListServices(String::new())];
            ask.extend($listed.map(|service| MessageRequest::FileContainingSymbol(service.to_owned())));
            let requests = ask.into_iter().map(|message| ServerReflectionRequest {
                host: String::new(),
                message_request: Some(message),
            });
            let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
            let mut answers = client.server_reflection_info(requests).await.unwrap().into_inner();
            let first = answers.next().await.unwrap().unwrap().message_response;
            let Some(MessageResponse::ListServicesResponse(list)) = first else { panic!("{first:?}") };
            let mut names: Vec<_> = list.service.into_iter().map(|service| service.name).collect();
            names.sort();
            assert_eq!(names, $listed);
            for service in $listed {
                let answer = answers.next().await.unwrap().unwrap().message_response;
                let described = matches!(answer, Some(MessageResponse::FileDescriptorResponse(_)));
                assert!(described, "{service}: {answer:?}");
            }
        }
    };
}

reflection_test!(reflection_v1_lists_and_describes_all_services_for_clients, v1, open, LISTED);
reflection_test!(reflection_v1alpha_lists_and_describes_all_services_for_clients, v1alpha, open, LISTED);
reflection_test!(reflection_v1_lists_and_describes_all_services_for_peers, v1, open_peers, LISTED_TO_PEERS);
reflection_test!(
    reflection_v1alpha_lists_and_describes_all_services_for_peers,
    v1alpha,
    open_peers,
    LISTED_TO_PEERS
);

#[tokio::test]
async fn the_peer_port_is_healthy_without_a_leader() {
    let port = Port::open_peers(Limits::default()).await;
    port.script.lose_leader(true);
    let mut health = HealthClient::new(port.channel().await);
    for service in ["", "lograft.v1.Raft"] {
        assert_eq!(health_of(&mut health, service).await, Ok(ServingStatus::Serving));
    }
    assert_eq!(
        health_of(&mut health, "lograft.v1.Kv").await,
        Err(Code::NotFound),
        "the service of the client port"
    );
}
