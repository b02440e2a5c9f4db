//! What clients ask of a node and what it responds, as domain types independent of any wire format.

use std::sync::Arc;

use bytes::Bytes;
use lograft_kv::{Access, Command, KeyValue, Outcome, Page, RequestMark, Selection, Store};
use lograft_raft::RoleName;
use lograft_storage::snapshot::SnapshotHeader;
use lograft_types::{ClusterId, LeaseId, LogIndex, MemberChange, Membership, NodeId, Revision, Term};

use crate::snapshot_file::SnapshotInfo;

use crate::write_blocker::WriteBlocker;

/// Identifies a request from a client of this node. The caller chooses it and never uses it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientToken(pub u64);

/// What a client asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientRequest {
    /// A change of the store.
    Write(Command),
    /// One key.
    Get {
        /// The key.
        key: Bytes,
        /// How fresh the response must be.
        consistency: Consistency,
    },
    /// Keys in order.
    List {
        /// Which ones. A search takes long; a caller can make it itself in a [`ClientRequest::View`]. In a box, so that all other requests are small.
        selection: Box<Selection>,
        /// How fresh the response must be.
        consistency: Consistency,
    },
    /// The whole store as it is now.
    View {
        /// How fresh it must be.
        consistency: Consistency,
    },
    /// Whether a linearizable read can be served: handled like one, but nothing is read.
    Barrier,
    /// Whether a write with an id was carried out before.
    WasDone(RequestMark),
    /// How much time is left of a lease.
    Lease {
        /// The lease.
        lease: LeaseId,
        /// Its holder lives: the whole time is left from now on.
        keeps_alive: bool,
    },
    /// Hand leadership over to another node.
    HandOver {
        /// The successor; `None`: the most up-to-date node.
        to: Option<NodeId>,
    },
    /// Make all these changes of the members at once.
    ChangeMembers(Vec<MemberChange>),
    /// The members as of the last entry that this node knows to be committed.
    Members,
    /// The members as of the last entry of this node's log, which may not be committed.
    NewestMembers,
    /// A database file of this node that covers everything it has applied. The response comes when that file is
    /// written, however long it takes.
    Snapshot,
    /// What such a file would hold, for a caller that needs no file on this node's disk.
    Export,
}

impl ClientRequest {
    /// What the request counts for while it waits: the bytes of its keys and values.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Write(command) => command.size_bytes(),
            Self::Get { key, .. } => key.len(),
            Self::List { selection, .. } => selection.range.size_bytes(),
            Self::WasDone(request) => request.size_bytes(),
            Self::View { .. }
            | Self::Barrier
            | Self::Lease { .. }
            | Self::HandOver { .. }
            | Self::ChangeMembers(_)
            | Self::Members
            | Self::NewestMembers
            | Self::Snapshot
            | Self::Export => 0,
        }
    }
}

/// How fresh the response to a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// It reflects every write that was acknowledged before the read began (thesis §6.4).
    Linearizable,
    /// It reflects some earlier state of the store, as this node has it.
    Serializable,
}

/// The response to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientResponse {
    /// Which node responds, and when.
    pub header: Header,
    /// What was asked for.
    pub body: ResponseBody,
    /// Who may do what, in the state from which this response was made; `None`: rights are not checked. Whoever passes
    /// on what was read must check that.
    pub auth_state: Option<Arc<Access>>,
}

/// Which node responds, and at which point of the cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node that responds.
    pub node: NodeId,
    /// Its term.
    pub term: Term,
    /// For an effective write, its own revision; for a read, that of the map it was read from.
    pub revision: Revision,
}

/// The result of a [`ClientRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// To a write: it was applied, here or at the leader.
    Applied(Outcome),
    /// To a Get; `None`: no such key.
    Got(Option<KeyValue>),
    /// To a List.
    Listed(Page),
    /// To a View. Whoever keeps it keeps old values in memory.
    Viewed(Box<Store>),
    /// To a Barrier.
    Reached,
    /// To a WasDone: it was, or may have been and is forgotten.
    WasDone(bool),
    /// To a Lease; `None`: it has ended, or was never granted.
    Lease(Option<LeaseTime>),
    /// To a HandOver: this node leads now, elected in this term.
    HandedOver {
        /// The leader.
        leader: NodeId,
        /// Its term.
        term: Term,
    },
    /// To a ChangeMembers: the members after the change. To a Members or a NewestMembers: the members requested.
    Members(Membership),
    /// To a Snapshot: the newest database file.
    Snapshot(SnapshotInfo),
    /// To an Export: the header of the file, and the store that it is made from. Whoever keeps it keeps old values in
    /// memory.
    Exported(Box<(SnapshotHeader, Store)>),
}

impl ResponseBody {
    /// The bytes of its keys and values, without the one that a Set or a Delete replaced.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Got(Some(kv)) => kv.size_bytes(),
            Self::Listed(page) => page.size_bytes(),
            Self::Applied(outcome) => outcome.effect.size_bytes(),
            Self::Got(None)
            | Self::Viewed(_)
            | Self::Reached
            | Self::WasDone(_)
            | Self::Lease(_)
            | Self::HandedOver { .. }
            | Self::Members(_)
            | Self::Snapshot(_)
            | Self::Exported(_) => 0,
        }
    }
}

/// What a leader says about the time of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// How long it lives after it was granted or kept alive, in milliseconds.
    pub ttl_ms: u64,
    /// How much of that is left. After a keep-alive: the whole, counted from when the holder sent it.
    pub left_ms: u64,
}

