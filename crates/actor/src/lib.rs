//! The actor: the one task that owns the [`Node`]. Everything that changes state reaches it over a channel.
//!
//! The actor runs an event loop. One iteration, called a turn, passes all queued input to the node and executes the
//! resulting effects. The input queues are drained in a fixed order: progress reports from the log thread, peer
//! messages, background job results, ticks, client requests. Only client requests are subject to the pending-request
//! limits. The other queues are bounded by construction. They are separate, so that a backlog of client requests cannot
//! delay the acknowledgements that those requests are waiting for.
//!
//! Background jobs, such as log reads and snapshot writes, run on other threads (see `jobs`).
//!
//! The actor never waits for a disk or a peer: the log has its own thread, and each peer has a connection task (its
//! link) that sends the messages from an [`Outbox`]. The node decides which peers to connect to (see `peer_queues`).
//!
//! A write's critical path goes through a follower's disk, so that path has priority. A follower passes new entries to
//! its log before it applies older ones. A leader lets its links send new entries before it wakes its own log thread,
//! which may compete for the CPU.

#![forbid(unsafe_code)]

mod activity;
pub mod change_feed;
mod clock;
mod halt;
mod handle;
mod jobs;
mod log_outbox;
mod memory_gauge;
mod outbox;
pub mod pace;
mod peer_events;
mod peer_queues;
mod peers;
mod repacker;
pub mod snapshot_files;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tokens;

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use clock::Clock;
use handle::{PendingRequest, StatusRequest};
use jobs::Jobs;
use log_outbox::LogOutbox;
use lograft_admission::node_state::AdmissionState;
use lograft_node::{
    AnnouncedLog, ClientResponse, ClientToken, Effects, Event, ForwardFailure, ForwardResponse, ForwardToken,
    HaltReason, Node, NodeConfig, PeerResponse, RequestError, RequestSource, ResponseBody, StartState,
    TenantId, Transfer,
};
use lograft_os::clock::unix_time_ms;
use lograft_raft::ReplyTo;
use lograft_runtime::tasks::blocking;
use lograft_storage::incidents::Incidents;
use lograft_storage::{HostOs, LogReader, LogReport, LogThread, RecoveredLog};
use lograft_telemetry::metrics::{Metrics, Stage};
use lograft_telemetry::slow_requests::{SlowRequests, Timing};
use lograft_telemetry::timeline::Timeline;
use lograft_telemetry::traces::Trace;
use lograft_types::{Identity, LogIndex, Membership, NodeId};
use memory_gauge::MemoryGauge;
use peer_queues::PeerQueues;
use peers::{PEER_LANE, PeerStream, PendingCall};
use repacker::Repacker;
use tokens::{OpenForward, OpenRequest, Tokens};

pub use activity::Activity;
pub use handle::{ClientMessage, ForwardResult, NodeHandle, PendingForward, RequestOptions};
pub use outbox::{Lane, OutboundMessage, Outbox};
pub use peer_queues::PeerQueueHandle;
pub use peers::{ActorGone, PeerEvent, PeerHandle, ReservedSlot};

use crate::change_feed::{ChangeFeed, LeaderState};
use crate::snapshot_files::SnapshotFiles;

/// The duration of one tick of the Raft core's logical clock, in milliseconds.
pub const TICK_MS: u64 = 10;

/// How long a node that is shutting down keeps running, at most, to answer pending requests.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// The interval between measurements of free disk space, in ticks: one second.
const SPACE_TICKS: u32 = 1000 / TICK_MS as u32;

/// A node's opened log and snapshot files, with the state recovered from them.
#[derive(Debug)]
pub struct OpenedDisk {
    /// The node's snapshot files.
    pub files: SnapshotFiles,
    /// The state loaded from the newest snapshot.
    pub start_state: StartState,
    /// The log contents recovered at startup.
    pub recovered: RecoveredLog,
    /// The thread that writes the log.
    pub log: LogThread,
    /// Reads entries from the log on disk.
    pub reader: LogReader<HostOs>,
}

