//! The outbound messages for one peer: queued by the actor, and sent by the link (the connection task) for that peer.
//!
//! # Invariants
//! - Queueing never blocks, and the contents are bounded, however slow the peer is. The outbox holds the newest
//!   heartbeat, vote request and `TimeoutNow`, twice the entries that the Raft core allows in flight, and as many
//!   forwarded requests as the pending-request limit allows.
//! - Heartbeats and vote requests never wait for entries, which may have to be read from disk, nor for forwarded
//!   requests, which the peer may accept slowly. Each kind has its own queue, and so has each [`Lane`].
//! - A commit notice is an empty `AppendEntries` that announces a new commit index. If the peer has no waiting clients,
//!   only the first notice in each tick is sent immediately, and later ones are coalesced until the next tick. During a
//!   series of writes the entries carry the commit index anyway. Without coalescing, a third of all messages would be
//!   notices when there are few clients.
//! - Nothing accumulates while the link is down: entries are dropped (the core probes again), and forwarded requests
//!   are returned as not sent.
//! - The actor closes an outbox once, and queues nothing afterwards. The link then exits and returns the unsent
//!   requests.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use lograft_admission::tenants::Pool;
use lograft_node::config::limits::Limits;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{DiskWatermark, Forward, ForwardId, ForwardRequest, Payloads, PeerMessage};
use lograft_os::sync::lock;
use lograft_raft::{
    AppendEntries, DEFAULT_MAX_APPEND_BYTES, DEFAULT_MAX_INFLIGHT_MESSAGES, RequestVote, TimeoutNow,
};
use lograft_storage::incidents::IndexedHash;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The outbox of one peer.
#[derive(Debug)]
pub struct Outbox {
    /// Lock poisoning is ignored: the queue is consistent between any two statements.
    queue: Mutex<Queue>,
    urgent: Notify,
    /// One for each [`Lane`].
    forwards: [Notify; 2],
    bulk: Notify,
    closed: watch::Sender<bool>,
    /// The limits on queued `AppendEntries` messages.
    append_bounds: Weight,
    /// The limits on queued forwarded requests.
    forward_bounds: Weight,
}

/// A message count and their total size in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Weight {
    count: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Queue {
    linked: bool,
    watermark: DiskWatermark,
    heartbeat: Option<AppendEntries>,
    /// Whether the peer's latest response on this connection reported that it has no pending requests or watches.
    has_no_clients: bool,
    /// Whether a commit index notification was sent to the peer since the last tick.
    has_sent_notice: bool,
    /// A commit index notification that is deferred to the next tick. Any later append or heartbeat supersedes it.
    held_notice: Option<AppendEntries>,
    vote: Option<RequestVote>,
    timeout_now: Option<TimeoutNow>,
    hashes: Option<(Vec<IndexedHash>, u64)>,
    appends: VecDeque<(AppendEntries, Payloads)>,
    appends_weight: Weight,
    /// The forwarded requests of each [`Lane`], each with the time at which it was queued.
    forwards: [VecDeque<(Instant, Forward)>; 2],
    forwards_weight: [Weight; 2],
}

/// The connection on which a request is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Writes and their results, which may be large, and whatever else must not be repeated.
    Data,
    /// Read indexes and lease times, which must not wait behind data.
    Control,
}

impl Lane {
    const fn of(request: &ForwardRequest) -> Self {
        match request {
            ForwardRequest::ReadIndex | ForwardRequest::Lease { .. } => Self::Control,
            ForwardRequest::Write(_) | ForwardRequest::HandOver(_) | ForwardRequest::Change(_) => Self::Data,
        }
    }
}

/// An urgent Raft message, which is sent without waiting behind queued log entries.
#[derive(Debug)]
pub enum OutboundMessage {
    /// An `AppendEntries` request without entries: a heartbeat, or a notification of a new commit index.
    Heartbeat(AppendEntries),
    /// A vote request, or a pre-vote request.
    Vote(RequestVote),
    /// Tells the peer to campaign at once.
    TimeoutNow(TimeoutNow),
    /// This node's recent state hashes, and its capacity.
    Hashes(Vec<IndexedHash>, u64),
}

impl Outbox {
    /// An empty outbox.
    pub fn new(limits: &Limits, sizes: &BufferSizes) -> Self {
        Self {
            queue: Mutex::default(),
            urgent: Notify::new(),
            forwards: Default::default(),
            bulk: Notify::new(),
            closed: watch::Sender::new(false),
            append_bounds: Weight {
                count: 2 * DEFAULT_MAX_INFLIGHT_MESSAGES,
                bytes: 2 * (sizes.inflight_bytes + DEFAULT_MAX_APPEND_BYTES),
            },
            forward_bounds: Weight {
                count: Pool::size(limits.max_pending_requests),
                bytes: Pool::size(limits.max_pending_bytes.min(sizes.forward_bytes)),
            },
        }
    }

