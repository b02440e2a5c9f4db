//! The memory budget: how a node divides its memory limit.
//!
//! | Part | Size |
//! |---|---|
//! | the program | [`PROGRAM_BYTES`] |
//! | the capacity of the state: data, history and records | five sevenths of the rest |
//! | headroom | two sevenths of the rest |
//!
//! The headroom is for the allocator, whose size classes add up to a quarter to the state. Clients have no part of
//! their own: whatever memory is measured to be free serves them.

use lograft_kv::{Capacity, StateMemory};

const MIB: u64 = 1 << 20;

/// The lowest memory limit that is supported.
pub const MIN_MEMORY_LIMIT_BYTES: u64 = 96 * MIB;

/// The code, stacks and fixed structures of a node, and the buffers that it needs for replication.
const PROGRAM_BYTES: u64 = 40 * MIB;

/// The memory limit of a node, and its parts. The default has no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// The limit in bytes; 0 for none.
    pub limit_bytes: u64,
    /// Where the limit comes from.
    pub source: LimitSource,
}

/// Where a memory limit comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LimitSource {
    /// The physical memory.
    #[default]
    Machine,
    /// The control group of the process, such as that of a container.
    Cgroup,
    /// `--memory-limit`.
    Flag,
}

impl LimitSource {
    /// The name that operators see.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Machine => "machine",
            Self::Cgroup => "cgroup",
            Self::Flag => "--memory-limit",
        }
    }
}

/// How close a process is to its memory limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    /// Below 85% of the limit.
    #[default]
    None,
    /// From 85%: background work that keeps an old state alive must hurry or give up.
    High,
    /// From 90%: applying waits for a snapshot, a backup or repacking to free memory.
    Critical,
    /// From 95%: the kernel is about to end the process.
    Exhausted,
}

/// The state does not fit into a node's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "not enough memory: the data and history need a limit of {} MiB, but this node has {} MiB ({}): raise the \
     limit. No data is lost. For a new member, `lograft doctor` has the current figure. To need less, {}see \
     `lograft help memory`",
    needed_bytes.div_ceil(MIB),
    budget.limit_bytes / MIB,
    budget.source.name(),
    history_advice(*history_limit_bytes)
)]
pub struct OutOfMemory {
    /// The memory limit with which the state fits.
    pub needed_bytes: u64,
    /// What the node has.
    pub budget: Budget,
    /// A limit of the history with which the state would fit; 0 if there is none.
    pub history_limit_bytes: u64,
}

fn history_advice(limit_bytes: u64) -> String {
    match limit_bytes / MIB {
        0 => String::new(),
        mebibytes => format!("run `lograft history keep {mebibytes}MiB` while all members are up; "),
    }
}

impl Budget {
    /// The memory for the state, in bytes; 0 without a limit.
    pub fn capacity_bytes(self) -> u64 {
        match self.limit_bytes {
            0 => 0,
            limit_bytes => (limit_bytes.saturating_sub(PROGRAM_BYTES) / 7 * 5).max(8 * MIB),
        }
    }

    /// The lowest memory limit that holds a state and accepts more data, in whole MiB.
    pub fn needed_bytes(state: StateMemory) -> u64 {
        let rest_bytes = Capacity::needed_bytes(state).div_ceil(5) * 7;
        (PROGRAM_BYTES + rest_bytes).next_multiple_of(MIB).max(MIN_MEMORY_LIMIT_BYTES)
    }

    /// The error for a state that does not fit.
    pub fn exceeded_by(self, state: StateMemory) -> OutOfMemory {
        // The other half is for what is written until the next start.
        let half_bytes = self.capacity_bytes().saturating_sub(state.data_bytes + state.records_bytes) / 2;
        let history_limit_bytes = if state.history_bytes > half_bytes { half_bytes } else { 0 };
        OutOfMemory { needed_bytes: Self::needed_bytes(state), budget: self, history_limit_bytes }
    }

