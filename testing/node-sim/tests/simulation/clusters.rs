//! Simulates whole clusters for fixed seeds: production nodes on disks that lose unflushed data, and on a
//! network that drops, delays, duplicates and reorders messages and partitions nodes.
//!
//! A failing seed prints how to replay it: `LOGRAFT_SIM_SEED=7 cargo test --test simulation one_seed`.
//! The `lograft-node-sim` binary runs more seeds, and shrinks failures.

use lograft_fuzz_helpers::sized;
use lograft_node_sim::{Scenario, Summary, Trace, attempt, run};
use lograft_types::marks::Mark;

/// The number of seeds in `scripts/soak --only coverage`.
const SOAK_SEEDS: u64 = 800;

/// Runs a seed. If it fails, replays it with a readable trace.
fn play(seed: u64) -> Summary {
    let scenario = Scenario::from_seed(seed);
    match attempt(&scenario, &mut Trace::hashed()) {
        Ok(summary) => summary,
        Err(_) => {
            let mut trace = Trace::readable();
            let outcome = attempt(&scenario, &mut trace);
            for line in trace.lines() {
                println!("{line}");
            }
            println!("{scenario:?}");
            panic!(
                "seed {seed}, step {}: {}\nto reproduce: LOGRAFT_SIM_SEED={seed} cargo test --test simulation one_seed",
                trace.step(),
                outcome.err().unwrap_or_else(|| "it succeeded when replayed".to_owned()),
            );
        }
    }
}

fn play_all(seeds: impl Iterator<Item = u64>) -> Vec<Summary> {
    seeds.map(play).collect()
}

/// Asserts that the runs had enough writes, elections and faults to be meaningful.
fn assert_lively(summaries: &[Summary]) {
    let sum = |of: fn(&Summary) -> u64| summaries.iter().map(of).sum::<u64>() / summaries.len() as u64;
    println!(
        "a run on average: {} committed, {} terms with a leader, {} answers, {} writes acknowledged, {} faults, {} messages",
        sum(|run| run.committed),
        sum(|run| run.terms_led),
        sum(|run| run.answers),
        sum(|run| run.acknowledged),
        sum(|run| run.faults),
        sum(|run| run.delivered),
    );
    assert!(sum(|run| run.acknowledged) >= 50, "too few writes are acknowledged under faults");
    assert!(sum(|run| run.terms_led) >= 3, "leaders change too rarely");
    assert!(sum(|run| run.faults) >= 5, "too few faults are injected");
}

/// Asserts that the runs reached all coverage marks (rare branches), except at most `may_miss`.
fn assert_marks(summaries: &[Summary], may_miss: usize) {
    let count = |mark: &Mark| summaries.iter().map(|run| run.marks[*mark as usize]).sum::<u64>();
    let missed: Vec<_> = Mark::ALL.iter().filter(|mark| count(mark) == 0).collect();
    assert!(missed.len() <= may_miss, "never reached: {missed:?}");
}

#[test]
fn clusters_stay_safe_and_recover_from_faults() {
    assert_lively(&play_all(0..sized(16, 40)));
}

#[test]
#[ignore = "many seeds: scripts/soak --only coverage"]
fn a_cluster_stays_safe_and_recovers_from_all_faults_together() {
    let runs = play_all((0..SOAK_SEEDS).step_by(2));
    assert_lively(&runs);
    // Marks that need rare timing or small sizes are left to long runs: four occur fewer than ten times in 800 runs.
    assert_marks(&runs, 4);
}

#[test]
#[ignore = "many seeds: scripts/soak --only coverage"]
fn clusters_of_all_sizes_stay_safe_and_recover_each_from_its_own_faults() {
    let runs = play_all((1..SOAK_SEEDS).step_by(2));
    assert_lively(&runs);
    // Some marks need an operator error at the right moment, and occur once in a few hundred runs.
    assert_marks(&runs, 4);
}

#[test]
fn corrupt_nodes_recover_whenever_an_intact_copy_exists() {
    assert_repairs(0);
}

#[test]
fn a_disk_that_loses_writes_costs_no_vote_and_no_committed_entry() {
    assert_repairs(50);
}

fn assert_repairs(lost_write_percent: u64) {
    let play = |seed| {
        let scenario =
            Scenario { corruption_gap_us: 400_000, lost_write_percent, ..Scenario::from_seed(seed) };
        run(&scenario, &mut Trace::hashed()).unwrap_or_else(|what| panic!("seed {seed}: {what}"))
    };
    let recovered = (0..sized(8, 40)).map(play).filter(|run| run.repairs > 0 && !run.needs_operator).count();
    assert!(recovered > sized(1, 20), "only {recovered} runs have recovered through a repair");
}

#[test]
fn spare_machines_do_not_delay_convergence() {
    for seed in 0..sized(4, 16) {
        let scenario = Scenario { spare_machines: 2, ..Scenario::from_seed(seed) };
        run(&scenario, &mut Trace::hashed()).unwrap_or_else(|what| panic!("seed {seed}: {what}"));
    }
}

#[test]
fn a_seed_replays_to_the_same_trace() {
    for seed in 0..sized(2, 6) {
        let mut first = Trace::hashed();
        let mut second = Trace::readable();
        let scenario = Scenario::from_seed(seed);
        assert_eq!(run(&scenario, &mut first), run(&scenario, &mut second), "seed {seed}");
        assert_eq!((first.hash(), first.step()), (second.hash(), second.step()), "seed {seed}");
    }
    let mut other = Trace::hashed();
    let mut first = Trace::hashed();
    run(&Scenario::uniform(0), &mut first).expect("the seed passes");
    run(&Scenario::uniform(2), &mut other).expect("the seed passes");
    assert_ne!(first.hash(), other.hash(), "different runs have different hashes");
}

/// Runs the seed, or the range of seeds, in `LOGRAFT_SIM_SEED` ("7", "1000..2000"); by default one seed.
#[test]
#[expect(clippy::disallowed_methods, reason = "the environment chooses the seed")]
fn one_seed() {
    let wanted = std::env::var("LOGRAFT_SIM_SEED").unwrap_or_else(|_| "1".to_owned());
    let parse =
        |number: &str| number.trim().parse::<u64>().expect("LOGRAFT_SIM_SEED: not a number or FROM..TO");
    match wanted.split_once("..") {
        Some((from, to)) => drop(play_all(parse(from)..parse(to))),
        None => drop(play(parse(&wanted))),
    }
}
