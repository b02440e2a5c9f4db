//! Measures the cost of watches, for `docs/decisions/watches.md`.
//!
//!     scripts/bench watches [--only memory,delivery,diff,quiet] [--keys 1000000] [--seconds 20]
//!                           [--value-bytes 64]
//!
//! The nodes run the binary named by LOGRAFT, or by default this build.
//!
//! - `memory`: a node with 10,000 watches, before and after each of them received a change.
//! - `delivery`: a cluster of three nodes, 1,000 clients that watch one prefix, and 1,000 Sets per second below it.
//! - `diff`: catch-up traffic of a watch after 1 % of the keys changed, compared with listing all keys.
//! - `quiet`: Set throughput with 5,000 watches of ranges in which nothing changes.
//!
//! The clients run in this process and share the CPUs with the nodes. Compare figures only within one run.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Buf;
use clap::Parser;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lograft::client::{Options, RawClient};
use lograft::proto::v1;
use lograft_harness::process::Cluster;
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

#[derive(Parser, Debug)]
struct Arguments {
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of keys for `diff` (20-byte keys, 256-byte values).
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Duration of `delivery` and `quiet`, in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Value size for `delivery`.
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Sets in flight while keys are filled in.
const WRITERS: usize = 256;
/// The longest wait for any step. After this time the benchmark fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(180);

fn client(endpoint: &str) -> Arc<RawClient> {
    let options = Options { endpoints: vec![endpoint.to_owned()], ..Options::default() };
    Arc::new(RawClient::new(&options).expect("an endpoint"))
}

fn set(key: &str, value: String) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), value, ..Default::default() }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// Writes these keys, many at a time, and returns the last revision.
async fn write(client: &RawClient, mut keys: impl Iterator<Item = u64>, letter: &str) -> u64 {
    let value = letter.repeat(256);
    let mut in_flight = FuturesUnordered::new();
    let mut last = 0;
    loop {
        while in_flight.len() < WRITERS
            && let Some(key) = keys.next()
        {
            in_flight.push(client.set(set(&format!("bench/{key:014}"), value.clone())));
        }
        let Some(written) = in_flight.next().await else { return last };
        last = last.max(written.expect("the write succeeds").header.expect("a header").revision);
    }
}