/// Why the actor exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActorEnd {
    /// The actor was asked to stop. Every open request was answered, and the log is flushed.
    ShutDown,
    /// The configuration entry at this index removed the node from its cluster. Every open request was answered, and
    /// the log is flushed.
    Removed(LogIndex),
    /// The cluster has replaced this member while its data directory was missing, so the node should join again as an
    /// empty one. Every open request was answered, and the log is flushed.
    Replaced,
    /// The node hit a fatal error. The process should exit immediately, without writing anything.
    Halted(HaltReason),
    /// The node has found corruption that its next start repairs, and has added it to its [incidents](Actor::incidents).
    /// Every open request was answered, and the log is closed.
    Corrupt(HaltReason),
}

/// The task that owns the node: it passes input to the node and executes the resulting effects. See the [crate].
#[derive(Debug)]
pub struct Actor {
    identity: Identity,
    node: Node,
    tick: Duration,
    log: LogOutbox,
    reports: watch::Receiver<LogReport>,
    peers: mpsc::Receiver<PeerEvent>,
    /// The results of background jobs, such as log reads and snapshot writes.
    job_results: mpsc::Receiver<Event>,
    jobs: Jobs,
    /// The ticks until the free space of the disk is measured again.
    space_due_in: u32,
    memory: MemoryGauge,
    clients: mpsc::Receiver<ClientMessage>,
    /// Whether the node is shutting down. Shared with every [`NodeHandle`].
    leaving: Arc<AtomicBool>,
    /// The feed of applied changes. Shared with every [`NodeHandle`].
    feed: Arc<ChangeFeed>,
    admission: Arc<AdmissionState>,
    peer_queues: PeerQueues,
    /// Whether this node is the leader. Shared with the tasks that maintain the peer connections.
    leads: watch::Sender<bool>,
    /// Whether this node has open requests or watches. Shared with the `AppendEntries` streams.
    has_clients: Arc<AtomicBool>,
    requests: Tokens<OpenRequest>,
    forwards: Tokens<OpenForward>,
    streams: BTreeMap<ReplyTo, PeerStream>,
    calls: BTreeMap<ReplyTo, PendingCall>,
    status_requests: Vec<StatusRequest>,
    /// Events that the actor generated itself, to be passed to the node in the next event loop iteration.
    own_events: Vec<Event>,
    /// Whether the node has work left, so that the event loop must run again even without new input.
    unfinished: bool,
    /// How the actor ends, once the node was removed from its cluster.
    removed: Option<ActorEnd>,
    metrics: Arc<Metrics>,
    timeline: Timeline,
    repacker: Repacker,
    slow: SlowRequests,
    /// The sequence number of the current event loop iteration.
    turn: u64,
    /// The most recent known leader. The leader-changes metric is incremented when a different node becomes the leader.
    leader: Option<NodeId>,
    /// When the node last knew a leader; `None` if it has known none since it started.
    had_leader_at: Option<Instant>,
    started_at: Instant,
    election_timeout: Duration,
    incidents: watch::Sender<Incidents>,
    announced_log: watch::Sender<Option<Box<AnnouncedLog>>>,
    committed_members: watch::Sender<Membership>,
    auth_required_at: watch::Sender<LogIndex>,
}

/// The input for one turn, that is, one iteration of the actor's event loop.
#[derive(Debug, Default)]
struct Turn {
    events: Vec<Event>,
    /// The client message that woke the actor. Like the others, it must follow the ticks that have passed.
    first_client: Option<ClientMessage>,
    /// The memory permits of the peer messages in `events`. They are held until the node has processed the messages, so
    /// that the messages still count against the byte limit of the peer input queue.
    weights: Vec<OwnedSemaphorePermit>,
    /// The peers whose outbound connections have failed since the previous event loop iteration.
    lost_links: Vec<NodeId>,
    /// The time at which each client request in `events` entered the mailbox.
    sent_at: Vec<Instant>,
}

