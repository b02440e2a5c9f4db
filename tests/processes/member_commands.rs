//! Adds and removes members with the command line. The command that `member add` prints is run as it is.

use std::path::Path;
use std::process::Command;

use lograft::proto::v1;
use lograft_harness::cluster::NodeLayout;
use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, free_ports, pause};
use tokio::time::Instant;

/// The exit code of a node that was removed.
const REMOVED: i32 = 6;

/// Returns layouts for `count` nodes. Each client port is its peer port minus one, as the printed commands assume.
fn locations(dir: &Path, count: usize) -> Vec<NodeLayout> {
    let location = |number: usize| {
        let ports = loop {
            let ports = free_ports(2);
            if ports[0] + 1 == ports[1] {
                break ports;
            }
        };
        NodeLayout {
            data_dir: dir.join(format!("n{number}.lograft")),
            log_path: dir.join(format!("n{number}.log")),
            client_port: ports[0],
            peer_port: ports[1],
            advertised_port: ports[1],
        }
    };
    (1..=count).map(location).collect()
}

/// A cluster whose only member, n1, is running.
async fn alone(dir: &Path, count: usize) -> Cluster {
    let mut cluster = Cluster::with_layouts(locations(dir, count));
    let n1 = &mut cluster.nodes[0];
    let mut command = Command::new(program());
    command.args(n1.arguments().iter().filter(|argument| !argument.starts_with("--initial-cluster=")));
    n1.start_as(command);
    n1.eventually_gets("ready", |_| true).await;
    cluster
}

fn peer_url(node: &Node) -> String {
    format!("http://127.0.0.1:{}", node.peer_port)
}

/// Runs a `lograft member` subcommand against this node, and returns its stdout.
#[track_caller]
fn member(at: &Node, arguments: &[&str]) -> String {
    let (output, hints) = member_with_hints(at, arguments);
    assert_eq!(hints, "", "{arguments:?}");
    output
}

/// Like [`member`], but also returns stderr.
#[track_caller]
fn member_with_hints(at: &Node, arguments: &[&str]) -> (String, String) {
    let endpoint = at.endpoint();
    let timeout_args = ["--command-timeout", "30s", "--endpoints", &endpoint];
    let begun = Instant::now();
    loop {
        let (code, output, errors) = run(&[&["member"], arguments, &timeout_args].concat());
        // Retry: the cluster may be making an automatic membership change, such as a promotion.
        if errors.contains("another change is still in progress") && begun.elapsed() < TIMEOUT {
            continue;
        }
        assert_eq!(code, 0, "{arguments:?}: {errors}");
        return (output, errors);
    }
}

/// Starts a node by passing the command that `member add` printed to a shell.
fn start(node: &mut Node, dir: &Path, printed: &str) {
    let mut command = Command::new("sh");
    let bin = Path::new(program()).parent().expect("the program is in a directory");
    let path = std::env::var("PATH").unwrap_or_default();
    command.args(["-c", &format!("exec {printed}")]).current_dir(dir);
    command.env("PATH", format!("{}:{path}", bin.display()));
    node.start_as(command);
}

/// Keeps writing until the node's status satisfies `wanted`, and returns that status.
async fn until(node: &Node, wanted: impl Fn(&v1::StatusResponse) -> bool) -> v1::StatusResponse {
    let begun = Instant::now();
    loop {
        node.eventually_sets("k", "while members change").await;
        let status = node.eventually_status().await;
        if wanted(&status) {
            return status;
        }
        assert!(begun.elapsed() < TIMEOUT, "{status:?}\n{}", node.log_tail());
        pause().await;
    }
}

