//! Continuous backup: a snapshot from time to time, and the committed entries in between.
//!
//! The state machine is deterministic and entries carry the leader's time, so replaying them yields the state at any
//! revision or time. `docs/FORMAT.md` describes the objects.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`bucket`] | stores objects in a directory or in S3 |
//! | `object`, `link`, [`keys`] | encode and name them, chain them, and encrypt them |
//! | `catalog` | derives from their names which points can be restored |
//! | `upload`, `check`, `expiry` | write, reread and remove them, in a running node |
//! | `restore`, `moment`, `replay` | choose a series and an entry, and rebuild the state |
//!
//! S3 needs the Cargo feature `s3`, and keys need `backup-encryption`.
//!
//! # Invariants
//! - An object's name includes its checksum, so no upload changes an object. Two uploaders need no coordination: both
//!   write only what is committed, and a replay skips the overlap.
//! - Each bootstrap or restore of a cluster begins a [`Series`] of its own, and no node changes another series. A
//!   cluster that finds a clone's entries in its series leaves it, and begins another.
//! - A node without a key writes nothing to a target where any series is encrypted: see `check_encryption`.
//! - A reader with a key reads no plaintext: see [`keys::Keys::check_plaintext`].
//! - A snapshot counts once its manifest exists. That is written last, and removed first.

#![forbid(unsafe_code)]

pub mod bucket;
mod catalog;
mod check;
mod expiry;
pub mod keys;
mod link;
mod moment;
mod object;
mod replay;
mod report;
mod restore;
#[cfg(test)]
mod tests;
mod upload;

pub use catalog::{Catalog, Gap, Span};
pub use expiry::{BackupRetention, Members};
pub use object::{Point, Series, format_time};
pub use replay::{OnMismatch, State};
pub use report::Reporter;
pub use restore::{Goal, Progress, restore, verify};
pub use upload::Uploader;

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory or the S3 server has failed.
    #[error("{0}")]
    Bucket(#[from] std::io::Error),
    /// An object is missing or corrupt.
    #[error("{0}")]
    Corrupt(String),
    /// A key is missing or wrong, or there is a key and the data is plaintext.
    #[error("{0}")]
    Key(String),
    /// The backup does not have what was asked for.
    #[error("{0}")]
    NotFound(String),
    /// The node cannot supply its state or its log, or lacks memory.
    #[error("{0}")]
    Node(String),
}

impl Error {
    fn node(error: impl ToString) -> Self {
        Self::Node(error.to_string())
    }
}

fn unless_corrupt<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(Error::Corrupt(_)) => Ok(None),
        read => read.map(Some),
    }
}
