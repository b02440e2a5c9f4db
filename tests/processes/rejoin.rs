//! A member that starts with an empty data directory: the leader replaces it, or it waits and reports why.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use lograft_client::{Options, RawClient, v1};
use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, pause, set_request, until};
use tokio::time::Instant;
use tonic::Code;

const REPLACED: &str = "replaced a member that lost its data directory";

/// Returns a client of one node, which has every permission.
fn client(cluster: &Cluster, node: usize) -> RawClient {
    let endpoints = vec![cluster.nodes[node].endpoint()];
    let token = Some(cluster.root_token.clone());
    RawClient::new(&Options { endpoints, token, command_timeout: TIMEOUT, ..Options::default() }).unwrap()
}

/// Waits until another running node lists this one with a data directory, and as `wanted`.
async fn listed(cluster: &Cluster, index: usize, wanted: impl Fn(&v1::Member) -> bool) -> v1::Member {
    let node = &cluster.nodes[index];
    let other = cluster.nodes.iter().position(|other| other.name != node.name && other.is_started());
    let client = client(cluster, other.expect("another node runs"));

    let begun = Instant::now();
    loop {
        let list = client.member_list(false).await;
        if let Ok(list) = &list
            && let Some(member) = list.members.iter().find(|member| member.name == node.name)
            && member.pinned
            && wanted(member)
        {
            return member.clone();
        }
        assert!(begun.elapsed() < TIMEOUT, "{}: {list:?}\n{}", node.name, node.log_tail());
        pause().await;
    }
}

/// Waits until a node is a voter.
pub(super) async fn voter(cluster: &Cluster, index: usize) -> v1::Member {
    listed(cluster, index, |member| !member.learner).await
}

/// Waits until a node is a voter with another id than `old`.
pub(super) async fn rejoined(cluster: &Cluster, index: usize, old: &v1::Member) -> v1::Member {
    listed(cluster, index, |member| member.id != old.id && !member.learner).await
}

/// Kills a node if it runs, and deletes its data directory.
pub(super) fn wipe(node: &mut Node) {
    if node.is_started() {
        node.kill();
    }
    fs::remove_dir_all(&node.data_dir).unwrap();
}

/// Kills a node, and moves its data directory to the returned path.
pub(super) fn unmount(node: &mut Node) -> PathBuf {
    node.kill();
    let volume = node.data_dir.with_extension("unmounted");
    fs::rename(&node.data_dir, &volume).unwrap();
    volume
}

/// Waits until a node reports that it cannot rejoin for this reason, and checks its probes.
pub(super) async fn assert_waits(node: &Node, reason: &str) {
    let explains = |text: &str| text.contains("rejoining: ") && text.contains(reason);
    let begun = Instant::now();
    while !node.logged(reason).iter().any(|line| explains(line))
        || !explains(&node.http("GET", "/readyz", "").await.1)
    {
        assert!(begun.elapsed() < TIMEOUT, "{} does not report {reason:?}\n{}", node.name, node.log_tail());
        pause().await;
    }

    assert_eq!(node.http("GET", "/livez", "").await.0, 200);
    assert_eq!(node.http("GET", "/readyz", "").await.0, 503);
}

pub(super) fn peer_url(node: &Node) -> String {
    format!("http://127.0.0.1:{}", node.peer_port)
}

/// Starts three nodes, which all have the key `kept`.
async fn three() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.heal("kept", "yes").await;
    cluster.converge().await;
    cluster
}

/// Starts n1 without `--initial-cluster`, writes the key `kept`, and adds the other nodes with these flags.
async fn grown(count: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(count);
    let (first, others) = cluster.nodes.split_first_mut().unwrap();
    first.has_initial_cluster = false;
    first.start();
    first.eventually_sets("kept", "yes").await;

    for node in others {
        change_members(first, &[&["add", &node.name, &peer_url(node)], flags].concat()).await;
        node.add_flags(&[("initial-cluster-state", "existing")]);
        node.start();
        assert_has_data(node).await;
    }
    cluster
}

/// Repeats a `lograft member` subcommand until the cluster accepts it.
pub(super) async fn change_members(node: &Node, arguments: &[&str]) {
    let endpoint = node.endpoint();
    let command = [&["member"], arguments, &["--endpoints", &endpoint]].concat();
    until("the change is accepted", async || run(&command).0 == 0).await;
}

