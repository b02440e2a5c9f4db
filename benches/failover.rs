//! How long writes stop when the leader of three local nodes is killed, or stops answering.
//!
//!     scripts/bench failover [--rounds 20] [--program PATH] [--flag=--election-timeout=500ms]...
//!
//! Clients write sequentially through both followers. The times run from the signal until the first client, and until
//! the last client, completes a write that started after the signal. Each round uses a new cluster.

#[expect(dead_code, reason = "nothing here measures what the nodes use")]
mod support;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Parser;
use lograft::bench::Target;
use lograft::client::{Options, RawClient};
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use support::{Cluster, PROGRAM, leader, ready};

#[derive(Parser, Debug)]
struct Arguments {
    /// Number of rounds for each signal (kill and stop).
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// The lograft binary to run.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
    program: PathBuf,
    /// An extra flag for the nodes, such as `--flag=--election-timeout=250ms`.
    #[arg(long)]
    flag: Vec<String>,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

const CLIENTS_PER_FOLLOWER: usize = 8;

/// How long the clients write before the signal.
const WARM_UP: Duration = Duration::from_millis(200);

/// Writes until a write that started after the signal succeeds. Returns the time since the signal.
async fn write_past(client: RawClient, signalled: Arc<OnceLock<Instant>>) -> Duration {
    loop {
        let since = signalled.get().copied();
        let written = Target::set(&client, "k".to_owned(), "v".to_owned()).await;
        if let (Some(since), Ok(_)) = (since, written) {
            return since.elapsed();
        }
    }
}

/// The time until the first client is served again, and until the last one is.
async fn round(arguments: &Arguments, signal: Signal) -> [Duration; 2] {
    let cluster = Cluster::start(3, &arguments.program, &arguments.flag);
    ready::<RawClient>(&cluster.endpoints).await;
    let leader = leader::<RawClient>(&cluster.endpoints).await;
    let signalled = Arc::new(OnceLock::new());
    let mut clients = JoinSet::new();
    for follower in cluster.endpoints.iter().filter(|endpoint| **endpoint != leader) {
        let options = Options { endpoints: vec![follower.clone()], ..Options::default() };
        let client = RawClient::new(&options).expect("an endpoint");
        for _ in 0..CLIENTS_PER_FOLLOWER {
            clients.spawn(write_past(client.clone(), Arc::clone(&signalled)));
        }
    }
    sleep(WARM_UP).await;
    let at = cluster
        .endpoints
        .iter()
        .position(|endpoint| *endpoint == leader)
        .expect("the leader is among the endpoints");
    cluster.processes.nodes[at].signal(signal);
    signalled.get_or_init(Instant::now);
    let mut times = clients.join_all().await;
    times.sort();
    [times[0], times[times.len() - 1]]
}

/// The lowest, the median and the highest, in milliseconds.
fn spread(times: impl Iterator<Item = Duration>) -> String {
    let mut ms: Vec<_> = times.map(|time| time.as_millis()).collect();
    ms.sort_unstable();
    format!("**{}** ({} to {})", ms[ms.len() / 2], ms[0], ms[ms.len() - 1])
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    println!("| the leader is | first client, ms | all clients, ms |\n|---|---|---|");
    for (name, signal) in [("killed", Signal::KILL), ("stopped", Signal::STOP)] {
        let mut rounds = Vec::new();
        for _ in 0..arguments.rounds.max(1) {
            rounds.push(round(&arguments, signal).await);
        }
        let [first, all] = [0, 1].map(|which| spread(rounds.iter().map(|times| times[which])));
        println!("| {name} | {first} | {all} |");
    }
}
