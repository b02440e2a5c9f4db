//! Tracks how large a state this node and its peers can hold.
//!
//! Each member reports its capacity to the others, and the leader publishes that of the smallest voter. A capacity
//! follows from the [`Budget`] alone. Measurements stay local, so that one member's peak costs the others nothing.

use std::collections::BTreeMap;

use lograft_kv::{Capacity, StateMemory, Store};
use lograft_types::{NodeId, level};

use crate::cluster_view::ClusterView;
use crate::space::budget::{Budget, Pressure};

/// The memory of a node by purpose, and its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryStatus {
    /// The node's current limit.
    pub budget: Budget,
    /// The anonymous memory of the process at the last measurement, in bytes.
    pub used_bytes: u64,
    /// The estimated size of the state.
    pub state: StateMemory,
    /// How large a state the cluster allows.
    pub capacity: Capacity,
}

impl MemoryStatus {
    /// The space quota to report to etcd's tools, beside a size of `size_bytes`; 0 if there is no quota.
    ///
    /// They take the difference for the space that is left, so it must not exceed what the data can still grow by. The
    /// history adds to both numbers, because it gives way.
    pub fn effective_quota_bytes(&self, quota_bytes: u64, size_bytes: u64) -> u64 {
        let Some(limit_bytes) = self.capacity.data_limit_bytes(level::CURRENT) else {
            return quota_bytes;
        };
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
    /// Whether the state has been larger than the capacity, so that a start from the files may not fit.
    was_oversized: bool,
    /// The capacities that the peers have reported, in bytes; 0 for no limit.
    peers: BTreeMap<NodeId, u64>,
}

impl MemoryMonitor {
    pub(crate) fn new(budget: Budget) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(crate) const fn pressure(&self) -> Pressure {
        self.pressure
    }

    pub(crate) fn capacity_bytes(&self) -> u64 {
        self.budget.capacity_bytes()
    }

    pub(crate) fn status(&self, store: &Store) -> MemoryStatus {
        MemoryStatus {
            budget: self.budget,
            used_bytes: self.used_bytes,
            state: store.memory(),
            capacity: store.capacity(),
        }
    }

    pub(crate) fn measured(&mut self, budget: Budget, used_bytes: u64) {
        self.budget = budget;
        self.used_bytes = used_bytes;
        self.pressure = budget.pressure(used_bytes);
    }

    /// Whether the state is clearly larger than the budget allows.
    pub(crate) fn is_oversized(&self, state: StateMemory) -> bool {
        state.is_oversized(self.budget.capacity_bytes())
    }

    /// Returns true once when a state that was oversized fits.
    pub(crate) fn has_shrunk(&mut self, state: StateMemory) -> bool {
        self.was_oversized |= self.is_oversized(state);
        state.total_bytes() <= self.budget.capacity_bytes() && std::mem::take(&mut self.was_oversized)
    }

    pub(crate) fn received(&mut self, view: ClusterView<'_>, from: NodeId, capacity_bytes: u64) {
        self.peers.insert(from, capacity_bytes);
        self.peers.retain(|id, _| view.latest().member(*id).is_some());
    }

    /// Whether `learner` could be [too small](Self::is_too_small), but has not reported its capacity yet.
    pub(crate) fn awaits_report(&self, learner: NodeId, store: &Store) -> bool {
        store.capacity().nominal_bytes > 0 && !self.peers.contains_key(&learner)
    }

    /// Whether a learner has less memory than the voters, and would cost history or stop writes as a voter.
    pub(crate) fn is_too_small(&self, view: ClusterView<'_>, learner: NodeId, store: &Store) -> bool {
        let nominal_bytes = if learner == view.id() {
            self.capacity_bytes()
        } else {
            self.peers.get(&learner).copied().unwrap_or(0)
        };
        // Machines of the same type differ slightly in their memory.
        let is_smaller = nominal_bytes.saturating_add(nominal_bytes / 32) < store.capacity().nominal_bytes;
        nominal_bytes > 0 && is_smaller && nominal_bytes < Capacity::needed_bytes(store.memory())
    }

    /// On the leader: the capacity of the smallest voter. A voter that has not reported counts with the `published`
    /// one.
    pub(crate) fn capacity(&self, view: ClusterView<'_>, published: Capacity) -> Capacity {
        let others = view.latest().voters.iter().filter(|voter| **voter != view.id());
        let reported = others.map(|voter| self.peers.get(voter).copied().unwrap_or(published.nominal_bytes));
        let smallest_bytes = reported.chain([self.capacity_bytes()]).filter(|bytes| *bytes > 0).min();
        Capacity { quota_bytes: view.config.limits.quota_bytes, ..Capacity::new(smallest_bytes.unwrap_or(0)) }
    }
}
