//! Requests that reach a node before it serves.

use std::time::Duration;

use lograft_harness::process::{Cluster, Node};
use lograft_harness::until;
use tokio::net::TcpStream;
use tonic::Request;

async fn wait_for_port(node: &Node) {
    until("the port is open", async || TcpStream::connect(node.endpoint()).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_right_after_the_port_opens_is_served() {
    for start in [Node::start, Node::start_as_etcd] {
        let mut cluster = Cluster::new(1);
        for occasion in ["first start", "restart"] {
            start(&mut cluster.nodes[0]);
            let node = &cluster.nodes[0];
            wait_for_port(node).await;

            let etcd = cluster.etcd(0).with("hasleader", "true");
            let (http, gateway, set, put) = tokio::join!(
                node.http("PUT", "/v1/kv/a", "b"),
                node.http("POST", "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#),
                node.set("a", "b"),
                etcd.put("a", "b", 0),
            );
            assert_eq!([http.0, gateway.0], [200; 2], "{occasion}: {http:?} {gateway:?}");
            set.expect(occasion);
            put.expect(occasion);
            cluster.nodes[0].kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_start_names_its_phase_before_the_clients_deadline() {
    let mut cluster = Cluster::new(2);
    let node = &mut cluster.nodes[0];
    node.start();
    node.eventually_logs("waiting for the other members").await;

    let mut request = Request::new(lograft::client::v1::GetRequest { key: "a".into(), ..Default::default() });
    request.set_timeout(Duration::from_secs(2));
    let refusal = node.kv().await.unwrap().get(request).await.unwrap_err();
    assert!(refusal.message().contains("bootstrapping: waiting for n2"), "{refusal}");
}
