//! A node that was down while the log was compacted catches up by installing a snapshot.

use lograft::config::ServerConfig;
use lograft::proto::v1;
use lograft_harness::in_process::{Cluster, Node};
use lograft_harness::{TIMEOUT, pause};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, timeout};

/// The deadline for a Status call, whatever the node is doing. It needs 1 ms; the rest allows for a busy machine.
const PROMPT: Duration = Duration::from_secs(2);

/// Lowers the limits so that snapshots are frequent and the log is compacted soon after each.
pub(super) fn small_files(config: &mut ServerConfig) {
    config.settings.snapshot_count = 50;
    config.tuning.min_snapshot_bytes = 4 << 10;
    config.tuning.max_log_growth_bytes = 64 << 10;
    config.settings.max_segment_bytes = 256 << 10;
}

/// Writes through a node until all its earlier log entries are compacted. Returns the number of keys written.
pub(super) async fn fill(node: &Node) -> usize {
    let before = node.status().await.expect("a status").last_index;
    let value = "v".repeat(200);
    for round in 0..10_000 {
        node.set(&format!("k{round:05}"), &value).await.expect("a write");
        if round % 50 == 0 && node.status().await.expect("a status").first_index > before {
            return round + 1;
        }
    }
    panic!("the log was never compacted");
}

/// Waits until all nodes have applied the same index, and returns their status.
async fn agree(cluster: &Cluster) -> Vec<v1::StatusResponse> {
    let begun = Instant::now();
    loop {
        let mut all = Vec::new();
        for node in &cluster.nodes {
            let status = timeout(PROMPT, node.status()).await;
            all.push(status.expect("a node answers Status whatever it is doing").expect("a status"));
        }
        let applied = all[0].applied_index;
        if all.iter().all(|status| status.applied_index == applied && status.commit_index == applied) {
            return all;
        }
        assert!(begun.elapsed() < TIMEOUT, "the nodes never agree: {all:?}");
        pause().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_while_the_log_was_compacted_installs_a_snapshot() {
    let mut cluster = Cluster::adjusted(2, 3, &[], small_files).await;
    let keys = fill(&cluster.nodes[0]).await as u64;
    let term = cluster.nodes[0].status().await.expect("a status").header.expect("a header").term;
    cluster.nodes[2].start().await;
    let all = agree(&cluster).await;
    for status in &all {
        assert_eq!(status.state_hash, all[0].state_hash);
        assert_eq!(status.header.as_ref().expect("a header").term, term, "an unexpected election occurred");
        assert_eq!(status.keys, keys);
        assert!(status.first_index > 1, "the log must be compacted");
        assert!(status.snapshot_index > 0 && status.snapshot_size_bytes > 200 * keys / 2, "{status:?}");
        assert_eq!(status.refused_messages, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_catches_up_although_its_peers_snapshots_are_corrupt() {
    let mut cluster = Cluster::adjusted(2, 3, &[], small_files).await;
    fill(&cluster.nodes[0]).await;
    for node in &cluster.nodes[..2] {
        let path = node.files("db").pop().expect("a snapshot");
        let mut bytes = std::fs::read(&path).expect("readable");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&path, bytes).expect("writable");
    }
    cluster.nodes[2].start().await;
    let all = agree(&cluster).await;
    assert!(all.iter().all(|status| status.state_hash == all[0].state_hash), "{all:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_away_comes_back_under_load_with_the_same_state() {
    let mut cluster = Cluster::adjusted(3, 3, &[], small_files).await;
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    let last = cluster.nodes[away].status().await.expect("a status").last_index;
    cluster.stop(away).await;
    let keys = fill(&cluster.nodes[leader]).await as u64;
    let leading = cluster.nodes[leader].status().await.expect("a status");
    assert!(leading.first_index > last + 1, "the follower's next entry must be compacted");
    assert!(leading.snapshot_size_bytes < 100 * keys, "the snapshot must be compressed: {leading:?}");
    let progress: Vec<_> = leading.members.iter().map(|member| member.progress.as_str()).collect();
    assert!(progress.contains(&"snapshot"), "{progress:?}");
    let term = leading.header.expect("a header").term;
    // Clients keep writing while the node catches up.
    let (done, stopped) = watch::channel(false);
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let mut kv = cluster.nodes[leader].kv();
            let stopped = stopped.clone();
            tokio::spawn(async move {
                let mut round = 0;
                while !*stopped.borrow() {
                    let key = format!("w{writer}-{}", round % 10);
                    let value = "w".repeat(500);
                    let set = v1::SetRequest { key, value, ..Default::default() };
                    kv.set(set).await.expect("a write");
                    round += 1;
                }
                round
            })
        })
        .collect();
    cluster.nodes[away].start().await;
    let begun = Instant::now();
    loop {
        let status = timeout(PROMPT, cluster.nodes[away].status())
            .await
            .expect("Status responds during catch-up")
            .expect("a status");
        let leading = cluster.nodes[leader].status().await.expect("a status");
        if status.keys >= keys && status.applied_index + 100 > leading.applied_index {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "the follower did not catch up: {status:?}");
    }
    done.send_replace(true);
    for writer in writers {
        assert!(writer.await.expect("no write fails") > 0);
    }
    let all = agree(&cluster).await;
    for status in &all {
        assert_eq!((&status.state_hash, status.keys), (&all[0].state_hash, all[0].keys));
        assert_eq!(status.header.as_ref().expect("a header").term, term, "an unexpected election occurred");
    }
}
