//! Measures the cost and benefit of snapshots on three local nodes, for `docs/decisions/snapshots.md`.
//!
//!     scripts/bench snapshots [--keys 1000000] [--rounds 10] [--only latency,disk,start,memory,away,backup]
//!
//! - `latency`: the p99 of Sets from 64 clients, alternating between windows with and without a snapshot being written.
//! - `disk`: the bytes of each data directory, sampled each second while ten times the state is written.
//! - `start`: from the start of a process to its first linearizable read: alone, and three at once.
//! - `memory`: the memory of the map, and how much more is used while a snapshot is written under load.
//! - `away`: a follower is killed, misses as many Sets as there are keys, and restarts under load.
//! - `backup`: a backup of a loaded cluster; everything is deleted and restored, and every key is compared.
//!
//! It uses the binary named by LOGRAFT, or by default this build, also for `lograft bench`. Machines are noisy:
//! compare figures of one run.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use clap::Parser;
use lograft_harness::process::{self, Node, run};
use serde_json::Value;
use tokio::time::Instant;

#[derive(Parser, Debug)]
struct Arguments {
    /// Number of keys (20-byte keys, 256-byte values).
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Number of rounds for the alternating measurements and for `away`.
    #[arg(long, default_value_t = 10)]
    rounds: u32,
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Cargo adds this to the arguments of a benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

const NODES: usize = 3;
/// The bytes of a key and its value.
const PAIR_BYTES: u64 = 20 + 256;
/// The longest wait for any step. After this time the benchmark fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(180);

/// A cluster that is observed and loaded through the command line.
struct Cluster(process::Cluster);

impl Cluster {
    fn client(&self, node: usize) -> String {
        self.0.nodes[node].endpoint()
    }

    fn dir(&self, node: usize) -> &Path {
        &self.0.nodes[node].data_dir
    }

    fn start_all(&mut self) {
        self.0.nodes.iter_mut().for_each(Node::start);
    }

    fn kill_all(&mut self) {
        self.0.nodes.iter_mut().for_each(Node::kill);
    }

    fn status(&self, node: usize) -> Option<Value> {
        let answer = lograft(&["status", "--endpoints", &self.client(node), "-w", "json"]);
        let all: Value = serde_json::from_str(answer.ok()?.lines().next()?).ok()?;
        all.pointer("/0/status").cloned()
    }

    fn number(&self, node: usize, field: &str) -> u64 {
        self.status(node).and_then(|status| status[field].as_u64()).unwrap_or(0)
    }

    fn leader(&self) -> usize {
        until("there is a leader", || {
            (0..self.0.nodes.len())
                .find(|&node| self.status(node).is_some_and(|status| status["role"] == "leader"))
        })
    }

    /// The size of a data directory in bytes, and how much of that is an unfinished snapshot.
    fn disk(&self, node: usize) -> (u64, u64) {
        let mut all = 0;
        let mut unfinished = 0;
        for file in fs::read_dir(self.dir(node)).into_iter().flatten().flatten() {
            let bytes = file.metadata().map_or(0, |metadata| metadata.len());
            all += bytes;
            unfinished += if file.file_name().to_string_lossy().ends_with(".db.tmp") { bytes } else { 0 };
        }
        (all, unfinished)
    }

    fn is_writing(&self) -> bool {
        (0..self.0.nodes.len()).any(|node| self.disk(node).1 > 0)
    }

    /// Waits until the data directories are unchanged for two seconds. By then, nodes have deleted the files that a new
    /// snapshot supersedes.
    fn rest(&self) {
        let files = || (0..self.0.nodes.len()).map(|node| self.disk(node)).collect::<Vec<_>>();
        until("the data directories stop changing", || {
            let before = files();
            thread::sleep(Duration::from_secs(2));
            (files() == before && !self.is_writing()).then_some(())
        });
    }

    /// Waits until no snapshot is being written and all nodes have applied the same index.
    fn settle(&self) {
        until("all nodes have applied the same index", || {
            let applied: Vec<u64> =
                (0..self.0.nodes.len()).map(|node| self.number(node, "applied_index")).collect();
            let same = applied.iter().all(|index| *index == applied[0] && *index > 0);
            (same && !self.is_writing()).then_some(())
        });
    }

    fn endpoints(&self) -> String {
        self.0.endpoints().join(",")
    }

