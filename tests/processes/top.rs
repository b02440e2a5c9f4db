//! `lograft top` and `lograft du`.

use std::process::Stdio;

use lograft_harness::http::Request;
use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// Starts `lograft top` with these flags.
fn start_top(node: &Node, flags: &[&str]) -> Child {
    let mut top = Command::new(program());
    top.args(["top", "--endpoints", &node.endpoint()]).args(flags);
    top.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

/// Reads up to the next line that contains `text`, and returns that line.
async fn line_with(output: &mut BufReader<impl AsyncRead + Unpin>, text: &str) -> String {
    let search = async {
        let mut lines = output.lines();
        loop {
            let line = lines.next_line().await.unwrap().expect("top still runs");
            if line.contains(text) {
                return line;
            }
        }
    };
    timeout(TIMEOUT, search).await.unwrap_or_else(|_| panic!("no line contains {text:?}"))
}

async fn exit_code(top: &mut Child) -> Option<i32> {
    timeout(TIMEOUT, top.wait()).await.expect("top exits").unwrap().code()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_repeats_through_an_outage_until_ctrl_c() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let mut top = start_top(node, &["--interval", "1s"]);
    let mut tables = BufReader::new(top.stdout.take().unwrap());
    let mut errors = BufReader::new(top.stderr.take().unwrap());
    humantime::parse_rfc3339(&line_with(&mut tables, "").await).expect("each table begins with its time");

    node.kill();
    line_with(&mut errors, "lograft: cannot connect").await;
    node.start();
    node.eventually_sets("after-the-outage", "v").await;
    line_with(&mut tables, "after-the-outage").await;

    kill_process(Pid::from_raw(top.id().unwrap().cast_signed()).unwrap(), Signal::INT).unwrap();
    assert_eq!(exit_code(&mut top).await, Some(5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_repeats_one_json_document_per_line_until_it_is_denied() {
    let cluster = Cluster::start(1).await;
    let mut top = start_top(&cluster.nodes[0], &["--interval", "1s", "-w", "json"]);
    let mut documents = BufReader::new(top.stdout.take().unwrap());
    for _ in 0..2 {
        let document: serde_json::Value = serde_json::from_str(&line_with(&mut documents, "").await).unwrap();
        assert!(document["keys"].is_array(), "{document}");
    }

    cluster.enable_auth().await;
    assert_eq!(exit_code(&mut top).await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_stops_repeating_when_its_reader_has_gone() {
    let cluster = Cluster::start(1).await;
    let mut top = start_top(&cluster.nodes[0], &["--interval", "1h"]);
    line_with(&mut BufReader::new(top.stdout.take().unwrap()), "READS").await;
    assert_eq!(exit_code(&mut top).await, Some(0));
}

#[test]
fn top_does_not_repeat_with_a_wrong_endpoint_or_interval() {
    let nobody = Cluster::new(1).nodes[0].endpoint();
    assert_eq!(run(&["top", "--endpoints", &nobody, "--interval", "1s"]).0, 2);
    for interval in ["0s", "2h", "often"] {
        assert_eq!(run(&["top", "--endpoints", &nobody, "--interval", interval]).0, 128, "{interval}");
    }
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
        top.contains("KEY 2 2 1 0 127.0.0.1 - app/k 1 0 0 0 127.0.0.1 ann app/* READS")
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
