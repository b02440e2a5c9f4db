//! The requests of peers, with payloads, and the checks that they must pass before they reach the core.
//!
//! Every message from a peer is checked here once: who sent it, whom it is for, and whether its entries can be a part
//! of one log. A message that fails is refused and counted, and changes nothing. The core looks at terms only after
//! these checks.

use lograft_raft as raft;
use lograft_raft::{AppendResult, ReplyTo};
use lograft_types::{
    ClusterId, Entry, EntryId, EntryKind, EntryMeta, Identity, LogIndex, MAX_COUNTER, MAX_MEMBERSHIP_BYTES,
    Membership, NodeId, Term,
};

use crate::limits::LARGEST_COMMAND_BYTES;
use crate::memberships::{configuration, decode};
use crate::snapshot_file::SnapshotInfo;

/// The sender and the recipient of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The cluster that the sender belongs to.
    pub cluster: ClusterId,
    /// The sender.
    pub from: NodeId,
    /// The node that the message is for.
    pub to: NodeId,
    /// The incarnation of the sender's data directory; 0 while unknown.
    pub incarnation: u64,
}

/// A request from a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// Entries, or a heartbeat.
    Append(AppendRequest),
    /// A vote, or a pre-vote.
    Vote {
        /// Who would be elected.
        candidate: NodeId,
        /// The request.
        vote: raft::RequestVote,
    },
    /// A database file.
    Install(InstallRequest),
    /// Campaign at once.
    TimeoutNow {
        /// The leader.
        leader: NodeId,
        /// The request.
        request: raft::TimeoutNow,
    },
}

/// A leader's database file: it has arrived, or is about to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallRequest {
    /// The leader's term.
    pub term: Term,
    /// The leader.
    pub leader: NodeId,
    /// The file.
    pub file: SnapshotInfo,
    /// The configuration in the file, which was received in full, verified, and is durable under its name. `None`: the
    /// file was not received, and the node only says whether it needs it.
    pub received: Option<Membership>,
}

/// A leader's entries with their payloads; without entries, its heartbeat.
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
    /// Rises with each request of a leader to one peer.
    pub request_id: u64,
    /// The round of leadership confirmation.
    pub read_round: u64,
}

impl AppendRequest {
    /// The configurations that its entries hold.
    fn configurations(&self) -> Vec<(LogIndex, raft::Configuration)> {
        let held = self.entries.iter().filter(|entry| entry.kind == EntryKind::Configuration);
        held.map(|entry| (entry.id.index, configuration(&decode(entry)))).collect()
    }

    /// The request as the core sees it. `clipped`: some of its entries were cut off.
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

/// An entry as the core sees it.
pub(crate) fn meta(entry: &Entry) -> EntryMeta {
    let size_bytes = u32::try_from(entry.payload.len()).expect("payloads are checked where they enter");
    EntryMeta { id: entry.id, size_bytes }
}

/// Why a message from a peer was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It belongs to another cluster.
    #[error(
        "refused: this node belongs to cluster {ours}, the message to cluster {theirs}: check --initial-cluster and --initial-cluster-token"
    )]
    OtherCluster {
        /// This node's cluster.
        ours: ClusterId,
        /// The message's.
        theirs: ClusterId,
    },
    /// It is meant for another node.
    #[error("refused: this is node {ours}, the message is for node {theirs}: check the peer URLs")]
    OtherRecipient {
        /// This node.
        ours: NodeId,
        /// Whom the message is for.
        theirs: NodeId,
    },
    /// It is meant for another data directory of this node's name and id: one life of a cluster, founded or restored like
    /// another one, has the same ids.
    #[error(
        "refused: the message is for {name} with another data directory: the one here is of another life of the cluster. \
         If it is the older one, delete it"
    )]
    StaleIncarnation {
        /// This node.
        name: String,
    },
    /// Its sender is this node itself, or node 0.
    #[error(
        "refused: {0} cannot be the sender of a message to this node: is a copy of its data directory running?"
    )]
    ImpossibleSender(NodeId),
    /// Its sender is no longer a member.
    #[error("refused: node {node} was removed from the cluster, by entry {index}: it can stop for good")]
    Removed {
        /// The sender.
        node: NodeId,
        /// The configuration without it.
        index: LogIndex,
    },
    /// Its sender claims to be a member that has another data directory.
    #[error(
        "refused: {name} is a member with another data directory, which has made promises that this one does not know: \
         put that directory back, or give {name} up for a new one with `lograft member replace {name}`"
    )]
    OtherDirectory {
        /// The member.
        name: String,
    },
    /// Its version does not understand what the cluster uses.
    #[error(
        "refused: {name} runs a version of level {level}, the cluster needs {needed}: start it with a newer one"
    )]
    TooOld {
        /// The member.
        name: String,
        /// What it understands.
        level: u32,
        /// What the cluster uses.
        needed: u32,
    },
    /// Its sender speaks another version of the peer protocol.
    #[error(
        "refused: peer protocols {ours} and {theirs} are incompatible, so these versions of lograft cannot share a cluster. To \
         move the data, run `lograft backup` against the old cluster, stop it, and restore that file into an empty directory \
         on every member with the new version's `lograft restore`"
    )]
    OtherProtocol {
        /// This node's protocol version.
        ours: u32,
        /// The sender's.
        theirs: u32,
    },
    /// Another process with the same data directory is alive.
    #[error(
        "refused: two processes run as {name} with copies of one data directory, and the cluster goes on with the other one: \
         stop the one that is refused for good, and delete its directory; but wait a minute if it has just started again"
    )]
    DuplicateProcess {
        /// The member.
        name: String,
    },
    /// Its sender shows the certificate of somebody else.
    #[error(
        "refused: the message is said to be from {name}, and its sender has the certificate of {certificate}"
    )]
    OtherCertificate {
        /// Whose the message is said to be.
        name: String,
        /// Whose the certificate is.
        certificate: String,
    },
    /// Its sender leads the term of another leader, and nothing proves who it is.
    #[error(
        "refused: {second} cannot lead term {term}, because {first} does: this node believes the first one; with TLS \
         between the nodes it would know who speaks"
    )]
    SecondLeader {
        /// The term.
        term: Term,
        /// The leader that this node knew.
        first: NodeId,
        /// The sender.
        second: NodeId,
    },
    /// The leader or candidate is not the sender.
    #[error(
        "refused: the message from {from} names {named} as leader or candidate: a node speaks only for itself"
    )]
    SenderMismatch {
        /// The sender.
        from: NodeId,
        /// The leader or candidate that it names.
        named: NodeId,
    },
    /// A term or an index that no cluster reaches.
    #[error("refused: {what} is {number}, which no cluster reaches")]
    ImplausibleNumber {
        /// Which field.
        what: &'static str,
        /// Its value.
        number: u64,
    },
    /// Term 0 has no leader.
    #[error("refused: term 0 has no leader and no candidate")]
    TermZero,
    /// The entries cannot be a part of one log.
    #[error(
        "refused: entry {found} cannot follow {before} in a message of term {term}: indexes must rise by one, terms must not fall or exceed the message's"
    )]
    OutOfSequence {
        /// The entry, or `prev`, before it.
        before: EntryId,
        /// The entry that does not fit.
        found: EntryId,
        /// The message's term.
        term: Term,
    },
    /// An entry that no leader of this version sends.
    #[error(
        "refused: entry {id} is of kind {kind:?} with {size_bytes} bytes (the limit is {limit_bytes}), which this version does not accept: do all nodes run the same version?"
    )]
    InvalidEntry {
        /// Which entry.
        id: EntryId,
        /// Its kind.
        kind: EntryKind,
        /// Its payload's size.
        size_bytes: usize,
        /// The most for a payload.
        limit_bytes: usize,
    },
    /// The node needs this database file, and does not have it.
    #[error("refused: this node needs the database file up to entry {0}, which it has not received")]
    SnapshotNeeded(LogIndex),
    /// A field has a value without a meaning in the protocol.
    #[error("refused: {0}")]
    Malformed(String),
}

