//! Errors of the log and its readers.

use std::io;
use std::path::PathBuf;

use lograft_types::{EntryId, Identity, LogIndex};

/// Safe advice for a corrupt directory. A member that starts with less than it acknowledged can take part in an
/// election that drops acknowledged writes, so advice to wipe or to replace the directory would lose data.
const KEEP: &str = "Keep this data directory: replacing it with an empty one or an older copy can lose \
                    acknowledged writes. A node that starts with it tries to fetch what it has lost from the other \
                    members";

/// Why the log cannot be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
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
    /// Durable log data is corrupt or missing. Recovery changed nothing.
    #[error(
        "the log is corrupt: {file} at offset {offset} (after index {index}): {reason}. Nothing was changed. {KEEP}; \
         `lograft log DIR` shows what can still be read"
    )]
    Corrupt {
        /// The path of the affected file.
        file: PathBuf,
        /// The byte offset of the corruption in the file.
        offset: u64,
        /// The last entry before the corruption.
        index: LogIndex,
        /// A description of the problem.
        reason: String,
    },
    /// Entries are missing between the snapshot and the start of the log.
    #[error(
        "{dir} is missing log entries {} to {log_start}: the newest intact snapshot ends at index {snapshot}, and \
         the log begins after {log_start}. Nothing was changed. {KEEP}; `lograft verify DIR` lists the intact files",
        snapshot.next()
    )]
    Gap {
        /// The data directory.
        dir: PathBuf,
        /// The index before the log's first entry.
        log_start: LogIndex,
        /// The snapshot's last included index; 0 without a snapshot.
        snapshot: LogIndex,
    },
    /// The log and the snapshot come from different histories.
    #[error(
        "{dir} is corrupt: committed log entry {log} conflicts with the snapshot's last entry {snapshot}. \
         Nothing was changed. {KEEP}"
    )]
    Contradiction {
        /// The data directory.
        dir: PathBuf,
        /// The log's committed entry at the snapshot's index.
        log: EntryId,
        /// The snapshot's last included entry.
        snapshot: EntryId,
    },
    /// A newer version of Lograft wrote the segment.
    #[error(
        "{file} has format {found}, but this version supports formats up to {known}: use a newer lograft"
    )]
    Newer {
        /// The path of the affected file.
        file: PathBuf,
        /// The format version found on disk.
        found: u32,
        /// The newest format version that this build supports.
        known: u32,
    },
    /// The log belongs to another node.
    #[error(
        "{file} belongs to node {} of cluster {}, but this is node {} of cluster {}: use this node's data directory",
        found.node, found.cluster, expected.node, expected.cluster
    )]
    Foreign {
        /// The path of the affected file.
        file: PathBuf,
        /// The identity in the segment header.
        found: Identity,
        /// This node's identity.
        expected: Identity,
    },
    /// The segment sizes or the reserve are invalid.
    #[error("invalid log options (segments of {min} to {max} bytes, reserve of {reserve} bytes): {reason}")]
    Options {
        /// The minimum segment size, in bytes.
        min: u64,
        /// The maximum segment size, in bytes.
        max: u64,
        /// The space reserved for terms, votes and no-op entries, in bytes.
        reserve: u64,
        /// A description of the problem.
        reason: &'static str,
    },
    /// The write does not fit: nothing of it was written. It may be tried again once a segment is prepared.
    #[error(
        "no space in the log for a write of {bytes} bytes: the next segment is not ready (not preallocated yet)"
    )]
    NoSpace {
        /// The space that the write needs.
        bytes: u64,
    },
    /// The write does not continue the log: nothing of it was written. This is a bug in the caller.
    #[error("write out of order: {0}")]
    OutOfOrder(String),
    /// An earlier write or flush failed. The state on disk is unknown, so the log refuses all further writes.
    #[error("the log is closed after a failure: {0}")]
    Poisoned(String),
}

/// Why entries could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The entry was compacted.
    #[error("entry {index} was compacted: the log begins after {log_start}")]
    Gone {
        /// The index of the requested entry.
        index: LogIndex,
        /// The index before the log's first entry.
        log_start: LogIndex,
    },
    /// The index is past the end of the log, possibly after a truncation.
    #[error("there is no entry {index}: the log ends at {last}")]
    PastEnd {
        /// The index of the requested entry.
        index: LogIndex,
        /// The log's last index.
        last: LogIndex,
    },
    /// The entry was replaced by a conflicting one during the read.
    #[error("log entry {index} was replaced during the read")]
    Replaced {
        /// The index of the requested entry.
        index: LogIndex,
    },
    /// The entry's record on disk is corrupt.
    #[error("entry {index} is corrupt: {file} at offset {offset}")]
    Corrupt {
        /// The index of the requested entry.
        index: LogIndex,
        /// The path of the affected file.
        file: PathBuf,
        /// The byte offset of the corruption in the file.
        offset: u64,
    },
    /// An I/O operation failed.
    #[error("cannot read {path}: {source}")]
    Io {
        /// The path of the affected file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl LogError {
    /// Whether durable data is corrupt or missing. If so, describes it without advice.
    pub fn corruption(&self) -> Option<String> {
        match self {
            Self::Corrupt { file, offset, reason, .. } => {
                Some(format!("{} at offset {offset}: {reason}", file.display()))
            }
            Self::Gap { log_start, snapshot, .. } => Some(format!(
                "neither the log nor an intact snapshot has entries {} to {log_start}",
                snapshot.next()
            )),
            Self::Io { action, source, .. } => {
                (*action == "read" && lograft_os::is_unreadable(source)).then(|| self.to_string())
            }
            Self::Contradiction { .. }
            | Self::Newer { .. }
            | Self::Foreign { .. }
            | Self::Options { .. }
            | Self::NoSpace { .. }
            | Self::OutOfOrder(_)
            | Self::Poisoned(_) => None,
        }
    }

    /// Whether a flush found that the segment was removed or replaced: see [`lograft_os::Segment::flush`].
    pub(super) fn is_directory_lost(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::StaleNetworkFileHandle)
    }

    /// Returns a `map_err` closure that adds the operation and the path to an I/O error.
    pub(super) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }
}
