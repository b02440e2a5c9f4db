//! Situations in which a command or a client with default settings could leak data, or report a wrong result as a
//! success.

use std::fs;
use std::process::Stdio;

use lograft_harness::process::{Cluster, Node, command, run};
use lograft_harness::{TIMEOUT, free_ports, until};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

const ERROR: i32 = 1;

fn loopback(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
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
