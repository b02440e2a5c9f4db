//! Finds the memory limit of the process, and measures its use.

use std::sync::Arc;
use std::time::Duration;

use lograft_node::space::budget::{Budget, LimitSource, Pressure};
use lograft_node::{Event, Limits, LoadLimit, Node};
use lograft_os::{cgroup, process, threads};
use lograft_types::LogIndex;

use crate::TICK_MS;
use crate::free_memory::FreeMemory;

/// The most ticks between two measurements, and between two readings of the limit: one second.
const IDLE_TICKS: u32 = 1000 / TICK_MS as u32;

/// A load without memory waits this many ticks for an old state to be freed. The actor notices the shortage within one
/// second.
const LOAD_WAIT_TICKS: u32 = 3 * IDLE_TICKS;

/// Returns the lowest limit of the machine, the cgroup and `--memory-limit`.
pub fn detect_budget(max_memory_bytes: Option<u64>) -> Budget {
    let limits = [
        (process::machine_memory_bytes(), LimitSource::Machine),
        (cgroup::memory_limit_bytes(), LimitSource::Cgroup),
        (max_memory_bytes, LimitSource::Flag),
    ];
    let budgets =
        limits.into_iter().filter_map(|(bytes, source)| Some(Budget { limit_bytes: bytes?, source }));
    budgets.min_by_key(|budget| budget.limit_bytes).unwrap_or_default()
}

/// Returns the anonymous memory of the process. Near the limit, it first releases what the allocator holds in reserve.
pub fn used_bytes(budget: Budget) -> u64 {
    let used_bytes = process::anonymous_bytes();
    if budget.pressure(used_bytes) == Pressure::None {
        return used_bytes;
    }
    process::release_all_free_memory();
    process::anonymous_bytes()
}

/// Returns the limit for loading a snapshot in this process.
pub fn load_limit(budget: Budget) -> LoadLimit {
    LoadLimit { budget, has_memory }
}

fn has_memory(budget: Budget) -> bool {
    for _ in 0..LOAD_WAIT_TICKS {
        if budget.pressure(used_bytes(budget)) < Pressure::Exhausted {
            return true;
        }
        threads::sleep(Duration::from_millis(TICK_MS));
    }
    false
}

/// Measures at every tick while the node is busy or memory is short, and otherwise every second.
#[derive(Debug)]
pub(crate) struct MemoryGauge {
    max_memory_bytes: Option<u64>,
    budget: Budget,
    due_in: u32,
    /// The applied index at the last measurement.
    applied: LogIndex,
    free: Arc<FreeMemory>,
}

impl MemoryGauge {
    pub(crate) const fn new(limits: &Limits, budget: Budget, free: Arc<FreeMemory>) -> Self {
        Self { max_memory_bytes: limits.max_memory_bytes, budget, due_in: 0, applied: LogIndex::ZERO, free }
    }

    pub(crate) const fn budget(&self) -> Budget {
        self.budget
    }

    /// Returns a measurement, if one is due after `ticks`. The files that it reads are not on a disk, and never block.
    pub(crate) fn tick(&mut self, ticks: u32, node: &Node) -> Option<Event> {
        if self.budget.limit_bytes == 0 {
            return None;
        }
        let applied = node.applied();
        let pressure = node.memory_pressure();
        self.due_in = self.due_in.saturating_sub(ticks);
        if self.due_in == 0 {
            self.due_in = IDLE_TICKS;
            // Without a free file descriptor, nothing can be read, and a limit would seem to have gone.
            let budget = detect_budget(self.max_memory_bytes);
            if budget.limit_bytes > 0 && process::anonymous_bytes() > 0 {
                self.budget = budget;
            }
        } else if applied == self.applied && pressure == Pressure::None && !self.free.needs_measurement() {
            return None;
        }
        self.applied = applied;

        let used_bytes = used_bytes(self.budget);
        // A failed measurement yields 0.
        if used_bytes > 0 {
            self.free.measured(self.budget, used_bytes, u64::from(ticks) * TICK_MS);
        }
        Some(Event::Memory { budget: self.budget, used_bytes })
    }
}
