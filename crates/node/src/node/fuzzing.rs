//! Fuzz target for `testing/fuzz-targets`: interprets arbitrary bytes as the events of a node whose peers may be
//! Byzantine.
//!
//! Every peer message is validated on entry, and no valid message may make the node panic. A message that contradicts
//! Raft makes it halt. Whatever peers send, the node keeps its guarantees: acknowledged entries are durable, it votes
//! once per term, committed entries are never replaced, every request is answered once, and neither log compaction nor
//! snapshot pruning drops anything that a restart would need.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use lograft_fuzz_helpers::{Choices as _, Unstructured};
use lograft_kv::{Command, Selection};
use lograft_raft as raft;
use lograft_raft::{
    AppendEntriesResponse, AppendResult, InstallSnapshotResponse, ReplyTo, RequestVote, RequestVoteResponse,
    Response, TimeoutNow,
};
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{
    ClusterId, Entry, EntryId, EntryKind, HardState, Identity, LeaseId, LogWrite, Member, MemberChange, Term,
    WriteSeq,
};

use super::*;
use crate::config::settings::NodeSettings;
use crate::*;

mod checks;

const SELF: NodeId = NodeId::new(1);
const CLUSTER: ClusterId = ClusterId::new(77);
/// The most steps in one run.
const MAX_STEPS: u32 = 200;
/// Short, so that few bytes elect a leader.
const ELECTION_TIMEOUT_TICKS: u32 = 8;

/// Runs a node on one fuzz input. Returns how the run ended, or the rarest event in it.
pub fn node(bytes: &[u8]) -> &'static str {
    let mut choices = Unstructured::new(bytes);
    let mut harness = Harness::begin(&mut choices);
    for _ in 0..MAX_STEPS {
        if choices.is_empty() {
            break;
        }
        let event = harness.event(&mut choices);
        if !harness.turn(event) {
            return "halted";
        }
    }
    harness.end()
}

/// A node and its simulated environment.
struct Harness {
    node: Node,
    report: LogReport,
    /// The writes that the log was given and has not flushed.
    unflushed: VecDeque<LogWrite>,
    /// The ids of the durable entries, and of those that a compaction dropped.
    durable: BTreeMap<LogIndex, EntryId>,
    /// Where the durable log begins.
    durable_start: LogIndex,
    durable_state: HardState,
    /// Including what was not flushed.
    hard_state: HardState,
    log: BTreeMap<LogIndex, Entry>,
    /// The last term whose leader replaced its own entries, or entries that it had claimed to have.
    contradicted: Option<Term>,
    /// The latest leader's term, and the last index that it claimed to have in its log.
    vouched: (Term, LogIndex),
    load: Option<Load>,
    /// The snapshot that is being written.
    writing: Option<SnapshotInfo>,
    /// The installed snapshots that the node asked to load, oldest first.
    loads: Vec<SnapshotId>,
    has_loaded: bool,
    compacted: LogIndex,
    transfers: Vec<Transfer>,
    open: BTreeSet<u64>,
    forwarded: VecDeque<ForwardId>,
    asked: u64,
    /// The sender of each unanswered peer request, by reply handle.
    peers_asked: BTreeMap<ReplyTo, NodeId>,
    /// The last request ID and read round sent to each peer.
    sent: BTreeMap<NodeId, (u64, u64)>,
}

impl Harness {
    fn begin(choices: &mut Unstructured<'_>) -> Self {
        let count = 1 + u64::from(choices.byte() % 5);
        let config = NodeConfig {
            settings: NodeSettings { snapshot_count: 2, ..NodeSettings::default() },
            tuning: Tuning { entry_cache_bytes: 256, min_snapshot_bytes: 1, ..Tuning::default() },
            raft: raft::Config {
                election_timeout_ticks: ELECTION_TIMEOUT_TICKS,
                heartbeat_ticks: 2,
                max_append_entries: 3,
                max_inflight_messages: 2,
                ..raft::Config::new(SELF)
            },
            seed: u64::from(choices.byte()),
            ..NodeConfig::new(Identity { cluster: CLUSTER, node: SELF }, 11, "n1")
        };
        let members: Vec<Member> = (1..=count).map(member).collect();
        let state = StartState::empty(&members);
        let recovered = RecoveredLog {
            outline: Default::default(),
            hard_state: HardState::default(),
            log_start: EntryId::ORIGIN,
            committed: LogIndex::ZERO,
            replay: Vec::new(),
            entries: Vec::new(),
            next_write: WriteSeq::new(1),
            repaired: None,
        };
        let report = LogReport { credit_bytes: 1 << 16, segment_bytes: 1 << 20, ..LogReport::default() };
        let mut node = Node::new(config, state, recovered, &report);
        node.peers.dialed();
        Self {
            node,
            report,
            unflushed: VecDeque::new(),
            durable: BTreeMap::new(),
            durable_start: LogIndex::ZERO,
            durable_state: HardState::default(),
            hard_state: HardState::default(),
            log: BTreeMap::new(),
            contradicted: None,
            vouched: (Term::ZERO, LogIndex::ZERO),
            load: None,
            writing: None,
            loads: Vec::new(),
            has_loaded: false,
            compacted: LogIndex::ZERO,
            transfers: Vec::new(),
            open: BTreeSet::new(),
            forwarded: VecDeque::new(),
            asked: 0,
            peers_asked: BTreeMap::new(),
            sent: BTreeMap::new(),
        }
    }

