//! Requests at a leader that cannot keep up. Its followers are frozen, so it commits nothing until they are thawed.

use std::fs;

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;
use serde_json::Value;

/// Starts three nodes whose leader outlasts the silence of its followers.
async fn start(mut cluster: Cluster) -> Cluster {
    for node in &mut cluster.nodes {
        node.add_flags(&[("election-timeout", "20s"), ("request-timeout", "60s")]);
        node.start();
    }
    cluster
}

fn followers(cluster: &Cluster, leader: usize) -> [&Node; 2] {
    [1, 2].map(|next| &cluster.nodes[(leader + next) % 3])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_write_is_reported_and_is_dropped_with_its_client() {
    let cluster = start(Cluster::new(3)).await;
    let leader = cluster.leader().await;
    let followers = followers(&cluster, leader);
    let leader = &cluster.nodes[leader];
    leader.eventually_sets("ready", "").await;
    followers.iter().for_each(|node| node.freeze());

    // Whichever of the two arrives first fills the window.
    let large = "v".repeat(1_200_000);
    let queued = async |count| {
        until("writes are queued", async || leader.metric("lograft_queued_writes").await == count).await
    };
    let abandon_one = async {
        queued(1.0).await;
        tokio::select! {
            result = leader.set("abandoned", "") => panic!("{result:?}"),
            () = queued(2.0) => {}
        }
        queued(1.0).await;
        followers.iter().for_each(|node| node.thaw());
    };
    let (first, second, ()) =
        tokio::join!(leader.set("large", &large), leader.set("large", &large), abandon_one);
    assert!(first.is_ok() && second.is_ok());
    assert_eq!(leader.get("abandoned").await.unwrap(), None);

    assert_eq!(leader.metric(r#"lograft_client_queued_writes{client="127.0.0.1"}"#).await, 1.0);
    let (_, top, _) = run(&["top", "--endpoints", &followers[0].endpoint(), "-w", "json"]);
    let top: Value = serde_json::from_str(&top).unwrap();
    assert_eq!(top["clients"][0]["queued"], 1, "{top}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_authenticated_renewal_that_times_out_at_the_leader_protects_its_lease() {
    let mut cluster = Cluster::new(3);
    let token = cluster.nodes[0].data_dir.with_file_name("root.token");
    fs::write(&token, run(&["token", "generate"]).1).unwrap();
    let token = token.to_str().unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.add_flags(&[("root-token-file", token)]));
    let cluster = start(cluster).await;
    let lograft = |node: usize, line: &str| {
        let line =
            format!("{line} -w json --token-file {token} --endpoints {}", cluster.nodes[node].endpoint());
        let (code, out, _) = run(&line.split(' ').collect::<Vec<_>>());
        (code == 0).then(|| serde_json::from_str::<Value>(&out).unwrap())
    };
    until("n1 leads", async || lograft(0, "move-leader n1").is_some()).await;

    let lease = lograft(0, "lease grant 1m").unwrap()["id"].to_string().replace('"', "");
    let left_ms = || lograft(0, &format!("lease ttl {lease}")).unwrap()["left_ms"].as_u64().unwrap();
    until("the lease ages", async || left_ms() < 56_000).await;
    followers(&cluster, 0).iter().for_each(|node| node.freeze());
    assert_eq!(lograft(0, &format!("lease keep-alive {lease} --once --command-timeout 1s")), None);
    followers(&cluster, 0).iter().for_each(|node| node.thaw());
    assert!(left_ms() > 56_000);
}