impl Actor {
    /// Creates an actor for a node whose log is open, and the handles to reach it. Nothing runs yet.
    ///
    /// The returned receiver yields the outbound queues of each peer that the caller must connect to.
    pub fn new(
        config: NodeConfig,
        disk: OpenedDisk,
        reports: watch::Receiver<LogReport>,
        metrics: Arc<Metrics>,
    ) -> (Self, NodeHandle, PeerHandle, mpsc::UnboundedReceiver<PeerQueueHandle>) {
        let OpenedDisk { files, start_state, recovered, log, reader } = disk;
        let identity = config.identity;
        let tick = Duration::from_millis(config.tick_ms);
        let (peer_handle, peers) = PeerHandle::new(identity, config.incarnation);
        let peer_handle = peer_handle.within(config.buffer_sizes.peer_lane_bytes);
        let (peer_queues, begins) =
            PeerQueues::new(config.limits, config.buffer_sizes, peer_handle.known.clone());
        let NodeConfig { limits, budget, .. } = config;
        let election_timeout = tick * config.raft.election_timeout_ticks;
        let report = reports.borrow().clone();
        let node = Node::new(config, start_state, recovered, &report);
        peer_handle.committed_members.send_replace(node.committed_members().clone());
        peers::announce_log(&peer_handle.announced_log, &node);
        peers::publish_auth_requirement(&peer_handle.auth_required_at, &node);
        let feed = Arc::new(ChangeFeed::new(node.current_header(), limits.max_watches));
        feed.set_leader(LeaderState::Electing);
        feed.set_lineage(node.committed_members().lineage);
        // Publish the auth state before any request can be served.
        feed.publish(node.current_header(), node.store().enabled_access(), node.loaded_store());
        let (handle, clients) = NodeHandle::new(limits, Arc::clone(&feed), Arc::clone(&metrics));
        let admission = Arc::clone(handle.admission());
        admission.rate_limiter.follow(node.store().access());
        let (jobs, job_results) =
            Jobs::new(reader, files, Arc::clone(&metrics), Arc::clone(&feed), admission.memory_shortage());
        let actor = Self {
            identity,
            incidents: watch::Sender::new(node.incidents().clone()),
            announced_log: peer_handle.announced_log.clone(),
            committed_members: peer_handle.committed_members.clone(),
            auth_required_at: peer_handle.auth_required_at.clone(),
            node,
            tick,
            log: LogOutbox::new(log),
            reports,
            peers,
            job_results,
            jobs,
            memory: MemoryGauge::new(&limits, budget, Arc::clone(&admission.free_memory)),
            // A node that restarts on a full disk accepts all writes until the first measurement.
            space_due_in: 1,
            clients,
            leaving: Arc::clone(&handle.leaving),
            feed,
            admission,
            peer_queues,
            leads: peer_handle.leads.clone(),
            has_clients: Arc::clone(&peer_handle.has_clients),
            requests: Tokens::default(),
            forwards: Tokens::default(),
            streams: BTreeMap::new(),
            calls: BTreeMap::new(),
            status_requests: Vec::new(),
            own_events: Vec::new(),
            unfinished: false,
            removed: None,
            timeline: Timeline::new(Arc::clone(&metrics)),
            slow: SlowRequests::new(Arc::clone(&metrics)),
            metrics,
            repacker: Repacker::default(),
            turn: 0,
            leader: None,
            had_leader_at: None,
            started_at: Instant::now(),
            election_timeout,
        };
        (actor, handle, peer_handle, begins)
    }

    /// The corruption that the node has detected. The caller saves it, and passes it to the next start.
    pub fn incidents(&self) -> watch::Receiver<Incidents> {
        self.incidents.subscribe()
    }

    /// Spawns [`Self::run`], which stops when the returned sender is used or dropped.
    pub fn spawn(self) -> (JoinHandle<ActorEnd>, oneshot::Sender<()>) {
        let (sender, stop) = oneshot::channel();
        (tokio::spawn(self.run(async { drop(stop.await) })), sender)
    }