/// Restarts a voter with an empty directory, and waits until it votes again.
async fn wipe_and_rejoin(cluster: &mut Cluster, index: usize) -> v1::Member {
    let old = voter(cluster, index).await;
    wipe(&mut cluster.nodes[index]);
    cluster.nodes[index].start();

    let new = rejoined(cluster, index, &old).await;
    assert_eq!(new.peer_urls, old.peer_urls);
    assert_has_data(&cluster.nodes[index]).await;
    for refusal in cluster.nodes[index].logged("refused a peer message") {
        let is_sender_and_recipient = refusal.matches(&new.id.to_string()).count() > 1;
        assert!(!is_sender_and_recipient, "the node has dialed its predecessor: {refusal}");
    }
    new
}

async fn assert_has_data(node: &Node) {
    node.eventually_gets("kept", |value| value == Some("yes")).await;
}

async fn assert_doctor_reports(node: &Node, text: &str) {
    until(&format!("the doctor reports {text:?}"), async || node.doctor().1.contains(text)).await;
}

#[tokio::test]
async fn each_of_three_members_is_wiped_in_turn_and_nothing_is_lost() {
    let mut cluster = three().await;
    for index in 0..3 {
        cluster.nodes[index].eventually_sets(&format!("before/{index}"), "written").await;
        assert_eq!(wipe_and_rejoin(&mut cluster, index).await.rejoin_times_ms.len(), 1);
    }

    cluster.nodes.iter_mut().for_each(Node::kill);
    let cluster = cluster.started().await;
    cluster.converge().await;
    for node in &cluster.nodes {
        assert_eq!(node.contents("before/").await.len(), 3);
        assert_eq!(node.eventually_status().await.members.len(), 3);
    }
}

