//! Tests of admission control: how much memory a request may reserve, and which requests are rejected first.

use std::io::Write;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use lograft_node::config::limits::KIB;
use lograft_proto::CLUSTER_ID;
use tokio::task::JoinSet;

use super::endings::{long_timeout_limits, long_timeouts, released};
use super::wire::{Http2Connection, PROTOCOLS, Protocol, RawRequest, TIMEOUT, framed, store, until};
use super::*;
use crate::port::connection::Timeouts;

#[tokio::test]
async fn an_unauthenticated_client_gets_a_small_allowance_and_takes_nothing_from_users() {
    // Users have less memory than the unauthenticated requests take.
    let limits = Limits { max_pending_bytes: 2 * MIB, max_pending_requests: 64, ..long_timeout_limits() };
    let port = Port::open_with(limits, 99, long_timeouts()).await;
    let secret = enable_auth(&port).await;
    let request = RawRequest::set(Protocol::Grpc, 1).header("padding", &"p".repeat(15 * KIB));
    let mut connections = Vec::new();
    let mut responses = JoinSet::new();
    for _ in 0..8 {
        let mut connection = Http2Connection::open(port.address).await;
        for _ in 0..102 {
            let (response, body) = connection.begin(&request).await;
            responses.spawn(async move { (response.await, body) });
        }
        connections.push(connection);
    }
    // No body is sent, so only refusals arrive. At most 712 of these requests fit into 16 MiB.
    for _ in 0..100 {
        let response = responses.join_next().await.unwrap().unwrap().0.unwrap();
        assert_eq!(reason(&Status::from_header_map(response.headers()).unwrap()), Reason::Overloaded);
    }
    assert!((15 * MIB..=16 * MIB).contains(&port.reserved_bytes()), "{}", port.reserved_bytes());
    for protocol in PROTOCOLS {
        let mut exchange = RawRequest::set(protocol, MIB).token(&secret).send(&port).await;
        assert_eq!(exchange.read().await.unwrap().reason, None, "{protocol:?}");
    }
    drop((connections, responses));
    released(&port).await;
}

/// The outcome is unknown, because the body may repeat a write that was applied while the client's token was valid.
#[tokio::test]
async fn the_large_body_of_an_unauthenticated_client_is_refused_undecoded() {
    let (port, _) = port().await;
    enable_auth(&port).await;
    let garbage = vec![0xff; MIB];
    for request in [
        RawRequest::grpc("Kv/Txn", framed(false, &garbage)),
        RawRequest::http(Protocol::Http1, "POST", "/v1/txn", garbage.clone()),
        RawRequest::http(Protocol::Http2, "POST", "/v1/txn", garbage.clone()),
        compressed("Kv/Txn", &gzip(&garbage)),
    ] {
        let response = request.send(&port).await.read().await.unwrap();
        assert_eq!(
            (response.reason, response.outcome.as_deref()),
            (Some(Reason::Unauthenticated), Some("unknown"))
        );
    }
    released(&port).await;
}

fn for_another_cluster() -> RawRequest {
    RawRequest::list(Protocol::Http2).header(CLUSTER_ID, "8")
}

#[tokio::test]
async fn unread_refusals_of_requests_that_were_not_admitted_are_bounded() {
    let port = Port::open_with(long_timeout_limits(), 9, long_timeouts()).await;
    let mut connection = Http2Connection::open(port.address).await;
    let mut unread = Vec::new();
    let mut complete = 0;
    while complete < 10 {
        let (response, mut body) = connection.begin(&for_another_cluster()).await;
        let _ = body.send_data(Bytes::new(), true);
        let response = response.await.unwrap();
        assert_eq!(response.status(), http::StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers()[OUTCOME], "not-applied");
        if response.body().is_end_stream() {
            complete += 1;
        } else {
            unread.push(response);
        }
        assert!(unread.len() <= 512, "the server keeps a body for every refusal");
    }
    assert!(!unread.is_empty(), "the first refusals have a body");
    assert_eq!((port.reserved_bytes(), port.script.seen().len()), (0, 0));
}

