//! Lograft: a Raft-replicated key-value store.
//!
//! [`Node`] runs a node inside your program, [`Cluster`] runs several for a test, and [`Client`] talks to any cluster.
//! `docs/guide/library.md` is the guide, and `docs/ARCHITECTURE.md` is the map of the code.
//!
//! # Cargo features
//!
//! The default feature `cli` builds the `lograft` program, and enables all others. Applications turn it off with
//! `default-features = false`, and select what they need. A node does not start if a setting needs a disabled feature.
//!
//! | Feature | What it enables |
//! |---|---|
//! | `s3` | continuous backup to S3, with an `s3://` URL in `backup-url` |
//! | `backup-encryption` | encrypted backups, with `backup-key-file` |
//! | `opentelemetry` | request tracing, with `otlp-endpoint` |

#![forbid(unsafe_code)]

pub use lograft_client as client;
pub use lograft_client::Client;
pub use lograft_embed::{Cluster, Error, Node, NodeBuilder};

// For this package's tests and benchmarks.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub use {
    lograft_actor as actor, lograft_bench as bench, lograft_config as config, lograft_net as net,
    lograft_proto as proto, lograft_server::data_dir, lograft_server::server,
};

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[cfg(all(feature = "cli", any(test, fuzzing)))]
#[doc(hidden)]
pub mod fuzzing;
