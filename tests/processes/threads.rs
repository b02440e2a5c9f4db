//! `--client-threads`, which the harness sets on every node.

use std::fs;

use lograft_harness::process::{Cluster, Node};
use lograft_harness::until;

fn client_threads(node: &Node) -> usize {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid().as_raw_nonzero())).expect("the node runs");
    let names = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.filter(|name| name.trim() == "lograft-clients").count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_test_cluster_has_nodes_with_and_without_client_threads() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[2].add_flags(&[("client-threads", "7")]);
    let cluster = cluster.started().await;
    // Threads for blocking work have the same name.
    until("n1 has its threads", async || client_threads(&cluster.nodes[0]) >= 2).await;
    until("n3 has its threads", async || client_threads(&cluster.nodes[2]) >= 7).await;
    assert_eq!(client_threads(&cluster.nodes[1]), 0);
}