    fn event(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let kind = choices.byte();
        match kind % 16 {
            0 | 1 => Event::Ticks(1),
            2 | 3 => self.flush(choices),
            4 => {
                self.report.disk_full = choices.byte() & 1 == 1;
                self.report.credit_bytes = u64::from(choices.u16());
                Event::Log(self.report.clone())
            }
            5 | 6 => self.append(choices),
            7 => self.vote(choices),
            8 | 9 => self.append_response(choices),
            10 => self.vote_response(choices),
            11 => {
                let token = ClientToken(self.token());
                let timeout_ms = u64::from(choices.byte());
                Event::Client { token, tenant: TenantId(0), request: request(choices), timeout_ms }
            }
            12 => {
                let token = ForwardToken(self.token());
                let timeout_ms = u64::from(choices.byte());
                let request = match choices.byte() {
                    200.. => ForwardRequest::Lease { lease: LeaseId::new(1), action: LeaseAction::Renew },
                    shape if shape & 1 == 1 => ForwardRequest::ReadIndex,
                    _ => ForwardRequest::Write(payload(choices)),
                };
                Event::Forwarded { token, tenant: TenantId(0), request, timeout_ms }
            }
            13 => self.forward_done(choices),
            14 => self.loaded(choices),
            _ => match choices.byte() % 8 {
                0 => Event::StreamLost { from: peer(choices) },
                1 => Event::LinkLost { to: peer(choices) },
                2 => memory(kind / 16),
                3 => self.handshake(choices),
                4 => self.install(choices),
                5 => self.snapshot_written(choices),
                6 => self.snapshot_loaded(choices),
                _ => match choices.byte() % 8 {
                    0 => self.transfer_failed(choices),
                    1 => self.install_response(choices),
                    2 => self.disk(choices),
                    3 => self.timeout_now(choices),
                    4 => {
                        let token = ForwardToken(self.token());
                        let request = ForwardRequest::HandOver(successor(choices));
                        Event::Forwarded {
                            token,
                            tenant: TenantId(0),
                            request,
                            timeout_ms: u64::from(choices.byte()),
                        }
                    }
                    5 => {
                        let token = ClientToken(self.token());
                        let request = ClientRequest::HandOver { to: successor(choices) };
                        Event::Client {
                            token,
                            tenant: TenantId(0),
                            request,
                            timeout_ms: u64::from(choices.byte()),
                        }
                    }
                    6 => {
                        let token = ClientToken(self.token());
                        let request = ClientRequest::ChangeMembers(vec![change(choices)]);
                        Event::Client {
                            token,
                            tenant: TenantId(0),
                            request,
                            timeout_ms: u64::from(choices.byte()),
                        }
                    }
                    _ => Event::Leaving,
                },
            },
        }
    }

    /// Generates a free-space measurement, or a corrupt snapshot or entry.
    fn disk(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let reason = "a bad sector".to_owned();
        match (choices.byte(), self.node.snapshots.newest()) {
            (255, Some(file)) => Event::SnapshotCorrupt { id: file.id, reason },
            (254, _) => Event::EntryCorrupt {
                index: LogIndex::new(choices.near(self.node.applier.commit().get())),
                reason,
            },
            (free, _) => Event::Space { unfinished_bytes: 0, free_bytes: u64::from(free) << 16 },
        }
    }

