//! What one heavy client costs a quiet one, on three members and through etcd's API.
//!
//!     scripts/bench flood [PROGRAM...] [--loads alone,batches] [--follower] [--seconds 8] [--round-trip-ms 40]
//!
//! It measures the binary named by LOGRAFT, or by default this build, and then each PROGRAM: another build of Lograft,
//! or a binary named etcd. Each row has a new cluster with 100,000 keys of 500 bytes, and no configured limits.
//!
//! The two clients have different addresses, and send to the same member. [`heavy`] defines the loads, and [`quiet`]
//! what is measured beside them. Times are the median and the maximum.

#[path = "support/grpc.rs"]
mod grpc;
#[path = "flood/heavy.rs"]
mod heavy;
#[path = "flood/quiet.rs"]
mod quiet;
#[expect(dead_code, reason = "nothing here measures what the nodes use")]
mod support;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use lograft_harness::process;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use heavy::Load;
use quiet::{Latencies, QuietClient};
use support::etcd::Etcd;
use support::{PROGRAM, leader, ready};

#[derive(Parser, Debug)]
struct Arguments {
    /// Other lograft binaries, or binaries named etcd.
    others: Vec<PathBuf>,
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
    this: PathBuf,
    /// The loads to run.
    #[arg(long, value_delimiter = ',', default_values_t = Load::value_variants().to_vec(), value_enum)]
    loads: Vec<Load>,
    /// Send both clients to a follower, instead of the leader.
    #[arg(long)]
    follower: bool,
    /// Duration of each load.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// The round trip to add between the members.
    #[arg(long, default_value_t = 0)]
    round_trip_ms: u64,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Returns a runtime with a thread of its own. The proxies and each client have one, so that none of them queues behind
/// the tasks of another.
fn new_runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
}

/// Starts all members with etcd's flags.
fn start(cluster: &mut process::Cluster, program: &Path) {
    for node in &mut cluster.nodes {
        // Nothing compacts the history during a run, so it could reach the default quota of 2 GiB.
        node.add_flags(&[("quota-backend-bytes", "8000000000"), ("log-level", "error")]);
        let mut command = Command::new(program);
        if !program.ends_with("etcd") {
            command.arg("etcd");
        }
        command.args(node.etcd_arguments());
        node.start_as(command);
    }
}

/// Fills the cluster, and returns the endpoint that the clients use.
async fn prepare(cluster: &process::Cluster, uses_follower: bool) -> String {
    let endpoints: Vec<_> = cluster.endpoints().iter().map(|endpoint| format!("http://{endpoint}")).collect();
    ready::<Etcd>(&endpoints).await;
    heavy::fill(&leader::<Etcd>(&endpoints).await).await;
    ready::<Etcd>(&endpoints).await;

    let leader = leader::<Etcd>(&endpoints).await;
    if !uses_follower {
        return leader;
    }
    endpoints.into_iter().find(|endpoint| *endpoint != leader).expect("a follower")
}

fn format_latencies(latencies: &Latencies) -> String {
    let [median_ms, max_ms] = [latencies.median(), latencies.max()].map(|time| time.as_secs_f64() * 1000.0);
    format!("{median_ms:.1} / {max_ms:.0}")
}

/// Runs a load on a new cluster, and prints its row.
fn measure(arguments: &Arguments, load: Load, program: &Path) {
    let [proxy_runtime, heavy_runtime, quiet_runtime] = [(); 3].map(|()| new_runtime());
    let mut cluster = process::Cluster::new(3).with_default_threads();
    if arguments.round_trip_ms > 0 {
        proxy_runtime.block_on(cluster.delay_peers(Duration::from_millis(arguments.round_trip_ms)));
    }
    start(&mut cluster, program);
    let endpoint = heavy_runtime.block_on(prepare(&cluster, arguments.follower));
    let client = quiet_runtime.block_on(QuietClient::connect(&endpoint));

    let end = Instant::now() + Duration::from_secs(arguments.seconds);
    let heavy = heavy_runtime.spawn(heavy::send(endpoint, load, end));
    let quiet = quiet_runtime.block_on(quiet_runtime.spawn(client.measure(end))).expect("no client panics");
    let heavy = heavy_runtime.block_on(heavy).expect("no client panics");

    let cells = [
        load.to_possible_value().expect("each load has a name").get_name().to_owned(),
        program.file_name().unwrap_or_default().display().to_string(),
        format_latencies(&quiet.writes),
        format_latencies(&quiet.reads),
        format_latencies(&quiet.renewals),
        (quiet.writes.failed + quiet.reads.failed + quiet.renewals.failed).to_string(),
        quiet.lease.to_owned(),
        format!("{:.1}", heavy.succeeded),
        format!("{:.1}", heavy.failed),
    ];
    println!("| {} |", cells.join(" | "));
}

fn main() {
    let arguments = Arguments::parse();
    println!(
        "| load | program | write, ms | read, ms | renewal, ms | failed | lease | heavy requests/s | heavy failures/s |"
    );
    println!("|---|---|--:|--:|--:|--:|---|--:|--:|");
    for &load in &arguments.loads {
        for program in [&arguments.this].into_iter().chain(&arguments.others) {
            measure(&arguments, load, program);
        }
    }
}
