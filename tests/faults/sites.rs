//! Five members in three sites: the leader follows the priorities while each site is cut off and restored.
//!
//! The run prints the figures of `docs/guide/multiple-sites.md`. It takes two minutes:
//!
//! ```text
//! scripts/bench sites                                                            the release build
//! LOGRAFT=PATH cargo test --test integration sites:: -- --ignored --nocapture    any binary
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_harness::process::run;
use lograft_harness::{TIMEOUT, pause};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::faults::bench::Bench;
use crate::faults::history::{Clock, KeyRequest, Operation};
use crate::faults::links::Gate;
use crate::faults::transports::Transport;

const ROUND_TRIP: Duration = Duration::from_millis(40);
/// Longer than a failover, so that the pauses do not depend on it.
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
const VALUE_BYTES: usize = 256;
const WORKLOAD: &str = "sites";

#[derive(Clone, Copy, PartialEq, Eq)]
struct Site {
    name: &'static str,
    nodes: &'static [usize],
    priority: u32,
}

const MAIN: Site = Site { name: "main", nodes: &[0, 1], priority: 2 };
const SECOND: Site = Site { name: "second", nodes: &[2, 3], priority: 1 };
const TIEBREAKER: Site = Site { name: "tiebreaker", nodes: &[4], priority: 0 };
/// The sites in which each member has a client.
const CLIENT_SITES: [Site; 2] = [MAIN, SECOND];

struct Phase {
    name: &'static str,
    cut_off: Option<Site>,
    /// Where the leader must settle.
    leader: Site,
    /// For how long that leader must stay. Latency is measured meanwhile.
    steady_s: u64,
}

const PHASES: [Phase; 8] = [
    Phase { name: "all sites connected", cut_off: None, leader: MAIN, steady_s: 20 },
    Phase { name: "main site cut off", cut_off: Some(MAIN), leader: SECOND, steady_s: 20 },
    // This phase ends before the hand-over is due, so that each gets its own pause.
    Phase { name: "main site restored", cut_off: None, leader: SECOND, steady_s: 2 },
    Phase { name: "leader returns", cut_off: None, leader: MAIN, steady_s: 10 },
    Phase { name: "second site cut off", cut_off: Some(SECOND), leader: MAIN, steady_s: 15 },
    Phase { name: "second site restored", cut_off: None, leader: MAIN, steady_s: 5 },
    Phase { name: "tiebreaker cut off", cut_off: Some(TIEBREAKER), leader: MAIN, steady_s: 15 },
    Phase { name: "tiebreaker restored", cut_off: None, leader: MAIN, steady_s: 5 },
];

/// The times of a phase, on the clock of the history.
struct Times {
    begun_ns: i64,
    settled_ns: i64,
    ended_ns: i64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes two minutes: scripts/bench sites"]
async fn the_leader_settles_in_the_best_connected_site() {
    let mut bench = start_sites().await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for &node in CLIENT_SITES.iter().flat_map(|site| site.nodes) {
        let transport = Transport::grpc(bench.cluster.nodes[node].client_port, WRITE_DEADLINE);
        writers.spawn(write_keys(node, transport, bench.clock, Arc::clone(&stop)));
    }

    let mut timeline = Vec::new();
    for phase in &PHASES {
        timeline.push(phase.run(&bench).await);
    }
    stop.store(true, Ordering::Relaxed);
    let writes = writers.join_all().await.concat();

    let acknowledged: Vec<_> = writes.iter().filter(|write| write.is_acknowledged_write()).collect();
    for (phase, times) in PHASES.iter().zip(&timeline) {
        phase.report(times, &acknowledged);
    }
    let count = acknowledged.len();
    let verdict = bench.settle(WORKLOAD, writes).await;
    assert!(verdict.violations.is_empty(), "{:#?}", verdict.violations);
    println!("summary: sites: {count} acknowledged writes, 0 lost, 0 not linearizable");
}

/// Starts the members with default timeouts, and returns when the main site leads.
async fn start_sites() -> Bench {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dirs = (1..=5).map(|node| directory.path().join(format!("n{node}"))).collect();
    let bench = Bench::start_in(directory, data_dirs, &[]).await;
    // Continuous snapshots would distort the latencies.
    bench.snapshots.stop();

    let endpoints = format!("--endpoints={}", bench.cluster.endpoints().join(","));
    for site in [MAIN, SECOND, TIEBREAKER] {
        bench.links.delay(site.nodes, ROUND_TRIP / 2);
        let priority = format!("--priority={}", site.priority);
        for &node in site.nodes {
            let name = &bench.cluster.nodes[node].name;
            let (code, _, error) = run(&["member", "update", name, &priority, &endpoints]);
            assert_eq!(code, 0, "{error}");
        }
    }
    wait_for_leader(&bench, MAIN).await;
    bench
}

/// Sets new keys through one node, one at a time.
async fn write_keys(
    node: usize,
    mut transport: Transport,
    clock: Clock,
    stop: Arc<AtomicBool>,
) -> Vec<Operation> {
    let by = transport.name();
    let mut writes = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let key = format!("{WORKLOAD}/{node}/{}", writes.len());
        let ask = KeyRequest::Set { value: format!("{key:~<VALUE_BYTES$}"), only_if: None };
        let asked_at = clock.now();
        let reply = transport.ask(&key, &ask).await;
        let replied_at = clock.now();

        let write =
            Operation { client: node, node, generation: None, by, key, ask, reply, asked_at, replied_at };
        if !write.is_acknowledged_write() {
            pause().await;
        }
        writes.push(write);
    }
    writes
}

