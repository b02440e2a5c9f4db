//! Cluster bootstrap, and the protection against a second bootstrap after a data directory is lost.

use std::fs;

use lograft::client::{Error, Options, RawClient, v1};
use lograft_harness::free_ports;
use lograft_harness::process::{Cluster, Node, run};

fn wipe(node: &mut Node) {
    if node.is_started() {
        node.kill();
    }
    fs::remove_dir_all(&node.data_dir).expect("the data directory exists");
}

/// Bootstraps three nodes, and kills the third before the first write.
async fn bootstrap_three_nodes() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.nodes.iter_mut().for_each(Node::start);
    for node in &cluster.nodes {
        node.eventually_logs("listening").await;
    }
    cluster.nodes[2].kill();
    cluster.nodes[0].eventually_sets("kept", "yes").await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_directory_is_refused_from_the_first_entry_on() {
    let mut cluster = bootstrap_three_nodes().await;
    wipe(&mut cluster.nodes[1]);
    cluster.nodes[0].kill();
    // n3 may have received the first configuration before it was killed, and would then let n2 wait.
    cluster.nodes[1].add_flags(&[("auto-rejoin", "false")]);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    // n3 has no log entries, but still knows which data directory n2 had at bootstrap.
    assert_eq!(cluster.nodes[1].wait().code(), Some(1), "{}", cluster.nodes[1].log_tail());
    assert!(
        !cluster.nodes[1].logged("n3 refused this node: n2 is a member").is_empty(),
        "{}",
        cluster.nodes[1].log_tail()
    );
    cluster.nodes[0].start();
    cluster.nodes[2].eventually_gets("kept", |value| value == Some("yes")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_initial_member_without_its_disk_bootstraps_no_second_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("kept", "yes").await;
    cluster.converge().await;
    for node in &cluster.nodes {
        assert_eq!(node.logged("did not admit this node"), [""; 0], "a normal bootstrap logs no warning");
    }
    let [first, others @ ..] = &mut cluster.nodes[..] else { unreachable!("the cluster has three nodes") };
    wipe(first);
    // Restart n1 without --initial-cluster, like the first node of a cluster that grew from one.
    first.has_initial_cluster = false;
    first.add_flags(&[("auto-rejoin", "false")]);
    first.start();
    assert_eq!(first.wait().code(), Some(1), "{}", first.log_tail());
    assert!(!first.logged("lograft member replace n1").is_empty(), "{}", first.log_tail());

    // Under another name, the wiped node is refused even if it may rejoin.
    first.flags.clear();
    let name = std::mem::replace(&mut first.name, "default".to_owned());
    first.start();
    assert_eq!(first.wait().code(), Some(1), "{}", first.log_tail());
    assert!(!first.logged("is not named default").is_empty(), "{}", first.log_tail());
    first.name = name;

    // While the other members are down, the wiped node bootstraps and serves. It exits as soon as they contact it.
    others.iter_mut().for_each(Node::kill);
    assert!(!first.data_dir.exists(), "a refused node must not leave a data directory");
    first.start();
    first.eventually_status().await;
    first.eventually_sets("kept", "no").await;
    others.iter_mut().for_each(Node::start);
    assert_eq!(first.wait().code(), Some(6), "{}", first.log_tail());
    assert!(
        !first.logged("its address belongs to a member of another cluster").is_empty(),
        "{}",
        first.log_tail()
    );
    first.start();
    assert_eq!(first.wait().code(), Some(6), "the node must refuse to restart: {}", first.log_tail());
    others[0].eventually_gets("kept", |value| value == Some("yes")).await;

    // At another peer address the node runs as a separate cluster, also after a restart.
    let [new_port] = free_ports(1)[..] else { unreachable!("one port was requested") };
    first.peer_port = new_port;
    for advertised in [None, Some(format!("--initial-advertise-peer-urls=http://127.0.0.1:{new_port}"))] {
        first.flags.extend(advertised);
        first.start();
        first.eventually_gets("kept", |value| value == Some("no")).await;
        first.eventually_logs("peer URL updated").await;
        let status = first.eventually_status().await;
        assert_eq!(status.members[0].peer_urls, [format!("http://127.0.0.1:{new_port}")]);
        first.terminate();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_from_an_earlier_bootstrap_of_the_cluster_stops_no_node() {
    let mut cluster = Cluster::start(3).await;
    // Make the first cluster's log longer than the second cluster's will be.
    for number in 0..50 {
        cluster.heal("life", &format!("first, {number}")).await;
    }
    let endpoint = cluster.nodes[0].endpoint();
    let (code, _, error) = run(&["member", "remove", "n3", "--endpoints", &endpoint]);
    assert_eq!(code, 0, "{error}");
    assert_eq!(cluster.nodes[2].wait().code(), Some(6), "{}", cluster.nodes[2].log_tail());
    Cluster::agree(&cluster.nodes[..2]).await;
    let old = cluster.nodes[0].data_dir.with_extension("old");
    cluster.nodes[0].kill();
    fs::rename(&cluster.nodes[0].data_dir, &old).expect("the data directory exists");
    cluster.nodes[1..].iter_mut().for_each(wipe);

    // The same flags bootstrap a cluster with the same ids.
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.ready().await;
    cluster.heal("life", "second").await;
    cluster.converge().await;
    let [first, others @ ..] = &mut cluster.nodes[..] else { unreachable!("the cluster has three nodes") };
    wipe(first);
    fs::rename(&old, &first.data_dir).expect("the original path is free");
    first.start();
    first.eventually_logs("two clusters that were bootstrapped with the same settings").await;
    for node in &mut *others {
        node.eventually_sets("beside it", "yes").await;
        assert_eq!(node.try_wait(), None, "{}", node.log_tail());
        assert_eq!(node.get("life").await.expect("the node serves reads"), Some("second".to_owned()));
    }

    // A joining member also tells this cluster's data directories from those of the earlier bootstrap.
    let mut joining = Cluster::new(1);
    let fourth = &mut joining.nodes[0];
    fourth.name = "n4".to_owned();
    fourth.has_initial_cluster = false;
    let url = |node: &Node| format!("http://127.0.0.1:{}", node.peer_port);
    let endpoint = others[0].endpoint();
    let (code, _, error) = run(&["member", "add", "n4", &url(fourth), "--endpoints", &endpoint]);
    assert_eq!(code, 0, "{error}");
    let known =
        [&*first, &others[0], &others[1], &*fourth].map(|node| format!("{}={}", node.name, url(node)));
    fourth.flags =
        vec![format!("--initial-cluster={}", known.join(",")), "--initial-cluster-state=existing".to_owned()];
    fourth.start();
    fourth.eventually_gets("life", |value| value == Some("second")).await;
    fourth.terminate();
    fourth.start();
    fourth.eventually_sets("a new member", "stays").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_bootstrapped_cluster_stops_even_if_its_member_was_replaced_meanwhile() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("kept", "yes").await;
    cluster.converge().await;
    let [first, others @ ..] = &mut cluster.nodes[..] else { unreachable!("the cluster has three nodes") };
    wipe(first);
    others[0].eventually_sets("kept", "yes").await;
    let endpoint = others[0].endpoint();
    let (code, _, error) = run(&["member", "replace", "n1", "--endpoints", &endpoint]);
    assert_eq!(code, 0, "{error}");
    others.iter_mut().for_each(Node::kill);
    first.has_initial_cluster = false;
    first.start();
    first.eventually_sets("kept", "no").await;
    others.iter_mut().for_each(Node::start);
    assert_eq!(first.wait().code(), Some(6), "{}", first.log_tail());
    assert!(!first.logged("expects n1 to join with an empty directory").is_empty(), "{}", first.log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_distinguishes_two_clusters() {
    let clusters = [Cluster::start(1).await, Cluster::start(1).await];
    let endpoints = clusters.each_ref().map(|cluster| cluster.nodes[0].endpoint());
    let (code, reported, _) = run(&["doctor", "--endpoints", &endpoints.join(",")]);
    assert!(code == 1 && reported.contains("clusters"), "{code}: {reported}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_starts_over_in_another_cluster_that_has_passed_its_revision() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.eventually_sets("k", "old").await;
    let endpoints = vec![node.endpoint()];
    let client = RawClient::new(&Options { endpoints, ..Options::default() }).unwrap();
    let mut watch =
        client.watch(v1::WatchRequest { key: "k".to_owned(), initial: true, ..Default::default() });
    while watch.next().await.unwrap().complete_revision == 0 {}
    let unused =
        v1::WatchRequest { key: "k".to_owned(), from_revision: 3, no_coalesce: true, ..Default::default() };
    let mut unused = client.watch(unused);
    wipe(node);
    node.flags.push("--initial-cluster-token=second".to_owned());
    node.start();
    for key in ["k", "a", "b", "c"] {
        node.eventually_sets(key, "new").await;
    }
    let mut response = watch.next().await.unwrap();
    assert!(response.restart, "{response:?}");
    while response.events.is_empty() {
        response = watch.next().await.unwrap();
    }
    assert_eq!(response.events[0].kv.as_ref().unwrap().value, "new");
    let ended = unused.next().await;
    assert!(
        matches!(ended, Err(Error::Invalid(_))),
        "a no_coalesce watch must fail in another cluster: {ended:?}"
    );
}
