//! Leadership transfer: on request, when the leader shuts down, and when its disk is full.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft::client::{Options, RawClient};
use lograft::proto::v1;
use lograft_fuzz_helpers::sized;
use lograft_harness::process::{Cluster, run};
use lograft_harness::{TIMEOUT, pause};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::processes::disk_full::SmallDisk;

/// Starts a cluster whose timeouts are so long that a busy machine causes no election.
async fn steady_cluster() -> Cluster {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        // A candidate has one heartbeat interval to win.
        node.add_flags(&[("election-timeout", "10s"), ("heartbeat-interval", "1s")]);
    }
    cluster.started().await
}

async fn term(cluster: &Cluster) -> u64 {
    let leader = cluster.leader().await;
    cluster.nodes[leader].status().await.expect("a status").header.expect("a header").term
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_through_any_node_moves_the_leader() {
    let cluster = steady_cluster().await;
    let endpoints = cluster.endpoints();
    for (through, endpoint) in endpoints.iter().enumerate() {
        let leader = cluster.leader().await;
        let term = term(&cluster).await;
        let to = (leader + 1) % 3;
        let name = cluster.nodes[to].name.as_str();
        let (code, reported, errors) = run(&["--endpoints", endpoint, "move-leader", name]);
        assert_eq!((code, reported.as_str(), errors.as_str()), (0, format!("{name}\n").as_str(), ""));
        assert_eq!(cluster.leader().await, to, "through node {through}");
        let now = cluster.nodes[to].status().await.expect("a status").header.expect("a header").term;
        assert_eq!(now, term + 1, "expected exactly one election");
    }
    let before = cluster.leader().await;
    let (code, reported, _) = run(&["--endpoints", &endpoints[0], "move-leader", "-w", "json"]);
    let leader = cluster.nodes[cluster.leader().await].name.clone();
    assert_eq!(code, 0);
    assert!(reported.contains(&format!("\"leader\":\"{leader}\"")), "{reported}");
    assert_ne!(leader, cluster.nodes[before].name, "the leader must change");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_to_move_the_leader_is_one_line_with_a_remedy() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let endpoint = cluster.endpoints()[leader].clone();
    let refused = |to: &str| {
        let (code, reported, errors) = run(&["--endpoints", &endpoint, "move-leader", to]);
        assert_eq!((code, reported.as_str()), (1, ""), "{errors}");
        assert_eq!(errors.lines().count(), 1, "{errors}");
        errors
    };
    let name = cluster.nodes[leader].name.clone();
    assert_eq!(
        run(&["--endpoints", &endpoint, "move-leader", &name]).0,
        0,
        "a transfer to the current leader must succeed"
    );
    assert!(refused("n9").contains("no member has the name or id \"n9\": the members are n1, n2, n3"));
    let gone = (leader + 1) % 3;
    let gone_name = cluster.nodes[gone].name.clone();
    cluster.nodes[gone].kill();
    let begun = Instant::now();
    // Right after the kill, the leader may still consider the target alive, and aborts the transfer only after an
    // election timeout.
    while !refused(&gone_name).contains("has not responded for an election timeout: check that it is running")
    {
        assert!(begun.elapsed() < TIMEOUT, "the leader still considers the killed node alive");
    }
    cluster.nodes[leader].set("k", "v").await.expect("the leader still accepts writes");
}

/// Clients, built on the client library, that write each key once and panic on any failure.
struct Load {
    stop: Arc<AtomicBool>,
    clients: JoinSet<Written>,
}

/// A client's acknowledged writes, and its highest write latency.
struct Written {
    keys: BTreeMap<String, String>,
    longest: Duration,
}

impl Load {
    fn start(cluster: &Cluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut clients = JoinSet::new();
        for client in 0..6 {
            let mut endpoints = cluster.endpoints();
            endpoints.rotate_left(client % 3);
            clients.spawn(write_until(client, endpoints, Arc::clone(&stop)));
        }
        Self { stop, clients }
    }

    async fn stop(self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Written { keys: BTreeMap::new(), longest: Duration::ZERO };
        for written in self.clients.join_all().await {
            all.keys.extend(written.keys);
            all.longest = all.longest.max(written.longest);
        }
        all
    }
}

async fn write_until(client: usize, endpoints: Vec<String>, stop: Arc<AtomicBool>) -> Written {
    let options = Options { endpoints, command_timeout: TIMEOUT, ..Options::default() };
    let library = RawClient::new(&options).expect("valid endpoints");
    let mut written = Written { keys: BTreeMap::new(), longest: Duration::ZERO };
    for index in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("load/{client}/{index}");
        let value = format!("{client}-{index}");
        let set = v1::SetRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let begun = Instant::now();
        library.set(set).await.unwrap_or_else(|error| panic!("{key}: {error}"));
        written.longest = written.longest.max(begun.elapsed());
        written.keys.insert(key, value);
    }
    written
}

async fn all_is_there(cluster: &Cluster, written: &Written) {
    for (index, (key, value)) in written.keys.iter().enumerate() {
        let found = cluster.nodes[index % 3].get(key).await.expect("readable");
        assert_eq!(found.as_ref(), Some(value), "{key} was acknowledged and lost");
    }
}

/// How often leadership moves under load: `LOGRAFT_HANDOVER_ROUNDS`, if set.
fn rounds() -> usize {
    std::env::var("LOGRAFT_HANDOVER_ROUNDS").map_or(sized(2, 3), |rounds| rounds.parse().expect("a number"))
}

