//! Fits the node's own buffers into the memory budget.

use lograft_actor::memory::detect_budget;
use lograft_config::ServerConfig;

/// Finds the budget, and lowers the sizes that the operator has not set.
pub(super) fn fit_limits(config: &mut ServerConfig) {
    let asked = config.limits;
    config.limits = asked.within(detect_budget(asked.max_memory_bytes));
    if config.is_set("max-segment-bytes") {
        config.limits.max_segment_bytes = asked.max_segment_bytes;
    }
}
