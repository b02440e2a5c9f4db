//! The node's inputs and outputs: each turn (one pass of the event loop) consumes [`Event`]s and produces [`Effects`].

use bytes::Bytes;
use lograft_kv::{Outcome, Store};
use lograft_raft::{ReplyTo, Response};
use lograft_storage::LogReport;
use lograft_storage::incidents::IndexedHash;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{
    Entry, EntryId, LeaseId, LogIndex, LogWrite, Member, MemberChange, Membership, NodeId, Term,
};

use crate::applier::{AppliedEntry, Load, LongEntry};
use crate::health::halt::HaltReason;
use crate::peers::handshakes::{HandshakeInfo, Process, Proofs};
use crate::peers::messages::{Envelope, PeerMessage, PeerRequest, PeerResponse};
use crate::peers::stale_directory::DiskWatermark;
use crate::requests::pending::RequestSource;
use crate::requests::{
    ClientRequest, ClientResponse, ClientToken, LeaseAction, LeaseTime, RequestError, TenantId,
};
use crate::snapshots::file::SnapshotInfo;
use crate::snapshots::{SnapshotOrder, Transfer};
use crate::space::budget::{Budget, OutOfMemory};

/// Identifies a request that a peer has forwarded to this node. The code that drives the node assigns each token, and
/// must never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardToken(pub u64);

/// Identifies a request that this node has forwarded to a leader. Unique for the lifetime of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardId(pub u64);