    fn token(&mut self) -> u64 {
        self.asked += 1;
        self.open.insert(self.asked);
        self.asked
    }

    /// Some of the unflushed writes become durable; with a choice of 0, all of them.
    fn flush(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let all = self.unflushed.len();
        let count =
            Some(usize::from(choices.byte())).filter(|count| *count != 0).map_or(all, |count| count.min(all));
        for write in self.unflushed.drain(..count) {
            self.report.persisted = write.seq;
            self.durable_state = write.hard_state.unwrap_or(self.durable_state);
            if let Some(reset) = write.reset {
                self.durable.clear();
                self.durable_start = reset.index;
            }
            for entry in &write.entries {
                drop(self.durable.split_off(&entry.id.index));
                self.durable.insert(entry.id.index, entry.id);
            }
        }
        Event::Log(self.report.clone())
    }

    fn append(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let last = self.node.raft.last();
        let term = choices.near(self.node.raft.term().get().max(1));
        let prev_index = LogIndex::new(choices.near(last.index.get()));
        let prev_term = self.node.raft.term_at(prev_index).unwrap_or(last.term);
        let prev = EntryId::new(Term::new(choices.near(prev_term.get())), prev_index);
        let mut entries = Vec::new();
        for offset in 1..=u64::from(choices.byte() % 4) {
            let kind = [EntryKind::Normal, EntryKind::Normal, EntryKind::NoOp, EntryKind::Configuration];
            let kind = kind[usize::from(choices.byte()) % 4];
            let id = EntryId::new(
                Term::new(choices.near(term)),
                LogIndex::new(prev_index.get().wrapping_add(offset)),
            );
            let payload = match kind {
                EntryKind::NoOp => Bytes::new(),
                EntryKind::Configuration => self.configuration(choices, id.index),
                EntryKind::Normal => payload(choices),
            };
            entries.push(Entry { id, kind, payload });
        }
        let commit = LogIndex::new(choices.near(self.node.applier.commit().get()));
        let request_id = u64::from(choices.byte());
        let read_round = u64::from(choices.byte());
        let append = AppendRequest {
            term: Term::new(term),
            leader: from,
            prev,
            entries,
            commit,
            request_id,
            read_round,
        };
        self.peer_request(from, PeerRequest::Append(append))
    }

    /// Generates a configuration payload that is usually valid. Each member is one of the first five nodes, as a voter,
    /// an outgoing voter or a learner.
    fn configuration(&self, choices: &mut Unstructured<'_>, index: LogIndex) -> Bytes {
        let mut membership = Membership::first(&(1..=5).map(member).collect::<Vec<_>>());
        membership.index = LogIndex::new(choices.near(index.get()));
        let roles: Vec<u8> = membership.members.iter().map(|_| choices.byte() % 8).collect();
        let ids_with = |bit: u8| {
            let ids = membership.members.iter().zip(&roles).filter(|(_, role)| **role & bit != 0);
            ids.map(|(member, _)| member.id).collect::<Vec<_>>()
        };
        let voters = ids_with(1);
        let outgoing = ids_with(2);
        let mut learners = ids_with(4);
        learners.retain(|id| !voters.contains(id));
        membership.voters = voters;
        membership.outgoing = outgoing;
        membership.learners = learners;
        let assigned = membership.clone();
        membership.members.retain(|member| {
            [&assigned.voters, &assigned.outgoing, &assigned.learners]
                .iter()
                .any(|ids| ids.contains(&member.id))
        });
        membership.encode().map_or_else(|_| payload(choices), Bytes::from)
    }

    /// Generates a handshake from any node. Some handshakes lack a peer URL. The disk watermark is usually accurate.
    fn handshake(&self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let shape = choices.byte();
        let url = "http://127.0.0.1:1".to_owned();
        let handshake_info = HandshakeInfo {
            log: None,
            name: format!("n{}", from.get()),
            client_urls: vec![url.clone()],
            peer_urls: vec![url; usize::from(shape / 3 % 3)],
            feature_level: u32::from(shape) % (lograft_types::level::CURRENT + 1),
            auto_finalize_ms: None,
            incarnation: u64::from(shape),
            added_index: LogIndex::ZERO,
            run_id: u64::from(shape % 5),
            has_peer_tls: shape % 2 == 0,
        };
        let more = |bits: u8| u64::from(shape & bits == bits);
        let index = LogIndex::new(self.node.applier.commit().get() + more(0b1010_0000));
        let watermark = DiskWatermark {
            incarnation: self.node.config.incarnation,
            term: Term::new(self.durable_state.term.get() + more(0b1100_0000)),
            acknowledged: EntryId::new(self.node.raft.term_at(index).unwrap_or_default(), index),
        };
        Event::Handshake { from, handshake_info, watermark }
    }

