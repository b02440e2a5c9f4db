//! A test harness that drives a node by hand, as n1 of three nodes or as a single node.

use bytes::Bytes;
use lograft_kv::{Command, StoreBlock};
use lograft_raft as raft;
use lograft_raft::{AppendEntriesResponse, AppendResult, ReplyTo, RequestVoteResponse, Response};
use lograft_storage::snapshot::SnapshotId;
use lograft_types::{
    ClusterId, Entry, EntryId, EntryKind, HardState, Identity, LogWrite, Member, Revision, Term, WriteSeq,
};

use super::*;
use crate::*;

pub(super) const N1: NodeId = NodeId::new(1);
pub(super) const N2: NodeId = NodeId::new(2);
pub(super) const N3: NodeId = NodeId::new(3);
pub(super) const CLUSTER: ClusterId = ClusterId::new(77);
pub(super) const PLENTY: u64 = 1 << 20;

/// A node, and the effects that it has had so far.
pub(super) struct Bench {
    pub(super) node: Node,
    pub(super) report: LogReport,
    pub(super) tokens: u64,
    pub(super) reply_tos: u64,
    pub(super) client_responses: Vec<(ClientToken, Result<ClientResponse, RequestError>)>,
    pub(super) forward_responses: Vec<(ForwardToken, Result<ForwardResponse, RequestError>)>,
    pub(super) peer_responses: Vec<PeerResponse>,
    pub(super) messages: Vec<(NodeId, PeerMessage)>,
    pub(super) forwards: Vec<Forward>,
    pub(super) writes: Vec<LogWrite>,
    pub(super) load: Option<Load>,
    pub(super) wanted_credit_bytes: Option<u64>,
    pub(super) unfinished: bool,
    pub(super) snapshot: Option<SnapshotOrder>,
    pub(super) retained_snapshots: Option<Vec<LogIndex>>,
    pub(super) load_snapshot: Option<SnapshotId>,
    pub(super) long_entry: Option<LongEntry>,
    pub(super) transfers: Vec<Transfer>,
    pub(super) committed: Option<LogIndex>,
    pub(super) compact: Option<LogIndex>,
    pub(super) peers: Option<Vec<Member>>,
    pub(super) removed: Option<LogIndex>,
    pub(super) rejoins: bool,
    pub(super) halt: Option<HaltReason>,
    /// The peers whose responses report a full disk.
    pub(super) full_peers: Vec<NodeId>,
    /// The peers whose responses report that they cannot lead, as with a stuck disk.
    pub(super) ineligible_peers: Vec<NodeId>,
}

impl Bench {
    pub(super) fn new(members: &[NodeId]) -> Self {
        Self::recovered(members, recovered(0, &[]), default_config())
    }

    pub(super) fn recovered(members: &[NodeId], recovered: RecoveredLog, config: NodeConfig) -> Self {
        Self::started(StartState::empty(&configured(members)), recovered, config)
    }

    /// Starts a node from a snapshot state and a recovered log.
    pub(super) fn started(state: StartState, recovered: RecoveredLog, config: NodeConfig) -> Self {
        let report = LogReport { credit_bytes: PLENTY, segment_bytes: 1 << 20, ..LogReport::default() };
        Self {
            node: Node::new(config, state, recovered, &report),
            report,
            tokens: 0,
            reply_tos: 0,
            full_peers: Vec::new(),
            ineligible_peers: Vec::new(),
            client_responses: Vec::new(),
            forward_responses: Vec::new(),
            peer_responses: Vec::new(),
            messages: Vec::new(),
            forwards: Vec::new(),
            writes: Vec::new(),
            load: None,
            wanted_credit_bytes: None,
            unfinished: false,
            snapshot: None,
            retained_snapshots: None,
            load_snapshot: None,
            long_entry: None,
            transfers: Vec::new(),
            committed: None,
            compact: None,
            peers: None,
            removed: None,
            rejoins: false,
            halt: None,
        }
    }

