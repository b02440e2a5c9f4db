//! This build beside another one, or beside etcd: the same loads on two clusters of three local nodes, in turns.
//!
//!     scripts/bench against 7b4b845 [--rounds 3] [--seconds 2] [--clients 1,64,256,1000] [--bare]
//!     scripts/bench etcd /usr/bin/etcd [the same]
//!
//! Each row is one load. Rates and costs are medians of the rounds. The ratio is this build's rate to the other one's,
//! first the median, then the lowest and the highest of the rounds. The machine's speed changes while this runs, and the
//! ratios hardly do: a ratio whose spread reaches 1 shows no difference.
//!
//! Costs are for each operation: the processor time of the leader and of a follower in microseconds, and the bytes that
//! the leader has written to the disk.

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

/// The load takes as much processor time as the leader, so it has the allocator of `lograft bench`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser, Debug)]
struct Arguments {
    /// The other build of lograft, or a program that is called etcd.
    other: PathBuf,
    /// This build, if it is not the one that was built with this benchmark.
    #[arg(long, default_value = PROGRAM)]
    this: PathBuf,
    /// How often each build has its turn with each load.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// How long a turn takes.
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// Numbers of clients, each with one operation in flight.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256, 1000])]
    clients: Vec<usize>,
    /// Only these loads.
    #[arg(long, value_delimiter = ',', default_values_t = KINDS.map(|kind| kind.name.to_owned()))]
    kinds: Vec<String>,
    /// Put the load on both builds with a client that takes less processor time than the library.
    #[arg(long)]
    bare: bool,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// What the clients do.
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

/// One turn: operations a second, and what each has cost.
struct Turn {
    per_second: f64,
    p99_ms: f64,
    leader_us: f64,
    follower_us: f64,
    written_bytes: f64,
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
    let at = cluster.endpoints.iter().position(|endpoint| *endpoint == leader).expect("it is one of them");
    let plan = Plan {
        clients,
        keys: KEYS,
        reads_percent: kind.reads_percent,
        serializable: kind.serializable,
        duration: Duration::from_secs(seconds),
        ..Plan::default()
    };
    let load = load::<N>(&leader, plan).await;
    let used = |node: &std::process::Child| (cpu_ticks(node) as f64 * 10_000.0, written_bytes(node));
    let before: Vec<_> = cluster.nodes.iter().map(used).collect();
    let part = load.run().await;
    let after = cluster.nodes.iter().map(used);
    let operations = (part.reads.succeeded() + part.writes.succeeded()) as f64;
    let costs: Vec<_> = after
        .zip(before)
        .map(|(after, before)| ((after.0 - before.0) / operations, (after.1 - before.1) / operations))
        .collect();
    let followers = costs.iter().map(|(us, _)| us).sum::<f64>() - costs[at].0;
    let p99_us = [&part.reads, &part.writes].iter().filter_map(|tally| Some(tally.latencies()?.p99)).max();
    Turn {
        per_second: per_second(&part),
        p99_ms: p99_us.unwrap_or_default() as f64 / 1000.0,
        leader_us: costs[at].0,
        follower_us: followers / (costs.len() - 1) as f64,
        written_bytes: costs[at].1,
    }
}

/// The lowest, the median and the highest.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [values[0], values[values.len() / 2], values[values.len() - 1]]
}

fn print_row(name: &str, clients: usize, turns: &[[Turn; 2]]) {
    let median = |side: usize, of: fn(&Turn) -> f64| spread(turns.iter().map(|turn| of(&turn[side])))[1];
    let both =
        |of: fn(&Turn) -> f64, digits| format!("{:.digits$} / {:.digits$}", median(0, of), median(1, of));
    let [lowest, ratio, highest] =
        spread(turns.iter().map(|[this, other]| this.per_second / other.per_second));
    println!(
        "| {name} | {clients} | {} | **{ratio:.2}** ({lowest:.2} to {highest:.2}) | {} | {} | {} | {} |",
        both(|turn| turn.per_second, 0),
        both(|turn| turn.p99_ms, 0),
        both(|turn| turn.leader_us, 1),
        both(|turn| turn.follower_us, 1),
        both(|turn| turn.written_bytes, 0),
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

/// `This` speaks with this build, and `Other` with the other program.
async fn compare<This: Node, Other: Node>(arguments: &Arguments) {
    let programs: [&Path; 2] = [&arguments.this, &arguments.other];
    let clusters = [start(programs[0], 24790, url_flags), start(programs[1], 24890, url_flags)];
    fill::<This>(&clusters[0]).await;
    fill::<Other>(&clusters[1]).await;
    println!("| load | clients | a second | ratio | p99, ms | leader, µs | follower, µs | bytes written |");
    println!("|---|---|---|---|---|---|---|---|");
    for kind in KINDS.into_iter().filter(|kind| arguments.kinds.iter().any(|name| name == kind.name)) {
        for &clients in &arguments.clients {
            let mut turns = Vec::new();
            for _ in 0..arguments.rounds {
                let this = turn::<This>(&clusters[0], kind, clients, arguments.seconds).await;
                let other = turn::<Other>(&clusters[1], kind, clients, arguments.seconds).await;
                turns.push([this, other]);
            }
            print_row(kind.name, clients, &turns);
        }
    }
    let memory = clusters.map(|cluster| {
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| format!("{:.0}", rss_anon_mib(node))).collect();
        nodes.join(", ")
    });
    println!("\nOwn memory of the nodes at the end, MiB: {} / {}", memory[0], memory[1]);
}
