//! The synchronous node: it ties together the core, the state machine and the in-memory part of the log.
//!
//! [`Node::turn`] takes the events since the last turn and returns their effects: batches for the log, messages for the
//! peers, responses for clients. It has no clock, no thread and no runtime. Requests carry a token ([`ClientToken`],
//! [`ForwardToken`]). The node's owner (the actor, or a simulator) remembers whom each token belongs to.
//!
//! A Set's path: parked by `on_event` → proposed with all others of its turn by `dispatch` → an entry, handed
//! to the log and to the peers → committed by the core → applied by `apply_committed`, which responds to its
//! token.
//!
//! # Invariants
//! - The writes of one turn form one batch; its linearizable reads share one confirmation.
//! - A request is answered exactly once.
//! - Entries enter the log only while its credit covers them; see `credit.rs`.
//! - No promise outruns the disk: the core withholds each until it is durable ([`lograft_raft`]).

#![forbid(unsafe_code)]

mod apply;
mod cache;
mod changes;
mod credit;
mod dispatch;
mod event;
mod forgetting;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handover;
mod identity;
mod install;
mod join;
mod leases;
pub mod limits;
mod memberships;
mod operator_log;
mod orders;
mod peer;
mod peers;
mod pending;
mod request;
mod snapshots;
mod stale_directory;
mod status;
mod step;

use std::collections::{BTreeMap, VecDeque};

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;

use lograft_kv::Store;
use lograft_raft as raft;
use lograft_raft::{Input, LogView, Raft, ReplyTo};
use lograft_storage::database::SnapshotId;
use lograft_storage::{LogReport, Recovered, record_size_bytes};
use lograft_types::{
    Entry, EntryId, EntryKind, HardState, Identity, LogIndex, Member, Membership, NodeId, Term, mark,
};

use cache::EntryCache;
use credit::{Admission, LogCredit};
use dispatch::Forwarding;
use forgetting::Ages;
use leases::LeaseClock;
use memberships::Memberships;
use operator_log::Leaderless;
use peers::Peers;
use pending::Pending;
use snapshots::Snapshots;
use step::Carried;

pub use apply::{AppliedEntry, LongEntry};
pub use event::{
    ClientToken, Effects, Event, Forward, ForwardFailure, ForwardId, ForwardRequest, ForwardResponse,
    ForwardToken, HaltReason, Load, SnapshotFailure,
};
pub use install::{database_writer, load, verify};
pub use join::{Joiner, Verdict, judge};
pub use leases::LeaseTime;
pub use limits::Limits;
pub use lograft_raft::RoleName;
pub use peer::{
    AppendRequest, Envelope, InstallRequest, Payloads, PeerMessage, PeerRequest, PeerResponse, PeerResult,
    Refusal,
};
pub use peers::{Introduction, MAX_INTRODUCTION_BYTES, Process};
pub use request::{
    ClientRequest, ClientResponse, Consistency, Header, MemberStatus, RequestError, ResponseBody, Status,
};
pub use snapshots::{KEPT_FILES, SnapshotInfo, SnapshotOrder, Transfer, database_lines};
pub use stale_directory::DiskWatermark;

/// What a node must know about itself.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Its cluster and its id.
    pub identity: Identity,
    /// The incarnation of its data directory. Every message to a peer carries it.
    pub incarnation: u64,
    /// The index of the configuration entry that added it; 0 for a first member.
    pub added_index: LogIndex,
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
    /// Its cluster was restored from a backup.
    pub is_restored: bool,
    /// Where its settings say that members are: names and peer URLs. They help if a configuration has a wrong one.
    pub listed_peers: Vec<(String, String)>,
    /// Whether peers prove who they are, with certificates. If they do, two leaders of one term stop the node, because one
    /// of them has forgotten a vote. If not, anybody can claim to lead, so the node refuses the second one.
    pub peers_are_proved: bool,
    /// Whether it has a certificate for its peers, so that it reaches those at `https://`.
    pub has_peer_tls: bool,
    /// The feature level that it announces.
    pub feature_level: u32,
    /// Its limits.
    pub limits: Limits,
    /// The core's timing, in ticks.
    pub raft: raft::Config,
    /// How long a tick is, in milliseconds; at least 1.
    pub tick_ms: u64,
    /// Seeds the core's random numbers.
    pub seed: u64,
}

/// The state of a node at its start, from its newest database file.
#[derive(Debug)]
pub struct StartState {
    /// The map.
    pub store: Store,
    /// The configuration.
    pub membership: Membership,
    /// The newest file first, then the older one that the log reaches back to. May be empty.
    pub files: Vec<SnapshotInfo>,
}

