//! `lograft recover`.

use std::fs;

use lograft_harness::process::{Cluster, Node, run};

use super::corruption::find;
use super::repair::{assert_intact, corrupt_entry, filled};

fn recover<'a>(nodes: impl IntoIterator<Item = &'a Node>, flags: &[&'a str]) -> (i32, String) {
    let dirs = nodes.into_iter().map(|node| node.data_dir.to_str().unwrap());
    let (code, output, errors) = run(&[&["recover"], &dirs.collect::<Vec<_>>()[..], flags].concat());
    (code, output + &errors)
}

#[track_caller]
fn assert_says((code, text): (i32, String), expected_code: i32, fragment: &str) {
    assert!(code == expected_code && text.contains(fragment), "{code}: {text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_becomes_a_new_cluster_that_old_members_join_only_without_their_data() {
    let mut cluster = filled(3).await;
    let old = cluster.nodes[0].eventually_status().await.header.unwrap();
    assert_says(recover(&cluster.nodes[..1], &["--yes"]), 1, "in use");
    cluster.nodes.iter_mut().for_each(Node::kill);
    let warning = format!("Writes after revision {} may be missing", old.revision);
    assert_says(recover(&cluster.nodes[..1], &[]), 3, &warning);
    let segment = cluster.nodes[0].files("log").remove(0);
    let original = fs::read(&segment).unwrap();
    assert_says(recover(&cluster.nodes[..1], &["--yes"]), 0, "n1 is now the only member");
    assert_says(recover(&cluster.nodes[..1], &["--yes"]), 3, "nothing to recover");

    let [survivor, other, _] = &mut cluster.nodes[..] else { unreachable!() };
    survivor.start();
    other.start();
    assert_intact(survivor).await;
    let new = survivor.eventually_status().await.header.unwrap();
    assert!(new.cluster_id != old.cluster_id && new.revision > old.revision + 1_000_000, "{new:?}");
    let kept =
        survivor.data_dir.join(format!("before-recovery-{}", lograft_types::ClusterId::new(new.cluster_id)));
    assert!(fs::read(kept.join(segment.file_name().unwrap())).unwrap() == original);
    assert_eq!(run(&["verify", kept.to_str().unwrap()]).0, 0);

    let url = format!("http://127.0.0.1:{}", other.peer_port);
    assert_eq!(run(&["member", "add", "n2", &url, "--endpoints", &survivor.endpoint()]).0, 0);
    assert_eq!(other.wait().code(), Some(6), "the old data directory belongs to the old cluster");
    fs::remove_dir_all(&other.data_dir).unwrap();
    other.add_flags(&[("initial-cluster-state", "existing")]);
    other.start();
    other.eventually_gets("probe", |value| value.is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_most_advanced_directory_is_chosen_and_completed_from_the_others() {
    let mut cluster = filled(3).await;
    let mut foreign = Cluster::start(1).await;
    cluster.nodes[0].terminate();
    cluster.nodes[1].eventually_sets("last", "kept").await;
    cluster.nodes[1..].iter_mut().chain(&mut foreign.nodes).for_each(Node::kill);
    assert_says(recover([&cluster.nodes[0], &foreign.nodes[0]], &["--yes"]), 3, "different clusters");
    corrupt_entry(&cluster.nodes[1], 1);
    let target = cluster.nodes[1].data_dir.with_extension("new");
    assert_says(
        recover(&cluster.nodes[..2], &["--yes", "--data-dir", target.to_str().unwrap()]),
        0,
        "reached only n3.",
    );

    let node = &mut cluster.nodes[1];
    node.data_dir = target;
    node.start();
    assert_intact(node).await;
    assert_eq!(node.get("last").await.unwrap().as_deref(), Some("kept"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_without_any_copy_keeps_the_cluster_down_until_an_operator_accepts_the_loss() {
    let mut cluster = filled(3).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        corrupt_entry(node, 2);
        node.start();
    }
    for node in &cluster.nodes {
        node.eventually_logs("no member has offered an intact copy of entry").await;
    }
    cluster.nodes.iter_mut().for_each(|node| assert!(node.terminate().success()));
    assert_says(recover(&cluster.nodes[..1], &["--yes"]), 0, "are lost: entr");
    cluster.nodes[0].start();
    assert_eq!(cluster.nodes[0].contents("k").await.into_keys().collect::<Vec<_>>(), ["k0", "k1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_whose_end_is_unknown_is_recovered_as_far_as_it_is_intact() {
    let mut cluster = filled(1).await;
    let node = &mut cluster.nodes[0];
    node.terminate();
    let summary = node.data_dir.join("log.summary");
    let stale = fs::read(&summary).unwrap();
    node.start();
    node.eventually_sets("later", "kept").await;
    node.eventually_sets("last", "Truncated").await;
    node.kill();
    fs::write(summary, stale).unwrap();
    let (path, offset) = find(node, "Truncated");
    fs::File::options().write(true).open(path).unwrap().set_len(offset).unwrap();

    assert_says(recover([&*node], &["--yes"]), 0, "whose end is lost");
    node.start();
    node.eventually_gets("later", |value| value == Some("kept")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn intact_entries_after_unknown_ones_are_reported_as_lost() {
    let mut cluster = filled(1).await;
    let node = &mut cluster.nodes[0];
    node.terminate();
    let summary = node.data_dir.join("log.summary");
    let stale = fs::read(&summary).unwrap();
    node.start();
    node.eventually_sets("later", "Zeroed").await;
    node.eventually_sets("last", "intact").await;
    node.terminate();
    fs::write(summary, stale).unwrap();
    let (path, start) = find(node, "Quince-2");
    let (_, end) = find(node, "Zeroed");
    let mut segment = fs::read(&path).unwrap();
    segment[start as usize + 64..=end as usize].fill(0);
    fs::write(path, segment).unwrap();

    assert_says(recover([&*node], &["--yes"]), 0, "are lost: entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_that_finds_only_a_successor_stops_for_good() {
    let mut cluster = filled(3).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    assert_says(recover(&cluster.nodes[..1], &["--yes"]), 0, "n1 is now the only member");
    corrupt_entry(&cluster.nodes[1], 1);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    let old = &mut cluster.nodes[1];
    assert_eq!(old.wait().code(), Some(6), "{}", old.log_tail());
    assert!(fs::read_to_string(old.data_dir.join("stopped.txt")).unwrap().contains("was superseded"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_a_minority_needs_the_operator_to_accept_missing_writes() {
    let mut cluster = filled(3).await;
    cluster.nodes[0].terminate();
    cluster.nodes[1].eventually_sets("last", "acknowledged").await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    let file = cluster.nodes[0].data_dir.with_extension("db");
    let backup = |nodes: &[Node], flags: &[&str]| {
        let mut line = [&["backup", file.to_str().unwrap()], flags].concat();
        line.extend(nodes.iter().flat_map(|node| ["--data-dir", node.data_dir.to_str().unwrap()]));
        let (code, _, errors) = run(&line);
        (code, errors)
    };

    for format in ["lograft", "etcd"] {
        assert_says(backup(&cluster.nodes[..1], &["--format", format]), 1, "--accept-missing-writes");
        assert!(!file.exists());
    }
    assert_says(backup(&cluster.nodes[..1], &["--accept-missing-writes"]), 0, "may have acknowledged writes");
    fs::remove_file(&file).unwrap();
    assert_eq!(backup(&cluster.nodes[..2], &[]), (0, String::new()));
    assert!(String::from_utf8_lossy(&fs::read(&file).unwrap()).contains("acknowledged"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_voters_has_every_acknowledged_write() {
    let mut cluster = filled(2).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let dir = cluster.nodes[0].data_dir.to_str().unwrap();
    let (code, _, errors) = run(&["backup", &format!("{dir}.db"), "--data-dir", dir]);
    assert_eq!((code, &*errors), (0, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_outage_before_a_recovery_does_not_count_against_the_ttl_of_a_key() {
    let mut cluster = Cluster::start(1).await;
    let ttl = std::time::Duration::from_secs(10);
    lograft_client::Client::from(cluster.lograft()).set("service", "up").ttl(ttl).await.unwrap();
    cluster.nodes[0].kill();
    tokio::time::sleep(ttl).await;
    assert_eq!(recover(&cluster.nodes, &["--yes"]).0, 0);
    cluster.nodes[0].start();
    let is_kept = |value: Option<&str>| {
        assert_eq!(value, Some("up"));
        true
    };
    cluster.nodes[0].eventually_gets("service", is_kept).await;
}
