//! Errors that originate in a library get a reason, and quote little of the request.

use lograft_node::config::limits::KIB;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::wire::{Http2Connection, Protocol, RawRequest, framed};
use super::*;

fn call(path: &str, body: Vec<u8>) -> RawRequest {
    RawRequest::http(Protocol::Grpc, "POST", path, body).header("content-type", "application/grpc")
}

#[tokio::test]
async fn a_malformed_health_request_has_a_reason() {
    let (port, _) = port().await;
    for path in ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"] {
        let response = call(path, framed(false, &[0xff; 8])).send(&port).await.read().await.unwrap();
        assert_eq!(response.reason, Some(Reason::InvalidRequest), "{path}");
    }
}

#[tokio::test]
async fn a_reflection_error_has_a_reason_and_quotes_little() {
    let (port, _) = port().await;
    let name = ["n".repeat(4000), "n".repeat(4000)].join(", expected ");
    for (message_request, expected) in [
        (Some(MessageRequest::FileByFilename(name.clone())), Reason::NotFound),
        (Some(MessageRequest::FileContainingSymbol(name)), Reason::NotFound),
        (None, Reason::InvalidRequest),
    ] {
        let request = tokio_stream::once(ServerReflectionRequest { host: String::new(), message_request });
        let mut client = ServerReflectionClient::new(port.channel().await);
        let mut responses = client.server_reflection_info(request).await.unwrap().into_inner();
        let status = responses.message().await.unwrap_err();
        assert!(status.message().len() < 300, "{} bytes", status.message().len());
        assert_eq!(reason(&status), expected);
    }
}

#[tokio::test]
async fn reflection_with_an_unsupported_encoding_has_a_reason() {
    let (port, _) = port().await;
    let request = call("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Vec::new());
    let response = request.header("grpc-encoding", "deflate").send(&port).await.read().await.unwrap();
    assert_eq!(response.reason, Some(Reason::UnsupportedEncoding));
}

#[tokio::test]
async fn a_grpc_path_with_another_content_type_has_a_reason() {
    let (port, _) = port().await;
    let request = RawRequest::http(Protocol::Http1, "POST", "/lograft.v1.Kv/Set", Vec::new());
    assert_eq!(request.send(&port).await.read().await.unwrap().reason, Some(Reason::InvalidRequest));
}

/// The test and the port share one thread, so the port finds all frames at once, like a node that has stood still.
#[tokio::test]
async fn calls_that_are_canceled_before_the_node_reads_them_cut_no_connection() {
    let (port, _) = port().await;
    let mut connection = Http2Connection::open(port.address).await;
    let request = RawRequest::http(Protocol::Http2, "GET", "/livez", Vec::new());
    let mut calls = Vec::new();
    for _ in 0..500 {
        calls.push(connection.begin(&request).await);
    }
    for (_, mut body) in calls {
        body.send_reset(h2::Reason::CANCEL);
    }
    let (response, mut body) = connection.begin(&request).await;
    body.send_data(bytes::Bytes::new(), true).unwrap();
    assert!(response.await.is_ok());
}

/// `docs/reference/errors.md` lists these responses.
#[tokio::test]
async fn the_http_library_rejects_a_head_that_it_cannot_parse() {
    let (port, _) = port().await;
    for (head, expected) in [
        ("GET / HTTP/1.1\r\nno colon\r\n\r\n".to_owned(), "HTTP/1.1 400"),
        (format!("GET /{} HTTP/1.1\r\n\r\n", "p".repeat(16 * KIB)), "HTTP/1.1 431"),
        (format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101)), "HTTP/1.1 431"),
    ] {
        let mut stream = TcpStream::connect(port.address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&status), expected);
    }
}

#[tokio::test]
async fn the_head_of_a_request_holds_the_longest_key_and_little_more() {
    let (port, _) = port().await;
    let secret = enable_auth(&port).await;
    let path = format!("/v1/kv/{}", "%FF".repeat(Limits::default().max_key_bytes));
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let put = RawRequest::http(protocol, "PUT", &path, Vec::new()).token(&secret);
        let put = put.header("padding", &"p".repeat(3 * KIB));
        assert_eq!(put.send(&port).await.read().await.unwrap().reason, None, "{protocol:?}");
    }

    let request = RawRequest::list(Protocol::Http2).header("padding", &"p".repeat(16 * KIB));
    let mut connection = Http2Connection::open(port.address).await;
    assert_eq!(connection.begin(&request).await.0.await.unwrap().status(), 431);
}

#[tokio::test]
async fn a_connection_with_a_long_unfinished_header_block_is_closed() {
    let (port, _) = port().await;
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    // HEADERS and CONTINUATION, each of 16 KiB.
    for kind in [1, 9] {
        sent.extend([0, 0x40, 0, kind, 0, 0, 0, 0, 1]);
        sent.extend([0; 16 * KIB]);
    }
    let mut stream = TcpStream::connect(port.address).await.unwrap();
    stream.write_all(&sent).await.unwrap();

    // A reset counts as closed. A ping would time out only after 40 s.
    let mut received = Vec::new();
    let closed = tokio::time::timeout(Duration::from_secs(15), stream.read_to_end(&mut received)).await;
    assert!(closed.is_ok());
}
