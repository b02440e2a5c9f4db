use std::net::SocketAddr;

use lograft_config::{HttpUrl, Layers};
use lograft_service::START_WAIT;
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
    for (phase, activity) in [
        (Phase::TakingOver, "taking over from etcd"),
        (Phase::Opening, "loading"),
        (Phase::Agreeing, "bootstrapping"),
        (Phase::Joining, "bootstrapping"),
        (Phase::Loading, "loading"),
        (Phase::Repairing, "repairing"),
        (Phase::Loading, "loading"),
        (Phase::OutOfService, "out of service"),
    ] {
        lifecycle.enter(phase, "begun");
        let begun = Instant::now();
        for path in ["/livez", "/health?serializable=true"] {
            let response = get(address, path).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{phase:?} {path}: {response}");
        }
        lifecycle.report("half done");
        for path in ["/readyz", "/health"] {
            let response = get(address, path).await;
            assert!(response.starts_with("HTTP/1.1 503"), "{phase:?} {path}: {response}");
            assert!(response.contains(&format!("{activity}: half done")), "{phase:?} {path}: {response}");
        }
        assert!(begun.elapsed() < START_WAIT, "{phase:?}: a probe has waited");
    }
}

#[tokio::test]
async fn a_long_load_fails_requests_after_the_wait_and_completes_no_grpc_handshake() {
    let (mut lifecycle, address) = bound().await;
    lifecycle.enter(Phase::Loading, "begun");
    let begun = Instant::now();
    let handshake = tokio::spawn(speaks_http_2(address));
    let response = get(address, "/v1/kv/key").await;
    assert!(begun.elapsed() >= START_WAIT);
    assert!(response.starts_with("HTTP/1.1 503") && response.contains("loading: begun"), "{response}");
    assert!(!handshake.await.unwrap());
}

#[tokio::test]
async fn a_request_waits_through_all_phases_until_the_start_has_ended() {
    let (mut lifecycle, address) = bound().await;
    let begun = Instant::now();
    let request = tokio::spawn(get(address, "/v1/kv/key"));
    for phase in [Phase::Opening, Phase::Joining, Phase::Loading, Phase::Repairing, Phase::Loading] {
        lifecycle.enter(phase, "begun");
        get(address, "/livez").await;
    }
    lifecycle.enter(Phase::OutOfService, "for good");
    assert!(request.await.unwrap().contains("out of service: for good"));
    assert!(begun.elapsed() < START_WAIT);
}

#[tokio::test]
async fn a_grpc_handshake_completes_when_the_gate_opens_or_with_a_request() {
    let (mut lifecycle, address) = bound().await;
    lifecycle.enter(Phase::Loading, "begun");
    let (mut client, connection) =
        h2::client::handshake(TcpStream::connect(address).await.unwrap()).await.unwrap();
    tokio::spawn(connection);
    let probe = axum::http::Request::get("http://localhost/livez").body(()).unwrap();
    assert_eq!(client.send_request(probe, true).unwrap().0.await.unwrap().status(), 200);

    let handshake = tokio::spawn(speaks_http_2(address));
    get(address, "/livez").await;
    assert!(!handshake.is_finished());
    lifecycle.ports().handshake_gate().open();
    assert!(handshake.await.unwrap());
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
