//! Compares this build with another build or with etcd, alternating the same loads on two local three-node clusters.
//!
//!     scripts/bench against 7b4b845 [--rounds 3] [--seconds 5] [--clients 1,64,256,1000] [--bare]
//!     scripts/bench etcd /usr/bin/etcd [the same options]
//!
//! Each row is one load. Rates are medians over the rounds. The ratio is this build's rate divided by the other's:
//! median, then minimum and maximum. Machine speed varies during a run, but the ratios barely do. If a ratio's range
//! includes 1, there is no measurable difference.
//!
//! Costs are per operation: CPU microseconds of the leader and of a follower, and bytes that the leader wrote to disk.
//! They cover the whole time from a row's first round to its last, including between turns, because snapshots and
//! segment rolls are too rare for a median to capture.

#[path = "against/bare.rs"]
mod bare;
mod support;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use lograft::bench::{Load, Plan};
use lograft::client::Client;

use bare::BareClient;
use support::etcd::Etcd;
use support::{Cluster, Node, PROGRAM, cpu_ticks, leader, per_second, ready, rss_anon_mib, start, url_flags};

/// The load generator uses as much CPU as the leader, so it uses the same allocator as `lograft bench`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser, Debug)]
struct Arguments {
    /// The other lograft binary, or a binary named etcd.
    other: PathBuf,
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, default_value = PROGRAM)]
    this: PathBuf,
    /// Number of turns per build and load.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds per turn. Short turns favor a build whose snapshot work spills into the other build's turn.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Numbers of clients, each with one operation in flight.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256, 1000])]
    clients: Vec<usize>,
    /// Run only these loads.
    #[arg(long, value_delimiter = ',', default_values_t = KINDS.map(|kind| kind.name.to_owned()))]
    kinds: Vec<String>,
    /// Use a minimal client for both builds, which needs less CPU than the client library.
    #[arg(long)]
    bare: bool,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A kind of load.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    reads_percent: u8,
    serializable: bool,
}

const KINDS: [Kind; 4] = [
    Kind { name: "sets", reads_percent: 0, serializable: false },
    Kind { name: "gets", reads_percent: 100, serializable: false },
    Kind { name: "serializable", reads_percent: 100, serializable: true },
    Kind { name: "mix", reads_percent: 50, serializable: false },
];

/// The connections of all clients together.
const CONNECTIONS: usize = 8;
const KEYS: u64 = 100_000;

/// The measurements of one cluster in one turn.
struct Turn {
    operations: u64,
    per_second: f64,
    p99_ms: f64,
    /// The leader's index among the nodes.
    leader: usize,
}

/// A node's resource usage since it started.
#[derive(Clone, Copy)]
struct Usage {
    cpu_us: f64,
    written_bytes: f64,
}

impl Usage {
    fn sample(cluster: &Cluster) -> Vec<Self> {
        let usage =
            |node| Self { cpu_us: cpu_ticks(node) as f64 * 10_000.0, written_bytes: written_bytes(node) };
        cluster.nodes.iter().map(usage).collect()
    }
}

/// Resource usage per operation.
struct Costs {
    leader_us: f64,
    follower_us: f64,
    written_bytes: f64,
}

impl Costs {
    /// Computes the costs over `turns`. `before` is each node's usage before the first turn.
    fn measure(cluster: &Cluster, before: &[Usage], turns: &[Turn]) -> Self {
        let leader = turns[0].leader;
        assert!(
            turns.iter().all(|turn| turn.leader == leader),
            "the leader changed during the measurement; rerun the benchmark"
        );
        let operations = turns.iter().map(|turn| turn.operations).sum::<u64>() as f64;
        let after = Usage::sample(cluster);
        let cpu_us = |node: usize| (after[node].cpu_us - before[node].cpu_us) / operations;
        let followers_us: f64 = (0..after.len()).filter(|node| *node != leader).map(cpu_us).sum();
        Self {
            leader_us: cpu_us(leader),
            follower_us: followers_us / (after.len() - 1) as f64,
            written_bytes: (after[leader].written_bytes - before[leader].written_bytes) / operations,
        }
    }
}

/// Bytes that a process has caused to be written to the disk.
fn written_bytes(node: &std::process::Child) -> f64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.id())).unwrap_or_default();
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    written.and_then(|bytes| bytes.parse().ok()).unwrap_or(f64::NAN)
}

async fn load<N: Node>(endpoint: &str, plan: Plan) -> std::sync::Arc<Load<N>> {
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS.min(plan.clients) {
        connections.push(N::dial(endpoint).await.expect("the node listens"));
    }
    let load = Load::new(plan, connections);
    load.connect().await.expect("every connection reads");
    load
}

