//! Values of `:authority` that name no host. Our HTTP/2 library cannot send them, so the frames are written by hand.

use lograft::proto::etcd::etcdserverpb as pb;
use lograft_harness::TIMEOUT;
use lograft_harness::etcd::bytes;
use lograft_harness::in_process::Cluster;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

// Frame types and flags (RFC 9113 §6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// HPACK strings: nothing, the C++ client's list, a socket, and the Go client 3.5.0's value, also in Huffman code.
const AUTHORITIES: [&[u8]; 5] = [
    b"\x00",
    b"\x0fn1:2379,n2:2379",
    b"\x0frun%2Fetcd.sock",
    b"\x1b#initially=[127.0.0.1:2379]",
    b"\x96\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\x84\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f\xff\xe7",
];

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len().try_into().unwrap(), kind, flags, 0, 0, 0, stream], payload].concat()
}

async fn connect(cluster: &Cluster) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", cluster.nodes[0].client_port)).await.unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    socket
}

/// Puts the key `k` with this header block, and returns the revision.
async fn put(socket: &mut TcpStream, stream: u8, headers: &[u8]) -> i64 {
    let message = pb::PutRequest { key: bytes("k"), ..Default::default() }.encode_to_vec();
    let body = [&[0, 0, 0, 0, message.len() as u8], &message[..]].concat();
    let request = [frame(HEADERS, END_HEADERS, stream, headers), frame(DATA, END_STREAM, stream, &body)];
    let response = exchange(socket, &request.concat()).await;
    let message = response.get(5..).expect("the call succeeds");
    pb::PutResponse::decode(message).unwrap().header.unwrap().revision
}

/// Sends the frames of a request, and returns the body of the response.
async fn exchange(socket: &mut TcpStream, request: &[u8]) -> Vec<u8> {
    socket.write_all(request).await.unwrap();
    let mut response = Vec::new();
    loop {
        let mut head = [0; 9];
        timeout(TIMEOUT, socket.read_exact(&mut head)).await.expect("a frame arrives in time").unwrap();
        let [a, b, c, kind, flags, ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        socket.read_exact(&mut payload).await.unwrap();
        match kind {
            DATA => response.extend(payload),
            RST_STREAM | GOAWAY => panic!("the request was refused: {head:?} {payload:?}"),
            _ => {}
        }
        if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
            return response;
        }
    }
}

#[tokio::test]
async fn calls_with_any_authority_succeed() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    for authority in AUTHORITIES {
        let before = etcd.put("k", "", 0).await.unwrap();
        let mut socket = connect(&cluster).await;
        // POST, http, and three literals that enter the dynamic table: the path, the authority and the content type.
        let literals =
            [b"\x83\x86\x44\x14/etcdserverpb.KV/Put\x41", authority, b"\x5f\x10application/grpc"].concat();
        assert_eq!(put(&mut socket, 1, &literals).await, before + 1);
        // The client refers to the table from now on, and repeats the literals once they are evicted.
        assert_eq!(put(&mut socket, 3, b"\x83\x86\xc0\xbf\xbe").await, before + 2);
        assert_eq!(put(&mut socket, 5, &literals).await, before + 3);
    }
}

#[tokio::test]
async fn an_http_request_with_an_invalid_authority_is_refused() {
    let cluster = Cluster::start(1, &[]).await;
    for authority in AUTHORITIES {
        let mut socket = connect(&cluster).await;
        // A GET, with an allowed name in `Host`.
        let headers = [b"\x82\x86\x44\x08/v1/kv/k\x41", authority, b"\x66\x09localhost"].concat();
        let response = exchange(&mut socket, &frame(HEADERS, END_HEADERS | END_STREAM, 1, &headers)).await;
        let response = String::from_utf8_lossy(&response);
        assert!(response.contains(":authority header is invalid"), "{response}");
    }
}
