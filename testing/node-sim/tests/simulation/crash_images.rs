//! Tests the log against the disks that power cuts may leave at any moment, and against a flip of each bit.
//!
//! These tests are short versions of `lograft-node-sim crashes` and `lograft-node-sim flips`, with the same seeds. A failure
//! prints the command that reproduces it.

use lograft_fuzz_helpers::sized;
use lograft_node_sim::{bits, images};
use lograft_types::marks::Mark;

const JOBS: usize = 2;
/// The number of recoveries under `scripts/check`, and in `scripts/soak --only coverage`.
const EVERYDAY_RECOVERIES: u64 = 5_000;
const SOAK_RECOVERIES: u64 = 50_000;
const EVERYDAY_KIB: u64 = 4;

#[test]
fn durable_writes_survive_power_cuts() {
    let (counts, failure) = images::run(0, EVERYDAY_RECOVERIES, JOBS);
    if let Some(failure) = failure {
        panic!("{failure}");
    }
    assert!(counts.torn > 0 && counts.second_crashes > 0, "{counts:?}");
}

#[test]
#[ignore = "many seeds: scripts/soak --only coverage"]
fn durable_writes_survive_power_cuts_in_every_rare_state_of_the_log() {
    let (counts, failure) = images::run(0, SOAK_RECOVERIES, JOBS);
    if let Some(failure) = failure {
        panic!("{failure}");
    }
    println!("{counts:?}");
    // Check that the run exercised enough cases to be meaningful.
    assert!(counts.images > 1_000 && counts.kills > 50 && counts.second_crashes > 2_000, "{counts:?}");
    assert!(counts.torn > 500, "power cuts tore too few writes: {counts:?}");
    for mark in [
        Mark::TornTail,
        Mark::RollEnded,
        Mark::RollStarted,
        Mark::SegmentRolled,
        Mark::UnfinishedSegment,
        Mark::StartNotSynced,
        Mark::SegmentRemoved,
        Mark::LogReachesBack,
        Mark::InstallFinished,
    ] {
        assert!(counts.reached(mark) > 0, "never reached: {}", mark.meaning());
    }
}

#[test]
fn crash_images_are_the_same_however_many_threads_make_them() {
    let recoveries = sized(500, 2_000);
    let (one, failure) = images::run(3, recoveries, 1);
    assert_eq!(failure, None);
    assert_eq!((one, None), images::run(3, recoveries, 3));
}

fn check_bit_flips(seed: u64) {
    let flips = bits::run(seed, EVERYDAY_KIB, JOBS).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{flips:?}");
    assert_eq!(flips.bits, flips.detected + flips.harmless + flips.cut);
    assert!(flips.files > 3, "the log has too few segments: {flips:?}");
    assert!(flips.detected > EVERYDAY_KIB * 1024 * 8, "some bits of records were not detected: {flips:?}");
    assert!(flips.cut > 100, "too few truncations of the unproved last write: {flips:?}");
}

#[test]
fn bit_flips_are_detected_or_lose_nothing_durable_if_the_last_write_spans_two_segments() {
    check_bit_flips(4);
}

#[test]
#[ignore = "many seeds: scripts/soak --only coverage"]
fn bit_flips_are_detected_or_lose_nothing_durable_if_the_last_write_is_within_one_segment() {
    check_bit_flips(0);
}
