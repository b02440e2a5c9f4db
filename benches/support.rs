//! Local clusters and their resource usage, for the load benchmarks.

pub(crate) mod etcd;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lograft::bench::{Part, Target};
use lograft::client::{Error, Options, RawClient};
use lograft_harness::process;
use tokio::time::Instant;

/// The program that was built with the benchmark.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lograft");

/// A local cluster of Lograft or etcd.
pub(crate) struct Cluster {
    pub(crate) processes: process::Cluster,
    /// The client URL of each node.
    pub(crate) endpoints: Vec<String>,
    program: PathBuf,
}

impl Cluster {
    /// Starts `count` nodes with additional flags.
    pub(crate) fn start(count: usize, program: &Path, flags: &[String]) -> Self {
        let processes = process::Cluster::new(count).with_default_threads();
        let endpoints = processes.nodes.iter().map(|node| format!("http://{}", node.endpoint())).collect();
        let mut cluster = Self { processes, endpoints, program: program.to_owned() };
        for node in 0..count {
            cluster.processes.nodes[node].flags = flags.to_vec();
            cluster.restart(node);
        }
        cluster
    }

    /// Kills a node if it runs, and starts it. Returns when the new process was started.
    pub(crate) fn restart(&mut self, node: usize) -> Instant {
        let node = &mut self.processes.nodes[node];
        if node.is_started() {
            node.kill();
        }
        let mut command = Command::new(&self.program);
        let started = Instant::now();
        command.args(if self.program.ends_with("etcd") { node.etcd_arguments() } else { node.arguments() });
        node.start_as(command);
        started
    }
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

pub(crate) fn rss_anon_mib(node: &process::Node) -> f64 {
    node.anonymous_bytes() as f64 / f64::from(1 << 20)
}

/// Clock ticks (10 ms) of CPU that a process has used.
pub(crate) fn cpu_ticks(node: &process::Node) -> u64 {
    let stat =
        std::fs::read_to_string(format!("/proc/{}/stat", node.pid().as_raw_nonzero())).unwrap_or_default();
    let behind_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    behind_name.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum()
}