/// An input to the node.
#[derive(Clone, Debug)]
pub enum Event {
    /// The number of ticks elapsed on a monotonic clock since the previous `Ticks` event: usually one, more if the node
    /// was busy or paused.
    ///
    /// The clock must be read after all requests in the same batch of events were sent. Otherwise a lease could be
    /// renewed from a time before its keep-alive was sent, and expire early.
    Ticks(u32),
    /// The log reports which writes are durable, and how many more bytes of entries it can accept.
    Log(LogReport),
    /// A request from a peer.
    PeerRequest {
        /// The sender and the recipient.
        envelope: Envelope,
        /// An opaque ID that the node copies into its response, so that the response can be routed to the requester.
        reply_to: ReplyTo,
        /// The request.
        request: PeerRequest,
    },
    /// A response from a peer.
    PeerResponse {
        /// The sender and the recipient.
        envelope: Envelope,
        /// The peer's Raft response.
        response: Response,
    },
    /// A peer's incoming stream broke without a clean close or a replacement, so the peer has probably exited.
    StreamLost {
        /// The peer.
        from: NodeId,
    },
    /// This node's outgoing connection (link) to a peer broke, and the messages in flight are lost.
    LinkLost {
        /// The peer.
        to: NodeId,
    },
    /// This node has established its outgoing connection (link) to a peer, and has received the peer's handshake.
    ///
    /// When the peer exits, [`Event::LinkLost`] must follow promptly. Until that event, the node assumes that the old
    /// process still runs, and rejects the restarted peer as a duplicate.
    Linked {
        /// The peer.
        to: NodeId,
        /// The random IDs of the peer's data directory and of its current run. They reveal a second process that runs
        /// on a copy of the same directory.
        process: Process,
    },
    /// This node has no connection to a peer and is dialing it. The peer counts as unreachable until [`Event::Linked`].
    Unreachable {
        /// The peer.
        to: NodeId,
    },
    /// A peer has connected to this process, and its handshake was accepted.
    Dialed,
    /// Bytes have arrived from a peer, which shows that it is alive even if no complete request has arrived yet.
    PeerActivity {
        /// The peer.
        from: NodeId,
    },
    /// A peer's handshake was rejected because another running process has the same data directory ID: one of the two
    /// runs on a copy of the directory.
    CopyRefused {
        /// The node ID that the rejected process claims.
        from: NodeId,
        /// The handshake of the rejected process.
        handshake_info: HandshakeInfo,
    },
    /// A misaddressed or malformed peer message was rejected before it reached the node.
    Refused,
    /// A node of this cluster sent a handshake. The sender need not be a member.
    Handshake {
        /// The sender's node ID.
        from: NodeId,
        /// The metadata that the sender announces.
        handshake_info: HandshakeInfo,
        /// The highest term and the last committed entry that the sender has seen this node confirm. If this node's
        /// disk is behind them, its data directory is stale.
        watermark: DiskWatermark,
    },
    /// A request from a client of this node.
    Client {
        /// Identifies the request in the response.
        token: ClientToken,
        /// Whom the request counts for.
        tenant: TenantId,
        /// The request.
        request: ClientRequest,
        /// The request timeout.
        timeout_ms: u64,
    },
    /// A client request that a peer has forwarded. This node handles it if it is the leader, and rejects it otherwise.
    Forwarded {
        /// Identifies the forwarded request in the response.
        token: ForwardToken,
        /// Whom the request counts for.
        tenant: TenantId,
        /// The request.
        request: ForwardRequest,
        /// The request timeout.
        timeout_ms: u64,
    },
    /// The senders of these requests have stopped waiting. Those that are still queued are answered as not applied.
    Abandoned(Vec<RequestSource>),
    /// The result of a request that this node forwarded.
    ForwardDone {
        /// The ID under which the request was forwarded.
        id: ForwardId,
        /// The leader's response, or the reason why there is none.
        result: Result<ForwardResponse, ForwardFailure>,
    },
    /// The result of the log read requested by [`Effects::load`].
    Loaded {
        /// The entries in order, from the first one requested; or why they cannot be read.
        entries: Result<Vec<Entry>, String>,
    },
    /// The result of writing the snapshot requested by [`Effects::snapshot`]. On success, the file is durable under its
    /// final name. A failed write leaves no file behind.
    SnapshotWritten(Result<SnapshotInfo, String>),
    /// Another thread has finished applying the expensive entry passed to it in [`Effects::long_entry`].
    Applied(AppliedEntry),
    /// The result of loading a snapshot into memory, as requested by [`Effects::load_snapshot`].
    SnapshotLoaded {
        /// The snapshot that was read.
        id: SnapshotId,
        /// The store loaded from the snapshot and verified against the snapshot's state hash, or the load error.
        store: Result<Box<Store>, String>,
    },
    /// The snapshot of [`Effects::load_snapshot`] does not fit into memory.
    SnapshotTooLarge {
        /// The snapshot that was read.
        id: SnapshotId,
        /// How much memory it needs.
        error: OutOfMemory,
    },
    /// Sending a snapshot to a peer (see [`Effects::transfers`]) failed, so no response from the peer will arrive.
    TransferFailed {
        /// The peer.
        to: NodeId,
        /// The leader's term when it started to send the snapshot.
        term: Term,
    },
    /// Reading one of this node's snapshots failed, because the file is corrupt or missing.
    SnapshotCorrupt {
        /// The corrupt snapshot.
        id: SnapshotId,
        /// The error message, including the file name.
        reason: String,
    },
    /// An entry that a peer needs is corrupt or unreadable in this node's log.
    EntryCorrupt {
        /// The entry.
        index: LogIndex,
        /// The error message, including the file name.
        reason: String,
    },
    /// A scrub has found corruption in the log's files.
    LogCorrupt {
        /// The error message, including the file name.
        reason: String,
    },
    /// A scrub has found `meta.json` or its copy corrupt, and both were rewritten.
    MetaRewritten {
        /// The error message, including the file name.
        reason: String,
    },
    /// A scrub, a snapshot or a backup has found that the state in memory does not match its hash.
    StateCorrupt,
    /// A peer has sent its [`Effects::hashes`].
    Hashes {
        /// The sender and the recipient.
        envelope: Envelope,
        /// At most [`MAX_HASHES`](crate::MAX_HASHES) recent state hashes.
        hashes: Vec<IndexedHash>,
    },
    /// The memory of the process was measured.
    Memory {
        /// The current limit, which changes when a container is resized.
        budget: Budget,
        /// The anonymous memory in use.
        used_bytes: u64,
    },
    /// A peer has sent its [`Node::capacity_bytes`](crate::Node::capacity_bytes).
    PeerMemory {
        /// The sender and the recipient.
        envelope: Envelope,
        /// How large a state the peer can hold; 0 if it has no limit.
        capacity_bytes: u64,
    },
    /// A peer has reported which members it would refuse if authentication were enabled.
    PeerProofs {
        /// The sender and the recipient.
        envelope: Envelope,
        /// The report, and whether it had a proof itself.
        proofs: Proofs,
    },
    /// A peer reports that this node was removed from the cluster.
    Removed {
        /// The index of the committed configuration that excludes this node.
        index: LogIndex,
        /// Whether this node's name now belongs to a member that has rejoined by itself.
        is_replaced: bool,
    },
    /// A node of another cluster reports that this node has the name and address of a member of that cluster, but not
    /// that member's data directory.
    Displaced {
        /// A message that names the reporting node and suggests a remedy.
        why: String,
    },
    /// A peer that this node has dialed asks it to stop.
    Dismissed {
        /// The member that this node expected at `url`.
        from: NodeId,
        /// The dialed URL.
        url: String,
        /// The peer's reason.
        dismissal: Box<crate::Dismissal>,
    },
    /// A node with an empty directory has asked to join under the name of a member that has another directory.
    RejoinRequested {
        /// That member.
        member: NodeId,
    },
    /// This node has dialed a member, and a node that waits to rejoin has answered. At an `https://` URL, the dialer
    /// must have checked its certificate like the member's.
    EmptyNodeReached {
        /// The member that this node expected at `url`.
        member: NodeId,
        /// The dialed URL.
        url: String,
        /// The answer.
        node: Box<crate::EmptyNode>,
    },
    /// The node is shutting down, and should first hand over leadership if it is the leader.
    Leaving,
    /// The free space on the data directory's disk, measured every second.
    Space {
        /// The bytes written so far to the snapshot file in progress; 0 if no snapshot is being written.
        unfinished_bytes: u64,
        /// The free disk space in bytes.
        free_bytes: u64,
    },
}