#[tokio::test]
async fn an_unread_refusal_of_a_request_that_was_not_admitted_has_a_time_limit() {
    let hour = Duration::from_secs(3600);
    let timeouts = Timeouts { unread: Duration::from_millis(100), idle: hour, ..Timeouts::default() };
    let port = Port::open_with(long_timeout_limits(), 9, timeouts).await;
    let mut connection = Http2Connection::open(port.address).await;
    let (_response, mut request) = connection.begin(&for_another_cluster()).await;
    let reset =
        tokio::time::timeout(TIMEOUT, std::future::poll_fn(|context| request.poll_reset(context))).await;
    assert_eq!(reset.expect("the stream is reset in time").unwrap(), h2::Reason::CANCEL);
}

/// A transaction whose comparison always fails: it would update the key `k`, but gets it instead.
fn update_or_get() -> v1::TxnRequest {
    let operation = |op| vec![v1::Op { op: Some(op) }];
    let operand = Some(v1::compare::Operand::ModRevision(1_000_000));
    let mut compare = v1::Compare { key: "k".to_owned(), operand, ..Default::default() };
    compare.set_result(v1::compare::Result::Equal);
    v1::TxnRequest {
        compare: vec![compare],
        success: operation(v1::op::Op::Set(set("k", "v"))),
        failure: operation(v1::op::Op::Get(get("k"))),
        ..Default::default()
    }
}

#[tokio::test]
async fn transactions_with_else_get_run_as_concurrently_as_sets() {
    let port = Port::open(long_timeout_limits()).await;
    store(&port, "k", vec![b'v'; KIB]).await;
    port.script.clear_seen();
    port.script.hold_writes();
    let kv = KvClient::new(port.channel().await);
    let mut calls = JoinSet::new();
    for _ in 0..200 {
        let mut kv = kv.clone();
        calls.spawn(async move { kv.txn(update_or_get()).await });
    }
    until("the node has all of them", || writes(&port) == 200).await;
    port.script.release();
    for response in calls.join_all().await {
        assert!(!response.unwrap().into_inner().succeeded);
    }
    released(&port).await;
}

#[tokio::test]
async fn a_value_that_grew_after_the_estimate_is_counted_and_returned() {
    let port = Port::open_with(long_timeout_limits(), 9, long_timeouts()).await;
    port.script.hold_writes();
    let mut grow = RawRequest::set(Protocol::Grpc, MIB).send(&port).await;
    until("the node has the Set", || writes(&port) == 1).await;
    let mut txn =
        RawRequest::grpc("Kv/Txn", framed(false, &update_or_get().encode_to_vec())).send(&port).await;
    until("the node has the transaction", || writes(&port) == 2).await;
    port.script.release();
    assert_eq!(grow.read().await.unwrap().reason, None);
    txn.read_head().await.unwrap();
    until("only the value is counted", || (MIB..MIB + 64 * KIB).contains(&port.reserved_bytes())).await;
    let response = txn.read().await.unwrap();
    assert!(response.reason.is_none() && response.body_bytes > MIB, "{response:?}");
    released(&port).await;
}

fn gzip(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(message).unwrap();
    encoder.finish().unwrap()
}

/// Replaces the uncompressed size in the trailer.
fn claiming(size_bytes: u32, mut gzip: Vec<u8>) -> Vec<u8> {
    *gzip.last_chunk_mut().unwrap() = size_bytes.to_le_bytes();
    gzip
}

fn compressed(method: &str, gzip: &[u8]) -> RawRequest {
    RawRequest::grpc(method, framed(true, gzip)).header("grpc-encoding", "gzip")
}

#[tokio::test]
async fn a_gzip_request_is_served_and_counts_with_its_uncompressed_size() {
    let port = Port::open(long_timeout_limits()).await;
    for value in ["v".to_owned(), "v".repeat(MIB)] {
        port.script.clear_seen();
        port.script.hold();
        let mut exchange = compressed("Kv/Set", &gzip(&set("k", &value).encode_to_vec())).send(&port).await;
        until("the node has the write", || writes(&port) == 1).await;
        assert!(port.reserved_bytes() > value.len());
        port.script.release();
        assert_eq!(exchange.read().await.unwrap().reason, None);
        let stored =
            KvClient::new(port.channel().await).get(get("k")).await.unwrap().into_inner().kv.unwrap();
        assert!(stored.value == value);
    }
    released(&port).await;
}

