//! Errors in writing, reading and receiving snapshots.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{is_disk_full, is_out_of_resources, is_unreadable};
use lograft_types::ClusterId;

/// Why a snapshot cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation that failed, such as "read" or "sync".
        action: &'static str,
        /// The file or directory that the operation was applied to.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The snapshot is corrupt.
    #[error("{path} is corrupt: {reason}")]
    Corrupt {
        /// The path of the affected file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// A new snapshot has valid checksums but invalid contents, so the state that it was written from is corrupt.
    #[error(transparent)]
    WrongState(Box<Self>),
    /// A newer version of Lograft wrote the snapshot: its checksums are valid, but it has a format or field that this
    /// version does not support.
    #[error("{path} was written by a newer version: {reason}: use {}", version_for(needed))]
    Newer {
        /// The path of the affected file.
        path: PathBuf,
        /// The unsupported format or field.
        reason: String,
        /// A version that can read the snapshot, if the file names one.
        needed: Option<String>,
    },
    /// The snapshot belongs to another cluster.
    #[error("{path} belongs to cluster {found}, but this is cluster {expected}")]
    Foreign {
        /// The path of the affected file.
        path: PathBuf,
        /// The cluster id in the snapshot's header.
        found: ClusterId,
        /// This cluster's id.
        expected: ClusterId,
    },
}

/// Names the Lograft version needed to read a newer snapshot, for the error message.
fn version_for(needed: &Option<String>) -> String {
    needed.as_ref().map_or_else(
        || "a newer lograft".to_owned(),
        |version| format!("lograft {} or newer", version.replace(char::is_control, "?")),
    )
}

impl SnapshotError {
    /// Returns a `map_err` closure that adds the operation and the path to an I/O error.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    /// Whether the snapshot is permanently unusable, for example corrupt, missing or on a bad sector.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Io { source, .. } => !is_out_of_resources(source),
            Self::Corrupt { .. } | Self::Newer { .. } | Self::Foreign { .. } | Self::WrongState(_) => true,
        }
    }

    /// Whether the file is there, but its data is corrupt or cannot be read from the disk.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_unreadable(source),
            Self::Corrupt { .. } => true,
            Self::Newer { .. } | Self::Foreign { .. } | Self::WrongState(_) => false,
        }
    }

    /// Whether the disk has no space left.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_disk_full(source))
    }
}

/// Why a chunk of a snapshot is rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// The chunk starts past the next expected offset. The receiver's state is unchanged.
    #[error("snapshot chunk out of order: got offset {offset}, expected {next_offset}")]
    OutOfOrder {
        /// Where the chunk begins.
        offset: u64,
        /// The offset at which the next chunk must begin.
        next_offset: u64,
    },
    /// The chunk's checksum does not match. The receiver's state is unchanged.
    #[error("checksum mismatch in the snapshot chunk at offset {offset}")]
    Crc {
        /// Where the chunk begins.
        offset: u64,
    },
    /// The chunk extends past the snapshot's announced size. The receiver's state is unchanged.
    #[error(
        "snapshot chunk of {bytes} bytes at offset {offset} exceeds the announced size of {size_bytes} bytes"
    )]
    PastSize {
        /// Where the chunk begins.
        offset: u64,
        /// The chunk's length.
        bytes: u64,
        /// The snapshot's announced size.
        size_bytes: u64,
    },
    /// The disk does not have the space for a file of this size. Nothing was written.
    #[error("a snapshot of {size_bytes} bytes does not fit: the disk has {free_bytes} bytes left")]
    NoSpace {
        /// The snapshot's announced size.
        size_bytes: u64,
        /// The free space on the disk.
        free_bytes: u64,
    },
    /// Storing the snapshot failed. The transfer must be aborted.
    #[error(transparent)]
    Failed(#[from] SnapshotError),
}
