//! The interface through which outbound peer connections and inbound peer streams send input to the actor.
//!
//! # Invariants
//! - Messages from peers do not count against the pending-request limits, because an acknowledgement must never wait
//!   behind the requests that it completes. Separate limits bound the queued messages, the bytes of queued entries,
//!   and the unanswered unary calls.
//! - A full input queue rejects nothing: it applies backpressure to the streams that fill it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lograft_node::config::limits::{KIB, MIB};
use lograft_node::{
    AnnouncedLog, DiskWatermark, Envelope, Event, ForwardFailure, ForwardId, ForwardResponse, HandshakeInfo,
    Node, Offer, PeerRequest, PeerResult, Refusal,
};
use lograft_raft::ReplyTo;
use lograft_types::{Identity, LogIndex, Member, Membership, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use super::Activity;

/// The capacity of the actor's input queue for peer messages. While the queue is full, incoming peer streams are not
/// read. Each outbound peer connection keeps two slots reserved for the results of forwarded requests.
pub(super) const PEER_LANE: usize = 1024;

/// The maximum total size of the log entries in the actor's input queue for peer messages.
const PEER_LANE_BYTES: usize = 64 * MIB;

/// The maximum number of unary calls from all peers that this node has not answered yet. A call may stay unanswered
/// until a disk write completes.
const PEER_CALLS: usize = 64;

/// An input to the actor from an inbound or outbound peer connection.
#[derive(Debug)]
#[expect(missing_docs, reason = "the fields are public only for tests, so they need no documentation")]
pub enum PeerEvent {
    /// A peer has opened a stream of `AppendEntries` requests or of liveness heartbeats.
    StreamOpened { reply_to: ReplyTo, stream: PeerStream },
    /// A peer's stream of `AppendEntries` requests or of liveness heartbeats has ended. `in_order` is true if the
    /// stream was closed gracefully.
    StreamEnded { reply_to: ReplyTo, in_order: bool },
    /// A peer's request on an open `AppendEntries` stream.
    Append { envelope: Envelope, reply_to: ReplyTo, request: PeerRequest, weight: OwnedSemaphorePermit },
    /// A unary request, such as a vote request or a snapshot install.
    Call { envelope: Envelope, reply_to: ReplyTo, request: PeerRequest, waiting: PendingCall },
    /// An inbound handshake. If it is accepted, the node receives a handshake event.
    Handshake {
        from: NodeId,
        handshake_info: HandshakeInfo,
        watermark: DiskWatermark,
        respond: oneshot::Sender<Result<DiskWatermark, Refusal>>,
    },
    /// Asks whether `node` was removed from the cluster. Used when a connecting peer's certificate matches no current
    /// member.
    Removal {
        node: NodeId,
        added_index: Option<LogIndex>,
        handshake: Option<HandshakeInfo>,
        respond: oneshot::Sender<Option<Refusal>>,
    },
    /// A peer that is being repaired lacks these entries.
    Fetch { range: RangeInclusive<LogIndex>, respond: oneshot::Sender<(Offer, RangeInclusive<LogIndex>)> },
    /// An event that goes to the node unchanged.
    Event(Event),
}

/// An inbound stream on which a peer sends either `AppendEntries` requests or liveness heartbeats.
#[derive(Debug)]
pub struct PeerStream {
    /// The response channel of an `AppendEntries` stream, with capacity for every request in flight. This is a weak
    /// sender, so that it does not keep the channel open after the task that reads the requests has exited. The peer
    /// then sees the response stream close, and detects the failure.
    pub responses: Option<mpsc::WeakSender<PeerResult>>,
    /// The peer that opened the stream; `None` until the first message on the stream identifies it.
    pub(super) from: Option<NodeId>,
    pub(super) activity: Activity,
}

/// A peer's unary call that awaits its response.
#[derive(Debug)]
pub struct PendingCall {
    /// The channel for the response.
    pub respond: oneshot::Sender<PeerResult>,
    _slot: OwnedSemaphorePermit,
}

/// The peers in the node's configuration; `None` until the actor first publishes them.
pub(super) type KnownPeers = watch::Sender<Option<Arc<[Member]>>>;

/// The handle through which peer connections send input to the actor. Its methods wait while the input queue is full.
#[derive(Clone, Debug)]
pub struct PeerHandle {
    lane: mpsc::Sender<PeerEvent>,
    kibibytes: Arc<Semaphore>,
    max_kibibytes: usize,
    calls: Arc<Semaphore>,
    streams: Arc<AtomicU64>,
    identity: Identity,
    incarnation: u64,
    pub(super) known: KnownPeers,
    /// The channel on which the actor publishes whether this node is the leader.
    pub leads: watch::Sender<bool>,
    /// The channel on which the actor publishes the committed configuration.
    pub committed_members: watch::Sender<Membership>,
    /// The channel on which the actor publishes its log for handshakes.
    pub announced_log: watch::Sender<Option<Box<AnnouncedLog>>>,
    /// A log index at which callers must [authenticate](Node::requires_peer_auth); 0 if they need not. It may be set
    /// ahead of this node's state, and the actor clears it only once that has caught up.
    pub auth_required_at: watch::Sender<LogIndex>,
    /// The flag that the actor sets while this node has an open request or watch.
    pub has_clients: Arc<AtomicBool>,
}

/// Publishes the node's log for handshakes, if its term or its commit index has changed.
pub(super) fn announce_log(channel: &watch::Sender<Option<Box<AnnouncedLog>>>, node: &Node) {
    let raft = node.raft();
    channel.send_if_modified(|announced| {
        if announced
            .as_ref()
            .is_none_or(|log| log.term != raft.term() || log.committed.index != raft.commit())
        {
            *announced = Some(Box::new(node.announced_log()));
        }
        // No task waits for a change.
        false
    });
}

/// Updates [`PeerHandle::auth_required_at`] from the node's state.
pub(super) fn publish_auth_requirement(channel: &watch::Sender<LogIndex>, node: &Node) {
    let Some(is_required) = node.requires_peer_auth() else { return };
    let applied = node.store().applied();
    channel.send_if_modified(|required_at| {
        let before = *required_at;
        if is_required && before == LogIndex::ZERO {
            *required_at = applied;
        } else if !is_required && before <= applied {
            *required_at = LogIndex::ZERO;
        }
        *required_at != before
    });
}

/// The actor has stopped and accepts no more input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is shutting down")]
pub struct ActorGone;

/// Reserved capacity for one message in the actor's input queue for peer messages.
#[derive(Debug)]
pub struct ReservedSlot<'a>(mpsc::Permit<'a, PeerEvent>);

