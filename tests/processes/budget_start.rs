//! A node starts and installs snapshots within its memory limit, or says how much it needs.

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;

const LOWEST_LIMIT_MIB: u64 = 96;

fn limit_memory(node: &mut Node, mebibytes: u64) {
    node.flags.retain(|flag| !flag.starts_with("--memory-limit="));
    node.flags.push(format!("--memory-limit={}", mebibytes << 20));
}

async fn fill(node: &Node, mebibytes: u64) {
    let value = "v".repeat(512 << 10);
    for number in 0..2 * mebibytes {
        node.eventually_sets(&format!("k{number}"), &value).await;
    }
}

/// Writes two snapshots, so that only they hold the earlier writes.
async fn compact(node: &Node) {
    for value in ["older", "newest"] {
        node.eventually_sets("marker", value).await;
        let (code, _, errors) = run(&["snapshot", "--endpoints", &node.endpoint()]);
        assert_eq!(code, 0, "{errors}");
    }
}

/// Starts a node that is too small, and returns the limit that it asks for, in MiB.
fn refused_start(node: &mut Node) -> u64 {
    limit_memory(node, LOWEST_LIMIT_MIB);
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log_tail());
    for mistake in ["is corrupt", "skipping an unusable snapshot", "to repair it"] {
        assert!(node.logged(mistake).is_empty(), "{}", node.log_tail());
    }

    let line = node.logged("not enough memory").pop().expect("the reason");
    let (_, rest) = line.split_once("need a limit of ").expect("the remedy");
    rest.split(' ').next().and_then(|number| number.parse().ok()).expect("a number")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_node_that_cannot_hold_a_snapshot_names_a_limit_that_suffices() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].terminate();
    fill(&cluster.nodes[0], LOWEST_LIMIT_MIB).await;
    tokio::join!(compact(&cluster.nodes[0]), compact(&cluster.nodes[1]));

    let node = &mut cluster.nodes[2];
    let needed_mib = refused_start(node);
    assert!(!node.logged("installing a snapshot").is_empty(), "{}", node.log_tail());

    // This start finds the snapshot on its disk.
    let snapshots = node.files("db");
    assert_eq!(refused_start(node), needed_mib);
    assert!(node.logged("loaded snapshot").is_empty(), "{}", node.log_tail());
    assert_eq!(node.files("db"), snapshots);

    limit_memory(node, needed_mib);
    node.start();
    node.eventually_gets("marker", |value| value == Some("newest")).await;
    assert!(node.anonymous_bytes() < needed_mib << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_node_replays_a_log_that_does_not_fit_beside_its_state() {
    let mut cluster = Cluster::new(1);
    limit_memory(&mut cluster.nodes[0], LOWEST_LIMIT_MIB);
    let mut cluster = cluster.started().await;
    let node = &mut cluster.nodes[0];
    for _ in 0..6 {
        fill(node, 10).await;
    }
    node.eventually_sets("marker", "last").await;
    node.kill();

    node.start();
    let mut peak_bytes = 0;
    let measure = async {
        loop {
            peak_bytes = node.anonymous_bytes().max(peak_bytes);
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = node.eventually_gets("marker", |value| value == Some("last")) => {}
        () = measure => {}
    }
    assert!(peak_bytes < LOWEST_LIMIT_MIB << 20, "{} MiB", peak_bytes >> 20);
}

/// Leaves 10 MiB of data, and more history than the lowest limit holds.
async fn fill_history(node: &Node) {
    for _ in 0..11 {
        fill(node, 10).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_lone_node_evicts_history_to_start_with_a_lower_limit() {
    for is_in_snapshot in [false, true] {
        let mut cluster = Cluster::start(1).await;
        let node = &mut cluster.nodes[0];
        fill_history(node).await;
        if is_in_snapshot {
            compact(node).await;
        }

        limit_memory(node, LOWEST_LIMIT_MIB);
        for marker in ["before", "after"] {
            node.eventually_sets("marker", marker).await;
            node.kill();
            node.start();
            node.eventually_gets("marker", |value| value == Some(marker)).await;
            node.eventually_logs("evicted the oldest").await;
        }
        let (code, _, errors) = run(&["verify", "--endpoints", &node.endpoint()]);
        assert_eq!(code, 0, "{errors}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_lone_node_keeps_its_history_if_its_data_does_not_fit() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    fill(node, 50).await;
    fill(node, 50).await;
    compact(node).await;
    node.terminate();

    let snapshots = node.files("db");
    let needed_mib = refused_start(node);
    assert_eq!(node.files("db"), snapshots);

    limit_memory(node, needed_mib);
    node.start();
    node.eventually_gets("marker", |value| value == Some("newest")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_member_with_peers_evicts_nothing_and_names_the_command_that_lets_it_fit() {
    let mut cluster = Cluster::start(2).await;
    let node = &mut cluster.nodes[0];
    fill_history(node).await;
    compact(node).await;
    node.terminate();

    let needed_mib = refused_start(node);
    let line = node.logged("not enough memory").pop().expect("the reason");
    let (_, rest) = line.split_once("lograft history keep ").expect("the command");
    let (size, _) = rest.split_once('`').expect("a size");
    limit_memory(node, needed_mib);
    node.start();
    node.eventually_sets("marker", "last").await;
    let (code, _, errors) = run(&["history", "keep", size, "--endpoints", &node.endpoint()]);
    assert_eq!(code, 0, "{errors}");

    for node in &mut cluster.nodes {
        node.kill();
        limit_memory(node, LOWEST_LIMIT_MIB);
        node.start();
        node.eventually_gets("marker", |value| value == Some("last")).await;
        assert!(node.logged("evicted the oldest").is_empty(), "{}", node.log_tail());
    }
}

/// Runs a command against a node, and returns its warnings.
#[track_caller]
fn operate(node: &Node, arguments: &[&str]) -> String {
    let (code, _, errors) = run(&[arguments, &["--endpoints", &node.endpoint()]].concat());
    assert_eq!(code, 0, "{arguments:?}: {errors}");
    errors
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_member_that_missed_a_lower_history_limit_is_named_and_saves_it_by_itself() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].terminate();
    cluster.nodes[0].eventually_sets("marker", "last").await;
    let warnings = operate(&cluster.nodes[0], &["history", "keep", "1MiB"]);
    assert!(warnings.contains("n3 has not confirmed") && !warnings.contains("n1 has not"), "{warnings}");

    let node = &mut cluster.nodes[2];
    let snapshots = node.files("db");
    node.start();
    until("it writes a snapshot", async || node.files("db") != snapshots).await;
}
