//! What health checks, the doctor and the log report about nodes that are blocked, slow or unsafely configured.

use std::process::Command;
use std::time::Duration;

use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, pause};
use tokio::time::{Instant, sleep};

/// The exit code and stdout of `lograft health`.
pub(super) fn health(node: &Node) -> (i32, String) {
    let (code, output, _) = run(&["health", "--endpoints", &node.endpoint()]);
    (code, output)
}

async fn eventually(condition: impl Fn() -> bool, node: &Node) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "{}", node.log_tail());
        pause().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn a_required_audit_log_that_fails_makes_the_node_unhealthy_until_it_recovers() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let audit = node.data_dir.with_extension("audit");
    std::os::unix::fs::symlink("/dev/full", &audit).expect("a link");
    node.flags.extend([format!("--audit-log={}", audit.display()), "--audit-log-required".to_owned()]);
    node.start();
    eventually(|| health(node).0 == 0, node).await;
    node.set("k", "v").await.expect_err("the audit log is unwritable");
    let (code, output) = health(node);
    assert!(code == 5 && output.contains("unhealthy: the audit log cannot be written"), "{output}");
    let (code, output) = node.doctor();
    assert!(code == 1 && output.contains("n1 rejects writes: the audit log"), "{output}");
    std::fs::remove_file(&audit).expect("removed");
    assert_eq!(health(node).0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs tmpfs")]
async fn the_doctor_reports_disable_auth_and_a_data_directory_in_memory() {
    let memory = tempfile::tempdir_in("/dev/shm").expect("a tmpfs");
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    node.data_dir = memory.path().join("n1");
    node.flags.push("--disable-auth".to_owned());
    node.start();
    node.eventually_status().await;
    let (_, output) = node.doctor();
    assert!(output.contains("--disable-auth") && output.contains("tmpfs"), "{output}");
    node.kill();
    let (_, output, _) = run(&["doctor", "--data-dir", node.data_dir.to_str().expect("text")]);
    assert!(output.contains("tmpfs"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_cluster_token_is_logged_once() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    for (token, warnings) in [("a", 0), ("a", 0), ("b", 1)] {
        node.flags = vec![format!("--initial-cluster-token={token}")];
        node.start();
        node.eventually_sets("k", "v").await;
        node.terminate();
        assert_eq!(node.logged("--initial-cluster-token").len(), warnings, "{}", node.log_tail());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_forwarded_write_is_logged_by_the_follower_and_the_leader() {
    // With four voters, the leader and the forwarding follower alone are not a quorum.
    let mut cluster = Cluster::new(4);
    for node in &mut cluster.nodes {
        node.flags.extend(["--election-timeout=20s", "--slow-request=500ms"].map(str::to_owned));
        node.start();
    }
    cluster.ready().await;
    let first = cluster.leader().await;
    let [leader, follower, slow, down] = [0, 1, 2, 3].map(|next| &cluster.nodes[(first + next) % 4]);
    // A node confirms its auth state with a read before its first write.
    follower.delete("k").await.expect("the write is acknowledged");
    down.freeze();
    slow.freeze();
    let stall = async {
        // Stall for longer than the log's rate limit, so that no earlier line suppresses the slow-request warning.
        sleep(Duration::from_millis(1500)).await;
        slow.thaw();
    };
    let (written, ()) = tokio::join!(follower.set("k", "v"), stall);
    written.expect("the write is acknowledged");
    for (node, stage, member) in [(follower, "leader", leader), (leader, "majority", slow)] {
        node.eventually_logs("method=\"Set\"").await;
        let line = node.logged("method=\"Set\"").remove(0);
        let expected = [format!("stage={stage:?}"), format!("member={:?}", member.name)];
        assert!(expected.iter().all(|field| line.contains(field)), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_certificates_and_tokens_may_come_from_pipes() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let certs = node.data_dir.with_extension("certs");
    assert_eq!(run(&["cert", "all", "n1", "--dir", certs.to_str().expect("text")]).0, 0);
    let data_dir = node.data_dir.display().to_string();
    let peer_port = node.peer_port;
    let url = format!("https://127.0.0.1:{}", node.client_port);
    let bash = |arguments: String| {
        let mut command = Command::new("bash");
        command.args(["-c", &format!("exec \"$0\" {arguments}"), program()]).current_dir(&certs);
        command
    };
    // The client port and the metrics port share their TLS files, although a pipe can be read only once.
    node.start_as(bash(format!(
        "serve --data-dir {data_dir} --listen-peer-urls http://127.0.0.1:{peer_port} --listen-client-urls {url} \
         --listen-metrics-urls https://127.0.0.1:0 --cert-file <(cat n1.crt) --key-file <(cat n1.key) \
         --trusted-ca-file <(cat ca.crt) --config-file <(echo 'name = \"n1\"')"
    )));
    let files =
        format!("--endpoints {url} --cacert <(cat ca.crt) --cert <(cat admin.crt) --key <(cat admin.key)");
    let succeeds = |arguments: String| bash(arguments).output().expect("bash runs").status.success();
    eventually(|| succeeds(format!("health --cluster {files}")), node).await;

    let setup = ["role set root --operator", "user set alice root", "token new alice alice.token"];
    let with_token = ["auth enable", "status --cluster"]
        .map(|subcommand| format!("{subcommand} --token-file <(cat alice.token)"));
    for subcommand in setup.into_iter().chain(with_token.iter().map(String::as_str)) {
        assert!(succeeds(format!("{subcommand} {files}")), "{subcommand}");
    }
    assert!(succeeds(format!("health {files}")), "health needs no permission");
}

#[test]
fn a_health_check_waits_for_a_node_until_its_time_is_over() {
    let mut cluster = Cluster::new(1);
    let endpoint = cluster.nodes[0].endpoint();
    let (code, output, errors) = run(&["health", "--wait", "1s", "--endpoints", &endpoint]);
    assert_eq!((code, output.lines().count(), errors.matches("waiting: ").count()), (2, 1, 1), "{errors}");

    cluster.nodes[0].start();
    let (code, output, errors) = run(&["health", "--wait", "1m", "--endpoints", &endpoint]);
    assert_eq!((code, output), (0, format!("{endpoint}, healthy\n")), "{errors}");
}
