//! Situations in which a command or a client with default settings could leak data, or report a wrong result as a
//! success.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use lograft_client::Client;
use lograft_harness::process::{Cluster, Node, command, run};
use lograft_harness::{TIMEOUT, free_ports, until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

const ERROR: i32 = 1;
const BAD_ARGUMENTS: i32 = 128;
const CONDITION_FAILED: i32 = 8;

/// More keys than one page has.
const MANY: usize = 2100;

fn client(node: &Node) -> Client {
    Client::builder().endpoints(&node.endpoint()).timeout(TIMEOUT).build().expect("valid options")
}

fn loopback(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

fn txn(node: &Node, format: &str, input: &str) -> (i32, String, String) {
    let mut command = command();
    command.args(["txn", "-w", format, "--command-timeout", "60s", "--endpoints", &node.endpoint()]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program runs");
    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("the program reads its input");

    let output = child.wait_with_output().expect("a child of this process");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("the program exits"), text(output.stdout), text(output.stderr))
}

async fn fill(node: &Node, prefix: &str, count: usize, value: &str) {
    let client = client(node);
    let keys: Vec<_> = (0..count).map(|number| format!("{prefix}{number:04}")).collect();
    for keys in keys.chunks(if value.len() > 1000 { 1 } else { 128 }) {
        keys.iter().fold(client.txn(), |txn, key| txn.set(key, value)).await.expect("a write");
    }
}

/// Bootstraps a cluster with the same flags, which give it the same id unless it has only one member. It has passed the
/// old cluster's revision before the clients of the first node can reach it.
async fn create_anew(cluster: &mut Cluster) {
    for node in &mut cluster.nodes {
        node.kill();
        fs::remove_dir_all(&node.data_dir).expect("a data directory");
    }
    let known_port = std::mem::replace(&mut cluster.nodes[0].client_port, free_ports(1)[0]);
    cluster.nodes.iter_mut().for_each(Node::start);
    let first = &mut cluster.nodes[0];
    for key in ["a", "b", "c", "app/new"] {
        first.eventually_sets(key, "v").await;
    }

    first.terminate();
    first.client_port = known_port;
    first.start();
    first.eventually_sets("d", "v").await;
}

#[tokio::test]
async fn the_command_for_a_new_member_requires_client_certificates_if_the_others_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = |name: &str| dir.path().join(name).into_os_string().into_string().expect("text");
    for subject in [&["ca"][..], &["node", "n1"], &["client", "admin"]] {
        assert_eq!(run(&[&["cert"], subject, &["--dir", &file("")]].concat()).0, 0);
    }
    let server = ["--cert-file", &file("n1.crt"), "--key-file", &file("n1.key")];

    for requires_certificates in [true, false] {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        let url = format!("https://127.0.0.1:{}", node.client_port);
        let mut serve = command();
        serve.args(["serve", "--name", "n1", "--listen-client-urls", &url]).args(server);
        serve.args(["--listen-peer-urls", &loopback(node.peer_port), "--data-dir"]).arg(&node.data_dir);
        if requires_certificates {
            serve.args(["--trusted-ca-file", &file("ca.crt")]);
        }
        node.start_as(serve);
        let admin = ["--cacert", &file("ca.crt"), "--cert", &file("admin.crt"), "--key", &file("admin.key")];
        let call = |arguments: &[&str]| run(&[arguments, &admin, &["--endpoints", &url]].concat());
        until("the node has published its URL", async || call(&["member", "list"]).1.contains(&url)).await;

        let peer_url = loopback(free_ports(1)[0]);
        for arguments in [&["member", "add", "n2", &peer_url][..], &["member", "replace", "n2"]] {
            let (code, printed, errors) = call(arguments);
            assert_eq!(code, 0, "{errors}");
            assert_eq!(printed.contains("--client-cert-auth"), requires_certificates, "{printed}");
            assert_eq!(errors.contains("--trusted-ca-file"), requires_certificates, "{errors}");
            if requires_certificates {
                let words: Vec<_> = printed.split_whitespace().skip(1).chain(server).collect();
                let started = command().args(words).current_dir(&dir).output().expect("the program runs");
                let refusal = String::from_utf8_lossy(&started.stderr);
                assert!(refusal.contains("needs --trusted-ca-file"), "{refusal}");
            }
        }
    }
}

#[tokio::test]
async fn a_transaction_prints_all_keys_of_a_list_as_it_saw_them() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    fill(node, "q/", MANY, "v").await;
    for (input, expected_code, count) in [
        ("\nget --prefix q/", 0, MANY),
        ("version(none) = 1\n\n\nget --prefix q/", CONDITION_FAILED, MANY),
        ("\nget --prefix q/\ndel q/none", 0, MANY),
        ("\nput q/last v\nget --prefix q/\nput other v", 0, MANY + 1),
        ("\nput other v\nget --prefix q/\ndel --prefix q/", 0, MANY + 1),
    ] {
        let (code, output, errors) = txn(node, "simple", input);
        let printed = output.lines().filter(|line| line.starts_with("q/")).count();
        assert_eq!((code, printed), (expected_code, count), "{input:?}: {errors}");
    }
}

