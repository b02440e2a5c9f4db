//! What happens to a node and what it asks of the outside: [`Event`]s go into a turn, [`Effects`] come out.

use bytes::Bytes;
use lograft_kv::{Change, Outcome, Store};
use lograft_raft::{ReplyTo, Response};
use lograft_storage::LogReport;
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{
    Entry, EntryId, LeaseId, LogIndex, LogWrite, Member, MemberChange, Membership, NodeId, Revision, Term,
};

use crate::applier::{AppliedEntry, Load, LongEntry};
use crate::halt::HaltReason;
use crate::peer::{Envelope, PeerMessage, PeerRequest, PeerResponse};
use crate::peers::{HandshakeInfo, Process};
use crate::request::{ClientRequest, ClientResponse, ClientToken, LeaseTime, RequestError};
use crate::snapshot_file::SnapshotInfo;
use crate::snapshots::{SnapshotOrder, Transfer};
use crate::stale_directory::DiskWatermark;

/// Identifies a request that a peer has forwarded to this node. The caller chooses it and never uses it
/// twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardToken(pub u64);

/// Identifies a request that this node has forwarded to a leader. A node never uses one twice in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardId(pub u64);

/// Something that happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// So many ticks have passed since the last such event, by a monotonic clock. Usually one; more if the node was busy or
    /// its process was stopped. Whoever sent a request of this turn had sent it by then: leases are measured by that.
    Ticks(u32),
    /// The log reports what is durable, and its credit.
    Log(LogReport),
    /// A request from a peer.
    PeerRequest {
        /// The sender and the recipient.
        envelope: Envelope,
        /// Goes back with the response.
        reply_to: ReplyTo,
        /// The request.
        request: PeerRequest,
    },
    /// A response from a peer.
    PeerResponse {
        /// The sender and the recipient.
        envelope: Envelope,
        /// Its response.
        response: Response,
    },
    /// The stream on which this peer sent its appends ended without being closed properly.
    StreamLost {
        /// The peer.
        from: NodeId,
    },
    /// The link to this peer broke: messages on their way are lost.
    LinkLost {
        /// The peer.
        to: NodeId,
    },
    /// This node has a link to a peer. It follows the peer's handshake, and lasts until [`Event::LinkLost`], which must come
    /// soon after the process there has ended: until then, another one with the same data directory is refused.
    Linked {
        /// The peer.
        to: NodeId,
        /// What the process there says about itself.
        process: Process,
    },
    /// This node has no link to a peer and is dialing it. That holds until [`Event::Linked`].
    Unreachable {
        /// The peer.
        to: NodeId,
    },
    /// Bytes have arrived from a peer, though perhaps no whole request.
    PeerActivity {
        /// The peer.
        from: NodeId,
    },
    /// A node was refused because another process runs with the same data directory.
    CopyRefused {
        /// Who it says it is.
        from: NodeId,
        /// What it says about itself.
        handshake_info: HandshakeInfo,
    },
    /// A message with a wrong envelope or form was refused before it reached the node.
    Refused,
    /// A node of this cluster introduced itself. It need not be a member.
    Handshake {
        /// The node.
        from: NodeId,
        /// What it says about itself.
        handshake_info: HandshakeInfo,
        /// What it has heard of this node's disk.
        watermark: DiskWatermark,
    },
    /// A request from a client of this node.
    Client {
        /// Its token.
        token: ClientToken,
        /// The request.
        request: ClientRequest,
        /// How long it may wait.
        timeout_ms: u64,
    },
    /// A request that a peer has forwarded: this node handles it as the leader, or refuses it.
    Forwarded {
        /// Its token.
        token: ForwardToken,
        /// The request.
        request: ForwardRequest,
        /// How long it may wait.
        timeout_ms: u64,
    },
    /// The result of a request that this node forwarded.
    ForwardDone {
        /// Which request.
        id: ForwardId,
        /// Its result.
        result: Result<ForwardResponse, ForwardFailure>,
    },
    /// Entries that the node asked for.
    Loaded {
        /// The entries in order, from the first one requested; or why they cannot be read.
        entries: Result<Vec<Entry>, String>,
    },
    /// The database file of [`Effects::snapshot`] is durable under its name, or could not be written.
    /// An error says why it was not written; nothing is left of it then.
    SnapshotWritten(Result<SnapshotInfo, String>),
    /// The entry of [`Effects::long_entry`] was applied.
    Applied(AppliedEntry),
    /// The map in the database file of [`Effects::load_snapshot`].
    SnapshotLoaded {
        /// Which file.
        id: SnapshotId,
        /// The map, whose state hash matches the file's; or why it cannot be loaded.
        store: Result<Box<Store>, String>,
    },
    /// A transfer of [`Effects::transfers`] ended, and its peer will not respond.
    TransferFailed {
        /// The peer.
        to: NodeId,
        /// The term of the transfer.
        term: Term,
    },
    /// A database file of this node is damaged or gone, as whoever read it has found.
    SnapshotCorrupt {
        /// Which file.
        id: SnapshotId,
        /// What is wrong. It names the file.
        reason: String,
    },
    /// An entry that a peer needs is damaged in this node's log, or cannot be read.
    EntryCorrupt {
        /// The entry.
        index: LogIndex,
        /// What is wrong. It names the file.
        reason: String,
    },
    /// A peer says that this node was removed.
    Removed {
        /// The committed configuration without it.
        index: LogIndex,
    },
    /// Another cluster has a member of this node's name at this address, with another data directory.
    Displaced {
        /// Who says so, and what helps.
        why: String,
    },
    /// The node is about to stop: if it leads, it should hand over first.
    Leaving,
    /// The free space on the data directory's disk, measured every second.
    Space {
        /// The size of the database file that is being written, as far as it is there.
        unfinished_bytes: u64,
        /// In bytes.
        free_bytes: u64,
    },
}

