//! The core's inputs and outputs: [`Input`] and [`Effects`], by value.

use lograft_types::{EntryId, HardState, LogIndex, NodeId, Term, WriteSeq};

use super::message::{Outgoing, ReplyTo, Request, Response};
use super::quorum::Configuration;

/// Everything that the core reacts to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A unit of time has passed.
    Tick,
    /// A peer sent a request.
    Request {
        /// The peer. It need not be in this node's configuration, which may be behind (thesis §4.1).
        from: NodeId,
        /// Returned with the response.
        reply_to: ReplyTo,
        /// The request.
        request: Request,
    },
    /// A peer responded.
    Response {
        /// The peer.
        from: NodeId,
        /// Its response.
        response: Response,
    },
    /// Commands for the log. Only valid while [`super::Raft::takes_proposals`]. [`Effects::write`] holds their indexes.
    Propose {
        /// The payloads' sizes, in order; not empty.
        sizes_bytes: Vec<u32>,
    },
    /// A configuration for the log: the one that is due ([`super::Raft::due_configuration`]) or a joint one that begins
    /// a change. If [`super::Raft::may_configure`] allows it, [`Effects::write`] holds its index; if not, nothing
    /// happens.
    Configure {
        /// The configuration. It is in force as soon as it is in the log.
        configuration: Configuration,
        /// The payload's size.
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
    /// The caller's failure detector has begun or ceased to suspect the leader of the current term. A node that suspects
    /// its leader still takes entries from it, but campaigns and votes as if it had none. A suspicion ends with the term.
    Suspect {
        /// The new verdict.
        is_suspected: bool,
    },
    /// The link to this peer broke: everything in flight is lost and will not be answered. A transfer of a database
    /// file has a connection of its own and may go on.
    LinkLost {
        /// The peer.
        to: NodeId,
    },
    /// A transfer that [`Effects::snapshots`] asked for ended without a response to its
    /// [`super::InstallSnapshot`]. Every transfer must end in one of these two ways, or its peer never gets another
    /// one.
    SnapshotFailed {
        /// The peer.
        to: NodeId,
        /// The term in which the transfer was asked for.
        term: Term,
    },
    /// Hand leadership over to this peer. Nothing happens unless [`super::Raft::may_hand_over_to`] allows it.
    HandOver {
        /// The peer.
        to: NodeId,
    },
    /// The disk of the log has no space for more commands, or has space again.
    DiskFull {
        /// Whether it is full.
        full: bool,
    },
    /// This node has installed a database file and has no state until its content is loaded, or it has it now.
    Loading {
        /// Whether it is still being loaded.
        loading: bool,
    },
    /// This node is about to stop: if it leads, it hands over.
    Leave,
    /// Drop the entries up to this one, because a database file covers them. The caller may remove them after this
    /// step.
    Compact {
        /// The last of them: committed, and durable in the log. Nothing happens if they are gone already.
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
    /// The commit index has risen to this: entries up to it may be applied.
    pub committed: Option<LogIndex>,
    /// This step's [`super::InstallSnapshot`] is news: take the state from its file, which covers entries up to and
    /// including this one, and apply the entries after it from the log.
    pub installed: Option<EntryId>,
    /// These peers need entries that this leader's log no longer holds. Send each of them a database file that covers
    /// at least the entries up to the log start. The core does not name a peer again in the same term until its
    /// transfer has ended. A transfer that still runs from an earlier term ends, or goes on in this one. A transfer to
    /// a node that is no longer a member ends without a word.
    pub snapshots: Vec<NodeId>,
    /// The outcomes of linearizable reads.
    pub reads: Vec<ReadOutcome>,
    /// A follower of this leader has lost entries that it had acknowledged.
    pub loss: Option<Loss>,
    /// The role, the term or the known leader changed.
    pub changed: bool,
    /// Another node or this node's disk broke a promise of the protocol: stop, and touch nothing.
    pub halt: Option<Halt>,
}

/// A follower has lost log entries that it had acknowledged as durable to this leader. Its disk returned to an older
/// state, or somebody replaced its data directory. The leader sends the entries again, but cannot know what else the
/// follower has forgotten: a vote, or entries that only it and a minority held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The follower.
    pub peer: NodeId,
    /// The last entry that it had acknowledged.
    pub acknowledged: LogIndex,
    /// The last entry that it may still have.
    pub kept: LogIndex,
}

/// A batch for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    /// Its number: one more than the previous write's.
    pub seq: WriteSeq,
    /// The term and vote to store, if they changed.
    pub hard_state: Option<HardState>,
    /// Drop the whole log and begin anew after this entry, the last one that an installed file covers. That file must
    /// be durable under its name before this write is. The same write has no entries.
    pub reset: Option<EntryId>,
    /// The entries to append.
    pub entries: NewEntries,
}

/// Which entries a write appends. The step's caller holds the payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewEntries {
    /// None: only the hard state.
    Nothing,
    /// The entries of this step's request, from this index to the request's last. They replace the log from `first`
    /// on.
    FromRequest {
        /// The first one.
        first: LogIndex,
    },
    /// The proposals of this step, all in the same term, at consecutive indexes.
    Proposals {
        /// The first one.
        first: EntryId,
    },
    /// The configuration of this step.
    Configuration {
        /// Its id.
        id: EntryId,
    },
    /// A new leader's entry without a command.
    NoOp {
        /// Its id.
        id: EntryId,
    },
}

/// The outcome of the linearizable reads of one [`ReadId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Leadership is confirmed: the reads may be served from a map that has applied this index.
    ReadAt {
        /// Which reads.
        id: ReadId,
        /// The read index.
        index: LogIndex,
    },
    /// Leadership was lost before it was confirmed: ask the next leader.
    Lost {
        /// Which reads.
        id: ReadId,
    },
}

/// Why the node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// A leader's entry contradicts one that is committed here, which Raft §5.4.3 rules out.
    #[error(
        "the leader {from} of this term sent entry {theirs} where {ours} is committed here: \
         one of the two has lost durable data; this node keeps its log untouched"
    )]
    CommittedConflict {
        /// The leader.
        from: NodeId,
        /// Its entry.
        theirs: EntryId,
        /// Ours, at the same index.
        ours: EntryId,
    },
    /// Two leaders in one term, which Raft §5.2 rules out.
    #[error("both {first} and {second} lead term {term}: one of them has forgotten a vote")]
    TwoLeaders {
        /// The term.
        term: Term,
        /// The leader that this node knew.
        first: NodeId,
        /// The other leader.
        second: NodeId,
    },
}