    /// Runs until `stop` completes, the node is removed, or a fatal error halts it.
    pub async fn run(mut self, stop: impl Future<Output = ()>) -> ActorEnd {
        let mut stop = std::pin::pin!(stop);
        let mut clock = Clock::new(self.tick);
        while self.removed.is_none() {
            tokio::select! {
                biased;
                () = &mut stop => break,
                ended = self.next_turn(&mut clock) => if let Some(halt) = ended { return self.halt(halt).await },
            }
        }
        // Terminate the watches, so that their clients resume on another node.
        self.feed.close();
        // A removed node is not the leader, so it needs no leadership transfer.
        if self.removed.is_none()
            && let Some(halt) = self.hand_over(&mut clock).await
        {
            return self.halt(halt).await;
        }
        self.clients.close();
        let grace = tokio::time::sleep(SHUTDOWN_GRACE);
        let mut grace = std::pin::pin!(grace);
        while !self.requests.is_empty() || !self.forwards.is_empty() || !self.clients.is_empty() {
            tokio::select! {
                biased;
                () = &mut grace => break,
                ended = self.next_turn(&mut clock) => if let Some(halt) = ended { return self.halt(halt).await },
            }
        }
        let last = self.node.shut_down();
        self.execute_effects(last, Instant::now());
        let Self { log, reports, removed, jobs, job_results, .. } = self;
        blocking(move || log.shutdown()).await;
        if let Some(reason) = HaltReason::from_log_report(&reports.borrow()) {
            return ActorEnd::Halted(reason);
        }
        // The process may live on, so a snapshot write must give up before the data directory is unlocked.
        drop(job_results);
        jobs.finish().await;
        removed.unwrap_or(ActorEnd::ShutDown)
    }

    /// Transfers leadership to another node, if there is one, before this node stops. During the transfer, this node
    /// serves its clients but reports that it is not ready. The Raft core gives up within two election timeouts.
    async fn hand_over(&mut self, clock: &mut Clock) -> Option<HaltReason> {
        self.leaving.store(true, Ordering::Relaxed);
        self.own_events.push(Event::Leaving);
        loop {
            let ended = self.next_turn(clock).await;
            if ended.is_some() || !self.node.is_handing_over() {
                return ended;
            }
        }
    }

    /// Runs one iteration of the event loop: waits for input, then processes all input that is queued.
    ///
    /// Cancel safe: no input is consumed before the last await.
    async fn next_turn(&mut self, clock: &mut Clock) -> Option<HaltReason> {
        if self.unfinished || self.log.holds_writes() {
            // Yield, so that the peer connections and listeners can run between event loop iterations.
            tokio::task::yield_now().await;
            self.log.release();
        }
        let mut turn = Turn { events: take(&mut self.own_events), ..Turn::default() };
        if turn.events.is_empty() && !self.unfinished {
            let awaits_tick = self.peer_queues.awaits_tick() || self.repacker.is_running();
            let ticks = self.node.idle_ticks().filter(|_| !awaits_tick).unwrap_or(1);
            tokio::select! {
                biased;
                changed = self.reports.changed() => match changed {
                    Ok(()) => self.take_report(&mut turn),
                    Err(_) => return Some(HaltReason::LogFailed("the log thread exited".to_owned())),
                },
                Some(input) = self.peers.recv() => self.on_peer(input, &mut turn),
                Some(event) = self.job_results.recv() => turn.events.push(event),
                () = clock.wait(ticks) => {}
                Some(message) = self.clients.recv() => turn.first_client = Some(message),
            }
        }
        // After the turn, the reads that it has answered would share the store.
        let is_repacking = self.repacker.step(&mut self.node, &self.feed, &self.admission.old_states);
        self.drain(&mut turn, clock);
        let Turn { events, weights, lost_links, sent_at, .. } = turn;
        let began = Instant::now();
        for sent_at in sent_at {
            self.metrics.observe_stage(Stage::Mailbox, began.saturating_duration_since(sent_at));
        }
        self.node.set_wall_clock(unix_time_ms());
        let mut effects = self.node.begin_turn(events);
        let appended = effects.writes.iter().filter_map(|write| write.entries.last()).next_back();
        let appended = appended.map(|entry| entry.id.index);
        if effects.messages.is_empty() && effects.halt.is_none() {
            self.log.hold(&mut effects.writes);
            self.log.release();
        }
        self.node.end_turn(&mut effects);
        drop(weights);
        let now = Instant::now();
        self.measure(appended, began, now);
        for peer in lost_links {
            self.peer_queues.set_watermark(peer, self.node.watermark_of(peer));
        }
        if effects.halt.is_some() {
            return effects.halt;
        }
        self.unfinished = effects.unfinished || is_repacking;
        if let Some(index) = effects.removed {
            let end = if effects.rejoins { ActorEnd::Replaced } else { ActorEnd::Removed(index) };
            self.removed.get_or_insert(end);
        }
        self.execute_effects(effects, now);
        self.turn += 1;
        for request in self.status_requests.drain(..) {
            // Ignore the error: the caller may have been cancelled.
            let _ = request.respond.send(self.node.status());
        }
        None
    }

