//! The [`Node`], which owns the components and routes each event to them.
//!
//! The child modules hold no state of their own. They only pass each component's results on to another component, to
//! the Raft core, or into the [`Effects`].

/// Builds a [`ClusterView`](crate::cluster_view::ClusterView) of a node. This is a macro so that it borrows only the
/// fields in the view, and the node's other components can be mutated while the view exists.
macro_rules! view {
    ($node:expr) => {
        $crate::cluster_view::ClusterView {
            config: &$node.config,
            raft: &$node.raft,
            memberships: &$node.memberships,
            peers: &$node.peers,
            outline: &$node.outline,
            commit: $node.applier.commit(),
            now_ms: $node.pending.now_ms(),
        }
    };
}

mod apply;
mod compaction;
mod dispatch;
mod expiry;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod integrity;
mod members;
mod memory;
mod propose;
mod responses;
mod step;

use lograft_kv::Store;
use lograft_raft::{Input, LogView, Raft};
use lograft_storage::incidents::{IncidentKind, Incidents};
use lograft_storage::{LogOutline, LogReport, RecoveredLog};
use lograft_types::{EntryId, HardState, LogIndex, Membership, NodeId, mark};
use step::StepPayloads;

use crate::applier::Applier;
use crate::cache::EntryCache;
use crate::config::{NodeConfig, StartState};
use crate::event::{Effects, Event, ForwardId};
use crate::health::commit_monitor::CommitMonitor;
use crate::health::halt::HaltReason;
use crate::health::lag_monitor::{LagMonitor, MAX_WAIT_WHILE_LAGGING_MS};
use crate::health::operator_log::OperatorLog;
use crate::health::readiness::Vote;
use crate::health::state_hashes::Comparison;
use crate::health::status::{MemberStatus, Status};
use crate::health::status::{is_pinned, member_status};
use crate::leadership::failure_detector::{FailureDetector, MAX_COALESCED_TICKS};
use crate::leadership::handover::Eligibility;
use crate::leadership::priorities::Priorities;
use crate::leases::LeaseClock;
use crate::membership::configurations::Memberships;
use crate::membership::reconfiguration::Reconfiguration;
use crate::membership::rejoin::Rejoins;
use crate::membership::upgrade::FinalizeTimer;
use crate::peers::dismissal::Dismissal;
use crate::peers::handshakes::{HandshakeInfo, Peers};
use crate::peers::identity;
use crate::peers::log_history::{AnnouncedLog, Yielding};
use crate::peers::messages::Refusal;
use crate::peers::stale_directory::DiskWatermark;
use crate::requests::forwarding::Forwarding;
use crate::requests::outcome;
use crate::requests::outcome::refuse;
use crate::requests::pending::Pending;
use crate::requests::{ClientToken, Header};
use crate::snapshots::Snapshots;
use crate::snapshots::purge::Purger;
use crate::space::disk_reserve::DiskReserve;
use crate::space::history_trimmer::HistoryTrimmer;
use crate::space::log_credit::LogCredit;
use crate::space::memory_monitor::MemoryMonitor;

/// One cluster member's Raft core, store and pending requests, without any I/O. See the [crate].
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    raft: Raft,
    cache: EntryCache,
    credit: LogCredit,
    /// Exists from the first write that this leader considers on a full disk, until there is space again.
    disk_reserve: Option<DiskReserve>,
    applier: Applier,
    snapshots: Snapshots,
    pending: Pending,
    forwarding: Forwarding,
    memberships: Memberships,
    reconfiguration: Reconfiguration,
    rejoins: Rejoins,
    finalize_timer: FinalizeTimer,
    /// The last entry that [`Self::propose_cluster_state`] has appended.
    cluster_state_entry: EntryId,
    peers: Peers,
    outline: LogOutline,
    yielding: Yielding,
    /// The member that has dismissed this node, and why.
    dismissal: Option<(String, Dismissal)>,
    detector: FailureDetector,
    commit_monitor: CommitMonitor,
    lag_monitor: LagMonitor,
    eligibility: Eligibility,
    priorities: Priorities,
    lease_clock: LeaseClock,
    history_trimmer: HistoryTrimmer,
    memory: MemoryMonitor,
    operator_log: OperatorLog,
    comparison: Comparison,
    incidents: Incidents,
    /// While the log is corrupt: the last entry of the segments that a snapshot is to replace.
    sealed_through: Option<LogIndex>,
    purger: Purger,
    /// See [`Self::set_wall_clock`].
    wall_clock_ms: u64,
    /// See [`Self::set_freeing_memory`].
    is_freeing_memory: bool,
}

