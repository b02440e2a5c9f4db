//! Peer requests with their payloads, and the validation that they must pass before they reach the Raft core.
//!
//! Every peer message is validated here once: its sender, its recipient, and whether its entries form a valid log
//! sequence. An invalid message is rejected and counted. It changes no state, not even the node's term.

use lograft_raft as raft;
use lograft_raft::{AppendResult, ReplyTo};
use lograft_storage::LogOutline;
use lograft_types::level::{self, is_outdated, program_name, release};
use lograft_types::{
    BranchPoint, ClusterId, Entry, EntryId, EntryKind, EntryMeta, Identity, LogIndex, MAX_COUNTER,
    MAX_MEMBERSHIP_BYTES, Membership, NodeId, Term,
};

use crate::config::limits::LARGEST_ENTRY_BYTES;
use crate::membership::configurations::{configuration, decode};
use crate::snapshots::file::SnapshotInfo;

/// The sender and the recipient of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The cluster that the sender belongs to.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The node that the message is for.
    pub to: NodeId,
    /// The random ID of the sender's data directory; 0 while unknown.
    pub incarnation: u64,
}

/// A request from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// Entries, or a heartbeat.
    Append(AppendRequest),
    /// A vote or pre-vote request.
    Vote {
        /// The node that requests the vote.
        candidate: NodeId,
        /// The request.
        vote: raft::RequestVote,
    },
    /// A snapshot from the leader.
    Install(InstallRequest),
    /// The leader's instruction to start an election immediately.
    TimeoutNow {
        /// The leader.
        leader: NodeId,
        /// The request.
        request: raft::TimeoutNow,
    },
}

/// An InstallSnapshot request. The node handles each request twice: first to decide whether it needs the snapshot, and
/// again, once the data has been transferred, to install the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallRequest {
    /// The leader's term.
    pub term: Term,
    /// The leader.
    pub leader: NodeId,
    /// The snapshot to install.
    pub file: SnapshotInfo,
    /// The snapshot's membership, once the snapshot is fully received, verified and durable under its final name.
    /// `None` if the snapshot has not been received; the node then only reports whether it needs the snapshot.
    pub received: Option<Membership>,
    /// The snapshot's outline of the log. It is empty until the snapshot has been received.
    pub outline: LogOutline,
}

/// An AppendEntries request with payloads. Without entries, it is a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendRequest {
    /// The leader's term.
    pub term: Term,
    /// The leader.
    pub leader: NodeId,
    /// The entry before the first of `entries`.
    pub prev: EntryId,
    /// The entries.
    pub entries: Vec<Entry>,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// A sequence number that increases with each request from the leader to this peer.
    pub request_id: u64,
    /// The leadership confirmation round, for linearizable reads.
    pub read_round: u64,
}

impl AppendRequest {
    /// The configurations in this request's entries.
    fn configurations(&self) -> Vec<(LogIndex, raft::Configuration)> {
        let held = self.entries.iter().filter(|entry| entry.kind == EntryKind::Configuration);
        held.map(|entry| (entry.id.index, configuration(&decode(entry)))).collect()
    }

    /// Converts the request for the Raft core. `clipped` means that entries were cut off for lack of log space.
    pub(crate) fn for_core(&self, clipped: bool) -> raft::AppendEntries {
        raft::AppendEntries {
            term: self.term,
            prev: self.prev,
            entries: self.entries.iter().map(meta).collect(),
            configurations: self.configurations(),
            commit: self.commit,
            request_id: self.request_id,
            read_round: self.read_round,
            is_notice: false,
            trails_entries: false,
            clipped,
        }
    }
}

/// Returns an entry's ID and size, which is all that the Raft core stores.
pub(crate) fn meta(entry: &Entry) -> EntryMeta {
    let size_bytes = u32::try_from(entry.payload.len()).expect("a validated payload size must fit in a u32");
    EntryMeta { id: entry.id, size_bytes }
}

