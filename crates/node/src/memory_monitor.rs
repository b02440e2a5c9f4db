//! Tracks how large a state this node and its peers can hold.
//!
//! Each member reports its capacity to the others, and the leader publishes that of the smallest voter. A capacity
//! follows from the [`Budget`]. But the size of the state is only an estimate, and a heap can be fragmented. So a member
//! that is measured to be near its limit lowers its capacity quickly, and afterwards raises it slowly.

use std::collections::BTreeMap;

use lograft_kv::{Capacity, StateMemory, Store};
use lograft_types::NodeId;

use crate::budget::{Budget, Pressure};
use crate::cluster_view::ClusterView;

/// The capacity changes by this fraction of its nominal size at a time.
const STEPS: u64 = 16;

/// The capacity never falls below this many steps, so that a flood of requests cannot stop the writes of a small store.
const MIN_STEPS: u64 = 2;

/// The time under pressure between two steps down: enough for the previous step to take effect.
const LOWER_MS: u64 = 200;

/// After this long, critical pressure is no brief peak, and takes all steps at once.
const CRITICAL_MS: u64 = 50;

/// The time without pressure between two steps up.
const RAISE_MS: u64 = 2000;

/// How large a state a member can hold, in bytes; 0 if it has no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryReport {
    /// According to its budget.
    pub nominal_bytes: u64,
    /// According to its measurements; at most `nominal_bytes`.
    pub memory_bytes: u64,
}

/// The memory of a node by purpose, and its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryStatus {
    /// The node's current limit.
    pub budget: Budget,
    /// The anonymous memory of the process at the last measurement, in bytes.
    pub used_bytes: u64,
    /// The estimated size of the state.
    pub state: StateMemory,
    /// How large a state this node can hold.
    pub own: MemoryReport,
    /// How large a state the cluster allows.
    pub capacity: Capacity,
}

impl MemoryStatus {
    /// The space quota to report to etcd's tools, beside a size of `size_bytes`; 0 if there is no quota.
    ///
    /// They take the difference for the space that is left, so it must not exceed what the data can still grow by. The
    /// history adds to both numbers, because it gives way.
    pub fn effective_quota_bytes(&self, quota_bytes: u64, size_bytes: u64) -> u64 {
        let Some(limit_bytes) = self.capacity.data_limit_bytes() else { return quota_bytes };
        let free_bytes = limit_bytes.saturating_sub(self.state.data_bytes);
        quota_bytes.min(size_bytes.max(1).saturating_add(free_bytes))
    }
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct MemoryMonitor {
    budget: Budget,
    used_bytes: u64,
    pressure: Pressure,
    /// How far the capacity is below its nominal size.
    withheld_bytes: u64,
    /// When the capacity last changed, or the pressure began or ended.
    since_ms: u64,
    /// When the pressure became critical; `None` while it is lower.
    critical_ms: Option<u64>,
    /// Whether the state has been larger than the capacity, so that a start from the files may not fit.
    was_oversized: bool,
    peers: BTreeMap<NodeId, MemoryReport>,
}

impl MemoryMonitor {
    pub(crate) fn new(budget: Budget) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(crate) const fn pressure(&self) -> Pressure {
        self.pressure
    }

    pub(crate) fn report(&self) -> MemoryReport {
        let nominal_bytes = self.budget.capacity_bytes();
        MemoryReport { nominal_bytes, memory_bytes: nominal_bytes - self.withheld_bytes }
    }

    pub(crate) fn status(&self, store: &Store) -> MemoryStatus {
        MemoryStatus {
            budget: self.budget,
            used_bytes: self.used_bytes,
            state: store.memory(),
            own: self.report(),
            capacity: store.capacity(),
        }
    }

    pub(crate) fn measured(&mut self, budget: Budget, used_bytes: u64, now_ms: u64) {
        if budget != self.budget {
            self.withheld_bytes = 0;
        }
        let pressure = budget.pressure(used_bytes);
        if (pressure == Pressure::None) != (self.pressure == Pressure::None) {
            self.since_ms = now_ms;
        }
        self.critical_ms =
            if pressure >= Pressure::Critical { self.critical_ms.or(Some(now_ms)) } else { None };
        self.budget = budget;
        self.used_bytes = used_bytes;
        self.pressure = pressure;
    }