    /// The error for a state whose load has run out of memory.
    pub fn exhausted_by(self, state: StateMemory) -> OutOfMemory {
        // The size of a state is an estimate, but the present limit is known to be too low.
        let needed_bytes = Self::needed_bytes(state).max(self.limit_bytes / 4 * 5);
        OutOfMemory { needed_bytes, ..self.exceeded_by(state) }
    }

    /// How much more a process may use before its memory is [exhausted](Pressure::Exhausted).
    pub fn spare_bytes(self, used_bytes: u64) -> u64 {
        self.limit_bytes.saturating_sub(used_bytes + self.step_bytes())
    }

    /// How much more a process may use before the pressure is [critical](Pressure::Critical).
    pub fn free_bytes(self, used_bytes: u64) -> u64 {
        self.spare_bytes(used_bytes).saturating_sub(self.step_bytes())
    }

    /// A small limit needs larger steps of pressure, for what is allocated between two measurements.
    fn step_bytes(self) -> u64 {
        (self.limit_bytes / 20).max(6 * MIB)
    }

    /// The pressure on a process that uses this much anonymous memory.
    pub fn pressure(self, used_bytes: u64) -> Pressure {
        if self.limit_bytes == 0 {
            return Pressure::None;
        }
        match self.limit_bytes.saturating_sub(used_bytes) / self.step_bytes() {
            0 => Pressure::Exhausted,
            1 => Pressure::Critical,
            2 => Pressure::High,
            _ => Pressure::None,
        }
    }
}

/// Estimates the largest state while `entries` more entries are applied, whose payloads have `log_bytes`.
pub fn grown_state(state: StateMemory, capacity: Capacity, entries: u64, log_bytes: u64) -> StateMemory {
    /// What a small entry adds to the state, beyond its own size.
    const ENTRY_BYTES: u64 = 256;
    let mut growth_bytes = log_bytes + entries * ENTRY_BYTES;
    if capacity.nominal_bytes > 0 {
        growth_bytes = growth_bytes.min(capacity.nominal_bytes.saturating_sub(state.total_bytes()));
    }
    // Data needs more space than history.
    StateMemory { data_bytes: state.data_bytes + growth_bytes, ..state }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_capacity_follows_from_the_limit() {
        for (limit_mib, capacity_mib) in [(0, 0), (96, 40), (256, 154), (8192, 5822)] {
            let budget = Budget { limit_bytes: limit_mib * MIB, ..Budget::default() };
            assert_eq!(budget.capacity_bytes() / MIB, capacity_mib);
        }
    }

    #[test]
    fn a_small_node_holds_about_half_its_limit_in_values() {
        for (limit_mib, values_bytes) in [(256, 120_000_000), (512, 280_000_000)] {
            let keys = values_bytes / 3000;
            let pairs = lograft_kv::Usage { keys, bytes: values_bytes + keys * 64 };
            let state = StateMemory { data_bytes: pairs.memory_bytes(), ..StateMemory::default() };
            assert!(Budget::needed_bytes(state) <= limit_mib * MIB, "{state:?}");
        }
    }

    #[test]
    fn the_needed_limit_is_the_lowest_that_holds_the_state() {
        for (data_mib, history_mib) in [(40, 0), (1, 250), (90, 30), (1500, 0), (8192, 2048)] {
            let state = StateMemory {
                data_bytes: data_mib * MIB,
                history_bytes: history_mib * MIB,
                records_bytes: 0,
            };
            let holds = |limit_bytes| {
                let capacity = Capacity::new(Budget { limit_bytes, ..Budget::default() }.capacity_bytes());
                state.total_bytes() <= capacity.memory_bytes
                    && Some(state.data_bytes) < capacity.data_limit_bytes(lograft_types::level::CURRENT)
            };
            let needed_bytes = Budget::needed_bytes(state);
            assert!(holds(needed_bytes) && !holds(needed_bytes - 2 * MIB), "{state:?}: {needed_bytes}");
        }
    }
}
