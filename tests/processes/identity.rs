//! Members of one list that end up in different clusters, or with different histories.

use std::fs;

use lograft_harness::process::{Cluster, Node, run};

use super::etcd::start;
use super::start_scripts::assert_keeps_data;

/// Returns three stopped members that have all applied a write of the key `precious`.
async fn stopped_cluster() -> Cluster {
    let mut cluster = start(3, &[]).await;
    cluster.nodes[0].eventually_sets("precious", "kept").await;
    cluster.converge().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster
}

/// Checks that `recover` and `backup` refuse the directories, and list them all.
fn assert_not_combined(cluster: &Cluster, expected: &str) {
    let dirs: Vec<_> = cluster.nodes.iter().map(|node| node.data_dir.to_str().unwrap()).collect();
    let recover = [&["recover", "--yes"], &dirs[..]].concat();
    let mut backup = vec!["backup", "-"];
    backup.extend(dirs.iter().flat_map(|dir| ["--data-dir", dir]));
    for command in [recover, backup] {
        let (code, _, errors) = run(&command);
        assert!(code != 0 && errors.contains(expected), "{command:?}: {errors}");
        assert_eq!(errors.matches(", keys ").count(), dirs.len(), "{errors}");
    }
}

#[tokio::test]
async fn the_last_copy_outlasts_an_empty_cluster_with_the_same_id() {
    let mut cluster = stopped_cluster().await;
    for node in &mut cluster.nodes[..2] {
        fs::remove_dir_all(&node.data_dir).unwrap();
        node.start_as_etcd();
    }
    cluster.nodes[0].eventually_sets("new", "written").await;
    let last = &mut cluster.nodes[2];
    last.start_as_etcd();
    last.eventually_logs("bootstrapped twice").await;
    last.get("precious").await.unwrap_err();
    assert_keeps_data(last);

    cluster.nodes.iter_mut().for_each(Node::kill);
    assert_not_combined(&cluster, "bootstrapped separately");
}
