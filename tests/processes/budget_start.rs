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
    assert!(code == 0 && !errors.contains("has not confirmed"), "{errors}");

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

/// Restores a cluster with the lowest limit, and checks its marker. Also returns the warnings of the restores.
async fn restored(count: usize, source: &str) -> (Cluster, String) {
    let mut cluster = Cluster::new(count);
    let mut warnings = String::new();
    for node in &mut cluster.nodes {
        limit_memory(node, LOWEST_LIMIT_MIB);
        let flags = node.arguments();
        let mut arguments = vec!["restore", source];
        arguments.extend(flags[1..].iter().map(String::as_str));
        let (code, _, errors) = run(&arguments);
        assert_eq!(code, 0, "{errors}");
        warnings.push_str(&errors);
    }

    cluster.nodes.iter_mut().for_each(Node::start);
    for node in &cluster.nodes {
        node.eventually_gets("marker", |value| value == Some("last")).await;
    }
    cluster.converge().await;
    (cluster, warnings)
}

/// Sets the marker, and waits until the continuous backup has it.
async fn upload_marker(node: &Node, value: &str) {
    node.eventually_sets("marker", value).await;
    let revision = node.eventually_status().await.header.expect("a header").revision;
    until("the marker is backed up", async || {
        node.eventually_status().await.backup.is_some_and(|backup| backup.revision >= revision)
    })
    .await;
}

/// Starts a lone node with a long history and a continuous backup.
async fn backed_up_to(url: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].add_flags(&[("backup-url", url)]);
    let cluster = cluster.started().await;
    upload_marker(&cluster.nodes[0], "first").await;
    fill_history(&cluster.nodes[0]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_backup_file_is_restored_into_a_lower_limit() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("backup.db").display().to_string();
    let original = Cluster::start(1).await;
    fill_history(&original.nodes[0]).await;
    original.nodes[0].eventually_sets("marker", "last").await;
    operate(&original.nodes[0], &["backup", &file, "--command-timeout=60s"]);
    drop(original);

    let (_, warnings) = restored(2, &file).await;
    assert_eq!(warnings.matches("evicted the oldest").count(), 2, "{warnings}");

    let (alone, _) = restored(1, &file).await;
    alone.nodes[0].eventually_logs("evicted the oldest").await;
    let written = alone.nodes[0].set("new", "key").await.expect("there is space");
    assert!(written.header.expect("a header").revision > 1_000_000, "a restore raises the revision");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_continuous_backup_is_restored_into_a_lower_limit() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}", dir.path().display());
    let original = backed_up_to(&url).await;
    upload_marker(&original.nodes[0], "last").await;
    drop(original);

    let (_, warnings) = restored(2, &url).await;
    assert_eq!(warnings.matches("evicted the oldest").count(), 2, "{warnings}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn the_backups_of_a_full_node_are_restored_within_its_limit() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut original = Cluster::new(1);
    limit_memory(&mut original.nodes[0], LOWEST_LIMIT_MIB);
    let original = original.started().await;
    let node = &original.nodes[0];
    node.eventually_sets("marker", "last").await;
    fill(node, 10).await;
    // The last value reaches the data limit.
    fill(node, 35).await;
    until("the node is full", async || node.http("PUT", "/v1/kv/more", "v").await.0 == 507).await;

    for format in ["lograft", "etcd"] {
        let file = dir.path().join(format).display().to_string();
        operate(node, &["backup", &file, "--format", format, "--command-timeout=60s"]);
        let (copy, _) = restored(1, &file).await;
        let copy = &copy.nodes[0];
        assert_eq!(copy.eventually_status().await.keys, node.eventually_status().await.keys);
        assert!(copy.logged("evicted the oldest").is_empty(), "{}", copy.log_tail());
        assert!(copy.anonymous_bytes() < LOWEST_LIMIT_MIB << 20);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn the_continuous_backup_and_a_new_member_follow_an_eviction() {
    let dir = tempfile::tempdir().expect("a directory");
    let url = format!("file://{}", dir.path().display());
    let mut cluster = backed_up_to(&url).await;
    let first = &mut cluster.nodes[0];
    let term = first.eventually_status().await.header.expect("a header").term;
    first.kill();
    limit_memory(first, LOWEST_LIMIT_MIB);
    first.start();
    first.eventually_logs("evicted the oldest").await;

    upload_marker(first, "later").await;
    upload_marker(first, "last").await;
    let header = first.eventually_status().await.header.expect("a header");
    assert!(header.term > term + 1, "the eviction has a term of its own");
    let (code, _, errors) = run(&["verify", &url]);
    assert_eq!(code, 0, "{errors}");
    restored(1, &url).await;

    let mut joining = Cluster::new(1);
    let mut joiner = joining.nodes.remove(0);
    let peer_url = format!("http://127.0.0.1:{}", joiner.peer_port);
    operate(first, &["member", "add", "n2", &peer_url]);
    joiner.name = "n2".to_owned();
    joiner.members = format!("{},n2={peer_url}", first.members);
    joiner.add_flags(&[("initial-cluster-state", "existing")]);
    joiner.start();
    joiner.eventually_gets("marker", |value| value == Some("last")).await;
    Cluster::agree(&[cluster.nodes.remove(0), joiner]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_recovery_evicts_the_history_that_exceeds_the_configured_limit() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    fill_history(node).await;
    node.eventually_sets("marker", "last").await;
    node.terminate();

    let mut recover = std::process::Command::new(lograft_harness::process::program());
    recover.args(["recover", "--yes"]).arg(&node.data_dir);
    let output = recover.env("LOGRAFT_MEMORY_LIMIT", "96MiB").output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("evicted the oldest"), "{output:?}");

    limit_memory(node, LOWEST_LIMIT_MIB);
    node.start();
    node.eventually_gets("marker", |value| value == Some("last")).await;
}