    /// Generates an InstallSnapshot request whose snapshot may be stale, and may or may not have been received.
    fn install(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let term = Term::new(choices.near(self.node.raft.term().get().max(1)));
        let index = LogIndex::new(choices.near(self.node.applier.commit().get() + 2));
        let last_term = self.node.raft.term_at(index).unwrap_or(self.node.raft.last().term);
        let last = EntryId::new(Term::new(choices.near(last_term.get().max(1))), index);
        let shape = choices.byte();
        let file = SnapshotInfo {
            id: SnapshotId { index, crc32c: u32::from(shape) },
            last,
            keys: 0,
            size_bytes: u64::from(shape) << 10,
        };
        let fewer = usize::from(shape & 2 == 2 && self.node.memberships.members().len() > 1);
        let members = &self.node.memberships.members()[..self.node.memberships.members().len() - fewer];
        let received = (shape & 1 == 0).then(|| Membership::first(members));
        self.peer_request(
            from,
            PeerRequest::Install(InstallRequest {
                term,
                leader: from,
                file,
                received,
                outline: Default::default(),
            }),
        )
    }

    fn snapshot_written(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let Some(info) = self.writing.take() else { return Event::Ticks(1) };
        let is_written = choices.byte() < 200;
        let failure = "the disk is full".to_owned();
        Event::SnapshotWritten(if is_written { Ok(info) } else { Err(failure) })
    }

    /// Completes the load of an installed snapshot: the newest, or one that a later install has superseded.
    fn snapshot_loaded(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let is_stale = choices.byte() >= 200;
        let is_broken = choices.byte() >= 200;
        let Some(id) = (if is_stale { self.loads.first().copied() } else { self.loads.pop() }) else {
            return Event::Ticks(1);
        };
        let store = Store::assemble(Vec::new(), id.index, lograft_types::Revision::new(1));
        let store = if is_broken { Err("a bad sector".to_owned()) } else { Ok(store.expect("no block")) };
        Event::SnapshotLoaded { id, store: store.map(Box::new) }
    }

    fn transfer_failed(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let asked = self.transfers.pop().map(|transfer| (transfer.to, transfer.term));
        let (to, term) = asked.unwrap_or_else(|| (peer(choices), self.node.raft.term()));
        Event::TransferFailed { to, term: Term::new(choices.near(term.get())) }
    }

    fn install_response(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let asked = self.transfers.pop();
        let from = asked.map_or_else(|| peer(choices), |transfer| transfer.to);
        let index = asked.map_or(self.node.applier.commit(), |transfer| transfer.id.index);
        let response = InstallSnapshotResponse {
            term: Term::new(choices.near(self.node.raft.term().get())),
            commit: LogIndex::new(choices.near(index.get())),
            installed: choices.byte() & 1 == 0,
        };
        Event::PeerResponse { envelope: envelope(from), response: Response::InstallSnapshot(response) }
    }

    fn vote(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let flags = choices.byte();
        let vote = RequestVote {
            term: Term::new(choices.near(self.node.raft.term().get() + 1)),
            last: EntryId::new(
                Term::new(choices.near(self.node.raft.last().term.get())),
                LogIndex::new(choices.near(self.node.raft.last().index.get())),
            ),
            pre_vote: flags & 1 == 1,
            leadership_transfer: flags & 2 == 2,
        };
        self.peer_request(from, PeerRequest::Vote { candidate: from, vote })
    }

    fn timeout_now(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let term = self.node.raft.term().get();
        let last = self.node.raft.last();
        let request = TimeoutNow {
            term: Term::new(choices.near(term + 1)),
            last: EntryId::new(last.term, LogIndex::new(choices.near(last.index.get()))),
        };
        self.peer_request(from, PeerRequest::TimeoutNow { leader: from, request })
    }

    fn peer_request(&mut self, from: NodeId, request: PeerRequest) -> Event {
        self.asked += 1;
        let reply_to = ReplyTo(self.asked);
        self.peers_asked.insert(reply_to, from);
        Event::PeerRequest { envelope: envelope(from), reply_to, request }
    }

