//! A leader's replication progress with one peer: what the peer has, what to send next, what is in flight.
//!
//! A leader *probes* a peer, one request at a time, until it knows where their logs agree. Once a request matched, it
//! *replicates*: it sends entries without waiting for responses, within bounds. A rejection or a broken link leads back
//! to probing. Time alone does not: on a slow link, entries can be in transit for long. If the peer needs an entry that
//! the leader has compacted, it needs a *snapshot* first. (Compare etcd's `tracker.Progress`.)

use std::collections::VecDeque;

use lograft_types::{EntryId, EntryMeta, LogIndex, Term, mark};

use super::config::Config;
use super::log_view::LogView;
use super::message::AppendEntries;

/// A probe whose entries would exceed this many bytes is sent empty, because a probe may be rejected or repeated.
const MAX_PROBE_BYTES: usize = 16 << 10;

/// A leader's view of one peer.
///
/// # Invariants
/// - `match_index` < `next_index`; everything up to `match_index` is durable at the peer.
/// - Nothing counts as in flight while probing, except the probe.
/// - `next_index` is past the log start, except while the peer needs a snapshot.
/// - While a peer needs a snapshot, one is being sent, or the leader asks for one at the next heartbeat after the peer
///   responds. So no peer is stuck in that state.
/// - Request ids rise and are never reused in the life of the core: a response may arrive several terms after its
///   request. Responses to requests up to `stale_through` no longer count for the log.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    match_index: LogIndex,
    /// The term of the entry at `match_index`; `None` if the log no longer held that entry when the peer acknowledged
    /// it.
    match_term: Option<Term>,
    /// The last request that was sent before `match_index` rose to its current value. When the peer answers a later
    /// request, its log must reach at least that far.
    matched_after: u64,
    next_index: LogIndex,
    state: State,
    /// Whether a snapshot transfer was requested and has not ended.
    transfer: bool,
    /// Whether entries and snapshot transfers are paused until the next heartbeat.
    paused: bool,
    /// Whether the peer responded `Busy` and has matched nothing since. Only a probe with entries shows whether it has
    /// credit again.
    is_busy: bool,
    last_request_id: u64,
    stale_through: u64,
    /// The highest index that a message has allowed the peer to commit.
    commit_sent: LogIndex,
    /// The highest round of leadership confirmation that the peer answered.
    read_round: u64,
    /// Ticks since the last response.
    silent_ticks: u32,
    /// Whether the peer can lead, according to its last response.
    can_lead: bool,
    /// Whether the peer's disk is full, according to its last response.
    disk_full: bool,
}

#[derive(Clone, Debug)]
enum State {
    /// Searches for the last matching entry, one request at a time. `outstanding` is the id of the request in flight.
    Probe {
        outstanding: Option<u64>,
    },
    Replicate(InFlight),
    /// The entry at the next index was compacted: the peer is sent only heartbeats and a snapshot.
    Snapshot,
}

/// Messages with entries that have not been answered yet.
#[derive(Clone, Debug, Default)]
struct InFlight {
    messages: VecDeque<InFlightMessage>,
    bytes: usize,
    /// Ticks since a message with entries was last sent or acknowledged.
    stalled_ticks: u32,
}

#[derive(Clone, Copy, Debug)]
struct InFlightMessage {
    request_id: u64,
    last: LogIndex,
    bytes: usize,
}

/// The fields that every `AppendEntries` request carries.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderHeader {
    pub(super) term: Term,
    pub(super) commit: LogIndex,
    pub(super) read_round: u64,
}

impl Progress {
    /// Creates the progress of a peer whose log is unknown. Probing starts at `next_index`, and request ids start after
    /// `last_request_id`.
    pub(super) fn new(next_index: LogIndex, last_request_id: u64) -> Self {
        Self {
            match_index: LogIndex::ZERO,
            match_term: Some(Term::ZERO),
            matched_after: last_request_id,
            next_index,
            state: State::Probe { outstanding: None },
            transfer: false,
            paused: false,
            is_busy: false,
            last_request_id,
            stale_through: last_request_id,
            commit_sent: LogIndex::ZERO,
            read_round: 0,
            silent_ticks: 0,
            can_lead: true,
            disk_full: false,
        }
    }

    pub(super) fn match_index(&self) -> LogIndex {
        self.match_index
    }

    pub(super) fn read_round(&self) -> u64 {
        self.read_round
    }

    /// Whether the peer has not answered for an election timeout.
    pub(super) fn is_silent(&self, config: &Config) -> bool {
        self.silent_ticks >= config.election_timeout_ticks
    }

