//! A rollout of wrong settings stops at the first member, and the old settings bring that member back.

use std::path::{Path, PathBuf};

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::{free_ports, until};
use tempfile::TempDir;

use super::incidents::expire;
use super::members::peer_url_of;
use super::systemd::Systemd;

const REFUSED: &str = "refuse this one or cannot connect to it";

/// Creates a CA and the certificates of three members in a directory of this name.
fn certificates(cluster: &Cluster, name: &str) -> PathBuf {
    let dir = cluster.nodes[0].data_dir.with_file_name(name);
    let made = run(&["cert", "all", "n1", "n2", "n3", "--dir", dir.to_str().unwrap()]);
    assert_eq!(made.0, 0, "{made:?}");
    dir
}

/// The arguments of a node with peer TLS, which trusts the CA in `trusted` and shows the certificate `own`.
fn with_tls(node: &Node, trusted: &Path, own: &Path) -> Vec<String> {
    let mut arguments = node.arguments();
    for argument in arguments.iter_mut().filter(|argument| !argument.contains("client-urls")) {
        *argument = argument.replace("http:", "https:");
    }
    arguments.push(format!("--peer-trusted-ca-file={}", trusted.join("ca.crt").display()));
    arguments.push(format!("--peer-cert-file={}", own.with_extension("crt").display()));
    arguments.push(format!("--peer-key-file={}", own.with_extension("key").display()));
    arguments
}

/// A node's run under its own fake systemd.
struct Unit {
    systemd: Systemd,
    _dir: TempDir,
}

fn restart(node: &mut Node, arguments: &[String]) -> Unit {
    if node.is_started() {
        node.terminate();
    }
    let dir = tempfile::tempdir().unwrap();
    let systemd = Systemd::new(dir.path());
    systemd.start_with(node, arguments);
    Unit { systemd, _dir: dir }
}

fn restart_with_own_certificate(node: &mut Node, certs: &Path) -> Unit {
    let arguments = with_tls(node, certs, &certs.join(&node.name));
    restart(node, &arguments)
}