/// The term in which a member of this site leads; `None` if none does.
async fn leading_term(bench: &Bench, site: Site) -> Option<u64> {
    for &node in site.nodes {
        let status = bench.cluster.nodes[node].eventually_status().await;
        if status.role == "leader" {
            return Some(status.header.expect("each response has a header").term);
        }
    }
    None
}

/// Waits until a member of this site leads, and returns its term.
async fn wait_for_leader(bench: &Bench, site: Site) -> u64 {
    let elected = async {
        loop {
            if let Some(term) = leading_term(bench, site).await {
                return term;
            }
            pause().await;
        }
    };
    timeout(TIMEOUT, elected).await.unwrap_or_else(|_| panic!("no leader in the {} site", site.name))
}

impl Phase {
    async fn run(&self, bench: &Bench) -> Times {
        println!("{}", self.name);
        match self.cut_off {
            Some(site) => bench.links.part(site.nodes, Gate::Hold),
            None => bench.links.heal(),
        }
        let begun_ns = bench.clock.now();

        wait_for_leader(bench, self.leader).await;
        for (index, node) in bench.cluster.nodes.iter().enumerate() {
            if self.cut_off.is_none_or(|site| !site.nodes.contains(&index)) {
                node.eventually_gets("ready", |_| true).await;
            }
        }
        let term = wait_for_leader(bench, self.leader).await;
        let settled_ns = bench.clock.now();

        sleep(Duration::from_secs(self.steady_s)).await;
        assert_eq!(leading_term(bench, self.leader).await, Some(term), "the leader did not stay");
        Times { begun_ns, settled_ns, ended_ns: bench.clock.now() }
    }

    /// Prints what the clients of each site saw. Panics unless exactly the connected sites served writes.
    fn report(&self, times: &Times, acknowledged: &[&Operation]) {
        let mut parts = vec![format!("settled in {} ms", to_ms(times.settled_ns - times.begun_ns))];
        for site in CLIENT_SITES {
            let name = site.name;
            let latencies = sorted_latencies_ms(site, times, acknowledged);
            assert_eq!(latencies.is_empty(), self.cut_off == Some(site), "{}: the {name} site", self.name);
            if latencies.is_empty() {
                parts.push(format!("{name}: no writes"));
                continue;
            }

            let [p50, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
            let longest = longest_pause_ms(site, times, acknowledged);
            parts.push(format!("{name}: p50 {p50} ms, p99 {p99} ms, longest pause {longest} ms"));
        }
        println!("summary: {}: {}", self.name, parts.join("; "));
    }
}

/// The latencies of a site's writes after the phase has settled.
fn sorted_latencies_ms(site: Site, times: &Times, acknowledged: &[&Operation]) -> Vec<i64> {
    let mut latencies: Vec<_> = acknowledged
        .iter()
        .filter(|write| site.nodes.contains(&write.node))
        .filter(|write| write.asked_at >= times.settled_ns && write.replied_at <= times.ended_ns)
        .map(|write| to_ms(write.replied_at - write.asked_at))
        .collect();
    latencies.sort_unstable();
    latencies
}

/// The longest time within the phase for which one of a site's clients received no acknowledgment.
fn longest_pause_ms(site: Site, times: &Times, acknowledged: &[&Operation]) -> i64 {
    let mut longest_ns = 0;
    for &node in site.nodes {
        let replies = acknowledged.iter().filter(|write| write.node == node).map(|write| write.replied_at);
        let replies = replies.filter(|at_ns| (times.begun_ns..times.ended_ns).contains(at_ns));
        let mut previous_ns = times.begun_ns;
        for at_ns in replies.chain([times.ended_ns]) {
            longest_ns = i64::max(longest_ns, at_ns - previous_ns);
            previous_ns = at_ns;
        }
    }
    to_ms(longest_ns)
}

fn to_ms(duration_ns: i64) -> i64 {
    duration_ns / 1_000_000
}
