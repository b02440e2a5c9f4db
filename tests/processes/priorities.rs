//! Leader priorities, through the command line, HTTP and etcd's API.

use lograft_harness::process::{Cluster, run};
use lograft_harness::until;
use lograft_proto::etcd::etcdserverpb as pb;

/// Starts a cluster, and waits until all members have its first configuration.
async fn start(count: usize) -> Cluster {
    let cluster = Cluster::start(count).await;
    for node in &cluster.nodes {
        until("the first configuration commits", async || {
            node.eventually_status().await.configuration_index > 0
        })
        .await;
    }
    cluster
}

/// Runs a subcommand that must succeed. Returns its stdout and stderr.
#[track_caller]
fn command(cluster: &Cluster, arguments: &[&str]) -> (String, String) {
    let endpoints = cluster.endpoints().join(",");
    let (code, output, errors) = run(&[arguments, &["--endpoints", &endpoints]].concat());
    assert_eq!(code, 0, "{arguments:?}: {errors}");
    (output, errors)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leadership_returns_to_the_preferred_member_after_its_restart() {
    let mut cluster = start(3).await;
    command(&cluster, &["member", "update", "n3", "--priority", "5"]);
    assert_eq!(command(&cluster, &["move-leader", "n3"]).1, "");
    let (_, note) = command(&cluster, &["move-leader", "n1"]);
    assert!(note.contains("n3 has a higher priority"), "{note}");

    cluster.nodes[2].terminate();
    cluster.nodes[0].eventually_sets("k", "without n3").await;
    cluster.nodes[2].start();
    until("n3 leads", async || cluster.leader().await == 2).await;
    cluster.nodes[2].eventually_gets("k", |value| value == Some("without n3")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_priority_is_validated_and_survives_an_update_and_a_replacement() {
    let cluster = start(1).await;
    let node = &cluster.nodes[0];
    command(&cluster, &["member", "add", "n2", "http://127.0.0.1:1"]);
    for (fields, expected, text) in [
        ("", 400, "has no peer URL"),
        (r#","priority":1001"#, 400, "from 0 to 1000"),
        (r#","priority":1000"#, 200, r#""priority":1000"#),
        (r#","priority":0"#, 200, r#""priority":0"#),
    ] {
        let body = format!(r#"{{"changes":[{{"update":{{"member":"n2"{fields}}}}}]}}"#);
        let (status, response) = node.http("POST", "/v1/members", &body).await;
        assert!(status == expected && response.contains(text), "{body}: {status} {response}");
    }

    let id = node.eventually_status().await.members[1].id;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://127.0.0.1:2".to_owned()] };
    cluster
        .etcd(0)
        .call::<pb::MemberUpdateResponse>("Cluster/MemberUpdate", request)
        .await
        .expect("an update");
    command(&cluster, &["member", "replace", "n2"]);
    let (list, _) = command(&cluster, &["member", "list", "-w", "simple"]);
    let n2 = list.lines().last().expect("a member");
    assert!(n2.contains("peers http://127.0.0.1:2,") && n2.contains(", priority 0"), "{list}");
}
