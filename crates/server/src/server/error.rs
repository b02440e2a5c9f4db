//! Why a node does not start, and what its operator can do.

use std::path::PathBuf;

use lograft_storage::snapshot::SnapshotError;
use lograft_storage::{DirectoryError, LogError};

use crate::peer::join::JoinRefusal;
use lograft_config::ConfigError;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The path of the data directory contains a symbolic link that cannot be resolved.
    #[error("cannot use the data directory: {0}")]
    DanglingSymlink(std::io::Error),
    /// The data directory belongs to another node, cluster or configuration.
    #[error(transparent)]
    Identity(#[from] ConfigError),
    /// The database files cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log is damaged.
    #[error("{error}. {advice} (docs/OPERATIONS.md, \"A log is damaged\")")]
    CorruptLog {
        /// What is wrong, and where.
        error: LogError,
        /// What to do if it cannot be repaired.
        advice: String,
    },
    /// The cluster exists, and does not wait for this data directory.
    #[error(transparent)]
    NotAwaited(#[from] JoinRefusal),
    /// A restored directory has lost its backup before the first start.
    #[error(
        "{path} was restored from a backup, and the database file with it cannot be used: {why}: move the directory away, and \
         restore the backup again"
    )]
    BackupLost {
        /// The data directory.
        path: PathBuf,
        /// What is wrong with the file.
        why: String,
    },
    /// The node was removed from its cluster.
    #[error(
        "the node of {path} was removed from its cluster: delete the directory. If it was replaced, start the node with a new \
         one; otherwise `lograft member add` makes room for a new node"
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory is an older copy.
    #[error(
        "{path} is older than its node, which has promised more: if the newer directory still exists, start that one, and \
         delete this copy; only if it is lost, `lograft member replace {name}` makes room for a new one"
    )]
    Outdated {
        /// The data directory.
        path: PathBuf,
        /// The node.
        name: String,
    },
    /// The node founded a cluster by itself in the place of a member.
    #[error(
        "{path} is of a cluster that its node founded by itself, at the address of {name} of another cluster: move it away, and \
         follow the advice of that cluster (`lograft member replace {name}`); if it is meant to be a cluster of its own, \
         start it at another peer URL"
    )]
    Displaced {
        /// The data directory.
        path: PathBuf,
        /// The node.
        name: String,
    },
    /// The files for TLS cannot be used.
    #[error("TLS for {audience}: {why}")]
    Tls {
        /// Clients or peers.
        audience: &'static str,
        /// Which file, and what is wrong with it.
        why: String,
    },
    /// The file for the audit lines cannot be opened.
    #[error("cannot open {path}, which --audit-log names: {source}")]
    AuditLog {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// Traces cannot be sent.
    #[error("cannot send traces to {url}, which --otlp-endpoint names: {why}")]
    Collector {
        /// The collector.
        url: String,
        /// What is wrong with it.
        why: String,
    },
    /// An address cannot be listened on.
    #[error(
        "cannot listen on {address} for {what}: {source}: is another program using the port? Choose another with {flag}"
    )]
    Listen {
        /// The address.
        address: String,
        /// Clients or peers.
        what: &'static str,
        /// The flag that sets it.
        flag: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
}
