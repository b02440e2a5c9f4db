//! The core's inputs and outputs: [`Input`] and [`Effects`], by value.

use lograft_types::{EntryId, HardState, LogIndex, NodeId, Term, WriteSeq};

use super::message::{Outgoing, ReplyTo, Request, Response};
use super::quorum::Configuration;

/// Everything that the core reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The logical clock advanced by one tick.
    Tick,
    /// A peer sent a request.
    Request {
        /// The sender. It need not be in this node's configuration, which may be out of date (thesis §4.1).
        from: NodeId,
        /// An opaque token that the core copies into the response.
        reply_to: ReplyTo,
        /// The request.
        request: Request,
    },
    /// A peer responded.
    Response {
        /// The responding peer.
        from: NodeId,
        /// The peer's response.
        response: Response,
    },
    /// Commands for the log. Only valid while [`super::Raft::takes_proposals`]. [`Effects::write`] holds their indexes.
    Propose {
        /// The payloads' sizes, in order; not empty.
        sizes_bytes: Vec<u32>,
    },
    /// Proposes a configuration: either [`super::Raft::due_configuration`] or a joint configuration that starts a
    /// membership change. If [`super::Raft::may_configure`] allows it, [`Effects::write`] holds its index; otherwise
    /// the input is ignored.
    Configure {
        /// The configuration. It is in force as soon as it is in the log.
        configuration: Configuration,
        /// The size of the entry's payload, in bytes.
        size_bytes: u32,
    },
    /// Linearizable reads need a read index. Only valid while this node leads.
    Read {
        /// Identifies these reads; never reused in the life of this core.
        id: ReadId,
    },
    /// The log is durable up to and including this write.
    Persisted {
        /// The last write that the flush covered.
        write: WriteSeq,
    },
    /// The caller's failure detector started or stopped suspecting the leader of the current term. A node still accepts
    /// entries from a suspected leader, but campaigns and votes as if it had no leader. A new term clears the
    /// suspicion.
    Suspect {
        /// Whether the leader is now suspected.
        is_suspected: bool,
    },
    /// The connection to a peer broke: all requests in flight are lost and will not be answered. A snapshot transfer
    /// uses its own connection and may continue.
    LinkLost {
        /// The disconnected peer.
        to: NodeId,
    },
    /// A snapshot transfer requested by [`Effects::snapshots`] ended without a response to its
    /// [`super::InstallSnapshot`]. Every transfer must end with a response or with this input; otherwise the peer is
    /// never sent another snapshot.
    SnapshotFailed {
        /// The snapshot's recipient.
        to: NodeId,
        /// The term in which the transfer was requested.
        term: Term,
    },
    /// Hand leadership over to this peer. Nothing happens unless [`super::Raft::may_hand_over_to`] allows it.
    HandOver {
        /// The intended successor.
        to: NodeId,
    },
    /// The log's disk became full, or has free space again.
    DiskFull {
        /// Whether the disk is now full.
        full: bool,
    },
    /// This node started or finished loading an installed snapshot. It has no state machine while loading.
    Loading {
        /// Whether the snapshot is still being loaded.
        loading: bool,
    },
    /// This node is shutting down. If it is the leader, it transfers leadership.
    Leave,
    /// Compacts a log prefix that a snapshot covers. The caller may delete those entries after this step.
    Compact {
        /// The last index to discard; must be committed and durable. Ignored if it is already compacted.
        through: LogIndex,
    },
}

/// Identifies the linearizable reads of one turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReadId(pub u64);

