//! Too many connections, and connections that are silent, slow, idle or do not read, on the client port of a scripted
//! node.

use std::convert::Infallible;
use std::time::Duration;

use axum::http;
use lograft_admission::reservations::MAX_EXECUTING;
use lograft_node::config::limits::{KIB, Limits, MIB};
use lograft_service::Reason;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_stream::StreamExt;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::Timeouts;
use crate::port::testing::Port;
use crate::port::tests::{reason, writes};
use lograft_proto::OUTCOME;
use lograft_proto::v1;
use lograft_proto::v1::kv_client::KvClient;

const TIMEOUT: Duration = Duration::from_secs(20);

/// Timeouts that no test reaches.
const LONG: Timeouts = Timeouts { first_bytes: HOUR, unread: HOUR, idle: HOUR, close_grace: HOUR };
const HOUR: Duration = Duration::from_secs(3600);

const SHORT: Duration = Duration::from_millis(100);

fn set(key: &str, value: impl Into<String>) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), value: value.into(), ..Default::default() }
}

/// Encodes a message with its gRPC length prefix.
fn framed(message: &impl Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[0][..], &length, &bytes].concat()
}

/// Calls a method of `Kv` with a body that never ends unless `whole`, and returns the head of the response.
async fn call(mut channel: Channel, method: &str, bytes: Vec<u8>, whole: bool) -> http::Response<Body> {
    let first = tokio_stream::iter([Ok::<_, Infallible>(bytes)]);
    let body = if whole {
        axum::body::Body::from_stream(first)
    } else {
        axum::body::Body::from_stream(first.chain(tokio_stream::pending()))
    };
    let request = http::Request::post(format!("http://lograft/lograft.v1.Kv/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(body))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    timeout(TIMEOUT, channel.call(request)).await.expect("a response").unwrap()
}

fn status(response: &http::Response<Body>) -> Status {
    Status::from_header_map(response.headers()).expect("a refusal")
}

#[tokio::test]
async fn a_connection_over_the_limit_gets_the_reason_and_a_free_slot_is_reused() {
    let port = Port::open_with(Limits::default(), 1, LONG).await;
    let mut first = KvClient::new(port.channel().await);
    first.set(set("k", "v")).await.unwrap();

    let mut second = KvClient::new(port.channel().await);
    let refused = second.set(set("k", "w")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    assert!(
        refused.message().contains("1 connections from clients")
            && refused.message().contains("--max-connections, capped by its file descriptors")
    );
    assert_eq!(refused.metadata().get(OUTCOME).unwrap(), "not-applied");
    let mut plain = TcpStream::connect(port.address).await.unwrap();
    plain.write_all(b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\ncontent-length: 1\r\n\r\nw").await.unwrap();
    let mut answer = String::new();
    timeout(TIMEOUT, plain.read_to_string(&mut answer)).await.expect("the connection ends").unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 503 ") && answer.contains("lograft-outcome: not-applied"),
        "{answer}"
    );
    assert_eq!(port.script.seen().len(), 1, "a rejected request reached the node");

    // Rejected connections are closed if they send no request, or if too many already wait for their error.
    let mut crowd = Vec::new();
    for _ in 0..40 {
        crowd.push(TcpStream::connect(port.address).await.unwrap());
    }
    for mut stream in crowd {
        let ended = timeout(TIMEOUT, stream.read(&mut [0])).await.expect("the connection is closed");
        assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    }
    first.set(set("k", "v")).await.expect("an admitted connection keeps its slot");
    drop(first);
    let begun = Instant::now();
    while KvClient::new(port.channel().await).set(set("k", "v")).await.is_err() {
        assert!(begun.elapsed() < TIMEOUT, "the slot never becomes free");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn watches_leave_capacity_for_other_calls_on_their_connection() {
    let port = Port::open_with(Limits::default(), 1, LONG).await;
    let mut kv = KvClient::new(port.channel().await);
    let mut watches = Vec::new();
    for _ in 0..1000 {
        let watch = kv.watch(v1::WatchRequest { key: "k".to_owned(), ..Default::default() });
        watches.push(
            timeout(TIMEOUT, watch).await.expect("the stream limit is not reached").unwrap().into_inner(),
        );
    }
    timeout(TIMEOUT, kv.set(set("k", "v"))).await.expect("a Set does not wait for a watch").unwrap();
    for mut watch in watches {
        while watch.message().await.unwrap().expect("the watch continues").events.is_empty() {}
    }
}

#[tokio::test]
async fn watches_of_a_large_value_reserve_memory_only_while_they_send_it() {
    // The memory budget is too small for all watches to send at the same time.
    let port = Port::open(Limits { max_pending_bytes: 4 * MIB, ..Limits::default() }).await;
    let mut kv = KvClient::new(port.channel().await);
    let mut watches = JoinSet::new();
    for _ in 0..16 {
        let watch = kv.watch(v1::WatchRequest { key: "k".to_owned(), ..Default::default() });
        let mut watch = watch.await.unwrap().into_inner();
        watches.spawn(async move {
            let is_last = |event: &v1::Event| event.kv.as_ref().is_some_and(|kv| kv.value.starts_with('3'));
            while !watch.message().await.unwrap().expect("the watch continues").events.iter().any(is_last) {}
        });
    }
    for number in 0..4 {
        kv.set(set("k", number.to_string() + &"v".repeat(MIB - KIB))).await.unwrap();
    }
    while let Some(received) =
        timeout(TIMEOUT, watches.join_next()).await.expect("each watch receives the last change")
    {
        received.unwrap();
    }
}

#[tokio::test]
async fn requests_beyond_the_concurrency_limit_of_a_connection_wait() {
    let port = Port::open(Limits::default()).await;
    let kv = KvClient::new(port.channel().await);
    port.script.hold();
    let mut calls = JoinSet::new();
    for _ in 0..2 * MAX_EXECUTING {
        let mut kv = kv.clone();
        calls.spawn(async move { kv.set(set("k", "v")).await });
    }
    while port.script.seen().len() < MAX_EXECUTING {
        tokio::task::yield_now().await;
    }
    // Another connection is served meanwhile.
    let mut other = KvClient::new(port.channel().await);
    let beside = tokio::spawn(async move { other.set(set("k", "beside")).await });
    while port.script.seen().len() == MAX_EXECUTING {
        tokio::task::yield_now().await;
    }
    assert_eq!(port.script.seen().len(), MAX_EXECUTING + 1, "the first connection stays at its limit");
    port.script.release();
    beside.await.unwrap().unwrap();
    while let Some(call) = calls.join_next().await {
        call.unwrap().expect("a queued request succeeds");
    }
}

#[tokio::test]
async fn a_connection_that_sends_no_preface_is_closed() {
    let port = Port::open_with(Limits::default(), 9, Timeouts { first_bytes: SHORT, ..LONG }).await;
    let mut half = b"PRI * HTTP/2.0\r\n\r\nSM\r\n".to_vec();
    for first_bytes_sent in [Vec::new(), b"PRI".to_vec(), std::mem::take(&mut half)] {
        let mut stream = TcpStream::connect(port.address).await.unwrap();
        stream.write_all(&first_bytes_sent).await.unwrap();
        let ended = timeout(TIMEOUT, stream.read(&mut [0])).await.expect("the connection is closed");
        assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    }
    // A client that has identified its protocol may stay silent: over HTTP/2 without a request, and over HTTP/1.1
    // in the middle of one.
    let mut kv = KvClient::new(port.channel().await);
    let mut slow = TcpStream::connect(port.address).await.unwrap();
    slow.write_all(b"GET /version HT").await.unwrap();
    tokio::time::sleep(3 * SHORT).await;
    kv.set(set("k", "v")).await.unwrap();
    slow.write_all(b"TP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    timeout(TIMEOUT, slow.read_to_string(&mut answer)).await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
}

#[tokio::test]
async fn an_idle_connection_closes_gracefully_and_one_with_a_request_stays_open() {
    let port =
        Port::open_with(Limits::default(), 9, Timeouts { unread: SHORT / 4, idle: SHORT, ..LONG }).await;
    port.script.hold();
    let mut kv = KvClient::new(port.channel().await);
    let waiting = tokio::spawn(async move { kv.set(set("k", "v")).await });
    // An idle connection, written by hand: the preface and empty SETTINGS.
    let mut idle = TcpStream::connect(port.address).await.unwrap();
    idle.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut response_bytes = Vec::new();
    let mut chunk = [0; 1024];
    // GOAWAY is frame type 7.
    while !response_bytes.windows(4).any(|bytes| bytes == [0, 0, 8, 7]) {
        let bytes = timeout(TIMEOUT, idle.read(&mut chunk)).await.expect("the server sends GOAWAY").unwrap();
        assert!(bytes > 0, "the connection was closed without GOAWAY");
        response_bytes.extend_from_slice(&chunk[..bytes]);
    }
    port.script.release();
    waiting.await.unwrap().expect("a connection with an open request is not idle");
    // A connection with an incomplete request head counts as idle.
    let mut half = TcpStream::connect(port.address).await.unwrap();
    half.write_all(b"GET /version HT").await.unwrap();
    let _ = timeout(TIMEOUT, half.read_to_end(&mut response_bytes)).await.expect("the connection is closed");
}

#[tokio::test]
async fn a_body_that_does_not_arrive_in_time_is_refused() {
    let limits = Limits { request_timeout_ms: 100, ..Limits::default() };
    let port = Port::open_with(limits, 9, LONG).await;
    let half = framed(&set("k", "v".repeat(KIB)))[..KIB].to_vec();
    let refused = status(&call(port.channel().await, "Set", half, false).await);
    assert_eq!(refused.code(), Code::DeadlineExceeded, "{refused:?}");
    assert_eq!(reason(&refused), Reason::RequestTimeout);
    assert_eq!(refused.metadata().get(OUTCOME).unwrap(), "not-applied");
    assert!(port.script.seen().is_empty());
}

#[tokio::test]
async fn partial_bodies_stay_within_their_memory_budget_and_release_it() {
    let limits = Limits {
        max_pending_bytes: 2 * MIB,
        max_pending_requests: 64,
        request_timeout_ms: 1000,
        ..Limits::default()
    };
    let port = Port::open_with(limits, 9, LONG).await;
    let channel = port.channel().await;
    let half = framed(&set("k", "v".repeat(MIB)))[..MIB / 2].to_vec();
    let mut halves = JoinSet::new();
    for _ in 0..16 {
        let channel = channel.clone();
        let half = half.clone();
        halves.spawn(async move { status(&call(channel, "Set", half, false).await) });
    }
    // The bodies that do not fit into 4 MiB are rejected at once. The others time out.
    let mut refused = 0;
    while let Some(status) = halves.join_next().await {
        let status = status.unwrap();
        let first = status.code() == Code::ResourceExhausted;
        refused += usize::from(first);
        assert!(first || status.code() == Code::DeadlineExceeded, "{status:?}");
        assert!(
            !first || status.message().contains("max-pending-bytes is exhausted (limit 2097152)"),
            "{status:?}"
        );
        assert_eq!(status.metadata().get(OUTCOME).unwrap(), "not-applied");
    }
    assert!((8..16).contains(&refused), "{refused}");
    assert!(port.script.seen().is_empty());
    let mut kv = KvClient::new(channel);
    for _ in 0..16 {
        kv.set(set("k", "v".repeat(MIB))).await.expect("the whole budget was released");
    }
}

/// A port whose node holds 3 MiB of values.
async fn filled(limits: Limits, timeouts: Timeouts) -> Port {
    let port = Port::open_with(limits, 99, timeouts).await;
    let mut kv = KvClient::new(port.channel().await);
    for key in ["a", "b", "c"] {
        kv.set(set(key, "v".repeat(MIB - KIB))).await.unwrap();
    }
    port
}

#[tokio::test]
async fn lists_wait_for_reserved_memory_and_all_reading_clients_are_served() {
    let limits = Limits { max_pending_bytes: 8 * MIB, request_timeout_ms: 60_000, ..Limits::default() };
    let port = filled(limits, LONG).await;
    let mut lists = JoinSet::new();
    for _ in 0..4 {
        let channel = port.channel().await;
        for _ in 0..16 {
            let mut kv = KvClient::new(channel.clone());
            lists.spawn(async move { kv.list(v1::ListRequest::default()).await });
        }
    }
    while let Some(listed) = lists.join_next().await {
        assert_eq!(listed.unwrap().expect("the List waits for memory").into_inner().kvs.len(), 3);
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_blocks_only_itself_and_loses_its_stream() {
    let limits = Limits { max_pending_bytes: 16 * MIB, request_timeout_ms: 300, ..Limits::default() };
    let port = filled(limits, Timeouts { unread: 4 * SHORT, ..LONG }).await;
    let deaf = port.channel().await;
    let list = framed(&v1::ListRequest::default());
    let mut unread = Vec::new();
    for _ in 0..2 {
        unread.push(call(deaf.clone(), "List", list.clone(), true).await);
    }
    // One connection may use a quarter of the budget.
    let heads: Vec<_> =
        unread.iter().map(|response| response.headers().get("grpc-status").is_some()).collect();
    assert_eq!(heads, [false, true], "one fits");
    let refused = status(&unread[1]);
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused:?}");
    let mut others = KvClient::new(port.channel().await);
    assert_eq!(
        others
            .list(v1::ListRequest::default())
            .await
            .expect("another connection has its own quota")
            .into_inner()
            .kvs
            .len(),
        3
    );

    let mut body = axum::body::Body::new(unread.swap_remove(0).into_body()).into_data_stream();
    tokio::time::sleep(10 * SHORT).await;
    let read = async {
        let mut bytes = 0;
        while let Some(chunk) = body.next().await {
            bytes += chunk.map_err(|_| bytes)?.len();
        }
        Ok::<_, usize>(bytes)
    };
    let broken = timeout(TIMEOUT, read).await.expect("the stream ends").expect_err("the stream is reset");
    assert!(broken < 3 * MIB, "{broken}");
}

#[tokio::test]
async fn a_write_that_is_to_return_a_large_value_is_refused_before_it_is_applied() {
    let limits = Limits { max_pending_bytes: 4 * MIB, request_timeout_ms: 300, ..Limits::default() };
    let port = filled(limits, LONG).await;
    let deaf = port.channel().await;
    let mut unread = Vec::new();
    for _ in 0..16 {
        let swap = v1::SetRequest { prev_kv: true, ..set("a", "v".repeat(MIB - KIB)) };
        unread.push(call(deaf.clone(), "Set", framed(&swap), true).await);
    }
    let refused = unread.iter().filter(|response| response.headers().contains_key("grpc-status")).count();
    assert!((1..16).contains(&refused), "{refused}");
    assert_eq!(writes(&port), 3 + 16 - refused, "a write that was refused reached the node");
}

#[tokio::test]
async fn an_unread_response_ends_only_its_own_stream() {
    let port = Port::open_with(Limits::default(), 9, Timeouts { unread: 4 * SHORT, ..LONG }).await;
    // All but the last part of this response fits into the window, so the HTTP library takes the whole of it.
    KvClient::new(port.channel().await).set(set("large", "v".repeat(100_000))).await.unwrap();
    let (client, mut connection) =
        h2::client::handshake(TcpStream::connect(port.address).await.unwrap()).await.unwrap();
    connection.set_target_window_size(MIB as u32);
    tokio::spawn(connection);
    let open = async |method: &str, message: Vec<u8>| {
        let request = http::Request::post(format!("http://localhost/lograft.v1.Kv/{method}"));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (response, mut body) =
            client.clone().ready().await.unwrap().send_request(request, false).unwrap();
        body.send_data(message.into(), true).unwrap();
        response.await.unwrap().into_body()
    };
    let watch =
        |key: &str| framed(&v1::WatchRequest { key: key.to_owned(), initial: true, ..Default::default() });
    let mut quiet = open("Watch", watch("quiet")).await;
    quiet.data().await.unwrap().unwrap();
    let get = framed(&v1::GetRequest { key: "large".to_owned(), ..Default::default() });
    for (method, message) in [("Watch", watch("large")), ("Get", get)] {
        // The data is taken, but the window is not released.
        let mut unread = open(method, message).await;
        let reset = async {
            loop {
                if let Err(error) = unread.data().await.expect("the response is incomplete") {
                    return error;
                }
            }
        };
        assert_eq!(timeout(TIMEOUT, reset).await.unwrap().reason(), Some(h2::Reason::CANCEL), "{method}");
    }
    KvClient::new(port.channel().await).set(set("quiet", "v")).await.unwrap();
    quiet.data().await.unwrap().expect("the other stream continues");
}
