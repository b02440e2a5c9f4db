//! Why no node can start from a data directory, each with a remedy for the operator.

use std::path::PathBuf;

use lograft_config::ConfigError;
use lograft_node::space::budget::OutOfMemory;
use lograft_node::{LoadError, RepairError};
use lograft_storage::snapshot::SnapshotError;
use lograft_storage::{DirectoryError, LogError};

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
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
    /// The state does not fit into the memory limit.
    #[error(transparent)]
    OutOfMemory(OutOfMemory),
    /// The state cannot be rebuilt with less history.
    #[error(transparent)]
    Rebuild(#[from] RepairError),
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
    /// A directory from before release 0.2 cannot be converted.
    #[error(
        "cannot convert data directory {path}, which was not changed: {why}. It needs free space for \
         a copy of its data. If its files are corrupt, pass the directories of the other members to `lograft recover`"
    )]
    Conversion {
        /// The data directory.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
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
    /// The node has stopped because its cluster has continued with other data.
    #[error("{file} keeps this node from starting: {why}")]
    Dismissed {
        /// The file that records this.
        file: PathBuf,
        /// The message with which the node has stopped.
        why: String,
    },
    /// The node was removed from its cluster.
    #[error(
        "the node with the data directory {path} was removed from its cluster: delete the directory. Or add the \
         member again at the same peer URL with `lograft member add`, and restart the node"
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
    },
    /// The data directory is a stale copy: it lacks votes or entries that the node has already acknowledged.
    #[error(
        "{path} is an outdated copy that lacks votes or entries which the node has acknowledged: if the newer \
         directory still exists, start the node with it; only if it is lost, run `lograft member \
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
}

impl DataDirError {
    /// Whether the node has stopped for good, so that another start would fail in the same way.
    pub const fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::Dismissed { .. } | Self::Removed { .. } | Self::Outdated { .. } | Self::Displaced { .. }
        )
    }
}

impl From<LoadError> for DataDirError {
    fn from(error: LoadError) -> Self {
        match error {
            LoadError::Snapshot(error) => Self::Snapshot(error),
            LoadError::OutOfMemory(error) => Self::OutOfMemory(error),
        }
    }
}
