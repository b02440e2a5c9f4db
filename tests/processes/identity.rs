//! Members of one list that end up in different clusters, or with different histories.

use std::fs;

use lograft_harness::process::{Cluster, Node, copy_directory, run};

use super::corruption::{find, flip_bit};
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

/// Starts a node, and checks that it stops for good with this message.
fn assert_dismissed(node: &mut Node, expected: &str) {
    fs::remove_file(node.log_path()).unwrap();
    node.start_as_etcd();
    assert_eq!(node.wait().code(), Some(6), "{}", node.log_tail());
    assert!(!node.logged(expected).is_empty(), "{}", node.log_tail());
    assert_keeps_data(node);
}

fn recover(node: &Node) {
    let (code, _, errors) = run(&["recover", "--yes", node.data_dir.to_str().unwrap()]);
    assert_eq!(code, 0, "{errors}");
}

#[tokio::test]
async fn old_members_stop_for_a_successor_until_an_operator_prefers_them() {
    let mut cluster = stopped_cluster().await;
    let [first, second, third] = &mut cluster.nodes[..] else { unreachable!() };
    recover(first);
    first.start_as_etcd();
    first.eventually_sets("new", "written").await;
    assert_dismissed(second, "has no writes that the new cluster lacks");
    first.kill();
    assert_dismissed(second, "stopped.txt keeps this node from starting");

    fs::remove_file(second.data_dir.join("member/stopped.txt")).unwrap();
    second.start_as_etcd();
    third.start_as_etcd();
    second.eventually_sets("old", "written").await;
    third.eventually_gets("old", |value| value.is_some()).await;
    first.start_as_etcd();
    for node in [second, third] {
        assert_eq!(node.wait().code(), Some(6));
        assert!(!node.logged("has writes that the new cluster lacks").is_empty(), "{}", node.log_tail());
    }
    first.eventually_gets("precious", |value| value == Some("kept")).await;
    first.kill();
    assert_not_combined(&cluster, "from which the first was restored or recovered");
}

#[tokio::test]
async fn a_rehearsal_that_calls_a_lone_node_does_not_stop_it() {
    let mut production = Cluster::start(1).await;
    let node = &mut production.nodes[0];
    node.eventually_sets("precious", "kept").await;
    let mut rehearsal = Cluster::new(1);
    let copy = &mut rehearsal.nodes[0];
    node.terminate();
    copy_directory(&node.data_dir, &copy.data_dir);
    node.start();
    recover(copy);
    copy.start();
    copy.eventually_logs("peer URL updated").await;

    let url = format!("http://127.0.0.1:{}", node.peer_port);
    assert_eq!(run(&["member", "add", "n2", &url, "--endpoints", &copy.endpoint()]).0, 0);
    node.eventually_logs("A rehearsal needs peer URLs of its own").await;
    node.eventually_sets("later", "written").await;
}

/// Returns two members that run on older volumes, and a stopped one with writes that they lack.
async fn forked_cluster() -> Cluster {
    let mut cluster = stopped_cluster().await;
    for node in &mut cluster.nodes {
        copy_directory(&node.data_dir, &node.data_dir.with_extension("old"));
        node.start_as_etcd();
    }
    for number in 0..20 {
        cluster.nodes[2].eventually_sets("precious", &format!("lost {number}")).await;
    }
    cluster.nodes.iter_mut().for_each(Node::kill);
    // The older volumes use the same term again, and pass the newest one's last index.
    for node in &mut cluster.nodes[..2] {
        node.data_dir.set_extension("old");
        node.start_as_etcd();
    }
    for _ in 0..30 {
        cluster.nodes[0].eventually_sets("new", "written").await;
    }
    cluster
}

#[tokio::test]
async fn a_corrupt_member_takes_no_copy_from_another_history() {
    let mut cluster = forked_cluster().await;
    let newest = &mut cluster.nodes[2];
    newest.data_dir.push("member");
    let (path, offset) = find(newest, "lost 9");
    newest.data_dir.pop();
    flip_bit(&path, offset);
    assert_dismissed(newest, "lograft member replace n3");
    assert!(path.exists(), "the log was not rewritten");
}

#[tokio::test]
async fn the_newest_volume_stops_beside_an_older_majority_and_its_remedy_works() {
    let mut cluster = forked_cluster().await;
    assert_dismissed(&mut cluster.nodes[2], "lograft member replace n3");

    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    assert_not_combined(&cluster, "have committed different writes");
    cluster.nodes[..2].iter_mut().for_each(Node::start_as_etcd);
    cluster.nodes[0].eventually_sets("new", "again").await;
    assert_eq!(run(&["member", "replace", "n3", "--endpoints", &cluster.nodes[0].endpoint()]).0, 0);
    let newest = &mut cluster.nodes[2];
    newest.data_dir.set_extension("empty");
    newest.start_as_etcd();
    newest.eventually_gets("precious", |value| value == Some("kept")).await;
}

#[tokio::test]
async fn an_empty_majority_waits_while_a_member_that_it_cannot_reach_is_calling() {
    let mut cluster = stopped_cluster().await;
    // With other flags, the empty members would not even get the cluster's id.
    for node in &mut cluster.nodes[..2] {
        fs::remove_dir_all(&node.data_dir).unwrap();
        node.add_flags(&[("initial-cluster-token", "later")]);
    }
    cluster.nodes[2].peer_port = lograft_harness::free_ports(1)[0];
    cluster.nodes.iter_mut().rev().for_each(Node::start_as_etcd);

    // The second reminder comes after twice the time for which a majority waits.
    let node = &cluster.nodes[0];
    let before = node.logged("first start: waiting").len();
    lograft_harness::until("the node still waits", async || {
        node.logged("first start: waiting").len() >= before + 2
    })
    .await;
    assert!(node.http("GET", "/readyz", "").await.1.contains("n3 (that member has data"));
}
