//! Startup errors, each with a remedy for the operator.

use std::path::PathBuf;

use crate::data_dir::DataDirError;
use crate::data_dir::recover::RecoverError;
use crate::peer::join::JoinRefusal;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(DataDirError),
    /// An embedded node was corrupt too often.
    #[error("{0}")]
    OutOfService(String),
    /// A setting, or the file that it names, cannot be used. The message says which, and why.
    #[error("{0}")]
    Setting(String),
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
    /// The audit log cannot be opened.
    #[error("cannot open the audit log {path} (--audit-log): {source}")]
    AuditLog {
        /// The path from `--audit-log`.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// A setting needs code that was not compiled.
    #[error(
        "{setting} needs the Cargo feature `{feature}`: enable it for the lograft dependency in Cargo.toml"
    )]
    MissingCargoFeature {
        /// The flag, or the kind of its value.
        setting: &'static str,
        /// The feature's name.
        feature: &'static str,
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

impl<E: Into<DataDirError>> From<E> for StartError {
    fn from(error: E) -> Self {
        Self::DataDir(error.into())
    }
}