impl Envelope {
    /// The envelope of a message from the node with this identity and incarnation.
    pub fn between(from: Identity, incarnation: u64, to: NodeId) -> Self {
        Self { cluster: from.cluster, from: from.node, to, incarnation }
    }

    /// Checks that this message is for this node of this cluster.
    ///
    /// # Errors
    /// [`Refusal`], which names both sides.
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
    /// The bytes of its entries.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Append(append) => append.entries.iter().map(|entry| entry.payload.len()).sum(),
            Self::Vote { .. } | Self::Install(_) | Self::TimeoutNow { .. } => 0,
        }
    }

    /// Checks that an honest node of this version could have sent this.
    ///
    /// # Errors
    /// [`Refusal`], which names what does not fit.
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
                    return Err(Refusal::Malformed(format!("the file {id} ends with entry {last}")));
                }
                let Some(membership) = &install.received else { return Ok(()) };
                if membership.index > last.index {
                    let later = membership.index;
                    return Err(Refusal::Malformed(format!(
                        "the file up to {last} has a configuration of {later}"
                    )));
                }
                membership.check().map_err(|error| Refusal::Malformed(error.to_string()))
            }
        }
    }
}

/// Checks that an honest node could have sent this response. The core adopts a higher term, so the term must leave room
/// for later increments.
///
/// # Errors
/// [`Refusal`], which names what does not fit.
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

/// This node's limits for clients do not apply: the leader's may differ, and this node must take what it has committed.
fn check_payload(entry: &Entry) -> Result<(), Refusal> {
    let size_bytes = entry.payload.len();
    let limit_bytes = match entry.kind {
        EntryKind::Normal => LARGEST_COMMAND_BYTES,
        EntryKind::NoOp => 0,
        EntryKind::Configuration => {
            let membership = Membership::decode(&entry.payload);
            let membership = membership.map_err(|error| Refusal::Malformed(error.to_string()))?;
            if membership.index != entry.id.index {
                let (id, index) = (entry.id, membership.index);
                return Err(Refusal::Malformed(format!("entry {id} holds a configuration of {index}")));
            }
            MAX_MEMBERSHIP_BYTES
        }
    };
    if size_bytes <= limit_bytes {
        return Ok(());
    }
    Err(Refusal::InvalidEntry { id: entry.id, kind: entry.kind, size_bytes, limit_bytes })
}

/// A message for a peer, as the node hands it out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerMessage {
    /// A heartbeat: the newest one makes older ones redundant.
    Heartbeat(raft::AppendEntries),
    /// Entries, in order.
    Append {
        /// The request.
        request: raft::AppendEntries,
        /// Its payloads.
        payloads: Payloads,
    },
    /// A vote, or a pre-vote.
    Vote(raft::RequestVote),
    /// Campaign at once.
    TimeoutNow(raft::TimeoutNow),
}

/// Where the payloads of a message are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payloads {
    /// Here, in order.
    Cached(Vec<Entry>),
    /// In the log. They are read when the message is delivered. If the log then holds other entries than the request
    /// names, the message is dropped: they were replaced, so this node no longer leads.
    InLog,
}

/// A response to a peer's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerResponse {
    /// What came in with the request.
    pub reply_to: ReplyTo,
    /// The response, or why there is none.
    pub result: PeerResult,
}

/// The responding node and its response, or why the request was refused.
pub type PeerResult = Result<(NodeId, raft::Response), Refusal>;