#[tokio::test]
async fn a_nested_list_of_large_values_is_completed_up_to_its_limit() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    fill(node, "q/", 6, &"v".repeat(1 << 20)).await;
    let nested = json!({"txn": {"success": [{"list": {"prefix": "q/", "limit": 5, "reverse": true}}]}});
    let input = json!({"success": [nested, {"delete": {"key": "q/0001"}}]});

    let (code, output, errors) = txn(node, "json", &input.to_string());
    assert_eq!(code, 0, "{errors}");
    let output: Value = serde_json::from_str(&output).expect("JSON");
    let list = &output["results"][0]["txn"]["results"][0]["list"];
    let keys: Vec<_> = list["kvs"].as_array().expect("keys").iter().map(|kv| &kv["key"]).collect();
    assert_eq!(keys, ["q/0005", "q/0004", "q/0003", "q/0002", "q/0001"]);
    assert_eq!(list["more"], true);
}

#[tokio::test]
async fn a_list_without_a_limit_is_complete_between_writes_and_in_any_order() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    fill(node, "q/", MANY, "v").await;
    let sorted = json!({"success": [{"list": {"prefix": "q/", "sort": "MOD_REVISION"}}]}).to_string();
    for (input, keys) in [("\nput q/y v\nget --prefix q/\nput q/z v", MANY + 1), (&sorted, MANY + 2)] {
        let (code, output, errors) = txn(node, "simple", input);
        assert_eq!((code, output.matches("q/").count()), (0, keys), "{input:?}: {errors}");
    }
}

#[tokio::test]
async fn a_transaction_fails_if_a_list_with_a_limit_cannot_be_completed() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    fill(node, "q/", 8, &"v".repeat(1 << 20)).await;
    let list = json!({"list": {"prefix": "q/", "limit": 100}});
    let set = json!({"set": {"key": "q/z", "value": "v"}});
    let sorted = json!({"list": {"prefix": "q/", "limit": 100, "sort": "MOD_REVISION"}});
    let between = [json!({"set": {"key": "q/y", "value": "v"}}), list, set];
    for (operations, outcome) in [(&between[..], "was applied"), (&[sorted], "changed nothing")] {
        let (code, output, errors) = txn(node, "simple", &json!({"success": operations}).to_string());
        assert!(code == ERROR && errors.contains(outcome), "{operations:?}: {code}: {errors}");
        assert!(output.contains("q/000"), "the first page is printed");
    }
}

