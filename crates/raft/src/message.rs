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
    /// A database file has arrived in full (Raft §7).
    InstallSnapshot(InstallSnapshot),
    /// Campaign at once (thesis §3.10).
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
    /// The leader's commit index.
    pub commit: LogIndex,
    /// Rises with each request from a node to one peer while that node runs, whatever the term; the response repeats
    /// it.
    pub request_id: u64,
    /// The round of leadership confirmation; the response repeats it.
    pub read_round: u64,
    /// It only tells a new commit index. The leader has no use for a response that says that it matched, so the receiver's
    /// caller may leave that out.
    pub is_notice: bool,
    /// It has no entries, but checks whether the peer's log reaches `prev`. So unlike a heartbeat, it should travel in order
    /// with entries, and no later heartbeat should replace it. Never sent.
    pub trails_entries: bool,
    /// The receiver's caller has cut entries off the end, for lack of credit: the response is [`AppendResult::Busy`].
    /// Never sent.
    pub clipped: bool,
}

/// The response to [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendEntriesResponse {
    /// The follower's term.
    pub term: Term,
    /// Copied from the request.
    pub request_id: u64,
    /// Copied from the request.
    pub read_round: u64,
    /// The follower can lead if it has a vote, which its leader knows: its disk takes writes, and it is not about to stop.
    pub can_lead: bool,
    /// The follower's disk has no space for more commands.
    pub disk_full: bool,
    /// The outcome.
    pub result: AppendResult,
}

/// The outcome of an [`AppendEntries`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendResult {
    /// The follower's log matches the leader's up to here, and is durable up to here.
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

/// A database file from a leader has arrived in full and was checked. Its bytes stay outside the core.
///
/// Invariants, checked where the message enters the program: `last` is an entry, and its term is not above `term`. The
/// entry of the configuration is not after `last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstallSnapshot {
    /// The leader's term.
    pub term: Term,
    /// The last entry that the file covers.
    pub last: EntryId,
    /// The file's configuration in force at `last`, and the index of the entry that holds it; 0 if none does.
    pub configuration: (LogIndex, Configuration),
}

/// The response to [`InstallSnapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstallSnapshotResponse {
    /// The follower's term.
    pub term: Term,
    /// The follower's commit index.
    pub commit: LogIndex,
    /// The follower has everything that the file covers, from this file or from before. Everything up to `commit` is
    /// durable there, in its log or in a file. Otherwise the follower refuses: the request's term is old.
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

/// A candidate's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVote {
    /// The term that the candidate campaigns in, or would campaign in.
    pub term: Term,
    /// The candidate's last entry.
    pub last: EntryId,
    /// Only asks whether the voter would grant the vote: nothing changes at the voter.
    pub pre_vote: bool,
    /// The old leader asked for this election: voters grant votes even while they still hear it.
    pub leadership_transfer: bool,
}

/// The response to [`RequestVote`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestVoteResponse {
    /// The voter's term; in a granted pre-vote, the term that was asked for.
    pub term: Term,
    /// Whether the voter grants the vote.
    pub granted: bool,
    /// Copied from the request.
    pub pre_vote: bool,
}

/// A message for the caller to deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outgoing {
    /// A request for a peer.
    Request {
        /// The peer.
        to: NodeId,
        /// The request.
        request: Request,
    },
    /// The response to a request that came in.
    Response {
        /// The peer.
        to: NodeId,
        /// Copied from the request's input.
        reply_to: ReplyTo,
        /// The response.
        response: Response,
    },
}