/// Why a request failed.
///
/// For a write, every variant except [`RequestError::UnknownOutcome`] means that it was not applied and never
/// will be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Too many requests wait already.
    #[error("not applied: {what} is used up (limit {limit}): send it again later")]
    Overloaded {
        /// Which limit.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// Too many requests wait already at the leader.
    #[error("not applied: the leader is overloaded: {0}")]
    LeaderOverloaded(String),
    /// The leader's disk has no space for the entry.
    #[error(
        "not applied: the disk of {node} is full, or its directory cannot be written: writes are refused until it has space again"
    )]
    DiskFull {
        /// The name of the node whose disk it is.
        node: String,
    },
    /// It waited for a leader until it timed out.
    #[error("not applied: no leader took it within {waited_ms} ms: is a majority of the cluster running?")]
    NoLeader {
        /// How long it waited.
        waited_ms: u64,
    },
    /// It was sent to a node that does not lead.
    #[error("not applied: node {node} does not lead")]
    NotLeader {
        /// The node.
        node: NodeId,
        /// The leader that this node knows of.
        leader: Option<NodeId>,
    },
    /// A member does not understand it yet.
    #[error("not applied: this needs a newer version on {members}: upgrade it, or try again in a moment")]
    NotUnderstood {
        /// The names of the members.
        members: String,
    },
    /// Another leader's entry is at its index.
    #[error("not applied: a new leader's entry took its place: it may be sent again")]
    Replaced,
    /// The leader refused it.
    #[error("not applied: the leader refused it: {0}")]
    Refused(String),
    /// Leadership was not handed over.
    #[error("not handed over: {0}")]
    NotHandedOver(String),
    /// The members have not changed.
    #[error("not changed: {0}")]
    NotChanged(String),
    /// The node has applied nothing yet that a database file could hold.
    #[error("this node has applied no entry yet: is a majority of the cluster running?")]
    NothingApplied,
    /// A database file could not be written.
    #[error("no database file was written: {reason}")]
    SnapshotFailed {
        /// What happened.
        reason: String,
    },
    /// The node is shutting down.
    #[error("not applied: the node is shutting down")]
    ShuttingDown,
    /// It may have been applied, or may be applied later.
    #[error("outcome unknown: {reason}: the write may or may not have been applied")]
    UnknownOutcome {
        /// What happened.
        reason: String,
    },
    /// A read found no leader that could confirm it in time.
    #[error(
        "no leader confirmed the read within {waited_ms} ms; a serializable read needs this node only, but may be stale"
    )]
    ReadTimedOut {
        /// How long it waited.
        waited_ms: u64,
    },
    /// A read was confirmed, but this node's map is too far behind to serve it.
    #[error(
        "this node did not catch up with the leader within {waited_ms} ms, it has applied {applied}: ask another node; \
         a serializable read needs no catching up, but may be stale"
    )]
    ReadBehind {
        /// How long it waited.
        waited_ms: u64,
        /// The last index that was applied here.
        applied: LogIndex,
    },
}

/// The status of a node and its cluster, as the node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Which node responds.
    pub header: Header,
    /// The node's name.
    pub name: String,
    /// Its role.
    pub role: RoleName,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The first index that the log still holds.
    pub first_index: LogIndex,
    /// The last index of the log.
    pub last_index: LogIndex,
    /// The last index that is durable here.
    pub persisted_index: LogIndex,
    /// The last index that is committed, as far as this node knows.
    pub commit_index: LogIndex,
    /// The last index that was applied to the map.
    pub applied_index: LogIndex,
    /// The state's hash at `applied_index`.
    pub state_hash: u128,
    /// Keys in the map.
    pub keys: u64,
    /// Leases.
    pub leases: u64,
    /// Bytes of the log's files.
    pub log_size_bytes: u64,
    /// The newest database file covers the entries up to this one; 0: there is none.
    pub snapshot_index: LogIndex,
    /// The size of that file.
    pub snapshot_size_bytes: u64,
    /// Requests that wait for a response.
    pub pending_requests: u64,
    /// Messages from peers that were refused.
    pub refused_messages: u64,
    /// Writes are refused because the disk is full.
    pub disk_full: bool,
    /// Why the node rejects writes or cannot store them; empty if it is healthy.
    pub write_blockers: Vec<WriteBlocker>,
    /// The committed configuration pins the data directory of every member.
    pub all_pinned: bool,
    /// The feature level that the cluster uses. It rises to the lowest of the members' levels soon after they have announced
    /// them.
    pub feature_level: u32,
    /// The entry of the committed configuration, as far as this node knows; 0: the first members.
    pub configuration_index: LogIndex,
    /// The members.
    pub members: Vec<MemberStatus>,
}

/// The status of a member, as the responding node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Where its peers reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it; empty while unknown.
    pub client_urls: Vec<String>,
    /// On the leader: the last index known to be durable there.
    pub match_index: Option<LogIndex>,
    /// On the leader: "probe", "replicate" or "snapshot".
    pub progress: Option<&'static str>,
    /// It receives the log and has no vote.
    pub learner: bool,
    /// It is being removed, and has a vote until that is complete.
    pub leaving: bool,
    /// The incarnation of its data directory; 0 while no configuration names one.
    pub incarnation: u64,
    /// A committed configuration names its incarnation.
    pub pinned: bool,
    /// The entry that added it; 0 for a first member.
    pub added_index: LogIndex,
    /// What it understands; 0 while unknown.
    pub feature_level: u32,
    /// It gets a vote only on request.
    pub no_auto_promote: bool,
    /// How often this node, as the leader, has found that the member had lost entries that it had acknowledged.
    pub losses: u64,
    /// On the leader: why a learner has no vote yet, and what helps.
    pub waits_for: Option<String>,
    /// Where clients reach another process that runs with a copy of its data directory, and is refused.
    pub copy_urls: Vec<String>,
}
