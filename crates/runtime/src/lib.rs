//! Helpers for the asynchronous layers: spawning and sharing work, and logging what a client or peer can cause.

#![forbid(unsafe_code)]

pub mod rate_limited_log;
pub mod sanitize;
pub mod shared_runtime;
pub mod single_flight;
pub mod tasks;
