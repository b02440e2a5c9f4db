//! `Kv.Pipeline`: results, limits, backpressure and the end of a stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lograft_node::config::limits::KIB;
use lograft_proto::pipeline::{MAX_OPERATIONS, MAX_REQUEST_BYTES};
use lograft_proto::v1::pipeline_operation::Request as Operation;
use lograft_proto::v1::pipeline_result::Response;
use lograft_service::audit::AuditLog;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::Stream;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;

use super::endings::{long_timeout_limits, long_timeouts, released};
use super::wire::{Http2Connection, Protocol, RawRequest, TIMEOUT, framed, store, until};
use super::*;

type Results = Streaming<v1::PipelineResponse>;

async fn open(limits: Limits) -> Port {
    Port::open_with(limits, 9, long_timeouts()).await
}

/// Opens a pipeline on a new connection with a small flow-control window.
async fn stream(
    port: &Port,
    token: Option<&str>,
    messages: impl Stream<Item = v1::PipelineRequest> + Send + 'static,
) -> Result<Results, Status> {
    let mut request = Request::new(messages);
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let endpoint = Channel::from_shared(format!("http://{}", port.address)).unwrap();
    let channel = endpoint.initial_stream_window_size(64 << 10).connect().await.unwrap();
    Ok(KvClient::new(channel).pipeline(request).await?.into_inner())
}

async fn pipeline(port: &Port, token: Option<&str>) -> (mpsc::UnboundedSender<v1::PipelineRequest>, Results) {
    let (requests, messages) = mpsc::unbounded_channel();
    (requests, stream(port, token, UnboundedReceiverStream::new(messages)).await.unwrap())
}

/// A message whose operations have consecutive ids.
fn batch(first_id: u64, requests: impl IntoIterator<Item = Operation>) -> v1::PipelineRequest {
    let operation = |(id, request)| v1::PipelineOperation { id, timeout_ms: 0, request: Some(request) };
    v1::PipelineRequest { operations: (first_id..).zip(requests).map(operation).collect() }
}

fn sets(first_id: u64, count: usize) -> v1::PipelineRequest {
    batch(first_id, vec![Operation::Set(set("k", "v")); count])
}

async fn read(results: &mut Results, count: usize) -> BTreeMap<u64, Response> {
    let mut by_id = BTreeMap::new();
    while by_id.len() < count {
        let message = timeout(TIMEOUT, results.message()).await.expect("a result arrives");
        for result in message.unwrap().expect("more results").results {
            assert_eq!(by_id.insert(result.id, result.response.unwrap()), None, "a second result");
        }
    }
    by_id
}

#[track_caller]
fn error(response: &Response) -> &v1::PipelineError {
    let Response::Error(error) = response else { panic!("not an error: {response:?}") };
    error
}

/// The reason and the outcome of the error that ends a stream.
async fn end(results: &mut Results) -> (Reason, String) {
    let status = timeout(TIMEOUT, results.message()).await.expect("the stream ends").unwrap_err();
    (reason(&status), status.metadata().get(OUTCOME).unwrap().to_str().unwrap().to_owned())
}

