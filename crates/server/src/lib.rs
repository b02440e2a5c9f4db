//! A Lograft node as a server: its ports, its connections to peers, TLS, and the assembly of all parts in [`server`].
//!
//! [`lograft_actor`] owns the node. Clients reach it through [`lograft_api`], and other nodes through [`peer`].
//! [`data_dir`] prepares the files that a node starts from. Modules import in one direction, as `tests/tidy.rs` checks.

#![forbid(unsafe_code)]

pub mod data_dir;
pub mod etcd_log;
mod fingerprint;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzzing;
pub mod peer;
mod port;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod scripted_node;
pub mod server;
mod tls;

pub use tls::{ca, reload};
