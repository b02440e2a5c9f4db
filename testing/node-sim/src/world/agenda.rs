//! The types of scheduled events and of pending peer requests.

use lograft_node::{Event, Load};
use lograft_raft::AppendEntries;
use lograft_storage::LogReport;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{EntryId, LogIndex, Membership, NodeId};

use crate::checks::Named;
use crate::network::{Packet, Requester};

/// A scheduled event. An event with a `generation` is ignored if that process has exited.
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
    /// The log appends the writes that its node has queued.
    Append {
        at: usize,
        generation: u64,
    },
    Flush {
        at: usize,
        generation: u64,
    },
    /// A flush completion is reported to the node.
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
    /// The forwarding node is notified that its forwarded request was lost.
    ForwardLost(Requester),
    /// A non-leader's clock jumps ahead.
    TickBurst {
        at: usize,
        generation: u64,
        ticks: u64,
    },
    /// A node is notified of an external event, such as a handshake or a failed transfer.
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
    /// The next step of writing a snapshot.
    SnapshotStep {
        at: usize,
        generation: u64,
    },
    /// An installed snapshot is loaded.
    LoadSnapshot {
        at: usize,
        generation: u64,
        id: SnapshotId,
    },
    /// Obsolete snapshots are removed.
    Prune {
        at: usize,
        generation: u64,
        kept: Vec<LogIndex>,
    },
    /// The next step of a snapshot transfer.
    TransferStep(u64),
    LinksHeal,
    /// A node attempts a handshake with a peer.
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
    /// A new data directory joins as a member of this configuration.
    Join {
        at: usize,
        incarnation: u64,
        membership: Membership,
    },
    /// An operator replaces a member that has lost its disk.
    Replace {
        at: usize,
    },
    /// The leader is cut off so that the favourite can lead again, unless the favourite leads already.
    Overthrow {
        favourite: usize,
    },
    Ask,
    Fault,
    Corrupt,
    /// The next step of a repair.
    Repair {
        at: usize,
        generation: u64,
    },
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

/// When the log will append the writes that its node has queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Append {
    /// At a scheduled [`SimEvent::Append`].
    Planned,
    /// When the flush in progress completes.
    AfterFlush,
}

/// A peer's request that a node must answer.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) at: usize,
    pub(super) requester: NodeId,
    /// The entry ids of an AppendEntries request; `None` for any other request.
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
    /// A removed member, which must not be granted a vote.
    Removed,
    /// A node that uses a member's id, but not that member's pinned data directory.
    Impostor,
    /// A node that claims to lead a term that already has a leader.
    SecondLeader,
}
