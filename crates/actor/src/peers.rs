//! How links and peers' streams reach the actor.
//!
//! # Invariants
//! - Messages from peers need no client permit: acknowledgements must never wait for the requests that
//!   they complete. They have their own bounds: messages, bytes of entries, and unanswered vote requests.
//! - A full lane refuses nothing: the streams that fill it wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lograft_node::limits::{KIB, MIB};
use lograft_node::{
    DiskWatermark, Envelope, Event, ForwardFailure, ForwardId, ForwardResponse, HandshakeInfo, PeerRequest,
    PeerResult, Refusal,
};
use lograft_raft::ReplyTo;
use lograft_types::{Identity, LogIndex, Member, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use super::Activity;

/// Messages from peers that may wait for the actor. A full lane holds up the streams that fill it, one by
/// one. Each link keeps two places reserved.
pub(super) const PEER_LANE: usize = 1024;

/// Bytes of entries that may wait in the lane.
const PEER_LANE_BYTES: usize = 64 * MIB;

/// Calls that may be unanswered at a time, over all peers: a response may wait for the disk.
const PEER_CALLS: usize = 64;

/// What reaches the actor from peers and links.
#[derive(Debug)]
#[expect(missing_docs, reason = "outside of this crate, only tests look at the fields")]
pub enum PeerEvent {
    /// A stream of appends or pulses was opened.
    StreamOpened { reply_to: ReplyTo, stream: PeerStream },
    /// Such a stream has ended.
    StreamEnded { reply_to: ReplyTo, in_order: bool },
    /// A request on an open stream.
    Append { envelope: Envelope, reply_to: ReplyTo, request: PeerRequest, weight: OwnedSemaphorePermit },
    /// A single call: a request for a vote, or a database file that has arrived.
    Call { envelope: Envelope, reply_to: ReplyTo, request: PeerRequest, waiting: PendingCall },
    /// A node introduces itself. Unless this node refuses it, a handshake event follows.
    Handshake {
        from: NodeId,
        handshake_info: HandshakeInfo,
        watermark: DiskWatermark,
        respond: oneshot::Sender<Result<DiskWatermark, Refusal>>,
    },
    /// Somebody whose certificate is no member's may have been one.
    Removal { node: NodeId, added_index: Option<LogIndex>, respond: oneshot::Sender<Option<Refusal>> },
    /// An event that goes to the node unchanged.
    Event(Event),
}

/// A peer's stream of appends or pulses.
#[derive(Debug)]
pub struct PeerStream {
    /// For appends: has capacity for every request that may be open. Weak: when the stream's reader is gone, the responses
    /// end too, and the peer notices.
    pub responses: Option<mpsc::WeakSender<PeerResult>>,
    /// The sending peer, once a message has named it.
    pub(super) from: Option<NodeId>,
    pub(super) activity: Activity,
}

/// Where the response to a call goes.
#[derive(Debug)]
pub struct PendingCall {
    /// Takes the response.
    pub respond: oneshot::Sender<PeerResult>,
    _slot: OwnedSemaphorePermit,
}

/// The peers that the node knows; `None` before its first turn.
pub(super) type KnownPeers = watch::Sender<Option<Arc<[Member]>>>;

/// How streams and links reach the actor. Its methods wait while the actor lags.
#[derive(Clone, Debug)]
pub struct PeerHandle {
    lane: mpsc::Sender<PeerEvent>,
    kibibytes: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    streams: Arc<AtomicU64>,
    identity: Identity,
    incarnation: u64,
    known: KnownPeers,
    /// Whether the node leads.
    leads: watch::Sender<bool>,
    has_clients: Arc<AtomicBool>,
}

/// The actor has ended and receives nothing more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is shutting down")]
pub struct ActorGone;

/// A place in the lane of a [`PeerHandle`].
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
            calls: Arc::new(Semaphore::new(PEER_CALLS)),
            streams: Arc::new(AtomicU64::new(1)),
            identity,
            incarnation,
            known: KnownPeers::new(None),
            leads: watch::Sender::default(),
            has_clients: Arc::default(),
        };
        (handle, peers)
    }

    /// Where the actor says which peers the node knows.
    pub(super) fn known(&self) -> KnownPeers {
        self.known.clone()
    }

    /// Where the actor says whether the node leads.
    pub const fn leads(&self) -> &watch::Sender<bool> {
        &self.leads
    }

    /// Where the actor says whether a request or a watch is open at this node.
    pub const fn has_clients(&self) -> &Arc<AtomicBool> {
        &self.has_clients
    }

    /// From now on, the node knows these.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_members(&self, members: Vec<Member>) {
        self.known.send_replace(Some(members.into()));
    }

    /// The other members that the node knows.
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

    /// The envelope of a message from this node.
    pub fn envelope_to(&self, to: NodeId) -> Envelope {
        Envelope::between(self.identity, self.incarnation, to)
    }

    /// Reports a new stream of appends. `responses` must have capacity for all requests that may be open on it.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn stream_opened(
        &self,
        responses: &mpsc::Sender<PeerResult>,
        activity: Activity,
    ) -> Result<ReplyTo, ActorGone> {
        self.open(PeerStream { responses: Some(responses.downgrade()), from: None, activity }).await
    }

    /// Reports a new stream of pulses.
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

    /// Reports the end of a stream of appends or pulses, in order or not.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn stream_ended(&self, reply_to: ReplyTo, in_order: bool) -> Result<(), ActorGone> {
        self.send(PeerEvent::StreamEnded { reply_to, in_order }).await
    }

    /// Passes on a peer's request from an open stream.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn append(
        &self,
        envelope: Envelope,
        reply_to: ReplyTo,
        request: PeerRequest,
    ) -> Result<(), ActorGone> {
        let kibibytes = request.size_bytes().div_ceil(KIB).clamp(1, PEER_LANE_BYTES / KIB);
        let kibibytes = u32::try_from(kibibytes).expect("the lane's bytes are few");
        let weight =
            Arc::clone(&self.kibibytes).acquire_many_owned(kibibytes).await.map_err(|_| ActorGone)?;
        self.send(PeerEvent::Append { envelope, reply_to, request, weight }).await
    }

    /// Passes on a peer's single call, such as a vote request, and waits for the response.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn call(&self, envelope: Envelope, request: PeerRequest) -> Result<PeerResult, ActorGone> {
        let slot = Arc::clone(&self.calls).acquire_owned().await.map_err(|_| ActorGone)?;
        let (respond, response) = oneshot::channel();
        let waiting = PendingCall { respond, _slot: slot };
        let reply_to = self.next_reply_to();
        self.send(PeerEvent::Call { envelope, reply_to, request, waiting }).await?;
        response.await.map_err(|_| ActorGone)
    }

    /// Passes on how a peer introduced itself to which this node has a link now, and what it has heard of this node's disk.
    /// [`Event::LinkLost`] must follow.
    ///
    /// # Errors
    /// [`ActorGone`]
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

    /// Like [`Self::handshake`], for a node that expects a response: what this node has heard of its disk, or why it is
    /// refused.
    ///
    /// # Errors
    /// [`ActorGone`]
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

    /// What a node has to hear if it was removed. `added_index`: the entry that added it; `None`: as it has said before.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn check_removed(
        &self,
        node: NodeId,
        added_index: Option<LogIndex>,
    ) -> Result<Option<Refusal>, ActorGone> {
        let (respond, response) = oneshot::channel();
        self.send(PeerEvent::Removal { node, added_index, respond }).await?;
        response.await.map_err(|_| ActorGone)
    }

    /// Passes an event on to the node.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn report(&self, event: Event) -> Result<(), ActorGone> {
        self.send(PeerEvent::Event(event)).await
    }

    /// Reports a peer's message that was refused before it reached the node, so that the node counts it.
    ///
    /// # Errors
    /// [`ActorGone`]
    pub async fn refused(&self) -> Result<(), ActorGone> {
        self.report(Event::Refused).await
    }

    /// Waits for a place in the lane, so that a report can be sent later without waiting.
    ///
    /// # Errors
    /// [`ActorGone`]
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
