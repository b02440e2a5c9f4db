//! The conditions under which a node rejects all writes or cannot store them.
//!
//! The node's status, the health checks and `lograft doctor` report these conditions. Errors that
//! depend on the client or the request, such as overload, are not among them.
//!
//! `Node::write_blockers` detects the conditions within the node. The server adds `ShuttingDown` and `AuditLog`.

/// A condition that blocks writes. Its error messages omit member names and file paths, because health checks return
/// these messages to unauthenticated clients.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteBlocker {
    /// No leader is known, so writes wait until one is elected or they time out.
    #[error("no leader is known")]
    NoLeader,
    /// The node is shutting down: it hands over leadership, and then rejects all requests.
    #[error("the node is shutting down")]
    ShuttingDown,
    /// This node's disk is full. As the leader it accepts only deletes; as a follower it falls behind.
    #[error("the disk is full, or the data directory cannot be written")]
    DiskFull,
    /// The leader has disk space, but accepts only deletes because too few voters have space to form a quorum.
    #[error("too few voters have disk space to form a quorum")]
    QuorumDiskFull {
        /// The names of the voters whose disks are full.
        nodes: String,
    },
    /// The leader accepts only deletes, because the data has reached the space quota.
    #[error("the data has reached the space quota (ALARM NOSPACE)")]
    QuotaExceeded,
    /// Writes that add data are refused, because the data fills the memory of the smallest voter.
    #[error("the data has reached the limit that memory allows (ALARM NOSPACE)")]
    MemoryFull,
    /// A flush of the log has not finished within an election timeout.
    #[error("the disk is stalled: a log flush has not completed")]
    DiskStuck,
    /// This leader has uncommitted entries, and its commit index has not advanced for several election timeouts.
    #[error("a quorum responds to heartbeats, but does not acknowledge new entries")]
    CommitStalled,
    /// The members' state hashes differ at equal indexes, and no majority agrees on one. This is etcd's CORRUPT alarm.
    #[error("the members' states differ, and no majority agrees")]
    Corrupt,
    /// `--audit-log-required` is set, and the last attempt to write to the audit log failed.
    #[error("the audit log cannot be written, and --audit-log-required is set: {error}")]
    AuditLog {
        /// The error of the operating system.
        error: String,
    },
}
