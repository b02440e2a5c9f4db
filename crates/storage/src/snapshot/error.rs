//! What can go wrong with a database file.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{is_disk_full, is_out_of_resources};
use lograft_types::ClusterId;

/// Why a database file cannot be written or believed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The disk failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// On which file.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// It is not what was written.
    #[error("{path} is damaged: {reason}")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// A newer version of the program wrote it: its checksums are right, and it says something that this version does not
    /// know.
    #[error("{path} was written by a newer version: {reason}: use {}", version_for(needed))]
    Newer {
        /// The file.
        path: PathBuf,
        /// What this version does not know.
        reason: String,
        /// A version that does, if the file names one.
        needed: Option<String>,
    },
    /// It belongs to another cluster.
    #[error("{path} belongs to cluster {found}, this is cluster {expected}")]
    Foreign {
        /// The file.
        path: PathBuf,
        /// Whose it is.
        found: ClusterId,
        /// Whose it should be.
        expected: ClusterId,
    },
}

/// What can read a newer file.
fn version_for(needed: &Option<String>) -> String {
    needed.as_ref().map_or_else(
        || "a newer lograft".to_owned(),
        |version| format!("lograft {} or newer", version.replace(char::is_control, "?")),
    )
}

impl SnapshotError {
    /// For `map_err`: a disk error, with what was tried and on which file.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    /// Whether the file that was read is of no use, now and later: it is damaged, gone, or on a bad sector.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Io { source, .. } => !is_out_of_resources(source),
            Self::Corrupt { .. } | Self::Newer { .. } | Self::Foreign { .. } => true,
        }
    }

    /// Whether the disk has no space left.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_disk_full(source),
            Self::Corrupt { .. } | Self::Newer { .. } | Self::Foreign { .. } => false,
        }
    }
}

/// Why a chunk of a database file is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The chunk lies past the offset where the next one must begin. Nothing has changed.
    #[error("a chunk at offset {offset}, but the next one begins at {next_offset}")]
    OutOfOrder {
        /// Where the chunk begins.
        offset: u64,
        /// Where the next one must begin.
        next_offset: u64,
    },
    /// Its checksum is wrong. Nothing has changed.
    #[error("the chunk at offset {offset} is not what was sent: its checksum is wrong")]
    Crc {
        /// Where the chunk begins.
        offset: u64,
    },
    /// The file would be longer than announced. Nothing has changed.
    #[error("a chunk of {bytes} bytes at offset {offset} is past the announced size of {size_bytes} bytes")]
    PastSize {
        /// Where the chunk begins.
        offset: u64,
        /// Its length.
        bytes: u64,
        /// What was announced.
        size_bytes: u64,
    },
    /// The disk does not have the space for a file of this size. Nothing was written.
    #[error("a database file of {size_bytes} bytes does not fit: the disk has {free_bytes} bytes left")]
    NoSpace {
        /// What was announced.
        size_bytes: u64,
        /// What the disk has.
        free_bytes: u64,
    },
    /// The disk failed. What was received must be given up.
    #[error(transparent)]
    Failed(#[from] SnapshotError),
}
