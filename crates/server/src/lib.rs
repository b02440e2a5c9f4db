//! A Lograft node as a server: its ports, its connections to peers, TLS, and the assembly of all parts in [`server`].
//!
//! [`lograft_actor`] owns the node. Clients reach it through [`lograft_api`], and other nodes through [`peer`].

#![forbid(unsafe_code)]

pub mod etcd_log;
mod fingerprint;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzzing;
pub mod offline;
pub mod peer;
mod port;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod scripted_node;
pub mod server;
mod tls;

pub use tls::{ca, reload};