impl StartState {
    /// The state before the first entry, with the members as configured at the first start.
    pub fn empty(members: &[Member]) -> Self {
        Self { store: Store::new(), membership: Membership::first(members), files: Vec::new() }
    }

    /// The last entry that the newest file covers; the origin without one.
    pub fn last(&self) -> EntryId {
        self.files.first().map_or(EntryId::ORIGIN, |file| file.last)
    }
}

/// A node. See the [module](self).
#[derive(Debug)]
pub struct Node {
    identity: Identity,
    name: String,
    incarnation: u64,
    /// The index of the entry that added this node.
    added_index: LogIndex,
    memberships: Memberships,
    /// For how many ticks each learner has been caught up.
    caught_up_ticks: BTreeMap<NodeId, u32>,
    tick_ms: u64,
    election_timeout_ms: u64,
    /// Of ticks that come together, leases and requests count no more than this: half an election timeout.
    ///
    /// A node that is busy counts real time. But a process that was stopped reads what clients have sent in the meantime only
    /// after it has woken up, and until then it must end no lease.
    max_joined_ticks: u32,
    /// Of these, the core counts no more than this: the time between two heartbeats.
    ///
    /// If nothing was heard of a peer because this node was busy, that is no reason for an election.
    max_core_ticks: u32,
    /// For the ids of new members.
    rng: Xoshiro256PlusPlus,
    /// Where clients reach this node.
    client_urls: Vec<String>,
    peers: Peers,
    peers_are_proved: bool,
    /// The second leader that was logged last.
    told_second_leader: Option<(Term, NodeId)>,
    limits: Limits,
    raft: Raft,
    store: Store,
    cache: EntryCache,
    credit: LogCredit,
    pending: Pending,
    commit: LogIndex,
    /// What was known to be committed at the start. Before it is applied, the map may be far older than what clients have
    /// seen here, and so may the rights.
    committed_before: LogIndex,
    /// The commit index last reported to the log.
    told_committed: LogIndex,
    log_size_bytes: u64,
    segment_bytes: u64,
    /// Entries that recovery has read and the state machine has not applied yet.
    replay: VecDeque<Entry>,
    /// Entries that are being read back from the log for the state machine.
    loading: Option<Loading>,
    /// The entry that is being applied on another thread. The node goes on with the state before it.
    long_entry: Option<Entry>,
    /// The installed database file whose map is being loaded. The node has no map meanwhile.
    replacing: Option<SnapshotId>,
    snapshots: Snapshots,
    ages: Ages,
    lease_clock: LeaseClock,
    refused_messages: u64,
    /// How often this node found that a member had lost entries that it had acknowledged.
    losses: BTreeMap<NodeId, u64>,
    forwarding: Forwarding,
    /// Peers have forwarded requests since this node last turned them away: some may be parked.
    peers_wait: bool,
    /// The role and term that were logged last.
    told_role: (RoleName, Term),
    /// When the role, the term or the leader last changed.
    role_since_ms: u64,
    leaderless: Leaderless,
    /// Whether the core last heard that the disk is full.
    told_disk_full: bool,
    /// Whether the core last heard that the state is being loaded.
    told_loading: bool,
    /// The cluster was restored from a backup.
    is_restored: bool,
    has_peer_tls: bool,
    feature_level: u32,
    /// The term in which this node has last raised the revision of a restored cluster.
    raised_in: Option<Term>,
    /// The successor at the end of the last turn, so that each handover is logged once.
    told_handover: Option<NodeId>,
    /// This node leads although it cannot write, and has logged so.
    told_unable: bool,
    /// The member whose acknowledgement has last raised the commit index.
    last_of_majority: NodeId,
}

/// Entries that are being read back from the log.
#[derive(Clone, Copy, Debug)]
struct Loading {
    first: LogIndex,
    /// A database file was installed meanwhile.
    is_overtaken: bool,
}