/// Why a message from a peer was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The message belongs to another cluster.
    #[error(
        "refused: this node belongs to cluster {ours}, but the message is for cluster {theirs}: check --initial-cluster and --initial-cluster-token, or see `lograft help troubleshooting`, \"There are two clusters\""
    )]
    OtherCluster {
        /// This node's cluster.
        ours: ClusterId,
        /// The cluster named in the message.
        theirs: ClusterId,
    },
    /// This node's cluster began with the data of the sender's.
    #[error("refused: cluster {ours} was restored or recovered from the sender's cluster {theirs}")]
    Predecessor {
        /// This node's cluster.
        ours: ClusterId,
        /// The sender's cluster.
        theirs: ClusterId,
        /// The state with which this node's cluster began, if that is known.
        branch: Option<BranchPoint>,
    },
    /// The sender's cluster began with the data of this node's.
    #[error(
        "refused: the sender's cluster {theirs} was restored or recovered from cluster {ours}, which still runs at this \
         address. A rehearsal needs peer URLs of its own"
    )]
    Successor {
        /// This node's cluster.
        ours: ClusterId,
        /// The sender's cluster.
        theirs: ClusterId,
    },
    /// The message is addressed to another node.
    #[error(
        "refused: this is node {ours}, the message is for node {theirs}: unless that member was just replaced, \
         check the peer URLs"
    )]
    OtherRecipient {
        /// This node.
        ours: NodeId,
        /// The node that the message is addressed to.
        theirs: NodeId,
    },
    /// The message has this node's name and ID as its recipient, but expects a different data directory. This can
    /// happen because two clusters that are bootstrapped or restored with the same settings get the same IDs.
    #[error(
        "refused: the sender knows {name} with another data directory than the one that {name} is using. The \
         cluster was created twice with the same settings, and the directory in use belongs to another incarnation \
         of the cluster than the sender's. Choose one (`lograft help troubleshooting`, \"A cluster was bootstrapped twice\")"
    )]
    StaleIncarnation {
        /// This node's name.
        name: String,
    },
    /// Two majorities of the same initial members have each bootstrapped a cluster.
    #[error(
        "refused: these nodes belong to two clusters that were bootstrapped with the same settings, and have \
         different data. Choose one (`lograft help troubleshooting`, \"A cluster was bootstrapped twice\")"
    )]
    OtherBootstrap,
    /// The two members have committed different entries.
    #[error(
        "refused: the histories of {own} and {peer} conflict: the member that is not part of a working majority needs \
         `lograft member replace` (`lograft help troubleshooting`, \"A member's history conflicts\")"
    )]
    OtherHistory {
        /// This node's name.
        own: String,
        /// The sender's name.
        peer: String,
    },
    /// The message claims to come from the receiving node itself, or from the invalid node ID 0.
    #[error(
        "refused: the sender id {0} is this node's own id, or is invalid: is another process running with a copy \
         of this node's data directory?"
    )]
    ImpossibleSender(NodeId),
    /// The sender is no longer a member.
    #[error("refused: node {node} was removed from the cluster at index {index}")]
    Removed {
        /// The sender.
        node: NodeId,
        /// The index of the configuration that excludes the sender.
        index: LogIndex,
        /// Whether the sender's name now belongs to a member that has rejoined by itself.
        is_replaced: bool,
    },
    /// The sender claims to be a member for which the configuration records a different data directory ID.
    #[error(
        "refused: {name} is a member with another data directory. The directory now in use lacks \
         the member's votes and log entries: put the original directory back, or replace the member with `lograft \
         member replace {name}`"
    )]
    OtherDirectory {
        /// The member's name.
        name: String,
    },
    /// A message lacks the data directory ID of the member that it names as its sender. This says nothing about that
    /// member: a node with another directory learns of it from its handshake, as [`Self::OtherDirectory`].
    #[error(
        "refused: the message has incarnation {incarnation}, which is not that of its sender {from}: `lograft member \
         list -w json` shows each member's incarnation"
    )]
    OtherIncarnation {
        /// The member that the message claims to be from.
        from: NodeId,
        /// The ID in the message; 0 if it has none.
        incarnation: u64,
    },
    /// The sender's feature level is below the cluster's.
    #[error("refused: {name} supports feature level {level}, {}", upgrade_advice(*level, *needed))]
    TooOld {
        /// The member's name.
        name: String,
        /// The member's feature level.
        level: u32,
        /// The cluster's feature level.
        needed: u32,
    },
    /// The sender uses an incompatible version of the peer protocol.
    #[error(
        "refused: peer protocols {ours} and {theirs} are incompatible, so these versions of lograft cannot share a cluster. To \
         move the data, run `lograft backup` against the old cluster, stop it, and restore that file into an empty directory \
         on every member with the new version's `lograft restore`"
    )]
    OtherProtocol {
        /// This node's protocol version.
        ours: u32,
        /// The sender's protocol version.
        theirs: u32,
    },
    /// Another process with the same data directory is alive.
    #[error(
        "refused: two processes run as {name} with copies of one data directory, and the cluster is using the other \
         process: stop the rejected process; if the node has only just restarted, wait a \
         minute instead"
    )]
    DuplicateProcess {
        /// The member's name.
        name: String,
    },
    /// The sender's certificate belongs to a different member.
    #[error(
        "refused: the message claims to be from {name}, but its sender presented the certificate of {certificate}"
    )]
    OtherCertificate {
        /// The member that the message claims to be from.
        name: String,
        /// The name in the sender's certificate.
        certificate: String,
    },
    /// Authentication is enabled, and the sender has not proved to be a member.
    #[error(
        "refused: authentication is enabled, and the caller has not proved to be a member; a member that lacks the \
         cluster's secret is accepted once this node has reached it at its peer URL"
    )]
    Unauthenticated,
    /// An unauthenticated sender claims to lead a term that already has another leader.
    #[error(
        "refused: {second} claims to lead term {term}, but {first} is already its leader; enable peer TLS to \
         authenticate peers"
    )]
    SecondLeader {
        /// The term that both nodes claim to lead.
        term: Term,
        /// The known leader of that term.
        first: NodeId,
        /// The sender.
        second: NodeId,
    },
    /// The message names a leader or candidate other than its own sender.
    #[error(
        "refused: the message from {from} names {named} as leader or candidate, but a node may only send such a \
         message on its own behalf"
    )]
    SenderMismatch {
        /// The sender.
        from: NodeId,
        /// The leader or candidate named in the message.
        named: NodeId,
    },
    /// A term or index is implausibly large.
    #[error("refused: {what} is {number}, which is implausibly large")]
    ImplausibleNumber {
        /// The name of the field.
        what: &'static str,
        /// The value of the field.
        number: u64,
    },
    /// The request has term 0, which has no leader or candidate.
    #[error("refused: the message has term 0, but leaders and candidates always have a term of at least 1")]
    TermZero,
    /// The entries do not form a valid log sequence.
    #[error(
        "refused: entry {found} cannot follow {before} in a message of term {term}: entry indexes must be \
         consecutive, and entry terms must not decrease or exceed the message's term"
    )]
    OutOfSequence {
        /// The entry that precedes `found`, which may be the message's `prev`.
        before: EntryId,
        /// The entry that is out of sequence.
        found: EntryId,
        /// The message's term.
        term: Term,
    },
    /// An entry's payload is too large for its kind.
    #[error(
        "refused: entry {id} is of kind {kind:?} with {size_bytes} bytes (the limit is {limit_bytes}), which this version does not accept: do all nodes run the same version?"
    )]
    InvalidEntry {
        /// The invalid entry.
        id: EntryId,
        /// The entry's kind.
        kind: EntryKind,
        /// The size of the entry's payload.
        size_bytes: usize,
        /// The largest payload allowed for this kind of entry.
        limit_bytes: usize,
    },
    /// This node needs the snapshot at this index, but has not received the snapshot's data yet.
    #[error("refused: this node needs the snapshot at index {0}, which it has not received")]
    SnapshotNeeded(LogIndex),
    /// A field has a value that the protocol does not allow.
    #[error("refused: {0}")]
    Malformed(String),
}