    /// Runs `lograft bench` and returns its measurements.
    fn load(&self, endpoints: &str, arguments: &[&str]) -> Value {
        let mut all = vec!["bench", "--endpoints", endpoints, "-w", "json", "--key-bytes", "20"];
        all.extend(["--value-bytes", "256", "--connections", "8", "--keep"]);
        if !arguments.contains(&"--clients") {
            all.extend(["--clients", "64"]);
        }
        all.extend(arguments);
        serde_json::from_str(&lograft(&all).expect("the load runs")).expect("the output is JSON")
    }

    fn fill(&self, keys: u64) {
        let leader = self.client(self.leader());
        self.load(&leader, &["--fill", &keys.to_string(), "--clients", "256"]);
    }
}

fn lograft(arguments: &[&str]) -> Result<String, String> {
    let (code, output, errors) = run(arguments);
    if code == 0 { Ok(output) } else { Err(errors) }
}

/// Waits until `condition` returns something.
fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn p99_ms(load: &Value) -> f64 {
    load["run"]["writes"]["latency_us"]["p99"].as_f64().unwrap_or(f64::NAN) / 1000.0
}

fn per_second(load: &Value) -> f64 {
    load["run"]["writes"]["per_second"].as_f64().unwrap_or(f64::NAN)
}

/// Measures Set latency in alternating windows with and without a snapshot being written.
fn latency(cluster: &Cluster, arguments: &Arguments) {
    let keys = arguments.keys.to_string();
    let leader = cluster.client(cluster.leader());
    let mut without = (Vec::new(), Vec::new());
    let mut with = (Vec::new(), Vec::new());
    let mut seed = 0_u64;
    for _ in 0..arguments.rounds {
        for writing in [false, true] {
            cluster.rest();
            seed += 1;
            let writers: Vec<_> = (0..NODES)
                .filter(|_| writing)
                .map(|node| {
                    let endpoint = cluster.client(node);
                    thread::spawn(move || lograft(&["snapshot", "--endpoints", &endpoint]))
                })
                .collect();
            let seed = seed.to_string();
            let load = cluster.load(&leader, &["--keys", &keys, "--seed", &seed, "--duration", "3s"]);
            let was_written = cluster.is_writing();
            for writer in writers {
                writer.join().expect("the thread does not panic").expect("the snapshot is written");
            }
            // A node may also have taken an automatic snapshot. That window counts as one with a snapshot.
            let figures = if writing || was_written { &mut with } else { &mut without };
            figures.0.push(p99_ms(&load));
            figures.1.push(per_second(&load));
        }
    }
    let p99_without = median(&mut without.0);
    let p99_with = median(&mut with.0);
    println!(
        "latency: p99 {p99_without:.2} ms without, {p99_with:.2} ms while all nodes write a snapshot: ratio {:.2}; \
         Sets/s {:.0} and {:.0} ({} and {} windows)",
        p99_with / p99_without,
        median(&mut without.1),
        median(&mut with.1),
        without.0.len(),
        with.0.len()
    );
}

/// Writes ten times the state, and samples the directories every second.
fn disk(cluster: &Cluster, arguments: &Arguments) {
    let endpoints = cluster.endpoints();
    let keys = arguments.keys.to_string();
    let mut left = 10 * arguments.keys;
    let mut peak = 0;
    let mut samples = 0;
    let mut seed = 1000;
    while left > 0 {
        let batch_size = left.min(arguments.keys);
        left -= batch_size;
        seed += 1;
        let seed = u64::to_string(&seed);
        let count = batch_size.to_string();
        let load = thread::scope(|scope| {
            let load = scope.spawn(|| {
                cluster.load(
                    &endpoints,
                    &["--fill", &count, "--keys", &keys, "--seed", &seed, "--clients", "256"],
                )
            });
            while !load.is_finished() {
                for node in 0..NODES {
                    samples += 1;
                    peak = peak.max(cluster.disk(node).0);
                }
                thread::sleep(Duration::from_secs(1));
            }
            load.join().expect("the thread does not panic")
        });
        assert!(load["fill"]["writes"]["ok"].as_u64() > Some(0), "the load writes: {load}");
    }
    cluster.settle();
    cluster.rest();
    let rest = (0..NODES).map(|node| cluster.disk(node).0).max().unwrap_or(0);
    let file = cluster.number(0, "snapshot_size_bytes");
    println!(
        "disk: a snapshot has {:.0} MiB; {:.0} MiB in a directory at rest, at most {:.0} MiB under load ({samples} samples)",
        mib(file),
        mib(rest),
        mib(peak),
    );
}

/// How long from the start of the processes to the first linearizable read.
fn time_to_serve(cluster: &mut Cluster) -> f64 {
    let begun = Instant::now();
    cluster.start_all();
    let endpoints = cluster.endpoints();
    until("a read is served", || lograft(&["get", "no-such-key", "--endpoints", &endpoints]).ok());
    begun.elapsed().as_secs_f64()
}

fn start(cluster: &mut Cluster, arguments: &Arguments) {
    let tail = arguments.keys / 10;
    let rounds = arguments.rounds.min(5);
    let mut alone = Cluster(process::Cluster::new(1).with_default_threads());
    alone.start_all();
    alone.fill(arguments.keys);
    lograft(&["snapshot", "--endpoints", &alone.client(0)]).expect("the snapshot is written");
    alone.load(&alone.client(0), &["--fill", &tail.to_string(), "--seed", "7"]);
    let mut one: Vec<f64> = (0..rounds)
        .map(|_| {
            alone.kill_all();
            time_to_serve(&mut alone)
        })
        .collect();
    drop(alone);
    for node in 0..NODES {
        lograft(&["snapshot", "--endpoints", &cluster.client(node)]).expect("the snapshot is written");
    }
    cluster.load(&cluster.endpoints(), &["--fill", &tail.to_string(), "--seed", "8"]);
    let mut three: Vec<f64> = (0..rounds)
        .map(|_| {
            cluster.kill_all();
            time_to_serve(cluster)
        })
        .collect();
    println!(
        "start: {} keys and {tail} entries after the snapshot: alone {:.2} s, three at once {:.2} s (medians of {rounds})",
        arguments.keys,
        median(&mut one),
        median(&mut three)
    );
}

fn memory(cluster: &Cluster, arguments: &Arguments) {
    let leader = cluster.leader();
    cluster.settle();
    let before = cluster.0.nodes[leader].anonymous_bytes();
    let overwrites = (arguments.keys * 3 / 10).to_string();
    let keys = arguments.keys.to_string();
    let endpoint = cluster.client(leader);
    let writer = {
        let endpoint = endpoint.clone();
        thread::spawn(move || lograft(&["snapshot", "--endpoints", &endpoint]))
    };
    let mut peak = before;
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            cluster.load(
                &endpoint,
                &["--fill", &overwrites, "--keys", &keys, "--seed", "99", "--clients", "256"],
            )
        });
        while !load.is_finished() {
            peak = peak.max(cluster.0.nodes[leader].anonymous_bytes());
            thread::sleep(Duration::from_millis(50));
        }
    });
    writer.join().expect("the thread does not panic").expect("the snapshot is written");
    let pairs = arguments.keys * PAIR_BYTES;
    println!(
        "memory: {:.0} MiB for {:.0} MiB of keys and values: {:.2} times; {overwrites} overwrites while a snapshot is written: \
         {:.0} MiB, {:.2} times as much",
        mib(before),
        mib(pairs),
        before as f64 / pairs as f64,
        mib(peak),
        peak as f64 / before as f64
    );
}