/// What a node asks the leader on behalf of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardRequest {
    /// A command, as JSON.
    Write(Bytes),
    /// An index to read at.
    ReadIndex,
    /// How much time is left of a lease.
    Lease {
        /// The lease.
        lease: LeaseId,
        /// Its holder lives: the whole time is left from now on.
        keeps_alive: bool,
    },
    /// Hand leadership over to this node, or to the most up-to-date one.
    HandOver(Option<NodeId>),
    /// Change the members.
    Change(Vec<MemberChange>),
}

impl ForwardRequest {
    /// The bytes that the request counts for while it waits.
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
        /// As this entry.
        id: EntryId,
        /// With this outcome.
        outcome: Outcome,
    },
    /// A map that has applied this index can serve a linearizable read.
    ReadAt(LogIndex),
    /// The time of a lease; `None`: it has ended, or was never granted.
    Lease(Option<LeaseTime>),
    /// This node leads now.
    HandedOver {
        /// The leader.
        leader: NodeId,
        /// Its term.
        term: Term,
    },
    /// The members after the change.
    Changed(Membership),
}

/// Why a forwarded request did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardFailure {
    /// It never left this node, or the recipient did not lead: it had no effect and may be sent again.
    NotTaken,
    /// The leader took it and responded with an error.
    Refused(RequestError),
    /// It was sent, and no response came.
    Lost {
        /// What happened.
        reason: String,
    },
}

/// What a turn asks of the outside, in no particular order.
#[derive(Debug, Default)]
pub struct Effects {
    /// For the log, in order.
    pub writes: Vec<LogWrite>,
    /// A waiting entry needs this much credit, more than the log's whole credit: the log must prepare a larger segment.
    pub wanted_credit_bytes: Option<u64>,
    /// All nodes that this one must be linked with, ordered by id. Set in the first turn and whenever they change.
    /// Missing links start before this turn's messages are delivered. Links to other nodes end, and report what they
    /// have not delivered. A node without a peer URL cannot be reached.
    pub peers: Option<Vec<Member>>,
    /// For the links to the peers. Messages to the same peer are in order.
    pub messages: Vec<(NodeId, PeerMessage)>,
    /// For peers that sent requests.
    pub peer_responses: Vec<PeerResponse>,
    /// For the clients of this node.
    pub client_responses: Vec<(ClientToken, Result<ClientResponse, RequestError>)>,
    /// For peers that forwarded requests.
    pub forward_responses: Vec<(ForwardToken, Result<ForwardResponse, RequestError>)>,
    /// For the leader.
    pub forwards: Vec<Forward>,
    /// Entries to be read from the log and handed back as [`Event::Loaded`]. At most one such request is open.
    pub load: Option<Load>,
    /// A database file that a separate thread must write and read back. The result returns as
    /// [`Event::SnapshotWritten`]. One file at a time.
    pub snapshot: Option<SnapshotOrder>,
    /// Keep the database files with these indexes and remove all others, oldest first.
    pub retained_snapshots: Option<Vec<LogIndex>>,
    /// Apply this entry on another thread, and return the result as [`Event::Applied`].
    pub long_entry: Option<LongEntry>,
    /// Load the map of this installed database file, and return it as [`Event::SnapshotLoaded`].
    pub load_snapshot: Option<SnapshotId>,
    /// The map was replaced by that of an installed file, which is at this revision. What has changed in between is not
    /// known. It comes before `changes`.
    pub replaced: Option<Revision>,
    /// What has changed in the map, in order.
    pub changes: Vec<Change>,
    /// A map that is no longer needed. Dropping it takes a while, so another thread should do it.
    pub discarded: Option<Store>,
    /// The newest database file goes to these peers. Each transfer ends with the peer's response or as
    /// [`Event::TransferFailed`]. A new transfer to a peer replaces the one before it.
    pub transfers: Vec<Transfer>,
    /// For the log: entries up to this one are committed.
    pub committed: Option<LogIndex>,
    /// For the log: drop the entries up to this one. A database file covers them.
    pub compact: Option<LogIndex>,
    /// The node has more to do, and wants another turn even without new events. New events go first.
    pub unfinished: bool,
    /// The node was removed from its cluster: the committed configuration of this entry lacks it. It must stop once the
    /// writes that have left it are answered.
    pub removed: Option<LogIndex>,
    /// The node must stop, and touch nothing.
    pub halt: Option<HaltReason>,
}

/// A request for the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Forward {
    /// The leader.
    pub to: NodeId,
    /// Comes back with the response.
    pub id: ForwardId,
    /// The request.
    pub request: ForwardRequest,
    /// How long the node waits for the response.
    pub timeout_ms: u64,
    /// Whose write it is, if a client of this node waits for it.
    pub client: Option<ClientToken>,
    /// The trace that it belongs to. The node knows none: whoever carries out its effects may.
    pub traceparent: Option<String>,
    /// For whom it is, among all who share the leader's room for requests; 0: for this node. The node knows none, either.
    pub tenant: u64,
}

impl Forward {
    /// A request that belongs to no trace.
    pub const fn new(to: NodeId, id: ForwardId, request: ForwardRequest, timeout_ms: u64) -> Self {
        Self { to, id, request, timeout_ms, client: None, traceparent: None, tenant: 0 }
    }
}