async fn cluster_with_tls() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(3);
    let certs = certificates(&cluster, "certs");
    for node in &mut cluster.nodes {
        restart_with_own_certificate(node, &certs);
    }
    cluster.heal("k", "v").await;
    (cluster, certs)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_its_peers_refuse_does_not_end_its_start() {
    let (mut cluster, certs) = cluster_with_tls().await;
    let other = certificates(&cluster, "other");
    let expired = certs.with_file_name("expired");
    lograft_harness::process::copy_directory(&certs, &expired);
    expire(&expired, "n1");

    let node = &mut cluster.nodes[0];
    let listen = format!("--listen-peer-urls=https://127.0.0.1:{}", node.peer_port);
    let mut wrong_port = with_tls(node, &certs, &certs.join("n1"));
    wrong_port.retain(|argument| *argument != listen);
    wrong_port.push(listen.replace("listen", "initial-advertise"));
    wrong_port.push(format!("--listen-peer-urls=https://0.0.0.0:{}", free_ports(1)[0]));
    let mistakes = [
        with_tls(node, &certs, &expired.join("n1")),
        with_tls(node, &certs, &other.join("n1")),
        with_tls(node, &other, &certs.join("n1")),
        with_tls(node, &certs, &certs.join("n2")),
        wrong_port,
        node.arguments(),
    ];
    for arguments in mistakes {
        let unit = restart(node, &arguments);
        let status = unit.systemd.wait_for_message(REFUSED);
        assert!(status.contains("n2 runs, but") && !status.contains("READY=1"), "{status}");

        let file = node.data_dir.with_extension("db");
        let backup =
            run(&["backup", "--serializable", file.to_str().unwrap(), "--endpoints", &node.endpoint()]);
        assert_eq!(backup.0, 0, "{backup:?}");
        std::fs::remove_file(file).unwrap();
        assert!(node.status().await.unwrap().starting.contains(REFUSED));
        assert!(!unit.systemd.has_heard_ready(), "{arguments:?}");
    }

    restart_with_own_certificate(node, &certs).systemd.wait_for_message("READY=1");
    cluster.heal("k", "w").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificates_are_replaced_one_by_one() {
    let (mut cluster, certs) = cluster_with_tls().await;
    let expired = certs.with_file_name("expired");
    lograft_harness::process::copy_directory(&certs, &expired);
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        expire(&expired, &node.name);
        restart_with_own_certificate(node, &expired);
    }

    for node in &mut cluster.nodes {
        restart_with_own_certificate(node, &certs).systemd.wait_for_message("READY=1");
    }
    cluster.heal("k", "w").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_url_with_tls_is_announced_only_once_it_was_reached() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("k", "v").await;
    let certs = certificates(&cluster, "certs");
    let old_url = peer_url_of(&cluster.nodes[1], "n1").await.unwrap();
    let advertise = format!("--initial-advertise-peer-urls={}", old_url.replace("http:", "https:"));

    let node = &mut cluster.nodes[0];
    let wrong = [with_tls(node, &certs, &certs.join("n2")), vec![advertise.clone()]].concat();
    let unit = restart(node, &wrong);
    unit.systemd.wait_for_message("has not been reached at its peer URL");
    node.eventually_logs("has not confirmed this member's address").await;
    assert_eq!(node.http("GET", "/readyz", "").await.0, 503);
    let warnings = node.status().await.unwrap().warnings.concat();
    assert!(warnings.contains("cannot dial itself") && warnings.contains("not for n1"), "{warnings}");
    assert!(!unit.systemd.has_heard_ready());
    assert_eq!(peer_url_of(&cluster.nodes[1], "n1").await, Some(old_url));

    let node = &mut cluster.nodes[0];
    let old = node.arguments();
    restart(node, &old).systemd.wait_for_message("READY=1");
    node.eventually_sets("k", "w").await;

    let right = [with_tls(node, &certs, &certs.join("n1")), vec![advertise]].concat();
    restart(node, &right).systemd.wait_for_message("READY=1");
    let has_tls =
        async || peer_url_of(&cluster.nodes[1], "n1").await.is_some_and(|url| url.starts_with("https:"));
    until("the new URL is announced", has_tls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_second_member_with_tls_is_not_ready_if_the_first_refuses_it() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("k", "v").await;
    let [certs, other] = ["certs", "other"].map(|name| certificates(&cluster, name));
    cluster.nodes.iter_mut().for_each(|node| node.has_initial_cluster = false);
    restart_with_own_certificate(&mut cluster.nodes[0], &certs).systemd.wait_for_message("READY=1");
    let has_tls =
        async || peer_url_of(&cluster.nodes[2], "n1").await.is_some_and(|url| url.starts_with("https:"));
    until("the new URL is announced", has_tls).await;

    for leader in ["n1", "n3"] {
        let transfer = || run(&["move-leader", leader, "--endpoints", &cluster.nodes[2].endpoint()]);
        until("the leader has moved", async || transfer().0 == 0).await;
        let node = &mut cluster.nodes[1];
        let unit = restart_with_own_certificate(node, &other);
        unit.systemd.wait_for_message("has not been reached at its peer URL");
        let warnings = async || node.eventually_status().await.warnings.concat();
        until("the status names the refusal", async || warnings().await.contains("only members without TLS"))
            .await;
        assert!(!unit.systemd.has_heard_ready());

        let old = node.arguments();
        restart(node, &old).systemd.wait_for_message("READY=1");
        node.eventually_sets("k", "w").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_member_is_ready_but_keeps_its_url_if_the_new_one_leads_nowhere() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let old_url = peer_url_of(node, "n1").await;
    node.terminate();
    node.has_initial_cluster = false;
    let ports = free_ports(2);
    node.peer_port = ports[0];
    node.flags.push(format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", ports[1]));

    let arguments = node.arguments();
    restart(node, &arguments).systemd.wait_for_message("READY=1");
    node.eventually_logs("has not confirmed this member's address").await;
    assert_eq!(peer_url_of(node, "n1").await, old_url);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_an_expired_certificate_for_clients_is_ready_once_that_is_replaced() {
    let mut cluster = Cluster::new(1);
    let certs = certificates(&cluster, "certs");
    expire(&certs, "n1");
    let node = &mut cluster.nodes[0];
    let mut arguments: Vec<_> =
        node.arguments().iter().map(|word| word.replace("client-urls=http:", "client-urls=https:")).collect();
    arguments.push(format!("--cert-file={}", certs.join("n1.crt").display()));
    arguments.push(format!("--key-file={}", certs.join("n1.key").display()));

    let unit = restart(node, &arguments);
    unit.systemd.wait_for_message("is expired, revoked or unsuitable");
    assert_eq!(run(&["cert", "node", "n1", "--dir", certs.to_str().unwrap()]).0, 0);
    unit.systemd.wait_for_message("READY=1");
}