async fn fill<N: Node>(cluster: &Cluster) {
    ready::<N>(&cluster.endpoints).await;
    let plan = Plan { clients: 64, fill: KEYS, keys: KEYS, ..Plan::default() };
    load::<N>(&leader::<N>(&cluster.endpoints).await, plan).await.fill().await;
}

async fn turn<N: Node>(cluster: &Cluster, kind: Kind, clients: usize, seconds: u64) -> Turn {
    ready::<N>(&cluster.endpoints).await;
    let leader = leader::<N>(&cluster.endpoints).await;
    let at = cluster
        .endpoints
        .iter()
        .position(|endpoint| *endpoint == leader)
        .expect("the leader is among the endpoints");
    let plan = Plan {
        clients,
        keys: KEYS,
        reads_percent: kind.reads_percent,
        serializable: kind.serializable,
        duration: Duration::from_secs(seconds),
        ..Plan::default()
    };
    let part = load::<N>(&leader, plan).await.run().await;
    let p99_us = [&part.reads, &part.writes].iter().filter_map(|tally| Some(tally.latencies()?.p99)).max();
    Turn {
        per_second: per_second(&part),
        p99_ms: p99_us.unwrap_or_default() as f64 / 1000.0,
        operations: part.reads.succeeded() + part.writes.succeeded(),
        leader: at,
    }
}

/// The lowest, the median and the highest.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [values[0], values[values.len() / 2], values[values.len() - 1]]
}

/// Prints one row of the table. In each pair, this build comes first.
fn print_row(name: &str, clients: usize, turns: &[Vec<Turn>; 2], costs: &[Costs; 2]) {
    let medians =
        |metric: fn(&Turn) -> f64| turns.each_ref().map(|turns| spread(turns.iter().map(metric))[1]);
    let cost = |metric: fn(&Costs) -> f64| costs.each_ref().map(metric);
    let both = |[this, other]: [f64; 2], digits| format!("{this:.digits$} / {other:.digits$}");
    let ratios = turns[0].iter().zip(&turns[1]).map(|(this, other)| this.per_second / other.per_second);
    let [lowest, ratio, highest] = spread(ratios);
    println!(
        "| {name} | {clients} | {} | **{ratio:.2}** ({lowest:.2} to {highest:.2}) | {} | {} | {} | {} |",
        both(medians(|turn| turn.per_second), 0),
        both(medians(|turn| turn.p99_ms), 0),
        both(cost(|costs| costs.leader_us), 1),
        both(cost(|costs| costs.follower_us), 1),
        both(cost(|costs| costs.written_bytes), 0),
    );
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    if arguments.other.ends_with("etcd") {
        assert!(!arguments.bare, "--bare is for two builds of Lograft");
        compare::<Client, Etcd>(&arguments).await
    } else if arguments.bare {
        compare::<BareClient, BareClient>(&arguments).await
    } else {
        compare::<Client, Client>(&arguments).await
    }
}

/// Runs the comparison. `This` is the client for this build, and `Other` the client for the other binary.
async fn compare<This: Node, Other: Node>(arguments: &Arguments) {
    let programs: [&Path; 2] = [&arguments.this, &arguments.other];
    let clusters = [start(programs[0], 24790, url_flags), start(programs[1], 24890, url_flags)];
    fill::<This>(&clusters[0]).await;
    fill::<Other>(&clusters[1]).await;
    println!("| load | clients | a second | ratio | p99, ms | leader, µs | follower, µs | bytes written |");
    println!("|---|---|---|---|---|---|---|---|");
    for kind in KINDS.into_iter().filter(|kind| arguments.kinds.iter().any(|name| name == kind.name)) {
        for &clients in &arguments.clients {
            let (mut turns, before) = ([Vec::new(), Vec::new()], clusters.each_ref().map(Usage::sample));
            for _ in 0..arguments.rounds {
                turns[0].push(turn::<This>(&clusters[0], kind, clients, arguments.seconds).await);
                turns[1].push(turn::<Other>(&clusters[1], kind, clients, arguments.seconds).await);
            }
            let costs = [0, 1].map(|side| Costs::measure(&clusters[side], &before[side], &turns[side]));
            print_row(kind.name, clients, &turns, &costs);
        }
    }
    let memory = clusters.map(|cluster| {
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| format!("{:.0}", rss_anon_mib(node))).collect();
        nodes.join(", ")
    });
    println!("\nAnonymous memory of the nodes at the end, MiB: {} / {}", memory[0], memory[1]);
}
