//! Compares this build with another build or with etcd, alternating the same loads on two local three-node clusters.
//!
//!     scripts/bench against 7b4b845 [--rounds 3] [--seconds 5] [--clients 1,64,256,1000] [--bare]
//!     scripts/bench etcd /usr/bin/etcd [the same options, except --bare] [--kinds sets,txns,lists,watches]
//!     scripts/bench etcd /usr/bin/etcd --tails [--seconds 60] [--value-bytes 256,4096,100000,1048576]
//!     scripts/bench state 2GiB
//!
//! Lograft and etcd are both driven through etcd's protocol, by the same client, except for the load `pipelined`.
//! That comparison has four more loads, which [`kubernetes`] describes. [`tails`] compares tail latencies,
//! and [`state`] measures the memory and start time of this build alone.
//!
//! Each row is one load. Rates are medians over the rounds. The ratio is this build's rate divided by the other's:
//! median, then minimum and maximum. Machine speed varies during a run, but the ratios barely do. If a ratio's range
//! includes 1, there is no measurable difference. `--chart FILE.svg` also draws the ratios as bars.
//!
//! Costs are per operation: CPU microseconds of the leader and of a follower, and bytes that the leader wrote to disk.
//! They cover the whole time from a row's first round to its last, including between turns, because snapshots and
//! segment rolls are too rare for a median to capture.

#[path = "against/bare.rs"]
mod bare;
#[path = "against/chart.rs"]
mod chart;
#[path = "support/grpc.rs"]
mod grpc;
#[path = "against/kubernetes.rs"]
mod kubernetes;
#[path = "against/state.rs"]
mod state;
mod support;
#[path = "against/tails.rs"]
mod tails;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use lograft::bench::{Load, Plan};
use lograft::client::RawClient;
use lograft_harness::process;

use bare::BareClient;
use chart::Bar;
use support::etcd::Etcd;
use support::{Cluster, Node, PROGRAM, cpu_ticks, leader, per_second, ready, rss_anon_mib};

/// The load generator uses as much CPU as the leader, so it uses the same allocator as `lograft bench`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser, Debug)]
struct Arguments {
    /// The other lograft binary, or a binary named etcd.
    #[arg(required_unless_present = "state")]
    other: Option<PathBuf>,
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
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
    #[arg(long, value_delimiter = ',', value_parser = KINDS.map(|kind| kind.name))]
    kinds: Vec<String>,
    /// Number of keys. The loads `txns` and `lists` use a tenth as many.
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Instead of comparing, fill this build with a state of this size, such as 2GiB, and restart one node.
    #[arg(long, value_parser = |text: &str| lograft::config::parse_size(text).ok_or("expected a size"))]
    state: Option<u64>,
    /// Compare the tail latencies of writes instead, in one turn for each size and kind of value.
    #[arg(long)]
    tails: bool,
    /// The sizes of the values for --tails.
    #[arg(long, value_delimiter = ',', default_values_t = [256, 4096, 100_000, 1 << 20])]
    value_bytes: Vec<usize>,
    /// Use a minimal client for both builds, which needs less CPU than the client library.
    #[arg(long)]
    bare: bool,
    /// Draw the ratios into this SVG file.
    #[arg(long, conflicts_with_all = ["state", "tails"])]
    chart: Option<PathBuf>,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A kind of load.
#[derive(Clone, Copy)]
struct Kind {
    name: &'static str,
    /// The load's name in the chart and in docs/PERFORMANCE.md.
    label: &'static str,
    workload: Workload,
    /// Larger numbers of clients are reduced to this.
    max_clients: usize,
}

#[derive(Clone, Copy)]
enum Workload {
    Keys {
        reads_percent: u8,
        serializable: bool,
    },
    /// Sets from the Rust client, which pipelines them. etcd gets unary calls.
    Pipelined,
    Txns,
    Lists,
    LargeLists,
    Watches,
}

impl Kind {
    const fn keys(name: &'static str, label: &'static str, reads_percent: u8, serializable: bool) -> Self {
        Self {
            name,
            label,
            workload: Workload::Keys { reads_percent, serializable },
            max_clients: usize::MAX,
        }
    }