#[tokio::test]
async fn a_replacement_is_in_the_log_the_audit_log_a_metric_and_the_doctors_findings() {
    let audit_path = |node: &Node| node.data_dir.with_extension("audit");
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.flags.push(format!("--audit-log={}", audit_path(node).display()));
    }
    let mut cluster = cluster.started().await;
    cluster.heal("kept", "yes").await;

    wipe_and_rejoin(&mut cluster, 2).await;

    let mut log = Vec::new();
    let mut count = 0.0_f64;
    for node in &cluster.nodes[..2] {
        log.extend(node.logged(REPLACED));
        count = count.max(node.metric("lograft_member_replacements_total").await);
    }
    assert!(log.iter().any(|line| line.contains("n3")), "{log:?}");
    assert_eq!(count, 1.0);
    let is_audited = |node: &Node| {
        let records = fs::read_to_string(audit_path(node)).unwrap();
        records.lines().any(|record| record.contains(r#""change":"member"#) && record.contains("n3"))
    };
    until("the replacement is audited", async || cluster.nodes[..2].iter().any(is_audited)).await;
    assert_doctor_reports(&cluster.nodes[0], "n3 lost its data directory, and was replaced").await;
}

/// Starts a node with peer TLS, and the certificates that are beside its data directory.
fn start_with_peer_tls(node: &mut Node) {
    let certs = node.data_dir.with_file_name("certs");
    node.members = node.members.replace("http:", "https:");
    let mut command = Command::new(program());
    command.args(node.arguments().iter().map(|word| word.replace("peer-urls=http:", "peer-urls=https:")));
    command.arg("--peer-trusted-ca-file").arg(certs.join("ca.crt"));
    command.arg("--peer-cert-file").arg(certs.join(&node.name).with_extension("crt"));
    command.arg("--peer-key-file").arg(certs.join(&node.name).with_extension("key"));
    node.start_as(command);
}

#[tokio::test]
async fn a_member_rejoins_from_a_snapshot_with_tls_and_auth() {
    let mut cluster = Cluster::new(3);
    let certs = cluster.nodes[0].data_dir.with_file_name("certs");
    assert_eq!(run(&["cert", "all", "n1", "n2", "n3", "--dir", certs.to_str().unwrap()]).0, 0);
    cluster.nodes.iter_mut().for_each(start_with_peer_tls);
    cluster.ready().await;
    cluster.enable_auth().await;
    for client in [client(&cluster, 0), client(&cluster, 1)] {
        until("the log is compacted", async || {
            client.set(set_request("kept", "yes")).await.unwrap();
            client.snapshot().await.unwrap();
            client.status().await.unwrap().first_index > 1
        })
        .await;
    }

    let old = voter(&cluster, 2).await;
    wipe(&mut cluster.nodes[2]);
    start_with_peer_tls(&mut cluster.nodes[2]);
    rejoined(&cluster, 2, &old).await;

    let node = &cluster.nodes[2];
    node.eventually_logs("installing a snapshot").await;
    let read = client(&cluster, 2).get(v1::GetRequest { key: "kept".to_owned(), ..Default::default() }).await;
    assert_eq!(read.unwrap().kv.unwrap().value, "yes");
    assert_eq!(node.get_serializable("kept").await.unwrap_err().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn without_a_quorum_a_member_waits_and_resumes_with_its_old_directory() {
    let mut cluster = three().await;
    let old = voter(&cluster, 2).await;
    cluster.nodes[1].kill();
    let volume = unmount(&mut cluster.nodes[2]);

    cluster.nodes[2].start();
    assert_waits(&cluster.nodes[2], "no quorum").await;
    assert_doctor_reports(&cluster.nodes[2], "no quorum").await;

    let node = &mut cluster.nodes[2];
    assert!(node.terminate().success(), "{}", node.log_tail());
    node.data_dir = volume;
    node.start();
    assert_has_data(node).await;
    assert_eq!(voter(&cluster, 2).await.id, old.id);
}

#[tokio::test]
async fn a_volume_that_is_mounted_while_the_node_waits_is_not_overwritten() {
    let mut cluster = three().await;
    let [_, other, node] = &mut cluster.nodes[..] else { unreachable!("the cluster has three nodes") };
    other.kill();
    let volume = unmount(node);
    let meta = fs::read(volume.join("meta.json")).unwrap();
    node.start();
    assert_waits(node, "no quorum").await;

    fs::rename(&node.data_dir, node.data_dir.with_extension("covered")).unwrap();
    fs::rename(volume, &node.data_dir).unwrap();
    other.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log_tail());
    assert!(fs::read(node.data_dir.join("meta.json")).unwrap() == meta, "{}", node.log_tail());

    node.start();
    assert_has_data(node).await;
}

#[tokio::test]
async fn a_clone_at_another_address_replaces_no_member() {
    let mut cluster = three().await;
    let old = voter(&cluster, 2).await;
    let mut elsewhere = Cluster::new(1);
    let clone = &mut elsewhere.nodes[0];
    clone.name.clone_from(&old.name);
    clone.members.clone_from(&cluster.nodes[2].members);

    clone.start();
    clone.eventually_logs("rejoining: ").await;
    cluster.nodes[2].kill();
    assert_waits(clone, "cannot reach").await;
    assert_eq!(voter(&cluster, 2).await.id, old.id);

    // Of two empty nodes with one name, only the one at the member's URL becomes the member.
    fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    assert_eq!(rejoined(&cluster, 2, &old).await.rejoin_times_ms.len(), 1);
    assert_has_data(&cluster.nodes[2]).await;
    assert_eq!(clone.http("GET", "/readyz", "").await.0, 503);
}

#[tokio::test]
async fn a_node_rejoins_only_with_a_cluster_token_that_the_members_have() {
    let mut cluster = three().await;
    let old = voter(&cluster, 2).await;
    let token = [("initial-cluster-token", "second")];

    let node = &mut cluster.nodes[2];
    wipe(node);
    node.add_flags(&token);
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log_tail());
    node.eventually_logs("has another --initial-cluster-token").await;
    assert_eq!(voter(&cluster, 2).await.id, old.id);

    for node in &mut cluster.nodes[..2] {
        node.kill();
        node.add_flags(&token);
        node.start();
    }
    assert_has_data(&cluster.nodes[0]).await;
    cluster.nodes[2].start();
    rejoined(&cluster, 2, &old).await;
}

#[tokio::test]
async fn a_node_that_has_waited_with_wrong_flags_starts_once_they_are_corrected() {
    let cluster = three().await;
    let mut elsewhere = Cluster::new(1);
    let node = &mut elsewhere.nodes[0];
    let name = std::mem::replace(&mut node.name, "n3".to_owned());
    let members = std::mem::replace(&mut node.members, cluster.nodes[2].members.clone());
    node.start();
    node.eventually_logs("rejoining: ").await;

    node.kill();
    node.name = name;
    node.members = members;
    node.start();
    node.eventually_gets("kept", |value| value.is_none()).await;
}

#[tokio::test]
async fn a_member_that_an_operator_removed_stays_out() {
    let mut cluster = three().await;
    change_members(&cluster.nodes[0], &["remove", "n3"]).await;
    Cluster::agree(&cluster.nodes[..2]).await;
    let node = &mut cluster.nodes[2];
    assert_eq!(node.wait().code(), Some(6), "{}", node.log_tail());

    fs::remove_dir_all(&node.data_dir).unwrap();
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log_tail());
    node.eventually_logs("n3 is not a member").await;
    assert_eq!(cluster.nodes[0].eventually_status().await.members.len(), 2);
}

#[tokio::test]
async fn a_learner_that_was_not_to_be_promoted_stays_a_learner() {
    let mut cluster = grown(2, &["--no-auto-promote"]).await;
    let old = listed(&cluster, 1, |member| member.learner).await;

    let node = &mut cluster.nodes[1];
    wipe(node);
    node.start();
    assert_has_data(node).await;
    until("the learner is ready", async || node.http("GET", "/readyz", "").await.0 == 200).await;

    let new = listed(&cluster, 1, |member| member.id != old.id).await;
    assert!(new.learner && new.no_auto_promote, "{new:?}");
}