    /// Updates the leader-changes metric. On the leader, also records when writes were sent and committed. `appended`
    /// is the index of the last entry appended in this event loop iteration.
    fn measure(&mut self, appended: Option<LogIndex>, began: Instant, now: Instant) {
        let raft = self.node.raft();
        self.slow.set_leader(raft.leader(), began);
        if let Some(leader) = raft.leader().filter(|leader| self.leader != Some(*leader)) {
            self.leader = Some(leader);
            self.metrics.leader_changes.inc();
        }
        if !raft.is_leader() {
            return self.timeline.clear();
        }
        if let Some(last) = appended {
            self.timeline.record_sent(self.turn, last, now);
        }
        self.timeline.committed(raft.commit(), self.node.last_of_majority(), began, now);
    }

    /// Collects the pending input from all queues, in priority order. The amount taken from each queue is bounded, so
    /// that a queue that keeps refilling cannot starve the other queues or the ticks.
    fn drain(&mut self, turn: &mut Turn, clock: &mut Clock) {
        if self.reports.has_changed().unwrap_or(false) {
            self.take_report(turn);
        }
        for _ in 0..PEER_LANE {
            let Ok(input) = self.peers.try_recv() else { break };
            self.on_peer(input, turn);
        }
        while let Ok(event) = self.job_results.try_recv() {
            turn.events.push(event);
        }
        let before_clients = turn.events.len();
        turn.events.reserve(self.clients.len() + 1);
        // This loop is bounded: each request holds a permit, and no permit is released while the loop runs.
        while let Some(message) = turn.first_client.take().or_else(|| self.clients.try_recv().ok()) {
            self.on_client(message, turn);
        }
        // Insert the ticks after the peer messages, so that the node sees queued heartbeats before its election timer
        // advances. Insert them before the client requests, so that time that has already passed does not count against
        // the timeouts of new requests.
        //
        // Read the clock only after draining the requests. Otherwise a lease could be renewed as of a time before its
        // keep-alive was sent, and would expire too early.
        let ticks = clock.passed();
        if ticks > 0 {
            let active = self.streams.values().filter(|stream| stream.activity.take());
            let received = active.filter_map(|stream| stream.from).map(|from| Event::PeerActivity { from });
            turn.events.splice(before_clients..before_clients, received.chain([Event::Ticks(ticks)]));
            self.peer_queues.tick();
            if self.node.is_backlogged() {
                turn.events.extend(self.abandoned_requests());
            }
            let measured = self.memory.tick(ticks, &self.node);
            if let Some(Event::Memory { budget, used_bytes }) = measured {
                self.repacker.measured(budget, used_bytes, self.node.store().memory().total_bytes());
                let old_states = &self.admission.old_states;
                old_states.update(budget.pressure(used_bytes), self.node.loaded_store().is_none());
                let is_freeing = old_states.is_pinned() || self.repacker.is_worth_awaiting(Instant::now());
                self.node.set_freeing_memory(is_freeing);
            }
            turn.events.extend(measured);
            self.space_due_in = self.space_due_in.saturating_sub(ticks);
            if self.space_due_in == 0 {
                self.space_due_in = SPACE_TICKS;
                self.jobs.measure_space();
            }
        }
    }

