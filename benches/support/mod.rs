//! Local clusters and their resource usage, for the load benchmarks.

pub(crate) mod etcd;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lograft::bench::{Part, Target};
use lograft::client::{Error, Options, RawClient};
use tokio::time::Instant;

/// The program that was built with the benchmark.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lograft");

/// A local cluster. Kills its processes when dropped.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Child>,
    pub(crate) endpoints: Vec<String>,
    commands: Vec<Command>,
    _data: tempfile::TempDir,
}

impl Cluster {
    /// Kills a node and starts it again. Returns when the new process was started.
    #[allow(dead_code, reason = "not every benchmark restarts nodes")]
    pub(crate) fn restart(&mut self, node: usize) -> Instant {
        self.nodes[node].kill().expect("the node is killed");
        self.nodes[node].wait().expect("the node exits");
        let started = Instant::now();
        self.nodes[node] = self.commands[node].spawn().expect("the node starts");
        started
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // The process may have exited already.
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Starts three nodes.
#[allow(dead_code, reason = "not every benchmark has three nodes")]
pub(crate) fn start(
    program: &Path,
    ports: u16,
    flags: impl Fn(&Path, &str, &str, &str) -> Vec<String>,
) -> Cluster {
    start_nodes(3, program, ports, flags)
}

pub(crate) fn start_nodes(
    count: u16,
    program: &Path,
    ports: u16,
    flags: impl Fn(&Path, &str, &str, &str) -> Vec<String>,
) -> Cluster {
    let data = tempfile::tempdir().expect("a directory for the data");
    let client = |node: u16| format!("http://127.0.0.1:{}", ports + 2 * node);
    let peer = |node: u16| format!("http://127.0.0.1:{}", ports + 2 * node + 1);
    let members: Vec<_> = (0..count).map(|node| format!("n{node}={}", peer(node))).collect();
    let commands = (0..count).map(|node| {
        let name = format!("n{node}");
        let mut common = vec![
            format!("--name={name}"),
            format!("--data-dir={}", data.path().join(&name).display()),
            format!("--initial-cluster={}", members.join(",")),
            "--initial-cluster-state=new".to_owned(),
        ];
        common.extend(flags(data.path(), &name, &client(node), &peer(node)));
        let mut command = Command::new(program);
        if !program.ends_with("etcd") {
            command.arg("serve");
        }
        command.args(common).stdout(Stdio::null()).stderr(Stdio::null());
        command
    });
    let mut commands: Vec<_> = commands.collect();
    let nodes = commands.iter_mut().map(|command| command.spawn().expect("the node starts")).collect();
    Cluster { nodes, endpoints: (0..count).map(client).collect(), commands, _data: data }
}

pub(crate) fn url_flags(_: &Path, _: &str, client: &str, peer: &str) -> Vec<String> {
    vec![
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
    ]
}

/// A connection to one node of either store.
pub(crate) trait Node: Target + Sized {
    async fn dial(endpoint: &str) -> Result<Self, Error>;

    async fn leads(&self) -> bool;
}

impl Node for RawClient {
    async fn dial(endpoint: &str) -> Result<Self, Error> {
        Self::new(&Options { endpoints: vec![endpoint.to_owned()], request_ids: false, ..Options::default() })
    }

    async fn leads(&self) -> bool {
        self.status().await.expect("a status").role == "leader"
    }
}

pub(crate) fn per_second(part: &Part) -> f64 {
    (part.reads.succeeded() + part.writes.succeeded()) as f64 / part.elapsed.as_secs_f64()
}

/// Waits until every endpoint's node has answered a write: the cluster is ready.
pub(crate) async fn ready<N: Node>(endpoints: &[String]) {
    let deadline = Instant::now() + Duration::from_secs(30);
    for endpoint in endpoints {
        loop {
            if let Ok(node) = N::dial(endpoint).await
                && node.set("ready".to_owned(), "yes".to_owned()).await.is_ok()
            {
                break;
            }
            assert!(Instant::now() < deadline, "{endpoint} is not ready within 30 s");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

pub(crate) async fn leader<N: Node>(endpoints: &[String]) -> String {
    for endpoint in endpoints {
        if N::dial(endpoint).await.expect("an endpoint").leads().await {
            return endpoint.clone();
        }
    }
    panic!("no node leads");
}

pub(crate) fn rss_anon_mib(node: &Child) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap_or_default();
    let kib: f64 = line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).unwrap_or(f64::NAN);
    kib / 1024.0
}

/// Clock ticks (10 ms) of CPU that a process has used.
pub(crate) fn cpu_ticks(node: &Child) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.id())).unwrap_or_default();
    let behind_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    behind_name.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum()
}
