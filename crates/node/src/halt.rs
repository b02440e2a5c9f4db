//! Why a node stops by itself.

use lograft_raft::Halt;
use lograft_storage::{LogFailure, LogReport};
use lograft_types::{EntryId, LogIndex};

use crate::stale_directory::DiskWatermark;

/// Why a node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HaltReason {
    /// A promise of the protocol was broken.
    #[error("{halt} ({names})")]
    Protocol {
        /// What the core found.
        halt: Halt,
        /// The names of the nodes in `halt`.
        names: String,
    },
    /// An entry holds a command that this version's state machine does not know. Skipping it would make the
    /// replicas diverge.
    #[error("entry {id} cannot be applied: {why}: was it written by a newer version? Run that version here")]
    UnknownCommand {
        /// Which entry.
        id: EntryId,
        /// What is wrong with it.
        why: String,
    },
    /// Entries that are to be applied, or that only this node could send, cannot be read back.
    #[error("entry {first} is needed but cannot be read from the log: {why}: check the disk")]
    UnreadableLog {
        /// The first entry requested.
        first: LogIndex,
        /// What the log said.
        why: String,
    },
    /// An installed database file cannot be read back, or does not match its header.
    #[error(
        "the database file up to entry {index} was installed, and cannot be loaded: {why}: check the disk"
    )]
    UnreadableSnapshot {
        /// The last entry that it covers.
        index: LogIndex,
        /// What is wrong.
        why: String,
    },
    /// The data directory lacks what this node has promised.
    #[error(
        "this data directory is older than its node: {witness} has heard it speak in term {}, and acknowledge entry {}; it \
         was put back from a copy, or its disk has lost writes. It has forgotten votes and entries that others count on: \
         if the newer directory still exists, start that one, and delete this copy; only if it is lost, `lograft member \
         replace {name}` makes room for a new one",
        watermark.term,
        watermark.acknowledged
    )]
    Outdated {
        /// This node.
        name: String,
        /// The name of the node that remembers.
        witness: String,
        /// What it remembers.
        watermark: DiskWatermark,
    },
    /// This node founded a cluster by itself, in the place of a member of another one.
    #[error("this node founded a cluster by itself, and its address belongs to another one: {0}")]
    Displaced(String),
    /// The log could not be written or flushed. What it holds is uncertain until recovery has read it.
    #[error("the log failed: {0}: nothing more is acknowledged; repair the disk and start the node again")]
    LogFailed(String),
    /// The data directory was removed while the node ran, or another one was put in its place. A start with what is there now
    /// could serve an older state, or found a new cluster.
    #[error(
        "the data directory was removed or replaced while the node ran ({0}): put the original one back before you start the \
         node again; if it is lost, see \"A data directory is gone\" in OPERATIONS.md"
    )]
    DirectoryLost(String),
}

impl HaltReason {
    /// Why the node must stop, if its log has failed.
    pub fn from_log_report(report: &LogReport) -> Option<Self> {
        Some(match report.failed.clone()? {
            LogFailure::Broken(why) => Self::LogFailed(why),
            LogFailure::DirectoryLost(why) => Self::DirectoryLost(why),
        })
    }
}