impl Node {
    /// Creates a node from the state of its database file and the recovered log, which continues that state. The first
    /// turns apply the entries known to be committed. The node applies the rest once the cluster tells it that they are
    /// committed.
    ///
    /// # Panics
    /// If the log was not recovered with [`StartState::last`].
    pub fn new(config: NodeConfig, database: StartState, recovered: Recovered, report: &LogReport) -> Self {
        let StartState { store, membership, files } = database;
        let memberships = Memberships::new(membership, &recovered.replay);
        let configurations = memberships.configurations();
        let log = LogView::new(recovered.log_start, configurations, recovered.entries.iter().copied());
        let leaderless = Leaderless::new(&config.raft, config.tick_ms);
        let election_timeout_ms = u64::from(config.raft.election_timeout_ticks) * config.tick_ms;
        let max_joined_ticks = (config.raft.election_timeout_ticks / 2).max(1);
        let max_core_ticks = config.raft.heartbeat_ticks;
        let raft = Raft::new(config.raft, recovered.hard_state, log, recovered.committed, config.seed);
        let told_role = (raft.role(), raft.term());
        if config.added_index > LogIndex::ZERO && raft.hard_state() == HardState::default() {
            mark!(JoinerStarted);
        }
        Self {
            identity: config.identity,
            name: config.name,
            incarnation: config.incarnation,
            added_index: config.added_index,
            memberships,
            caught_up_ticks: BTreeMap::new(),
            tick_ms: config.tick_ms,
            election_timeout_ms,
            max_joined_ticks,
            max_core_ticks,
            rng: Xoshiro256PlusPlus::seed_from_u64(config.seed),
            client_urls: config.client_urls,
            peers: Peers::new(config.listed_peers),
            peers_are_proved: config.peers_are_proved,
            told_second_leader: None,
            cache: EntryCache::new(config.limits.entry_cache_bytes),
            limits: config.limits,
            raft,
            store,
            credit: LogCredit::new(report),
            pending: Pending::new(config.tick_ms),
            commit: recovered.committed,
            committed_before: recovered.committed,
            told_committed: recovered.committed,
            log_size_bytes: report.log_size_bytes,
            segment_bytes: report.segment_bytes,
            replay: recovered.replay.into(),
            loading: None,
            long_entry: None,
            replacing: None,
            snapshots: Snapshots::new(files, config.tick_ms),
            ages: Ages::default(),
            lease_clock: LeaseClock::default(),
            refused_messages: 0,
            losses: BTreeMap::new(),
            forwarding: Forwarding::default(),
            peers_wait: false,
            told_role,
            role_since_ms: 0,
            leaderless,
            told_disk_full: false,
            told_loading: false,
            is_restored: config.is_restored,
            has_peer_tls: config.has_peer_tls,
            feature_level: config.feature_level,
            raised_in: None,
            told_handover: None,
            told_unable: false,
            last_of_majority: config.identity.node,
        }
    }

    /// Handles everything that has happened since the last turn, and returns everything that the outside must do.
    ///
    /// After a turn with [`Effects::halt`] the node must not be used again.
    pub fn turn(&mut self, events: impl IntoIterator<Item = Event>) -> Effects {
        let mut effects = Effects::default();
        let mut has_ticked = false;
        for event in events {
            has_ticked |= matches!(event, Event::Ticks(_));
            self.on_event(event, &mut effects);
            if effects.halt.is_some() {
                return effects;
            }
        }
        if has_ticked {
            self.measure_leases(&mut effects);
        }
        self.watch_fitness(&mut effects);
        self.dispatch(&mut effects);
        self.tell_handover();
        self.apply_committed(&mut effects);
        self.end_changes(&mut effects);
        self.watch_for_removal(&mut effects);
        self.advance_snapshots(&mut effects);
        self.tell_peers(&mut effects);
        effects.wanted_credit_bytes = self.credit.take_wish();
        effects
    }

    /// The name of the member whose acknowledgement has last completed a majority, while this node leads.
    pub fn last_of_majority(&self) -> &str {
        self.name_of(self.last_of_majority)
    }

    /// Takes in what a member says about its log, and notes whether that has completed a majority.
    fn acknowledged(&mut self, by: NodeId, input: Input, effects: &mut Effects) {
        let commit = self.raft.commit();
        self.step(input, Carried::Nothing, effects);
        if self.raft.commit() > commit {
            self.last_of_majority = by;
        }
    }

    /// The core, for inspection.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The map, for inspection.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The map as of the last entry that was applied; `None` while that of an installed file is being loaded.
    pub fn present_store(&self) -> Option<&Store> {
        self.replacing.is_none().then_some(&self.store)
    }

    /// The members as of the last entry known to be committed. Joiners are judged by them.
    pub fn committed_members(&self) -> &Membership {
        self.memberships.at(self.commit)
    }

