#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod check;
mod client;
mod credentials;
mod deadline;
mod entry;
mod error;
mod history;
mod import;
mod lease;
mod lifetime;
mod lock;
mod mirror;
mod raw;
mod read;
mod registration;
mod retry;
mod schema;
mod ttl;
mod txn;
mod watch;
mod write;

pub use check::Check;
pub use client::{Client, ClientBuilder};
pub use credentials::Credentials;
pub use entry::Entry;
pub use error::{Cause, Error, Outcome};
pub use history::{History, PastChange, PastValue};
pub use import::{CopyKeys, Import};
pub use lease::{Lease, Renewals};
pub use lock::{Lock, LockRequest, Observer};
pub use lograft_document as nested;
pub use lograft_import::{Action, Counts, Format, Report};
pub use lograft_net::tls::TlsFiles;
pub use lograft_net::{HttpUrl, tls};
pub use lograft_proto::{CLUSTER_ID, FOUND_MOD_REVISION, OUTCOME, v1};
pub use lograft_types::{Reason, ValueType, token};
pub use mirror::{Approval, Mirror, MirrorRequest, ParseRequest, Snapshot};
pub use raw::{Answers, CHUNK_WITHIN, Chunks, Options, RawClient, RawWatch, TokenSource, Undo};
pub use read::{Get, List};
pub use registration::{Register, Registration};
pub use retry::Stale;
pub use schema::SetSchema;
pub use tracing::Level;
pub use ttl::Ttl;
pub use txn::{Condition, Key, Txn, TxnResult, key};
pub use watch::{Author, Change, DeleteCause, Position, Watch};
pub use write::{Delete, Set};

#[cfg(test)]
mod tests;
