//! A quiet client's latency alone, beside a flood, and beside that flood with a rate limit.
//!
//!     scripts/bench flood [--nodes 3] [--callers 256] [--seconds 5]
//!
//! The flood's callers write in a closed loop, and retry at once. They connect from 127.0.0.2, which is then limited to a
//! tenth of the rate that it has reached. The nodes run the binary named by LOGRAFT, or by default this build.

#[expect(dead_code, reason = "nothing here measures what the nodes use")]
mod support;

use std::env;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Parser;
use lograft::bench::Target;
use lograft::client::RawClient;
use lograft::proto::v1;
use lograft::proto::v1::change_auth_request::Change;
use lograft::proto::v1::kv_client::KvClient;
use lograft_harness::set_request;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use support::{Cluster, Node, PROGRAM, leader, ready};

#[derive(Parser, Debug)]
struct Arguments {
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Number of the flood's concurrent callers.
    #[arg(long, default_value_t = 256)]
    callers: usize,
    /// Duration of each measurement.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

const FLOOD_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
const FLOOD_CONNECTIONS: usize = 4;

/// Long enough for a new limit's burst to be used up.
const WARM_UP: Duration = Duration::from_secs(1);

/// The quiet client's pause before each request.
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Default)]
struct Counts {
    written: AtomicU64,
    refused: AtomicU64,
}

/// Floods until the process ends. It has its own runtime, so that the quiet client does not queue behind its tasks.
#[tokio::main(flavor = "current_thread")]
async fn flood(endpoint: String, callers: usize, counts: Arc<Counts>) {
    let endpoint = Channel::from_shared(endpoint).expect("a URL").local_address(Some(FLOOD_ADDRESS));
    let channels: Vec<_> = (0..FLOOD_CONNECTIONS).map(|_| endpoint.connect_lazy()).collect();
    for (caller, channel) in channels.into_iter().cycle().take(callers).enumerate() {
        tokio::spawn(write_forever(channel, format!("flood/{caller}"), Arc::clone(&counts)));
    }
    std::future::pending::<()>().await;
}

async fn write_forever(channel: Channel, key: String, counts: Arc<Counts>) {
    let mut client = KvClient::new(channel);
    let request = set_request(&key, &"v".repeat(256));
    loop {
        let is_written = KvClient::set(&mut client, request.clone()).await.is_ok();
        let count = if is_written { &counts.written } else { &counts.refused };
        count.fetch_add(1, Ordering::Relaxed);
    }
}

async fn time<T, E: std::fmt::Debug>(request: impl Future<Output = Result<T, E>>) -> Duration {
    sleep(PAUSE).await;
    let begun = Instant::now();
    request.await.expect("the quiet client is served");
    begun.elapsed()
}

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times[times.len() / 2].as_secs_f64() * 1000.0
}

/// Prints a row, and returns the flood's writes per second.
async fn measure(name: &str, quiet: &RawClient, counts: &Counts, seconds: u64) -> u64 {
    sleep(WARM_UP).await;
    counts.written.store(0, Ordering::Relaxed);
    counts.refused.store(0, Ordering::Relaxed);
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut writes = Vec::new();
    let mut reads = Vec::new();
    while Instant::now() < end {
        writes.push(time(Target::set(quiet, "quiet".to_owned(), "v".to_owned())).await);
        reads.push(time(Target::get(quiet, "quiet".to_owned(), false)).await);
    }

    let written = counts.written.load(Ordering::Relaxed) / seconds;
    let refused = counts.refused.load(Ordering::Relaxed) / seconds;
    println!("| {name} | {:.2} | {:.2} | {written} | {refused} |", median_ms(writes), median_ms(reads));
    written
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments = Arguments::parse();
    let seconds = arguments.seconds.max(1);
    let program = env::var("LOGRAFT").unwrap_or_else(|_| PROGRAM.to_owned());
    let cluster = Cluster::start(arguments.nodes, Path::new(&program), &[]);
    ready::<RawClient>(&cluster.endpoints).await;
    let endpoint = leader::<RawClient>(&cluster.endpoints).await;
    let quiet = <RawClient as Node>::dial(&endpoint).await.expect("an endpoint");
    let counts = Arc::new(Counts::default());

    println!("| quiet client | median write, ms | median read, ms | flood's writes/s | refusals/s |");
    println!("|---|---|---|---|---|");
    measure("alone", &quiet, &counts, seconds).await;

    let flood_counts = Arc::clone(&counts);
    std::thread::spawn(move || flood(endpoint, arguments.callers, flood_counts));
    let capacity = measure("beside a flood", &quiet, &counts, seconds).await;

    let requests_per_s = (capacity / 10).max(1);
    let limit = v1::RateLimit { address: FLOOD_ADDRESS.to_string(), requests_per_s, ..Default::default() };
    quiet.change_auth(Change::SetRateLimit(limit)).await.expect("the limit is set");
    measure("beside the limited flood", &quiet, &counts, seconds).await;
}
