//! Finds the memory limit of the process, and measures its use.

use std::time::Duration;

use lograft_node::LoadLimit;
use lograft_node::space::budget::{Budget, LimitSource, Pressure};
use lograft_os::{cgroup, process, threads};

/// A load without memory checks this often whether an old state was freed, for three seconds in all. The actor notices
/// the shortage within one second.
const LOAD_CHECKS: u32 = 300;
const LOAD_CHECK_INTERVAL: Duration = Duration::from_millis(10);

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
    for _ in 0..LOAD_CHECKS {
        if budget.pressure(used_bytes(budget)) < Pressure::Exhausted {
            return true;
        }
        threads::sleep(LOAD_CHECK_INTERVAL);
    }
    false
}