async fn memory() {
    const CONNECTIONS: u64 = 20;
    const EACH: u64 = 500;
    let cluster = Cluster::new(1).with_default_threads().started().await;
    let received = Arc::new(AtomicU64::new(0));
    let before = cluster.nodes[0].anonymous_bytes();
    let mut watches = JoinSet::new();
    let writer = client(&cluster.nodes[0].endpoint());
    for connection in 0..CONNECTIONS {
        let client = client(&cluster.nodes[0].endpoint());
        for number in 0..EACH {
            let client = Arc::clone(&client);
            let received = Arc::clone(&received);
            let key = format!("bench/{:014}", connection * EACH + number);
            watches.spawn(async move {
                let mut watch = client.watch(v1::WatchRequest { key, ..Default::default() });
                loop {
                    watch.next().await.expect("the node serves the watch");
                    received.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    }
    let all = CONNECTIONS * EACH;
    until(|| received.load(Ordering::Relaxed) >= all).await;
    let idle = cluster.nodes[0].anonymous_bytes();
    write(&writer, 0..all, "x").await;
    until(|| received.load(Ordering::Relaxed) >= 2 * all).await;
    let after_event = cluster.nodes[0].anonymous_bytes();
    println!(
        "memory: {:.0} MiB without a watch; {all} watches on {CONNECTIONS} connections take {:.0} MiB, {:.1} KiB each; \
         {:.0} MiB after each received a change",
        mib(before),
        mib(idle - before),
        (idle - before) as f64 / all as f64 / 1024.0,
        mib(after_event - before)
    );
}

async fn until(condition: impl Fn() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting for a condition");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Decodes only the trailing `position` of each response, which is a plain revision unless the response is a diff.
/// Decoding the events would cost the clients more CPU than the nodes, which share the same two cores.
#[derive(Default)]
struct Ends(ProstCodec<v1::WatchRequest, v1::WatchResponse>);

impl Codec for Ends {
    type Encode = v1::WatchRequest;
    type Decode = u64;
    type Encoder = <ProstCodec<v1::WatchRequest, v1::WatchResponse> as Codec>::Encoder;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        self.0.encoder()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl Decoder for Ends {
    type Item = u64;
    type Error = Status;

    fn decode(&mut self, response: &mut DecodeBuf<'_>) -> Result<Option<u64>, Status> {
        let response = response.copy_to_bytes(response.remaining());
        let digits = response.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let digits = str::from_utf8(&response[response.len() - digits..]).expect("digits are text");
        Ok(Some(digits.parse().expect("a response ends with its position")))
    }
}

async fn listen(channel: Channel, prefix: &str) -> Streaming<u64> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.expect("a connection");
    let path = PathAndQuery::from_static("/lograft.v1.Kv/Watch");
    let request = v1::WatchRequest { prefix: prefix.to_owned(), ..Default::default() };
    let watch = grpc.server_streaming(tonic::Request::new(request), path, Ends::default()).await;
    watch.expect("a watch").into_inner()
}

async fn delivery(seconds: u64, value_bytes: usize) {
    const CONNECTIONS: usize = 10;
    const EACH: usize = 100;
    const RATE: u64 = 1000;
    /// Delays are recorded for one in this many watches.
    const NOTED: usize = 20;
    let cluster = Cluster::new(3).with_default_threads().started().await;
    let received = Arc::new(AtomicU64::new(0));
    let noted: Arc<Mutex<Vec<(u64, Instant)>>> = Arc::default();
    let mut watches = JoinSet::new();
    for connection in 0..CONNECTIONS {
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[connection % 3].endpoint()));
        let endpoint = endpoint.expect("a URL").initial_stream_window_size(1 << 20);
        let channel = endpoint.initial_connection_window_size(8 << 20).connect().await.expect("a connection");
        for number in 0..EACH {
            let channel = channel.clone();
            let received = Arc::clone(&received);
            let noted = Arc::clone(&noted);
            watches.spawn(async move {
                let mut watch = listen(channel, "bench/").await;
                let mut complete = None;
                while let Some(revision) = watch.message().await.expect("the node serves the watch") {
                    let now = Instant::now();
                    // Each revision is a Set of one key below the prefix.
                    let revisions = complete.replace(revision).unwrap_or(revision) + 1..=revision;
                    received.fetch_add(revisions.clone().count() as u64, Ordering::Relaxed);
                    if number % NOTED == 0 {
                        noted
                            .lock()
                            .expect("nobody panics")
                            .extend(revisions.map(|revision| (revision, now)));
                    }
                }
            });
        }
    }
    sleep(Duration::from_secs(1)).await;
    let writer = client(&cluster.nodes[0].endpoint());
    let mut ticks = interval(Duration::from_secs(1) / u32::try_from(RATE).expect("the rate fits in u32"));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let mut sets = JoinSet::new();
    for number in 0..RATE * seconds {
        ticks.tick().await;
        let writer = Arc::clone(&writer);
        sets.spawn(async move {
            let asked = Instant::now();
            let answer =
                writer.set(set(&format!("bench/{:014}", number % 1000), "x".repeat(value_bytes))).await;
            let revision = answer.expect("the write succeeds").header.expect("a header").revision;
            (revision, (asked, Instant::now()))
        });
    }
    let sets: BTreeMap<u64, (Instant, Instant)> = sets.join_all().await.into_iter().collect();
    until(|| received.load(Ordering::Relaxed) >= RATE * seconds * (CONNECTIONS * EACH) as u64).await;
    watches.shutdown().await;
    let mut noted = std::mem::take(&mut *noted.lock().expect("nobody panics"));
    // Ignore older changes, which a node that lagged when the watches started may have delivered.
    noted.retain(|(revision, _)| sets.first_key_value().is_some_and(|(first, _)| revision >= first));
    let p99_ms = |mut delays: Vec<Duration>| {
        delays.sort_unstable();
        delays[delays.len() * 99 / 100].as_secs_f64() * 1000.0
    };
    println!(
        "delivery: {} watches of one prefix, {RATE} Sets per second of {value_bytes} bytes: p99 {:.1} ms from the response to the writer to the \
         delivery, {:.1} ms from the call; the Sets themselves {:.1} ms ({} deliveries noted)",
        CONNECTIONS * EACH,
        p99_ms(
            noted
                .iter()
                .map(|(revision, received_at)| received_at.saturating_duration_since(sets[revision].1))
                .collect()
        ),
        p99_ms(noted.iter().map(|(revision, received_at)| *received_at - sets[revision].0).collect()),
        p99_ms(sets.values().map(|(asked, answered)| *answered - *asked).collect()),
        noted.len()
    );
}

async fn diff(keys: u64) {
    let cluster = Cluster::new(1).with_default_threads().started().await;
    let client = client(&cluster.nodes[0].endpoint());
    let known = write(&client, 0..keys, "a").await;
    // Write more changes than a node's recent history retains.
    let mut last = 0;
    for letter in ["b", "c", "d", "e", "f", "g", "h", "i", "j", "k"] {
        last = write(&client, (0..keys).step_by(100), letter).await;
    }
    let request =
        v1::WatchRequest { from_revision: known + 1, prefix: "bench/".to_owned(), ..Default::default() };
    let begun = Instant::now();
    let mut watch = client.watch(request);
    let mut event_bytes = 0;
    let mut event_count = 0;
    let mut complete = 0;
    let mut is_diff = false;
    while complete < last {
        let response = watch.next().await.expect("the node serves the watch");
        event_bytes += response.encoded_len();
        event_count += response.events.len();
        is_diff |= response.coalesced;
        complete = response.complete_revision;
    }
    let took = begun.elapsed();
    assert!(is_diff, "expected a diff, since the individual changes were compacted");
    let begun = Instant::now();
    let mut listed_bytes = 0;
    let mut start_after = String::new();
    loop {
        let list = v1::ListRequest { prefix: "bench/".to_owned(), start_after, ..Default::default() };
        let page = client.list(list).await.expect("a page");
        listed_bytes += page.encoded_len();
        if !page.more {
            break;
        }
        start_after = page.kvs.last().expect("a key").key.clone();
    }
    println!(
        "diff: 1 % of {keys} keys changed, ten times: {event_count} changes delivered in {:.1} MiB and {:.0} ms; a list has \
         {:.1} MiB and takes {:.0} ms: {:.1} times the bytes",
        mib(event_bytes as u64),
        took.as_secs_f64() * 1000.0,
        mib(listed_bytes as u64),
        begun.elapsed().as_secs_f64() * 1000.0,
        listed_bytes as f64 / event_bytes as f64
    );
}

async fn quiet(seconds: u64) {
    const WATCHES: usize = 5000;
    let prefix = |number| v1::WatchRequest { prefix: format!("quiet/{number}/"), ..Default::default() };
    let range = |number| v1::WatchRequest {
        start: format!("quiet/{number}"),
        end: format!("quiet/{number}x"),
        ..Default::default()
    };
    let kinds: [(_, usize, &dyn Fn(usize) -> v1::WatchRequest); 3] =
        [("no watch", 0, &prefix), ("prefixes", WATCHES, &prefix), ("ranges", WATCHES, &range)];
    for (kind, count, request) in kinds {
        let cluster = Cluster::new(1).with_default_threads().started().await;
        let mut watches = Vec::new();
        for number in 0..count {
            // Spread the watches over connections, because each allows a limited number of streams.
            if number % 200 == 0 {
                watches.push((client(&cluster.nodes[0].endpoint()), Vec::new()));
            }
            let (client, client_watches) = watches.last_mut().expect("a connection exists");
            let mut watch = client.watch(request(number));
            watch.next().await.expect("the node serves the watch");
            client_watches.push(watch);
        }
        let writer = client(&cluster.nodes[0].endpoint());
        let begun = Instant::now();
        let mut sets = 0_u64;
        let keys = std::iter::repeat_with(|| {
            sets += 1;
            sets % 1000
        });
        write(&writer, keys.take_while(|_| begun.elapsed().as_secs() < seconds), "x").await;
        let rate = sets as f64 / begun.elapsed().as_secs_f64();
        println!("quiet: {rate:.0} Sets per second with {count} watches ({kind})");
    }
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    let wanted = |part: &str| arguments.only.is_empty() || arguments.only.iter().any(|only| only == part);
    if wanted("memory") {
        memory().await;
    }
    if wanted("delivery") {
        delivery(arguments.seconds, arguments.value_bytes).await;
    }
    if wanted("diff") {
        diff(arguments.keys).await;
    }
    if wanted("quiet") {
        quiet(arguments.seconds).await;
    }
}
