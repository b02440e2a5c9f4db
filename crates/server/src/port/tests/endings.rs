//! Every way that a request can end, over every protocol: its memory is counted until then, and released afterwards.

use lograft_node::config::limits::KIB;

use super::wire::{Exchange, PROTOCOLS, Protocol, RawRequest, framed, store, until};
use super::*;
use crate::port::connection::Timeouts;

const VALUE_BYTES: usize = 256 * KIB;

/// The total size of the values in a List response that is left unread.
const LIST_BYTES: usize = 2 * MIB;

/// No time limit ends a request, unless a test shortens one.
pub(super) fn long_timeout_limits() -> Limits {
    Limits { request_timeout_ms: 600_000, ..Limits::default() }
}

pub(super) fn long_timeouts() -> Timeouts {
    Timeouts { unread: Duration::from_secs(600), ..Timeouts::default() }
}

async fn open() -> Port {
    Port::open_with(long_timeout_limits(), 9, long_timeouts()).await
}

pub(super) async fn released(port: &Port) {
    until("all memory is released", || port.reserved_bytes() == 0).await;
}

/// One test for each ending and protocol.
macro_rules! endings {
    ($($ending:ident,)*) => {$(
        mod $ending {
            use super::PROTOCOLS;

            #[tokio::test]
            async fn grpc() {
                super::$ending(PROTOCOLS[0]).await;
            }

            #[tokio::test]
            async fn http1() {
                super::$ending(PROTOCOLS[1]).await;
            }

            #[tokio::test]
            async fn http2() {
                super::$ending(PROTOCOLS[2]).await;
            }
        }
    )*};
}

endings! {
    success,
    success_read_late,
    success_never_read,
    error_of_the_node,
    denial,
    malformed,
    too_large,
    body_never_finished,
    hangup_while_sending,
    hangup_while_waiting_for_a_leader,
    cancelled_while_waiting_for_a_leader,
    hangup_while_unread,
    cancelled_while_unread,
    stream_cancelled,
    hangup_on_a_stream,
    token_revoked_on_a_stream,
}

async fn ends_with(port: &Port, exchange: &mut Exchange, reason: Option<Reason>) {
    assert_eq!(exchange.read().await.unwrap().reason, reason);
    released(port).await;
}

/// A Set that waits in the node.
async fn waiting_set(port: &Port, protocol: Protocol) -> Exchange {
    port.script.hold();
    let exchange = RawRequest::set(protocol, VALUE_BYTES).send(port).await;
    until("the node has the write", || !port.script.seen().is_empty()).await;
    assert!(port.reserved_bytes() >= VALUE_BYTES, "{}", port.reserved_bytes());
    exchange
}

/// Stores values whose JSON is larger than the buffers of a socket, because every character needs an escape.
async fn fill(port: &Port) {
    for key in ["a", "b"] {
        store(port, key, vec![1; LIST_BYTES / 2]).await;
    }
    port.script.clear_seen();
}

async fn unread_list(port: &Port, protocol: Protocol) -> Exchange {
    fill(port).await;
    let mut exchange = RawRequest::list(protocol).send(port).await;
    exchange.read_head().await.unwrap();
    // This round trip gives the server time to write as much of the List as it can.
    RawRequest::set(protocol, 1).send(port).await.read().await.unwrap();
    assert!(port.reserved_bytes() >= LIST_BYTES, "{}", port.reserved_bytes());
    exchange
}

async fn open_stream(port: &Port, watch: RawRequest) -> Exchange {
    let mut exchange = watch.send(port).await;
    exchange.read_head().await.unwrap();
    assert!(port.reserved_bytes() > 0);
    exchange
}

async fn refused(port: &Port, request: RawRequest, reason: Reason) {
    let mut exchange = request.begin(port).await;
    until("the head is counted", || port.reserved_bytes() > 0).await;
    exchange.send_rest().await;
    ends_with(port, &mut exchange, Some(reason)).await;
}

async fn success(protocol: Protocol) {
    let port = open().await;
    let mut exchange = waiting_set(&port, protocol).await;
    port.script.release();
    ends_with(&port, &mut exchange, None).await;
}

