//! After `lograft compact`, no member's files hold a discarded value.

use std::fs;
use std::path::Path;

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_storage::RealOs;
use lograft_storage::snapshot::SnapshotFile;

const SECRET: &str = "hunter2-by-mistake";

fn holds_secret(node: &Node) -> bool {
    let mut files =
        fs::read_dir(&node.data_dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    // A file may have been removed meanwhile.
    files.any(|path| String::from_utf8_lossy(&contents(&path)).contains(SECRET))
}

/// The bytes of a file, or the lines of a snapshot, which is compressed.
fn contents(path: &Path) -> Vec<u8> {
    let Ok(file) = SnapshotFile::open(&RealOs, path, None) else { return fs::read(path).unwrap_or_default() };
    (0..file.blocks()).flat_map(|block| file.read_block(block).expect("an intact snapshot").lines).collect()
}

fn succeeds(node: &Node, arguments: &[&str]) {
    let (code, _, errors) = run(&[arguments, &["--endpoints", &node.endpoint()]].concat());
    assert!(code == 0 && !errors.contains("warning"), "{errors}");
}

/// Puts the secret into the log and into a snapshot of every member, and deletes it. Returns the revision after that.
async fn store_by_mistake(cluster: &Cluster) -> u64 {
    cluster.heal("password", SECRET).await;
    cluster.converge().await;
    cluster.nodes.iter().for_each(|node| succeeds(node, &["snapshot"]));
    cluster.nodes[0].delete("password").await.expect("a deletion").header.expect("a header").revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_value_leaves_members_that_run_that_crash_meanwhile_and_that_are_down() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("kept", "value").await;
    store_by_mistake(&cluster).await;
    fs::write(cluster.nodes[0].data_dir.join("segment.corrupt"), SECRET).expect("the file is written");
    cluster.nodes[2].kill();
    cluster.nodes[0].eventually_sets("k", "v").await;

    succeeds(&cluster.nodes[0], &["compact", "--yes"]);
    // After this snapshot, the node does not apply the compaction again.
    cluster.nodes[1].eventually_gets("k", |value| value == Some("v")).await;
    succeeds(&cluster.nodes[1], &["snapshot"]);
    cluster.nodes[1].kill();
    cluster.nodes[1].start();
    until("the value has left two members", async || !cluster.nodes[..2].iter().any(holds_secret)).await;

    assert!(holds_secret(&cluster.nodes[2]));
    cluster.nodes[2].start();
    until("the value has left the third", async || !holds_secret(&cluster.nodes[2])).await;
    assert_eq!(cluster.nodes[2].logged("installing a snapshot").len(), 1);

    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    for node in &cluster.nodes {
        node.eventually_gets("kept", |value| value == Some("value")).await;
        succeeds(node, &["doctor"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compaction_through_etcds_api_replaces_no_file_and_can_be_followed_by_one_that_does() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let revision = store_by_mistake(&cluster).await;
    let request =
        pb::CompactionRequest { revision: revision.try_into().expect("a small number"), physical: true };
    cluster.etcd(0).call::<pb::CompactionResponse>("KV/Compact", request).await.expect("a compaction");
    let status = cluster.lograft().history_status().await.expect("a status");
    assert_eq!((status.compacted_revision, status.purged_revision), (revision, 0));

    for _ in 0..2 {
        succeeds(node, &["compact", "--yes"]);
    }
    until("the value has left", async || !holds_secret(node)).await;

    // One was requested, one is for the purge, and the third lets the node survive a corrupt one.
    node.set("later", "write").await.expect("a write");
    until("there is a spare snapshot", async || node.logged("wrote a snapshot").len() == 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compaction_fails_for_as_long_as_any_member_has_a_copy_that_was_set_aside() {
    let cluster = Cluster::start(2).await;
    let revision = store_by_mistake(&cluster).await;
    let compact = || run(&["compact", "--yes", "--endpoints", &cluster.nodes[0].endpoint()]);
    for node in &cluster.nodes {
        for name in ["replaced-7", "before-recovery-7", "before-conversion", "snap.etcd"] {
            let copy = node.data_dir.join(name);
            fs::create_dir(&copy).expect("a directory");
            let (code, _, errors) = compact();
            assert!(code != 0 && errors.contains(&format!("{} has set aside", node.name)), "{errors}");
            assert!(errors.contains(copy.to_str().expect("text")), "{errors}");
            fs::remove_dir(copy).expect("the copy is still there");
        }
    }

    let status = cluster.lograft().history_status().await.expect("a status");
    assert_eq!(status.purged_revision, revision);
    assert_eq!(compact().0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_runs_but_does_not_answer_fails_a_compaction() {
    let cluster = Cluster::start(3).await;
    store_by_mistake(&cluster).await;
    let leader = cluster.leader().await;
    let slow = &cluster.nodes[(leader + 1) % 3];
    slow.freeze();
    let (code, _, errors) = run(&["compact", "--yes", "--endpoints", &cluster.nodes[leader].endpoint()]);
    slow.thaw();
    assert!(code != 0 && errors.contains(&format!("{} cannot be checked", slow.name)), "{errors}");
    assert!(!errors.contains("outcome unknown"), "{errors}");
}