impl Refusal {
    /// Checks that the peer `name`, which supports `level`, can be a member of a cluster at `cluster_level`. Either is 0
    /// if it is not known.
    ///
    /// # Errors
    /// [`Self::TooOld`] if the peer is below the cluster's level, or below any at which this version runs a cluster.
    pub fn check_level(name: &str, level: u32, cluster_level: u32) -> Result<(), Self> {
        if level < cluster_level || level::is_outdated(level) {
            let needed = cluster_level.max(level::PREVIOUS);
            return Err(Self::TooOld { name: name.to_owned(), level, needed });
        }
        Ok(())
    }
}

/// Says what to do about a peer that supports `level`, which is below `needed`.
fn upgrade_advice(level: u32, needed: u32) -> String {
    if is_outdated(level) {
        "which is too old to run beside this release: to skip releases, stop all members, and then start the newest \
         on each"
            .to_owned()
    } else {
        format!("but the cluster requires {needed}: upgrade it to {}", program_name(release(needed)))
    }
}

impl Envelope {
    /// Creates the envelope for a message to `to`. `incarnation` is the ID of the sender's data directory.
    pub fn between(from: Identity, incarnation: u64, to: NodeId) -> Self {
        Self { cluster: from.cluster, from: from.node, to, incarnation }
    }