    pub(super) fn can_lead(&self) -> bool {
        self.can_lead
    }

    pub(super) fn disk_full(&self) -> bool {
        self.disk_full
    }

    pub(super) fn state_name(&self) -> &'static str {
        match self.state {
            State::Probe { .. } => "probe",
            State::Replicate(_) => "replicate",
            State::Snapshot => "snapshot",
        }
    }

    /// How many messages with entries have not been answered yet, and the bytes of their entries.
    pub(super) fn in_flight(&self) -> (usize, usize) {
        match &self.state {
            State::Probe { outstanding } => (usize::from(outstanding.is_some()), 0),
            State::Replicate(in_flight) => (in_flight.messages.len(), in_flight.bytes),
            State::Snapshot => (0, 0),
        }
    }

    /// Advances the peer's timers. If nothing in flight is acknowledged for an election timeout, returns an empty
    /// request that follows the last entry sent. The peer rejects it if entries were lost, and otherwise acknowledges
    /// again.
    pub(super) fn tick(
        &mut self,
        log: &LogView,
        config: &Config,
        header: LeaderHeader,
    ) -> Option<AppendEntries> {
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        let State::Replicate(in_flight) = &mut self.state else { return None };
        in_flight.stalled_ticks += u32::from(!in_flight.messages.is_empty());
        if in_flight.stalled_ticks < config.election_timeout_ticks {
            return None;
        }
        mark!(ReplicationStalled);
        in_flight.stalled_ticks = 0;
        Some(AppendEntries { trails_entries: true, ..self.message_at_next(log, Vec::new(), header) })
    }

    /// Records an append response from the peer in the leader's term.
    pub(super) fn record_response(&mut self, read_round: u64, can_lead: bool, disk_full: bool) {
        self.silent_ticks = 0;
        self.read_round = self.read_round.max(read_round);
        self.can_lead = can_lead;
        self.disk_full = disk_full;
    }

    /// Marks the peer as ineligible because it declined a leadership transfer or is unreachable.
    pub(super) fn declined_to_lead(&mut self) {
        self.can_lead = false;
    }

    /// Records a snapshot response from the peer in the leader's term.
    pub(super) fn record_install_response(&mut self) {
        self.silent_ticks = 0;
    }

    /// Handles a successful append response. Returns whether the peer's match index advanced.
    pub(super) fn matched(&mut self, request_id: u64, match_index: LogIndex, log: &LogView) -> bool {
        if request_id <= self.stale_through {
            mark!(StaleAck);
            return false;
        }
        let advanced = self.raise_match(match_index, log);
        match &mut self.state {
            // The probe matched, or another request at or past the probed index did: from here on, entries do not wait
            // for responses. Entries that match but are not durable there are sent once more, so that their flush is
            // acknowledged.
            State::Probe { outstanding }
                if *outstanding == Some(request_id) || match_index.next() >= self.next_index =>
            {
                self.next_index = self.match_index.max(log.log_start().index).next();
                self.state = State::Replicate(InFlight::default());
                self.is_busy = false;
            }
            // A heartbeat response does not show whether the probed entry matches.
            State::Probe { .. } => {}
            // A response to a request that was sent before the log dropped its entries. If the peer has enough of them,
            // it needs no snapshot.
            State::Snapshot => {
                self.next_index = self.next_index.max(self.match_index.next());
                if self.next_index > log.log_start().index {
                    self.probe_at(self.next_index, log);
                }
            }
            State::Replicate(in_flight) => {
                in_flight.answered(request_id, self.match_index);
                self.next_index = self.next_index.max(self.match_index.next());
            }
        }
        advanced
    }

    /// Handles a `Busy` response by pausing replication to the peer. Returns whether its match index advanced.
    pub(super) fn busy(&mut self, request_id: u64, match_index: LogIndex, log: &LogView) -> bool {
        if request_id <= self.stale_through {
            mark!(StaleAck);
            return false;
        }
        mark!(BusyFollower);
        let advanced = self.raise_match(match_index, log);
        self.probe_at(self.match_index.next(), log);
        self.paused = true;
        self.is_busy = true;
        advanced
    }

    fn raise_match(&mut self, match_index: LogIndex, log: &LogView) -> bool {
        let advanced = match_index > self.match_index;
        if advanced {
            self.match_index = match_index;
            self.match_term = log.term_at(match_index).ok();
            self.matched_after = self.last_request_id;
        }
        advanced
    }

    /// Handles a rejected append. `conflict` is the peer's hint: an entry in its log at or before the request's `prev`.
    ///
    /// If the peer has lost acknowledged entries, resets its progress and returns the old match index. The loss is
    /// certain: every request's `prev` is at or past the match index, so an intact peer would not hint below it.
    pub(super) fn conflicted(
        &mut self,
        request_id: u64,
        conflict: EntryId,
        log: &LogView,
    ) -> Option<LogIndex> {
        if request_id <= self.stale_through {
            mark!(StaleAck);
            return None;
        }
        if request_id > self.matched_after && conflict.index < self.match_index {
            mark!(AcknowledgedLost);
            let acknowledged = std::mem::replace(&mut self.match_index, LogIndex::ZERO);
            self.match_term = Some(Term::ZERO);
            self.commit_sent = LogIndex::ZERO;
            self.probe_at(conflict.index.next(), log);
            return Some(acknowledged);
        }
        // Between `last_at_most` and the conflict, all our entries have later terms than any of the peer's, so none
        // can match. Term 0 means that the peer's log ends before the index.
        let candidate = if conflict.term == Term::ZERO {
            conflict.index
        } else {
            // If the leader's log has no such entry, the match point is before the log start.
            let known = log.last_at_most(conflict.term, conflict.index);
            known.map_or(log.log_start().index, |entry| entry.index.next())
        };
        let lowest = self.match_index.next();
        let highest = self.next_index.prev().expect("next_index must be greater than match_index");
        if highest >= lowest {
            self.probe_at(candidate.clamp(lowest, highest), log);
        }
        None
    }

    /// Records that the peer installed a snapshot and is durable up to `commit`. Returns whether its match index
    /// advanced.
    pub(super) fn installed(&mut self, commit: LogIndex, log: &LogView) -> bool {
        self.transfer = false;
        let advanced = self.raise_match(commit, log);
        if matches!(self.state, State::Snapshot) || self.next_index <= self.match_index {
            self.probe_at(self.match_index.next(), log);
        }
        advanced
    }

    /// Records a failed snapshot transfer. If the peer still needs a snapshot, the next heartbeat requests another.
    pub(super) fn snapshot_failed(&mut self) {
        mark!(SnapshotFailed);
        self.transfer = false;
        if let State::Snapshot = self.state {
            self.paused = true;
        }
    }

    /// Whether the caller must start sending the peer a snapshot. If so, marks the transfer as running.
    pub(super) fn needs_snapshot(&mut self, config: &Config) -> bool {
        // Send no snapshot to a peer that is probably down. A heartbeat response shows that it is alive.
        let is_responsive = !self.is_silent(config);
        let needs = matches!(self.state, State::Snapshot) && !self.transfer && !self.paused && is_responsive;
        if needs {
            mark!(SnapshotNeeded);
            self.transfer = true;
        }
        needs
    }

    /// Switches to the snapshot state if the peer's next entry was compacted. Responses to requests in flight still
    /// count: they may show that no snapshot is needed.
    pub(super) fn compacted(&mut self, log: &LogView) {
        if self.next_index <= log.log_start().index {
            self.state = State::Snapshot;
        }
    }

    /// Treats all requests in flight as lost. The next heartbeat probes the peer again.
    pub(super) fn link_lost(&mut self, log: &LogView) {
        let next = match self.state {
            State::Probe { .. } | State::Snapshot => self.next_index,
            State::Replicate(_) => self.match_index.next(),
        };
        self.probe_at(next, log);
        self.commit_sent = LogIndex::ZERO;
        self.paused = true;
    }

    /// The next message with entries, if the peer may be sent one now.
    pub(super) fn next_append(
        &mut self,
        log: &LogView,
        config: &Config,
        header: LeaderHeader,
    ) -> Option<AppendEntries> {
        let has_capacity = match &self.state {
            State::Probe { outstanding } => outstanding.is_none(),
            State::Replicate(in_flight) => {
                in_flight.messages.len() < config.max_inflight_messages
                    && in_flight.bytes < config.max_inflight_bytes
            }
            State::Snapshot => false,
        };
        if self.paused || !has_capacity || self.next_index > log.last().index {
            return None;
        }
        let mut entries = log.entries(self.next_index, config.max_append_entries, config.max_append_bytes);
        let bytes = entries.iter().map(|entry| entry.size_bytes as usize).sum();
        if matches!(self.state, State::Probe { .. }) && bytes > MAX_PROBE_BYTES && !self.is_busy {
            entries.clear();
        }
        let message = AppendEntries {
            trails_entries: entries.is_empty(),
            ..self.message_at_next(log, entries, header)
        };
        let last = message.prev.index.plus(message.entries.len() as u64);
        match &mut self.state {
            State::Probe { outstanding } => *outstanding = Some(message.request_id),
            State::Replicate(in_flight) => {
                in_flight.sent(InFlightMessage { request_id: message.request_id, last, bytes });
                self.next_index = last.next();
            }
            State::Snapshot => unreachable!("entries must not be sent to a follower that needs a snapshot"),
        }
        Some(message)
    }

    /// The message that is due at each heartbeat interval. It also lifts a pause and repeats an unanswered probe.
    pub(super) fn heartbeat_due(
        &mut self,
        log: &LogView,
        config: &Config,
        header: LeaderHeader,
    ) -> AppendEntries {
        self.paused = false;
        if let State::Replicate(_) | State::Snapshot = self.state {
            return self.heartbeat(header);
        }
        // An unanswered probe may be waiting for the peer's disk. Probe again without entries: the response to that
        // does not wait for the disk.
        self.next_append(log, config, header).unwrap_or_else(|| {
            let message = self.message_at_next(log, Vec::new(), header);
            self.state = State::Probe { outstanding: Some(message.request_id) };
            message
        })
    }

    /// Builds a heartbeat whose `prev` is the peer's match index, so it commits nothing beyond that. A peer that has
    /// lost that entry rejects the heartbeat, even if the leader has compacted the entry.
    pub(super) fn heartbeat(&mut self, header: LeaderHeader) -> AppendEntries {
        // If the term is unknown, the heartbeat follows the origin, which every log has.
        let prev = self.match_term.map_or(EntryId::ORIGIN, |term| EntryId::new(term, self.match_index));
        self.message(prev, Vec::new(), header)
    }

    /// Builds a heartbeat if the peer can be sent a higher commit index and no message in flight will carry it. A peer
    /// that needs a snapshot gets the commit index from the snapshot instead.
    pub(super) fn commit_notice(&mut self, header: LeaderHeader) -> Option<AppendEntries> {
        let idle = self.in_flight().0 == 0 && !matches!(self.state, State::Snapshot);
        let should_notify = idle && header.commit.min(self.match_index) > self.commit_sent;
        should_notify.then(|| AppendEntries { is_notice: true, ..self.heartbeat(header) })
    }

    fn message_at_next(
        &mut self,
        log: &LogView,
        entries: Vec<EntryMeta>,
        header: LeaderHeader,
    ) -> AppendEntries {
        let prev = self.next_index.prev().expect("next_index must be greater than match_index");
        let term = log.term_at(prev).expect("the log must have the term of the entry before next_index");
        self.message(EntryId::new(term, prev), entries, header)
    }

    fn message(&mut self, prev: EntryId, entries: Vec<EntryMeta>, header: LeaderHeader) -> AppendEntries {
        self.last_request_id += 1;
        // The peer commits only up to the message's last entry. A higher commit index shows it that it is behind.
        self.commit_sent = self.commit_sent.max(header.commit.min(prev.index.plus(entries.len() as u64)));
        AppendEntries {
            term: header.term,
            prev,
            entries,
            configurations: Vec::new(),
            commit: header.commit,
            request_id: self.last_request_id,
            read_round: header.read_round,
            is_notice: false,
            trails_entries: false,
            clipped: false,
        }
    }

    /// Restarts probing at `next_index`, or switches to the snapshot state if that entry was compacted.
    fn probe_at(&mut self, next_index: LogIndex, log: &LogView) {
        self.state = if next_index > log.log_start().index {
            State::Probe { outstanding: None }
        } else {
            State::Snapshot
        };
        self.next_index = next_index;
        self.stale_through = self.last_request_id;
    }
}

impl InFlight {
    fn sent(&mut self, message: InFlightMessage) {
        self.bytes += message.bytes;
        self.messages.push_back(message);
        self.stalled_ticks = 0;
    }

    /// Responses may arrive out of order: each one frees its own request and all requests whose entries it covers.
    fn answered(&mut self, request_id: u64, match_index: LogIndex) {
        let before = self.messages.len();
        self.messages.retain(|message| message.request_id != request_id && message.last > match_index);
        self.bytes = self.messages.iter().map(|message| message.bytes).sum();
        if self.messages.len() < before {
            self.stalled_ticks = 0;
        }
    }
}

#[cfg(test)]
mod tests;