#[tokio::test]
async fn each_operation_has_its_own_result() {
    let port = open(Limits { max_request_bytes: 100 * KIB, ..long_timeout_limits() }).await;
    store(&port, "old", b"value".to_vec()).await;
    store(&port, "deleted", b"value".to_vec()).await;
    let (requests, mut results) = pipeline(&port, None).await;
    let txn = |success| Operation::Txn(v1::TxnRequest { success, ..Default::default() });
    let mut message = batch(
        1,
        [
            Operation::Get(get("old")),
            Operation::Set(set("new", "v")),
            Operation::Delete(delete("deleted")),
            txn(vec![v1::Op { op: Some(v1::op::Op::Get(get("old"))) }]),
            Operation::Set(v1::SetRequest { if_mod_revision: Some(0), ..set("old", "v") }),
            Operation::Get(get("")),
            Operation::Set(set("k", "v".repeat(100 * KIB))),
        ],
    );
    message.operations.push(v1::PipelineOperation { id: 9, ..Default::default() });
    requests.send(message).unwrap();
    requests.send(batch(8, [txn(vec![v1::Op::default(); 50_000])])).unwrap();
    drop(requests);
    let by_id = read(&mut results, 9).await;
    assert!(matches!(&by_id[&1], Response::Get(get) if get.kv.as_ref().unwrap().value == "value"));
    assert!(matches!(&by_id[&2], Response::Set(set) if set.header.is_some()));
    assert!(matches!(&by_id[&3], Response::Delete(delete) if delete.deleted == 1));
    assert!(matches!(&by_id[&4], Response::Txn(txn) if txn.succeeded && txn.results.len() == 1));
    let failed = error(&by_id[&5]);
    assert_eq!(
        (Code::from(failed.code), &*failed.reason, &*failed.outcome, failed.found_mod_revision),
        (Code::FailedPrecondition, "CONDITION_FAILED", "not-applied", Some(2))
    );
    let reasons = [6, 7, 8, 9].map(|id| &*error(&by_id[&id]).reason);
    assert_eq!(reasons, ["INVALID_REQUEST", "REQUEST_TOO_LARGE", "INVALID_REQUEST", "INVALID_REQUEST"]);
    assert!(error(&by_id[&8]).message.contains("list elements"), "the transaction is not decoded");
    assert_eq!(results.message().await.unwrap(), None);
    released(&port).await;
}

#[tokio::test]
async fn a_result_does_not_wait_for_an_earlier_operation() {
    let port = open(long_timeout_limits()).await;
    port.script.hold_writes();
    let (requests, mut results) = pipeline(&port, None).await;
    requests.send(batch(1, [Operation::Set(set("k", "v")), Operation::Get(get("k"))])).unwrap();
    assert!(read(&mut results, 1).await.contains_key(&2));
    port.script.release();
    assert!(read(&mut results, 1).await.contains_key(&1));
}

#[tokio::test]
async fn a_small_result_overtakes_large_ones() {
    let port = open(long_timeout_limits()).await;
    store(&port, "large", vec![b'v'; MIB]).await;
    let (requests, mut results) = pipeline(&port, None).await;
    requests.send(batch(1, vec![Operation::Get(get("large")); 12])).unwrap();
    until("the large results are queued", || port.reserved_bytes() > 12 * MIB).await;
    requests.send(sets(13, 1)).unwrap();
    until("the write is applied", || writes(&port) == 2).await;
    assert!(read(&mut results, 6).await.contains_key(&13));
}

#[tokio::test]
async fn only_the_first_empty_message_is_answered() {
    let port = open(long_timeout_limits()).await;
    let mut results = stream(&port, None, tokio_stream::iter([sets(0, 0), sets(0, 0)])).await.unwrap();
    assert_eq!(results.message().await.unwrap(), Some(v1::PipelineResponse::default()));
    assert_eq!(results.message().await.unwrap(), None);
}

#[tokio::test]
async fn each_operation_has_its_own_deadline() {
    let port = open(long_timeout_limits()).await;
    let (requests, mut results) = pipeline(&port, None).await;
    let mut message = sets(1, 3);
    message.operations[1].timeout_ms = 100_000;
    message.operations[2].timeout_ms = u64::MAX;
    requests.send(message).unwrap();
    read(&mut results, 3).await;
    let mut timeouts_ms: Vec<_> = port.script.seen().into_iter().map(|(_, timeout_ms)| timeout_ms).collect();
    timeouts_ms.sort_unstable();
    assert!(
        matches!(timeouts_ms[..], [40_000..=99_750, 500_000..=600_000, 500_000..=600_000]),
        "{timeouts_ms:?}"
    );
}

#[tokio::test]
async fn a_write_is_applied_once_however_often_its_request_id_is_sent() {
    let port = open(long_timeout_limits()).await;
    let write = v1::SetRequest { request_id: "once".to_owned(), ..set("k", "v") };
    let first = KvClient::new(port.channel().await).set(write.clone()).await.unwrap().into_inner();
    let (requests, mut results) = pipeline(&port, None).await;
    requests.send(batch(1, vec![Operation::Set(write); 2])).unwrap();
    let again: Vec<_> = read(&mut results, 2).await.into_values().collect();
    assert_eq!(again, vec![Response::Set(first); 2]);
}

