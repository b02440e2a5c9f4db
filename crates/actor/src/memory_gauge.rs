//! Decides when the actor measures the memory of its process.

use std::sync::Arc;

use lograft_admission::free_memory::FreeMemory;
use lograft_admission::memory::{detect_budget, used_bytes};
use lograft_node::space::budget::{Budget, Pressure};
use lograft_node::{Event, Limits, Node};
use lograft_os::process;
use lograft_types::LogIndex;

use crate::TICK_MS;

/// The most ticks between two measurements, and between two readings of the limit: one second.
const IDLE_TICKS: u32 = 1000 / TICK_MS as u32;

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
