//! What a node tells those who watch over it: metrics, traces, the audit log, and log lines that may come in floods.

pub(crate) mod audit;
pub(crate) mod metrics;
pub(crate) mod rate_limited_log;
pub(crate) mod sanitize;
pub(crate) mod traces;