#[tokio::test]
async fn a_message_over_a_limit_ends_the_stream_after_the_earlier_results() {
    let large = batch(2, [Operation::Set(set("k", "v".repeat(MAX_REQUEST_BYTES)))]);
    for (message, expected) in
        [(sets(2, MAX_OPERATIONS + 1), Reason::TooManyOperations), (large, Reason::RequestTooLarge)]
    {
        let port = open(long_timeout_limits()).await;
        let mut results = stream(&port, None, tokio_stream::iter([sets(1, 1), message])).await.unwrap();
        assert!(matches!(read(&mut results, 1).await[&1], Response::Set(_)));
        assert_eq!(end(&mut results).await, (expected, "not-applied".to_owned()));
        assert_eq!(writes(&port), 1);
    }
}

#[tokio::test]
async fn operations_over_the_limit_of_a_connection_wait_until_their_deadline() {
    let port = open(long_timeout_limits()).await;
    port.script.hold();
    let (requests, mut results) = pipeline(&port, None).await;
    let mut late = sets(5001, 1);
    late.operations[0].timeout_ms = 1;
    for message in [sets(0, MAX_OPERATIONS), sets(5000, 1), late] {
        requests.send(message).unwrap();
    }
    drop(requests);
    let by_id = read(&mut results, 1).await;
    let expired = error(&by_id[&5001]);
    assert_eq!(
        (Code::from(expired.code), &*expired.reason, &*expired.outcome),
        (Code::Unavailable, "NO_LEADER", "not-applied")
    );
    assert_eq!(port.pipelined_operations(), MAX_OPERATIONS as u64);
    port.script.release();
    assert!(matches!(read(&mut results, MAX_OPERATIONS + 1).await[&5000], Response::Set(_)));
    assert_eq!(results.message().await.unwrap(), None);
    assert_eq!(writes(&port), MAX_OPERATIONS + 1);
}

#[tokio::test]
async fn operations_wait_for_memory_instead_of_failing() {
    // A connection with many calls gets less than 5 MiB.
    let limits = Limits { max_pending_bytes: 4 * MIB, max_pending_requests: 64, ..long_timeout_limits() };
    let port = open(Limits { max_request_bytes: 64 * KIB, ..limits }).await;
    port.script.hold();
    let write = |id| batch(id, [Operation::Set(set("k", "v".repeat(60 * KIB)))]);
    let mut results = stream(&port, None, tokio_stream::iter((0..200).map(write))).await.unwrap();
    until("the operations wait", || port.reserved_bytes() > 9 * MIB).await;
    assert!(port.pipelined_operations() < 64);
    port.script.release();
    assert!(read(&mut results, 200).await.values().all(|response| matches!(response, Response::Set(_))));
    released(&port).await;
}

#[tokio::test]
async fn unread_results_make_further_operations_wait() {
    const MESSAGES: u64 = 100;
    const GETS: u64 = 100;
    let port = open(long_timeout_limits()).await;
    let key = "k".repeat(KIB);
    KvClient::new(port.channel().await).set(set(&key, "v")).await.unwrap();
    let messages =
        (0..MESSAGES).map(move |number| batch(number * GETS, vec![Operation::Get(get(&key)); GETS as usize]));
    let mut results = stream(&port, None, tokio_stream::iter(messages)).await.unwrap();
    until("the operations wait", || port.reserved_bytes() > 13 * MIB).await;
    for _ in 0..20 {
        KvClient::new(port.channel().await).set(set("other", "connection")).await.unwrap();
    }
    assert!(port.pipelined_operations() < 2 * MAX_OPERATIONS as u64);
    let by_id = read(&mut results, (MESSAGES * GETS) as usize).await;
    assert!(by_id.values().all(|response| matches!(response, Response::Get(_))));
    released(&port).await;
}