    /// Checks that this message is for this node of this cluster.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the cluster or the recipient is wrong, or if the sender is this node or node 0.
    pub fn check(&self, identity: Identity) -> Result<(), Refusal> {
        if self.cluster != identity.cluster {
            return Err(Refusal::OtherCluster { ours: identity.cluster, theirs: self.cluster });
        }
        if self.to != identity.node {
            return Err(Refusal::OtherRecipient { ours: identity.node, theirs: self.to });
        }
        if self.from == identity.node || self.from == NodeId::new(0) {
            return Err(Refusal::ImpossibleSender(self.from));
        }
        Ok(())
    }
}

impl PeerRequest {
    /// The total payload size of the request's entries.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Append(append) => append.entries.iter().map(|entry| entry.payload.len()).sum(),
            Self::Vote { .. } | Self::Install(_) | Self::TimeoutNow { .. } => 0,
        }
    }

    /// Validates the request's sender, terms, indexes and entries.
    ///
    /// # Errors
    /// Returns a [`Refusal`] that names the invalid field or entry.
    pub fn check(&self, from: NodeId) -> Result<(), Refusal> {
        match self {
            Self::Append(append) => {
                check_claimed_sender(from, append.leader)?;
                plausible_term(append.term)?;
                append.check_sequence()?;
                append.entries.iter().try_for_each(check_payload)
            }
            Self::Vote { candidate, vote } => {
                check_claimed_sender(from, *candidate)?;
                plausible_term(vote.term)?;
                plausible("last_log_index", vote.last.index.get())?;
                plausible("last_log_term", vote.last.term.get())
            }
            Self::TimeoutNow { leader, request } => {
                check_claimed_sender(from, *leader)?;
                plausible_term(request.term)?;
                plausible("last_log_index", request.last.index.get())?;
                plausible("last_log_term", request.last.term.get())
            }
            Self::Install(install) => {
                check_claimed_sender(from, install.leader)?;
                plausible_term(install.term)?;
                let last = install.file.last;
                plausible("snapshot_index", last.index.get())?;
                if last.index == LogIndex::ZERO || last.term == Term::ZERO || last.term > install.term {
                    let found = last;
                    return Err(Refusal::OutOfSequence {
                        before: EntryId::ORIGIN,
                        found,
                        term: install.term,
                    });
                }
                if install.file.id.index != last.index {
                    let id = install.file.id.index;
                    return Err(Refusal::Malformed(format!(
                        "the snapshot's id has index {id}, which does not match its last entry {last}"
                    )));
                }
                let Some(membership) = &install.received else { return Ok(()) };
                if membership.index > last.index {
                    let later = membership.index;
                    return Err(Refusal::Malformed(format!(
                        "the snapshot ends at entry {last}, but contains a configuration with the later index {later}"
                    )));
                }
                membership.check().map_err(|error| Refusal::Malformed(error.to_string()))
            }
        }
    }
}

/// Checks that the terms and indexes in a peer's response are in range. The Raft core adopts any higher term, so it
/// must never see one that is close to overflowing.
///
/// # Errors
/// Returns [`Refusal::ImplausibleNumber`] if a term or index is too large.
pub(crate) fn check_response(response: &raft::Response) -> Result<(), Refusal> {
    match response {
        raft::Response::AppendEntries(answer) => {
            plausible("term", answer.term.get())?;
            match answer.result {
                AppendResult::Matched { match_index } | AppendResult::Busy { match_index } => {
                    plausible("match_index", match_index.get())
                }
                AppendResult::Conflict { conflict } => {
                    plausible("conflict_index", conflict.index.get())?;
                    plausible("conflict_term", conflict.term.get())
                }
            }
        }
        raft::Response::RequestVote(answer) => plausible("term", answer.term.get()),
        raft::Response::TimeoutNow(answer) => plausible("term", answer.term.get()),
        raft::Response::InstallSnapshot(answer) => {
            plausible("term", answer.term.get())?;
            plausible("commit_index", answer.commit.get())
        }
    }
}

