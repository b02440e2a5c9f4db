//! Client requests and responses, as domain types independent of any wire format.

pub(crate) mod forwarding;
pub(crate) mod outcome;
pub(crate) mod pending;
pub(crate) mod write_blocker;
pub(crate) mod write_queue;

use std::sync::Arc;

use bytes::Bytes;
use lograft_kv::{Access, Command, KeyValue, Outcome, Page, RequestMark, Selection, Store};
use lograft_storage::snapshot::SnapshotHeader;
use lograft_types::{ClusterId, LeaseId, LogIndex, MemberChange, Membership, NodeId, Revision, Term};

use crate::snapshots::file::SnapshotInfo;

use crate::requests::write_blocker::WriteBlocker;

/// Identifies a request from a client of this node. The caller chooses it and never uses it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientToken(pub u64);

/// Identifies the user or client address that a request counts for. Writes of different tenants take turns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TenantId(pub u64);

impl TenantId {
    /// The bits that tell the addresses of one IPv6 network apart. They are 0 for all other tenants.
    pub const HOST_BITS: u64 = 0xffff << 48;

    /// The id that an IPv6 address shares with the others of its /64 network; `None` for any other tenant.
    pub const fn network(self) -> Option<Self> {
        if self.0 & Self::HOST_BITS == 0 { None } else { Some(Self(self.0 & !Self::HOST_BITS)) }
    }
}

/// A request from a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientRequest {
    /// Applies a command to the store.
    Write(Command),
    /// Reads one key.
    Get {
        /// The key.
        key: Bytes,
        /// How fresh the response must be.
        consistency: Consistency,
    },
    /// Lists keys in order.
    List {
        /// Which keys to list. For a selection that is slow to evaluate, the caller can instead get a clone of the
        /// store with [`ClientRequest::View`] and search the clone. Boxed to keep the other variants small.
        selection: Box<Selection>,
        /// How fresh the response must be.
        consistency: Consistency,
    },
    /// Returns a point-in-time clone of the whole store.
    View {
        /// How fresh the view must be.
        consistency: Consistency,
    },
    /// Checks that a linearizable read can be served, without reading anything.
    Barrier,
    /// Checks whether the write with this request ID was already applied.
    WasDone(RequestMark),
    /// Queries or renews a lease.
    Lease {
        /// The lease.
        lease: LeaseId,
        /// What to do with it.
        action: LeaseAction,
    },
    /// Hand leadership over to another node.
    HandOver {
        /// The node that should become the leader; if `None`, the best up-to-date voter is chosen.
        to: Option<NodeId>,
    },
    /// Applies these membership changes atomically.
    ChangeMembers(Vec<MemberChange>),
    /// The members as of the last entry that this node knows to be committed.
    Members,
    /// The members as of the last entry of this node's log, which may not be committed.
    NewestMembers,
    /// Requests a local snapshot that covers everything applied so far. The response is sent when the snapshot is
    /// written, with no timeout.
    Snapshot,
    /// Requests the contents of a snapshot without writing one to this node's disk.
    Export,
}

impl ClientRequest {
    /// Whether the node cannot answer the request by itself.
    pub fn needs_quorum(&self) -> bool {
        match self {
            Self::Get { consistency, .. } | Self::List { consistency, .. } | Self::View { consistency } => {
                *consistency == Consistency::Linearizable
            }
            Self::Write(_)
            | Self::Barrier
            | Self::WasDone(_)
            | Self::Lease { .. }
            | Self::HandOver { .. }
            | Self::ChangeMembers(_) => true,
            Self::Members | Self::NewestMembers | Self::Snapshot | Self::Export => false,
        }
    }

    /// The size that counts against the limit on pending request bytes: the request's keys and values.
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
    /// The read reflects every write that was acknowledged before it began (thesis §6.4).
    Linearizable,
    /// The read is served from the local store, and may be stale.
    Serializable,
}

/// What a lease request asks of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAction {
    /// Returns the remaining time.
    Query,
    /// Resets the lease to its full TTL. The node that took the request has authorized it.
    Renew,
    /// Resets the lease unless auth is enabled. The node that took the request had auth disabled, but may have lagged.
    RenewWithoutAuth,
}

/// The response to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientResponse {
    /// The responding node, its term, and the revision.
    pub header: Header,
    /// The result of the request.
    pub body: ResponseBody,
    /// The users and roles as of the moment when the response's data was read from the store; `None` if auth is
    /// disabled. The server must check the client's permissions against this state before it sends the client any data.
    pub auth_state: Option<Arc<Access>>,
    /// Whether the request is a write that had to wait for its turn on this node, for longer than a tick.
    pub was_queued: bool,
}

/// Identifies the responding node and the point in the cluster's history that the response reflects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node that responds.
    pub node: NodeId,
    /// The responding node's current term.
    pub term: Term,
    /// For a write that changed the store, the write's revision; for a read, the revision of the store that was read.
    pub revision: Revision,
}

