//! More clients than a node has file descriptors.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lograft_harness::http::{Connection, Request};
use lograft_harness::process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use lograft_os::process::raise_descriptor_limit;
use tokio::task::JoinSet;
use tokio::time::Instant;

const CLIENTS: usize = 1000;

/// How long a client keeps its connection, and how long it stays away.
const STAY: Duration = Duration::from_millis(200);

/// Spawns clients that repeatedly connect, send a request, idle and disconnect. Dropping the set stops them.
fn crowd(port: u16, answered: &Arc<AtomicU64>) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let answered = Arc::clone(answered);
        clients.spawn(async move {
            loop {
                // The client retries after any error.
                if visit(port).await.is_ok() {
                    answered.fetch_add(1, Ordering::Relaxed);
                }
                tokio::time::sleep(STAY).await;
            }
        });
    }
    clients
}

async fn visit(port: u16) -> std::io::Result<()> {
    let mut connection = Connection::open(port).await?;
    let response = connection.send(Request::new("GET", "/version")).await?;
    tokio::time::sleep(STAY).await;
    if response.status == 200 { Ok(()) } else { Err(std::io::ErrorKind::ConnectionRefused.into()) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_few_descriptors_stays_up_among_many_clients_and_hears_its_peers() {
    raise_descriptor_limit().expect("this process may have more connections");
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].start_with_descriptors(256);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.ready().await;
    let answered = Arc::default();
    let _crowd = crowd(cluster.nodes[0].client_port, &answered);
    cluster.nodes[0].eventually_logs("connection limit reached").await;

    cluster.nodes[0].kill();
    cluster.nodes[1].eventually_sets("while", "it is away").await;
    let before = answered.load(Ordering::Relaxed);
    cluster.nodes[0].start_with_descriptors(256);
    let begun = Instant::now();
    while answered.load(Ordering::Relaxed) < before + CLIENTS as u64 {
        assert_eq!(cluster.nodes[0].try_wait(), None, "{}", cluster.nodes[0].log_tail());
        assert!(begun.elapsed() < TIMEOUT, "clients are not served:\n{}", cluster.nodes[0].log_tail());
        pause().await;
    }
    // Despite the client load, n1 must still reach its peers: with n3 down, there is no quorum without it.
    cluster.nodes[2].kill();
    cluster.nodes[1].eventually_sets("with", "its vote").await;
    cluster.nodes[0].eventually_gets("with", |value| value == Some("its vote")).await;
    assert_eq!(cluster.nodes[0].try_wait(), None, "{}", cluster.nodes[0].log_tail());
    let warned = cluster.nodes[0].logged("WARN");
    let connections = warned.iter().filter(|line| line.contains("connect") && !line.contains("peer="));
    assert!(connections.clone().count() <= 4, "{:#?}", connections.collect::<Vec<_>>());
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn descriptor_exhaustion_is_survived_and_logged_twice() {
    use rustix::process::{Resource, Rlimit, getrlimit, prlimit};
    use tokio::net::TcpStream;

    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let open = || {
        std::fs::read_dir(format!("/proc/{}/fd", node.pid().as_raw_nonzero()))
            .expect("the process runs")
            .count()
    };
    let allow = |current| {
        let maximum = getrlimit(Resource::Nofile).maximum;
        prlimit(Some(node.pid()), Resource::Nofile, Rlimit { current, maximum })
            .expect("a child of this process")
    };
    let limits = allow(Some(open() as u64 + 8));
    let mut held = Vec::new();
    for _ in 0..30 {
        // The kernel accepts these connections, but the node cannot.
        held.push(
            TcpStream::connect(("127.0.0.1", node.client_port))
                .await
                .expect("the kernel queues the connection"),
        );
    }
    node.eventually_logs("can be accepted: waiting").await;
    // Wait long enough for twenty accept retries, which must not repeat the warning.
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(2) {
        pause().await;
    }
    assert_eq!(node.logged("can be accepted: waiting").len(), 1, "{}", node.log_tail());
    held.clear();
    node.eventually_sets("k", "v").await;
    allow(limits.current);
    let begun = Instant::now();
    while node.logged("can be accepted again").is_empty() {
        assert!(begun.elapsed() < TIMEOUT, "{}", node.log_tail());
        node.set("k", "v").await.expect("the node accepts connections");
        pause().await;
    }
    assert_eq!(node.logged("can be accepted").len(), 2, "{}", node.log_tail());
}
