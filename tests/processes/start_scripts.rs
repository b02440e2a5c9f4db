//! What the start scripts of Bitnami's and Milvus's etcd images, and kubeadm, need from the server.

use std::fs;
use std::process::Command;

use lograft_harness::etcd::Etcd;
use lograft_harness::process::{Cluster, Node, program};
use lograft_harness::until;
use lograft_proto::etcd::etcdserverpb as pb;
use tonic::Code;

use super::etcd::{members, start};
use super::rejoin::{peer_url, rejoined, unmount, voter, wipe};

const READY: &str = "ready to serve client requests";
const CONNECTED: &str = "established TCP streaming connection with remote peer";
// After each of these, the script deletes the data directory.
const REMOVED: &str = "the member has been permanently removed from the cluster";
const MISMATCH: &str = r#""error":"cluster ID mismatch""#;
const FATAL: &str = r#""level":"fatal""#;

/// Checks that neither a script nor a person is advised to delete the node's data.
pub(super) fn assert_keeps_data(node: &Node) {
    for phrase in [REMOVED, MISMATCH, FATAL, "delete"] {
        assert_eq!(node.logged(phrase), Vec::<String>::new());
    }
}

/// Starts three nodes, and waits until the cluster has recorded their data directories.
async fn established_cluster() -> Cluster {
    let cluster = start(3, &[]).await;
    for node in &cluster.nodes {
        until("the stubs exist", async || node.data_dir.join("member/snap/db").is_file()).await;
    }
    cluster
}

/// Runs a node until it logs a phrase, as Bitnami's script does before each start. It must appear to be a member.
async fn assert_passes_probe(node: &mut Node) {
    fs::remove_file(node.log_path()).unwrap();
    node.start_as_etcd();
    node.eventually_logs(CONNECTED).await;
    assert!(node.terminate().success(), "{}", node.log_tail());
    for phrase in [REMOVED, MISMATCH, FATAL] {
        assert_eq!(node.logged(phrase), Vec::<String>::new());
    }
}

async fn remove(etcd: &Etcd, id: u64) {
    until("the member is removed", async || {
        let removed = etcd.call::<()>("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await;
        removed.err().is_none_or(|error| error.code() == Code::NotFound)
    })
    .await;
}

/// Removes n3 with its data, adds it again by its URL, and starts it. Returns its new id.
async fn remove_and_add(cluster: &mut Cluster, is_learner: bool) -> u64 {
    let etcd = cluster.etcd(0);
    let old = voter(cluster, 2).await;
    let node = &mut cluster.nodes[2];
    wipe(node);
    remove(&etcd, old.id).await;

    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url(node)], is_learner };
    let added: pb::MemberAddResponse = etcd.call("Cluster/MemberAdd", request).await.unwrap();
    node.add_flags(&[("initial-cluster-state", "existing")]);
    node.start_as_etcd();
    added.member.unwrap().id
}

#[tokio::test]
async fn a_restarted_member_is_connected_and_ready_only_once_it_has_a_peer() {
    let mut cluster = established_cluster().await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let node = &mut cluster.nodes[0];
    fs::remove_file(node.log_path()).unwrap();
    node.start_as_etcd();
    node.eventually_logs("no link to the peer").await;
    assert!(node.logged(CONNECTED).is_empty() && node.logged(READY).is_empty());

    cluster.nodes[1].start_as_etcd();
    let node = &mut cluster.nodes[0];
    node.eventually_logs(CONNECTED).await;
    node.eventually_logs(READY).await;
    assert!(node.terminate().success());
    assert_keeps_data(node);
}

#[tokio::test]
async fn a_member_that_was_removed_while_stopped_reports_it_at_every_start() {
    let mut cluster = established_cluster().await;
    let etcd = cluster.etcd(0);
    let id = members(&etcd).await.into_iter().find(|member| member.name == "n3").unwrap().id;
    let node = &mut cluster.nodes[2];
    node.terminate();
    remove(&etcd, id).await;

    for starts in 1..=2 {
        node.start_as_etcd();
        node.wait();
        assert_eq!(node.logged(REMOVED).len(), starts, "{}", node.log_tail());
    }
}

#[tokio::test]
async fn a_lost_volume_passes_the_probe_and_so_does_the_old_one_when_it_returns() {
    let mut cluster = established_cluster().await;
    cluster.heal("kept", "yes").await;
    let first = voter(&cluster, 2).await;

    // The script may stop the node at any point of its rejoin.
    let node = &mut cluster.nodes[2];
    let volume = unmount(node);
    node.start_as_etcd();
    node.eventually_logs("rejoining: ").await;
    assert!(node.terminate().success(), "{}", node.log_tail());
    assert_passes_probe(node).await;
    node.start_as_etcd();
    let second = rejoined(&cluster, 2, &first).await;
    assert_eq!(second.rejoin_times_ms.len(), 1);

    let node = &mut cluster.nodes[2];
    node.kill();
    node.data_dir = volume;
    assert_passes_probe(node).await;
    node.start_as_etcd();
    rejoined(&cluster, 2, &second).await;

    let node = &cluster.nodes[2];
    node.eventually_gets("kept", |value| value == Some("yes")).await;
    node.eventually_logs(READY).await;
    until("the stubs exist", async || node.data_dir.join("member/snap/db").is_file()).await;
}

