//! What the service records about its load: metrics, samples and the busiest keys.

pub(crate) mod memory_usage;
pub(crate) mod metrics;
pub(crate) mod monitor;
pub(crate) mod traffic;