impl ReservedSlot<'_> {
    /// Reports the result of a forwarded request.
    pub fn forward_done(self, id: ForwardId, result: Result<ForwardResponse, ForwardFailure>) {
        self.0.send(PeerEvent::Event(Event::ForwardDone { id, result }));
    }
}

impl PeerHandle {
    /// Creates a handle, and the receiving end for the actor.
    pub fn new(identity: Identity, incarnation: u64) -> (Self, mpsc::Receiver<PeerEvent>) {
        let (lane, peers) = mpsc::channel(PEER_LANE);
        let handle = Self {
            lane,
            kibibytes: Arc::new(Semaphore::new(PEER_LANE_BYTES / KIB)),
            max_kibibytes: PEER_LANE_BYTES / KIB,
            calls: Arc::new(Semaphore::new(PEER_CALLS)),
            streams: Arc::new(AtomicU64::new(1)),
            identity,
            incarnation,
            known: KnownPeers::new(None),
            leads: watch::Sender::default(),
            committed_members: watch::Sender::new(Membership::first(&[])),
            announced_log: watch::Sender::default(),
            auth_required_at: watch::Sender::default(),
            has_clients: Arc::default(),
        };
        (handle, peers)
    }

    /// Lowers the limit on queued entries, before the handle is cloned. A larger message is queued alone.
    pub(super) fn within(self, lane_bytes: usize) -> Self {
        let max_kibibytes = self.max_kibibytes.min(lane_bytes / KIB);
        Self { kibibytes: Arc::new(Semaphore::new(max_kibibytes)), max_kibibytes, ..self }
    }

    /// Subscribes to the node's peers, which are `None` until the actor first publishes them.
    pub fn watch_members(&self) -> watch::Receiver<Option<Arc<[Member]>>> {
        self.known.subscribe()
    }

