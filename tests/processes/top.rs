//! `lograft top` in a terminal.

use std::io::Write as _;
use std::process::{Command, Stdio};

use lograft_harness::process::{Cluster, program, run};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn top_shows_the_cluster_until_q_is_pressed_and_only_in_a_terminal() {
    let cluster = Cluster::start(1).await;
    cluster.leader().await;
    let endpoint = cluster.nodes[0].endpoint();
    let (code, _, errors) = run(&["top", "--endpoints", &endpoint]);
    assert!(code == 3 && errors.contains("status --cluster -w table"), "{code}: {errors}");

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