impl Node {
    /// Creates a node from its snapshot state and the recovered log that follows it. Entries known to be committed are
    /// applied by the first calls to [`Self::turn`]; the rest once the node learns that they are committed.
    ///
    /// # Panics
    /// Panics if the log was not recovered from [`StartState::last`].
    pub fn new(config: NodeConfig, state: StartState, recovered: RecoveredLog, report: &LogReport) -> Self {
        let StartState { store, membership, outline: compacted, files, incidents } = state;
        let mut outline = recovered.outline;
        outline.prepend(&compacted);
        let purger = Purger::new(&files, report);
        let mut snapshots = Snapshots::new(files, &store);
        if incidents.is_open(IncidentKind::Snapshot) {
            snapshots.require_snapshot(recovered.committed);
        }
        let disputed = incidents.is_open(IncidentKind::Disagreement).then_some(recovered.committed);
        let memberships = Memberships::new(membership, &recovered.replay);
        let configurations = memberships.configurations();
        let log = LogView::new(recovered.log_start, configurations, recovered.entries.iter().copied());
        let core = lograft_raft::Config { added_index: config.added_index, ..config.raft.clone() };
        let raft = Raft::new(core, recovered.hard_state, log, recovered.committed, config.seed);
        if config.added_index > LogIndex::ZERO && raft.hard_state() == HardState::default() {
            mark!(JoiningNodeStarted);
        }
        // A member that has missed the bootstrap is pinned only after the entries that it has to copy.
        let latest = memberships.latest();
        let is_late =
            latest.index > LogIndex::ZERO && !latest.member(config.identity.node).is_some_and(is_pinned);
        let was_member = raft.last().index > LogIndex::ZERO && !is_late;

        Self {
            cache: EntryCache::new(
                config.tuning.entry_cache_bytes.min(config.buffer_sizes.entry_cache_bytes),
            ),
            credit: LogCredit::new(report),
            disk_reserve: None,
            snapshots,
            comparison: Comparison::new(&config, &store, disputed),
            incidents,
            sealed_through: None,
            purger,
            applier: Applier::new(store, compacted, recovered.committed, recovered.replay),
            pending: Pending::new(config.tick_ms, config.tuning.write_window),
            forwarding: Forwarding::default(),
            memory: MemoryMonitor::new(config.budget),
            memberships,
            reconfiguration: Reconfiguration::new(config.seed),
            rejoins: Rejoins::default(),
            finalize_timer: FinalizeTimer::default(),
            cluster_state_entry: EntryId::ORIGIN,
            peers: Peers::new(config.identity.node),
            outline,
            yielding: Yielding::default(),
            dismissal: None,
            detector: FailureDetector::default(),
            commit_monitor: CommitMonitor::default(),
            lag_monitor: LagMonitor::new(config.added_index, was_member.then_some(recovered.committed)),
            eligibility: Eligibility::default(),
            priorities: Priorities::default(),
            lease_clock: LeaseClock::default(),
            history_trimmer: HistoryTrimmer::default(),
            operator_log: OperatorLog::new(&raft),
            wall_clock_ms: 0,
            is_freeing_memory: false,
            config,
            raft,
        }
    }

    /// Sets the wall-clock time, in milliseconds since the Unix epoch. The leader timestamps commands with it,
    /// and derives the first revision of a restored cluster from it. The write queue measures round trips with it. No
    /// timeout depends on it.
    pub fn set_wall_clock(&mut self, time_ms: u64) {
        self.pending.set_wall_clock(time_ms);
        self.wall_clock_ms = time_ms;
    }

    /// Sets whether a backup or repacking will soon free memory. Under critical pressure, applying waits for that.
    pub const fn set_freeing_memory(&mut self, is_freeing: bool) {
        self.is_freeing_memory = is_freeing;
    }

    /// Runs one pass of the event loop: handles `events`, and returns the effects that the caller must carry out.
    ///
    /// Once the result has [`Effects::halt`] set, the node must not be used again.
    pub fn turn(&mut self, events: impl IntoIterator<Item = Event>) -> Effects {
        let mut effects = self.begin_turn(events);
        self.end_turn(&mut effects);
        effects
    }