    /// Queues a message. While the peer is disconnected, only vote requests are kept.
    ///
    /// If the queued log entries would exceed the outbox's limit, they are dropped. This is safe: the limit is higher
    /// than the Raft core's limit on entries in flight, so the core already treats the dropped entries as lost.
    pub fn push(&self, message: PeerMessage) {
        let mut queue = lock(&self.queue);
        let notify = match message {
            PeerMessage::Vote(vote) => {
                queue.vote = Some(vote);
                &self.urgent
            }
            PeerMessage::Heartbeat(_) | PeerMessage::Append { .. } | PeerMessage::TimeoutNow(_)
                if !queue.linked =>
            {
                return;
            }
            PeerMessage::TimeoutNow(request) => {
                queue.timeout_now = Some(request);
                &self.urgent
            }
            PeerMessage::Heartbeat(notice)
                if notice.is_notice && queue.has_no_clients && queue.has_sent_notice =>
            {
                queue.held_notice = Some(notice);
                return;
            }
            PeerMessage::Heartbeat(heartbeat) => {
                queue.put_heartbeat(heartbeat);
                &self.urgent
            }
            PeerMessage::Append { request, payloads } => {
                let weight = Weight::for_append(&request);
                if !queue.appends_weight.fits(weight, self.append_bounds) {
                    queue.appends.clear();
                    queue.appends_weight = Weight::default();
                }
                queue.held_notice = None;
                queue.appends_weight.add(weight);
                queue.appends.push_back((request, payloads));
                &self.bulk
            }
        };
        notify.notify_one();
    }

    /// Queues this node's state hashes, in place of any earlier ones.
    pub(crate) fn push_hashes(&self, hashes: Vec<IndexedHash>, capacity_bytes: u64) {
        lock(&self.queue).hashes = Some((hashes, capacity_bytes));
        self.urgent.notify_one();
    }

    /// Advances by one tick, and queues any commit index notification that was deferred.
    pub fn tick(&self) {
        let mut queue = lock(&self.queue);
        queue.has_sent_notice = false;
        self.release_notice(&mut queue);
    }

    /// Whether a commit index notification is deferred until the next tick.
    pub(crate) fn awaits_tick(&self) -> bool {
        lock(&self.queue).held_notice.is_some()
    }

    /// Records whether the peer has clients waiting for commits. If so, it is notified of each commit without delay.
    pub fn peer_has_clients(&self, has_clients: bool) {
        let mut queue = lock(&self.queue);
        queue.has_no_clients = !has_clients;
        if has_clients {
            self.release_notice(&mut queue);
        }
    }

    fn release_notice(&self, queue: &mut Queue) {
        if let Some(notice) = queue.held_notice.take() {
            queue.put_heartbeat(notice);
            self.urgent.notify_one();
        }
    }

    /// Queues a request to be forwarded to the leader.
    ///
    /// # Errors
    /// Returns the request, unsent, if the link is down or the queue is full.
    pub fn push_forward(&self, forward: Forward) -> Result<(), Forward> {
        let mut queue = lock(&self.queue);
        let weight = Weight::for_forward(&forward);
        let lane = Lane::of(&forward.request) as usize;
        if !queue.linked || !queue.forwards_weight[lane].fits(weight, self.forward_bounds) {
            return Err(forward);
        }
        queue.forwards_weight[lane].add(weight);
        queue.forwards[lane].push_back((Instant::now(), forward));
        self.forwards[lane].notify_one();
        Ok(())
    }

    /// Closes the outbox, because this node no longer needs a link to the peer.
    pub fn close(&self) {
        self.closed.send_replace(true);
    }

