//! Large values, and nodes whose limits differ.

use lograft_harness::in_process::Cluster;

const MIB: usize = 1 << 20;

/// Asserts that every node returns the value, including nodes whose size limit would reject it from a client.
async fn reads_back(cluster: &Cluster, key: &str, value: &str) {
    for node in &cluster.nodes {
        let found = node.get(key).await.expect("get").expect("the key exists");
        assert!(found == value, "{} bytes instead of {}", found.len(), value.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_larger_than_the_first_segments_is_stored_and_holds_up_no_other() {
    let flags = [("max-value-bytes", "8MiB"), ("max-request-bytes", "9MiB"), ("request-timeout", "60s")];
    let cluster = Cluster::start(3, &flags).await;
    let large = "x".repeat(8 * MIB);
    let small = async {
        for round in 0..30 {
            for node in &cluster.nodes {
                node.set("small", &round.to_string()).await.expect("a small value is stored meanwhile");
            }
        }
    };
    let (stored, ()) = tokio::join!(cluster.nodes[1].set("large", &large), small);
    stored.expect("the large value is stored");
    reads_back(&cluster, "large", &large).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limits_of_a_node_bind_its_clients_and_not_its_peers() {
    let mut cluster = Cluster::with(2, 3, &[]).await;
    cluster.nodes[2].add_flags(&[("max-value-bytes", "3MiB"), ("max-request-bytes", "4MiB")]);
    cluster.nodes[2].start().await;
    cluster.ready().await;
    let large = "x".repeat(2 * MIB);
    let lower = &cluster.nodes[0];
    let higher = &cluster.nodes[2];
    lower.set("large", &large).await.expect_err("the value exceeds this node's limit");
    higher.set("before", "1").await.expect("the third node accepts writes");
    let term = higher.status().await.expect("a status").header.expect("a header").term;
    higher.set("large", &large).await.expect("the value is stored regardless of the leader's limit");
    lower.set("after", "2").await.expect("the cluster still accepts writes");
    reads_back(&cluster, "large", &large).await;
    for node in &cluster.nodes {
        let status = node.status().await.expect("a status");
        assert_eq!(status.header.expect("a header").term, term, "the large value caused an election");
        assert_eq!(status.refused_messages, 0);
    }
}
