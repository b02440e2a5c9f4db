//! Data directories that are lost, restored from a stale copy, or used twice: the wrong directory is refused, and no
//! acknowledged write is lost.

use std::fs;

use lograft_harness::process::{Cluster, Node, copy_directory, run};
use lograft_harness::{TIMEOUT, free_ports, pause};
use tokio::time::Instant;

use super::rejoin::assert_waits;

/// Starts three nodes, and waits until the committed configuration pins each member's data directory.
async fn three() -> Cluster {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].eventually_logs("appending a configuration").await;
    // Once every node has acknowledged a later write, the configuration is committed everywhere.
    cluster.heal("k", "v").await;
    cluster.converge().await;
    cluster
}

/// Asserts that the node refuses to start, and returns its one-line error.
fn refused(node: &Node) -> String {
    let arguments = node.arguments();
    let (code, _, errors) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, 1, "{errors}");
    let reported: Vec<_> = errors.lines().filter(|line| line.starts_with("lograft: ")).collect();
    assert_eq!(reported.len(), 1, "expected one line: {errors}");
    reported[0].to_owned()
}

fn wipe(node: &Node) {
    fs::remove_dir_all(&node.data_dir).expect("the data directory exists");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_directory_in_place_of_a_voters_does_not_vote_and_nothing_is_lost() {
    let mut cluster = three().await;
    cluster.nodes[0].kill();
    cluster.nodes[1].eventually_sets("kept", "yes").await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    wipe(&cluster.nodes[1]);
    cluster.nodes[0].start();
    cluster.nodes[0].eventually_status().await;
    cluster.nodes[1].start();
    assert_waits(&cluster.nodes[1], "no quorum").await;
    cluster.nodes[2].start();
    for node in &cluster.nodes {
        node.eventually_gets("kept", |value| value == Some("yes")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_empty_directories_of_three_do_not_bootstrap_the_cluster_again() {
    let mut cluster = three().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    wipe(&cluster.nodes[0]);
    wipe(&cluster.nodes[1]);
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    for node in &cluster.nodes[..2] {
        node.eventually_logs("waiting for the other members to report whether the cluster exists").await;
    }
    cluster.nodes[2].start();
    for node in &cluster.nodes[..2] {
        assert_waits(node, "no quorum").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_follower_under_a_live_leader_does_not_start_without_auto_rejoin() {
    let mut cluster = three().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.nodes[follower].kill();
    wipe(&cluster.nodes[follower]);
    cluster.nodes[follower].add_flags(&[("auto-rejoin", "false")]);
    let reported = refused(&cluster.nodes[follower]);
    assert!(reported.contains("with another data directory"), "{reported}");
    cluster.nodes[leader].set("k", "w").await.expect("the other nodes still accept writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_waits_for_its_last_member_and_a_node_that_waits_can_be_stopped() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    // Wait for this log line: an earlier SIGTERM could arrive before the signal handler is installed.
    for node in &cluster.nodes[..2] {
        node.eventually_logs("waiting for the other members to report whether the cluster exists").await;
    }
    assert!(cluster.nodes[1].terminate().success(), "{}", cluster.nodes[1].log_tail());
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.ready().await;
    while cluster.nodes[0].logged("appending a configuration").len()
        + cluster.nodes[1].logged("appending a configuration").len()
        + cluster.nodes[2].logged("appending a configuration").len()
        == 0
    {
        pause().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_learner_exits_although_it_never_votes() {
    let cluster = Cluster::start(1).await;
    let mut joining = Cluster::new(1);
    let first = &cluster.nodes[0];
    let learner = &mut joining.nodes[0];
    let endpoint = first.endpoint();
    let run = |args: &[&str]| run(&[args, &["--endpoints", &endpoint]].concat());
    let url = |node: &Node| format!("http://127.0.0.1:{}", node.peer_port);
    assert_eq!(run(&["member", "add", "n2", &url(learner), "--no-auto-promote"]).0, 0);
    learner.name = "n2".to_owned();
    learner.has_initial_cluster = false;
    let known = format!("--initial-cluster=n1={},n2={}", url(first), url(learner));
    learner.flags = vec![known, "--initial-cluster-state=existing".to_owned()];
    learner.start();
    learner.eventually_sets("a learner", "serves").await;
    let removed = run(&["member", "remove", "n2"]);
    assert_eq!((removed.0, learner.wait().code()), (0, Some(6)), "{removed:?}\n{}", learner.log_tail());
}

/// Returns a member's peer URL according to this node's committed configuration.
pub(super) async fn peer_url_of(node: &Node, name: &str) -> Option<String> {
    let members = node.status().await.ok()?.members;
    members.into_iter().find(|member| member.name == name)?.peer_urls.pop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_starts_at_another_address_is_found_there() {
    let mut cluster = three().await;
    let leader = cluster.leader().await;
    let moving = (leader + 1) % 3;
    let name = cluster.nodes[moving].name.clone();
    cluster.nodes[moving].kill();
    cluster.nodes[moving].peer_port = free_ports(1)[0];
    let url = format!("http://127.0.0.1:{}", cluster.nodes[moving].peer_port);
    cluster.nodes[moving].flags.push(format!("--initial-advertise-peer-urls={url}"));
    cluster.nodes[moving].has_initial_cluster = false;
    cluster.nodes[moving].start();
    cluster.nodes[moving].eventually_logs("peer URL updated").await;
    for node in &cluster.nodes {
        node.eventually_gets("k", |value| value == Some("v")).await;
        assert_eq!(peer_url_of(node, &name).await.as_deref(), Some(&*url), "{}", node.name);
    }
    // A later `member update` takes precedence over the member's outdated flags.
    let address = cluster.nodes[leader].endpoint();
    cluster.nodes[moving].peer_port = free_ports(1)[0];
    let newer = format!("http://127.0.0.1:{}", cluster.nodes[moving].peer_port);
    assert_eq!(run(&["member", "update", &name, &newer, "--endpoints", &address]).0, 0);
    assert!(cluster.nodes[moving].terminate().success());
    // A member that has not found its leader in time has asked a peer for the update, and has not logged this.
    let moves = cluster.nodes[moving].logged("this member has moved").len();
    cluster.nodes[moving].start();
    cluster.nodes[moving].eventually_logs("--initial-advertise-peer-urls is out of date").await;
    cluster.nodes[moving].eventually_sets("k", "w").await;
    assert_eq!(cluster.nodes[moving].logged("this member has moved").len(), moves);
    assert_eq!(peer_url_of(&cluster.nodes[leader], &name).await.as_ref(), Some(&newer));
    // Even without a leader, the member must not ask its peers to forward a change back to the outdated URL.
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[moving].start();
    cluster.nodes[moving].eventually_logs("has not confirmed this member's address").await;
    let reported = cluster.nodes[moving].logged("has not confirmed this member's address").concat();
    assert!(
        !reported.contains(&format!("127.0.0.1:{}", cluster.nodes[leader].peer_port)),
        "the member asked a peer to change its URL: {reported}"
    );
    cluster.nodes[leader].start();
    cluster.nodes[moving].eventually_sets("k", "x").await;
    assert_eq!(peer_url_of(&cluster.nodes[leader], &name).await, Some(newer));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listen_url_is_a_fallback_and_does_not_replace_the_configured_url() {
    let mut cluster = three().await;
    let [second, third] = free_ports(2)[..] else { unreachable!("two ports were requested") };
    let configured = format!("http://localhost:{second}");
    let [n1, others @ ..] = &mut cluster.nodes[..] else { unreachable!("the cluster has three nodes") };
    n1.kill();
    others[0].eventually_sets("k", "without n1").await;
    let endpoint = others[0].endpoint();
    let (code, _, errors) = run(&["member", "update", "n1", &configured, "--endpoints", &endpoint]);
    assert_eq!(code, 0, "{errors}");

    // n1 has missed the update, and starts without a leader.
    others.iter_mut().for_each(Node::kill);
    n1.has_initial_cluster = false;
    n1.peer_port = second;
    n1.start();
    n1.eventually_logs("has not confirmed this member's address").await;
    let reported = n1.logged("has not confirmed this member's address").concat();
    assert!(
        !reported.contains(&format!("127.0.0.1:{}", others[0].peer_port)),
        "the member asked a peer to change its URL: {reported}"
    );
    others.iter_mut().for_each(Node::start);
    n1.eventually_sets("k", "at the configured URL").await;
    assert_eq!(peer_url_of(n1, "n1").await.as_ref(), Some(&configured));

    // Without an update, the peers learn the new port from n1's handshakes.
    n1.kill();
    others[0].eventually_sets("k", "missed by n1").await;
    n1.peer_port = third;
    n1.start();
    n1.eventually_gets("k", |value| value == Some("missed by n1")).await;
    assert_eq!(peer_url_of(n1, "n1").await, Some(configured));
}

/// n1's peer URL changes while it is down, and its settings keep the old one. It then becomes leader, and its URL is
/// updated to a wrong address. Its followers must still reach it.
async fn a_leader_is_found_where_only_its_peers_knew_it(has_old_flag: bool) {
    let mut cluster = three().await;
    let command = |cluster: &Cluster, args: &[&str]| {
        let through = cluster.nodes[1].endpoint();
        let (code, _, errors) = run(&[args, &["--endpoints", &through]].concat());
        assert_eq!(code, 0, "{args:?}: {errors}");
    };
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let [second, wrong] = free_ports(2)[..] else { unreachable!() };
    let n1 = &mut cluster.nodes[0];
    n1.kill();
    if has_old_flag {
        n1.flags.push(format!("--initial-advertise-peer-urls={}", url(n1.peer_port)));
    }
    n1.peer_port = second;
    cluster.nodes[1].eventually_sets("k", "without n1").await;
    command(&cluster, &["member", "update", "n1", &url(second)]);
    cluster.nodes[0].start();
    cluster.nodes[0].eventually_sets("k", "moved").await;
    command(&cluster, &["move-leader", "n1"]);
    command(&cluster, &["member", "update", "n1", &url(wrong)]);
    cluster.converge().await;
    cluster.nodes[1].eventually_sets("k", "through a follower").await;
    // A restarted follower can learn the leader's real address only from the leader.
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.nodes[2].eventually_sets("k", "through a follower that has started").await;
    assert_eq!(cluster.leader().await, 0);
    // After n1 and n2 restart, the real address survives only on disk. n3 stays down, so n1 and n2 need each other's
    // vote.
    cluster.nodes[2].kill();
    for _ in 0..2 {
        cluster.nodes[..2].iter_mut().for_each(Node::kill);
        cluster.nodes[..2].iter_mut().for_each(Node::start);
        for node in &cluster.nodes[..2] {
            node.eventually_sets("k", "after all have started again").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_address_does_not_hide_a_leader_that_was_moved_while_it_was_down() {
    a_leader_is_found_where_only_its_peers_knew_it(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_address_does_not_hide_a_leader_whose_flag_is_out_of_date() {
    a_leader_is_found_where_only_its_peers_knew_it(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_no_peer_reaches_is_not_elected_and_logs_why() {
    let mut cluster = three().await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    // n1 listens on a port that its peers do not know. It gets the vote of n2, but could be a copy.
    cluster.nodes[0].peer_port = free_ports(1)[0];
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.nodes[0].eventually_logs("no peer has connected since this node started").await;
    cluster.nodes[2].start();
    for node in &cluster.nodes[1..] {
        node.eventually_sets("k", "another one leads").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_change_address_with_a_new_member_list_that_is_needed_only_once() {
    let mut cluster = three().await;
    cluster.nodes.iter_mut().for_each(|node| assert!(node.terminate().success()));
    cluster.move_peers();
    cluster.nodes.iter_mut().for_each(Node::start);
    let begun = Instant::now();
    for node in &cluster.nodes {
        let url = format!("http://127.0.0.1:{}", node.peer_port);
        while peer_url_of(&cluster.nodes[0], &node.name).await.as_deref() != Some(&*url) {
            assert!(begun.elapsed() < TIMEOUT, "{}", node.log_tail());
            pause().await;
        }
    }
    cluster.heal("k", "moved").await;
    cluster.converge().await;
    for node in &mut cluster.nodes {
        assert!(node.terminate().success());
        node.has_initial_cluster = false;
        node.start();
    }
    cluster.heal("k", "without the list").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_at_the_wrong_address_is_warned_and_the_doctor_names_the_address() {
    let mut cluster = three().await;
    let moving = (cluster.leader().await + 1) % 3;
    let node = &mut cluster.nodes[moving];
    let looked_for = format!("http://127.0.0.1:{}", node.peer_port);
    node.kill();
    node.peer_port = free_ports(1)[0];
    node.start();
    node.eventually_logs("no leader can reach this member").await;
    let reported = node.logged("no leader can reach this member").remove(0);
    assert!(reported.contains(&looked_for) && reported.contains(&node.peer_port.to_string()), "{reported}");
    let (code, findings) = node.doctor();
    assert!(
        code == 1 && findings.contains(&format!("cannot reach {} at {looked_for}", node.name)),
        "{findings}"
    );
}

/// Asserts that the node detects its stale data directory, exits, and refuses to start again.
fn is_outdated(node: &mut Node) {
    assert_eq!(node.wait().code(), Some(6), "{}", node.log_tail());
    let reported = node.logged("stale data directory");
    assert!(reported.iter().any(|line| line.contains("lograft member replace n2")), "{}", node.log_tail());
    node.start();
    assert_eq!(node.wait().code(), Some(6), "{}", node.log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_put_back_from_an_older_copy_stops_and_nothing_is_lost() {
    let mut cluster = three().await;
    let data_dir = cluster.nodes[1].data_dir.clone();
    let older = data_dir.with_extension("older");
    cluster.nodes[1].kill();
    copy_directory(&data_dir, &older);
    cluster.nodes[1].start();
    cluster.nodes[1].eventually_status().await;
    cluster.nodes[0].kill();
    // Only n2 and n3 have this write: they are a majority.
    cluster.nodes[2].eventually_sets("kept", "yes").await;
    cluster.nodes[1].kill();
    fs::remove_dir_all(&data_dir).expect("the data directory exists");
    fs::rename(&older, &data_dir).expect("the stale copy is moved into place");
    cluster.nodes[1].start();
    is_outdated(&mut cluster.nodes[1]);
    cluster.nodes[0].start();
    for node in [0, 2] {
        cluster.nodes[node].eventually_gets("kept", |value| value == Some("yes")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_directory_does_not_run_in_place_of_its_frozen_original() {
    let mut cluster = three().await;
    cluster.nodes[1].kill();
    let mut copy = cluster.nodes[1].copy();
    cluster.nodes[1].start();
    cluster.nodes[1].eventually_status().await;
    cluster.nodes[0].kill();
    cluster.nodes[2].eventually_sets("kept", "yes").await;
    cluster.nodes[1].freeze();
    copy.start();
    is_outdated(&mut copy);
    cluster.nodes[1].thaw();
    cluster.nodes[1].eventually_gets("kept", |value| value == Some("yes")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_processes_with_one_directory_are_reported_with_the_one_the_cluster_uses() {
    let mut cluster = three().await;
    let copied = (cluster.leader().await + 1) % 3;
    cluster.nodes[copied].kill();
    let mut copy = cluster.nodes[copied].copy();
    cluster.nodes[copied].start();
    cluster.ready().await;
    for node in &cluster.nodes {
        // Wait until each node is connected to the original process.
        let began = cluster.nodes[copied].name.clone();
        node.eventually_gets("k", |value| value == Some("v")).await;
        let begun = Instant::now();
        while node.name != began && client_url_of(node, &began).await.is_none() {
            assert!(begun.elapsed() < TIMEOUT, "{}", node.log_tail());
            pause().await;
        }
    }
    copy.start();
    let name = copy.name.clone();
    copy.eventually_logs("another process runs with a copy of this data directory").await;
    for asked in [&cluster.nodes[0], &cluster.nodes[1], &cluster.nodes[2], &copy] {
        let (code, findings) = asked.doctor();
        let expected = format!("two processes run as {name}");
        assert!(code == 1 && findings.contains(&expected), "{findings}");
        assert!(findings.contains(&copy.client_port.to_string()), "{findings}");
        assert!(!findings.contains("certificates") && !findings.contains("member replace"), "{findings}");
    }
    let original = format!("http://127.0.0.1:{}", cluster.nodes[copied].client_port);
    for node in &cluster.nodes {
        assert_eq!(client_url_of(node, &name).await.as_deref(), Some(&*original), "{}", node.name);
    }
}

/// Returns a member's client URL according to this node.
async fn client_url_of(node: &Node, name: &str) -> Option<String> {
    let members = node.status().await.ok()?.members;
    members.into_iter().find(|member| member.name == name)?.client_urls.pop()
}
