//! The fatal errors that halt a node.

use lograft_raft::Halt;
use lograft_storage::incidents::{IncidentKind, Incidents, IndexedHash};
use lograft_storage::{LogFailure, LogReport};
use lograft_types::{EntryId, LogIndex};

use crate::peers::stale_directory::DiskWatermark;
use crate::space::budget::OutOfMemory;

/// Why a node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HaltReason {
    /// A Raft safety property was violated.
    #[error(
        "{halt} ({names}). If the other members serve requests, move this member's data directory away, and run \
         `lograft member replace`"
    )]
    Protocol {
        /// The violation that the Raft core detected.
        halt: Halt,
        /// The member names of the nodes that the violation involves.
        names: String,
    },
    /// An entry holds a command that this version's state machine does not know. Skipping it would make the
    /// replicas diverge.
    #[error("entry {id} cannot be applied: {why}; if a newer version wrote it, upgrade this node")]
    UnknownCommand {
        /// The entry with the unknown command.
        id: EntryId,
        /// Why the command could not be applied.
        why: String,
    },
    /// The log cannot be read at an entry that this node must apply, or must replicate as the leader.
    #[error("entry {first} is needed but cannot be read from the log: {why}; check the disk")]
    UnreadableLog {
        /// The first entry requested.
        first: LogIndex,
        /// The read error.
        why: String,
    },
    /// An installed snapshot cannot be read, or does not match its header.
    #[error("cannot load the installed snapshot at index {index}: {why}; check the disk")]
    UnreadableSnapshot {
        /// The last index that the snapshot covers.
        index: LogIndex,
        /// The load error.
        why: String,
    },
    /// The state does not fit into the memory limit.
    #[error(transparent)]
    OutOfMemory(OutOfMemory),
    /// The state in memory does not match its own hash.
    #[error("the state in memory does not match its hash")]
    CorruptState,
    /// A majority of the voters has this hash, and this node has another.
    #[error("the state at index {} differs from the majority's", .0.index)]
    Diverged(IndexedHash),
    /// The data directory is stale: it lacks a term or entries that this node has acknowledged.
    #[error(
        "stale data directory: {witness} has seen this node reach term {} and acknowledge entry {}, but the \
         directory has an older term or a shorter log. It was restored from an old copy, or the disk lost writes, \
         so votes and entries that other members rely on are missing. If the newer directory still exists, start \
         from it; only if it is lost, run `lograft member replace {name}`. But if you \
         sent that term to {witness} by hand, nothing is lost: restart {witness}, then this node",
        watermark.term,
        watermark.acknowledged
    )]
    Outdated {
        /// This node's name.
        name: String,
        /// The name of the peer that has seen this node in a newer state than the data directory holds.
        witness: String,
        /// The highest term and the last committed entry that the reporting peer has seen this node confirm.
        watermark: DiskWatermark,
    },
    /// This node bootstrapped a single-node cluster at the address of another cluster's member.
    #[error(
        "this node bootstrapped a single-node cluster, but its address belongs to a member of another cluster: {0}"
    )]
    Displaced(String),
    /// The cluster has continued with other data. Holds the explanation and the remedy.
    #[error("{0}")]
    Dismissed(String),
    /// The log could not be written or flushed. Its contents are uncertain until recovery has read it.
    #[error("the log failed: {0}. No further writes are acknowledged; repair the disk and restart the node")]
    LogFailed(String),
    /// The data directory was removed or replaced while the node was running. Restarting from the current directory
    /// could serve stale state or bootstrap a new cluster.
    #[error(
        "the data directory was removed or replaced while the node ran ({0}): restore the original directory before \
         restarting the node; if it is lost, see `lograft help troubleshooting`, \"A data directory is lost\""
    )]
    DirectoryLost(String),
}

impl HaltReason {
    /// If the next start can repair the cause, records it in `incidents` and returns its kind.
    pub fn record(&self, incidents: &mut Incidents, time_ms: u64) -> Option<IncidentKind> {
        let kind = match self {
            Self::CorruptState => IncidentKind::Memory,
            Self::Diverged(expected) => {
                incidents.expected = Some(*expected);
                IncidentKind::Divergence
            }
            Self::UnreadableLog { .. } => IncidentKind::Log,
            Self::UnreadableSnapshot { .. } => IncidentKind::Snapshot,
            Self::Protocol { .. }
            | Self::UnknownCommand { .. }
            | Self::OutOfMemory(_)
            | Self::Outdated { .. }
            | Self::Displaced(_)
            | Self::Dismissed(_)
            | Self::LogFailed(_)
            | Self::DirectoryLost(_) => return None,
        };
        incidents.detected(kind, self.to_string(), time_ms);
        Some(kind)
    }

    /// Returns the halt reason if `report` shows a log failure.
    pub fn from_log_report(report: &LogReport) -> Option<Self> {
        Some(match report.failed.clone()? {
            LogFailure::Broken(why) => Self::LogFailed(why),
            LogFailure::DirectoryLost(why) => Self::DirectoryLost(why),
        })
    }
}
