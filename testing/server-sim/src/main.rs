//! The `lograft-server-sim` binary: runs seeds, and prints how to replay a failure.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use lograft_server_sim::cost;
use lograft_server_sim::faults::Fault;
use lograft_server_sim::play::{Scenario, Summary, Workload};

/// A long run reports its progress every this many seeds.
const PROGRESS_SEEDS: u64 = 250;

/// With at least this many seeds of every workload, every kind of fault must have been injected.
const THOROUGH_SEEDS: u64 = 100;

/// Deterministic simulation testing of Lograft: real servers and clients on simulated machines
#[derive(Debug, Parser)]
#[command(name = "lograft-server-sim", version, max_term_width = 110)]
struct Arguments {
    /// The workload to run [default: all, in turn]
    workload: Option<Workload>,
    /// The first seed
    #[arg(long, value_name = "FIRST", default_value_t = 0)]
    seed: u64,
    /// The number of seeds of each workload [default: 20; with --seconds: unlimited]
    #[arg(long, value_name = "N")]
    seeds: Option<u64>,
    /// Start no new seed after this many seconds
    #[arg(long, value_name = "N")]
    seconds: Option<u64>,
    /// Number of seeds to run in parallel
    #[arg(long, value_name = "N", default_value_t = 2)]
    jobs: u64,
    /// Do not minimize a failing seed
    #[arg(long)]
    plain: bool,
    /// Run only this seed, and write the log of all nodes to a file
    #[arg(long, value_name = "SEED", requires = "workload", conflicts_with_all = ["seed", "seeds", "seconds"])]
    play: Option<u64>,
    /// Inject only the faults with these numbers, as shown in the log
    #[arg(long, value_name = "N", num_args = 0.., requires = "play")]
    faults: Option<Vec<u64>>,
    /// Print the result as JSON, and write no log file
    #[arg(long, requires = "play")]
    json: bool,
    /// Run only the fixed load for scripts/instructions, and print its number of operations
    #[arg(long, value_name = "OPERATION", conflicts_with = "workload")]
    cost: Option<cost::Operation>,
    /// Send that load as unary calls instead of pipelining it
    #[arg(long, requires = "cost")]
    unary: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let has_passed = match (arguments.workload, arguments.play) {
        (Some(workload), Some(seed)) => {
            let faults = arguments.faults.map(BTreeSet::from_iter);
            play_one(&Scenario { workload, seed, faults }, arguments.json)
        }
        _ if let Some(operation) = arguments.cost => {
            let played = cost::play(operation, arguments.unary, arguments.seed)
                .inspect_err(|violation| eprintln!("{violation}"));
            played.inspect(|()| print_line(&cost::OPERATIONS.to_string())).is_ok()
        }
        _ => {
            let runs = play_all(&arguments);
            let is_thorough =
                arguments.workload.is_none() && runs.len() >= THOROUGH_SEEDS as usize * Workload::ALL.len();
            report(&runs, arguments.plain) && (!is_thorough || is_sound(&runs))
        }
    };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs seeds until one fails, all are done, or the time limit is reached.
#[expect(clippy::disallowed_methods, reason = "real time only limits the number of seeds")]
fn play_all(arguments: &Arguments) -> Vec<(Scenario, Summary)> {
    let begun = Instant::now();
    let is_over = || arguments.seconds.is_some_and(|seconds| begun.elapsed() > Duration::from_secs(seconds));
    let workloads = arguments.workload.map_or(Workload::ALL.to_vec(), |workload| vec![workload]);
    let seeds = arguments.seeds.unwrap_or(if arguments.seconds.is_some() { u64::MAX } else { 20 });
    let next = AtomicU64::new(0);
    let runs = Mutex::new(Vec::<(Scenario, Summary)>::new());
    let locked = || runs.lock().expect("the mutex is not poisoned");
    let work = || {
        while !is_over() && locked().iter().all(|(_, run)| run.violation.is_none()) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let workload = workloads[(index % workloads.len() as u64) as usize];
            let round = index / workloads.len() as u64;
            if round >= seeds {
                return;
            }
            if index > 0 && index.is_multiple_of(PROGRESS_SEEDS) {
                eprintln!("{index} seeds after {} s", begun.elapsed().as_secs());
            }
            let scenario = Scenario { workload, seed: arguments.seed + round, faults: None };
            let summary = scenario.play_in_subprocess();
            locked().push((scenario, summary));
        }
    };
    std::thread::scope(|scope| (0..arguments.jobs.max(1)).for_each(|_| drop(scope.spawn(work))));
    runs.into_inner().expect("the mutex is not poisoned")
}

