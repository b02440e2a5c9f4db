//! `lograft top` and `lograft du`.

use std::io::Write as _;
use std::process::{Command, Stdio};

use lograft_harness::http::Request;
use lograft_harness::process::{Cluster, program, run};
use lograft_harness::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs util-linux")]
async fn top_shows_the_cluster_until_q_is_pressed() {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    let endpoint = cluster.nodes[0].endpoint();
    assert!(run(&["top", "--endpoints", &endpoint]).1.starts_with("READS"), "a pipe gets the rankings");

    // `script` runs the command in a pseudo-terminal, and copies its output to stdout.
    let command = format!("stty cols 110 rows 30; {} top --endpoints {endpoint}", program());
    let terminal = Command::new("script")
        .args(["--quiet", "--return", "--command", &command, "/dev/null"])
        .env("TERM", "xterm")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("`script` is installed");
    terminal.stdin.as_ref().expect("stdin is piped").write_all(b"q").expect("top reads stdin");
    let ended = terminal.wait_with_output().expect("the process exits");
    let shown = String::from_utf8_lossy(&ended.stdout);
    assert!(ended.status.success() && shown.contains("leads;") && shown.contains("n1"), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn du_lists_the_largest_prefixes_and_keys_first() {
    let cluster = Cluster::start(1).await;
    cluster.ready().await;
    let node = &cluster.nodes[0];
    for (key, bytes) in [("app/x", 10), ("app/y", 900), ("db/x", 500), ("db/y", 600)] {
        node.set(key, &"v".repeat(bytes)).await.unwrap();
    }
    let (code, out, errors) = run(&["du", "--limit", "2", "--endpoints", &node.endpoint()]);
    assert_eq!(code, 0, "{errors}");
    let names: Vec<_> = out.split_whitespace().filter(|word| word.contains('/')).collect();
    assert_eq!(names, ["db/", "app/", "app/y", "db/y"], "{out}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traffic_and_slow_requests_of_all_members_name_only_keys_that_the_caller_may_read() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.add_flags(&[("slow-request", "1ms")]);
        node.start();
    }
    cluster.ready().await;
    let dir = tempfile::tempdir().unwrap();
    let nodes = &cluster.nodes;
    let token = dir.path().join("token").display().to_string();
    let ok = |node: usize, line: &str| {
        let outcome = run(&format!("{line} --command-timeout 60s --endpoints {}", nodes[node].endpoint())
            .split(' ')
            .collect::<Vec<_>>());
        assert_eq!(outcome.0, 0, "{line}: {outcome:?}");
        outcome.1
    };
    ok(0, "set app/k v");
    ok(1, "get app/k");
    ok(1, "watch app/k --initial --once");
    for call in ["put", "range"] {
        assert_eq!(nodes[2].http("POST", &format!("/v3/kv/{call}"), r#"{"key":"YXBwL2s="}"#).await.0, 200);
    }
    let samples = async |headers: &[String]| {
        Request::new("GET", "/v1/samples").headers(headers).fetch(nodes[0].client_port).await.1
    };
    until("a write is slow", async || {
        drop(nodes[1].set("secret/k", &"v".repeat(100_000)).await);
        samples(&[]).await.contains("secret/k")
    })
    .await;
    nodes[1].eventually_logs("client=127.0.0.1").await;
    assert!(ok(0, "top").contains("secret/k"));
    for line in [
        "role set ops --operator --read app/ --write app/",
        "user set ann ops",
        &format!("token new ann {token}"),
        &format!("auth enable --token-file {token}"),
    ] {
        ok(0, line);
    }
    ok(2, &format!("ls app/ --token-file {token}"));
    let top = ok(0, &format!("top --token-file {token}")).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        top.contains("KEY 2 2 1 127.0.0.1 - app/k 1 0 0 127.0.0.1 ann app/* READS")
            && !top.contains("secret"),
        "{top}"
    );
    let samples =
        samples(&[format!("authorization: Bearer {}", std::fs::read_to_string(&token).unwrap().trim())])
            .await;
    assert!(samples.contains("\"Set\"") && !samples.contains("secret"), "{samples}");
    until("a user's write is slow", async || {
        ok(1, &format!("set app/private {} --token-file {token}", "v".repeat(100_000)));
        nodes[1].logged("slow request").iter().any(|line| line.contains("Set") && line.contains("ann"))
    })
    .await;
    assert!(nodes[1].logged("app/private").is_empty());
}
