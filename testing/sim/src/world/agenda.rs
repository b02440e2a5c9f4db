//! What is planned, and what is under way between two events.

use lograft_node::{Event, Load};
use lograft_raft::AppendEntries;
use lograft_storage::LogReport;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{EntryId, LogIndex, Membership, NodeId};

use crate::checks::Named;
use crate::network::{Packet, Requester};

/// A planned event. If it belongs to one life of a node, it is void in the next.
#[derive(Clone, Debug)]
pub(super) enum SimEvent {
    Tick {
        at: usize,
        generation: u64,
    },
    Turn {
        at: usize,
        generation: u64,
    },
    /// A log appends what its node has handed in.
    Append {
        at: usize,
        generation: u64,
    },
    Flush {
        at: usize,
        generation: u64,
    },
    /// A node learns that a flush has ended.
    Report {
        at: usize,
        generation: u64,
        report: LogReport,
        /// The last entry that the flush covered.
        last: EntryId,
    },
    Load {
        at: usize,
        generation: u64,
        load: Load,
    },
    /// Entries for a peer are read from the log and sent.
    Depart {
        at: usize,
        generation: u64,
        to: NodeId,
        request: AppendEntries,
    },
    Deliver(Packet),
    /// An asker learns that its forwarded request was lost.
    ForwardLost(Requester),
    /// The clock of a node that does not lead runs ahead.
    TickBurst {
        at: usize,
        generation: u64,
        ticks: u64,
    },
    /// A node learns of an event outside it, such as a handshake or a failed transfer.
    Notice {
        at: usize,
        generation: u64,
        event: Box<Event>,
    },
    /// The process is asked to stop.
    Stop {
        at: usize,
        generation: u64,
    },
    PowerCut {
        at: usize,
        generation: u64,
    },
    /// The next step of writing a database file.
    SnapshotStep {
        at: usize,
        generation: u64,
    },
    /// An installed database file is loaded.
    LoadDatabase {
        at: usize,
        generation: u64,
        id: SnapshotId,
    },
    /// Database files that nobody needs are removed.
    Prune {
        at: usize,
        generation: u64,
        kept: Vec<LogIndex>,
    },
    /// The next step of a transfer.
    TransferStep(u64),
    LinksHeal,
    /// A node and one of its peers introduce themselves.
    Handshake {
        at: usize,
        generation: u64,
        to: NodeId,
    },
    /// A new data directory asks a member whether it may join.
    AskToJoin {
        at: usize,
        incarnation: u64,
    },
    /// The new data directory may join, as a member of this configuration.
    Join {
        at: usize,
        incarnation: u64,
        membership: Membership,
    },
    /// A member that lost its disk is given up for a new one.
    Replace {
        at: usize,
    },
    /// The leader is cut off so that the favourite can lead again, unless the favourite leads already.
    Overthrow {
        favourite: usize,
    },
    Ask,
    Fault,
    DiskFreed {
        at: usize,
    },
    DiskFast {
        at: usize,
    },
    Restart {
        at: usize,
    },
}

/// When a log appends what its node has handed in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Append {
    /// An event is planned.
    Planned,
    /// The log is busy with a flush.
    AfterFlush,
}

/// A peer's request that a node must answer.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) at: usize,
    pub(super) requester: NodeId,
    /// What an append named; `None` for any other request.
    pub(super) named: Option<Named>,
    /// The transfer that the request belongs to, if any.
    pub(super) transfer: Option<u64>,
    /// Decides whether the node must refuse the request.
    pub(super) sender: Sender,
}

/// What the receiving node knows of the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    Honest,
    /// It was removed, so it gets no vote.
    Removed,
    /// It speaks for a data directory that is not its own.
    Impostor,
    /// It claims to lead a term that has a leader.
    SecondLeader,
}
