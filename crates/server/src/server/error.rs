//! Startup errors, each with a remedy for the operator.

use std::path::PathBuf;

use lograft_node::LoadError;
use lograft_node::budget::OutOfMemory;
use lograft_storage::snapshot::SnapshotError;
use lograft_storage::{DirectoryError, LogError};

use crate::offline::recover::RecoverError;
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
    /// The snapshots cannot be loaded.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// An embedded node was corrupt too often.
    #[error("{0}")]
    OutOfService(String),
    /// The state does not fit into the memory limit.
    #[error(transparent)]
    OutOfMemory(OutOfMemory),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The data directory of an etcd member cannot be taken over.
    #[error(
        "cannot take over etcd's data in {path}: {why}. etcd's files are unchanged. If the files are the cause, \
         start etcd again, write any key, stop it cleanly, and retry. Or run `etcdctl snapshot save`, and restore that file for \
         every member with `etcdutl snapshot restore` (`lograft help migrating-from-etcd`)"
    )]
    Takeover {
        /// The data directory.
        path: PathBuf,
        /// What is wrong or uncertain.
        why: String,
    },
    /// The file with the keys of the backup cannot be used.
    #[error("{0}")]
    BackupKey(String),
    /// `--force-new-cluster` has failed.
    #[error("nothing was recovered: {0}")]
    Recovery(Box<RecoverError>),
    /// The members of a restored cluster have incompatible states.
    #[error("{0}. Restore all members again, into empty directories")]
    Disagreement(String),
    /// The only member of a cluster has lost entries.
    #[error(
        "the data is corrupt: {corruption}. This node has lost {entries}, and knows no other member that could have a \
         copy. Keep this data directory: starting without it would lose acknowledged writes. Either accept the loss with \
         `lograft recover {path}`, which keeps all earlier writes, or restore your newest backup \
         (`lograft help troubleshooting`, \"A log is corrupt\")"
    )]
    LostEntries {
        /// The kind and location of the corruption.
        corruption: String,
        /// The indexes of the entries.
        entries: String,
        /// The data directory.
        path: PathBuf,
    },
    /// The repair of a corrupt data directory has failed.
    #[error(
        "the data is corrupt ({corruption}), and the repair has failed: {source}. If the disk is full, free space and \
         start the node again. Otherwise, if the other members are a majority, move the directory away and run `lograft \
         member replace {name}` (`lograft help troubleshooting`, \"A log is corrupt\")"
    )]
    Repair {
        /// The kind and location of the corruption.
        corruption: String,
        /// The member's name.
        name: String,
        /// Why the repair has failed.
        source: Box<lograft_node::RepairError>,
    },
    /// The cluster already exists, and does not expect a node with this data directory.
    #[error(transparent)]
    NotAwaited(#[from] JoinRefusal),
    /// The snapshot of a restored directory was lost or corrupted before the first start.
    #[error(
        "{path} was restored from a backup, but its snapshot is unusable: {why}; move the directory away, and restore \
         the backup again"
    )]
    BackupLost {
        /// The data directory.
        path: PathBuf,
        /// Why the snapshot is unusable.
        why: String,
    },
    /// The node was removed from its cluster.
    #[error(
        "the node with the data directory {path} was removed from its cluster: delete the directory. If the member \
         was replaced, start the node with an empty directory; otherwise add a new member with `lograft member \
         add`"
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
    },
    /// The data directory is a stale copy: it lacks votes or entries that the node has already acknowledged.
    #[error(
        "{path} is an outdated copy that lacks votes or entries which the node has acknowledged: if the newer \
         directory still exists, start the node with it and delete this copy; only if it is lost, run `lograft member \
         replace {name}` and start with an empty directory"
    )]
    Outdated {
        /// The data directory.
        path: PathBuf,
        /// The member's name.
        name: String,
    },
    /// The node bootstrapped a single-node cluster at an address that belongs to a member of another cluster.
    #[error(
        "the data directory {path} belongs to a single-node cluster that this node bootstrapped alone, but another \
         cluster expects its member {name} at this node's address. To join the other cluster, move the directory \
         away and run `lograft member replace {name}`; to keep a separate cluster, start the node at another peer \
         URL"
    )]
    Displaced {
        /// The data directory.
        path: PathBuf,
        /// The member's name.
        name: String,
    },
    /// The files for TLS cannot be used.
    #[error("TLS for {audience}: {why}")]
    Tls {
        /// The port's name: `clients`, `peers` or `observers`.
        audience: &'static str,
        /// A message that names the TLS file and describes its problem.
        why: String,
    },
    /// The audit log cannot be opened.
    #[error("cannot open the audit log {path} (--audit-log): {source}")]
    AuditLog {
        /// The path from `--audit-log`.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The settings for the continuous backup are invalid.
    #[error("cannot use --backup-url: {0}")]
    BackupUrl(std::io::Error),
    /// Traces cannot be sent.
    #[error("cannot send traces to {url} (--otlp-endpoint): {why}")]
    Collector {
        /// The collector's URL, from `--otlp-endpoint`.
        url: String,
        /// Why the exporter could not be created.
        why: String,
    },
    /// An address cannot be listened on.
    #[error(
        "cannot listen on {address} for {what}: {source}; if the port is in use, choose another with {flag}"
    )]
    Listen {
        /// The socket address that could not be bound.
        address: String,
        /// The port's name: `clients`, `peers` or `observers`.
        what: &'static str,
        /// The flag that sets the address.
        flag: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

impl From<LoadError> for StartError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Snapshot(error) => Self::Snapshot(error),
            LoadError::OutOfMemory(error) => Self::OutOfMemory(error),
        }
    }
}
