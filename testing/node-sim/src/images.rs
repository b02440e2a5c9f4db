//! Crash image testing: runs workloads on the production log and recovers the disk states that a power cut could leave.
//!
//! A workload drives the log as a node does: writes of all sizes, overwritten suffixes, terms and votes, successful and
//! failing flushes, sync markers, segment rolls, full disks and restarts. It also writes, receives, installs and
//! removes snapshots, and compacts the log. Some logs start after a snapshot, as after a restore. After every disk
//! change, the explorer builds the crash images for that moment: any subset of the unflushed pages, torn at sector
//! boundaries, with directory changes lost or kept. Production code recovers each image, and the result must satisfy
//! these rules:
//!
//! - Recovery succeeds: a crash is never mistaken for corruption. It finds the newest snapshot that was durably renamed
//!   into place, or a newer one whose rename was in progress. If that snapshot is corrupt, the previous one recovers
//!   the same log.
//! - Everything reported durable is present and unchanged. Anything after it is a prefix of the records written (see
//!   `ledger`).
//! - The recovered state is durable: after another power cut it is unchanged and needs no repair. The log accepts new
//!   writes.
//! - A power cut or a failed flush at any point during recovery does not change the outcome.
//!
//! `workload` drives the log, and `snapshots` the snapshots that `files` generates. `cuts` chooses the power cuts;
//! `explorer` recovers and checks the images.
//!
//! The seed alone determines a workload, on every machine. Caveats: where very many images are possible, only a sample
//! is tried. Devices that ignore flushes, and file systems that reorder in ways outside the model, are not covered.

mod cuts;
mod explorer;
pub(crate) mod files;
mod snapshots;
mod workload;

use std::fmt;
use std::ops::ControlFlow;

use super::jobs::in_order;
use super::{attempt_to, replay};
use lograft_types::marks::Mark;
use workload::Workload;

/// Statistics of a crash image run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Workloads run.
    pub workloads: u64,
    /// Workload steps: writes, flushes, restarts and so on.
    pub steps: u64,
    /// Moments at which power was cut.
    pub crash_points: u64,
    /// Distinct crash images that the power cuts produced.
    pub images: u64,
    /// Disk images left by a killed process, with the page cache intact.
    pub kills: u64,
    /// Power cuts, and failing flushes, in the middle of a recovery.
    pub second_crashes: u64,
    /// Logs that were recovered, in total.
    pub recoveries: u64,
    /// Recoveries that found a torn write and truncated it.
    pub torn: u64,
    /// Restarts in the middle of workloads.
    pub restarts: u64,
    /// How often each of [`Mark::ALL`] was reached.
    pub marks: Vec<u64>,
}

/// A workload that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The workload's seed.
    pub seed: u64,
    /// The violation, and the crash image on which it occurred.
    pub what: String,
    /// The workload's steps up to the failure, one line each.
    pub steps: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "workload {} failed: {}", self.seed, self.what)?;
        writeln!(f, "steps before the failure:")?;
        self.steps.iter().try_for_each(|step| writeln!(f, "  {step}"))?;
        let again = replay::command(&format!("crashes --seed {} --recoveries 1", self.seed));
        write!(f, "to reproduce: {again}")
    }
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.workloads += other.workloads;
        self.steps += other.steps;
        self.crash_points += other.crash_points;
        self.images += other.images;
        self.kills += other.kills;
        self.second_crashes += other.second_crashes;
        self.recoveries += other.recoveries;
        self.torn += other.torn;
        self.restarts += other.restarts;
        self.marks.resize(Mark::ALL.len(), 0);
        for (sum, count) in self.marks.iter_mut().zip(&other.marks) {
            *sum += count;
        }
    }

    /// How often a coverage mark was reached.
    pub fn reached(&self, mark: Mark) -> u64 {
        self.marks.get(mark as usize).copied().unwrap_or(0)
    }
}

/// Runs at least one workload, starting at seed `first`, until `recoveries` recoveries are done or one fails. Returns
/// the statistics and the failure, if any.
pub fn run(first: u64, recoveries: u64, jobs: usize) -> (Counts, Option<Failure>) {
    let mut counts = Counts::default();
    let mut failure = None;
    in_order(
        jobs,
        |pos| play(first + pos),
        |_, (more, failed)| {
            counts.add(&more);
            failure = failed;
            if failure.is_some() || counts.recoveries >= recoveries {
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        },
    );
    (counts, failure)
}

/// Runs the workload of one seed, stopping at the first incorrect recovery. Returns the statistics and the failure.
pub fn play(seed: u64) -> (Counts, Option<Failure>) {
    // Reset the coverage marks left by earlier work on this thread.
    lograft_types::marks::take();
    let mut workload = Workload::new(seed);
    let failed = attempt_to(|| workload.play()).err();
    let (mut counts, steps) = workload.into_report();
    counts.marks = lograft_types::marks::take();
    (counts, failed.map(|what| Failure { seed, what, steps }))
}