async fn success_read_late(protocol: Protocol) {
    let port = open().await;
    let mut exchange = unread_list(&port, protocol).await;
    let response = exchange.read().await.unwrap();
    assert!(response.reason.is_none() && response.body_bytes > LIST_BYTES, "{response:?}");
    released(&port).await;
}

async fn success_never_read(protocol: Protocol) {
    let timeouts = Timeouts { unread: Duration::from_millis(100), ..Timeouts::default() };
    let port = Port::open_with(long_timeout_limits(), 9, timeouts).await;
    fill(&port).await;
    port.script.hold();
    let mut exchange = RawRequest::list(protocol).send(&port).await;
    until("the node has the read", || !port.script.seen().is_empty()).await;
    assert!(port.reserved_bytes() > 0);
    port.script.release();
    released(&port).await;
    exchange.read().await.expect_err("the connection is closed");
}

async fn error_of_the_node(protocol: Protocol) {
    let port = open().await;
    let mut exchange = waiting_set(&port, protocol).await;
    port.script.fail_with(RequestError::NoLeader { waited_ms: 5000 });
    port.script.release();
    if protocol == Protocol::Http2 {
        // Only over HTTP/2 can an error stay unread: in gRPC it has no body, and in HTTP/1.1 it fits the socket buffer.
        exchange.read_head().await.unwrap();
        assert!(port.reserved_bytes() > 0);
    }
    ends_with(&port, &mut exchange, Some(Reason::NoLeader)).await;
}

async fn denial(protocol: Protocol) {
    let port = open().await;
    let secret = enable_auth(&port).await;
    for value_bytes in [1, VALUE_BYTES] {
        refused(&port, RawRequest::set(protocol, value_bytes), Reason::Unauthenticated).await;
    }
    let role = Role { operator: true, ..Role::default() };
    change_auth(&port, AccessChange::SetRole { name: "root".to_owned(), role }).await;
    refused(&port, RawRequest::set(protocol, VALUE_BYTES).token(&secret), Reason::PermissionDenied).await;
}

async fn malformed(protocol: Protocol) {
    let garbage = vec![0xff; VALUE_BYTES];
    let request = match protocol {
        Protocol::Grpc => RawRequest::grpc("Kv/Txn", framed(false, &garbage)),
        Protocol::Http1 | Protocol::Http2 => RawRequest::http(protocol, "POST", "/v1/txn", garbage),
    };
    refused(&open().await, request, Reason::InvalidRequest).await;
}

async fn too_large(protocol: Protocol) {
    let reason = if protocol == Protocol::Grpc { Reason::RequestTooLarge } else { Reason::ValueTooLarge };
    refused(&open().await, RawRequest::set(protocol, 2 * MIB), reason).await;
}

async fn body_never_finished(protocol: Protocol) {
    let port = Port::open(Limits { request_timeout_ms: 100, ..Limits::default() }).await;
    let mut exchange = RawRequest::set(protocol, VALUE_BYTES).begin(&port).await;
    exchange.send_part(VALUE_BYTES / 2).await;
    ends_with(&port, &mut exchange, Some(Reason::RequestTimeout)).await;
    assert_eq!(port.script.seen(), []);
}

async fn hangup_while_sending(protocol: Protocol) {
    let port = open().await;
    let mut exchange = RawRequest::set(protocol, VALUE_BYTES).begin(&port).await;
    exchange.send_part(VALUE_BYTES / 2).await;
    until("the part is counted", || port.reserved_bytes() >= VALUE_BYTES / 2).await;
    drop(exchange);
    released(&port).await;
    assert_eq!(port.script.seen(), []);
}

async fn hangup_while_waiting_for_a_leader(protocol: Protocol) {
    let port = open().await;
    drop(waiting_set(&port, protocol).await);
    released(&port).await;
    assert_eq!(port.script.seen().len(), 1, "a hangup proposes nothing");
}

async fn cancelled_while_waiting_for_a_leader(protocol: Protocol) {
    let port = open().await;
    let mut exchange = waiting_set(&port, protocol).await;
    exchange.cancel().await;
    released(&port).await;
}

async fn hangup_while_unread(protocol: Protocol) {
    let port = open().await;
    drop(unread_list(&port, protocol).await);
    released(&port).await;
}

