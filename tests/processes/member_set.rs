//! `lograft member set` makes the members equal to a list.

use lograft_harness::process::{Cluster, Node, run};

use super::rejoin::{peer_url, voter};

/// Runs the command at one node, with the members at these indexes.
fn set(cluster: &Cluster, at: usize, wanted: &[usize], wait: &str) -> (i32, String, String) {
    set_with(cluster, at, wanted, &["--wait", wait])
}

fn set_with(cluster: &Cluster, at: usize, wanted: &[usize], flags: &[&str]) -> (i32, String, String) {
    let entry = |node: &Node| format!("{}={}", node.name, peer_url(node));
    let list: Vec<_> = wanted.iter().map(|index| entry(&cluster.nodes[*index])).collect();
    run(&[&["member", "set", &list.join(","), "--endpoints", &cluster.nodes[at].endpoint()], flags].concat())
}

/// Runs the command until the members match, and returns its output.
#[track_caller]
fn converge(cluster: &Cluster, at: usize, wanted: &[usize]) -> String {
    let (code, output, errors) = set(cluster, at, wanted, "2m");
    assert_eq!(code, 0, "{errors}");
    output
}

async fn voters(node: &Node) -> Vec<String> {
    node.eventually_sets("barrier", "").await;
    let members = node.eventually_status().await.members;
    let mut names: Vec<_> =
        members.into_iter().filter(|member| !member.learner).map(|member| member.name).collect();
    names.sort();
    names
}

/// Starts the first of `count` nodes alone, and grows its cluster to three.
async fn grown_to_three(count: usize) -> Cluster {
    let mut cluster = Cluster::new(count);
    cluster.nodes[0].has_initial_cluster = false;
    cluster.nodes[0].start();
    assert_eq!(converge(&cluster, 0, &[0]), "the members equal the list; nothing was changed\n");
    cluster.nodes[0].eventually_sets("kept", "yes").await;

    let (code, output, errors) = set(&cluster, 0, &[0, 1, 2], "3s");
    assert!(code == 5 && errors.contains("start n2, n3"), "{code}: {errors}");
    assert!(output.starts_with("added n2 at ") && output.contains("\nadded n3 at "), "{output}");
    for node in &mut cluster.nodes[1..3] {
        node.add_flags(&[("initial-cluster-state", "existing")]);
        node.start();
    }
    converge(&cluster, 0, &[0, 1, 2]);
    assert_eq!(voters(&cluster.nodes[0]).await, ["n1", "n2", "n3"]);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_shrinks_through_a_removed_member_and_grows_onto_the_old_directories() {
    let mut cluster = grown_to_three(3).await;
    let (code, _, errors) = set_with(&cluster, 2, &[0], &["--yes"]);
    assert_eq!(code, 0, "{errors}");
    assert_eq!(voters(&cluster.nodes[0]).await, ["n1"]);
    for node in &mut cluster.nodes[1..] {
        assert_eq!(node.wait().code(), Some(6));
    }

    assert_eq!(set(&cluster, 0, &[0, 1, 2], "3s").0, 5);
    for node in &mut cluster.nodes[1..] {
        node.start();
    }
    converge(&cluster, 0, &[0, 1, 2]);
    cluster.nodes[2].eventually_gets("kept", |value| value == Some("yes")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_half_of_the_voters_needs_a_confirmation() {
    let cluster = Cluster::start(3).await;
    let endpoint = cluster.nodes[0].endpoint();
    let (code, output, errors) = run(&["member", "set", "n3=http://127.0.0.1:1", "--endpoints", &endpoint]);
    assert!(code == 3 && output.is_empty(), "{code}: {output}{errors}");
    assert!(errors.contains("removes 2 of 3 voters: n1, n2") && errors.contains("--yes"), "{errors}");
    assert!(converge(&cluster, 0, &[0, 1, 2]).contains("nothing was changed"));

    assert!(converge(&cluster, 0, &[0, 1]).contains("removed n3"));
    assert_eq!(set(&cluster, 0, &[0], "1m").0, 3);
    assert_eq!(voters(&cluster.nodes[0]).await, ["n1", "n2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_voter_is_removed_only_once_its_successor_has_started() {
    let mut cluster = grown_to_three(4).await;
    cluster.nodes[2].kill();
    lograft_harness::until("n4 is awaited", async || {
        set(&cluster, 0, &[0, 1, 3], "1s").2.contains("start n4")
    })
    .await;
    assert_eq!(voters(&cluster.nodes[0]).await, ["n1", "n2", "n3"]);

    cluster.nodes[3].start();
    assert!(converge(&cluster, 0, &[0, 1, 3]).contains("removed n3"));
    assert_eq!(voters(&cluster.nodes[0]).await, ["n1", "n2", "n4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_would_lose_the_quorum_is_refused_with_a_remedy() {
    let mut cluster = Cluster::start(3).await;
    voter(&cluster, 2).await;
    cluster.nodes[2].kill();
    let (code, output, errors) = set(&cluster, 0, &[0, 2], "2m");
    let reported = errors.lines().last().unwrap_or_default();
    assert!(code == 1 && output.is_empty() && reported.contains("n3"), "{errors}");
    assert!(reported.contains("remove them first"), "{errors}");
    assert_eq!(voters(&cluster.nodes[0]).await, ["n1", "n2", "n3"]);

    cluster.nodes[1].kill();
    let (code, _, errors) = set(&cluster, 0, &[0], "1s");
    assert!(code == 5 && errors.contains("start those that are down"), "{errors}");
}
