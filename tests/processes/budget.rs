//! The rules of the memory budget, at the lowest limit. `scripts/soak-parts/container-memory` has the kernel enforce a
//! limit.

use lograft_harness::etcd::{assert_fails, delete};
use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;
use lograft_proto::v1;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::Code;

const SMALL: &[(&str, &str)] = &[("memory-limit", "96MiB")];

/// What that limit leaves for the state.
const CAPACITY_BYTES: u64 = 40 << 20;

const VALUE_BYTES: usize = 256 << 10;

/// The last of this many values reaches the data's seven eighths of the capacity.
const FULL_KEYS: usize = 140;

/// Starts a cluster whose last node is small, and waits until all nodes have its capacity.
async fn with_one_small(count: usize) -> Cluster {
    let mut cluster = Cluster::new(count);
    cluster.nodes[count - 1].add_flags(SMALL);
    let cluster = cluster.started().await;
    for node in &cluster.nodes {
        until("the capacity is published", async || is_limited(node).await).await;
    }
    cluster
}

async fn history(node: &Node) -> v1::HistoryExtent {
    node.eventually_status().await.history.expect("the status describes the history")
}

async fn is_limited(node: &Node) -> bool {
    history(node).await.limit_bytes <= CAPACITY_BYTES
}

async fn has_alarm(node: &Node) -> bool {
    let (status, alarms) = node.http("POST", "/v3/maintenance/alarm", "{}").await;
    assert_eq!(status, 200, "{alarms}");
    alarms.contains("NOSPACE")
}

/// Adds keys. It retries, because a node refuses large requests during a peak in its memory.
async fn fill(node: &Node, keys: usize) {
    let value = "x".repeat(VALUE_BYTES);
    for number in 0..keys {
        let key = format!("data/{number}");
        until(&format!("{key} fits"), async || node.set(&key, &value).await.is_ok()).await;
    }
}

#[track_caller]
fn operate(node: &Node, arguments: &[&str]) {
    let (code, _, errors) =
        run(&[arguments, &["--endpoints", &node.endpoint(), "--command-timeout=60s"]].concat());
    assert_eq!(code, 0, "{arguments:?}: {errors}");
}

