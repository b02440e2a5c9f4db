//! A node that loses its quorum logs a clear warning, and logs again when there is a leader.

use lograft_harness::process::{Cluster, Node};
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;

/// Waits for a line with this text in the node's log, and returns the line.
async fn wait_for_log(node: &Node, expected: &str) -> String {
    let begun = Instant::now();
    loop {
        let log = std::fs::read_to_string(node.log_path()).expect("a log");
        if let Some(line) = log.lines().rfind(|line| line.contains(expected)) {
            return line.to_owned();
        }
        assert!(begun.elapsed() < TIMEOUT, "{}: nothing about {expected:?}:\n{log}", node.name);
        pause().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_quorum_is_a_warning_and_its_return_is_logged() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    others.iter().for_each(|index| cluster.nodes[*index].kill());
    let node = &cluster.nodes[leader];
    assert!(wait_for_log(node, "stepped down as leader").await.contains("WARN"));
    assert!(wait_for_log(node, "no leader: writes").await.contains("WARN"));
    cluster.nodes[others[0]].start();
    assert!(wait_for_log(&cluster.nodes[leader], "there is a leader again").await.contains("INFO"));
}
