//! Shutdown by signal, and conflicts that prevent startup.

use std::process::Command;

use lograft::proto::v1;
use lograft_harness::process::{Cluster, program, run};
use lograft_harness::{TIMEOUT, free_ports, pause};
use rustix::process::Signal;
use tokio::time::Instant;

/// An `env` flag that resets SIGHUP to its default action, because tests run under `nohup` would ignore it.
const DEFAULT_SIGHUP: &str = "--default-signal=HUP";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_stops_a_node_gracefully() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[0].set("a", "1").await.expect("the write is acknowledged");
    for node in &mut cluster.nodes {
        let status = node.terminate();
        assert_eq!(
            status.code(),
            Some(0),
            "{}",
            std::fs::read_to_string(node.log_path()).unwrap_or_default()
        );
    }
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.nodes[2].eventually_gets("a", |value| value == Some("1")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs GNU env")]
async fn a_renamed_audit_log_continues_in_a_new_file_and_sighup_stops_no_node() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let audit = node.data_dir.with_extension("audit");
    node.flags.push(format!("--audit-log={}", audit.display()));
    let mut command = Command::new("env");
    command.arg(DEFAULT_SIGHUP).arg(program()).args(node.arguments());
    node.start_as(command);
    node.eventually_sets("before", "v").await;
    std::fs::rename(&audit, audit.with_extension("1")).expect("the file exists");
    node.signal(Signal::HUP);
    let begun = Instant::now();
    let lines = loop {
        assert!(begun.elapsed() < TIMEOUT, "{}", node.log_tail());
        node.set("after", "v").await.expect("the node survives SIGHUP");
        match std::fs::read_to_string(&audit) {
            Ok(lines) if lines.contains("after") => break lines,
            _ => pause().await,
        }
    };
    assert!(!lines.contains("before"), "{lines}");
    assert_eq!(node.terminate().code(), Some(0), "{}", node.log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs GNU env")]
async fn a_terminal_hangup_stops_a_node_gracefully() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let program = program();
    let arguments = node.arguments().join(" ");
    let log = node.log_path();
    let mut terminal = Command::new("env");
    let command = format!("{program} {arguments} >>{} 2>&1", log.display());
    terminal.args([DEFAULT_SIGHUP, "script", "-qc", &command, "/dev/null"]);
    node.start_as(terminal);
    node.eventually_sets("k", "v").await;
    node.kill();
    node.eventually_logs("received signal; shutting down").await;
    node.start();
    node.eventually_gets("k", |value| value == Some("v")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_signal_stops_a_node_at_once() {
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
        let mut cluster = Cluster::new(3);
        cluster.bootstrap();
        let node = &mut cluster.nodes[0];
        node.start();
        node.eventually_status().await;
        // The request waits for a leader, so graceful shutdown blocks on the request.
        let mut kv = node.kv().await.expect("a connection");
        let waiting = tokio::spawn(async move {
            kv.set(v1::SetRequest { key: "k".to_owned(), ..Default::default() }).await
        });
        while node.status().await.expect("a status").pending_requests == 0 {
            pause().await;
        }
        node.signal(signal);
        node.eventually_logs("shutting down").await;
        node.signal(signal);
        assert_eq!(node.wait().code(), Some(code), "{}", node.log_tail());
        assert_eq!(node.logged("received a second signal").len(), 1, "{}", node.log_tail());
        waiting.await.expect("no panic").expect_err("the node has exited");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_on_a_data_directory_does_not_start() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let arguments = node.arguments();
    let (code, _, errors) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, 1);
    assert!(errors.contains("in use by another process"), "{errors}");
    node.set("still", "here").await.expect("the first process is not disturbed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_in_use_is_reported_in_one_line() {
    let cluster = Cluster::start(1).await;
    let data_dir = tempfile::tempdir().expect("a directory");
    let client = format!("--listen-client-urls=http://127.0.0.1:{}", cluster.nodes[0].client_port);
    let peer = format!("--listen-peer-urls=http://127.0.0.1:{}", free_ports(1)[0]);
    let data = format!("--data-dir={}", data_dir.path().join("n").display());
    let (code, _, errors) = run(&["serve", &client, &peer, &data]);
    assert_eq!(code, 1, "{errors}");
    let reported = errors.lines().last().expect("a line");
    assert!(reported.contains("cannot listen on") && reported.contains("--listen-client-urls"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_flags_of_another_cluster_are_ignored_and_reported() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("before", "").await;
    let node = &mut cluster.nodes[0];
    node.set("k", "v").await.expect("a Set");
    node.terminate();
    node.flags.push("--initial-cluster-token=another".to_owned());
    node.start();
    node.eventually_gets("k", |value| value.is_some_and(|value| value == "v")).await;
    assert_eq!(node.logged("overrides the bootstrap flags").len(), 1, "{}", node.log_tail());
}
