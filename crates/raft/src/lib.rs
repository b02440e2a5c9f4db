//! The protocol core: Raft as in Ongaro and Ousterhout's paper (extended version) and Ongaro's thesis, and nothing
//! else.
//!
//! The core has no I/O, no clock and no threads; its only randomness is a seeded generator. [`Raft::step`] takes one
//! [`Input`] and returns [`Effects`], by value: what to write, what to send, what was committed. Time is an input,
//! and so is the report that a write is durable. Payloads never enter: the core sees entries as ids and sizes
//! ([`LogView`]), and effects refer to ranges.
//!
//! Modules:
//! - `election`: pre-votes and votes (paper §5.2, §5.4.1; thesis §9.6)
//! - `replication`: the leader's side of the log (§5.3, §5.4.2), with one `progress` for each peer
//! - `following`: the follower's side of the log
//! - `installing`: replacing the log with a snapshot (§7)
//! - `changes`: membership changes (§6)
//! - `handover`: leadership transfer (thesis §3.10)
//! - `reads`: confirming leadership for linearizable reads (thesis §6.4)
//! - `promises`: withholding messages until the state they depend on is durable
//! - `quorum`: majorities, including joint ones (§6)
//!
//! # Invariants
//! - A term has at most one leader; a node that sees two halts.
//! - A leader never overwrites or drops entries; it commits only entries of its own term by counting.
//! - Committed entries are never dropped: a node halts if a leader asks it to drop one.
//! - Each request is answered exactly once, at the latest when the term changes.
//! - A snapshot covers only committed entries, and installing one never lowers a node's commit index.
//!
//! # Differences from the paper
//! - A leader steps down if no majority responds (check-quorum, thesis §6.2), and candidates ask for pre-votes first.
//! - A voter that hears from its leader refuses votes and keeps its term (thesis §4.2.3).
//! - A node without a trusted leader asks for pre-votes with randomized backoff, instead of after a random timeout.
//! - A node installs a snapshot only if it extends past the node's commit index. The core sees one message for the
//!   whole transfer.
//! - A node may start with a commit index recovered from its disk, instead of 0.
//! - Responses to heartbeats wait for a new term to be durable, but not for entries, and may overtake the responses
//!   to entries.
//!
//! # What is not here
//! - Details of members: addresses, names, and who may join. The core knows only ids.
//! - Snapshot files: the caller writes, sends, receives and verifies them, and decides how far to compact the log. The
//!   core reports which peers need a snapshot, and handles one once it is fully received.
//!
//! The core expects validated messages: contiguous entries, non-decreasing terms, and numbers far below 2^64.
//! Otherwise it panics.

#![forbid(unsafe_code)]

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;

use lograft_types::{EntryId, HardState, LogIndex, NodeId, Term};

mod changes;
mod config;
mod configurations;
mod effects;
mod election;
mod following;
mod handover;
mod installing;
mod log_view;
mod message;
mod progress;
mod promises;
mod quorum;
mod reads;
mod replication;

pub use changes::ChangeRefusal;
pub use config::{
    Config, DEFAULT_ELECTION_TIMEOUT_TICKS, DEFAULT_HEARTBEAT_TICKS, DEFAULT_MAX_APPEND_BYTES,
    DEFAULT_MAX_APPEND_ENTRIES, DEFAULT_MAX_INFLIGHT_BYTES, DEFAULT_MAX_INFLIGHT_MESSAGES,
};
pub use effects::{Effects, Halt, Input, Loss, NewEntries, ReadId, ReadOutcome, Write};
pub use handover::HandoverRefusal;
pub use log_view::{LogView, NoTerm};
pub use message::{
    AppendEntries, AppendEntriesResponse, AppendResult, InstallSnapshot, InstallSnapshotResponse, Outgoing,
    ReplyTo, Request, RequestVote, RequestVoteResponse, Response, TimeoutNow, TimeoutNowResponse,
};
pub use quorum::{Configuration, VoteResult};

use election::{Candidate, Election, Follower};
use handover::Eligibility;
use promises::Promises;
use replication::Leader;

/// The Raft state of one node.
///
/// # Invariants
/// - The commit index is between the log start and the end of the log, and never decreases.
/// - After [`Effects::halt`], the node must not be stepped again.
#[derive(Clone, Debug)]
pub struct Raft {
    config: Config,
    role: Role,
    log: LogView,
    commit: LogIndex,
    promises: Promises,
    eligibility: Eligibility,
    /// The leader that this node has seen in the current term. Kept even when the node stops following that leader.
    term_leader: Option<NodeId>,
    election: Election,
    /// The last round of leadership confirmation that this core began, in any term. Rounds are never reused.
    read_round: u64,
    /// The highest id of an append request that this core has sent to any peer, in any term.
    last_request_id: u64,
    rng: Xoshiro256PlusPlus,
}

/// A node's role, with the role's data.
#[derive(Clone, Debug)]
enum Role {
    Follower(Follower),
    Candidate(Candidate),
    Leader(Leader),
}