#[tokio::test]
async fn flow_control_stops_a_client_that_is_faster_than_the_node() {
    const MESSAGES: u64 = 2000;
    let port = open(long_timeout_limits()).await;
    port.script.hold();
    let taken = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&taken);
    // More than the memory limit of pipelines.
    let large = (0..MESSAGES).map(move |number| {
        counted.fetch_add(1, Ordering::Relaxed);
        batch(5000 + number, [Operation::Set(set("k", "v".repeat(100 * KIB)))])
    });
    let messages = std::iter::once(sets(0, MAX_OPERATIONS)).chain(large);
    let mut results = stream(&port, None, tokio_stream::iter(messages)).await.unwrap();
    until("the client has filled its window", || taken.load(Ordering::Relaxed) > 20).await;
    // Each round trip on another connection lets the node read whatever it is willing to.
    for _ in 0..200 {
        RawRequest::http(Protocol::Http1, "GET", "/version", Vec::new())
            .send(&port)
            .await
            .read()
            .await
            .unwrap();
    }
    assert!(taken.load(Ordering::Relaxed) < 100, "{taken:?} messages were sent");
    port.script.release();
    let by_id = read(&mut results, MAX_OPERATIONS + MESSAGES as usize).await;
    assert!(by_id.values().all(|response| matches!(response, Response::Set(_))));
    released(&port).await;
}

#[tokio::test]
async fn a_pipeline_ends_if_its_backlog_exceeds_the_memory_limit() {
    let port = open(long_timeout_limits()).await;
    port.script.hold();
    let mut client = KvClient::new(port.channel().await);
    let mut others = Vec::new();
    // The client cancels a stream only once its requests have ended too.
    let mut senders = Vec::new();
    let mut unfinished = |messages: Vec<_>| {
        let (sender, receiver) = mpsc::unbounded_channel();
        messages.into_iter().for_each(|message| sender.send(message).unwrap());
        senders.push(sender);
        UnboundedReceiverStream::new(receiver)
    };
    others.push(client.pipeline(unfinished(vec![sets(0, MAX_OPERATIONS)])).await.unwrap());
    until("the connection is at its limit", || writes(&port) == MAX_OPERATIONS).await;
    // Leave 512 KiB for the backlog of the last pipeline.
    while others.len() < 190 {
        others.push(client.pipeline(unfinished(Vec::new())).await.unwrap());
    }
    let mut results = client.pipeline(unfinished(vec![sets(0, MAX_OPERATIONS)])).await.unwrap().into_inner();
    assert_eq!(end(&mut results).await, (Reason::Overloaded, "not-applied".to_owned()));
    assert_eq!(writes(&port), MAX_OPERATIONS);
    drop((senders, others, results));
    released(&port).await;
}

/// The HTTP library closes a connection that has 16,384 tiny frames unread.
#[tokio::test]
async fn tiny_frames_do_not_stay_in_the_http_library() {
    let port = open(long_timeout_limits()).await;
    port.script.hold();
    let mut connection = Http2Connection::open(port.address).await;
    connection.open_window();
    let (response, mut request) = connection.begin(&RawRequest::grpc("Kv/Pipeline", Vec::new())).await;
    for message in [sets(0, MAX_OPERATIONS), sets(2000, MAX_OPERATIONS), sets(4000, 1)] {
        request.send_data(framed(false, &message.encode_to_vec()).into(), false).unwrap();
    }
    let last = batch(5000, [Operation::Set(set("k", "v".repeat(40 * KIB)))]);
    // The HTTP library closes a connection that has too many unread tiny frames, so the test must not outrun the
    // server.
    let mut sent = 0_usize;
    for burst in framed(false, &last.encode_to_vec()).chunks(6000) {
        for &byte in burst {
            request.send_data(vec![byte].into(), false).unwrap();
        }
        sent += burst.len();
        let queued = sent.saturating_sub(5000);
        until("the frames are queued", || port.reserved_bytes() > 13 * MIB + 512 * KIB + queued * 128).await;
    }
    port.script.release();
    until("the last operation is executed", || writes(&port) == 2 * MAX_OPERATIONS + 2).await;
    drop(response);
}