    /// Reports the open requests whose client or peer has disconnected, if there are any.
    fn abandoned_requests(&self) -> Option<Event> {
        let clients = self.requests.iter().filter(|(_, open)| open.respond.is_closed());
        let peers = self.forwards.iter().filter(|(_, open)| open.respond.is_closed());
        let clients = clients.map(|(token, _)| RequestSource::Client(ClientToken(token)));
        let peers = peers.map(|(token, _)| RequestSource::Peer(ForwardToken(token)));
        let sources: Vec<_> = clients.chain(peers).collect();
        (!sources.is_empty()).then_some(Event::Abandoned(sources))
    }

    fn take_report(&mut self, turn: &mut Turn) {
        turn.events.push(Event::Log(self.reports.borrow_and_update().clone()));
    }

    fn on_client(&mut self, message: ClientMessage, turn: &mut Turn) {
        match message {
            ClientMessage::Request(PendingRequest {
                request,
                timeout_ms,
                respond,
                permit,
                sent_at,
                trace,
                origin,
            }) => {
                let tenant = TenantId(permit.tenant().get());
                let timing = Timing::client(&request, origin, sent_at);
                let open = OpenRequest { respond, permit, turn: self.turn, timing, trace };
                let token = ClientToken(self.requests.insert(open));
                turn.sent_at.push(sent_at);
                turn.events.push(Event::Client { token, tenant, request, timeout_ms });
            }
            ClientMessage::Forward(PendingForward { request, timeout_ms, respond, permit }) => {
                let tenant = TenantId(permit.tenant().get());
                let timing = Timing::forwarded(&request, respond.sent_at);
                let open = OpenForward { respond, _permit: permit, turn: self.turn, timing };
                let token = ForwardToken(self.forwards.insert(open));
                turn.events.push(Event::Forwarded { token, tenant, request, timeout_ms });
            }
            ClientMessage::Status(request) => self.status_requests.push(request),
            ClientMessage::Repack(done, _slot) => self.repacker.request(&self.node, done),
            ClientMessage::Corruption(event, _slot) => turn.events.push(*event),
        }
    }

