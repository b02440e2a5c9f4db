//! A majority of the initial members starts a cluster under `lograft etcd`.

use std::net::TcpListener;

use lograft_harness::process::{Cluster, Node};
use lograft_harness::until;

use super::takeover::unpack_from;

/// Starts two members, writes, and has the third take the place of the first in the quorum.
pub(super) async fn start_third_member_late(cluster: &mut Cluster) {
    cluster.nodes[..2].iter_mut().for_each(Node::start_as_etcd);
    cluster.nodes[0].eventually_sets("early", "kept").await;
    cluster.nodes[2].start_as_etcd();
    cluster.nodes[2].eventually_gets("early", |value| value == Some("kept")).await;
    cluster.converge().await;
    cluster.nodes[0].kill();
    cluster.nodes[2].kill();
    cluster.nodes[2].start_as_etcd();
    cluster.nodes[2].eventually_sets("late", "written").await;
}

#[tokio::test]
async fn a_member_that_etcdutl_has_restored_joins_the_majority_later() {
    let mut cluster = unpack_from("restored-members.tar.gz");
    start_third_member_late(&mut cluster).await;
    cluster.etcd(2).revoke(7).await.expect("the lease was restored");
}

#[tokio::test]
async fn a_member_whose_port_accepts_but_never_responds_is_absent_and_can_be_removed() {
    let mut cluster = Cluster::new(3);
    let _proxy = TcpListener::bind(("127.0.0.1", cluster.nodes[2].peer_port)).unwrap();
    cluster.nodes[..2].iter_mut().for_each(Node::start_as_etcd);
    cluster.nodes[0].eventually_sets("early", "kept").await;
    let remove = ["member", "remove", "n3", "--endpoints", &cluster.nodes[0].endpoint()];
    until("n3 is removed", async || lograft_harness::process::run(&remove).0 == 0).await;
}

#[tokio::test]
async fn serve_a_used_directory_and_a_member_that_responds_all_keep_a_majority_waiting() {
    let mut served = Cluster::new(3);
    served.nodes[..2].iter_mut().for_each(Node::start);
    let mut used = unpack_from("members.tar.gz");
    used.nodes[..2].iter_mut().for_each(Node::start_as_etcd);
    let mut mixed = Cluster::new(3);
    mixed.nodes[2].add_flags(&[("initial-cluster-token", "other")]);
    mixed.nodes.iter_mut().for_each(Node::start_as_etcd);

    // The last of these reminders comes after twice the time for which a majority waits.
    for (cluster, reminders) in [(&served, 2), (&used, 3), (&mixed, 2)] {
        let node = &cluster.nodes[0];
        until("the node still waits", async || node.logged("waiting for").len() >= reminders).await;
        assert!(node.http("GET", "/readyz", "").await.1.contains("waiting for n3"));
    }
}

#[tokio::test]
async fn neither_an_old_directory_nor_an_empty_one_undoes_or_blocks_a_restore() {
    let old = unpack_from("members.tar.gz");
    let restore = async |has_old_directory| {
        let mut cluster = unpack_from("restored-members.tar.gz");
        std::fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
        if has_old_directory {
            std::fs::rename(&old.nodes[2].data_dir, &cluster.nodes[2].data_dir).unwrap();
        }
        cluster.nodes.iter_mut().for_each(Node::start_as_etcd);
        cluster.nodes[0].eventually_sets("new", "written").await;
        assert_eq!(cluster.nodes[0].status().await.unwrap().keys, 158 + 1);
        cluster
    };
    let (with_old, with_empty) = tokio::join!(restore(true), restore(false));
    with_old.nodes[2].eventually_logs("has data from before that").await;
    with_empty.nodes[2].eventually_gets("new", |value| value == Some("written")).await;
}