/// Prints each round's highest write latency, and the median of these.
fn print_pauses(what: &str, mut pauses: Vec<Duration>) {
    pauses.sort();
    println!(
        "{what}: the longest write of each round: {pauses:.1?}, median {:.1?}",
        pauses[pauses.len() / 2]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_leader_hands_over_and_clients_see_no_failure() {
    let mut cluster = steady_cluster().await;
    let mut pauses = Vec::new();
    for round in 0..rounds() {
        let leader = cluster.leader().await;
        let term_before = term(&cluster).await;
        let load = Load::start(&cluster);
        cluster.nodes[leader].eventually_sets("round", &round.to_string()).await;
        let node = &mut cluster.nodes[leader];
        let before = node.logged("handing over leadership").len();
        assert_eq!(node.terminate().code(), Some(0), "{}", node.log_tail());
        assert_eq!(node.logged("handing over leadership").len(), before + 1, "{}", node.log_tail());
        let terms = term(&cluster).await - term_before;
        cluster.nodes[leader].start();
        cluster.nodes[leader].eventually_gets("round", |value| value.is_some()).await;
        let written = load.stop().await;
        assert_eq!(terms, 1, "expected exactly one election");
        all_is_there(&cluster, &written).await;
        pauses.push(written.longest);
    }
    cluster.converge().await;
    print_pauses("leaders stopped", pauses);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_moved_under_load_fails_no_request() {
    let cluster = steady_cluster().await;
    let endpoint = cluster.endpoints().join(",");
    let mut pauses = Vec::new();
    for round in 0..rounds() {
        let load = Load::start(&cluster);
        cluster.nodes[round % 3].eventually_sets("round", &round.to_string()).await;
        let leader = cluster.leader().await;
        let term_before = term(&cluster).await;
        let (code, _, errors) = run(&["--endpoints", &endpoint, "move-leader"]);
        assert_eq!(code, 0, "{errors}");
        cluster.nodes[round % 3].eventually_sets("round", &round.to_string()).await;
        let written = load.stop().await;
        assert_ne!(cluster.leader().await, leader);
        assert_eq!(term(&cluster).await, term_before + 1, "expected exactly one election");
        all_is_there(&cluster, &written).await;
        pauses.push(written.longest);
    }
    print_pauses("leaders moved", pauses);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_under_load_fails_no_request() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(&cluster);
    for index in 0..3 {
        let node = &mut cluster.nodes[index];
        node.eventually_sets("restart", &index.to_string()).await;
        assert_eq!(node.terminate().code(), Some(0), "{}", node.log_tail());
        node.start();
        node.eventually_gets("restart", |value| value == Some(&index.to_string())).await;
    }
    let written = load.stop().await;
    println!("{} writes, the longest {:?}", written.keys.len(), written.longest);
    assert!(written.keys.len() > 30, "too few writes: the load hardly ran");
    all_is_there(&cluster, &written).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_is_not_ready_while_it_hands_over() {
    let mut cluster = steady_cluster().await;
    let leader = cluster.leader().await;
    // The followers are frozen and cannot take over, so the leader keeps trying for an election timeout.
    let others: Vec<_> = (0..3).filter(|index| *index != leader).collect();
    others.iter().for_each(|&index| cluster.nodes[index].freeze());
    let node = &mut cluster.nodes[leader];
    node.signal(rustix::process::Signal::TERM);
    node.eventually_logs("handing over leadership").await;
    let (status, reported) = node.http("GET", "/readyz", "").await;
    assert!(status == 503 && reported.contains("shutting down"), "{reported}");
    assert!(node.try_wait().is_none(), "the leader must still be trying to hand over");
    others.iter().for_each(|&index| cluster.nodes[index].thaw());
    assert_eq!(cluster.nodes[leader].wait().code(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "mounts file systems, needs root: cargo test --test integration -- --ignored full_disk"]
async fn a_leader_with_a_full_disk_hands_over_to_one_with_space() {
    let mut cluster = Cluster::new(3);
    let small = SmallDisk::mount(&cluster.nodes[0].data_dir.with_extension("disk"), "size=8m");
    cluster.nodes[0].data_dir = small.path().join("data");
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    let endpoint = cluster.endpoints()[0].clone();
    if cluster.leader().await != 0 {
        let (code, _, errors) = run(&["--endpoints", &endpoint, "move-leader", &cluster.nodes[0].name]);
        assert_eq!(code, 0, "{errors}");
    }
    let library = RawClient::new(&Options { endpoints: vec![endpoint], ..Options::default() })
        .expect("valid endpoints");
    let value = "v".repeat(64 << 10);
    // Write more than the leader's disk holds. The leadership transfer must be invisible to the client.
    for index in 0..200 {
        let set =
            v1::SetRequest { key: format!("filler/{index}"), value: value.clone(), ..Default::default() };
        library.set(set).await.unwrap_or_else(|error| panic!("write {index}: {error}"));
    }
    assert_ne!(cluster.leader().await, 0, "a node with a full disk leads");
    assert!(cluster.nodes[0].status().await.expect("a status").disk_full);
    small.grow();
    let begun = Instant::now();
    while cluster.nodes[0].status().await.expect("a status").disk_full {
        assert!(begun.elapsed() < TIMEOUT, "the node still reports a full disk after it was enlarged");
        pause().await;
    }
    cluster.converge().await;
}
