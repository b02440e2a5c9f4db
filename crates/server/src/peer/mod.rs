//! Communication with peers: links to them, streams from them, and their wire format.
//!
//! The supervisor starts a link and a courier for each peer that the actor names. Each link connects to one peer,
//! delivers its outbox and brings back responses. Each courier sends one peer database files. The service `Raft` reads
//! the streams that peers open, once `gate` and `auth` have authenticated them. `liveness` shows that a leader is there. `wire`
//! converts the messages of all of them.

mod auth;
mod dialer;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod gate;
mod handshake_info;
pub mod join;
mod link;
mod liveness;
mod neighbours;
mod preface;
mod receiver;
mod service;
mod supervisor;
#[cfg(test)]
mod testing;
mod transfer;
mod wire;

pub(crate) use auth::Listed;
pub use dialer::Dialer;
pub(crate) use gate::{Gate, MAX_UNAUTHENTICATED_BYTES};
pub use handshake_info::LocalHandshakeInfo;
pub use link::Link;
pub(crate) use neighbours::Neighbours;
pub use service::RaftService;
pub(crate) use service::StatusSource;
pub use supervisor::Supervisor;
pub use transfer::SnapshotSender;
