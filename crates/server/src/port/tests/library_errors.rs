//! Errors that originate in a library get a reason, and quote little of the request.

use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use super::wire::{Protocol, RawRequest, framed};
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

/// `docs/reference/errors.md` lists these responses.
#[tokio::test]
async fn the_http_library_rejects_a_head_that_it_cannot_parse() {
    let (port, _) = port().await;
    for (head, expected) in [
        ("GET / HTTP/1.1\r\nno colon\r\n\r\n".to_owned(), "HTTP/1.1 400"),
        (format!("GET /{} HTTP/1.1\r\n\r\n", "p".repeat(65_534)), "HTTP/1.1 414"),
        (format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101)), "HTTP/1.1 431"),
    ] {
        let mut stream = TcpStream::connect(port.address).await.unwrap();
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&status), expected);
    }
}