/// Older versions of Bitnami's script store the id that is listed 3 s after the first start. Before every later start,
/// they update the member with that id, and exit if that fails.
#[tokio::test]
async fn the_member_id_that_a_script_has_stored_follows_a_rejoin() {
    let mut cluster = established_cluster().await;
    let old = voter(&cluster, 2).await;
    let [_, other, node] = &mut cluster.nodes[..] else { unreachable!("the cluster has three nodes") };
    // Without a quorum, the replacement cannot overtake the script.
    other.kill();
    wipe(node);
    node.start_as_etcd();
    node.eventually_logs("rejoining: ").await;
    let stored = node.data_dir.join("member_id");
    fs::write(&stored, format!("{:x}\n", old.id)).unwrap();
    node.terminate();

    other.start_as_etcd();
    node.start_as_etcd();
    let new = rejoined(&cluster, 2, &old).await;
    assert_eq!(fs::read_to_string(stored).unwrap().trim(), format!("{:x}", new.id));
}

#[tokio::test]
async fn a_member_that_a_script_removes_and_adds_keeps_the_id_that_the_script_received() {
    let mut cluster = established_cluster().await;
    let id = remove_and_add(&mut cluster, false).await;

    let member = voter(&cluster, 2).await;
    assert!(member.id == id && member.rejoin_times_ms.is_empty(), "{member:?}");
}

#[tokio::test]
async fn a_learner_that_kubeadm_has_promoted_rejoins_as_a_voter() {
    let mut cluster = established_cluster().await;
    let etcd = cluster.etcd(0);
    let id = remove_and_add(&mut cluster, true).await;
    until("the learner is promoted", async || {
        etcd.call::<()>("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await.is_ok()
    })
    .await;
    let old = voter(&cluster, 2).await;

    // After an upgrade, the manifest lists only the member itself, and has no cluster state.
    let node = &mut cluster.nodes[2];
    wipe(node);
    node.flags.clear();
    node.members = format!("n3={}", peer_url(node));
    node.start_as_etcd();
    rejoined(&cluster, 2, &old).await;
}

#[tokio::test]
async fn without_auto_rejoin_a_lost_volume_is_fatal_and_no_longer_looks_empty() {
    let mut cluster = established_cluster().await;
    let node = &mut cluster.nodes[2];
    node.terminate();
    fs::remove_dir_all(&node.data_dir).unwrap();
    for starts in 1..=2 {
        let mut command = Command::new(program());
        command.arg("etcd").args(node.etcd_arguments()).env("LOGRAFT_AUTO_REJOIN", "false");
        node.start_as(command);
        assert!(!node.wait().success());
        assert_eq!(node.logged(FATAL).len(), starts, "{}", node.log_tail());
        assert!(node.data_dir.join("member").is_dir());
    }
}

#[tokio::test]
async fn a_volume_of_an_earlier_cluster_is_not_given_up() {
    let mut cluster = established_cluster().await;
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let old = cluster.nodes[0].data_dir.with_extension("old");
    fs::rename(&cluster.nodes[0].data_dir, &old).unwrap();
    for node in &cluster.nodes[1..] {
        fs::remove_dir_all(&node.data_dir).unwrap();
    }
    for node in &mut cluster.nodes {
        node.add_flags(&[("initial-cluster-token", "later")]);
        node.start_as_etcd();
    }
    cluster.ready().await;

    let node = &mut cluster.nodes[0];
    node.kill();
    node.data_dir = old;
    node.add_flags(&[("initial-cluster-token", "etcd-cluster")]);
    let before = node.logged("the cluster has not confirmed").len();
    node.start_as_etcd();
    until("both peers have refused", async || node.logged("the cluster has not confirmed").len() > before)
        .await;
    assert!(!node.logged("this node belongs to cluster").is_empty(), "{}", node.log_tail());
    cluster.nodes.iter().for_each(assert_keeps_data);
}

#[tokio::test]
async fn an_error_that_a_new_volume_would_not_cure_is_not_fatal() {
    let mut cluster = start(1, &[]).await;
    let node = &mut cluster.nodes[0];
    node.terminate();
    let _taken = tokio::net::TcpListener::bind(("127.0.0.1", node.client_port)).await.unwrap();
    node.start_as_etcd();
    assert!(!node.wait().success());
    assert!(node.logged(FATAL).is_empty(), "{}", node.log_tail());
}

#[tokio::test]
async fn only_under_etcd_does_the_peer_port_serve_clients_and_it_checks_permissions() {
    let cluster = start(1, &[]).await;
    cluster.enable_auth().await;
    let etcd = Etcd::new(cluster.nodes[0].peer_port);
    assert_eq!(etcd.put("k", "v", 0).await.unwrap_err().message(), "etcdserver: user name is empty");
    etcd.with("token", &cluster.root_token).put("k", "v", 0).await.unwrap();

    let native = Cluster::start(1).await;
    let refused = Etcd::new(native.nodes[0].peer_port).put("k", "v", 0).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
}