fn away(cluster: &mut Cluster, arguments: &Arguments) {
    let keys = arguments.keys.to_string();
    let mut took = Vec::new();
    let mut slowest_status = 0.0_f64;
    let mut terms_rose = 0_u64;
    let mut by_file = 0;
    for round in 0..arguments.rounds {
        cluster.settle();
        let leader = cluster.leader();
        let follower = (leader + 1) % NODES;
        let term = cluster.number(leader, "term");
        let had = cluster.number(follower, "applied_index");
        cluster.0.nodes[follower].kill();
        let endpoint = cluster.client(leader);
        let seed = (2000 + round).to_string();
        cluster.load(&endpoint, &["--fill", &keys, "--seed", &seed, "--clients", "256"]);
        // The leader's log no longer holds the entry that the follower needs next.
        by_file += u32::from(cluster.number(leader, "first_index") > had + 1);
        let begun = Instant::now();
        cluster.0.nodes[follower].start();
        // The follower restarts under full load.
        let load = thread::scope(|scope| {
            let load = scope.spawn(|| {
                let arguments = ["--keys", &keys, "--seed", "3", "--duration", "20s"];
                cluster.load(&endpoint, &arguments)
            });
            until("the follower answers", || cluster.status(follower));
            until("the follower has caught up", || {
                let asked = Instant::now();
                let applied = cluster.number(follower, "applied_index");
                slowest_status = slowest_status.max(asked.elapsed().as_secs_f64() * 1000.0);
                let leads = cluster.number(leader, "applied_index");
                (applied + 50_000 > leads).then_some(())
            });
            took.push(begun.elapsed().as_secs_f64());
            load.join().expect("the thread does not panic")
        });
        assert!(per_second(&load) > 0.0);
        cluster.settle();
        terms_rose += cluster.number(leader, "term") - term;
        let hashes: BTreeMap<String, usize> = (0..NODES)
            .map(|node| (cluster.status(node).expect("it answers")["state_hash"].to_string(), node))
            .collect();
        assert_eq!(hashes.len(), 1, "all nodes have the same state");
    }
    println!(
        "away: {} of {} times back after {keys} Sets ({by_file} via snapshot), {:.1} s at the median, {:.1} s at most, under \
         load; Status took {slowest_status:.0} ms at most including CLI startup; terms rose by {terms_rose}",
        took.len(),
        arguments.rounds,
        median(&mut took.clone()),
        took.iter().copied().fold(0.0, f64::max)
    );
}