fn are_voters(status: &v1::StatusResponse, count: usize) -> bool {
    let is_voter = |member: &v1::Member| !member.learner && !member.leaving && member.pinned;
    status.members.len() == count && status.all_pinned && status.members.iter().all(is_voter)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_alone_grows_to_three_and_shrinks_to_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = alone(dir.path(), 3).await;
    cluster.nodes[0].set("before", "kept").await.expect("a single node accepts writes");
    for index in 1..3 {
        let name = format!("n{}", index + 1);
        let url = peer_url(&cluster.nodes[index]);
        let printed = member(&cluster.nodes[0], &["add", &name, &url]);
        assert_eq!(
            member(&cluster.nodes[0], &["add", &name, &url]),
            printed,
            "member add must be idempotent"
        );
        let waiting = member(&cluster.nodes[0], &["list", "-w", "simple"]);
        assert!(
            waiting.contains(&format!("{name}, learner, peers {url}, clients unknown, not pinned")),
            "{waiting}"
        );
        start(&mut cluster.nodes[index], dir.path(), printed.trim_end());
        until(&cluster.nodes[0], |status| are_voters(status, index + 1)).await;
        cluster.nodes[index].eventually_gets("before", |value| value == Some("kept")).await;
    }
    cluster.converge().await;

    // `member list` gets the members from the follower, and their replication progress from the leader.
    let leader = cluster.leader().await;
    let listed = member(&cluster.nodes[(leader + 1) % 3], &["list", "-w", "table"]);
    for node in &cluster.nodes {
        let row = listed.lines().find(|row| row.contains(&peer_url(node))).expect("each member has a row");
        assert!(row.contains("| voter ") && row.contains(&node.name) && row.contains("| yes "), "{listed}");
        assert_eq!(row.contains('*'), node.name == cluster.nodes[leader].name, "{listed}");
    }

    // A leader that is removed transfers leadership before it exits.
    for count in [2, 1] {
        let leader = cluster.leader().await;
        let mut gone = cluster.nodes.remove(leader);
        member(&cluster.nodes[0], &["remove", &gone.name]);
        assert_eq!(gone.wait().code(), Some(REMOVED), "{}", gone.log_tail());
        cluster.ready().await;
        let status = until(&cluster.nodes[0], |status| are_voters(status, count)).await;
        assert!(status.members.iter().all(|member| member.name != gone.name));
        // Restarting the removed node fails with the same exit code.
        let arguments = gone.arguments();
        let (code, _, errors) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(code, REMOVED, "{errors}");
        let reported = errors.lines().last().unwrap_or_default();
        assert!(reported.contains("was removed from its cluster: delete the directory"), "{errors}");
    }
    let last = &cluster.nodes[0];
    last.eventually_gets("before", |value| value == Some("kept")).await;
    let (code, _, errors) = run(&["member", "remove", &last.name, "--endpoints", &last.endpoint()]);
    assert_eq!(code, 1, "{errors}");
    assert_eq!(
        errors,
        "lograft: not changed: the last voter cannot be removed: promote another member first\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_directory_is_lost_is_replaced() {
    let mut cluster = Cluster::start(3).await;
    until(&cluster.nodes[0], |status| are_voters(status, 3)).await;
    cluster.nodes[0].set("before", "kept").await.expect("the cluster accepts writes");
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&cluster.nodes[2].data_dir).expect("the data directory exists");

    // A node that may not rejoin by itself names the command that replaces it.
    cluster.nodes[2].add_flags(&[("auto-rejoin", "false")]);
    let arguments = cluster.nodes[2].arguments();
    let (code, _, errors) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    let reported = errors.lines().last().unwrap_or_default();
    assert!(code == 1 && reported.contains("`lograft member replace n3`"), "{errors}");

    let before = until(&cluster.nodes[0], |status| are_voters(status, 3)).await;
    member(&cluster.nodes[0], &["replace", "n3"]);
    // A replacement that has never run has announced no client URL.
    let (_, hints) = member_with_hints(&cluster.nodes[0], &["replace", "n3"]);
    assert!(hints.contains("the client URL in the printed command is a guess"), "{hints}");
    // The node's original command line still works: the cluster now expects a new member with this name.
    cluster.nodes[2].start();
    let after = until(&cluster.nodes[0], |status| are_voters(status, 3)).await;
    let id =
        |status: &v1::StatusResponse| status.members.iter().find(|member| member.name == "n3").map(|m| m.id);
    assert_ne!(id(&before), id(&after), "the replacement must have a new id");
    cluster.nodes[2].eventually_gets("before", |value| value == Some("kept")).await;
    cluster.converge().await;
}