    const fn needs_etcd_protocol(&self) -> bool {
        !matches!(self.workload, Workload::Keys { .. } | Workload::Pipelined)
    }
}

const KINDS: [Kind; 9] = [
    Kind::keys("sets", "write", 0, false),
    Kind::keys("gets", "read", 100, false),
    Kind::keys("serializable", "serializable read", 100, true),
    Kind::keys("mix", "read and write", 50, false),
    Kind {
        name: "pipelined",
        label: "pipelined write",
        workload: Workload::Pipelined,
        max_clients: usize::MAX,
    },
    Kind { name: "txns", label: "transaction", workload: Workload::Txns, max_clients: usize::MAX },
    // A page has almost 3 MiB, so more clients would only measure the machine's memory.
    Kind { name: "lists", label: "list", workload: Workload::Lists, max_clients: 16 },
    Kind { name: "large-lists", label: "large list", workload: Workload::LargeLists, max_clients: 16 },
    // The client is the writer.
    Kind { name: "watches", label: "watch", workload: Workload::Watches, max_clients: 1 },
];

/// The connections of all clients together.
const CONNECTIONS: usize = 8;

/// The measurements of one cluster in one turn.
struct Turn {
    operations: u64,
    per_second: f64,
    p99_ms: f64,
    failed: u64,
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
        cluster.processes.nodes.iter().map(usage).collect()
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
fn written_bytes(node: &process::Node) -> f64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid().as_raw_nonzero())).unwrap_or_default();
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

/// Writes the keys that the loads need.
async fn fill<N: Node>(cluster: &Cluster, kinds: &[Kind], keys: u64) {
    ready::<N>(&cluster.endpoints).await;
    let leader = leader::<N>(&cluster.endpoints).await;
    if kinds.iter().any(|kind| !kind.needs_etcd_protocol()) {
        load::<N>(&leader, Plan { clients: 64, fill: keys, keys, ..Plan::default() }).await.fill().await;
    }
    if kinds.iter().any(|kind| matches!(kind.workload, Workload::Txns | Workload::Lists)) {
        kubernetes::fill(&leader, keys / 10, kubernetes::OBJECT_BYTES).await;
    }
    if kinds.iter().any(|kind| matches!(kind.workload, Workload::LargeLists)) {
        kubernetes::write_secrets(&leader, keys, 1).await;
    }
}

async fn turn<N: Node>(cluster: &Cluster, kind: Kind, clients: usize, arguments: &Arguments) -> Turn {
    ready::<N>(&cluster.endpoints).await;
    let leader = leader::<N>(&cluster.endpoints).await;
    let at = cluster
        .endpoints
        .iter()
        .position(|endpoint| *endpoint == leader)
        .expect("the leader is among the endpoints");
    let keys = arguments.keys;
    let duration = Duration::from_secs(arguments.seconds);
    let (reads_percent, serializable) = match kind.workload {
        Workload::Keys { reads_percent, serializable } => (reads_percent, serializable),
        Workload::Pipelined => (0, false),
        Workload::Txns => return kubernetes::txns(&leader, clients, duration).await.into_turn(at),
        Workload::Lists => return kubernetes::lists(&leader, clients, duration).await.into_turn(at),
        Workload::LargeLists => {
            return kubernetes::large_lists(&leader, keys, clients, duration).await.into_turn(at);
        }
        Workload::Watches => return kubernetes::watches(&leader, duration).await.into_turn(at),
    };
    let plan = Plan { clients, keys, reads_percent, serializable, duration, ..Plan::default() };
    let part = load::<N>(&leader, plan).await.run().await;
    let p99_us = [&part.reads, &part.writes].iter().filter_map(|tally| Some(tally.latencies()?.p99)).max();
    Turn {
        per_second: per_second(&part),
        p99_ms: p99_us.unwrap_or_default() as f64 / 1000.0,
        operations: part.reads.succeeded() + part.writes.succeeded(),
        failed: part.reads.failed() + part.writes.failed(),
        leader: at,
    }
}

/// The lowest, the median and the highest.
fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [values[0], values[values.len() / 2], values[values.len() - 1]]
}

/// This build's rate divided by the other's, over the rounds.
struct Ratio {
    lowest: f64,
    median: f64,
    highest: f64,
}

impl Ratio {
    fn from_turns(turns: &[Vec<Turn>; 2]) -> Self {
        let ratios = turns[0].iter().zip(&turns[1]).map(|(this, other)| this.per_second / other.per_second);
        let [lowest, median, highest] = spread(ratios);
        Self { lowest, median, highest }
    }
}