#[tokio::test]
async fn the_size_limit_and_the_decode_guard_apply_after_decompression() {
    let (port, _) = port().await;
    let too_large = gzip(&set_of_wire_size(Limits::default().max_request_bytes + 1).encode_to_vec());
    let fits = gzip(&set("k", "v".repeat(MIB)).encode_to_vec());
    // Without the decode guard, this transaction would be decoded and only then rejected for too many operations.
    let operation = v1::Op { op: Some(v1::op::Op::Get(get("k"))) };
    let many =
        gzip(&v1::TxnRequest { success: vec![operation; 50_000], ..Default::default() }.encode_to_vec());
    for (case, request, reason) in [
        ("too large", compressed("Kv/Set", &too_large), Reason::RequestTooLarge),
        ("too many fields", compressed("Kv/Txn", &many), Reason::InvalidRequest),
        (
            "too large, claims less",
            compressed("Kv/Set", &claiming(10, too_large.clone())),
            Reason::InvalidRequest,
        ),
        ("fits, claims less", compressed("Kv/Set", &claiming(10, fits.clone())), Reason::InvalidRequest),
        (
            "fits, claims more",
            compressed("Kv/Set", &claiming(u32::MAX, fits.clone())),
            Reason::RequestTooLarge,
        ),
        (
            "a small second member",
            compressed("Kv/Set", &[too_large, gzip(b"")].concat()),
            Reason::InvalidRequest,
        ),
        ("not gzip", compressed("Kv/Set", &[0; 32]), Reason::InvalidRequest),
        (
            "deflate",
            RawRequest::grpc("Kv/Watch", framed(true, &fits)).header("grpc-encoding", "deflate"),
            Reason::UnsupportedEncoding,
        ),
        ("no encoding", RawRequest::grpc("Kv/Set", framed(true, &fits)), Reason::InvalidRequest),
    ] {
        let response = request.send(&port).await.read().await.unwrap();
        assert_eq!(
            (response.reason, response.outcome.as_deref()),
            (Some(reason), Some("not-applied")),
            "{case}"
        );
    }
    assert_eq!(port.script.seen(), []);
    released(&port).await;
}

#[tokio::test]
async fn a_call_has_exactly_one_whole_message() {
    let (port, _) = port().await;
    let whole = RawRequest::set(Protocol::Grpc, 1).body;
    for body in [whole.repeat(2), [&whole[..], &[0]].concat(), whole[..whole.len() - 1].to_vec(), Vec::new()]
    {
        let response = RawRequest::grpc("Kv/Set", body.clone()).send(&port).await.read().await.unwrap();
        assert_eq!(response.reason, Some(Reason::InvalidRequest), "{body:?}");
    }
    assert_eq!(port.script.seen(), []);
    let mut in_pieces = RawRequest::grpc("Kv/Set", whole.clone()).begin(&port).await;
    for _ in &whole {
        in_pieces.send_part(1).await;
    }
    in_pieces.send_rest().await;
    assert_eq!(in_pieces.read().await.unwrap().reason, None);
}

#[tokio::test]
async fn nothing_is_reserved_for_a_message_that_is_only_announced() {
    let port = Port::open(long_timeout_limits()).await;
    for protocol in PROTOCOLS {
        let mut exchange = RawRequest::set(protocol, MIB).begin(&port).await;
        exchange.send_part(64 * KIB).await;
        until("the part is counted", || port.reserved_bytes() >= 64 * KIB).await;
        assert!(port.reserved_bytes() < 128 * KIB, "{protocol:?}: {}", port.reserved_bytes());
        drop(exchange);
        released(&port).await;
    }
}

#[tokio::test]
async fn a_stream_that_sends_far_ahead_of_its_responses_is_closed() {
    /// One user's memory limit for streams.
    const MAX_QUEUED_BYTES: usize = 192 * MIB;
    let port = Port::open_with(long_timeout_limits(), 9, long_timeouts()).await;
    let mut connection = Http2Connection::open(port.address).await;
    let (response, mut body) = connection.begin(&RawRequest::grpc("Lease/KeepAlive", Vec::new())).await;
    let response = response.await.unwrap();
    // An unknown field pads each message, so that there are few of them.
    let message =
        [&v1::KeepAliveRequest { id: 7 }.encode_to_vec()[..], &[0x7a, 0xa0, 0x1f], &[0; 4000]].concat();
    let burst = Bytes::from(framed(false, &message).repeat(64));
    port.script.hold();
    let mut sent_bytes = 0;
    while port.reserved_bytes() < MAX_QUEUED_BYTES - 32 * KIB {
        body.send_data(burst.clone(), false).unwrap();
        sent_bytes += burst.len();
        let expected_bytes = sent_bytes.saturating_sub(MIB).min(MAX_QUEUED_BYTES - 32 * KIB);
        until("what was sent is counted", || port.reserved_bytes() >= expected_bytes).await;
    }
    for _ in 0..4 {
        let _ = body.send_data(burst.clone(), false);
    }
    // The round trips let the rest arrive while the queue is full.
    for _ in 0..64 {
        let livez = RawRequest::http(Protocol::Http2, "GET", "/livez", Vec::new());
        connection.begin(&livez).await.0.await.unwrap();
    }
    assert!(port.reserved_bytes() <= MAX_QUEUED_BYTES + MIB, "{}", port.reserved_bytes());
    port.script.release();
    connection.open_window();
    let mut response = response.into_body();
    while let Some(data) = response.data().await {
        let _ = response.flow_control().release_capacity(data.unwrap().len());
    }
    let trailers = response.trailers().await.unwrap().expect("a status");
    assert_eq!(reason(&Status::from_header_map(&trailers).unwrap()), Reason::Overloaded);
    released(&port).await;
}

