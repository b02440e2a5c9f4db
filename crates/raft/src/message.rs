//! The messages between nodes, as the core sees them: entries are ids and sizes, never payloads.

use lograft_types::{EntryId, EntryMeta, LogIndex, NodeId, Term};

use super::quorum::Configuration;

/// Identifies the request that a response belongs to. The caller chooses it when it hands in a request, and the core
/// returns it with the response without interpreting it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplyTo(pub u64);

/// A request from one node to another. Each is answered exactly once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Entries, or a heartbeat (Raft §5.3).
    AppendEntries(AppendEntries),
    /// A vote, or a pre-vote (Raft §5.2, thesis §9.6).
    RequestVote(RequestVote),
    /// A snapshot that has been fully received (Raft §7).
    InstallSnapshot(InstallSnapshot),
    /// Asks the receiver to campaign immediately, for a leadership transfer (thesis §3.10).
    TimeoutNow(TimeoutNow),
}

/// A response from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The response to [`Request::AppendEntries`].
    AppendEntries(AppendEntriesResponse),
    /// The response to [`Request::RequestVote`].
    RequestVote(RequestVoteResponse),
    /// The response to [`Request::InstallSnapshot`].
    InstallSnapshot(InstallSnapshotResponse),
    /// The response to [`Request::TimeoutNow`].
    TimeoutNow(TimeoutNowResponse),
}

/// A leader's entries; without entries, its heartbeat.
///
/// Invariants, checked where the message enters the program: `entries` follow `prev` without a gap, their terms do
/// not go back, and none of them is above `term`. The indexes of `configurations` rise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendEntries {
    /// The leader's term.
    pub term: Term,
    /// The entry before the first of `entries`.
    pub prev: EntryId,
    /// The entries' ids and sizes; the payloads stay outside the core.
    pub entries: Vec<EntryMeta>,
    /// The configurations that `entries` hold, with their indexes. The receiver's caller fills this in from the
    /// payloads; it is never sent. Configurations past the end of `entries` are ignored.
    pub configurations: Vec<(LogIndex, Configuration)>,
    /// The leader's commit index, which may be beyond `entries`.
    pub commit: LogIndex,
    /// Increases with each request to a peer, across terms, until the sender restarts. The response echoes it.
    pub request_id: u64,
    /// The ReadIndex round that this request confirms. The response echoes it.
    pub read_round: u64,
    /// Whether the request only announces a new commit index. The leader does not need a successful response to such a
    /// request, so the receiver may omit it.
    pub is_notice: bool,
    /// Whether this empty request checks that the peer's log reaches `prev`. Unlike a heartbeat, it should be sent in
    /// order with entries and not be superseded by a later heartbeat. Not sent on the wire.
    pub trails_entries: bool,
    /// Whether the receiver dropped trailing entries for lack of log credit, which makes the response
    /// [`AppendResult::Busy`]. Not sent on the wire.
    pub clipped: bool,
}

/// The response to [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendEntriesResponse {
    /// The follower's term.
    pub term: Term,
    /// The id of the request being answered.
    pub request_id: u64,
    /// The ReadIndex round of the request being answered.
    pub read_round: u64,
    /// Whether the follower is eligible to lead: its disk accepts writes, and it is neither loading a snapshot nor
    /// shutting down. The leader checks separately that the follower is a voter.
    pub can_lead: bool,
    /// The follower's disk has no space for more commands.
    pub disk_full: bool,
    /// Whether the follower's log matched, and how far.
    pub result: AppendResult,
}

/// The outcome of an [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's log matches the leader's and is durable up to `match_index`.
    Matched {
        /// The last entry of the request, or `prev` of a heartbeat.
        match_index: LogIndex,
    },
    /// Like `Matched`, but the follower lacked credit for some or all of the entries: send them again later.
    Busy {
        /// The last entry that the follower accepted, or `prev`.
        match_index: LogIndex,
    },
    /// The follower's log lacks `prev`, or the request's term is old.
    Conflict {
        /// Where the leader should look next: an entry of the follower at or before `prev.index`, or one past its
        /// end.
        conflict: EntryId,
    },
}

/// A leader's snapshot, fully received and verified. Its contents stay outside the core.
///
/// Invariants, checked where the message enters the program: `last` is an entry, and its term is not above `term`. The
/// entry of the configuration is not after `last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// The leader's term.
    pub term: Term,
    /// The last entry that the snapshot covers.
    pub last: EntryId,
    /// The configuration in force at `last`, with the index of its entry (0 for the bootstrap configuration).
    pub configuration: (LogIndex, Configuration),
}

/// The response to [`InstallSnapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallSnapshotResponse {
    /// The follower's term.
    pub term: Term,
    /// The follower's commit index.
    pub commit: LogIndex,
    /// Whether the follower now has all entries that the snapshot covers. If so, everything up to `commit` is durable
    /// in its log or in a snapshot. False if the request's term is stale.
    pub installed: bool,
}

/// A leader hands over: it asks the peer to campaign at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNow {
    /// The leader's term.
    pub term: Term,
    /// The end of the leader's log. A peer whose log ends elsewhere does not campaign: the leader's log has changed
    /// since.
    pub last: EntryId,
}

/// The response to [`TimeoutNow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutNowResponse {
    /// The peer's term; if it campaigns, the term of that campaign.
    pub term: Term,
}

/// A candidate's request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    /// The term that the candidate campaigns in, or would campaign in.
    pub term: Term,
    /// The candidate's last entry.
    pub last: EntryId,
    /// Whether this is a pre-vote, which asks if the vote would be granted and changes neither term nor vote.
    pub pre_vote: bool,
    /// Whether the old leader requested this election. If so, voters grant votes even while they hear from that leader.
    pub leadership_transfer: bool,
}

/// The response to [`RequestVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVoteResponse {
    /// The voter's term; in a granted pre-vote, the term that was asked for.
    pub term: Term,
    /// Whether the voter grants the vote.
    pub granted: bool,
    /// Whether this responds to a pre-vote request.
    pub pre_vote: bool,
}

/// A message for the caller to deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outgoing {
    /// A request for a peer.
    Request {
        /// The recipient.
        to: NodeId,
        /// The request.
        request: Request,
    },
    /// The response to a request that came in.
    Response {
        /// The peer that sent the request.
        to: NodeId,
        /// The token that the caller passed in with the request.
        reply_to: ReplyTo,
        /// The response.
        response: Response,
    },
}