/// Prints one row of the table. In each pair, this build comes first.
fn print_row(name: &str, clients: usize, turns: &[Vec<Turn>; 2], costs: &[Costs; 2]) {
    let medians =
        |metric: fn(&Turn) -> f64| turns.each_ref().map(|turns| spread(turns.iter().map(metric))[1]);
    let cost = |metric: fn(&Costs) -> f64| costs.each_ref().map(metric);
    let both = |[this, other]: [f64; 2], digits| format!("{this:.digits$} / {other:.digits$}");
    let Ratio { lowest, median, highest } = Ratio::from_turns(turns);
    println!(
        "| {name} | {clients} | {} | **{median:.2}** ({lowest:.2} to {highest:.2}) | {} | {} | {} | {} |",
        both(medians(|turn| turn.per_second), 0),
        both(medians(|turn| turn.p99_ms), 0),
        both(cost(|costs| costs.leader_us), 1),
        both(cost(|costs| costs.follower_us), 1),
        both(cost(|costs| costs.written_bytes), 0),
    );
    let [this, other] = turns.each_ref().map(|turns| turns.iter().map(|turn| turn.failed).sum::<u64>());
    if this + other > 0 {
        eprintln!("warning: {name} with {clients} clients: {this} / {other} operations failed");
    }
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    if let Some(size_bytes) = arguments.state {
        return state::measure(&arguments.this, size_bytes).await;
    }
    let other = arguments.other.as_deref().expect("required for a comparison");
    if arguments.tails {
        return tails::compare(&arguments, other).await;
    }
    let is_etcd = other.ends_with("etcd");
    let mut kinds = KINDS.to_vec();
    if arguments.kinds.is_empty() {
        kinds.retain(|kind| is_etcd || matches!(kind.workload, Workload::Keys { .. }));
    } else {
        kinds.retain(|kind| arguments.kinds.iter().any(|name| name == kind.name));
    }
    let bars = if is_etcd {
        assert!(!arguments.bare, "--bare is for two builds of Lograft");
        compare::<Etcd>(&arguments, other, &kinds).await
    } else if arguments.bare {
        compare::<BareClient>(&arguments, other, &kinds).await
    } else {
        compare::<RawClient>(&arguments, other, &kinds).await
    };

    if let Some(path) = &arguments.chart {
        let other_name = if is_etcd { "etcd" } else { "the other build" };
        chart::draw(path, other_name, &bars).expect("the chart is written");
    }
}

/// Measures the CPU time of the leaders while there are no requests.
async fn print_idle_cpu<N: Node>(clusters: &[Cluster; 2], duration: Duration) {
    let mut leaders = Vec::new();
    for cluster in clusters {
        ready::<N>(&cluster.endpoints).await;
        let leader = leader::<N>(&cluster.endpoints).await;
        let at = cluster.endpoints.iter().position(|endpoint| *endpoint == leader).expect("the leader");
        leaders.push(&cluster.processes.nodes[at]);
    }
    let before = [0, 1].map(|side| cpu_ticks(leaders[side]));
    tokio::time::sleep(duration).await;
    let [this, other] =
        [0, 1].map(|side| (cpu_ticks(leaders[side]) - before[side]) as f64 / duration.as_secs_f64());
    println!("CPU of an idle leader, % of a core: {this:.1} / {other:.1}\n");
}

/// Starts a cluster of Lograft or etcd.
fn start_either(program: &Path) -> Cluster {
    // Nothing compacts etcd's history during a run, so it could reach the default quota of 2 GiB.
    let quota = program.ends_with("etcd").then(|| format!("--quota-backend-bytes={}", 8_u64 << 30));
    Cluster::start(3, program, quota.as_slice())
}

/// Prints the comparison, and returns a bar for each row. `N` is the client for the sets and gets of both clusters.
async fn compare<N: Node>(arguments: &Arguments, other: &Path, kinds: &[Kind]) -> Vec<Bar> {
    let clusters = [start_either(&arguments.this), start_either(other)];
    print_idle_cpu::<N>(&clusters, Duration::from_secs(2 * arguments.seconds)).await;
    for cluster in &clusters {
        fill::<N>(cluster, kinds, arguments.keys).await;
    }
    println!("| load | clients | a second | ratio | p99, ms | leader, µs | follower, µs | bytes written |");
    println!("|---|---|---|---|---|---|---|---|");
    let mut bars = Vec::new();
    for &kind in kinds {
        let mut counts: Vec<_> =
            arguments.clients.iter().map(|clients| kind.max_clients.min(*clients)).collect();
        counts.dedup();
        for clients in counts {
            let mut turns = [Vec::new(), Vec::new()];
            let before = clusters.each_ref().map(Usage::sample);
            for _ in 0..arguments.rounds {
                turns[0].push(if matches!(kind.workload, Workload::Pipelined) {
                    turn::<RawClient>(&clusters[0], kind, clients, arguments).await
                } else {
                    turn::<N>(&clusters[0], kind, clients, arguments).await
                });
                turns[1].push(turn::<N>(&clusters[1], kind, clients, arguments).await);
            }
            let costs = [0, 1].map(|side| Costs::measure(&clusters[side], &before[side], &turns[side]));
            print_row(kind.name, clients, &turns, &costs);
            bars.push(Bar { load: kind.label, clients, ratio: Ratio::from_turns(&turns) });
        }
    }
    let memory = clusters.map(|cluster| {
        let nodes: Vec<_> =
            cluster.processes.nodes.iter().map(|node| format!("{:.0}", rss_anon_mib(node))).collect();
        nodes.join(", ")
    });
    println!("\nAnonymous memory of the nodes at the end, MiB: {} / {}", memory[0], memory[1]);
    bars
}
