//! Notifications to systemd (`Type=notify`), which may start the nodes one after another.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, free_row, until};

use super::rejoin::{voter, wipe};

/// A fake systemd: the socket that receives notifications.
pub(super) struct Systemd {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Systemd {
    pub(super) fn new(dir: &Path) -> Self {
        let path = dir.join("notify");
        let socket = UnixDatagram::bind(&path).expect("a new path");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        Self { socket, path }
    }

    pub(super) fn start(&self, node: &mut Node) {
        self.start_with(node, &node.arguments());
    }

    pub(super) fn start_with(&self, node: &mut Node, arguments: &[String]) {
        let mut command = Command::new(program());
        command.args(arguments).env("NOTIFY_SOCKET", &self.path);
        node.start_as(command);
    }

    /// Whether any notification so far has reported readiness.
    pub(super) fn has_heard_ready(&self) -> bool {
        self.socket.set_nonblocking(true).expect("a valid socket");
        let mut buffer = [0; 4096];
        while let Ok(length) = self.socket.recv(&mut buffer) {
            if String::from_utf8_lossy(&buffer[..length]).contains("READY=1") {
                return true;
            }
        }
        false
    }

    /// Waits for a notification that contains this text, and returns it. Fails if an unexpected `READY=1` comes first.
    pub(super) fn wait_for_message(&self, expected: &str) -> String {
        let mut received = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            let read = self.socket.recv(&mut buffer);
            let length = read.unwrap_or_else(|error| panic!("{expected:?}: {error}, after {received:?}"));
            let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if message.contains(expected) {
                return message;
            }
            assert!(expected == "STOPPING=1" || !message.contains("READY=1"), "{expected:?}: {message}");
            received.push(message);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bootstrapping_node_notifies_readiness_before_its_peers_start() {
    let dir = tempfile::tempdir().expect("a directory");
    let systemd = Systemd::new(dir.path());
    let mut cluster = Cluster::new(3);
    systemd.start(&mut cluster.nodes[0]);
    let reported = systemd.wait_for_message("READY=1");
    assert!(reported.contains("STATUS=") && reported.contains("n2") && reported.contains("n3"), "{reported}");
    // The waiting node passes its liveness probe, while /readyz and `lograft status` name the missing members.
    let node = &cluster.nodes[0];
    assert_eq!(node.http("GET", "/livez", "").await.0, 200);
    let (status, not_yet) = node.http("GET", "/readyz", "").await;
    assert!(status == 503 && not_yet.contains("n2") && not_yet.contains("n3"), "{not_yet}");
    let (code, _, errors) = run(&["status", "--endpoints", &node.endpoint()]);
    assert!(code != 0 && errors.contains("n2") && errors.contains("n3"), "{errors}");
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.ready().await;
    assert_eq!(cluster.nodes[0].terminate().code(), Some(0));
    systemd.wait_for_message("STOPPING=1");
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_notifies_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;

    let name = format!("lograft-notify-{}", std::process::id());
    let address = std::os::unix::net::SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a new name");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let systemd = Systemd { socket, path: format!("@{name}").into() };
    let mut cluster = Cluster::new(1);
    systemd.start(&mut cluster.nodes[0]);
    assert!(systemd.wait_for_message("READY=1").starts_with("STATUS="));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_member_notifies_readiness_only_as_a_voter() {
    let dir = tempfile::tempdir().expect("a directory");
    let systemd = Systemd::new(dir.path());
    let mut cluster = Cluster::start(3).await;
    cluster.heal("kept", "yes").await;
    let old = voter(&cluster, 0).await;
    wipe(&mut cluster.nodes[0]);
    systemd.start(&mut cluster.nodes[0]);
    systemd.wait_for_message("READY=1");

    cluster.nodes[1].kill();
    cluster.nodes[0].eventually_sets("written", "without n2").await;
    assert_eq!(cluster.nodes[0].get_serializable("kept").await.unwrap().as_deref(), Some("yes"));
    assert_ne!(cluster.nodes[0].status().await.unwrap().header.unwrap().node_id, old.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_that_boot_one_after_another_form_a_cluster() {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        let dir = tempfile::tempdir().expect("a directory");
        let systemd = Systemd::new(dir.path());
        systemd.start(node);
        systemd.wait_for_message("READY=1");
    }
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_that_may_only_join_or_has_found_its_cluster_is_not_ready() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
    let [of_joining, of_wiped, of_new] = dirs.each_ref().map(|dir| Systemd::new(dir.path()));
    let mut joining = Cluster::new(3);
    joining.nodes[0].flags.push("--initial-cluster-state=existing".to_owned());
    of_joining.start(&mut joining.nodes[0]);

    let mut cluster = Cluster::start(3).await;
    cluster.heal("k", "v").await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    wipe(&mut cluster.nodes[0]);
    of_wiped.start(&mut cluster.nodes[0]);
    // The node finds its cluster only after some attempts, as on a machine whose network is late.
    cluster.nodes[0].eventually_logs("waiting for the other members").await;
    cluster.nodes[2].start();
    let wiped = &cluster.nodes[0];
    until("the node has found its cluster", async || !wiped.logged("rejoining").is_empty()).await;

    // An initial member that starts later shows that both have had the time to report.
    let mut new = Cluster::new(3);
    of_new.start(&mut new.nodes[0]);
    of_new.wait_for_message("READY=1");
    assert!(!of_joining.has_heard_ready());
    assert!(!of_wiped.has_heard_ready());
}

#[test]
fn a_cluster_on_one_machine_is_one_service() {
    let dir = tempfile::tempdir().expect("a directory");
    let systemd = Systemd::new(dir.path());
    let base = free_row(6).to_string();
    let mut command = Command::new(program());
    command.args(["cluster", "--base-client-port", &base, "--data-dir"]).arg(dir.path().join("data"));
    command.env("NOTIFY_SOCKET", &systemd.path).stdin(Stdio::null()).stdout(Stdio::null());
    let mut cluster = Ended(command.spawn().expect("the process starts"));
    let reported = systemd.wait_for_message("");
    assert!(
        reported.contains("READY=1") && reported.contains("3 nodes"),
        "only the supervisor may notify systemd: {reported}"
    );
    rustix::process::kill_process(
        rustix::process::Pid::from_child(&cluster.0),
        rustix::process::Signal::TERM,
    )
    .expect("the process runs");
    assert_eq!(systemd.wait_for_message(""), "STOPPING=1\n");
    cluster.0.wait().expect("a child of this process");
}

/// Kills the process if the test fails.
struct Ended(Child);

impl Drop for Ended {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
    }
}