/// The result of a [`ClientRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResponseBody {
    /// The outcome of a write that was applied, here or on the leader.
    Applied(Outcome),
    /// The result of a Get; `None` if the key does not exist.
    Got(Option<KeyValue>),
    /// One page of a List.
    Listed(Page),
    /// The result of a View. Holding this clone keeps overwritten values in memory.
    Viewed(Box<Store>),
    /// The result of a Barrier: a linearizable read can be served.
    Reached,
    /// The result of [`ClientRequest::WasDone`]: true if the write was applied. Also true if the node cannot tell, for
    /// example because the request ID has expired.
    WasDone(bool),
    /// The result of a Lease request; `None` if the lease has expired, was revoked or never existed.
    Lease(Option<LeaseTime>),
    /// The result of a successful HandOver.
    HandedOver {
        /// The new leader.
        leader: NodeId,
        /// The new leader's term.
        term: Term,
    },
    /// The membership after a ChangeMembers, or the one requested by Members or NewestMembers.
    Members(Membership),
    /// The result of a Snapshot request: the newest snapshot.
    Snapshot(SnapshotInfo),
    /// The result of an Export: a snapshot header and the matching store. Holding the store keeps overwritten values in
    /// memory.
    Exported(Box<(SnapshotHeader, Store)>),
}

impl ResponseBody {
    /// The size of the keys and values in the response, excluding the previous value of a Set or Delete.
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

/// A lease's TTL and remaining time, as reported by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTime {
    /// The lease's lifetime after a grant or keep-alive, in milliseconds.
    pub ttl_ms: u64,
    /// The lease's remaining time in milliseconds. After a keep-alive this is the full TTL, and the client must count
    /// it from the moment when it sent the keep-alive.
    pub left_ms: u64,
}

/// Why a request failed.
///
/// For a write, every variant except [`RequestError::UnknownOutcome`] means that the write was not applied and never
/// will be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Too many requests are pending on this node.
    #[error("not applied: {what} is exhausted (limit {limit}): retry later")]
    Overloaded {
        /// The name of the exhausted resource.
        what: &'static str,
        /// The value of the limit that was reached.
        limit: usize,
    },
    /// The write's turn did not come in time.
    #[error(
        "not applied: the write was queued behind others for most of its {timeout_ms} ms: send fewer or smaller \
         writes at once, and see `lograft top`"
    )]
    QueuedTooLong {
        /// The request's timeout.
        timeout_ms: u64,
    },
    /// Too many requests are pending on the leader.
    #[error("not applied: the leader is overloaded: {0}")]
    LeaderOverloaded(String),
    /// The leader's disk has no space for the entry.
    #[error(
        "not applied: the disk of {node} is full, or its directory cannot be written: writes are refused until it has space again"
    )]
    DiskFull {
        /// The names of the nodes whose disks are full, separated by commas.
        node: String,
    },
    /// The data has reached the leader's space quota, or the write alone is larger.
    #[error("not applied: the write exceeds the space quota: delete keys, or raise --quota-backend-bytes")]
    QuotaExceeded,
    /// The members' states differ, and no majority agrees.
    #[error("not applied: {}: run `lograft doctor`", WriteBlocker::Corrupt)]
    Corrupt,
    /// The request timed out waiting for a leader.
    #[error(
        "not applied: no leader accepted the request within {waited_ms} ms: is a majority of the cluster running?"
    )]
    NoLeader {
        /// How long the request waited.
        waited_ms: u64,
    },
    /// The request needs a quorum, and the node has not caught up since it started.
    #[error("not applied: {0}")]
    Starting(crate::health::readiness::NotReady),
    /// The request was sent to a node that is not the leader.
    #[error("not applied: node {node} is not the leader")]
    NotLeader {
        /// The node that received the request.
        node: NodeId,
        /// The leader that this node knows of.
        leader: Option<NodeId>,
    },
    /// The command needs a feature level that the cluster has not reached.
    #[error(
        "not applied: this request needs feature level {needed}: finish the upgrade, see `lograft upgrade`"
    )]
    NotUnderstood {
        /// The level that enables the command.
        needed: u32,
    },
    /// The request's entry was overwritten by a new leader's entry.
    #[error("not applied: the entry was overwritten by a new leader; the request can be retried")]
    Replaced,
    /// The leader rejected the forwarded request.
    #[error("not applied: the leader rejected the request: {0}")]
    Refused(String),
    /// Leadership was not handed over.
    #[error("not handed over: {0}")]
    NotHandedOver(String),
    /// The membership change was rejected.
    #[error("not changed: {0}")]
    NotChanged(String),
    /// The node has applied no entries yet, so there is nothing to snapshot.
    #[error("this node has applied no entry yet: is a majority of the cluster running?")]
    NothingApplied,
    /// A snapshot could not be written.
    #[error("snapshot failed: {reason}")]
    SnapshotFailed {
        /// Why the snapshot could not be written.
        reason: String,
    },
    /// The node is shutting down.
    #[error("not applied: the node is shutting down")]
    ShuttingDown,
    /// The write may have been applied, or may be applied later.
    #[error("outcome unknown: {reason}: the write may or may not have been applied")]
    UnknownOutcome {
        /// Why the outcome is unknown.
        reason: String,
    },
    /// A read found no leader that could confirm it in time.
    #[error(
        "no leader confirmed the read within {waited_ms} ms; a serializable read needs this node only, but may be stale"
    )]
    ReadTimedOut {
        /// How long the read waited.
        waited_ms: u64,
    },
    /// The leader confirmed the read, but this node did not apply the read index in time.
    #[error(
        "this node did not catch up with the leader within {waited_ms} ms (applied index {applied}): try another \
         node, or use a serializable read, which may be stale"
    )]
    ReadBehind {
        /// How long the read waited.
        waited_ms: u64,
        /// The last index that was applied here.
        applied: LogIndex,
    },
}
