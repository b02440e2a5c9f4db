//! Request tracing with OpenTelemetry spans.
//!
//! A request is traced if its `traceparent` header asks for sampling. Requests without the header are sampled at a low
//! rate, at negligible cost. A forwarded write carries its trace context to the leader, so one trace covers both nodes.

#[cfg_attr(not(feature = "opentelemetry"), path = "traces/spans_disabled.rs")]
mod spans;

pub use spans::{Trace, Traces};

/// The W3C header in which a client passes its trace id and sampling decision.
pub const TRACEPARENT: &str = "traceparent";
