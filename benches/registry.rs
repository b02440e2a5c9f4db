//! Measures a service registry on three nodes: the CPU at rest, and the time until the last mirror has seen a change.
//!
//!     scripts/bench registry [--instances 5000] [--mirrors 500] [--seconds 20] [--changes 50]
//!
//! Each instance and each mirror has its own client, and the clients are spread over the nodes. They run in this process
//! and share the CPUs with the nodes. Each needs a file descriptor, so `ulimit -n` must exceed their number.

#[expect(dead_code, reason = "shared with other benchmarks")]
mod support;

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use lograft::client::{Client, Mirror, RawClient, Registration};
use tokio::time::{Instant, sleep, timeout};

use support::{Cluster, PROGRAM, cpu_ticks, leader, ready, rss_anon_mib};

const PREFIX: &str = "services/api/";
const TTL: Duration = Duration::from_secs(10);
/// How many instances start at a time.
const STARTING_INSTANCES: usize = 64;
/// How many mirrors load the keys at a time.
const LOADING_MIRRORS: usize = 4;
const PAUSE_BETWEEN_CHANGES: Duration = Duration::from_millis(200);
/// The longest wait for any step. After this time the benchmark fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Parser, Debug)]
struct Arguments {
    /// The lograft binary under test; by default, the one built with this benchmark.
    #[arg(long, env = "LOGRAFT", default_value = PROGRAM)]
    this: PathBuf,
    #[arg(long, default_value_t = 5000)]
    instances: usize,
    #[arg(long, default_value_t = 500)]
    mirrors: usize,
    /// How long the CPU is measured at rest.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// How many changes are timed.
    #[arg(long, default_value_t = 50)]
    changes: usize,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

fn client(cluster: &Cluster, number: usize) -> Client {
    Client::connect(&cluster.endpoints[number % cluster.endpoints.len()]).expect("an endpoint")
}

async fn register(client: Client, number: usize) -> Registration {
    let request = client.register(format!("{PREFIX}host-{number}"), "10.0.0.7:8080").ttl(TTL);
    let registration = request.await.expect("the cluster accepts the key");
    timeout(TIMEOUT, registration.registered()).await.expect("a listing in time").expect("a listing");
    registration
}

/// Prints what each node uses while the instances only renew their leases.
async fn rest(cluster: &Cluster, duration: Duration) {
    let leader = leader::<RawClient>(&cluster.endpoints).await;
    let nodes = &cluster.processes.nodes;
    let before: Vec<u64> = nodes.iter().map(cpu_ticks).collect();
    let begun = Instant::now();
    sleep(duration).await;

    for ((node, endpoint), before) in nodes.iter().zip(&cluster.endpoints).zip(before) {
        let role = if *endpoint == leader { "the leader" } else { "a follower" };
        // A tick is a hundredth of a second.
        let percent = (cpu_ticks(node) - before) as f64 / begun.elapsed().as_secs_f64();
        println!("at rest, {role}: {percent:.1} % of a core, {:.0} MiB", rss_anon_mib(node));
    }
}

/// Changes the address of an instance. Returns the time from the call until the last mirror has the new one.
async fn change(instance: &Registration, address: String, mirrors: &mut [Mirror]) -> Duration {
    let begun = Instant::now();
    let revision = instance.update(address).await.expect("a valid value").expect("the instance is listed");
    // `Mirror::wait_for` would reopen a watch that is slow.
    let seen = mirrors.iter_mut().map(|mirror| async move {
        while mirror.changed().await.expect("the client is open").revision() < revision {}
    });
    timeout(TIMEOUT, join_all(seen)).await.expect("every mirror sees the change");
    begun.elapsed()
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    assert!(arguments.instances > 0 && arguments.changes > 0, "--instances and --changes must be at least 1");
    let cluster = Cluster::start(3, &arguments.this, &[]);
    ready::<RawClient>(&cluster.endpoints).await;

    let starting =
        stream::iter(0..arguments.instances).map(|number| register(client(&cluster, number), number));
    let instances: Vec<Registration> = starting.buffer_unordered(STARTING_INSTANCES).collect().await;
    let loading = stream::iter(0..arguments.mirrors)
        .map(|number| client(&cluster, number).mirror(PREFIX).into_future());
    let loaded = loading.buffer_unordered(LOADING_MIRRORS).map(|mirror| mirror.expect("the keys are loaded"));
    let mut mirrors: Vec<Mirror> = loaded.collect().await;
    println!("{} instances with a TTL of {TTL:?}, and {} mirrors", instances.len(), mirrors.len());

    rest(&cluster, Duration::from_secs(arguments.seconds)).await;

    let mut delays = Vec::new();
    for (number, instance) in instances.iter().cycle().take(arguments.changes).enumerate() {
        delays.push(change(instance, format!("10.0.0.8:{number}"), &mut mirrors).await);
        sleep(PAUSE_BETWEEN_CHANGES).await;
    }
    delays.sort_unstable();
    let median = delays[delays.len() / 2];
    let max = delays[delays.len() - 1];
    println!(
        "until the last mirror has seen a change: median {median:.1?}, maximum {max:.1?} of {}",
        delays.len()
    );

    let stale = instances.iter().filter(|instance| instance.stale().is_some()).count();
    assert!(stale == 0, "{stale} instances are not listed: this machine cannot drive so many");
}