impl AppendRequest {
    fn check_sequence(&self) -> Result<(), Refusal> {
        plausible("prev_log_index", self.prev.index.get())?;
        plausible("leader_commit", self.commit.get())?;
        let out_of_sequence = |before, found| Refusal::OutOfSequence { before, found, term: self.term };
        let origin = self.prev.index == LogIndex::ZERO;
        if self.prev.term > self.term || origin != (self.prev.term == Term::ZERO) {
            return Err(out_of_sequence(EntryId::ORIGIN, self.prev));
        }
        let mut before = self.prev;
        for entry in &self.entries {
            let found = entry.id;
            let rises = found.index == before.index.next();
            let in_term = before.term <= found.term && found.term <= self.term && found.term != Term::ZERO;
            if !(rises && in_term) {
                return Err(out_of_sequence(before, found));
            }
            before = found;
        }
        Ok(())
    }
}

fn check_claimed_sender(from: NodeId, named: NodeId) -> Result<(), Refusal> {
    if from == named { Ok(()) } else { Err(Refusal::SenderMismatch { from, named }) }
}

fn plausible_term(term: Term) -> Result<(), Refusal> {
    if term == Term::ZERO {
        return Err(Refusal::TermZero);
    }
    plausible("term", term.get())
}

fn plausible(what: &'static str, number: u64) -> Result<(), Refusal> {
    if number < MAX_COUNTER { Ok(()) } else { Err(Refusal::ImplausibleNumber { what, number }) }
}

/// Validates an entry's payload. This node's client limits do not apply: the leader's limits may differ, and this node
/// must accept whatever the leader commits.
pub(crate) fn check_payload(entry: &Entry) -> Result<(), Refusal> {
    let size_bytes = entry.payload.len();
    let limit_bytes = match entry.kind {
        EntryKind::Normal => LARGEST_ENTRY_BYTES,
        EntryKind::NoOp => 0,
        EntryKind::Configuration => {
            let membership = Membership::decode(&entry.payload);
            let membership = membership.map_err(|error| Refusal::Malformed(error.to_string()))?;
            if membership.index != entry.id.index {
                let id = entry.id;
                let index = membership.index;
                return Err(Refusal::Malformed(format!(
                    "entry {id} holds a configuration whose index {index} differs from the entry's index"
                )));
            }
            MAX_MEMBERSHIP_BYTES
        }
    };
    if size_bytes <= limit_bytes {
        return Ok(());
    }
    Err(Refusal::InvalidEntry { id: entry.id, kind: entry.kind, size_bytes, limit_bytes })
}

/// An outbound message to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A heartbeat. A newer heartbeat supersedes any older one that is still queued.
    Heartbeat(raft::AppendEntries),
    /// An AppendEntries request that must be delivered in order with the other appends.
    Append {
        /// The request.
        request: raft::AppendEntries,
        /// The payloads of the request's entries.
        payloads: Payloads,
    },
    /// A vote or pre-vote request.
    Vote(raft::RequestVote),
    /// An instruction to the successor to start an election immediately.
    TimeoutNow(raft::TimeoutNow),
}

/// The source of the entry payloads for an outbound append: the cache or the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payloads {
    /// The entries were cached and are included, in order.
    Cached(Vec<Entry>),
    /// The payloads are read from the log when the message is sent. If the entries are no longer in the log by then,
    /// the message is dropped: a newer leader has overwritten them, so this node no longer leads.
    InLog,
}

/// A response to a peer's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerResponse {
    /// The reply handle that arrived with the request.
    pub reply_to: ReplyTo,
    /// The response, or the reason why the request was rejected.
    pub result: PeerResult,
}

/// The responding node and its response, or why the request was refused.
pub type PeerResult = Result<(NodeId, raft::Response), Refusal>;