    /// Waits until the outbox is closed. Cancel safe.
    pub async fn closed(&self) {
        // Cannot fail: the watch sender lives as long as `self`.
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    /// Marks the peer as connected. The outbox starts empty, except for a pending vote request.
    pub fn link_up(&self) {
        lock(&self.queue).linked = true;
    }

    /// Marks the peer as disconnected. Empties the outbox and returns the unsent forwarded requests.
    pub fn link_down(&self) -> Vec<Forward> {
        let mut queue = lock(&self.queue);
        let forwards =
            queue.forwards.iter_mut().flat_map(|lane| lane.drain(..)).map(|(_, forward)| forward).collect();
        *queue = Queue { watermark: queue.watermark, ..Queue::default() };
        forwards
    }

    /// Stores the term and log entry that the peer is known to have persisted. The next handshake sends them to the
    /// peer, so that it can detect whether its disk has lost data.
    pub fn set_watermark(&self, watermark: DiskWatermark) {
        lock(&self.queue).watermark = watermark;
    }

    /// Returns the term and log entry that the peer is known to have persisted. The value is updated when the peer
    /// disconnects or the set of peers changes.
    pub fn watermark(&self) -> DiskWatermark {
        lock(&self.queue).watermark
    }

    /// Waits for the next vote request, `TimeoutNow` or heartbeat. Cancel safe; one caller at a time.
    pub async fn next_urgent(&self) -> OutboundMessage {
        self.next(&self.urgent, Queue::pop_urgent).await
    }

    /// Waits for the next `AppendEntries` message with entries. Cancel safe; one caller at a time.
    pub async fn next_append(&self) -> (AppendEntries, Payloads) {
        self.next(&self.bulk, Queue::pop_append).await
    }

    /// Waits for the next forwarded request, and deducts its time in the queue from its timeout. Cancel safe; one
    /// caller at a time.
    ///
    /// # Errors
    /// Returns the ID of a request that timed out in the queue and was never sent.
    pub async fn next_forward(&self, lane: Lane) -> Result<Forward, ForwardId> {
        self.next(&self.forwards[lane as usize], |queue| queue.pop_forward(lane)).await
    }

    async fn next<T>(&self, notify: &Notify, pop: impl Fn(&mut Queue) -> Option<T>) -> T {
        loop {
            if let Some(next) = pop(&mut lock(&self.queue)) {
                return next;
            }
            // No wakeup is lost: `Notify` remembers a notification that arrived after the queue was checked.
            notify.notified().await;
        }
    }
}

impl Queue {
    fn put_heartbeat(&mut self, mut heartbeat: AppendEntries) {
        // The peer does not respond to a commit notification, but the leader may be waiting for the response to a
        // regular heartbeat. So a notification that replaces a queued regular heartbeat is sent as a regular heartbeat.
        heartbeat.is_notice &= self.heartbeat.as_ref().is_none_or(|replaced| replaced.is_notice);
        self.has_sent_notice |= heartbeat.is_notice;
        self.heartbeat = Some(heartbeat);
        self.held_notice = None;
    }

    fn pop_urgent(&mut self) -> Option<OutboundMessage> {
        if let Some(vote) = self.vote.take() {
            return Some(OutboundMessage::Vote(vote));
        }
        if let Some(request) = self.timeout_now.take() {
            return Some(OutboundMessage::TimeoutNow(request));
        }
        if let Some((hashes, capacity_bytes)) = self.hashes.take() {
            return Some(OutboundMessage::Hashes(hashes, capacity_bytes));
        }
        self.heartbeat.take().map(OutboundMessage::Heartbeat)
    }

    fn pop_append(&mut self) -> Option<(AppendEntries, Payloads)> {
        let append = self.appends.pop_front()?;
        self.appends_weight.remove(Weight::for_append(&append.0));
        Some(append)
    }

    fn pop_forward(&mut self, lane: Lane) -> Option<Result<Forward, ForwardId>> {
        let (came, mut forward) = self.forwards[lane as usize].pop_front()?;
        self.forwards_weight[lane as usize].remove(Weight::for_forward(&forward));
        match Duration::from_millis(forward.timeout_ms).checked_sub(came.elapsed()) {
            Some(left) => {
                // Send a timeout of at least 1 ms, because 0 is not a meaningful timeout in the peer protocol. A
                // request with less than 1 ms left will time out anyway.
                forward.timeout_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
                Some(Ok(forward))
            }
            None => Some(Err(forward.id)),
        }
    }
}

impl Weight {
    fn for_append(request: &AppendEntries) -> Self {
        Self { count: 1, bytes: request.entries.iter().map(|entry| entry.size_bytes as usize).sum() }
    }

    fn for_forward(forward: &Forward) -> Self {
        Self { count: 1, bytes: forward.request.size_bytes() }
    }

    /// Whether `more` fits within `bounds`. An empty queue accepts even an oversized message.
    fn fits(self, more: Self, bounds: Self) -> bool {
        let fits = self.count + more.count <= bounds.count && self.bytes + more.bytes <= bounds.bytes;
        fits || self.count == 0
    }

    fn add(&mut self, more: Self) {
        self.count += more.count;
        self.bytes += more.bytes;
    }

    fn remove(&mut self, less: Self) {
        self.count -= less.count;
        self.bytes -= less.bytes;
    }
}

#[cfg(test)]
mod tests;
