//! Rounds of fault injection on clusters of three and five nodes.

use lograft_fuzz_helpers::chance::Chance;
use lograft_fuzz_helpers::sized;

use crate::faults::bench::Bench;
use crate::faults::check::{Kind, Verdict};
use crate::faults::history::Operation;
use crate::faults::holders::Holders;
use crate::faults::injection::Fault;
use crate::faults::setting;
use crate::faults::snapshots::Files;
use crate::faults::workload::{Plan, Workload};

const CLIENTS: usize = 16;
/// The number of operations to wait for before a fault, so that the cluster is under load.
const BEFORE: u64 = 300;
/// The number of operations that each node must serve after the fault is healed.
const AFTER: u64 = 50;

/// The parameters of a run, from the `LOGRAFT_FAULT_*` environment variables.
struct Settings {
    seed: u64,
    rounds: usize,
    /// The sizes of the clusters, which share the rounds and run one after another.
    sizes: Vec<usize>,
    /// The minimum total number of operations.
    operations: u64,
}

impl Settings {
    fn from_env() -> Self {
        let rounds = setting("LOGRAFT_FAULT_ROUNDS").unwrap_or_else(|| sized(3, 6));
        let sizes = match std::env::var("LOGRAFT_FAULT_NODES").as_deref() {
            Err(_) | Ok("3") => vec![3],
            Ok("5") => vec![5],
            Ok("both") => vec![3, 5],
            Ok(other) => panic!("LOGRAFT_FAULT_NODES is {other:?}: set it to 3, 5 or both"),
        };
        Self {
            seed: setting("LOGRAFT_FAULT_SEED").unwrap_or(1),
            rounds,
            sizes,
            operations: setting("LOGRAFT_FAULT_OPERATIONS").unwrap_or(1000 * rounds as u64),
        }
    }
}

/// The totals of a run.
#[derive(Debug, Default)]
struct Tally {
    rounds: usize,
    operations: usize,
    acknowledged: usize,
    unknown: usize,
    histories: usize,
    files: Files,
    /// The number of events that watch clients received, and the number of coalesced responses.
    watched: (usize, usize),
    /// The number of lock acquisitions.
    locked: usize,
}

impl Tally {
    fn add(&mut self, operations: &[Operation]) {
        let count =
            |which: fn(&Operation) -> bool| operations.iter().filter(|operation| which(operation)).count();
        self.operations += count(Operation::counts);
        self.acknowledged += count(Operation::is_acknowledged_write);
        self.unknown += count(Operation::is_unknown);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_fault_loses_an_acknowledged_write_or_causes_a_stale_read() {
    let settings = Settings::from_env();
    let mut tally = Tally::default();
    for (index, &size) in settings.sizes.iter().enumerate() {
        let ends = settings.rounds * (index + 1) / settings.sizes.len();
        let mut bench = Bench::start(size).await;
        while tally.rounds < ends {
            round(&settings, &mut bench, &mut tally).await;
        }
        let verdict = bench.conclude().await;
        verify(&settings, &bench, "the whole run", &verdict);
        tally.histories += verdict.histories;
        tally.files.add(bench.files());
        let (changes, diffs) = bench.watchers.event_counts();
        tally.watched = (tally.watched.0 + changes, tally.watched.1 + diffs);
    }
    assert!(tally.files.written > 0, "no node wrote a snapshot");
    assert!(tally.watched.0 > tally.acknowledged, "the watch clients received too few events");
    assert!(tally.locked >= tally.rounds, "the lock was acquired too rarely");
    println!(
        "summary: real faults: {} rounds, {} operations ({} acknowledged writes, {} unknown), {} histories, \
         {} snapshots written, {} installed, {} watch events ({} coalesced responses), {} lock acquisitions, \
         never two holders at once, 0 lost, 0 not linearizable",
        tally.rounds,
        tally.operations,
        tally.acknowledged,
        tally.unknown,
        tally.histories,
        tally.files.written,
        tally.files.installed,
        tally.watched.0,
        tally.watched.1,
        tally.locked
    );
}

async fn round(settings: &Settings, bench: &mut Bench, tally: &mut Tally) {
    let number = tally.rounds;
    let fault = Fault::ALL[number % Fault::ALL.len()];
    let name = format!("r{number:03}");
    let seed = settings.seed.wrapping_mul(1000).wrapping_add(number as u64);
    let mut chance = Chance::new(seed, 0);
    let plan = Plan { name: name.clone(), clients: CLIENTS, seed, clock: bench.clock };
    let begun = bench.clock.now();

    let workload = Workload::start(&bench.cluster, &plan);
    let holders = Holders::start(&bench.cluster, &name);
    workload.reaches(BEFORE).await;
    let done = fault.strike(bench, &mut chance).await;
    bench.heal().await;
    workload.is_taken_by_all(AFTER).await;
    workload.reaches(settings.operations.div_ceil(settings.rounds as u64)).await;
    let operations = workload.stop().await;
    tally.locked += holders.stop().await;

    let mut own = Tally::default();
    own.add(&operations);
    tally.add(&operations);
    tally.rounds += 1;
    let verdict = bench.settle(&name, operations).await;
    println!(
        "round {number} ({} nodes, {:.1} s): {} ({done}): {} operations, {} acknowledged writes, {} unknown",
        bench.cluster.nodes.len(),
        (bench.clock.now() - begun) as f64 / 1e9,
        fault.name(),
        own.operations,
        own.acknowledged,
        own.unknown
    );
    verify(settings, bench, &format!("round {number} ({})", fault.name()), &verdict);
}

/// Panics if the verdict has violations, after saving the history and printing how to reproduce the run.
fn verify(settings: &Settings, bench: &Bench, what: &str, verdict: &Verdict) {
    if verdict.violations.is_empty() {
        return;
    }
    let history: String = bench.history.iter().map(|operation| format!("{operation}\n")).collect();
    std::fs::write(bench.directory().join("history.txt"), history).expect("there is space for the history");
    for violation in &verdict.violations {
        eprintln!("{:?}: {}", violation.kind, violation.text);
    }
    let first = &verdict.violations[0];
    let lost = verdict.count(Kind::Lost);
    let not_linearizable = verdict.count(Kind::NotLinearizable);
    panic!(
        "seed {seed}, {what}, {nodes} nodes: {lost} lost, {not_linearizable} not linearizable, {others} other \
         violations; the first on key {key}. To reproduce: LOGRAFT_FAULT_SEED={seed} \
         LOGRAFT_FAULT_ROUNDS={rounds} LOGRAFT_FAULT_OPERATIONS={operations} LOGRAFT_FAULT_NODES={sizes} \
         cargo test --test integration faults::",
        seed = settings.seed,
        nodes = bench.cluster.nodes.len(),
        others = verdict.violations.len() - lost - not_linearizable,
        key = first.key,
        rounds = settings.rounds,
        operations = settings.operations,
        sizes = if let [size] = settings.sizes[..] { size.to_string() } else { "both".to_owned() },
    );
}