    /// Runs the first half of [`Self::turn`]: handles `events`, but leaves applying committed entries to
    /// [`Self::end_turn`].
    ///
    /// The caller may remove [`Effects::writes`] from the result and start those log writes at once, so that they are
    /// flushed while [`Self::end_turn`] runs. If the node then halts, the written entries remain in the log
    /// unacknowledged, as after a crash.
    pub fn begin_turn(&mut self, events: impl IntoIterator<Item = Event>) -> Effects {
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
            self.tick_leases(&mut effects);
            self.follow_priorities(&mut effects);
        }
        self.update_eligibility(&mut effects);
        self.dispatch(&mut effects);
        self.operator_log.check_handover(view!(self));
        effects
    }

    /// The second half of [`Self::turn`]. `effects` must be the result of [`Self::begin_turn`].
    pub fn end_turn(&mut self, effects: &mut Effects) {
        if effects.halt.is_some() {
            return;
        }
        self.pending.committed(self.applier.commit());
        self.apply_committed(effects);
        effects.unfinished |= self.pending.has_new_turn();
        self.cache.release(self.applied().min(self.raft.replicated_index()));
        self.end_changes(effects);
        self.check_removal(effects);
        self.check_dismissal(effects);
        self.advance_snapshots(effects);
        self.advance_repairs(effects);
        self.advance_purge(effects);
        if self.cache.is_corrupt() {
            effects.halt = Some(HaltReason::CorruptState);
        }
        effects.peers = self.peers.changed_links(
            &self.config,
            &self.memberships,
            self.applier.commit(),
            self.raft.leader(),
        );
        effects.wanted_credit_bytes = self.credit.take_request();
    }

    fn on_event(&mut self, event: Event, effects: &mut Effects) {
        match event {
            Event::Ticks(count) => self.on_ticks(count, effects),
            // The log has flushed, or its available space has changed.
            Event::Log(report) => self.on_log(&report, effects),
            // A dismissed node that still replays its log must not complete a quorum.
            Event::PeerRequest { .. } | Event::PeerResponse { .. } if self.dismissal.is_some() => {}
            // A peer's request is validated before the Raft core sees its term.
            Event::PeerRequest { envelope, reply_to, request } => {
                self.on_peer_request(envelope, reply_to, request, effects);
            }
            Event::PeerResponse { envelope, response } => self.on_peer_response(envelope, response, effects),
            // A stream from the peer broke without a replacement, so the peer has probably exited.
            Event::StreamLost { from } => {
                self.peers.disconnected(from);
                self.detector.stream_lost(from);
                self.detect_failure(effects);
            }
            // A peer is alive.
            Event::PeerActivity { from } => self.on_peer_activity(from, effects),
            // The connection to a peer broke, so the messages in flight on it are lost.
            Event::LinkLost { to } => {
                self.peers.disconnected(to);
                self.step(Input::LinkLost { to }, StepPayloads::Nothing, effects);
            }
            // This node has connected to a peer and completed the handshake.
            Event::Linked { to, process } => {
                self.peers.linked(to, process);
                self.detector.set_reachable(to, true);
                // The leader promotes a learner only once a report has shown its capacity.
                self.comparison.report_now();
            }
            Event::Unreachable { to } => self.detector.set_reachable(to, false),
            Event::Dialed => self.peers.dialed(),
            // A peer was rejected because another running process uses the same data directory, or a copy of it.
            Event::CopyRefused { from, handshake_info } => {
                self.peers.remember_copy(from, handshake_info, self.pending.now_ms());
            }
            // The transport rejected a message; count it together with those that the node rejects.
            Event::Refused => self.peers.count_refused(),
            Event::Handshake { from, handshake_info, watermark } => {
                self.rejoins.heard_from(from, self.pending.now_ms());
                self.on_handshake(from, handshake_info, &watermark, effects);
            }
            Event::Client { token, tenant, request, timeout_ms } => {
                self.on_client(token, tenant, request, timeout_ms, effects)
            }
            // A peer forwards a request to this node as the leader.
            Event::Forwarded { token, tenant, request, timeout_ms } => {
                self.on_forwarded(token, tenant, request, timeout_ms, effects);
            }
            Event::Abandoned(sources) => self.on_abandoned(sources, effects),
            Event::ForwardDone { id, result } => self.on_forward_done(id, result, effects),
            Event::Loaded { entries } => self.on_loaded(entries, effects),
            // An entry was applied on another thread.
            Event::Applied(applied) => self.on_applied(applied, effects),
            Event::SnapshotWritten(result) => self.on_snapshot_written(result, effects),
            Event::SnapshotLoaded { id, store } => self.on_snapshot_loaded(id, store, effects),
            Event::SnapshotTooLarge { id, error } => self.on_snapshot_too_large(id, error, effects),
            Event::TransferFailed { to, term } => self.on_transfer_failed(to, term, effects),
            Event::SnapshotCorrupt { id, reason } => self.on_snapshot_corrupt(id, reason, effects),
            Event::LogCorrupt { reason } => self.on_log_corrupt(reason, effects),
            Event::MetaRewritten { reason } => self.on_meta_rewritten(reason, effects),
            Event::StateCorrupt => effects.halt = Some(HaltReason::CorruptState),
            Event::Hashes { envelope, hashes } => {
                self.rejoins.heard_from(envelope.from, self.pending.now_ms());
                self.on_hashes(&envelope, hashes, effects);
            }
            Event::Memory { budget, used_bytes } => self.on_memory(budget, used_bytes, effects),
            Event::PeerMemory { envelope, capacity_bytes } => self.on_peer_memory(&envelope, capacity_bytes),
            Event::PeerProofs { envelope, proofs } => {
                if identity::check_sender(view!(self), &envelope).is_ok() {
                    self.peers.record_proofs(envelope.from, proofs);
                }
            }
            // An entry that a peer needs cannot be read from the log.
            Event::EntryCorrupt { index, reason } => self.on_entry_corrupt(index, reason, effects),
            // This node is no longer a member.
            Event::Removed { index, is_replaced } => {
                mark!(RemovalReported);
                self.on_removed(index, is_replaced, effects);
            }
            // Another cluster reports that this node runs under the name and address of one of that cluster's members.
            Event::Displaced { why } => self.on_displaced(why, effects),
            Event::Dismissed { from, url, dismissal } => self.on_dismissed(from, &url, *dismissal),
            Event::RejoinRequested { member } => self.rejoins.requested(view!(self), member),
            Event::EmptyNodeReached { member, url, node } => {
                self.rejoins.reached(view!(self), member, url, *node)
            }
            // The node is shutting down, so it hands over leadership.
            Event::Leaving => self.leave(effects),
            // The free space on the disk was measured.
            Event::Space { unfinished_bytes, free_bytes } => {
                self.on_space(unfinished_bytes, free_bytes, effects)
            }
        }
    }

    fn on_ticks(&mut self, count: u32, effects: &mut Effects) {
        for joined in 0..count.min(self.config.max_coalesced_ticks()) {
            if joined < self.config.max_core_ticks() {
                self.step(Input::Tick, StepPayloads::Nothing, effects);
            }
            if joined < MAX_COALESCED_TICKS {
                self.detector.tick();
                self.detect_failure(effects);
            }
            self.tick(effects);
        }
    }

    /// Advances the request timeouts and the node's periodic jobs by one tick.
    fn tick(&mut self, effects: &mut Effects) {
        self.forwarding.tick();
        self.commit_monitor.tick(&self.raft, self.memberships.latest().members.len(), &self.config);
        self.lag_monitor.tick(self.applier.commit(), self.applied(), self.pending.now_ms());
        if self.is_lagging() && !self.raft.is_leader() {
            self.pending.limit_waits_for_apply(MAX_WAIT_WHILE_LAGGING_MS);
        }
        self.time_out_requests(effects);
        self.release_answered_writes(effects);
        self.pin_late_members(effects);
        self.replace_emptied_members(effects);
        self.promote_learners(effects);
        self.finalize_if_due(effects);
        self.update_cluster_state(effects);
        self.snapshots.tick(self.pending.now_ms(), self.config.tick_ms);
        effects.committed = self.applier.record_commit().or(effects.committed);
        self.tick_history(effects);
        self.cache.tick();
        self.report_hashes(effects);
        self.confirm_logs();
        self.operator_log.tick(view!(self));
        self.operator_log.check_data_limit(view!(self), self.applier.store());
    }

    /// Fails all pending requests at shutdown, each with an error that reflects its known outcome.
    pub fn shut_down(&mut self) -> Effects {
        let mut effects = Effects::default();
        for waiter in self.pending.finish_all(|_| true) {
            refuse(&waiter, outcome::shut_down(&waiter), &mut effects);
        }
        self.fail_snapshot_requests("the node is shutting down", &mut effects);
        effects
    }

    /// The Raft core, for inspection.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The store, for inspection.
    pub fn store(&self) -> &Store {
        self.applier.store()
    }

    /// The store as of the applied index; `None` while an installed snapshot is being loaded.
    pub fn loaded_store(&self) -> Option<&Store> {
        (!self.applier.is_replacing()).then(|| self.store())
    }

    /// The index of the last entry applied to the store.
    pub fn applied(&self) -> LogIndex {
        self.store().applied()
    }

    /// The response header for the current term and the last applied revision.
    pub fn current_header(&self) -> Header {
        self.header(self.store().revision())
    }

    /// The membership as of the commit index. Join requests are checked against it.
    pub fn committed_members(&self) -> &Membership {
        self.memberships.at(self.applier.commit())
    }

    /// Whether the callers of the peer port must prove that they are members: authentication is enabled, and no member
    /// may run a release that cannot prove it. `None` while a snapshot replaces the state.
    pub fn requires_peer_auth(&self) -> Option<bool> {
        Some(identity::requires_peer_auth(view!(self), self.loaded_store()?))
    }

    /// On the leader: the name of the member whose acknowledgement most recently advanced the commit index.
    pub fn last_of_majority(&self) -> &str {
        view!(self).name_of(self.peers.last_of_majority)
    }

    /// Whether this node has been unable to apply committed entries for several seconds.
    pub const fn is_lagging(&self) -> bool {
        self.lag_monitor.is_lagging()
    }

    /// Whether this node has applied an entry of the current term, and so all that earlier leaders have committed.
    pub fn has_applied_earlier_terms(&self) -> bool {
        self.raft.term_at(self.applied()) == Ok(self.raft.term())
    }

    /// Whether writes wait for their turn. Only then is it worth reporting [`Event::Abandoned`].
    pub const fn is_backlogged(&self) -> bool {
        self.pending.is_backlogged()
    }

    /// Whether this node is handing leadership over.
    pub fn is_handing_over(&self) -> bool {
        self.raft.handing_over_to().is_some()
    }

    /// What this node's handshakes say about its log.
    pub fn announced_log(&self) -> AnnouncedLog {
        AnnouncedLog {
            outline: self.outline.clone(),
            committed: view!(self).last_committed(),
            term: self.raft.term(),
        }
    }

    /// Validates a handshake against the committed membership. Returns the term and entry that the sender's disk is
    /// known to hold, so that the sender can detect a stale data directory.
    ///
    /// # Errors
    /// Fails if:
    /// - the sender expects this node to have another data directory ID;
    /// - the sender was removed, or its feature level is too low;
    /// - the configuration records another data directory ID for the sender;
    /// - the sender's log conflicts with this node's;
    /// - another process with the sender's directory is connected, or was active within the last election timeout.
    pub fn check_handshake(
        &self,
        from: NodeId,
        handshake_info: &HandshakeInfo,
        watermark: &DiskWatermark,
    ) -> Result<DiskWatermark, Refusal> {
        identity::check_handshake(view!(self), from, handshake_info, watermark)
    }

    /// Returns the error to send to `node` if it was removed from the cluster. `added_index` is the index of the entry
    /// that added the node; if `None`, the index from `handshake`, or else from the node's last handshake, is used.
    pub fn removal_of(
        &self,
        node: NodeId,
        added_index: Option<LogIndex>,
        handshake: Option<&HandshakeInfo>,
    ) -> Option<Refusal> {
        identity::removal_of(view!(self), node, added_index, handshake)
    }

    /// Returns the minimum state that peer `node` must have on disk: the highest term that it has sent and the last
    /// committed entry that it has acknowledged, since this node started. The peer uses this to detect that its data
    /// directory is stale.
    ///
    /// If the peer has sent no message with the data directory ID that the committed configuration records for it, the
    /// result contains only that ID.
    pub fn watermark_of(&self, node: NodeId) -> DiskWatermark {
        self.peers.watermark(node, self.committed_members())
    }

    /// The client whose write was forwarded to the leader under this ID; `None` once the leader's response has been
    /// handled.
    pub fn forwarding_client(&self, id: ForwardId) -> Option<ClientToken> {
        self.pending.forwarding_client(id)
    }

    /// Describes one piece of work that is still in progress, such as pending requests or a handover; `None` if the
    /// node is idle.
    pub fn unfinished(&self) -> Option<&'static str> {
        let requests = (!self.pending.is_idle()).then_some("requests");
        let handover = self.is_handing_over().then_some("a leadership handover in progress");
        requests.or(handover).or(self.applier.unfinished()).or(self.snapshots.unfinished())
    }

    /// The number of ticks, at least 1, that the caller may deliver at once unless another event arrives. An idle
    /// leader can wait for its next heartbeat or lease timer, and an idle follower for a few ticks. `None` if the node
    /// needs each tick on time.
    pub fn idle_ticks(&self) -> Option<u32> {
        if self.applied() < self.raft.last().index || self.unfinished().is_some() {
            return None;
        }
        let Some(heartbeat_ticks) = self.raft.ticks_until_heartbeat() else {
            return self.detector.idle_ticks(&self.config);
        };
        let lease_ticks = self.lease_clock.next_due_in_ms(self.store()).map(|ms| ms / self.config.tick_ms);
        let lease_ticks = lease_ticks.and_then(|ticks| u32::try_from(ticks).ok()).unwrap_or(u32::MAX);
        Some(heartbeat_ticks.min(lease_ticks).max(1))
    }

    /// The status of the node and its cluster, as far as the node knows.
    pub fn status(&self) -> Status {
        let committed = self.committed_members();
        let latest = self.memberships.latest();
        let mut members: Vec<_> = latest
            .members
            .iter()
            .map(|member| MemberStatus {
                rejoin_waits_for: self.rejoins.waits_for(view!(self), member.id, self.wall_clock_ms),
                ..member_status(view!(self), self.store(), &self.memory, &self.comparison, member, latest)
            })
            .collect();
        // Sort by name. A member that is being removed precedes its replacement of the same name.
        members.sort_by(|one, other| (&one.name, one.added_index).cmp(&(&other.name, other.added_index)));
        Status {
            header: self.header(self.store().revision()),
            name: self.config.name.clone(),
            role: self.raft.role(),
            leader: self.raft.leader(),
            first_index: self.raft.first_index(),
            last_index: self.raft.last().index,
            persisted_index: self.raft.persisted_index(),
            commit_index: self.applier.commit(),
            applied_index: self.applied(),
            state_hash: self.store().state_hash(),
            keys: self.store().len() as u64,
            data_bytes: self.store().total_usage().bytes,
            leases: self.store().granted_leases() as u64,
            log_size_bytes: self.credit.log_size_bytes(),
            snapshot_index: self.snapshots.newest().map_or(LogIndex::ZERO, |file| file.last.index),
            snapshot_size_bytes: self.snapshots.newest().map_or(0, |file| file.size_bytes),
            snapshots: self.snapshots.files().to_vec(),
            state_bytes: self.store().size_bytes(),
            used_bytes: self.store().quota_bytes() + self.store().history_status().size_bytes,
            memory: self.memory.status(self.store()),
            incidents: self.incidents.clone(),
            pending_requests: self.pending.len() as u64,
            queued_writes: self.pending.queued_writes().count() as u64,
            refused_messages: self.peers.refused_messages(),
            disk_full: self.credit.disk_full(),
            write_blockers: self.write_blockers(),
            all_pinned: committed.members.iter().all(is_pinned),
            feature_level: committed.feature_level,
            auto_finalize_in_ms: self.finalize_timer.left_ms(),
            is_finalizing: committed.index > LogIndex::ZERO && latest.feature_level > committed.feature_level,
            peer_auth_obstacle: identity::check_proofs(view!(self)).err(),
            awaits_proofs: identity::awaits_proofs(view!(self)),
            has_data: self.lag_monitor.has_data(self.applied()),
            vote: Vote::new(self.config.identity.node, committed, latest),
            configuration_index: committed.index,
            members,
        }
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
