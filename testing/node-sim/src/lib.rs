//! Deterministic simulation of a cluster: production nodes with their production log, recovery and state machine, on
//! simulated disks and a simulated network. A run uses one thread, one seed and virtual time.
//!
//! [`run`] simulates one seed. Clients send requests while faults are injected, and the invariants are checked after
//! every event. Then the faults stop, and the cluster must recover: it has a leader, equal logs and states, a
//! successful write, nothing in flight, and every request answered exactly once.
//!
//! Modules:
//! - `scenario`: how a seed determines a run
//! - `world`: the event loop, and the execution of a node's effects
//! - `network`, `disk`, `clients`, `watchers`, `holders`: the simulated environment
//! - `checks`, `model`, `history`: invariants, the reference model and the linearizability checker
//! - `past`: reads of past revisions
//! - `campaign`, `command`: runs of many seeds, and the command line
//!
//! Two modules test the log alone, more thoroughly: [`images`] recovers the disk states that a power cut could leave,
//! and [`bits`] flips every bit of a log. In all three tests, `ledger` checks what recovery returns.
//!
//! A seed replays to the same trace on every machine, with the same [`Trace::hash`]. Caveat: a node's actor and API do
//! not run here.

#![forbid(unsafe_code)]

pub mod bits;
mod campaign;
mod checks;
mod clients;
pub mod command;
mod disk;
mod history;
mod holders;
pub mod images;
mod jobs;
mod ledger;
mod model;
mod network;
mod past;
mod replay;
mod scenario;
mod trace;
mod watchers;
mod world;

use std::fmt;
use std::panic::AssertUnwindSafe;

pub use scenario::{Fault, Scenario};
pub use trace::Trace;

/// A violated invariant, with its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(String);

impl Violation {
    fn new(what: impl Into<String>) -> Self {
        Self(what.into())
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Returns a [`Violation`] if the condition does not hold.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err($crate::Violation::new(format!($($message)+)));
        }
    };
}
use ensure;

/// Statistics of a successful run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Committed entries.
    pub committed: u64,
    /// Terms that had a leader.
    pub terms_led: u64,
    /// Responses that clients received.
    pub answers: u64,
    /// Acknowledged writes.
    pub acknowledged: u64,
    /// Faults injected.
    pub faults: u64,
    /// How often each of [`Fault::ALL`] was injected.
    pub faults_by_kind: [u64; Fault::ALL.len()],
    /// How often each of [`Mark::ALL`](lograft_types::marks::Mark::ALL) was reached.
    pub marks: Vec<u64>,
    /// Messages delivered.
    pub delivered: u64,
    /// Events handed to nodes.
    pub events: u64,
    /// How often a node went down.
    pub falls: u64,
    /// Logs recovered, including recoveries that a crash interrupted.
    pub recoveries: u64,
    /// Keys whose linearizability search gave up at its step limit.
    pub unsearched: u64,
    /// Bits flipped in disks at rest.
    pub flips: u64,
    /// Files and values that were corrupted.
    pub corruptions: u64,
    /// Logs that were rewritten before a start.
    pub repairs: u64,
    /// Whether all copies of an entry were corrupted, so that nodes rightly stayed down.
    pub needs_operator: bool,
}

/// Runs a scenario. `trace` records the events, even if a node panics.
///
/// # Errors
/// Returns the first invariant violation.
pub fn run(scenario: &Scenario, trace: &mut Trace) -> Result<Summary, Violation> {
    // Reset the coverage marks left by an earlier run on this thread.
    lograft_types::marks::take();
    world::World::new(scenario.clone(), trace)?.play()
}

/// Runs a scenario like [`run`], but treats a node's panic as a failure.
///
/// # Errors
/// Returns the text of the first violation or panic.
pub fn attempt(scenario: &Scenario, trace: &mut Trace) -> Result<Summary, String> {
    attempt_to(|| run(scenario, trace))
}

/// Runs `action`, and turns a violation or a panic into an error message.
fn attempt_to<T>(action: impl FnOnce() -> Result<T, Violation>) -> Result<T, String> {
    match std::panic::catch_unwind(AssertUnwindSafe(action)) {
        Ok(result) => result.map_err(|violation| violation.to_string()),
        Err(panic) => Err(panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|&text| text.to_owned()))
            .unwrap_or_else(|| "a panic".to_owned())),
    }
}
