//! A node that restarts without a majority, and whose auth state is older than the cluster's.

use lograft_harness::http::Request;
use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;

fn run_ok(node: &Node, line: &str) {
    let line = format!("{line} --command-timeout 60s --endpoints {}", node.endpoint());
    let outcome = run(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(outcome.0, 0, "{line}: {outcome:?}");
}

/// Gives an operator a token, and returns its file.
fn add_operator(node: &Node) -> String {
    let token = node.data_dir.with_file_name("admin.token").display().to_string();
    run_ok(node, "user set admin root");
    run_ok(node, &format!("token new admin {token}"));
    token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_missed_auth_enable_serves_its_keys_only_to_an_operator() {
    let mut cluster = Cluster::start(3).await;
    let token = add_operator(&cluster.nodes[0]);
    for line in ["auth enable", "set k secret", "auth disable", "set other v", "snapshot"] {
        run_ok(&cluster.nodes[0], &format!("{line} --token-file {token}"));
    }
    cluster.nodes[0].terminate();
    until("there is a leader", async || cluster.nodes[1].set("other", "v").await.is_ok()).await;
    run_ok(&cluster.nodes[1], &format!("auth enable --token-file {token}"));
    cluster.nodes[1..].iter_mut().for_each(Node::kill);

    let node = &mut cluster.nodes[0];
    node.start();
    let bearer = [format!("Authorization: Bearer {}", std::fs::read_to_string(token).unwrap().trim())];
    until("the port is open", async || tokio::net::TcpStream::connect(node.endpoint()).await.is_ok()).await;
    until("the operator is served", async || {
        let get = Request::new("GET", "/v1/kv/k?serializable=true").headers(&bearer);
        get.fetch(node.client_port).await.1.contains("secret")
    })
    .await;
    for path in ["/v1/kv/k?serializable=true", "/v1/backup?serializable=true"] {
        assert_eq!(node.http("GET", path, "").await.0, 503, "{path}");
    }
    assert_eq!(node.http("GET", "/v1/status", "").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_missed_auth_enable_shows_no_key_or_hash_of_its_peers() {
    let mut cluster = Cluster::new(5);
    for node in &mut cluster.nodes {
        node.add_flags(&[("slow-request", "1ms")]);
        node.start();
    }
    cluster.ready().await;
    run_ok(&cluster.nodes[0], "set other v");
    run_ok(&cluster.nodes[0], "snapshot");
    cluster.nodes[0].terminate();
    until("there is a leader", async || cluster.nodes[1].set("other", "v").await.is_ok()).await;
    let token = add_operator(&cluster.nodes[1]);
    run_ok(&cluster.nodes[1], &format!("auth enable --token-file {token}"));
    run_ok(&cluster.nodes[1], &format!("set secret/k v --token-file {token}"));
    cluster.nodes[2..].iter_mut().for_each(Node::kill);
    // A leader would bring the first node up to date.
    until("the second node has no leader", async || {
        let status = run(&[
            "status",
            "-w",
            "json",
            "--endpoints",
            &cluster.nodes[1].endpoint(),
            "--token-file",
            &token,
        ]);
        status.0 == 0 && !status.1.to_lowercase().contains(r#""role":"leader""#)
    })
    .await;

    let node = &mut cluster.nodes[0];
    node.start();
    until("the node serves", async || node.get_serializable("other").await.is_ok()).await;
    for (path, hashes) in [("/v1/top", 0), ("/v1/samples", 0), ("/v1/cluster", 1)] {
        let (status, body) = node.http("GET", path, "").await;
        assert!(status == 200 && !body.contains("secret"), "{path}: {body}");
        let shown = body.matches(r#""state_hash":""#).count() - body.matches(r#""state_hash":"""#).count();
        assert_eq!(shown, hashes, "{path}: {body}");
    }
}
