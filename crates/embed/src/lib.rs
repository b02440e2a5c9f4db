//! Lograft inside a Rust program: a [`Node`], or a [`Cluster`] for tests. The `lograft` package exports this API.
//!
//! A node runs the code of `lograft serve`. It leaves to the application whatever belongs to the process: signals, the
//! allocator, the logger, resource limits, systemd and the exit.
//!
//! The Cargo features `s3`, `backup-encryption` and `opentelemetry` are off by default. The `lograft` package describes
//! and forwards them.

#![forbid(unsafe_code)]

mod builder;
mod cluster;
mod error;
mod node;
mod ports;
mod thread;
mod wait;

pub use builder::NodeBuilder;
pub use cluster::Cluster;
pub use error::Error;
pub use node::Node;

/// For Lograft's own tests, which also change limits that have no flag. Not stable.
#[doc(hidden)]
pub mod internal {
    pub use crate::ports::{free_row, is_free};
    pub use crate::thread::NodeThread;
    pub use crate::wait::is_ready_leader;
}
