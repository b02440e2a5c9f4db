//! Peer transport: outbound links, inbound streams and the wire format.
//!
//! The supervisor starts a link and a snapshot sender for each peer that the actor requests. A link connects to one
//! peer, sends the messages in its outbox and returns the responses. The `Raft` service handles inbound streams once
//! `gate` has authenticated them, by a certificate (`auth`) or without one (`dialback`). `liveness` sends the leader's
//! liveness heartbeats. `wire` converts messages to and from protobuf. `repair` serves and fetches what a member has
//! lost to corruption. `tunnel` lets a member without certificates reach members with TLS. `contacts` records who has
//! reached whom.

mod auth;
mod channel;
mod contacts;
mod dialback;
mod dialer;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod gate;
mod handshake_info;
pub mod join;
mod link;
mod liveness;
pub(crate) mod majority;
mod neighbours;
mod preface;
mod receiver;
pub(crate) mod repair;
pub(crate) mod routes;
pub(crate) mod service;
mod supervisor;
#[cfg(test)]
mod testing;
mod transfer;
mod tunnel;
mod wire;

pub(crate) use auth::Listed;
pub(crate) use contacts::Contacts;
pub(crate) use dialback::Dialback;
pub use dialer::Dialer;
pub(crate) use gate::{Gate, MAX_UNAUTHENTICATED_BYTES};
pub use handshake_info::LocalHandshakeInfo;
pub use link::Link;
pub(crate) use neighbours::Neighbours;
pub use service::RaftService;

pub use supervisor::Supervisor;
pub use transfer::SnapshotSender;
pub(crate) use tunnel::tunneled;
