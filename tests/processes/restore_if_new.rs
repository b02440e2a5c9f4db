//! `restore --if-new` runs before every start, and never overrules a cluster that exists.

use std::path::{Path, PathBuf};

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;

use super::rejoin::{rejoined, voter, wipe};

/// Starts a node as its service would.
fn boot(node: &mut Node, backup: &Path) {
    let mut arguments = vec!["restore".to_owned(), "--if-new".to_owned(), backup.display().to_string()];
    arguments.extend(node.arguments().into_iter().skip(1));
    let (code, _, errors) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, 0, "{errors}");
    node.start();
}

/// Returns a cluster that n1 began alone, and its own backup, which has an outdated value of `k`.
async fn grown_cluster() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].has_initial_cluster = false;
    cluster.nodes[0].start();
    cluster.nodes[0].eventually_sets("k", "old").await;
    let endpoint = cluster.nodes[0].endpoint();
    for index in [1, 2] {
        let node = &mut cluster.nodes[index];
        let url = format!("http://127.0.0.1:{}", node.peer_port);
        let add = || run(&["member", "add", &node.name, &url, "--endpoints", &endpoint]);
        until("the member is added", async || add().0 == 0).await;
        node.flags.push("--initial-cluster-state=existing".to_owned());
        node.start();
        voter(&cluster, index).await;
    }

    let backup = cluster.nodes[0].data_dir.with_extension("db");
    assert_eq!(run(&["backup", backup.to_str().unwrap(), "--endpoints", &endpoint]).0, 0);
    cluster.heal("k", "new").await;
    (cluster, backup)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_began_alone_rejoins_instead_of_serving_the_backup() {
    let (mut cluster, backup) = grown_cluster().await;
    let old = voter(&cluster, 0).await;
    wipe(&mut cluster.nodes[0]);
    boot(&mut cluster.nodes[0], &backup);

    rejoined(&cluster, 0, &old).await;
    cluster.nodes[0].eventually_gets("k", |value| value == Some("new")).await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restored_while_the_others_were_down_stops_in_their_place() {
    let (mut cluster, backup) = grown_cluster().await;
    let old = voter(&cluster, 0).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    wipe(&mut cluster.nodes[0]);
    boot(&mut cluster.nodes[0], &backup);
    cluster.nodes[0].eventually_gets("k", |value| value == Some("old")).await;

    cluster.nodes[1..].iter_mut().for_each(Node::start);
    cluster.nodes[0].eventually_logs("its address belongs to a member of another cluster").await;
    assert_eq!(cluster.nodes[0].wait().code(), Some(6));
    cluster.nodes[1].eventually_sets("k", "newer").await;

    wipe(&mut cluster.nodes[0]);
    boot(&mut cluster.nodes[0], &backup);
    rejoined(&cluster, 0, &old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listed_member_that_boots_first_rejoins_once_the_others_run() {
    let mut cluster = Cluster::new(3);
    let dir = cluster.nodes[0].data_dir.with_file_name("continuous");
    let url = format!("file://{}", dir.display());
    cluster.nodes.iter_mut().for_each(|node| node.add_flags(&[("backup-url", &url)]));
    let mut cluster = cluster.started().await;
    cluster.heal("k", "old").await;
    let file = dir.with_extension("db");
    assert_eq!(run(&["backup", file.to_str().unwrap(), "--endpoints", &cluster.nodes[0].endpoint()]).0, 0);
    until("the continuous backup is usable", async || run(&["verify", &url]).0 == 0).await;
    cluster.heal("k", "new").await;

    for (index, backup) in [(0, file), (1, PathBuf::from(&url))] {
        let old = voter(&cluster, index).await;
        cluster.converge().await;
        cluster.nodes.iter_mut().for_each(Node::kill);
        wipe(&mut cluster.nodes[index]);
        boot(&mut cluster.nodes[index], &backup);
        for other in cluster.nodes.iter_mut().filter(|node| !node.is_started()) {
            other.start();
        }
        rejoined(&cluster, index, &old).await;
        cluster.nodes[index].eventually_gets("k", |value| value == Some("new")).await;
    }
}
