//! Every signal reports the same readiness, and a starting node takes no request that other members would serve.

use std::time::Duration;

use lograft_harness::balancer::Balancer;
use lograft_harness::etcd::assert_fails;
use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::{TIMEOUT, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::Code;

use super::rejoin::{change_members, peer_url};
use super::systemd::Systemd;

/// The error after which etcd's Go client repeats a request on another member.
const NOT_SENT: &str = "there is no connection available";

/// Whether a client that waits for the server's half of the HTTP/2 handshake gets it, as gRPC libraries do.
async fn completes_handshake(node: &Node) -> bool {
    let mut stream = TcpStream::connect(node.endpoint()).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    stream.read_u8().await.is_ok()
}

fn exit_code(node: &Node, arguments: &[&str]) -> i32 {
    run(&[arguments, &["--endpoints", &node.endpoint()]].concat()).0
}

/// Asserts that the node is alive, and that all checks agree on whether it is ready.
async fn assert_ready(cluster: &Cluster, index: usize, is_ready: bool) {
    const SERVING: u32 = 1;
    let node = &cluster.nodes[index];
    assert_eq!(node.http("GET", "/livez", "").await.0, 200);
    assert_eq!(exit_code(node, &["health", "--alive"]), 0);

    for path in ["/readyz", "/health"] {
        let (status, text) = node.http("GET", path, "").await;
        assert_eq!(status, if is_ready { 200 } else { 503 }, "{path}: {text}");
    }
    assert_eq!(exit_code(node, &["health", "--ready"]), if is_ready { 0 } else { 5 });
    let health = cluster.etcd(index).call::<u32>("grpc.health.v1.Health/Check", ()).await;
    assert_eq!(health.is_ok_and(|status| status == SERVING), is_ready);
}

/// Asserts that the node is not ready, and keeps gRPC clients away.
async fn assert_starting(cluster: &Cluster, index: usize) {
    let node = &cluster.nodes[index];
    assert_ready(cluster, index, false).await;
    assert_eq!(exit_code(node, &["status"]), 5);
    assert!(!completes_handshake(node).await);
}

async fn wait_until_ready(cluster: &Cluster, index: usize) {
    let node = &cluster.nodes[index];
    node.eventually_logs("ready to serve client requests").await;
    assert_ready(cluster, index, true).await;
    assert_eq!(exit_code(node, &["status"]), 0);
    assert!(completes_handshake(node).await);
}

/// Starts the first `initial` of `count` nodes as a cluster that has the key `kept`.
async fn start_some(initial: usize, count: usize) -> Cluster {
    let mut cluster = Cluster::new(count);
    for node in &mut cluster.nodes[..initial] {
        node.members = node.members.split(',').take(initial).collect::<Vec<_>>().join(",");
        node.start();
    }
    for node in &mut cluster.nodes[initial..] {
        node.add_flags(&[("initial-cluster-state", "existing")]);
    }
    cluster.ready().await;
    cluster.nodes[0].eventually_sets("kept", "yes").await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_ready_only_once_it_votes() {
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(dir.path());
    let mut cluster = start_some(3, 4).await;
    change_members(&cluster.nodes[0], &["add", "n4", &peer_url(&cluster.nodes[3])]).await;
    // A fourth voter would need a member that is down.
    cluster.nodes[2].kill();
    cluster.nodes[0].eventually_sets("written", "without n3").await;
    systemd.start(&mut cluster.nodes[3]);
    systemd.wait_for_message("does not vote yet");
    assert_starting(&cluster, 3).await;

    // Without a quorum, it may have the last copy of the data.
    cluster.nodes[1].kill();
    systemd.wait_for_message("no leader");
    assert!(completes_handshake(&cluster.nodes[3]).await);

    cluster.nodes[1].start();
    cluster.nodes[2].start();
    systemd.wait_for_message("READY=1");
    wait_until_ready(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_stays_one_is_ready_under_both_commands() {
    for start in [Node::start, Node::start_as_etcd] {
        let mut cluster = start_some(1, 2).await;
        let url = peer_url(&cluster.nodes[1]);
        change_members(&cluster.nodes[0], &["add", "n2", &url, "--no-auto-promote"]).await;
        start(&mut cluster.nodes[1]);
        wait_until_ready(&cluster, 1).await;
        assert_eq!(cluster.nodes[1].http("GET", "/readyz/non_learner", "").await.0, 503);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_answers_no_read_before_it_has_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(dir.path());
    let mut cluster = start_some(1, 2).await;
    let link = Balancer::start(&[([127, 0, 0, 1], cluster.nodes[1].peer_port).into()]).await;
    link.set_up(0, false);
    let url = format!("http://{}", link.address);
    cluster.nodes[1].members = format!("{},n2={url}", cluster.nodes[0].members);
    cluster.nodes[1].add_flags(&[("initial-advertise-peer-urls", &url)]);
    change_members(&cluster.nodes[0], &["add", "n2", &url]).await;
    systemd.start(&mut cluster.nodes[1]);
    systemd.wait_for_message("has not received the cluster's data");
    assert_starting(&cluster, 1).await;

    let node = &cluster.nodes[1];
    let refusal = node.get_serializable("kept").await.unwrap_err();
    assert!(refusal.message().contains("has not received"), "{refusal}");
    for path in ["/v1/kv/kept?serializable=true", "/readyz/serializable_read"] {
        assert_eq!(node.http("GET", path, "").await.0, 503, "{path}");
    }
    let (status, text) = node.http("POST", "/v3/kv/range", r#"{"key":"a2VwdA==","serializable":true}"#).await;
    assert!(status == 503 && text.contains(NOT_SENT), "{text}");
    assert_fails(cluster.etcd(1).put("a", "b", 0).await, Code::Unavailable, NOT_SENT);
    assert_eq!(node.http("GET", "/v1/status", "").await.0, 200);

    link.set_up(0, true);
    systemd.wait_for_message("READY=1");
    assert_eq!(node.get_serializable("kept").await.unwrap().as_deref(), Some("yes"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_member_without_a_quorum_serves_its_data_and_turns_away_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(dir.path());
    let mut cluster = start_some(3, 3).await;
    cluster.converge().await;
    cluster.nodes[0].terminate();
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    // A request that waited for a quorum would outlast the test.
    cluster.nodes[0].add_flags(&[("request-timeout", "60s")]);
    systemd.start(&mut cluster.nodes[0]);
    systemd.wait_for_message("READY=1");
    assert_ready(&cluster, 0, false).await;

    let node = &cluster.nodes[0];
    assert!(completes_handshake(node).await);
    assert_eq!(exit_code(node, &["status"]), 0);
    assert_eq!(node.get_serializable("kept").await.unwrap().as_deref(), Some("yes"));
    let backup = dir.path().join("backup.db");
    assert_eq!(exit_code(node, &["backup", backup.to_str().unwrap(), "--serializable"]), 0);

    let begun = Instant::now();
    assert_fails(cluster.etcd(0).put("a", "b", 0).await, Code::Unavailable, NOT_SENT);
    assert_fails(cluster.etcd(0).grant(0, 10).await, Code::Unavailable, NOT_SENT);
    let strict = cluster.etcd(0).with("hasleader", "true");
    for method in ["KV/Put", "Watch/Watch", "Auth/Authenticate"] {
        assert_fails(strict.call::<()>(method, ()).await, Code::Unavailable, NOT_SENT);
    }
    assert_fails(
        strict.call::<()>("Lease/LeaseKeepAlive", ()).await,
        Code::Unavailable,
        "etcdserver: no leader",
    );
    assert_fails(cluster.etcd(0).call::<()>("Auth/Authenticate", ()).await, Code::Unavailable, NOT_SENT);
    let (status, text) = node.http("POST", "/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#).await;
    assert!(text.contains(NOT_SENT) && !text.contains("created"), "{status}: {text}");
    assert!(node.get("kept").await.unwrap_err().message().contains("no leader"));
    assert!(begun.elapsed() < TIMEOUT - Duration::from_secs(10));

    cluster.nodes[1].start();
    until("n1 is ready", async || cluster.nodes[0].http("GET", "/readyz", "").await.0 == 200).await;
    cluster.nodes[0].set("a", "b").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_waits_to_join_is_alive_but_not_ready() {
    let mut cluster = Cluster::new(2);
    assert_eq!(exit_code(&cluster.nodes[0], &["health", "--alive"]), 2);
    cluster.nodes[0].add_flags(&[("initial-cluster-state", "existing")]);
    cluster.nodes[0].start();
    cluster.nodes[0].eventually_logs("waiting for").await;
    assert_starting(&cluster, 0).await;

    cluster.nodes[0].freeze();
    assert_ne!(exit_code(&cluster.nodes[0], &["health", "--alive"]), 0);
}
