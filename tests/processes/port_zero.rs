//! A single node on ports that the kernel chooses.

use std::fs::{self, File};

use lograft_harness::process::{program, run};
use lograft_harness::until;
use tokio::process::Command;

#[tokio::test]
async fn a_node_on_port_zero_advertises_the_ports_of_each_start() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let logged = |field: &str| {
        let text = fs::read_to_string(&log).unwrap();
        let (_, rest) = text.split_once(&format!(" {field}=127.0.0.1:"))?;
        let (port, _) = rest.split_once(char::is_whitespace)?;
        Some(format!("http://127.0.0.1:{port}"))
    };
    for request in [&["set", "greeting", "hello"], &["get", "greeting", "--fail"]] {
        let mut node = Command::new(program())
            .arg("serve")
            .args(
                ["client", "peer", "metrics"].map(|port| format!("--listen-{port}-urls=http://127.0.0.1:0")),
            )
            .current_dir(dir.path())
            .stderr(File::create(&log).unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        until("the node logs its ports", async || logged("peers").is_some()).await;
        let [clients, peers, _metrics] = ["clients", "peers", "address"].map(|field| logged(field).unwrap());
        until("the node advertises its ports", async || {
            let (_, members, _) = run(&["member", "list", "-w", "json", "--endpoints", &clients]);
            members.contains(&clients) && members.contains(&peers)
        })
        .await;
        let mut arguments = request.to_vec();
        arguments.extend(["--endpoints", clients.as_str()]);
        assert_eq!(run(&arguments).0, 0);
        node.kill().await.unwrap();
    }
}

#[test]
fn a_member_with_peers_needs_a_fixed_peer_port() {
    let dir = tempfile::tempdir().unwrap();
    let (code, _, errors) = run(&[
        "serve",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--initial-cluster=default=http://127.0.0.1:1,n2=http://127.0.0.1:2",
        "--data-dir",
        dir.path().to_str().unwrap(),
    ]);
    assert!(code != 0 && errors.contains("has port 0"), "{errors}");
}