async fn cancelled_while_unread(protocol: Protocol) {
    let port = open().await;
    let mut exchange = unread_list(&port, protocol).await;
    exchange.cancel().await;
    if protocol == Protocol::Http1 {
        // The client has closed only its own direction, and may still get the response.
        let _ = exchange.read().await;
    }
    released(&port).await;
}

async fn stream_cancelled(protocol: Protocol) {
    let port = open().await;
    let mut exchange = open_stream(&port, RawRequest::watch(protocol)).await;
    exchange.cancel().await;
    released(&port).await;
}

async fn hangup_on_a_stream(protocol: Protocol) {
    let port = open().await;
    drop(open_stream(&port, RawRequest::watch(protocol)).await);
    released(&port).await;
}

async fn token_revoked_on_a_stream(protocol: Protocol) {
    let port = open().await;
    let secret = enable_auth(&port).await;
    let mut exchange = open_stream(&port, RawRequest::watch(protocol).token(&secret)).await;
    revoke_token(&port, &secret).await;
    // The memory is released even if the client never reads the error.
    released(&port).await;
    ends_with(&port, &mut exchange, Some(Reason::Unauthenticated)).await;
}

/// HTTP/2 flow control does not apply to headers, so only a full socket keeps such a response in the server.
#[tokio::test]
async fn an_error_without_a_body_is_counted_until_it_is_written() {
    const PADDING_BYTES: usize = 12 * KIB;
    let port = open().await;
    fill(&port).await;
    let round_trips = async || {
        for _ in 0..50 {
            RawRequest::set(Protocol::Http1, 1).send(&port).await.read().await.unwrap();
        }
    };
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(256 << 10).unwrap();
    let (mut unread, writer) = socket.connect(port.address).await.unwrap().into_split();
    // The client's HTTP library reads from a pipe that stays empty, instead of from the socket.
    let (silent, _open) = tokio::io::duplex(1);
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(1 << 30).initial_connection_window_size(1 << 30);
    let (mut sender, connection) = builder.handshake(tokio::io::join(silent, writer)).await.unwrap();
    let connection = tokio::spawn(connection);
    let mut send = async |request: RawRequest| {
        std::future::poll_fn(|context| sender.poll_ready(context)).await.unwrap();
        let head = http::Request::from_parts(request.head, ());
        let (response, mut body) = sender.send_request(head, false).unwrap();
        body.send_data(bytes::Bytes::from(request.body), true).unwrap();
        (response, body)
    };
    let _list = send(RawRequest::list(Protocol::Http2)).await;
    unread.read_exact(&mut [0; KIB]).await.unwrap();
    // The round trips give the server time to fill the socket.
    round_trips().await;
    let list_bytes = port.reserved_bytes();
    assert!(list_bytes >= LIST_BYTES, "{list_bytes}");

    port.script.clear_seen();
    port.script.fail_with(RequestError::NoLeader { waited_ms: 5000 });
    let _error = send(RawRequest::set(Protocol::Grpc, 1).header("padding", &"p".repeat(PADDING_BYTES))).await;
    until("the node has the write", || writes(&port) == 1).await;
    round_trips().await;
    assert!(port.reserved_bytes() > list_bytes + PADDING_BYTES, "{} {list_bytes}", port.reserved_bytes());
    connection.abort();
    drop(unread);
    released(&port).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs TCP_NOTSENT_LOWAT")]
async fn an_unread_response_waits_in_the_node_and_not_in_the_kernel() {
    let port = open().await;
    store(&port, "large", vec![b'v'; 2 * VALUE_BYTES]).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(16 << 10).unwrap();
    let mut client = socket.connect(port.address).await.unwrap();
    client
        .write_all(b"GET /v1/kv/large HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    client.readable().await.unwrap();

    // The round trips give the server time to fill the socket.
    for _ in 0..20 {
        RawRequest::set(Protocol::Http1, 1).send(&port).await.read().await.unwrap();
    }
    assert!(port.reserved_bytes() >= VALUE_BYTES, "{}", port.reserved_bytes());

    assert!(client.read_to_end(&mut Vec::new()).await.unwrap() > 2 * VALUE_BYTES);
    released(&port).await;
}
