//! A Lograft node as a server: its ports, its connections to peers, TLS, and the assembly of all parts in [`server`].
//!
//! [`lograft_actor`] owns the node. Thin layers ([`grpc`], [`http`], [`peer`]) reach it through handles.

#![forbid(unsafe_code)]

pub mod api;
pub mod backup;
mod budget;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzzing;
pub mod grpc;
pub mod http;
mod observe;
pub mod peer;
mod port;
#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod scripted_node;
pub mod server;
mod tls;

pub use tls::reload;