/// A node's role, without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Follows a leader, or waits for one.
    Follower,
    /// Collects pre-votes, without incrementing its term.
    PreCandidate,
    /// Collects votes in the current term.
    Candidate,
    /// Has won the current term's election, and replicates the log.
    Leader,
}

impl RoleName {
    /// The name in lower case, for display.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Follower => "follower",
            Self::PreCandidate => "pre-candidate",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
        }
    }
}

impl Raft {
    /// Creates a node from its recovered state. It starts as a follower.
    ///
    /// `hard_state` and `log` are what was recovered from the disk, all of it durable. Entries up to `commit` are known
    /// to be committed; the first configuration of the log is among them. `seed` must differ between nodes and between
    /// starts, or elections run in lockstep.
    ///
    /// # Panics
    /// Panics if `config` is invalid, the log has an entry above the current term, or the commit index is not between
    /// the log start and the end of the log.
    pub fn new(config: Config, hard_state: HardState, log: LogView, commit: LogIndex, seed: u64) -> Self {
        config.check();
        let start = log.log_start();
        let last = log.last();
        assert!(
            last.term <= hard_state.term,
            "the last log entry {last} has a higher term than the persisted term {}",
            hard_state.term
        );
        assert!(commit >= start.index, "commit index {commit} is before the log start {start}");
        assert!(commit <= last.index, "commit index {commit} is past the log's end {last}");
        assert!(
            log.first_configuration() <= commit,
            "the log's first configuration is past commit index {commit}, but must be committed"
        );
        let mut raft = Self {
            role: Role::Follower(Follower::default()),
            commit,
            promises: Promises::new(hard_state),
            eligibility: Eligibility::default(),
            term_leader: None,
            election: Election::default(),
            read_round: 0,
            last_request_id: 0,
            config,
            log,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
        };
        // Another voter may already be the leader: leave time for its heartbeat before campaigning.
        if !raft.is_only_voter() {
            raft.restart_backoff();
        }
        raft
    }

    /// Processes one input. [`Effects`] says what the caller must do with the result.
    pub fn step(&mut self, input: Input) -> Effects {
        let before = (self.role(), self.term(), self.leader());
        let commit_before = self.commit;
        let last_before = self.log.last().index;
        let mut out = Effects::default();
        if let Err(halt) = self.handle(input, &mut out) {
            return Effects { halt: Some(halt), ..Effects::default() };
        }
        out.changed = before != (self.role(), self.term(), self.leader());

        let last = self.log.last().index;
        assert!(self.commit >= commit_before, "the commit index must not decrease");
        assert!(self.commit <= last, "the log must keep every committed entry");
        assert!(self.log.persisted() <= last, "a dropped entry must not count as durable");
        assert!(!self.is_leader() || last >= last_before, "a leader must only append to its log");
        out
    }

    fn handle(&mut self, input: Input, out: &mut Effects) -> Result<(), Halt> {
        match input {
            Input::Tick => self.tick(out),
            Input::Request { from, reply_to, request: Request::AppendEntries(request) } => {
                return self.handle_append_request(from, reply_to, &request, out);
            }
            Input::Request { from, reply_to, request: Request::RequestVote(request) } => {
                self.handle_vote_request(from, reply_to, request, out);
            }
            Input::Request { from, reply_to, request: Request::InstallSnapshot(request) } => {
                return self.handle_install_request(from, reply_to, request, out);
            }
            Input::Request { from, reply_to, request: Request::TimeoutNow(request) } => {
                return self.timeout_now(from, reply_to, request, out);
            }
            Input::Response { from, response: Response::AppendEntries(response) } => {
                self.handle_append_response(from, response, out);
            }
            Input::Response { from, response: Response::InstallSnapshot(response) } => {
                self.handle_install_response(from, response, out);
            }
            Input::Response { from, response: Response::RequestVote(response) } => {
                self.handle_vote_response(from, response, out);
            }
            Input::Response { from, response: Response::TimeoutNow(response) } => {
                self.handle_timeout_now_response(from, response.term, out);
            }
            Input::Propose { sizes_bytes } => self.propose(&sizes_bytes, out),
            Input::Configure { configuration, size_bytes } => self.configure(configuration, size_bytes, out),
            Input::Read { id } => self.read(id, out),
            // A completed flush releases the messages that depend on it, and lets the node count its own vote and
            // entries.
            Input::Persisted { write } => {
                self.promises.persist(write, out);
                self.log.persist(write);
                self.eligibility.flushed();
                self.count_own_vote(out);
                self.advance_commit(out);
            }
            Input::Suspect { is_suspected } => self.suspect(is_suspected, out),
            Input::LinkLost { to } => self.link_lost(to, out),
            Input::SnapshotFailed { to, term } => self.snapshot_failed(to, term),
            Input::HandOver { to } => self.hand_over(to, out),
            Input::DiskFull { full } => self.set_disk_full(full, out),
            Input::Loading { loading } => self.set_loading(loading, out),
            Input::Leave => self.leave(out),
            Input::Compact { through } => self.compact(through, out),
        }
        Ok(())
    }