    /// Lowers or raises the capacity by a step, if that is due.
    pub(crate) fn adjust(&mut self, state: StateMemory, now_ms: u64) {
        let MemoryReport { nominal_bytes, memory_bytes } = self.report();
        let step_bytes = nominal_bytes / STEPS;
        let elapsed_ms = now_ms - self.since_ms;
        let lowest_bytes = state.data_bytes.max(MIN_STEPS * step_bytes);
        let stays_critical = self.critical_ms.is_some_and(|since_ms| now_ms - since_ms >= CRITICAL_MS);

        if stays_critical || self.pressure == Pressure::Exhausted {
            // In a fragmented heap, evicting small values makes no space for large ones. Steps would be too slow.
            self.withheld_bytes = nominal_bytes - lowest_bytes.min(memory_bytes);
        } else if self.pressure == Pressure::None && elapsed_ms >= RAISE_MS {
            self.withheld_bytes = self.withheld_bytes.saturating_sub(step_bytes);
            self.since_ms = now_ms;
        } else if self.pressure > Pressure::None && elapsed_ms >= LOWER_MS {
            let wanted_bytes = state.total_bytes().saturating_sub(step_bytes).max(lowest_bytes);
            self.withheld_bytes = nominal_bytes - wanted_bytes.min(memory_bytes);
            self.since_ms = now_ms;
        }
    }

    /// Whether the state is clearly larger than the budget allows.
    pub(crate) fn is_oversized(&self, state: StateMemory) -> bool {
        let nominal_bytes = self.budget.capacity_bytes();
        nominal_bytes > 0 && state.total_bytes() > nominal_bytes + nominal_bytes / 8
    }

    /// Returns true once when a state that was oversized fits.
    pub(crate) fn has_shrunk(&mut self, state: StateMemory) -> bool {
        self.was_oversized |= self.is_oversized(state);
        state.total_bytes() <= self.budget.capacity_bytes() && std::mem::take(&mut self.was_oversized)
    }

    pub(crate) fn received(&mut self, view: ClusterView<'_>, from: NodeId, report: MemoryReport) {
        self.peers.insert(from, report);
        self.peers.retain(|id, _| view.latest().member(*id).is_some());
    }

    /// Whether a learner has less memory than the voters, and would cost history or stop writes as a voter.
    pub(crate) fn is_too_small(&self, view: ClusterView<'_>, learner: NodeId, store: &Store) -> bool {
        let report =
            if learner == view.id() { Some(self.report()) } else { self.peers.get(&learner).copied() };
        let nominal_bytes = report.unwrap_or_default().nominal_bytes;
        // Machines of the same type differ slightly in their memory.
        let is_smaller = nominal_bytes.saturating_add(nominal_bytes / 32) < store.capacity().nominal_bytes;
        nominal_bytes > 0 && is_smaller && nominal_bytes < Capacity::needed_bytes(store.memory())
    }

    /// On the leader: the capacity of the smallest voter. A voter that has not reported counts with the `published` one.
    pub(crate) fn capacity(&self, view: ClusterView<'_>, published: Capacity) -> Capacity {
        let lower =
            |one: u64, other: u64| if one == 0 || other == 0 { one.max(other) } else { one.min(other) };
        let MemoryReport { mut nominal_bytes, mut memory_bytes } = self.report();
        for voter in view.latest().voters.iter().filter(|voter| **voter != view.id()) {
            let report = self.peers.get(voter);
            nominal_bytes =
                lower(nominal_bytes, report.map_or(published.nominal_bytes, |report| report.nominal_bytes));
            // A voter that is down will start with a new heap.
            if let Some(report) = report
                && view.is_connected(*voter)
            {
                memory_bytes = lower(memory_bytes, report.memory_bytes);
            }
        }
        Capacity {
            nominal_bytes,
            memory_bytes: lower(memory_bytes, nominal_bytes),
            quota_bytes: view.config.limits.quota_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_pressure_takes_the_history_and_the_capacity_returns_afterwards() {
        let budget = Budget { limit_bytes: 256 << 20, ..Budget::default() };
        let mut monitor = MemoryMonitor::new(budget);
        let mut state = StateMemory { data_bytes: 50 << 20, history_bytes: 70 << 20, records_bytes: 0 };
        let mut now_ms = 0;
        let mut run = |used_mib: u64, duration_ms: u64| {
            for _ in 0..duration_ms / 10 {
                now_ms += 10;
                monitor.measured(budget, used_mib << 20, now_ms);
                monitor.adjust(state, now_ms);
                state.history_bytes = monitor.report().memory_bytes - state.data_bytes;
            }
            monitor.report().memory_bytes >> 20
        };
        assert_eq!(run(200, 5000), 120);
        assert_eq!(run(230, LOWER_MS), 120, "a short peak costs nothing");
        assert_eq!(run(230, 5000), 50);
        assert_eq!(run(100, RAISE_MS + 10), 57);
        assert_eq!(run(100, STEPS * RAISE_MS), 120);
        assert_eq!(run(235, CRITICAL_MS), 120);
        assert_eq!(run(235, 10), 50, "critical pressure stops growth at once");
    }
}