/// A request that a node forwards to the leader on behalf of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardRequest {
    /// An encoded command. The leader refuses one that it cannot decode.
    Write(Bytes),
    /// Requests a read index for linearizable reads.
    ReadIndex,
    /// Queries or renews a lease.
    Lease {
        /// The lease.
        lease: LeaseId,
        /// What to do with it.
        action: LeaseAction,
    },
    /// Hands leadership over to the given node; `None` selects the best up-to-date voter.
    HandOver(Option<NodeId>),
    /// Changes the cluster membership.
    Change(Vec<MemberChange>),
}

impl ForwardRequest {
    /// The size that counts against the limit on pending request bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Write(payload) => payload.len(),
            Self::ReadIndex | Self::Lease { .. } | Self::HandOver(_) | Self::Change(_) => 0,
        }
    }
}

/// A leader's response to a forwarded request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardResponse {
    /// The command was applied.
    Applied {
        /// The log entry that holds the command.
        id: EntryId,
        /// The result of applying the command.
        outcome: Outcome,
    },
    /// The read index. The forwarding node can serve its linearizable reads once it has applied the log up to here.
    ReadAt(LogIndex),
    /// The TTL and remaining time of a lease; `None` if the lease has expired, was revoked or never existed.
    Lease(Option<LeaseTime>),
    /// The leadership handover succeeded.
    HandedOver {
        /// The new leader.
        leader: NodeId,
        /// The new leader's term.
        term: Term,
    },
    /// The membership change succeeded, with this resulting membership.
    Changed(Membership),
}

/// Why a forwarded request did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardFailure {
    /// The request was never sent, or the recipient was not the leader. It had no effect and may be retried.
    NotTaken,
    /// The leader received the request and responded with an error.
    Refused(RequestError),
    /// The request was sent, but no response arrived.
    Lost {
        /// Why the response was lost.
        reason: String,
    },
}