#[tokio::test]
async fn a_watch_from_a_revision_fails_where_the_history_has_a_gap() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for value in ["placed", "paid", "shipped"] {
        node.eventually_sets("order", value).await;
    }
    let watch = |flags: &str| {
        let line = format!("watch order --once --endpoints {} {flags}", node.endpoint());
        lograft_harness::process::run(&line.split(' ').collect::<Vec<_>>())
    };
    for from in ["--from 1", "--from 2"] {
        assert!(watch(from).1.contains("placed"), "{from}");
    }

    cluster.lograft().compact(4).await.expect("a compaction");
    for flags in ["--from 1", "--from 3", "--from 3 -w json", "--from 3 -- cat"] {
        let (code, output, errors) = watch(flags);
        assert!(code != 0 && output.is_empty() && errors.contains("compacted"), "{flags}: {output}{errors}");
    }
    assert_eq!(watch("--from 3 --debounce 1ms -- cat").1, "shipped");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_cannot_show_a_restart_fails_instead_of_dropping_deletions() {
    let mut cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    node.eventually_sets("app/old", "v").await;
    let mut watches = Vec::new();
    for (flags, sign_of_life) in [
        ("-w simple", None),
        ("-w table", None),
        ("-w json -- printenv LOGRAFT_WATCH_KEY", None),
        ("-w json", Some(r#""restart":true"#)),
        ("--debounce 10ms -- printenv LOGRAFT_WATCH_KEY", Some("app/new")),
    ] {
        let mut watch = tokio::process::Command::from(command());
        watch.args(["watch", "--prefix", "app/", "--initial", "--endpoints", &node.endpoint()]);
        watch.args(flags.split(' ')).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut watch = watch.spawn().expect("the program runs");
        let mut lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
        while !lines.next_line().await.expect("text").expect("a line").contains("app/old") {}
        watches.push((flags, sign_of_life, watch, lines));
    }

    create_anew(&mut cluster).await;
    for (flags, sign_of_life, watch, mut lines) in watches {
        let mut next_line = async || timeout(TIMEOUT, lines.next_line()).await.expect(flags).expect("text");
        if let Some(sign) = sign_of_life {
            while !next_line().await.expect(flags).contains(sign) {}
            continue;
        }
        while let Some(line) = next_line().await {
            assert!(!line.contains("app/new"), "{flags}: the watch continues without a deletion");
        }
        let ended = watch.wait_with_output().await.expect("a child of this process");
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(ERROR) && errors.contains("--mirror"), "{flags}: {errors}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_discards_the_keys_of_a_cluster_that_was_created_anew_with_the_same_id() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[0].eventually_sets("app/old", "v").await;
    let mirror = client(&cluster.nodes[0]).mirror("app/").await.expect("a mirror");

    create_anew(&mut cluster).await;
    cluster.nodes[0].eventually_sets("app/last", "v").await;
    until("the mirror follows the new cluster", async || mirror.snapshot().get("app/last").is_some()).await;
    assert!(mirror.snapshot().get("app/old").is_none() && mirror.snapshot().get("app/new").is_some());
}

#[test]
fn a_time_in_the_future_is_not_taken_for_the_present() {
    for command in ["get k --at", "export --at", "history --since", "diff --since", "undo k --since"] {
        let arguments: Vec<_> = command.split(' ').chain(["2999-01-01T00:00:00Z"]).collect();
        let (code, _, errors) = run(&arguments);
        assert!(code == BAD_ARGUMENTS && errors.contains("time zone"), "{command}: {code}: {errors}");
    }
}

#[tokio::test]
async fn a_token_that_cannot_be_printed_is_revoked() {
    let cluster = Cluster::start(1).await;
    let endpoint = cluster.nodes[0].endpoint();
    assert_eq!(run(&["user", "set", "ci", "--endpoints", &endpoint]).0, 0);
    let tokens = || run(&["token", "list", "--endpoints", &endpoint]).1;
    let before = tokens();

    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut new = command();
    new.args(["token", "new", "ci", "--endpoints", &endpoint]).stdout(writer);
    assert_eq!(new.output().expect("the program runs").status.code(), Some(ERROR));
    assert_eq!(tokens(), before);
}