    fn append_response(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let (request_id, read_round) = self.sent.get(&from).copied().unwrap_or_default();
        let last = self.node.raft.last();
        let shape = choices.byte();
        let result = match shape % 4 {
            0 | 1 => AppendResult::Matched { match_index: LogIndex::new(choices.near(last.index.get())) },
            2 => AppendResult::Busy { match_index: LogIndex::new(choices.near(last.index.get())) },
            _ => AppendResult::Conflict {
                conflict: EntryId::new(
                    Term::new(choices.near(last.term.get())),
                    LogIndex::new(choices.near(last.index.get())),
                ),
            },
        };
        let response = AppendEntriesResponse {
            term: Term::new(choices.near(self.node.raft.term().get())),
            request_id: choices.near(request_id),
            read_round: choices.near(read_round),
            can_lead: shape & 128 == 0,
            disk_full: shape & 64 != 0,
            result,
        };
        Event::PeerResponse { envelope: envelope(from), response: Response::AppendEntries(response) }
    }

    fn vote_response(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let from = peer(choices);
        let flags = choices.byte();
        let pre_vote = flags & 1 == 1;
        let response = RequestVoteResponse {
            term: Term::new(choices.near(self.node.raft.term().get() + u64::from(pre_vote))),
            granted: flags & 2 == 0,
            pre_vote,
        };
        Event::PeerResponse { envelope: envelope(from), response: Response::RequestVote(response) }
    }

    fn forward_done(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let id = self.forwarded.pop_front().unwrap_or(ForwardId(u64::from(choices.byte())));
        let result = match choices.byte() % 6 {
            0 => Err(ForwardFailure::NotTaken),
            1 => Err(ForwardFailure::Lost { reason: "the link broke".to_owned() }),
            2 => Err(ForwardFailure::Refused(RequestError::Replaced)),
            3 => Ok(ForwardResponse::ReadAt(LogIndex::new(choices.near(self.node.applier.commit().get())))),
            5 => Ok(ForwardResponse::Lease(None)),
            _ => {
                let prev = None;
                let revision = lograft_types::Revision::new(choices.near(1));
                let outcome = lograft_kv::Outcome { revision, effect: lograft_kv::Effect::Set { prev } };
                Ok(ForwardResponse::Applied { id: EntryId::ORIGIN, outcome })
            }
        };
        Event::ForwardDone { id, result }
    }

    /// Completes the log read that the node has requested.
    fn loaded(&mut self, choices: &mut Unstructured<'_>) -> Event {
        let Some(load) = self.load.take() else { return Event::Ticks(1) };
        if choices.byte() == 255 {
            return Event::Loaded { entries: Err("the disk is broken".to_owned()) };
        }
        let count = 1 + usize::from(choices.byte());
        let entries = self.log.range(load.first..=load.last).take(count).map(|(_, entry)| entry.clone());
        Event::Loaded { entries: Ok(entries.collect()) }
    }

    /// Runs one turn and checks its effects. Returns false if the node has halted.
    fn turn(&mut self, event: Event) -> bool {
        let commit = self.node.applier.commit();
        let applied = self.node.applied();
        let term = self.node.raft.term();
        let named = checks::named_entries(&event);
        let effects = self.node.turn([event]);
        self.check_responses(&effects);
        self.check_peers(&effects);
        self.take_files(&effects);
        for write in effects.writes {
            self.take_write(write, commit);
        }
        self.vouch(named);
        for answer in effects.peer_responses {
            self.check_answer(answer);
        }
        for (to, message) in effects.messages {
            if let PeerMessage::Heartbeat(request) | PeerMessage::Append { request, .. } = message {
                self.sent.insert(to, (request.request_id, request.read_round));
            }
        }
        self.forwarded.extend(effects.forwards.iter().map(|forward| forward.id));
        if let Some(load) = effects.load {
            assert!(load.first > self.compacted && load.first <= load.last, "{load:?} is in the log");
            assert!(self.log.contains_key(&load.first), "{load:?} is in the log");
            self.load = Some(load);
        }
        if effects.halt.is_some() {
            return false;
        }
        assert!(
            self.node.applier.commit() >= commit
                && self.node.applied() >= applied
                && self.node.raft.term() >= term
        );
        assert!(
            self.node.applied() <= self.node.applier.commit()
                && self.node.applier.commit() <= self.node.raft.last().index
        );
        true
    }

