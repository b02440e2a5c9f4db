//! The peer traffic that a write causes.

use lograft::proto::v1;
use lograft_harness::cluster::NodeLayout;
use lograft_harness::process::Cluster;
use lograft_harness::{free_ports, set_request};

use crate::faults::links::Links;

const VALUE_BYTES: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_previous_value_travels_back_from_the_leader_only_if_it_is_asked_for() {
    let directory = tempfile::tempdir().expect("a directory");
    let ports = free_ports(6);
    let links = Links::start(&ports[3..]).await;
    let location = |at: usize| NodeLayout {
        data_dir: directory.path().join(format!("n{}", at + 1)),
        log_path: directory.path().join(format!("n{}.log", at + 1)),
        client_port: ports[at],
        peer_port: ports[3 + at],
        advertised_port: links.ports[at],
    };
    let mut cluster = Cluster::with_layouts((0..3).map(location).collect());
    cluster.bootstrap();
    for node in &mut cluster.nodes {
        // Prevent elections: a new leader would resend entries and distort the byte count.
        node.flags.push("--election-timeout=10s".to_owned());
        node.start();
    }
    cluster.ready().await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    for prev_kv in [false, true] {
        follower.eventually_sets("k", &"x".repeat(VALUE_BYTES as usize)).await;
        cluster.converge().await;
        let before = links.passed_bytes();
        let set = v1::SetRequest { prev_kv, ..set_request("k", "short") };
        let answer = follower.kv().await.expect("a connection").set(set).await.expect("set").into_inner();
        let passed = links.passed_bytes() - before;
        assert_eq!(
            (answer.prev_kv.is_some(), passed > VALUE_BYTES / 2),
            (prev_kv, prev_kv),
            "{passed} bytes"
        );
    }
}