    /// Replaces the members, as a configuration would.
    pub(super) fn set_members(&mut self, members: &[Member]) {
        self.node.memberships = Memberships::new(Membership::first(members), []);
        self.node.peers.members_changed(&self.node.memberships);
    }

    pub(super) fn turn(&mut self, events: impl IntoIterator<Item = Event>) {
        let effects = self.node.turn(events);
        self.client_responses.extend(effects.client_responses);
        self.forward_responses.extend(effects.forward_responses);
        self.peer_responses.extend(effects.peer_responses);
        self.messages.extend(effects.messages);
        self.forwards.extend(effects.forwards);
        self.writes.extend(effects.writes);
        self.load = effects.load.or(self.load);
        self.wanted_credit_bytes = effects.wanted_credit_bytes.or(self.wanted_credit_bytes);
        self.unfinished = effects.unfinished;
        self.snapshot = effects.snapshot.or(self.snapshot.take());
        self.retained_snapshots = effects.retained_snapshots.or(self.retained_snapshots.take());
        self.load_snapshot = effects.load_snapshot.or(self.load_snapshot);
        self.long_entry = effects.long_entry.or(self.long_entry.take());
        self.transfers.extend(effects.transfers);
        self.committed = effects.committed.or(self.committed);
        self.compact = effects.compact.or(self.compact);
        self.peers = effects.peers.or(self.peers.take());
        self.removed = effects.removed.or(self.removed);
        self.rejoins |= effects.rejoins;
        self.halt = effects.halt.or(self.halt.take());
    }

    /// The log flushes everything that it was given.
    pub(super) fn persist(&mut self) {
        if let Some(last) = self.writes.last() {
            self.report.persisted = last.seq;
        }
        self.turn([Event::Log(self.report.clone())]);
    }

    pub(super) fn report_credit(&mut self, credit_bytes: u64, disk_full: bool) {
        self.report.credit_bytes = credit_bytes;
        self.report.disk_full = disk_full;
        self.turn([Event::Log(self.report.clone())]);
    }

    pub(super) fn ticks(&mut self, count: u32) {
        (0..count).for_each(|_| self.turn([Event::Ticks(1)]));
    }

    pub(super) fn ask(&mut self, request: ClientRequest) -> ClientToken {
        self.ask_as(TenantId(0), request)
    }

    pub(super) fn ask_as(&mut self, tenant: TenantId, request: ClientRequest) -> ClientToken {
        let token = self.token();
        self.turn([Event::Client { token, tenant, request, timeout_ms: 5000 }]);
        token
    }

    pub(super) fn token(&mut self) -> ClientToken {
        self.tokens += 1;
        ClientToken(self.tokens)
    }

    pub(super) fn response_to(&self, token: ClientToken) -> Option<&Result<ClientResponse, RequestError>> {
        let mut responses = self.client_responses.iter().filter(|(answered, _)| *answered == token);
        let response = responses.next().map(|(_, response)| response);
        assert!(responses.next().is_none(), "a request is answered once");
        response
    }

