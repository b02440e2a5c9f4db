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
mod audit;
pub mod backup;
mod change_feed;
pub mod cli;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzzing;
pub mod grpc;
pub mod http;
pub mod join;
mod log_limit;
mod metrics;
pub mod peer;
pub mod proto;
mod reload;
mod request_budget;
pub mod restore;
#[cfg(any(test, fuzzing))]
mod scripted_node;
pub mod server;
mod shared_answer;
pub mod snapshot_files;
mod source;
mod systemd;
mod tasks;
mod tenants;
mod tls;
mod traces;
pub mod verify;