/// Prints a summary of all seeds, and how to replay the first failure. Returns whether all passed.
fn report(runs: &[(Scenario, Summary)], is_plain: bool) -> bool {
    for workload in Workload::ALL {
        let own: Vec<_> =
            runs.iter().filter(|(scenario, _)| scenario.workload == workload).map(|(_, run)| run).collect();
        if !own.is_empty() {
            print_line(&format!("summary: whole clusters, {}: {}", workload.name(), totals(&own)));
        }
    }
    let mut struck = BTreeMap::<Fault, u64>::new();
    for (fault, times) in runs.iter().flat_map(|(_, run)| &run.faults) {
        *struck.entry(*fault).or_default() += times;
    }
    print_line(&format!("faults: {struck:?}"));
    let failed = runs.iter().filter_map(|(scenario, run)| Some((scenario, run, run.violation.as_ref()?)));
    let Some((scenario, run, violation)) =
        failed.min_by_key(|(scenario, ..)| (scenario.seed, scenario.workload))
    else {
        return true;
    };
    print_line(&format!("{}, seed {}: {violation}", scenario.workload.name(), scenario.seed));
    let scenario = if is_plain || run.due == 0 {
        scenario.clone()
    } else {
        print_line(&format!("minimizing the seed's {} faults", run.due));
        let shortest =
            scenario.shortened(run.due, |shorter| shorter.play_in_subprocess().violation.is_some());
        print_line(&format!(
            "with the minimal faults: {}",
            shortest.play_in_subprocess().violation.unwrap_or_default()
        ));
        shortest
    };
    print_line(&format!(
        "replay with a log: cargo run --release -p lograft-server-sim -- {}",
        scenario.arguments().join(" ")
    ));
    false
}

/// Prints warnings about missing coverage or nondeterminism in the passed seeds. Returns whether there are none.
fn is_sound(runs: &[(Scenario, Summary)]) -> bool {
    let never_struck = Fault::value_variants()
        .iter()
        .filter(|fault| runs.iter().all(|(_, run)| !run.faults.contains_key(fault)));
    let mut warnings: Vec<_> = never_struck.map(|fault| format!("{fault:?} was never injected")).collect();
    for workload in Workload::ALL {
        let mut own = runs.iter().filter(|(scenario, _)| scenario.workload == workload);
        match own.find(|(_, run)| run.verified > 0) {
            None => warnings.push(format!("{} verified no responses", workload.name())),
            Some((scenario, run)) if scenario.play_in_subprocess().hash != run.hash => {
                warnings.push(format!(
                    "{}, seed {}: nondeterministic: a second run differed",
                    workload.name(),
                    scenario.seed
                ));
            }
            Some(_) => {}
        }
    }
    warnings.iter().for_each(|warning| print_line(warning));
    warnings.is_empty()
}

fn totals(runs: &[&Summary]) -> String {
    let sum = |of: fn(&Summary) -> u64| runs.iter().map(|run| of(run)).sum::<u64>();
    let reached: BTreeSet<_> = runs.iter().flat_map(|run| &run.marks).collect();
    format!(
        "{} seeds, {} simulated minutes, {} responses verified, {} faults, {} marks, {} failed",
        runs.len(),
        sum(|run| run.ms) / 60_000,
        sum(|run| run.verified),
        sum(|run| run.faults.values().sum()),
        reached.len(),
        sum(|run| run.violation.is_some().into()),
    )
}

/// Runs a seed in this process and prints its result. Returns whether it passed.
#[expect(clippy::disallowed_methods, reason = "the log file is output, not simulated state")]
fn play_one(scenario: &Scenario, is_json: bool) -> bool {
    let name = scenario.workload.name();
    let seed = scenario.seed;
    // Resolve the path first, because the workload may change the working directory.
    let path =
        std::env::current_dir().unwrap_or_default().join(format!("lograft-server-sim-{name}-{seed}.log"));
    let (summary, log) = scenario.play();
    if is_json {
        print_line(&serde_json::to_string(&summary).expect("a summary serializes to JSON"));
    } else {
        print_line(&format!("{name}, seed {seed}: {}", summary.violation.as_deref().unwrap_or("passed")));
        match std::fs::write(&path, log) {
            Ok(()) => print_line(&format!("the log of all nodes is in {}", path.display())),
            Err(error) => eprintln!("the log could not be written to {}: {error}", path.display()),
        }
    }
    summary.violation.is_none()
}

fn print_line(line: &str) {
    // The reader may have closed the pipe.
    let _ = writeln!(std::io::stdout(), "{line}");
}