    pub(super) fn applied(&self, token: ClientToken) -> Option<Revision> {
        match self.response_to(token)? {
            Ok(ClientResponse { header, body: ResponseBody::Applied(_), .. }) => Some(header.revision),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn error(&self, token: ClientToken) -> Option<&RequestError> {
        Some(self.response_to(token)?.as_ref().expect_err("the request failed"))
    }

    /// A peer sends a request. Returns the refusal, if it was refused.
    pub(super) fn peer(&mut self, from: NodeId, request: PeerRequest) -> Option<Refusal> {
        self.peer_in(self.envelope_from(from), request)
    }

    /// The envelope of a message from a node with the data directory that its configuration names.
    pub(super) fn envelope_from(&self, from: NodeId) -> Envelope {
        let member = self.node.memberships.latest().member(from);
        Envelope {
            cluster: CLUSTER,
            from,
            to: N1,
            incarnation: member.map_or(0, |member| member.incarnation),
        }
    }

    pub(super) fn peer_in(&mut self, envelope: Envelope, request: PeerRequest) -> Option<Refusal> {
        self.reply_tos += 1;
        let reply_to = ReplyTo(self.reply_tos);
        self.turn([Event::PeerRequest { envelope, reply_to, request }]);
        let response = self.peer_responses.iter().find(|response| response.reply_to == reply_to);
        response.and_then(|response| response.result.clone().err())
    }

    pub(super) fn respond(&mut self, from: NodeId, response: Response) {
        let envelope = self.envelope_from(from);
        self.turn([Event::PeerResponse { envelope, response }]);
    }

    /// n1 is elected with the vote of n2, and its first entry is committed.
    pub(super) fn elect(&mut self) {
        self.elect_without_commit();
        self.acknowledge(N2);
        self.ticks(1);
    }

    /// n1 is elected with the vote of n2.
    pub(super) fn elect_without_commit(&mut self) {
        let term = self.ask_for_votes();
        let elected = RequestVoteResponse { term, granted: true, pre_vote: false };
        self.respond(N2, Response::RequestVote(elected));
        assert!(self.node.raft().is_leader());
        self.persist();
    }

    /// n1 has the pre-vote of n2, and asks for votes in the term returned.
    pub(super) fn ask_for_votes(&mut self) -> Term {
        self.turn([Event::Dialed]);
        self.ticks(160);
        self.persist();
        let term = self.asked_for_a_vote(true);
        let pre_vote = RequestVoteResponse { term, granted: true, pre_vote: true };
        self.respond(N2, Response::RequestVote(pre_vote));
        self.persist();
        self.asked_for_a_vote(false)
    }

    fn asked_for_a_vote(&mut self, pre_vote: bool) -> Term {
        let asked = self.messages.drain(..).rev().find_map(|(_, message)| match message {
            PeerMessage::Vote(vote) if vote.pre_vote == pre_vote => Some(vote),
            _ => None,
        });
        asked.expect("n1 asked for a vote").term
    }

    /// A peer acknowledges all the entries in the last request from n1.
    pub(super) fn acknowledge(&mut self, from: NodeId) {
        let request = self.last_request(from, |_| true);
        let match_index = request.entries.last().map_or(request.prev.index, |meta| meta.id.index);
        self.respond_matched(from, &request, match_index);
    }

    /// A peer responds to the last request by acknowledging n1's entire log.
    pub(super) fn acknowledge_everything(&mut self, from: NodeId) {
        self.acknowledge_through(from, self.node.raft().last().index);
    }

    /// A peer responds to the last request by acknowledging the entries up to `index`.
    pub(super) fn acknowledge_through(&mut self, from: NodeId, index: LogIndex) {
        let request = self.last_request(from, |_| true);
        self.respond_matched(from, &request, index);
    }

    /// A peer answers the last heartbeat, and acknowledges nothing more than it did before.
    pub(super) fn acknowledge_heartbeat(&mut self, from: NodeId) {
        let request = self.last_request(from, |message| matches!(message, PeerMessage::Heartbeat(_)));
        self.respond_matched(from, &request, request.prev.index);
    }

    /// A peer's log lacks the entry that the last request builds on. It reports `conflict` instead.
    pub(super) fn conflict(&mut self, from: NodeId, conflict: EntryId) {
        let request = self.last_request(from, |_| true);
        self.respond_to(from, &request, AppendResult::Conflict { conflict });
    }

    /// Completes the pending snapshot write. Returns its order.
    pub(super) fn written(&mut self) -> SnapshotOrder {
        let order = self.snapshot.take().expect("a snapshot was ordered");
        let info = SnapshotInfo { keys: order.header.keys, ..info(order.header.last) };
        self.turn([Event::SnapshotWritten(Ok(info))]);
        order
    }

    /// Fails the pending snapshot write.
    pub(super) fn unwritten(&mut self) {
        self.snapshot = None;
        let reason = "the disk is full".to_owned();
        self.turn([Event::SnapshotWritten(Err(reason))]);
    }

    fn last_request(&self, to: NodeId, wanted: impl Fn(&PeerMessage) -> bool) -> raft::AppendEntries {
        let last_request = self.messages.iter().rev().find_map(|(sent_to, message)| match message {
            PeerMessage::Append { request, .. } | PeerMessage::Heartbeat(request)
                if *sent_to == to && wanted(message) =>
            {
                Some(request)
            }
            _ => None,
        });
        last_request.expect("the leader has sent a request").clone()
    }

    fn respond_matched(&mut self, from: NodeId, request: &raft::AppendEntries, match_index: LogIndex) {
        self.respond_to(from, request, AppendResult::Matched { match_index });
    }

    fn respond_to(&mut self, from: NodeId, request: &raft::AppendEntries, result: AppendResult) {
        let response = Response::AppendEntries(AppendEntriesResponse {
            term: request.term,
            request_id: request.request_id,
            read_round: request.read_round,
            can_lead: !self.ineligible_peers.contains(&from),
            disk_full: self.full_peers.contains(&from),
            result,
        });
        self.respond(from, response);
    }
}

pub(super) fn configured(members: &[NodeId]) -> Vec<Member> {
    let member = |id: &NodeId| Member { id: *id, name: format!("n{}", id.get()), peer_urls: Vec::new() };
    members.iter().map(member).collect()
}

/// The handshake of a node with this feature level.
pub(super) fn handshake(from: NodeId, feature_level: u32) -> Event {
    let handshake_info = HandshakeInfo { feature_level, has_peer_tls: true, ..HandshakeInfo::default() };
    Event::Handshake { from, handshake_info, watermark: DiskWatermark::default() }
}

/// What recovery returns for a log with these entries.
pub(super) fn recovered(term: u64, entries: &[Entry]) -> RecoveredLog {
    let mut outline = lograft_storage::LogOutline::default();
    for entry in entries {
        outline.put(entry.id, entry.kind, &entry.payload);
    }
    RecoveredLog {
        outline,
        hard_state: HardState { term: Term::new(term), vote: None },
        log_start: EntryId::ORIGIN,
        committed: LogIndex::ZERO,
        replay: Vec::new(),
        entries: entries.iter().map(peers::messages::meta).collect(),
        next_write: WriteSeq::ZERO.next(),
        repaired: None,
    }
}

/// A snapshot through entry `last`.
pub(super) fn info(last: EntryId) -> SnapshotInfo {
    let crc32c = u32::try_from(last.index.get()).expect("a low index");
    SnapshotInfo { id: SnapshotId { index: last.index, crc32c }, last, keys: 1, size_bytes: 100 }
}

/// The entry of term 1 with this index.
pub(super) fn id(index: u64) -> EntryId {
    EntryId::new(Term::new(1), LogIndex::new(index))
}

/// The entry of term 1 that sets `k` to its index.
pub(super) fn nth(index: u64) -> Entry {
    entry(1, index, payload("k", &index.to_string()))
}

/// A store that has applied the entries of [`nth`] up to `index`.
pub(super) fn store_at(index: u64) -> Store {
    let mut store = Store::new();
    for index in 1..=index {
        store.apply(LogIndex::new(index), &nth(index).payload).expect("a Set");
    }
    store
}

/// Returns a store with the same keys that keeps no history. It is so small that log compaction leaves no tail.
pub(super) fn without_history(store: &Store) -> Store {
    let mut limited = store.clone();
    limited.apply_command(store.applied().next(), &Command::LimitHistory { limit_bytes: 1 });
    let mut lines = limited.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    let block = StoreBlock::parse(&out).expect("a store's own lines");
    Store::assemble([block], store.applied(), store.revision()).expect("a store's own lines")
}

/// Starts a node with snapshots at the indexes in `files`, newest first, and with the entries after `log.0` through
/// `log.1`, of which those up to `committed` are known to be committed.
pub(super) fn with_files(members: &[NodeId], files: &[u64], log: (u64, u64), committed: u64) -> Bench {
    let newest = files.first().copied().unwrap_or(0);
    let state = StartState {
        outline: Default::default(),
        incidents: Incidents::default(),
        store: without_history(&store_at(newest)),
        membership: Membership::first(&configured(members)),
        files: files.iter().map(|index| info(id(*index))).collect(),
    };
    let (log_start, last) = log;
    let entries: Vec<Entry> = (log_start + 1..=last).map(nth).collect();
    let start = if log_start == 0 { EntryId::ORIGIN } else { id(log_start) };
    let recovered = RecoveredLog {
        log_start: start,
        committed: LogIndex::new(committed),
        replay: (newest + 1..=last).map(nth).collect(),
        ..recovered(1, &entries)
    };
    Bench::started(state, recovered, default_config())
}

/// The write window is so large that no write waits for its turn.
pub(super) fn default_config() -> NodeConfig {
    let tuning = Tuning { write_window: 1 << 40, ..Tuning::default() };
    NodeConfig {
        has_peer_tls: false,
        tuning,
        ..NodeConfig::new(Identity { cluster: CLUSTER, node: N1 }, 11, "n1")
    }
}

pub(super) fn tuned(tuning: Tuning) -> NodeConfig {
    NodeConfig { tuning, ..default_config() }
}

/// Settings that allow a snapshot every `snapshot_count` entries, however small the entries are.
pub(super) fn every(snapshot_count: u64) -> NodeConfig {
    let mut config = default_config();
    config.settings.snapshot_count = snapshot_count;
    config.tuning.min_snapshot_bytes = 1;
    config
}

pub(super) fn alone() -> Bench {
    alone_within(default_config())
}

pub(super) fn alone_within(config: NodeConfig) -> Bench {
    let mut bench = Bench::recovered(&[N1], recovered(0, &[]), config);
    // At this level, the log has no command that a test has not caused.
    bench.node.config.feature_level = lograft_types::level::BASE;
    bench.ticks(160);
    bench.persist();
    bench.persist();
    // Persist the first configuration.
    bench.persist();
    assert!(bench.node.raft().is_leader());
    assert_eq!(bench.node.applied(), LogIndex::new(2));
    bench
}

pub(super) fn three_nodes() -> Bench {
    Bench::new(&[N1, N2, N3])
}

pub(super) fn set(key: &str, value: &str) -> ClientRequest {
    ClientRequest::Write(Command::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        if_mod_revision: None,
    })
}

pub(super) fn get(key: &'static str, consistency: Consistency) -> ClientRequest {
    ClientRequest::Get { key: Bytes::from_static(key.as_bytes()), consistency }
}

pub(super) fn payload(key: &str, value: &str) -> Bytes {
    let ClientRequest::Write(command) = set(key, value) else { unreachable!() };
    command.encode()
}

pub(super) fn entry(term: u64, index: u64, payload: Bytes) -> Entry {
    Entry { id: EntryId::new(Term::new(term), LogIndex::new(index)), kind: EntryKind::Normal, payload }
}

pub(super) fn append(
    leader: NodeId,
    term: u64,
    prev: (u64, u64),
    entries: Vec<Entry>,
    commit: u64,
) -> PeerRequest {
    PeerRequest::Append(AppendRequest {
        term: Term::new(term),
        leader,
        prev: EntryId::new(Term::new(prev.0), LogIndex::new(prev.1)),
        entries,
        commit: LogIndex::new(commit),
        request_id: 1,
        read_round: 0,
    })
}

/// An InstallSnapshot request through entry `last`. `received` is the snapshot's membership, if it has arrived.
pub(super) fn install(leader: NodeId, term: u64, last: EntryId, received: Option<Membership>) -> PeerRequest {
    PeerRequest::Install(InstallRequest {
        term: Term::new(term),
        leader,
        file: info(last),
        received,
        outline: Default::default(),
    })
}