    /// Shuts the node down. Returns the rarest event of the run.
    fn end(mut self) -> &'static str {
        let effects = self.node.shut_down();
        self.check_responses(&effects);
        assert!(self.open.is_empty(), "every request is answered");
        match self {
            Self { has_loaded: true, .. } => "installed",
            Self { compacted, .. } if compacted > LogIndex::ZERO => "compacted",
            Self { node, .. } => node.raft.role().as_str(),
        }
    }
}

/// A peer: a member, or a node that this one does not know.
fn peer(choices: &mut Unstructured<'_>) -> NodeId {
    NodeId::new(2 + u64::from(choices.byte() % 5))
}

/// Generates a measurement of this node's memory or a peer's report, or else a connection or a refused message.
fn memory(shape: u8) -> Event {
    let budget = space::budget::Budget { limit_bytes: 100 << 20, ..Default::default() };
    let sizes = [0, 1, u64::MAX];
    match usize::from(shape) {
        shape @ 1..=4 => Event::Memory { budget, used_bytes: [0, 85 << 20, 90 << 20, u64::MAX][shape - 1] },
        shape @ 5..=13 => {
            Event::PeerMemory { envelope: envelope(NodeId::new(2)), capacity_bytes: sizes[shape % 3] }
        }
        14 => Event::Dialed,
        _ => Event::Refused,
    }
}

fn member(id: u64) -> Member {
    Member { id: NodeId::new(id), name: format!("n{id}"), peer_urls: Vec::new() }
}

fn change(choices: &mut Unstructured<'_>) -> MemberChange {
    let member = format!("n{}", choices.byte() % 7);
    let peer_urls = vec![format!("http://{member}:{}", choices.byte() % 3)];
    match choices.byte() % 4 {
        0 => MemberChange::Add { name: member, peer_urls, no_auto_promote: false },
        1 => MemberChange::Promote { member },
        2 => MemberChange::Remove { member },
        _ => MemberChange::Update { member, peer_urls, priority: None },
    }
}

fn successor(choices: &mut Unstructured<'_>) -> Option<NodeId> {
    Some(choices.byte() % 6).filter(|to| *to > 0).map(|to| NodeId::new(u64::from(to)))
}

fn envelope(from: NodeId) -> Envelope {
    Envelope { cluster: CLUSTER, from, to: SELF, incarnation: 0 }
}

/// Generates an entry payload, which is usually a valid command.
fn payload(choices: &mut Unstructured<'_>) -> Bytes {
    match choices.byte() {
        255 => Bytes::copy_from_slice(choices.take(8)),
        shape => command(shape).encode(),
    }
}

fn command(shape: u8) -> Command {
    let key = Bytes::copy_from_slice(&[b'a' + shape % 4]);
    let if_mod_revision = (shape & 64 == 64).then(|| lograft_types::Revision::new(u64::from(shape & 7)));
    if shape & 32 == 32 {
        return Command::Delete { key, if_mod_revision };
    }
    Command::Set { key, value: Bytes::from(vec![shape; usize::from(shape)]), if_mod_revision }
}

fn request(choices: &mut Unstructured<'_>) -> ClientRequest {
    let shape = choices.byte();
    let consistency = if shape & 128 == 128 { Consistency::Serializable } else { Consistency::Linearizable };
    match shape % 16 {
        8 => ClientRequest::Write(Command::Grant {
            lease: LeaseId::new(1),
            ttl_ms: u64::from(shape),
            label: None,
        }),
        12 => ClientRequest::Lease {
            lease: LeaseId::new(1),
            action: if shape & 128 == 0 { LeaseAction::Renew } else { LeaseAction::Query },
        },
        0 | 4 => ClientRequest::Write(command(choices.byte())),
        1 | 5 | 9 | 13 => ClientRequest::Get { key: Bytes::from_static(b"a"), consistency },
        2 | 6 | 10 | 14 => ClientRequest::List {
            selection: Box::new(Selection { limit: 3, max_bytes: 100, ..Selection::default() }),
            consistency,
        },
        3 | 11 => ClientRequest::Barrier,
        7 => ClientRequest::Export,
        _ => ClientRequest::Snapshot,
    }
}

#[cfg(test)]
#[test]
fn corpus() {
    let reaches = ["leader", "follower", "candidate", "pre-candidate", "halted", "installed", "compacted"];
    lograft_fuzz_helpers::play("node", node, &reaches);
}
