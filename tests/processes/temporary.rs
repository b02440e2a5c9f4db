//! `lograft cluster --temporary`.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use lograft_harness::TIMEOUT;
use lograft_harness::process::program;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

fn start(dir: &Path, nodes: &str, command: &[&str]) -> Child {
    Command::new(program())
        .args(["cluster", "--temporary", "--nodes", nodes, "--"])
        .args(command)
        .env("TMPDIR", dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

#[tokio::test]
async fn parallel_commands_keep_their_streams_and_exit_codes() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"read -r word && "$0" set k "$word" >/dev/null && echo "$word" &&
        "$0" get k --fail --endpoints "$LOGRAFT_URL" >/dev/null &&
        test "$ETCDCTL_ENDPOINTS" = "$LOGRAFT_ENDPOINTS""#;
    let mut writer = start(dir.path(), "3", &["sh", "-c", script, program()]);
    writer.stdin.take().unwrap().write_all(b"hello\n").await.unwrap();
    for (cluster, code, printed) in [
        (writer, 0, "hello\n"),
        (start(dir.path(), "1", &["sh", "-c", "exit 42"]), 42, ""),
        (start(dir.path(), "1", &["/no/such/program"]), 127, ""),
    ] {
        let output = timeout(TIMEOUT, cluster.wait_with_output()).await.unwrap().unwrap();
        assert_eq!(output.status.code(), Some(code));
        assert_eq!(String::from_utf8_lossy(&output.stdout), printed);
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_signal_ends_the_command_and_removes_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    for (mut cluster, code) in [
        (start(dir.path(), "1", &["sh", "-c", "echo it is ready; exec cat"]), 143),
        (start(dir.path(), "1", &[]), 0),
    ] {
        let _open = cluster.stdin.take();
        let mut lines = BufReader::new(cluster.stdout.take().unwrap()).lines();
        while !timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap().contains("is ready") {}
        let pid = Pid::from_raw(cluster.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        assert_eq!(timeout(TIMEOUT, cluster.wait()).await.unwrap().unwrap().code(), Some(code));
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_temporary_cluster_inherits_limits_but_no_resources() {
    let dir = tempfile::tempdir().unwrap();
    let production = tempfile::tempdir().unwrap();
    let path = production.path().display();
    let file = dir.path().join("lograft.toml");
    fs::write(&file, format!("audit-log = '{path}/audit'\nmax-key-bytes = 1\n")).unwrap();
    let mut cluster = Command::new(program());
    cluster
        .args(["cluster", "--temporary", "--nodes", "1", "--"])
        .args(["sh", "-c", r#""$0" set k v && ! "$0" set a-long-key v"#, program()])
        .env("LOGRAFT_CONFIG_FILE", &file)
        .env("LOGRAFT_BACKUP_URL", format!("file://{path}"))
        // A node with this setting would not start.
        .env("LOGRAFT_LISTEN_METRICS_URLS", "no URL")
        .kill_on_drop(true);

    let output = timeout(TIMEOUT, cluster.output()).await.unwrap().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}");
    assert!(printed.contains("settings: listen-metrics-urls, audit-log, backup-url"), "{printed}");
    assert_eq!(fs::read_dir(production.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_cluster_that_does_not_serve_reports_the_reason_and_its_timeout() {
    let dir = tempfile::tempdir().unwrap();
    for command in [Some("true"), None] {
        let mut cluster = Command::new(program())
            .args(["cluster", "--temporary", "--nodes", "1", "--"])
            .args(command)
            .env("TMPDIR", dir.path())
            .env("LOGRAFT_MAX_REQUEST_BYTES", "1")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(cluster.stderr.take().unwrap()).lines();
        let mut line = String::new();
        while !line.contains("--max-request-bytes") {
            line = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        }
        assert!(line.contains("waiting for every node") && line.contains("of 120 s): n1: "), "{line}");

        let pid = Pid::from_raw(cluster.id().unwrap().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        timeout(TIMEOUT, cluster.wait()).await.unwrap().unwrap();
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
