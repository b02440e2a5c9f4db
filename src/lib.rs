//! Lograft: a Raft-replicated key-value node.
//!
//! This package is the program. Below it, in `crates/`, are the pure core (`lograft-raft`, `lograft-kv`), the
//! log (`lograft-storage`) and the synchronous node that ties them together (`lograft-node`). Here the
//! [`actor`] owns the node, and thin layers ([`grpc`], [`http`], [`peer`]) reach it. `docs/ARCHITECTURE.md`
//! is the map of the code.

#![forbid(unsafe_code)]

pub use lograft_bench as bench;
pub use lograft_client as client;
pub use lograft_config as config;

pub mod actor;
pub mod api;
pub mod backup;
mod budget;
pub mod cli;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzzing;
pub mod grpc;
pub mod http;
mod observe;
pub mod peer;
mod port;
pub mod proto;
#[cfg(any(test, fuzzing))]
mod scripted_node;
pub mod server;
mod shared_answer;
mod tasks;
mod tls;