#[tokio::test]
async fn the_fourth_loss_within_an_hour_waits_for_an_operator() {
    let mut cluster = three().await;
    for count in 1..=3 {
        assert_eq!(wipe_and_rejoin(&mut cluster, 2).await.rejoin_times_ms.len(), count);
    }
    let old = voter(&cluster, 2).await;

    wipe(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    assert_waits(&cluster.nodes[2], "times in the last hour").await;
    assert_doctor_reports(&cluster.nodes[0], "times in the last hour").await;

    change_members(&cluster.nodes[0], &["replace", "n3"]).await;
    assert!(rejoined(&cluster, 2, &old).await.rejoin_times_ms.is_empty());
}

#[tokio::test]
async fn an_old_directory_that_returns_is_kept_and_the_member_rejoins() {
    let mut cluster = three().await;
    let first = voter(&cluster, 2).await;
    let volume = unmount(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    let second = rejoined(&cluster, 2, &first).await;

    let node = &mut cluster.nodes[2];
    node.eventually_sets("meanwhile", "written").await;
    node.kill();
    node.data_dir = volume;
    let segments = node.files("log");
    node.start();
    assert_ne!(rejoined(&cluster, 2, &second).await.id, first.id);

    // A later start must leave the old files alone, too.
    let node = &mut cluster.nodes[2];
    node.kill();
    node.start();
    node.eventually_gets("meanwhile", |value| value == Some("written")).await;
    let aside = node.data_dir.join(format!("replaced-{}", first.id));
    for segment in segments {
        assert!(aside.join(segment.file_name().unwrap()).is_file(), "{segment:?} is not in {aside:?}");
    }
    let (code, _, errors) = run(&["verify", aside.to_str().unwrap()]);
    assert_eq!(code, 0, "{errors}");
}

#[tokio::test]
async fn the_first_member_of_a_grown_cluster_rejoins_although_its_flags_name_no_peer() {
    let mut cluster = grown(3, &[]).await;
    voter(&cluster, 1).await;
    voter(&cluster, 2).await;

    wipe_and_rejoin(&mut cluster, 0).await;
}

#[tokio::test]
async fn with_the_setting_off_a_leader_replaces_no_member_and_an_empty_node_exits() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.add_flags(&[("auto-rejoin", "false")]);
    }
    let mut cluster = cluster.started().await;
    let old = voter(&cluster, 2).await;

    let node = &mut cluster.nodes[2];
    wipe(node);
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log_tail());
    node.eventually_logs("`lograft member replace n3`").await;

    node.flags.clear();
    node.start();
    assert_waits(node, "--auto-rejoin").await;
    assert_eq!(voter(&cluster, 2).await.id, old.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_that_is_added_again_sets_its_files_aside_and_joins() {
    let mut cluster = three().await;
    let url = peer_url(&cluster.nodes[2]);
    for knows_of_removal in [true, false] {
        let old = voter(&cluster, 2).await;
        if !knows_of_removal {
            cluster.nodes[2].terminate();
        }
        change_members(&cluster.nodes[0], &["remove", "n3"]).await;
        if knows_of_removal {
            assert_eq!(cluster.nodes[2].wait().code(), Some(6));
        }

        change_members(&cluster.nodes[0], &["add", "n3", &url]).await;
        cluster.nodes[2].start();
        rejoined(&cluster, 2, &old).await;
        assert_has_data(&cluster.nodes[2]).await;
        let kept = cluster.nodes[2].data_dir.join(format!("replaced-{}", old.id));
        assert!(kept.join("meta.json").exists(), "{}", kept.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_takes_no_place_that_is_meant_for_another_node() {
    let mut cluster = three().await;
    voter(&cluster, 2).await;
    let elsewhere = format!("http://127.0.0.1:{}", lograft_harness::free_row(1));
    change_members(&cluster.nodes[0], &["replace", "n3", &elsewhere]).await;
    assert_eq!(cluster.nodes[2].wait().code(), Some(6));
    cluster.nodes[2].start();
    assert_eq!(cluster.nodes[2].wait().code(), Some(6));

    change_members(&cluster.nodes[0], &["update", "n3", &peer_url(&cluster.nodes[2])]).await;
    let node = &mut cluster.nodes[2];
    node.add_flags(&[("auto-rejoin", "false")]);
    node.start();
    assert_eq!(node.wait().code(), Some(6));
    assert!(!lograft_storage::Directory::has_replaced_files(&node.data_dir));
}
