//! Idle connections that occupy a connection slot without sending a request.

use lograft_harness::TIMEOUT;
use lograft_harness::process::Cluster;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_without_a_complete_preface_is_closed_on_both_ports() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let mut silent = Vec::new();
    for port in [node.client_port, node.peer_port] {
        for preface in [&b""[..], b"P", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r"] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).await.expect("a connection");
            stream.write_all(preface).await.expect("the connection is open");
            silent.push((port, preface, stream));
        }
    }
    for (port, preface, mut stream) in silent {
        let ended = timeout(TIMEOUT, stream.read(&mut [0])).await;
        let ended = ended.unwrap_or_else(|_| panic!("port {port} is still open after {preface:?}"));
        assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    }
}
