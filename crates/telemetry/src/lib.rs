//! What a node measures about itself: Prometheus [`metrics`], the latencies of requests, and [`traces`].

#![forbid(unsafe_code)]

pub mod latency;
pub mod metrics;
pub mod slow_requests;
pub mod timeline;
pub mod traces;
