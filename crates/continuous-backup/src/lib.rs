//! Continuous backup: a snapshot from time to time, and the committed entries in between.
//!
//! The state machine is deterministic and entries carry the leader's time, so replaying them yields the state at any
//! revision or time. `docs/FORMAT.md` describes the objects.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`bucket`] | stores objects in a directory or in S3 |
//! | `object` | encodes and names them |
//! | `catalog` | tells from their names which points can be restored |
//! | `upload`, `expiry` | write and remove them, in a running node |
//! | `replay` | restores and verifies |
//!
//! # Invariants
//! - An object's name includes its checksum, so no upload changes an object. Two uploaders need no coordination: both
//!   write only what is committed, and a replay skips the overlap.
//! - Each bootstrap or restore of a cluster begins a [`Series`] of its own, and no node touches another series.
//! - A snapshot counts once its manifest exists. That is written last, and removed first.

#![forbid(unsafe_code)]

pub mod bucket;
mod catalog;
mod expiry;
mod object;
mod replay;
#[cfg(test)]
mod tests;
mod upload;

pub use catalog::{Catalog, Gap, Span};
pub use object::{Point, Series, format_time};
pub use replay::{Goal, OnMismatch, Progress, State, restore, verify};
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
    /// The backup does not have what was asked for.
    #[error("{0}")]
    NotFound(String),
    /// The node cannot supply its state or its log.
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
