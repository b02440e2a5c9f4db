//! The conditions under which a node rejects all writes or cannot store them.
//!
//! The write path decides by these conditions, and the status, the health checks and the doctor report it. Limits
//! that depend on the caller or the request, such as quotas and overload, are not part of it.

/// A condition that blocks writes. The messages name no member and no path, because unauthenticated health checks
/// return them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteBlocker {
    /// Writes wait for a leader until they time out.
    #[error("no leader is known")]
    NoLeader,
    /// The node hands over leadership, and then rejects all requests.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// A leader accepts only deletes, and a follower falls behind.
    #[error("the disk is full, or the data directory cannot be written")]
    DiskFull,
    /// This leader has space, but accepts only deletes because no quorum has.
    #[error("too few voters have disk space to form a quorum")]
    QuorumDiskFull {
        /// The names of the voters whose disks are full.
        nodes: String,
    },
    /// A flush of the log has not finished within an election timeout.
    #[error("the disk does not finish a flush")]
    DiskStuck,
    /// `--audit-log-required` is set, and the last attempt to write to the audit log failed.
    #[error("the audit log cannot be written, and --audit-log-required is given: {error}")]
    AuditLog {
        /// The error of the operating system.
        error: String,
    },
}