    /// Names something that the node has not finished, if there is anything.
    pub fn unfinished(&self) -> Option<&'static str> {
        let kinds = [
            ("requests", !self.pending.is_idle()),
            ("a handover under way", self.is_handing_over()),
            ("entries being read back", self.loading.is_some()),
            ("an entry being applied", self.long_entry.is_some()),
            ("a database file being loaded", self.replacing.is_some()),
        ];
        let kind = kinds.into_iter().find(|(_, is_there)| *is_there).map(|(kind, _)| kind);
        kind.or_else(|| self.snapshots.unfinished())
    }

    fn on_event(&mut self, event: Event, effects: &mut Effects) {
        match event {
            Event::Ticks(count) => {
                for joined in 0..count.min(self.max_joined_ticks) {
                    if joined < self.max_core_ticks {
                        self.step(Input::Tick, Carried::Nothing, effects);
                    }
                    self.tick(effects);
                }
            }
            // The log has flushed, or its credit has changed.
            Event::Log(report) => self.on_log(&report, effects),
            // A peer's request is checked first; only the core looks at its term.
            Event::PeerRequest { envelope, reply_to, request } => {
                self.on_peer_request(envelope, reply_to, request, effects);
            }
            // A response from a peer.
            Event::PeerResponse { envelope, response } => self.on_peer_response(envelope, response, effects),
            // A peer is probably dead.
            Event::StreamLost { from } => {
                self.peers.fall_silent(from);
                self.step(Input::StreamLost { from }, Carried::Nothing, effects);
            }
            // The messages on their way to a peer are lost.
            Event::LinkLost { to } => {
                self.peers.fall_silent(to);
                self.step(Input::LinkLost { to }, Carried::Nothing, effects);
            }
            Event::Linked { to, process } => self.peers.linked(to, process),
            // Two processes run with one data directory.
            Event::CopyRefused { from, introduction } => {
                self.peers.remember_copy(from, introduction, self.pending.now_ms());
            }
            // An edge refused a message; it is counted here with all others.
            Event::Refused => self.refused_messages += 1,
            // A node introduces itself.
            Event::Handshake { from, introduction, watermark } => {
                self.on_handshake(from, introduction, &watermark, effects);
            }
            // A request from a client.
            Event::Client { token, request, timeout_ms } => {
                self.on_client(token, request, timeout_ms, effects)
            }
            // A peer forwards a request to this node as the leader.
            Event::Forwarded { token, request, timeout_ms } => {
                self.on_forwarded(token, request, timeout_ms, effects);
            }
            // The leader has responded, or will not.
            Event::ForwardDone { id, result } => self.on_forward_done(id, result, effects),
            // Entries have come back from the log.
            Event::Loaded { entries } => self.on_loaded(entries, effects),
            // An entry was applied on another thread.
            Event::Applied(applied) => self.on_applied(applied, effects),
            // A database file was written.
            Event::SnapshotWritten(result) => self.on_snapshot_written(result, effects),
            // The map of an installed database file was loaded, or could not be.
            Event::DatabaseLoaded { id, store } => {
                self.on_database_loaded(id, store.map(|store| *store), effects)
            }
            // A peer did not get a database file.
            Event::TransferFailed { to, term } => self.on_transfer_failed(to, term, effects),
            // A database file of this node is of no use.
            Event::FileDamaged { id, reason } => self.on_file_damaged(id, &reason),
            // The log lacks an entry that a peer needs.
            Event::EntryDamaged { index, reason } => self.on_entry_damaged(index, reason, effects),
            // This node is no longer a member.
            Event::Removed { index } => {
                mark!(RemovalTold);
                effects.removed = Some(index);
            }
            // This node has taken the place of another cluster's member. Only a node that founded a cluster by itself can
            // have done so by mistake.
            Event::Displaced { why } => {
                if self.added_index == LogIndex::ZERO && !self.is_restored && self.members().len() == 1 {
                    effects.halt = Some(HaltReason::Displaced(why));
                }
            }
            // The node is about to stop, so another one should lead.
            Event::Leaving => self.leave(effects),
            // The free space on the disk was measured.
            Event::Space { unfinished_bytes, free_bytes } => self.on_space(unfinished_bytes, free_bytes),
        }
    }

    /// Time passes for the requests that wait, and for all that the node does by itself.
    fn tick(&mut self, effects: &mut Effects) {
        self.expire(effects);
        self.promote_who_has_caught_up(effects);
        self.raise_feature_level(effects);
        self.tick_snapshots(self.pending.now_ms(), effects);
        self.forget_old_deletions(effects);
        self.watch_for_a_leader();
    }

    fn on_log(&mut self, report: &LogReport, effects: &mut Effects) {
        if let Some(why) = &report.failed {
            effects.halt = Some(HaltReason::LogFailed(why.clone()));
            return;
        }
        self.credit.reported(report);
        self.log_size_bytes = report.log_size_bytes;
        self.segment_bytes = report.segment_bytes;
        self.acknowledged(self.identity.node, Input::Persisted { write: report.persisted }, effects);
        self.cache.evict(self.raft.persisted_index());
    }

    fn on_peer_request(
        &mut self,
        envelope: Envelope,
        reply_to: ReplyTo,
        request: PeerRequest,
        effects: &mut Effects,
    ) {
        let fits = self.check_sender(&envelope).and_then(|()| request.check(envelope.from));
        if let Err(refusal) = fits.and_then(|()| self.check_leader(envelope.from, &request)) {
            self.refused_messages += 1;
            if matches!(refusal, Refusal::OtherDirectory { .. }) {
                mark!(OtherDirectory);
            }
            if matches!(refusal, Refusal::Removed { .. }) {
                mark!(RemovedRefused);
            }
            effects.peer_responses.push(PeerResponse { reply_to, result: Err(refusal) });
            return;
        }
        let from = envelope.from;
        self.hear(&envelope, request.durable_term());
        match request {
            PeerRequest::Append(mut append) => {
                let clipped = self.clip(&mut append);
                if clipped {
                    mark!(AppendClipped);
                    if append.prev.index.plus(append.entries.len() as u64) < self.raft.last().index {
                        mark!(ClippedWhileReplacing);
                    }
                }
                let request = raft::Request::AppendEntries(append.for_core(clipped));
                let input = Input::Request { from, reply_to, request };
                self.step(input, Carried::Request(append.entries), effects);
            }
            PeerRequest::Vote { vote, .. } => {
                let request = raft::Request::RequestVote(vote);
                self.step(Input::Request { from, reply_to, request }, Carried::Nothing, effects);
            }
            PeerRequest::TimeoutNow { request, .. } => {
                let request = raft::Request::TimeoutNow(request);
                self.step(Input::Request { from, reply_to, request }, Carried::Nothing, effects);
            }
            PeerRequest::Install(install) => self.on_install_request(from, reply_to, install, effects),
        }
    }

    fn on_peer_response(&mut self, envelope: Envelope, response: raft::Response, effects: &mut Effects) {
        let from = envelope.from;
        let fits = self.check_sender(&envelope).and_then(|()| peer::check_response(&response));
        let of_transfer = match &response {
            raft::Response::InstallSnapshot(answer) => Some((answer.term, answer.installed)),
            raft::Response::AppendEntries(_)
            | raft::Response::RequestVote(_)
            | raft::Response::TimeoutNow(_) => None,
        };
        if fits.is_err() {
            self.refused_messages += 1;
            // The transfer ends here: the peer may have been removed. Otherwise, the log would keep the transfer's
            // entries for ever.
            if let Some((term, _)) = of_transfer {
                self.transfer_answered(from, term, false);
                let term = self.raft.term();
                self.step(Input::SnapshotFailed { to: from, term }, Carried::Nothing, effects);
            }
            return;
        }
        self.hear(&envelope, stale_directory::durable_term(&response));
        // Before the step, in which the core may ask for the next transfer to this peer.
        if let Some((term, installed)) = of_transfer {
            self.transfer_answered(from, term, installed);
        }
        self.acknowledged(from, Input::Response { from, response }, effects);
        self.hear_acknowledgement(&envelope);
    }

    /// Cuts an append down to the entries that the credit covers. Entries that are in the log already need no credit.
    /// Returns whether any entries were cut off.
    fn clip(&mut self, append: &mut AppendRequest) -> bool {
        let mut left_bytes = self.credit.available_bytes();
        let mut fitting = 0;
        let mut has_reserve = self.credit.has_reserve();
        for entry in &append.entries {
            if !self.holds(entry.id) {
                let is_free = entry.kind == EntryKind::Configuration && std::mem::take(&mut has_reserve);
                let cost = match entry.kind {
                    EntryKind::Configuration if !is_free => record_size_bytes(entry.payload.len()),
                    _ => credit::cost(entry.kind, &entry.payload),
                };
                if self.credit.admit(cost, left_bytes) != Admission::Now {
                    break;
                }
                left_bytes -= cost;
            }
            fitting += 1;
        }
        let clipped = fitting < append.entries.len();
        append.entries.truncate(fitting);
        clipped
    }

    fn holds(&self, id: EntryId) -> bool {
        self.raft.term_at(id.index) == Ok(id.term)
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
