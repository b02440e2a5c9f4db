//! `--root-token-file` enables authentication before the first request.

use std::fs;
use std::path::PathBuf;

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;

use super::systemd::Systemd;

/// Writes a new token for the nodes' next start, and returns its file.
fn give_token(cluster: &mut Cluster, name: &str) -> PathBuf {
    let file = cluster.nodes[0].data_dir.with_file_name(name);
    fs::write(&file, run(&["token", "generate"]).1).unwrap();
    for node in &mut cluster.nodes {
        node.flags.retain(|flag| !flag.starts_with("--root-token-file"));
        node.add_flags(&[("root-token-file", file.to_str().unwrap())]);
    }
    file
}

fn run_as(node: &Node, token: &std::path::Path, arguments: &[&str]) -> (i32, String, String) {
    run(&[arguments, &["--endpoints", &node.endpoint(), "--token-file", token.to_str().unwrap()]].concat())
}

/// Sends anonymous requests until the node demands a token, and checks that it serves none of them.
async fn assert_never_serves(node: &Node) {
    until("a token is required", async || {
        let (read, write) = tokio::join!(node.get_serializable("k"), node.set("intruder", ""));
        read.expect_err("no read is served");
        write.expect_err("no write is served").code() == tonic::Code::Unauthenticated
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_serves_no_request_without_the_token() {
    let mut cluster = Cluster::new(3);
    let token = give_token(&mut cluster, "root.token");
    for node in &mut cluster.nodes {
        node.start();
    }
    futures_util::future::join_all(cluster.nodes.iter().map(assert_never_serves)).await;

    let endpoints = cluster.endpoints().join(",");
    assert_eq!(run(&["health", "--ready", "--wait", "1m", "--endpoints", &endpoints]).0, 0);
    assert_eq!(run_as(&cluster.nodes[1], &token, &["set", "k", "v"]).0, 0);
    assert_eq!(run_as(&cluster.nodes[2], &token, &["get", "intruder", "--fail"]).0, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_existing_cluster_gets_authentication_and_a_second_token_at_a_restart() {
    let mut cluster = Cluster::start(1).await;
    cluster.heal("k", "secret").await;
    let mut tokens = Vec::new();
    for name in ["first.token", "second.token"] {
        cluster.nodes[0].terminate();
        tokens.push(give_token(&mut cluster, name));
        let node = &mut cluster.nodes[0];
        node.start();
        assert_never_serves(node).await;
        for token in &tokens {
            until("the token is valid", async || run_as(node, token, &["get", "k"]).1.contains("secret"))
                .await;
        }
    }

    let node = &cluster.nodes[0];
    assert_eq!(run_as(node, &tokens[1], &["auth", "disable"]).0, 0);
    node.set("k", "open").await.expect("the flag applies only to a start");
}

/// Returns the id of the token in `file`.
fn token_id(file: &std::path::Path) -> String {
    let secret = lograft_types::token::read(file).unwrap();
    lograft_types::token::digest(&secret).unwrap()[..lograft_types::token::ID_CHARS].to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_rotated_in_its_file_and_stays_revoked_at_a_restart() {
    let mut cluster = Cluster::new(1);
    let file = give_token(&mut cluster, "root.token");
    let [old, new] = ["old", "new"].map(|end| file.with_extension(end));
    fs::copy(&file, &old).unwrap();
    fs::write(&new, run(&["token", "generate"]).1).unwrap();
    let node = &mut cluster.nodes[0];
    node.start();
    until("the first token is valid", async || run_as(node, &old, &["set", "k", "v"]).0 == 0).await;

    fs::write(&file, "hunter2").unwrap();
    node.eventually_logs("the root token file is unusable").await;
    assert_eq!(run_as(node, &old, &["get", "k"]).0, 0);
    fs::copy(&new, &file).unwrap();
    until("the new token is valid", async || run_as(node, &new, &["get", "k"]).0 == 0).await;
    assert_eq!(run_as(node, &new, &["token", "revoke", &token_id(&old)]).0, 0);

    // A snapshot must remember the token too.
    assert_eq!(run_as(node, &new, &["snapshot"]).0, 0);
    node.kill();
    fs::copy(&old, &file).unwrap();
    node.start();
    node.eventually_logs("its token was revoked").await;
    assert_ne!(run_as(node, &old, &["get", "k"]).0, 0);
    assert_eq!(run_as(node, &new, &["get", "k"]).0, 0);
    assert!(node.logged("hunter2").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_serve_and_boot_one_after_another_once_authentication_was_disabled() {
    let mut cluster = Cluster::new(2);
    let token = give_token(&mut cluster, "root.token");
    cluster.nodes.iter_mut().for_each(Node::start);
    until("auth is disabled", async || run_as(&cluster.nodes[0], &token, &["auth", "disable"]).0 == 0).await;
    cluster.heal("k", "open").await;

    for node in &mut cluster.nodes {
        node.terminate();
    }
    for node in &mut cluster.nodes {
        let dir = tempfile::tempdir().unwrap();
        let systemd = Systemd::new(dir.path());
        systemd.start(node);
        systemd.wait_for_message("READY=1");
    }
    cluster.nodes[1].eventually_logs("authentication was disabled after its token was added").await;
    cluster.heal("k", "still open").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_enable_authentication_reveals_nothing() {
    let mut cluster = Cluster::start(2).await;
    cluster.heal("k", "secret").await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    give_token(&mut cluster, "root.token");
    let node = &mut cluster.nodes[0];
    node.start();
    node.eventually_logs("the token is not confirmed yet").await;

    for path in
        ["/v1/status", "/metrics", "/v1/kv/k?serializable=true", "/v1/backup?serializable=true", "/readyz"]
    {
        assert_eq!(node.http("GET", path, "").await.0, 503, "{path}");
    }
    assert_eq!(node.http("GET", "/livez", "").await.0, 200);
}

#[test]
fn a_node_does_not_start_without_a_usable_token() {
    let mut cluster = Cluster::new(1);
    let token = give_token(&mut cluster, "root.token");
    let arguments = cluster.nodes[0].arguments();
    let serve =
        |flags: &[&str]| run(&[&arguments.iter().map(String::as_str).collect::<Vec<_>>(), flags].concat());

    assert_eq!(serve(&["--disable-auth"]).0, 128);
    fs::write(&token, "hunter2").unwrap();
    let (code, _, errors) = serve(&[]);
    assert!(
        code == 1 && errors.contains("lograft token generate") && !errors.contains("hunter2"),
        "{errors}"
    );
    fs::remove_file(&token).unwrap();
    assert!(serve(&[]).2.contains("--root-token-file: cannot read"));
}
