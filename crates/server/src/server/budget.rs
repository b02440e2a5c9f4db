//! Fits the configured limits into the memory budget.

use lograft_actor::memory::detect_budget;
use lograft_config::ServerConfig;
use lograft_node::limits::Limits;
use tracing::warn;

/// Finds the budget, and lowers the limits to it. Warns of each lowered flag that the operator has set.
pub(super) fn fit_limits(config: &mut ServerConfig) {
    let asked = config.limits;
    config.limits = asked.within(detect_budget(asked.max_memory_bytes));

    let check = |flag: &str, value: fn(&Limits) -> u64| {
        if config.is_set(flag.trim_start_matches('-')) {
            warn_if_lowered(flag, value(&asked), value(&config.limits));
        }
    };
    check("--max-pending-bytes", |limits| limits.max_pending_bytes as u64);
    check("--max-pending-requests", |limits| limits.max_pending_requests as u64);
    check("--max-watches", |limits| limits.max_watches as u64);
    check("--max-segment-bytes", |limits| limits.max_segment_bytes);
    if let Some(connections) = config.max_connections {
        warn_if_lowered("--max-connections", connections as u64, config.limits.shares().connections as u64);
    }
}

fn warn_if_lowered(flag: &str, asked: u64, allowed: u64) {
    if allowed < asked {
        warn!(flag, asked, allowed, "a flag was lowered to fit the memory limit: give the node more memory");
    }
}