#[tokio::test]
async fn keep_alives_stay_concurrent_at_the_limit_of_pipelines() {
    let port = open(long_timeout_limits()).await;
    let channel = port.channel().await;
    let mut pipelines = Vec::new();
    let refusal = loop {
        match KvClient::new(channel.clone()).pipeline(tokio_stream::pending::<v1::PipelineRequest>()).await {
            Ok(pipeline) => pipelines.push(pipeline),
            Err(refusal) => break refusal,
        }
    };
    assert_eq!(reason(&refusal), Reason::Overloaded);
    port.script.hold();
    let renewals = tokio_stream::iter((1..=64).map(|id| v1::KeepAliveRequest { id }));
    let _renewed = LeaseClient::new(channel).keep_alive(renewals).await.unwrap();
    until("all renewals are in flight", || port.script.seen().len() == 64).await;
    assert_eq!(pipelines.len(), 192);
}

#[tokio::test]
async fn a_cancelled_stream_releases_its_memory() {
    let port = open(long_timeout_limits()).await;
    port.script.hold();
    let (requests, results) = pipeline(&port, None).await;
    requests.send(sets(0, 10)).unwrap();
    until("the writes reach the node", || writes(&port) == 10).await;
    drop((requests, results));
    released(&port).await;
}

#[tokio::test]
async fn a_stopping_node_answers_what_it_has_started_and_starts_nothing_more() {
    let port = open(long_timeout_limits()).await;
    port.script.hold();
    let (requests, mut results) = pipeline(&port, None).await;
    requests.send(sets(1, 1)).unwrap();
    until("the write reaches the node", || writes(&port) == 1).await;
    port.script.close_feed();
    requests.send(sets(2, 1)).unwrap();
    port.script.release();
    assert!(matches!(read(&mut results, 1).await[&1], Response::Set(_)));
    assert_eq!(end(&mut results).await, (Reason::ShuttingDown, "not-applied".to_owned()));
    assert_eq!(writes(&port), 1);
}

#[tokio::test]
async fn an_idle_pipeline_does_not_keep_its_connection_from_closing() {
    let mut port = open(long_timeout_limits()).await;
    let (_requests, mut results) = pipeline(&port, None).await;
    port.begin_shutdown();
    assert_eq!(end(&mut results).await, (Reason::ShuttingDown, "not-applied".to_owned()));
    port.ended().await;
}

#[tokio::test]
async fn a_pipeline_needs_a_valid_token_for_as_long_as_it_lasts() {
    let port = open(long_timeout_limits()).await;
    let secret = enable_auth(&port).await;
    let denied = stream(&port, None, tokio_stream::pending()).await.unwrap_err();
    assert_eq!(reason(&denied), Reason::Unauthenticated);
    let (_requests, mut results) = pipeline(&port, Some(&secret)).await;
    revoke_token(&port, &secret).await;
    assert_eq!(end(&mut results).await, (Reason::Unauthenticated, "unknown".to_owned()));
    released(&port).await;
}

#[tokio::test]
async fn each_operation_is_authorized_with_the_current_permissions_and_audited() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let (handle, script) = node(long_timeout_limits());
    let audit_log = Some(Arc::new(AuditLog::open(log.path(), false).unwrap()));
    let port =
        Port::open_service(ServiceConfig { audit_log, ..lograft_api::testing::config(handle) }, script).await;
    let (requests, mut results) = pipeline(&port, Some(&enable_auth(&port).await)).await;
    requests.send(sets(1, 2)).unwrap();
    read(&mut results, 2).await;
    let role = Role { operator: true, ..Role::default() };
    change_auth(&port, AccessChange::SetRole { name: "root".to_owned(), role }).await;
    requests.send(sets(3, 1)).unwrap();
    assert_eq!(error(&read(&mut results, 1).await[&3]).reason, "PERMISSION_DENIED");
    let lines = std::fs::read_to_string(&log).unwrap();
    let event = |line| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        format!("{}: {}", line["user"].as_str().unwrap(), line["change"].as_str().unwrap())
    };
    assert_eq!(lines.lines().map(event).collect::<Vec<_>>(), ["root: set", "root: set", "root: refused"]);
}