/// The actions that one call of [`Node::turn`](crate::Node::turn) asks its caller to perform. The order of the fields
/// does not imply an order of execution.
#[derive(Debug, Default)]
pub struct Effects {
    /// The batches to append to the log, in order.
    pub writes: Vec<LogWrite>,
    /// The size in bytes of a waiting entry that exceeds the log's preallocated space. The log must prepare a larger
    /// segment.
    pub wanted_credit_bytes: Option<u64>,
    /// The peers that this node needs connections to, ordered by ID. `Some` after the node's first turn, and whenever
    /// the list changes. A peer without a URL is unreachable.
    ///
    /// The caller must open the missing connections before it sends `messages`, and must close connections to nodes
    /// that are not listed. A closed connection reports its undelivered messages.
    pub peers: Option<Vec<Member>>,
    /// Raft messages to send. Messages to the same peer are in order.
    pub messages: Vec<(NodeId, PeerMessage)>,
    /// Responses to Raft requests from peers.
    pub peer_responses: Vec<PeerResponse>,
    /// Responses to this node's clients.
    pub client_responses: Vec<(ClientToken, Result<ClientResponse, RequestError>)>,
    /// Responses to requests that peers forwarded to this node.
    pub forward_responses: Vec<(ForwardToken, Result<ForwardResponse, RequestError>)>,
    /// Requests to forward to the leader.
    pub forwards: Vec<Forward>,
    /// Entries to read from the log and return as [`Event::Loaded`]. At most one such read is in progress at a time.
    pub load: Option<Load>,
    /// A snapshot to write and verify on a separate thread. The caller reports the result as
    /// [`Event::SnapshotWritten`]. At most one snapshot is written at a time.
    pub snapshot: Option<SnapshotOrder>,
    /// Keep the snapshots with these indexes and delete all others, oldest first.
    pub retained_snapshots: Option<Vec<LogIndex>>,
    /// Delete the corrupt files that were kept for analysis, because they may hold purged values.
    pub remove_evidence: bool,
    /// Apply this entry on another thread, and return the result as [`Event::Applied`].
    pub long_entry: Option<LongEntry>,
    /// Load this installed snapshot, and return its store as [`Event::SnapshotLoaded`].
    pub load_snapshot: Option<SnapshotId>,
    /// A store that is no longer needed. Dropping it is slow, so another thread should do that.
    pub discarded: Option<Store>,
    /// Snapshot transfers to start. Each ends with the peer's response or with [`Event::TransferFailed`]. A new
    /// transfer to a peer replaces the previous one.
    pub transfers: Vec<Transfer>,
    /// The commit index for the log to record, so that recovery after a restart can apply entries up to it.
    pub committed: Option<LogIndex>,
    /// Discard the log entries up to and including this index. A snapshot already contains their effects.
    pub compact: Option<LogIndex>,
    /// Whether the log must start a new segment after `writes`.
    pub seal_log: bool,
    /// State hashes to send to every peer. They may be lost.
    pub hashes: Option<Vec<IndexedHash>>,
    /// Whether [`Node::incidents`](crate::Node::incidents) has changed, and should be saved.
    pub has_new_incidents: bool,
    /// Whether a configuration was committed.
    pub has_new_membership: bool,
    /// Whether work remains, so that the caller must run the node again even without new events. New events are handled
    /// before the remaining work.
    pub unfinished: bool,
    /// The index of the committed configuration that removed this node. The node must shut down once its in-flight
    /// writes are answered.
    pub removed: Option<LogIndex>,
    /// Whether the removed node should set its files aside and join again, because no operator has removed it.
    pub rejoins: bool,
    /// A fatal error: the node must stop without any further writes.
    pub halt: Option<HaltReason>,
}

/// A client request to forward to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The leader.
    pub to: NodeId,
    /// Identifies the request in [`Event::ForwardDone`].
    pub id: ForwardId,
    /// The request.
    pub request: ForwardRequest,
    /// How long the node waits for the response.
    pub timeout_ms: u64,
    /// The local client that is waiting for this write, if any.
    pub client: Option<ClientToken>,
    /// The request's trace context. The node sets `None`, and the code that sends the request fills in the context.
    pub traceparent: Option<String>,
    /// Identifies the user whose request quota on the leader this request counts against; 0 means the quota of the
    /// forwarding node. The node sets 0, and the code that sends the request fills in the user.
    pub tenant: u64,
}

impl Forward {
    /// Creates a forwarded request with `client`, `traceparent` and `tenant` unset.
    pub const fn new(to: NodeId, id: ForwardId, request: ForwardRequest, timeout_ms: u64) -> Self {
        Self { to, id, request, timeout_ms, client: None, traceparent: None, tenant: 0 }
    }
}