#[tokio::test]
async fn idle_anonymous_streams_leave_memory_for_probes() {
    let port = Port::open_with(long_timeout_limits(), 9, long_timeouts()).await;
    let mut connection = Http2Connection::open(port.address).await;
    let health = framed(false, &[]);
    let watch = RawRequest::http(Protocol::Grpc, "POST", "/grpc.health.v1.Health/Watch", Vec::new())
        .header("content-type", "application/grpc");
    let mut streams = Vec::new();
    // Large streams fill most of the allowance, and small ones the rest.
    for request in [watch.clone().header("padding", &"p".repeat(15 * KIB)), watch] {
        loop {
            let (response, mut body) = connection.begin(&request).await;
            let _ = body.send_data(health.clone().into(), true);
            let response = response.await.unwrap();
            if response.headers().contains_key(Status::GRPC_STATUS) {
                break;
            }
            streams.push(response);
        }
    }
    assert!(port.reserved_bytes() > 15 * MIB);
    let livez =
        RawRequest::http(Protocol::Http1, "GET", "/livez", Vec::new()).header("padding", &"p".repeat(KIB));
    assert_eq!(livez.send(&port).await.read().await.unwrap().reason, None);
}

#[tokio::test]
async fn empty_headers_count_against_the_memory_reservation_and_are_limited() {
    let port = Port::open(long_timeout_limits()).await;
    let mut request = RawRequest::set(Protocol::Grpc, 1);
    for _ in 0..90 {
        request.head.headers.append("a", http::HeaderValue::from_static(""));
    }
    let _exchange = request.clone().begin(&port).await;
    until("the headers are counted", || port.reserved_bytes() > 18 * KIB).await;

    for _ in 0..10 {
        request.head.headers.append("a", http::HeaderValue::from_static(""));
    }
    let mut connection = Http2Connection::open(port.address).await;
    let (response, _body) = connection.begin(&request).await;
    let status = Status::from_header_map(response.await.unwrap().headers()).unwrap();
    assert_eq!(reason(&status), Reason::RequestTooLarge);
}

#[tokio::test]
async fn a_page_of_tiny_pairs_counts_with_their_overhead() {
    let port = Port::open_with(long_timeout_limits(), 9, long_timeouts()).await;
    for key in 0..1000 {
        let set = Command::Set { key: key.to_string().into(), value: Bytes::new(), if_mod_revision: None };
        port.handle.request(ClientRequest::Write(set), RequestOptions::default()).await.unwrap();
    }
    let mut list = RawRequest::list(Protocol::Http2).send(&port).await;
    list.read_head().await.unwrap();
    let reserved_bytes = port.reserved_bytes();
    assert!(reserved_bytes >= list.read().await.unwrap().body_bytes);
}

#[tokio::test]
async fn a_waiting_write_counts_with_its_encoded_copy_unless_it_is_small() {
    let port = Port::open(long_timeout_limits()).await;
    port.script.hold();
    for protocol in PROTOCOLS {
        for (value_bytes, expected) in [(3 * KIB, 0..10 * KIB), (MIB, 2 * MIB..2 * MIB + 16 * KIB)] {
            port.script.clear_seen();
            let exchange = RawRequest::set(protocol, value_bytes).send(&port).await;
            until("the node has the write", || writes(&port) == 1).await;
            assert!(expected.contains(&port.reserved_bytes()), "{protocol:?}: {}", port.reserved_bytes());
            drop(exchange);
            released(&port).await;
        }
    }
}
