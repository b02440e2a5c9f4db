use std::net::SocketAddr;

use lograft_config::{HttpUrl, Layers};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

async fn bound() -> (Lifecycle, SocketAddr) {
    let mut config = ServerConfig::from_layers(&Layers::load(&[], &|_| None).unwrap()).unwrap();
    config.listen_client_urls = vec![HttpUrl::parse("http://127.0.0.1:0").unwrap()];
    config.listen_peer_urls.clear();
    let mut lifecycle = Lifecycle::new(&config).unwrap();
    lifecycle.bind(&config).await.unwrap();
    let address = lifecycle.ports().addresses(Audience::Clients)[0];
    (lifecycle, address)
}

async fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn speaks_http_2(address: SocketAddr) -> bool {
    const SETTINGS: u8 = 4;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let mut frame = [0; 4];
    stream.read_exact(&mut frame).await.is_ok() && frame[3] == SETTINGS
}

#[tokio::test]
async fn every_phase_is_alive_and_reports_its_progress_on_the_same_socket() {
    let (mut lifecycle, address) = bound().await;
    for (phase, activity, accepts_grpc) in [
        (Phase::TakingOver, "taking over from etcd", true),
        (Phase::Opening, "loading", false),
        (Phase::Agreeing, "bootstrapping", true),
        (Phase::Joining, "bootstrapping", true),
        (Phase::Loading, "loading", false),
        (Phase::Repairing, "repairing", true),
        (Phase::Loading, "loading", false),
        (Phase::OutOfService, "out of service", true),
    ] {
        lifecycle.enter(phase, "begun");
        for path in ["/livez", "/health?serializable=true"] {
            let response = get(address, path).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{phase:?} {path}: {response}");
        }
        lifecycle.report("half done");
        for path in ["/readyz", "/health", "/v1/kv/key"] {
            let response = get(address, path).await;
            assert!(response.starts_with("HTTP/1.1 503"), "{phase:?} {path}: {response}");
            assert!(response.contains(&format!("{activity}: half done")), "{phase:?} {path}: {response}");
        }
        assert_eq!(speaks_http_2(address).await, accepts_grpc, "{phase:?}");
    }
}

#[tokio::test]
#[should_panic(expected = "Serving cannot follow Repairing")]
async fn a_repaired_node_loads_its_files_again_before_it_serves() {
    let (mut lifecycle, _) = bound().await;
    lifecycle.enter(Phase::Loading, "");
    lifecycle.enter(Phase::Repairing, "");
    lifecycle.enter_serving();
}

#[tokio::test]
async fn a_long_step_reports_how_much_is_done() {
    let (mut lifecycle, address) = bound().await;
    lifecycle.enter(Phase::Loading, "begun");
    lifecycle.progress("reading")(3, 12);
    assert!(get(address, "/readyz").await.contains("loading: reading (25 %)"));
}
