//! Tests a load balancer as the only endpoint, and the error responses of proxies.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use lograft_client::{Client, Outcome, v1};
use lograft_harness::balancer::Balancer;
use lograft_server::scripted_node::Port;
use lograft_types::ClusterId;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::codegen::http::Response;

use super::setup::{connect, node, soon, text};

/// How a proxy responds if its backend is down.
#[derive(Clone, Copy)]
enum Refusal {
    /// With an HTML page, as nginx does.
    BadGateway,
    /// With a gRPC status, as Envoy does.
    Unavailable,
}

/// Starts an HTTP/2 server that refuses every request.
async fn refusing(refusal: Refusal) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move |stream| async move {
        let mut connection = h2::server::handshake(stream).await?;
        while let Some((_request, mut respond)) = connection.accept().await.transpose()? {
            match refusal {
                Refusal::BadGateway => {
                    let head = Response::builder().status(502).header("content-type", "text/html");
                    let mut body = respond.send_response(head.body(()).unwrap(), false)?;
                    body.send_data(Bytes::from("<html>502 Bad Gateway</html>"), true)?;
                }
                Refusal::Unavailable => {
                    respond
                        .send_response(tonic::Status::unavailable("no healthy upstream").into_http(), true)?;
                    connection.graceful_shutdown();
                }
            }
        }
        Ok::<_, h2::Error>(())
    };
    tokio::spawn(async move {
        loop {
            tokio::spawn(serve(listener.accept().await.unwrap().0));
        }
    });
    address
}

/// Sends each kind of request with a new client, whose first connection goes to the first backend.
async fn assert_all_are_retried(backends: &[SocketAddr]) {
    let fresh = async || connect(Balancer::start(backends).await.address);
    let revision = fresh().await.set("k", "v").await.unwrap();
    assert_eq!(text(&fresh().await, "k").await.unwrap(), "v");
    assert_eq!(fresh().await.list("").await.unwrap()[0].revision(), revision);
    assert_eq!(fresh().await.mirror("").await.unwrap().snapshot().len(), 1);
    fresh().await.lock("job").await.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn a_new_client_skips_the_dead_backends_of_a_load_balancer() {
    let (port, _) = node().await;
    let dead = super::dead().await.parse().unwrap();
    let backends = [dead, dead, port.address];
    assert_all_are_retried(&backends).await;
    let client = connect(Balancer::start(&backends).await.address);
    client.raw().transfer_leadership(String::new()).await.unwrap();
}

#[tokio::test]
async fn requests_in_flight_survive_the_death_of_their_backend() {
    let (port, _) = node().await;
    let balancer = Balancer::start(&[port.address; 2]).await;
    let client = connect(&balancer.address);
    let mut watch = client.watch("k").start().await.unwrap();
    port.script.clear_seen();
    port.script.hold();
    let die = async {
        while port.script.seen().len() < 3 {
            tokio::task::yield_now().await;
        }
        balancer.set_up(0, false);
        port.script.release();
    };
    let (set, get, list, ()) = tokio::join!(client.set("k", "v"), client.get("k"), client.list(""), die);
    assert!(get.is_ok() && list.is_ok(), "{get:?} {list:?}");
    assert_eq!(soon(watch.next()).await.unwrap().unwrap().revision(), Some(set.unwrap()));
    assert_eq!(client.get("k").await.unwrap().unwrap().version(), 1, "the write is applied once");
}

#[tokio::test]
async fn a_backend_of_another_cluster_gets_no_write() {
    let (home, _) = node().await;
    let stray = Port::open_in(ClusterId::new(8)).await;
    let balancer = Balancer::start(&[home.address, stray.address, home.address]).await;
    let client = connect(&balancer.address);
    client.set("k", "first").await.unwrap();
    balancer.set_up(0, false);
    client.set("k", "second").await.unwrap();
    assert_eq!(text(&connect(home.address), "k").await.unwrap(), "second");
}

#[tokio::test]
async fn a_lease_survives_a_hanging_backend() {
    let (port, _) = node().await;
    let (hanging, _) = node().await;
    let balancer = Balancer::start(&[hanging.address, port.address]).await;
    let lease = connect(&balancer.address).lease(Duration::from_secs(6)).await.unwrap();
    // Scripted nodes do not replicate. The longer TTL shows which node has renewed the lease.
    let grant = v1::GrantRequest { id: lease.id(), ttl_ms: 60_000, ..Default::default() };
    connect(port.address).raw().grant(grant).await.unwrap();
    hanging.script.hold();
    while lease.until() < Instant::now() + Duration::from_secs(6) {
        assert!(lease.is_held());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn the_refusal_of_a_proxy_is_retried() {
    for refusal in [Refusal::BadGateway, Refusal::Unavailable] {
        let (port, _) = node().await;
        assert_all_are_retried(&[refusing(refusal).await, port.address]).await;
    }
}

#[tokio::test]
async fn the_error_page_of_a_proxy_is_reported_as_such() {
    let endpoint = refusing(Refusal::BadGateway).await.to_string();
    let client = Client::builder().endpoints(&endpoint).timeout(Duration::from_secs(3)).build().unwrap();
    let (get, set, watch) = tokio::join!(client.get("k"), client.set("k", ""), client.watch("k").start());
    let errors = [get.unwrap_err(), set.unwrap_err(), watch.unwrap_err()];
    for error in &errors {
        assert!(error.to_string().contains("HTTP 502 Bad Gateway"), "{error}");
    }
    assert!(errors[0].is_transient());
    assert_eq!(errors[1].outcome(), Outcome::Unknown, "the proxy may have forwarded the write");
}
