//! The load of `lograft bench` on a cluster of three local nodes, and on etcd in the same run if it is installed.
//!
//!     scripts/bench load [--clients 64] [--connections 8] [--seconds 10] [--value-bytes 256] [--reads 0] [--lograft-only]
//!
//! In the first row, all clients connect to the leader; in the second, they are spread over all nodes. Prints rates,
//! latencies, memory and idle CPU, and the ratio to etcd. Machines are noisy: compare ratios, not figures of different
//! runs.

mod support;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use lograft::bench::{Load, Part, Plan};
use lograft::client::RawClient;

use support::etcd::Etcd;
use support::{Cluster, Node, PROGRAM, cpu_ticks, leader, per_second, ready, rss_anon_mib};

#[derive(Parser, Debug)]
struct Arguments {
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
    this: PathBuf,
    #[arg(long, default_value_t = 64)]
    clients: usize,
    #[arg(long, default_value_t = 8)]
    connections: usize,
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    #[arg(long, default_value_t = 0)]
    reads: u8,
    #[arg(long)]
    lograft_only: bool,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

async fn load<N: Node>(endpoints: &[String], arguments: &Arguments) -> Part {
    let mut connections = Vec::new();
    for endpoint in endpoints.iter().cycle().take(arguments.connections) {
        connections.push(N::dial(endpoint).await.expect("the node listens"));
    }
    let plan = Plan {
        clients: arguments.clients,
        value_bytes: arguments.value_bytes,
        reads_percent: arguments.reads,
        duration: Duration::from_secs(arguments.seconds),
        ..Plan::default()
    };
    let load = Load::new(plan, connections);
    load.connect().await.expect("every connection reads");
    load.run().await
}

fn row(name: &str, part: &Part) {
    println!("{name:<28} {:>9.0}/s", per_second(part));
    for (kind, tally) in [("reads", &part.reads), ("writes", &part.writes)] {
        if let Some(at) = tally.latencies() {
            let [p50, p99, max] = [at.p50, at.p99, at.max].map(Duration::from_micros);
            let failed = tally.failed();
            println!("    {kind:<24} p50 {p50:>8.2?}   p99 {p99:>8.2?}   max {max:>8.2?}   failed {failed}");
        }
    }
}

async fn memory_and_idle(name: &str, cluster: &Cluster) {
    let memory: Vec<_> =
        cluster.processes.nodes.iter().map(|node| format!("{:.1}", rss_anon_mib(node))).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let idle = Duration::from_secs(5);
    let before: Vec<_> = cluster.processes.nodes.iter().map(cpu_ticks).collect();
    tokio::time::sleep(idle).await;
    let used = cluster.processes.nodes.iter().zip(before).map(|(node, before)| cpu_ticks(node) - before);
    let cpu_percents: Vec<_> =
        used.map(|ticks| format!("{:.1} %", ticks as f64 / idle.as_secs_f64())).collect();
    println!(
        "{name:<28} RssAnon {} MiB   idle CPU of a core {}",
        memory.join(" / "),
        cpu_percents.join(" / ")
    );
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    let lograft = {
        let cluster = Cluster::start(3, &arguments.this, &[]);
        ready::<RawClient>(&cluster.endpoints).await;
        let leader = leader::<RawClient>(&cluster.endpoints).await;
        let direct = load::<RawClient>(&[leader], &arguments).await;
        row("lograft, at the leader", &direct);
        let spread = load::<RawClient>(&cluster.endpoints, &arguments).await;
        row("lograft, through all nodes", &spread);
        memory_and_idle("lograft", &cluster).await;
        direct
    };
    let etcd = Path::new("/usr/bin/etcd");
    if arguments.lograft_only || !etcd.exists() {
        println!("etcd is not measured: install it (Debian: etcd-server) for the ratio");
        return;
    }
    let cluster = Cluster::start(3, etcd, &[]);
    ready::<Etcd>(&cluster.endpoints).await;
    let peer = load::<Etcd>(&[leader::<Etcd>(&cluster.endpoints).await], &arguments).await;
    row("etcd, at the leader", &peer);
    memory_and_idle("etcd", &cluster).await;
    println!(
        "lograft / etcd: {:.2} times the operations per second",
        per_second(&lograft) / per_second(&peer)
    );
}
