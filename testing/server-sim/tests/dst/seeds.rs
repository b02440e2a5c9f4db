//! The first seed of each workload. `scripts/soak` runs new ones, on the release build.

#![expect(clippy::disallowed_types, reason = "a test starts the program")]

use std::process::Command;

use clap::ValueEnum;
use lograft_server_sim::play::{Scenario, Workload};

/// Runs `lograft-server-sim` and returns its output.
fn run(arguments: &[&str]) -> String {
    let mut program = Command::new(env!("CARGO_BIN_EXE_lograft-server-sim"));
    let output = program.args(arguments).output().expect("the program runs");
    let text = String::from_utf8(output.stdout).expect("the output is UTF-8");
    assert!(output.status.success(), "{text}");
    text
}

fn pass(workload: Workload) {
    let printed = run(&[workload.name(), "--seeds", "1", "--jobs", "1", "--plain"]);
    assert!(printed.contains(": 1 seeds, ") && printed.contains(" 0 failed\n"), "{printed}");
}

#[test]
fn a_distant_clients_watch_leaves_a_node_that_is_cut_off() {
    run(&["keys", "--seed", "1772000003", "--seeds", "1", "--jobs", "1"]);
}

#[test]
fn a_run_retries_requests_across_expired_ids_smaller_segments_and_an_installed_snapshot() {
    let summary = run(&["keys", "--play", "0", "--json"]);
    for mark in ["RequestDeduplicated", "RequestsExpired", "SegmentShrunk", "SnapshotInstalled"] {
        assert!(summary.contains(mark), "choose a seed that reaches {mark}: {summary}");
    }
}

/// Defines the test of each workload. It does not compile while one is missing.
macro_rules! first_seeds {
    ($($workload:ident: $test:ident,)*) => {
        const _: fn(Workload) = |workload| match workload {
            $(Workload::$workload => {})*
        };
        $(
            #[test]
            fn $test() {
                pass(Workload::$workload);
            }
        )*
    };
}

first_seeds! {
    Lifecycle: acknowledged_writes_survive_the_whole_cluster_lifecycle,
    Keys: writes_reads_and_watches_match_the_reference_model,
    Locks: a_lock_has_one_holder_however_long_it_pauses,
    Auth: no_caller_is_served_beyond_its_permissions,
    Backup: a_backup_survives_failed_and_partial_uploads,
    Takeover: a_takeover_keeps_committed_writes_and_spreads_no_corruption,
    Recover: a_majority_of_the_directories_recovers_all_acknowledged_writes,
    Majority: a_majority_bootstraps_and_the_others_join_it,
    Identity: clusters_and_histories_never_mix,
    Rejoin: members_that_lose_their_disks_return_without_an_operator,
    Rollout: a_rollout_that_waits_for_readiness_keeps_the_quorum,
    Services: waiters_mirrors_and_registrations_outlast_all_faults,
    Deployments: mirrors_keep_running_instances_through_deployments_cuts_and_restores,
    Repair: a_repair_survives_power_cuts,
    Certificates: certificates_rotate_and_invalid_ones_are_rejected,
    Failover: a_leader_serves_soon_after_a_majority_is_connected,
    Stability: a_minor_disturbance_causes_no_election,
    Neighbors: a_heavy_tenant_costs_a_quiet_one_neither_time_nor_its_lease,
    Schemas: no_revision_violates_its_schema_and_no_valid_write_is_refused,
    Proxy: members_and_only_members_pass_a_proxy,
}

#[test]
fn a_run_of_all_workloads_leaves_none_out() {
    assert_eq!(Workload::ALL, Workload::value_variants());
}

#[test]
#[ignore = "slow without optimization: scripts/soak --only coverage"]
fn further_seeds_pass_with_overflow_checks() {
    let printed = run(&["--seed", "1", "--seeds", "3", "--plain"]);
    assert_eq!(printed.matches(": 3 seeds, ").count(), Workload::ALL.len(), "{printed}");
}

#[test]
fn a_seed_replays_deterministically() {
    for workload in ["locks", "certificates"] {
        let play = || run(&[workload, "--play", "1", "--json", "--faults", "2", "3", "5", "8"]);
        let first = play();
        assert!(first.contains("\"hash\":"), "{first}");
        assert_eq!(first, play());
    }
}

#[test]
fn a_failing_seed_is_minimized_to_the_faults_that_it_needs() {
    let scenario = Scenario { workload: Workload::Keys, seed: 1, faults: None };
    let fails = |shorter: &Scenario| {
        shorter.faults.as_ref().is_some_and(|faults| faults.is_superset(&[3, 17].into()))
    };
    assert_eq!(scenario.shortened(20, fails).arguments(), ["keys", "--play", "1", "--faults", "3", "17"]);
}