fn backup(cluster: &mut Cluster, arguments: &Arguments, data: &Path) {
    let file = data.join("backup.db");
    let path = file.to_str().expect("the path is UTF-8");
    let keys = arguments.keys.to_string();
    let leader = cluster.client(cluster.leader());
    // The backup is taken under load. The restored state is compared with the backup's own hash.
    let begun = Instant::now();
    thread::scope(|scope| {
        let load =
            scope.spawn(|| cluster.load(&leader, &["--keys", &keys, "--seed", "5", "--duration", "5s"]));
        lograft(&["backup", path, "--endpoints", &cluster.endpoints()]).expect("the backup is complete");
        load.join().expect("the thread does not panic");
    });
    let took = begun.elapsed().as_secs_f64();
    lograft(&["verify", path]).expect("the backup is complete");
    let header = first_line(&file);
    cluster.kill_all();
    for node in 0..NODES {
        fs::remove_dir_all(cluster.dir(node)).expect("the directory exists");
    }
    let begun = Instant::now();
    for node in 0..NODES {
        let dir = cluster.dir(node);
        let members = &cluster.0.nodes[node].members;
        let arguments = [
            "restore",
            path,
            "--data-dir",
            dir.to_str().expect("text"),
            "--name",
            &cluster.0.nodes[node].name,
        ];
        let mut all = arguments.to_vec();
        all.extend(["--initial-cluster", members]);
        lograft(&all).expect("the backup is restored");
    }
    let restored = begun.elapsed().as_secs_f64();
    time_to_serve(cluster);
    cluster.settle();
    let same = (0..NODES).all(|node| {
        let status = cluster.status(node).expect("it answers");
        status["state_hash"] == header["state_hash"] && status["keys"] == header["keys"]
    });
    assert!(same, "every key, value, revision and version is that of the backup");
    println!(
        "backup: {:.0} MiB in {took:.1} s under load; everything deleted; restored for {NODES} nodes in {restored:.1} s; \
         {} keys with the state hash of the backup on all nodes",
        mib(fs::metadata(&file).map_or(0, |metadata| metadata.len())),
        header["keys"]
    );
}

fn first_line(file: &Path) -> Value {
    use std::io::BufRead;
    let mut line = String::new();
    let opened = fs::File::open(file).expect("the backup exists");
    std::io::BufReader::new(opened).read_line(&mut line).expect("the backup is readable");
    serde_json::from_str(&line).expect("a header")
}

fn main() {
    let arguments = Arguments::parse();
    let wanted = |part: &str| arguments.only.is_empty() || arguments.only.iter().any(|only| only == part);
    let data = tempfile::tempdir().expect("a directory for the data");
    let mut cluster = Cluster(process::Cluster::new(NODES).with_default_threads());
    cluster.start_all();
    let begun = Instant::now();
    cluster.fill(arguments.keys);
    cluster.settle();
    println!("filled {} keys in {:.1} s", arguments.keys, begun.elapsed().as_secs_f64());
    if wanted("memory") {
        memory(&cluster, &arguments);
    }
    if wanted("latency") {
        latency(&cluster, &arguments);
    }
    if wanted("disk") {
        disk(&cluster, &arguments);
    }
    if wanted("start") {
        start(&mut cluster, &arguments);
    }
    if wanted("away") {
        away(&mut cluster, &arguments);
    }
    if wanted("backup") {
        backup(&mut cluster, &arguments, data.path());
    }
}
