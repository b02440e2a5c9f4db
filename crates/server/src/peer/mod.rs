//! Communication with peers: links to them, streams from them, and their wire format.
//!
//! The supervisor starts a link and a courier for each peer that the actor names. Each link connects to one peer,
//! delivers its outbox and brings back responses. Each courier sends one peer database files. The service `Raft` reads
//! the streams that peers open, once `gate` and `proof` have authenticated them. `pulse` shows that a leader is there. `wire`
//! converts the messages of all of them.

mod dialer;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod gate;
mod introduction;
pub mod join;
mod link;
mod neighbours;
mod preface;
mod proof;
mod pulse;
mod receiver;
mod service;
mod supervisor;
#[cfg(test)]
mod testing;
mod transfer;
mod wire;

pub use dialer::Dialer;
pub(crate) use gate::{Gate, MAX_UNAUTHENTICATED_BYTES};
pub use introduction::OwnIntroduction;
pub use link::Link;
pub(crate) use neighbours::Neighbours;
pub(crate) use proof::Listed;
pub use service::RaftService;
pub(crate) use service::StatusSource;
pub use supervisor::Supervisor;
pub use transfer::Courier;
