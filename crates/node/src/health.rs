//! Whether a node works, and what it reports about that to probes and operators.

pub mod cluster_events;
pub(crate) mod commit_monitor;
pub(crate) mod halt;
pub(crate) mod lag_monitor;
pub(crate) mod operator_log;
pub mod readiness;
pub(crate) mod state_hashes;
pub(crate) mod status;