    fn execute_effects(&mut self, mut effects: Effects, now: Instant) {
        // Update the peer set first, because the messages in `effects` may be addressed to a new peer.
        if let Some(peers) = effects.peers.take() {
            let ids: Vec<_> = peers.iter().map(|peer| peer.id).collect();
            self.peer_queues.set(peers);
            if let Some(etcd) = self.metrics.etcd() {
                etcd.retain_peers(&ids);
            }
            for peer in ids {
                self.peer_queues.set_watermark(peer, self.node.watermark_of(peer));
            }
        }
        peers::announce_log(&self.announced_log, &self.node);
        peers::publish_auth_requirement(&self.auth_required_at, &self.node);
        let leads = self.node.raft().is_leader();
        self.leads.send_if_modified(|known| std::mem::replace(known, leads) != leads);
        self.has_clients.store(!self.requests.is_empty() || self.feed.watches() > 0, Ordering::Relaxed);
        self.log.hold(&mut effects.writes);
        if let Some(bytes) = effects.wanted_credit_bytes {
            self.log.release().want_credit(bytes);
        }
        for (to, message) in take(&mut effects.messages) {
            self.peer_queues.push(to, message);
        }
        if let Some(hashes) = &effects.hashes {
            self.peer_queues.push_hashes(hashes, self.node.capacity_bytes());
        }
        for PeerResponse { reply_to, result } in take(&mut effects.peer_responses) {
            self.respond_to_peer(reply_to, result);
        }
        // Publish the changes to the change feed before responding to clients, so that a write is visible to watches by
        // the time it is acknowledged.
        let header = self.node.current_header();
        let auth = self.node.store().enabled_access();
        if let Some(store) = self.feed.publish(header, auth, self.node.loaded_store()) {
            self.jobs.discard(store);
        }
        if let Some(store) = self.node.loaded_store() {
            self.admission.rate_limiter.follow(store.access());
        }
        self.feed.set_leads(leads && self.node.has_applied_earlier_terms());
        self.feed.set_lagging(self.node.is_lagging());
        let is_near_limit = self.node.memory_pressure() > lograft_node::space::budget::Pressure::None;
        // During an install, any clone of the store is a second state.
        self.admission.set_short_of_memory(is_near_limit || self.node.loaded_store().is_none());
        self.publish_leader(now);
        for (token, result) in take(&mut effects.client_responses) {
            let mut request =
                self.requests.remove(token.0).expect("the node must respond to each request only once");
            if matches!(result, Err(RequestError::QueuedTooLong { .. })) {
                request.timing.dequeued_at = Some(now);
            }
            let is_write = matches!(&result, Ok(ClientResponse { body: ResponseBody::Applied(_), .. }));
            let batch = if is_write { self.timeline.batch_for_turn(request.turn).cloned() } else { None };
            self.slow.finish(&request.timing, batch.as_ref(), &self.node, now);
            // If the client has stopped waiting, the response is discarded. The request has still been executed.
            request.respond.send_with(result, now, batch);
        }
        for (token, result) in take(&mut effects.forward_responses) {
            let request =
                self.forwards.remove(token.0).expect("the node must respond to each request only once");
            let is_write = matches!(result, Ok(ForwardResponse::Applied { .. }));
            let batch = self.timeline.batch_for_turn(request.turn).filter(|_| is_write);
            self.slow.finish(&request.timing, batch, &self.node, now);
            request.respond.send(result, batch);
        }
        for mut forward in take(&mut effects.forwards) {
            let id = forward.id;
            if let Some(client) = forward.client.and_then(|token| self.requests.get_mut(token.0)) {
                forward.traceparent = client.trace.as_ref().map(Trace::traceparent);
                client.timing.dequeued_at = Some(now);
                forward.tenant = client.permit.tenant().get();
            }
            if self.peer_queues.push_forward(forward).is_err() {
                self.own_events.push(Event::ForwardDone { id, result: Err(ForwardFailure::NotTaken) });
            }
        }
        for transfer in take(&mut effects.transfers) {
            if let Err(Transfer { to, term, .. }) = self.peer_queues.send_file(transfer) {
                self.own_events.push(Event::TransferFailed { to, term });
            }
        }
        self.start_background_jobs(effects, now);
    }

    fn publish_leader(&mut self, now: Instant) {
        let has_leader = self.node.raft().leader().is_some();
        if has_leader {
            self.had_leader_at = Some(now);
        }
        self.feed.set_leader(match self.had_leader_at {
            _ if has_leader => LeaderState::Known,
            Some(at) if now < at + self.election_timeout / 2 => LeaderState::Electing,
            Some(at) if now > at + self.election_timeout * 3 => LeaderState::Lost,
            None if now < self.started_at + self.election_timeout * 3 => LeaderState::Electing,
            None => LeaderState::Lost,
            Some(_) => LeaderState::Missing,
        });
    }

    /// Starts the disk I/O and other slow work in `effects` on background threads.
    fn start_background_jobs(&mut self, mut effects: Effects, now: Instant) {
        if let Some(load) = effects.load.take() {
            self.jobs.read_log(load);
        }
        if let Some(committed) = effects.committed {
            self.log.release().commit(committed);
        }
        if effects.seal_log {
            self.log.release().seal();
        }
        if effects.has_new_membership {
            self.feed.set_lineage(self.node.committed_members().lineage);
            self.committed_members.send_replace(self.node.committed_members().clone());
        }
        if effects.has_new_incidents {
            self.incidents.send_replace(self.node.incidents().clone());
        }
        if let Some(through) = effects.compact {
            self.log.release().compact(through);
        }
        self.jobs.start(effects, self.memory.budget(), now);
    }
}