    /// Sets the known peers, for tests that run without an actor.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_members(&self, members: Vec<Member>) {
        self.known.send_replace(Some(members.into()));
    }

    /// Returns the other known members. Waits until the actor has published them.
    pub async fn members(&self) -> Arc<[Member]> {
        let mut known = self.known.subscribe();
        known
            .wait_for(Option::is_some)
            .await
            .map(|known| known.clone().unwrap_or_default())
            .unwrap_or_default()
    }

    /// The identity of this node.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the envelope (the header that identifies sender and recipient) for a message from this node to `to`.
    pub fn envelope_to(&self, to: NodeId) -> Envelope {
        Envelope::between(self.identity, self.incarnation, to)
    }

    /// Reports a new `AppendEntries` stream. `responses` must have capacity for all requests in flight on the stream.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn stream_opened(
        &self,
        responses: &mpsc::Sender<PeerResult>,
        activity: Activity,
    ) -> Result<ReplyTo, ActorGone> {
        self.open(PeerStream { responses: Some(responses.downgrade()), from: None, activity }).await
    }

    /// Reports a new stream of liveness heartbeats.
    pub async fn liveness_stream_opened(
        &self,
        from: NodeId,
        activity: Activity,
    ) -> Result<ReplyTo, ActorGone> {
        self.open(PeerStream { responses: None, from: Some(from), activity }).await
    }

    async fn open(&self, stream: PeerStream) -> Result<ReplyTo, ActorGone> {
        let reply_to = self.next_reply_to();
        self.send(PeerEvent::StreamOpened { reply_to, stream }).await?;
        Ok(reply_to)
    }

    /// Reports the end of an `AppendEntries` or liveness stream. `in_order` means that it was closed gracefully.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn stream_ended(&self, reply_to: ReplyTo, in_order: bool) -> Result<(), ActorGone> {
        self.send(PeerEvent::StreamEnded { reply_to, in_order }).await
    }

    /// Passes on a peer's request from an open stream.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn append(
        &self,
        envelope: Envelope,
        reply_to: ReplyTo,
        request: PeerRequest,
    ) -> Result<(), ActorGone> {
        let kibibytes = request.size_bytes().div_ceil(KIB).clamp(1, self.max_kibibytes);
        let kibibytes = u32::try_from(kibibytes).expect("the peer queue limit in KiB should fit in a u32");
        let weight =
            Arc::clone(&self.kibibytes).acquire_many_owned(kibibytes).await.map_err(|_| ActorGone)?;
        self.send(PeerEvent::Append { envelope, reply_to, request, weight }).await
    }

    /// Passes a peer's unary call, such as a vote request, to the node and waits for the response.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn call(&self, envelope: Envelope, request: PeerRequest) -> Result<PeerResult, ActorGone> {
        let slot = Arc::clone(&self.calls).acquire_owned().await.map_err(|_| ActorGone)?;
        let (respond, response) = oneshot::channel();
        let waiting = PendingCall { respond, _slot: slot };
        let reply_to = self.next_reply_to();
        self.send(PeerEvent::Call { envelope, reply_to, request, waiting }).await?;
        response.await.map_err(|_| ActorGone)
    }

    /// Reports that an outbound connection to a peer was established. The caller must report [`Event::LinkLost`] when
    /// the connection ends.
    ///
    /// `watermark` holds the term and log entry that, according to the peer, this node has persisted. The node uses it
    /// to detect whether its disk has lost data.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn handshake(
        &self,
        from: NodeId,
        handshake_info: HandshakeInfo,
        watermark: DiskWatermark,
    ) -> Result<(), ActorGone> {
        let process = handshake_info.process();
        self.report(Event::Handshake { from, handshake_info, watermark }).await?;
        self.report(Event::Linked { to: from, process }).await
    }

    /// Passes the handshake of a connecting peer to the node. Returns the reason for refusing the peer, or else the
    /// term and log entry that the peer is known to have persisted, so that the peer can detect data loss on its disk.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn accept_handshake(
        &self,
        from: NodeId,
        handshake_info: HandshakeInfo,
        watermark: DiskWatermark,
    ) -> Result<Result<DiskWatermark, Refusal>, ActorGone> {
        let (respond, response) = oneshot::channel();
        self.send(PeerEvent::Handshake { from, handshake_info, watermark, respond }).await?;
        response.await.map_err(|_| ActorGone)
    }

    /// Checks whether `node` was removed from the cluster, and if so returns the refusal to send to it.
    ///
    /// `added_index` is the index of the configuration entry that added `node`. If it is `None`, the index that `node`
    /// sent in `handshake`, or in an earlier one, is used.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn check_removed(
        &self,
        node: NodeId,
        added_index: Option<LogIndex>,
        handshake: Option<HandshakeInfo>,
    ) -> Result<Option<Refusal>, ActorGone> {
        let (respond, response) = oneshot::channel();
        self.send(PeerEvent::Removal { node, added_index, handshake, respond }).await?;
        response.await.map_err(|_| ActorGone)
    }

    /// See [`Node::offer`].
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn offer(
        &self,
        range: RangeInclusive<LogIndex>,
    ) -> Result<(Offer, RangeInclusive<LogIndex>), ActorGone> {
        let (respond, response) = oneshot::channel();
        self.send(PeerEvent::Fetch { range, respond }).await?;
        response.await.map_err(|_| ActorGone)
    }

    /// Passes an event on to the node.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn report(&self, event: Event) -> Result<(), ActorGone> {
        self.send(PeerEvent::Event(event)).await
    }

    /// Reports a peer's message that was refused before it reached the node, so that the node counts it.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn refused(&self) -> Result<(), ActorGone> {
        self.report(Event::Refused).await
    }

    /// Reserves capacity for one message in the actor's input queue, so that it can be sent later without waiting.
    ///
    /// # Errors
    /// [`ActorGone`] if the actor has stopped.
    pub async fn reserve(&self) -> Result<ReservedSlot<'_>, ActorGone> {
        self.lane.reserve().await.map(ReservedSlot).map_err(|_| ActorGone)
    }

    fn next_reply_to(&self) -> ReplyTo {
        ReplyTo(self.streams.fetch_add(1, Ordering::Relaxed))
    }

    async fn send(&self, input: PeerEvent) -> Result<(), ActorGone> {
        self.lane.send(input).await.map_err(|_| ActorGone)
    }
}
