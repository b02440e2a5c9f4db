//! Lograft: a Raft-replicated key-value store.
//!
//! This package is the program: [`cli`] is its command line. The node, the client and everything below them are in
//! `crates/`, and are re-exported here for the tests, benchmarks and examples. `docs/ARCHITECTURE.md` is the map of the code.

#![forbid(unsafe_code)]

pub use lograft_actor as actor;
pub use lograft_bench as bench;
pub use lograft_client as client;
pub use lograft_config as config;
pub use lograft_net as net;
pub use lograft_proto as proto;
pub use lograft_server::{offline, server};

pub mod cli;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzzing;