async fn assert_growth_is_refused(cluster: &Cluster) {
    for (index, node) in cluster.nodes.iter().enumerate() {
        let (status, error) = node.http("PUT", "/v1/kv/more", "v").await;
        assert!(status == 507 && error.contains("MEMORY_FULL"), "{}: {status} {error}", node.name);
        let put = cluster.etcd(index).put("more", "v", 0).await;
        assert_fails(put, Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
        assert!(has_alarm(node).await, "{}", node.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_gives_way_whatever_its_own_limit() {
    let mut cluster = with_one_small(1).await;
    let node = &mut cluster.nodes[0];
    operate(node, &["history", "keep", "1GiB"]);
    let value = "x".repeat(VALUE_BYTES);
    for _ in 0..2 * FULL_KEYS {
        node.eventually_sets("k", &value).await;
    }
    let kept = history(node).await;
    assert!(kept.size_bytes <= CAPACITY_BYTES && kept.oldest_revision > 2, "{kept:?}");
    assert!(!has_alarm(node).await);

    node.eventually_sets("k", "last").await;
    node.kill();
    node.start();
    node.eventually_gets("k", |value| value == Some("last")).await;
    assert!(history(node).await.size_bytes <= CAPACITY_BYTES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_cluster_refuses_only_growth_until_keys_are_deleted() {
    let mut cluster = with_one_small(2).await;
    cluster.etcd(0).grant(7, 600).await.expect("there is space for a lease");
    cluster.heal("flag", "0").await;
    fill(&cluster.nodes[0], FULL_KEYS).await;
    assert_growth_is_refused(&cluster).await;

    for node in &cluster.nodes {
        node.set("flag", "1").await.expect("an overwrite adds no data");
        assert_eq!(node.get("flag").await.unwrap().as_deref(), Some("1"));
        assert_eq!(node.http("POST", "/v1/leases/7", "").await.0, 200);
    }
    cluster.nodes[0].set("flag", "10").await.expect("a few bytes fit into the growth reserve");
    cluster.etcd(1).put("flag", "100", 0).await.expect("etcd's API has the same reserve");
    let small = &mut cluster.nodes[1];
    operate(small, &["history", "keep", "2MiB"]);
    operate(small, &["compact", "--yes"]);
    operate(small, &["snapshot"]);
    operate(small, &["backup", "-"]);
    operate(small, &["move-leader"]);

    small.kill();
    small.start();
    cluster.ready().await;
    assert_growth_is_refused(&cluster).await;

    let follower = 1 - cluster.leader().await;
    cluster.etcd(follower).apply([delete("data/")]).await;
    for node in &cluster.nodes {
        node.eventually_sets("more", "v").await;
        assert!(!has_alarm(node).await, "{}", node.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_smallest_voter_sets_the_limits_until_it_is_removed() {
    let mut cluster = with_one_small(3).await;
    // The next leader has never had a report from the small voter.
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    cluster.ready().await;

    // A lease expires on a later tick than that on which a leader would publish another capacity.
    let first = &cluster.nodes[0];
    cluster.etcd(0).grant(7, 1).await.expect("a lease");
    until("the lease expires", async || first.eventually_status().await.leases == 0).await;
    assert!(is_limited(first).await);

    operate(first, &["member", "remove", "n3"]);
    until("the limits rise", async || !is_limited(first).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_that_is_too_small_says_what_it_needs_and_shrinks_nothing() {
    let cluster = Cluster::start(1).await;
    let first = &cluster.nodes[0];
    fill(first, FULL_KEYS + 10).await;

    let mut joining = Cluster::new(1);
    let joiner = &mut joining.nodes[0];
    let url = format!("http://127.0.0.1:{}", joiner.peer_port);
    operate(first, &["member", "add", "n2", &url]);
    joiner.name = "n2".to_owned();
    joiner.members = format!("{},n2={url}", first.members);
    joiner.add_flags(&[("initial-cluster-state", "existing")]);
    joiner.add_flags(SMALL);
    joiner.start();

    assert_eq!(joiner.wait().code(), Some(1), "{}", joiner.log_tail());
    let errors = joiner.logged("need a limit of");
    assert!(errors.iter().any(|line| line.contains("has 96 MiB")), "{}", joiner.log_tail());
    first.set("more", "v").await.expect("the cluster has a quorum, and space");
    assert!(!is_limited(first).await);
    assert!(first.eventually_status().await.members.iter().any(|member| member.learner));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_frees_the_pages_that_a_few_values_keep() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].add_flags(&[("memory-limit", "512MiB")]);
    let cluster = cluster.started().await;
    let node = &cluster.nodes[0];
    node.eventually_sets("ready", "").await;
    let value = "x".repeat(20_000);
    for number in 0..2400 {
        let key = if number % 8 == 0 { format!("kept/{number}") } else { "busy".to_owned() };
        node.set(&key, &value).await.expect("there is space");
    }
    operate(node, &["compact", "--yes"]);
    let used_bytes = async || node.eventually_status().await.memory.expect("a status has it").used_bytes;
    let sparse_bytes = used_bytes().await;

    assert_eq!(node.http("POST", "/v3/maintenance/defragment", "{}").await.0, 200);
    until("the pages are free", async || used_bytes().await + (30 << 20) < sparse_bytes).await;
    assert_eq!(node.get("kept/8").await.unwrap(), Some(value));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs many file descriptors")]
async fn connections_that_fill_their_buffers_together_are_closed() {
    lograft_os::process::raise_descriptor_limit().unwrap();
    let cluster = with_one_small(1).await;
    let node = &cluster.nodes[0];
    let address = node.endpoint().replace("http://", "");
    let mut clients = Vec::new();
    for _ in 0..2000 {
        let mut client = TcpStream::connect(&address).await.unwrap();
        // Here and below, the node may have closed the connection already.
        let _ = client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
        clients.push(client);
    }
    // A HEADERS frame of 16 KiB, and most of a CONTINUATION.
    let frame = |kind, bytes| [vec![0, 0x40, 0, kind, 0, 0, 0, 0, 1], vec![0; bytes]].concat();
    let header = [frame(1, 16 << 10), frame(9, 16_000)].concat();
    for client in &mut clients {
        let _ = client.write_all(&header).await;
    }
    node.eventually_logs("closing client connections").await;
    drop(clients);
    node.eventually_sets("k", "v").await;
}