    fn tick(&mut self, out: &mut Effects) {
        self.eligibility.tick(self.promises.pending_writes() > 0, self.is_leader());
        match self.role {
            Role::Leader(_) => self.tick_leader(out),
            Role::Follower(_) | Role::Candidate(_) => self.tick_election(out),
        }
    }

    /// Returns this node's id.
    pub fn id(&self) -> NodeId {
        self.config.id
    }

    /// The members: the latest configuration of the log, committed or not (§6).
    pub fn configuration(&self) -> &Configuration {
        self.log.configuration()
    }

    /// The index of the entry that holds the latest configuration; 0 while no entry does.
    pub fn configuration_index(&self) -> LogIndex {
        self.log.configuration_index()
    }

    /// The configuration in force at an index, with the index of its entry, or `None` before the first one that the log
    /// knows.
    pub fn configuration_at(&self, index: LogIndex) -> Option<(LogIndex, &Configuration)> {
        self.log.configuration_at(index)
    }

    /// The term and the vote, durable or not.
    pub fn hard_state(&self) -> HardState {
        self.promises.hard_state()
    }

    /// The current term, durable or not.
    pub fn term(&self) -> Term {
        self.promises.term()
    }

    /// Returns the current role. A follower with an open pre-vote round is reported as a pre-candidate.
    pub fn role(&self) -> RoleName {
        match self.role {
            Role::Follower(_) if self.election.is_polling() => RoleName::PreCandidate,
            Role::Follower(_) => RoleName::Follower,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// Whether this node considers itself the leader. It may have been deposed without noticing yet.
    pub fn is_leader(&self) -> bool {
        self.role() == RoleName::Leader
    }

    /// Returns the leader seen in the current term, even if this node no longer follows it.
    pub fn term_leader(&self) -> Option<NodeId> {
        self.term_leader
    }

    /// The commit index: entries up to it never change.
    pub fn commit(&self) -> LogIndex {
        self.commit
    }

    /// The size of the oldest uncommitted entries, as many as fit into one message.
    pub fn next_commit_bytes(&self) -> u64 {
        let Config { max_append_entries, max_append_bytes, .. } = self.config;
        let entries = self.log.entries(self.commit.next(), max_append_entries, max_append_bytes);
        entries.iter().map(|entry| u64::from(entry.size_bytes)).sum()
    }

    /// The last entry of the log, durable or not.
    pub fn last(&self) -> EntryId {
        self.log.last()
    }

    /// Returns the index after the log start: the first index in the log, unless the log is empty.
    pub fn first_index(&self) -> LogIndex {
        self.log.log_start().index.next()
    }

    /// Returns the last durable log index; 0 while the log reset of a snapshot install is not yet durable.
    pub fn persisted_index(&self) -> LogIndex {
        self.log.persisted()
    }

    /// Returns the last index that is durable locally and, on a leader, also on every peer.
    pub fn replicated_index(&self) -> LogIndex {
        let Role::Leader(leader) = &self.role else { return self.log.persisted() };
        leader.match_indexes().fold(self.log.persisted(), LogIndex::min)
    }

    /// The term of an entry.
    ///
    /// # Errors
    /// Fails if `index` is compacted or past the end of the log.
    pub fn term_at(&self, index: LogIndex) -> Result<Term, NoTerm> {
        self.log.term_at(index)
    }

    /// Returns the lowest index such that the entries after it, up to `last`, total at most `max_bytes` of payload.
    /// Never below the log start. Takes time linear in the number of those entries.
    pub fn index_before(&self, last: LogIndex, max_bytes: u64) -> LogIndex {
        self.log.index_before(last, max_bytes)
    }

    /// The bytes of payload of the entries after an index. Takes time in proportion to those entries.
    pub fn log_bytes_after(&self, index: LogIndex) -> u64 {
        self.log.bytes_after(index)
    }

    /// On a leader: the last index known to be durable at a peer, and the name of its replication state.
    pub fn progress(&self, peer: NodeId) -> Option<(LogIndex, &'static str)> {
        let progress = self.as_leader()?.progress(peer)?;
        Some((progress.match_index(), progress.state_name()))
    }

    /// On a leader: the number of requests with entries that a peer has not answered, and the bytes of those entries.
    /// 0 when idle.
    pub fn in_flight(&self, peer: NodeId) -> Option<(usize, usize)> {
        Some(self.as_leader()?.progress(peer)?.in_flight())
    }

    /// How many messages wait for the disk. 0 when idle.
    pub fn withheld_messages(&self) -> usize {
        self.promises.withheld()
    }

    /// How many writes have not been reported durable yet. 0 when idle.
    pub fn pending_writes(&self) -> u64 {
        self.promises.pending_writes()
    }

    /// How many reads wait for leadership to be confirmed. 0 when idle.
    pub fn pending_reads(&self) -> usize {
        self.as_leader().map_or(0, Leader::pending_reads)
    }

    fn as_leader(&self) -> Option<&Leader> {
        match &self.role {
            Role::Leader(leader) => Some(leader),
            Role::Follower(_) | Role::Candidate(_) => None,
        }
    }
}