/// What the caller must do after a step. Effects have no order among each other and each may be carried out at once:
/// the core itself withholds whatever has to wait for the disk until it receives [`Input::Persisted`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// A write for the log. Hand writes to the log in the order of the steps.
    pub write: Option<Write>,
    /// Messages to deliver.
    pub messages: Vec<Outgoing>,
    /// The new commit index, if it advanced: entries up to it may be applied.
    pub committed: Option<LogIndex>,
    /// The last entry covered by this step's [`super::InstallSnapshot`], if the snapshot was accepted. The caller must
    /// load the state machine from the snapshot, then apply later entries from the log.
    pub installed: Option<EntryId>,
    /// The peers that need entries which the leader has compacted. Send each a snapshot that reaches at least the log
    /// start. Within a term, a peer is not listed again until its transfer has ended. A transfer still running from an
    /// earlier term may be aborted or continued in this term. A transfer to a removed member ends without a report.
    pub snapshots: Vec<NodeId>,
    /// The outcomes of linearizable reads.
    pub reads: Vec<ReadOutcome>,
    /// A follower of this leader has lost entries that it had acknowledged.
    pub loss: Option<Loss>,
    /// The role, the term or the known leader changed.
    pub changed: bool,
    /// Set if a peer or the local disk violated a Raft safety guarantee. The caller must stop without modifying any
    /// data.
    pub halt: Option<Halt>,
}

/// A follower has lost log entries that it had acknowledged as durable to this leader: its disk was rolled back, or its
/// data directory was replaced. The leader resends the entries, but cannot detect what else the follower has lost,
/// such as a vote or entries that the leader does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The follower that lost entries.
    pub peer: NodeId,
    /// The last index that the follower had acknowledged.
    pub acknowledged: LogIndex,
    /// The last index that the follower may still have.
    pub kept: LogIndex,
}

/// A batch for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    /// The write's sequence number: one more than the previous write's.
    pub seq: WriteSeq,
    /// The term and vote to store, if they changed.
    pub hard_state: Option<HardState>,
    /// If set, discard the whole log and restart it after this entry, the last one in an installed snapshot. The
    /// snapshot must be durable under its final name before this write is. A write with a reset has no entries.
    pub reset: Option<EntryId>,
    /// The entries to append.
    pub entries: NewEntries,
}

/// Which entries a write appends. The step's caller holds the payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewEntries {
    /// No entries: the write only stores the hard state or resets the log.
    Nothing,
    /// The entries of this step's request, from this index to the request's last. They replace the log from `first`
    /// on.
    FromRequest {
        /// The index of the first entry to write.
        first: LogIndex,
    },
    /// The proposals of this step, all in the same term, at consecutive indexes.
    Proposals {
        /// The id of the first proposal's entry.
        first: EntryId,
    },
    /// The configuration proposed in this step.
    Configuration {
        /// The id of the configuration entry.
        id: EntryId,
    },
    /// The no-op entry with which a new leader starts its term.
    NoOp {
        /// The id of the no-op entry.
        id: EntryId,
    },
}

/// The outcome of the linearizable reads of one [`ReadId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Leadership is confirmed: the reads may be served once the state machine has applied the read index.
    ReadAt {
        /// The batch of reads that was confirmed.
        id: ReadId,
        /// The read index.
        index: LogIndex,
    },
    /// Leadership was lost before it was confirmed: retry the reads with the next leader.
    Lost {
        /// The batch of reads that failed.
        id: ReadId,
    },
}

/// Why the node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// A leader's entry conflicts with a locally committed entry, which Raft §5.4.3 rules out.
    #[error(
        "leader {from} sent entry {theirs}, which conflicts with committed entry {ours}: \
         the leader or this node has lost durable data; the local log was not modified"
    )]
    CommittedConflict {
        /// The leader that sent the conflicting entry.
        from: NodeId,
        /// The leader's entry.
        theirs: EntryId,
        /// The locally committed entry at the same index.
        ours: EntryId,
    },
    /// Two leaders in one term, which Raft §5.2 rules out.
    #[error("both {first} and {second} lead term {term}: some node has lost a persisted vote")]
    TwoLeaders {
        /// The term that has two leaders.
        term: Term,
        /// The leader that this node saw first.
        first: NodeId,
        /// The second node that claimed leadership.
        second: NodeId,
    },
}
