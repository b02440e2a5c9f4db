//! The link to one peer: a task that connects, sends the messages in its [`Outbox`], and returns the responses.
//!
//! A link has two connections. The *data* connection carries a stream of entries and a stream of forwarded writes,
//! which can take seconds on a slow network. The *control* connection carries heartbeats, votes, read indexes and
//! renewals, which must never queue behind data. Each kind of message also has its own outbox queue, so disk reads
//! delay only entries, and a slow leader delays only forwarded requests.
//!
//! When any part of the link fails, the whole link is torn down and the Raft core is notified that messages in flight
//! are lost. Forwarded requests that were sent have an unknown outcome; unsent ones are returned to the node. The link
//! then redials all of the peer's URLs concurrently, with bounded exponential backoff for each.
//!
//! A *session* is one pair of these connections. A healthy session is replaced when the peer's URL changes and, with
//! TLS, hourly and after a certificate reload. The old session keeps serving until its replacement is connected. New
//! entries then wait until those in flight are acknowledged, because the peer would reject entries that arrive out of
//! order. Other messages do not wait: the old session's streams are closed, and their remaining responses are read in
//! the background.
//!
//! When the link is no longer needed, the actor closes the outbox, which tears the link down permanently.

mod connect;

use std::collections::BTreeSet;
use std::error::Error as _;
use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use lograft_node::{DiskWatermark, Envelope, Event, ForwardFailure, ForwardId, HandshakeInfo, Payloads};
use lograft_raft::{AppendEntries, RequestVote, Response, TimeoutNow};
use lograft_runtime::tasks::{blocking, done, spawn};
use lograft_storage::snapshot::SnapshotError;
use lograft_storage::{HostOs, LogReader, ReadError};
use lograft_telemetry::metrics::etcd::LinkMetrics;
use lograft_types::{Entry, Member, NodeId};
use prometheus::Histogram;
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status, Streaming};
use tracing::{debug, info, warn};

use super::channel::PeerChannel;
use super::dialer::{Dialer, has_expired_certificate, is_silent};
use super::handshake_info::LocalHandshakeInfo;
use super::wire;
use crate::etcd_log;
use connect::BACKOFF;
use lograft_actor::{ActorGone, Lane, OutboundMessage, Outbox, PeerHandle, ReservedSlot};
use lograft_net::wording;
use lograft_os::sync::lock;
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;

/// The timeout for draining a link's old connections when they are replaced. It applies twice: to the wait for the
/// acknowledgements of entries in flight, and then to reading the remaining responses. HTTP/2 pings detect a dead
/// connection sooner.
///
/// 1 min: at 2 Mbit/s, sending a full window of in-flight entries takes 34 s.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Capacity of the channels between the link task and its gRPC streams. Kept small, so that a backlog stays in the
/// peer's outbox, where size limits apply.
const WIRE_QUEUE: usize = 8;

/// A link to one peer.
#[derive(Clone, Debug)]
pub struct Link {
    /// The member that this link connects to.
    pub peer: Member,
    /// The peer's current URLs, starting with the configured one.
    pub urls: watch::Receiver<Vec<String>>,
    /// The actor that receives the peer's responses.
    pub actor: PeerHandle,
    /// Opens connections to the peer.
    pub dialer: Dialer,
    /// The messages to deliver.
    pub outbox: Arc<Outbox>,
    /// Reads entries that are no longer in memory.
    pub reader: LogReader<HostOs>,
    /// The information that this node advertises in handshakes.
    pub handshake_info: LocalHandshakeInfo,
    /// How long a peer may be silent before it is considered dead.
    pub silence: Duration,
    /// Heartbeat round-trip times, in seconds.
    pub(crate) round_trips: Histogram,
    pub(crate) etcd_metrics: Option<LinkMetrics>,
}

/// A link's two connections, and the peer's handshake response.
struct Session {
    url: String,
    data: RaftClient<PeerChannel>,
    control: RaftClient<PeerChannel>,
    handshake_info: HandshakeInfo,
    /// The data directory id, term and acknowledged entry that the peer has seen in this node's earlier messages. If
    /// this node's disk lacks any of them, its data directory was replaced or is a stale copy.
    watermark: DiskWatermark,
}

/// The response streams of a session.
struct Responses {
    heartbeats: Streaming<v1::AppendEntriesResponse>,
    entries: Streaming<v1::AppendEntriesResponse>,
    forwards: Streaming<v1::ForwardResponse>,
    /// `None` until the stream of [`Lane::Control`] is open.
    controls: Option<Streaming<v1::ForwardResponse>>,
}

/// Why a link broke, or a snapshot transfer failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("{}", wording::status_message(.0))]
    Status(#[from] Status),
    #[error("no connection: {}", wording::root_cause(.0))]
    Connect(#[from] tonic::transport::Error),
    #[error("the peer ended the stream")]
    Ended,
    #[error("the peer URL leads to node {node} instead: check the URLs in --initial-cluster")]
    OtherNode { node: NodeId },
    /// The peer has not responded as it should, for this reason.
    #[error("{0}")]
    Peer(String),
    #[error("cannot read the snapshot: {0}")]
    Snapshot(#[from] SnapshotError),
    #[error("the link to the peer is no longer needed")]
    Closed,
    #[error(transparent)]
    ActorGone(#[from] ActorGone),
}

impl LinkError {
    /// Whether a failed attempt to connect shows a peer that runs, and with which this node cannot work.
    ///
    /// A peer that is starting or stopping counts as absent. So does one whose own certificate has expired, because
    /// only a restart of that peer may be able to replace it, and one that has not dialed this node back yet.
    fn is_refusal(&self) -> bool {
        match self {
            Self::Connect(error) => !is_silent(error) && !has_expired_certificate(error),
            // A status with a source is local. With TLS 1.3, a refused certificate just breaks the connection.
            Self::Status(status) if status.source().is_some() => true,
            Self::Status(status) => {
                !matches!(status.code(), Code::Unavailable | Code::Unimplemented | Code::Unauthenticated)
            }
            Self::OtherNode { .. } | Self::Peer(_) => true,
            Self::Ended | Self::Snapshot(_) | Self::Closed | Self::ActorGone(_) => false,
        }
    }
}

/// The request id and send time of the latest heartbeat.
type LastHeartbeat = Mutex<(u64, Instant)>;

/// Forwarded requests that were sent and await a response.
type OpenForwards = Mutex<BTreeSet<ForwardId>>;

type AppendSender = mpsc::Sender<v1::AppendEntriesRequest>;

impl Link {
    /// Connects and sends messages until the outbox is closed, the actor stops or the task is aborted.
    pub async fn run(self) {
        // Only the first failure of an outage is logged as a warning.
        let mut has_warned = false;
        loop {
            let Err(broken) = self.connect_and_deliver(&mut has_warned).await;
            self.handshake_info.contacts.unlinked(self.peer.id);
            match &broken {
                LinkError::ActorGone(_) => return,
                LinkError::Closed => {
                    info!(peer = %self.peer.name, "closed the link to the peer: no longer needed");
                    return;
                }
                LinkError::Status(status) => learn_of_removal(&self.actor, status).await,
                LinkError::Connect(_)
                | LinkError::Ended
                | LinkError::OtherNode { .. }
                | LinkError::Peer(_)
                | LinkError::Snapshot(_) => {}
            }
            warn!(peer = %self.peer.name, %broken, "no link to the peer; retrying");
            has_warned = true;
            // This delay need not watch for the outbox being closed: the next connection attempt checks for that.
            tokio::time::sleep(BACKOFF.0).await;
        }
    }

    /// Connects to the peer and sends messages, renewing the connections when needed, until the link fails.
    async fn connect_and_deliver(&self, has_warned: &mut bool) -> Result<Never, LinkError> {
        self.actor.report(Event::Unreachable { to: self.peer.id }).await?;
        let mut session = self.unless_closed(self.find(has_warned).map(Ok)).await?;
        loop {
            info!(peer = %self.peer.name, url = session.url, "{}", etcd_log::CONNECTED);
            self.handshake_info.contacts.linked(self.peer.id);
            self.actor.handshake(self.peer.id, session.handshake_info.clone(), session.watermark).await?;
            session = self.deliver(session).await?;
        }
    }

    async fn unless_closed<T>(
        &self,
        work: impl Future<Output = Result<T, LinkError>>,
    ) -> Result<T, LinkError> {
        tokio::select! {
            biased;
            () = self.outbox.closed() => Err(LinkError::Closed),
            done = work => done,
        }
    }

    /// Sends messages over the connections of `session` until they fail or new connections are ready to replace them.
    /// Then tears the session down, and returns the new one.
    async fn deliver(&self, session: Session) -> Result<Session, LinkError> {
        let outstanding = OpenForwards::default();
        self.outbox.link_up();
        let liveness = self.send_liveness(session.url.clone());
        let tunnels = self.offer_tunnels(session.url.clone(), session.handshake_info.clone()).boxed();
        let served = async {
            tokio::select! {
                never = liveness => match never {},
                never = tunnels => match never {},
                served = self.serve(session, &outstanding) => served,
            }
        };
        let served = self.unless_closed(served).await;
        for forward in self.outbox.link_down() {
            self.actor
                .report(Event::ForwardDone { id: forward.id, result: Err(ForwardFailure::NotTaken) })
                .await?;
        }
        let next = match served {
            Ok((next, responses)) => {
                spawn(self.clone().drain(responses, outstanding));
                Ok(next)
            }
            Err(broken) => {
                self.fail_forwards(outstanding, &broken).await?;
                Err(broken)
            }
        };
        self.actor.report(Event::LinkLost { to: self.peer.id }).await?;
        next
    }

    /// Runs the streams of `session` until new connections are ready to take over. Then closes the request streams, and
    /// returns the new session and the old response streams, which remain to be read.
    async fn serve(
        &self,
        session: Session,
        outstanding: &OpenForwards,
    ) -> Result<(Session, Responses), LinkError> {
        let Session { url, mut data, mut control, .. } = session;
        let replacement = self.replacement(&url).boxed();
        let (heartbeats, heartbeat_queue) = mpsc::channel(WIRE_QUEUE);
        let (entries, entry_queue) = mpsc::channel(WIRE_QUEUE);
        let (forwards, forward_queue) = mpsc::channel(WIRE_QUEUE);
        let last_heartbeat = Mutex::new((0, Instant::now()));
        let mut forwarder = data.clone();
        let controller = control.clone();
        let (heartbeat_answers, entry_answers, forward_answers) = tokio::try_join!(
            control.append_entries(ReceiverStream::new(heartbeat_queue)),
            data.append_entries(ReceiverStream::new(entry_queue)),
            forwarder.forward(ReceiverStream::new(forward_queue)),
        )?;
        let mut responses = Responses {
            heartbeats: heartbeat_answers.into_inner(),
            entries: entry_answers.into_inner(),
            forwards: forward_answers.into_inner(),
            controls: None,
        };
        let replicate_until_replaced = async {
            let mut acknowledgements =
                pin!(self.receive_append_responses(&mut responses.entries, &last_heartbeat));
            let next = tokio::select! {
                Err(broken) = &mut acknowledgements => return Err(broken),
                Err(broken) = self.deliver_entries(entries) => return Err(broken),
                next = replacement => next,
            };
            // The request stream for entries is now closed, and the peer closes the response stream after its last
            // acknowledgement. Wait for that. Ignore a timeout or an error: the Raft core resends unacknowledged
            // entries.
            let _ = timeout(DRAIN_TIMEOUT, acknowledgements).await;
            Ok(next)
        };
        // Heartbeats, votes and forwarded requests continue while the entries in flight are drained. In particular, the
        // keepalives on the stream of forwarded requests must still be read. Otherwise the connection looks idle and an
        // HTTP/2 ping is sent, which can time out while it is queued behind the entries.
        let others = async {
            tokio::try_join!(
                self.deliver_urgent(control, &url, &heartbeats, &last_heartbeat),
                self.deliver_forwards(Lane::Data, forwards, outstanding),
                self.receive_append_responses(&mut responses.heartbeats, &last_heartbeat),
                self.receive_forward_responses(&mut responses.forwards, outstanding),
                self.serve_controls(controller, &mut responses.controls, outstanding),
            )
        };
        let next = tokio::select! {
            next = replicate_until_replaced => next?,
            Err(broken) = others => return Err(broken),
        };
        Ok((next, responses))
    }

    /// Reads the response streams of replaced connections to their end, and reports the outcome of the forwarded
    /// requests that were sent on them.
    ///
    /// Resetting these streams after a timeout is safe. A follower suspects a leader failure only if the leader's
    /// newest stream is reset, and the newest streams are on the new connections.
    async fn drain(self, responses: Responses, outstanding: OpenForwards) {
        let Responses { heartbeats, entries, mut forwards, controls } = responses;
        let forwards = async {
            let both = async {
                let data = self.receive_forward_responses(&mut forwards, &outstanding);
                let Some(mut controls) = controls else { return data.await };
                tokio::join!(data, self.receive_forward_responses(&mut controls, &outstanding)).0
            };
            let answered = timeout(DRAIN_TIMEOUT, both);
            let why = "timed out waiting for responses on the old connection after reconnecting to the peer";
            let Err(broken) = answered.await.unwrap_or_else(|_| Err(LinkError::Peer(why.to_owned())));
            // Ignore the error: the actor has already stopped.
            let _ = self.fail_forwards(outstanding, &broken).await;
        };
        // Discard `AppendEntries` responses: the Raft core already treats their requests as lost.
        let discard = |appends: Streaming<_>| timeout(DRAIN_TIMEOUT, appends.count());
        let _ = tokio::join!(forwards, discard(heartbeats), discard(entries));
    }

    async fn deliver_urgent(
        &self,
        client: RaftClient<PeerChannel>,
        url: &str,
        appends: &AppendSender,
        last_heartbeat: &LastHeartbeat,
    ) -> Result<Never, LinkError> {
        loop {
            match self.outbox.next_urgent().await {
                OutboundMessage::Vote(vote) => self.ask_for_vote(client.clone(), url.to_owned(), vote),
                OutboundMessage::TimeoutNow(request) => self.hand_over(client.clone(), request),
                OutboundMessage::Hashes(hashes, capacity_bytes) => {
                    let unproven = self.handshake_info.contacts.unproven();
                    let report =
                        wire::repair::hashes_to_wire(self.envelope(), &hashes, capacity_bytes, &unproven);
                    let mut request = Request::new(report);
                    request.set_timeout(self.silence);
                    let mut client = client.clone();
                    let metrics = self.etcd_metrics.clone();
                    let sent_at = Instant::now();
                    // Ignore a failure: newer hashes follow within a second.
                    spawn(async move {
                        drop(client.compare_hashes(request).await);
                        metrics
                            .inspect(|metrics| metrics.round_trips.observe(sent_at.elapsed().as_secs_f64()));
                    });
                }
                OutboundMessage::Heartbeat(heartbeat) => {
                    if !heartbeat.is_notice {
                        *lock(last_heartbeat) = (heartbeat.request_id, Instant::now());
                    }
                    let message = wire::append_to_wire(self.envelope(), &heartbeat, Vec::new());
                    self.send_append(appends, message).await?;
                }
            }
        }
    }

    async fn deliver_forwards(
        &self,
        lane: Lane,
        forwards: mpsc::Sender<v1::ForwardRequest>,
        outstanding: &OpenForwards,
    ) -> Result<Never, LinkError> {
        // This loop can be cancelled at any await, so reserve capacity in the actor's queue and in the stream before
        // taking a request from the outbox. The request is then sent, or reported as failed, without another await, so
        // cancellation cannot lose it.
        let mut report = self.actor.reserve().await?;
        loop {
            let permit = forwards.reserve().await.map_err(|_| LinkError::Ended)?;
            match self.outbox.next_forward(lane).await {
                Ok(forward) => {
                    lock(outstanding).insert(forward.id);
                    permit.send(wire::forward_to_wire(self.envelope(), forward));
                }
                Err(id) => {
                    report.forward_done(id, Err(ForwardFailure::NotTaken));
                    report = self.actor.reserve().await?;
                }
            }
        }
    }

    /// Sends a vote request in a background task, with a timeout. The election backoff bounds how many are in flight.
    fn ask_for_vote(&self, mut client: RaftClient<PeerChannel>, url: String, vote: RequestVote) {
        let port = self.actor.clone();
        let peer = self.peer.id;
        let mut request = Request::new(wire::vote_to_wire(self.envelope(), &vote));
        request.set_timeout(self.silence);
        spawn(async move {
            match client.request_vote(request).await {
                Ok(answer) => {
                    let (envelope, response) = wire::vote_response_from_wire(answer.get_ref());
                    // Ignore the error: a stopped actor counts no votes.
                    let _ = respond(&port, peer, envelope, response).await;
                }
                Err(status) => {
                    learn_of_removal(&port, &status).await;
                    learn_of_dismissal(&port, peer, &url, &status).await;
                    debug!(status = wording::status_message(&status), "a vote request got no response");
                }
            }
        });
    }

    /// Sends `TimeoutNow` in a background task, without retries. The leader repeats the request at each heartbeat until
    /// leadership is transferred.
    fn hand_over(&self, mut client: RaftClient<PeerChannel>, request: TimeoutNow) {
        let port = self.actor.clone();
        let peer = self.peer.id;
        let mut request = Request::new(wire::timeout_now_to_wire(self.envelope(), &request));
        request.set_timeout(self.silence);
        spawn(async move {
            match client.timeout_now(request).await {
                Ok(answer) => {
                    let (envelope, response) = wire::timeout_now_response_from_wire(answer.get_ref());
                    // Ignore the error: a stopped actor has no handover in progress.
                    let _ = respond(&port, peer, envelope, response).await;
                }
                Err(status) => {
                    debug!(status = wording::status_message(&status), "a TimeoutNow request got no response")
                }
            }
        });
    }

    async fn deliver_entries(&self, appends: AppendSender) -> Result<Never, LinkError> {
        loop {
            let (request, payloads) = self.outbox.next_append().await;
            let entries = match payloads {
                Payloads::Cached(entries) => Some(entries),
                Payloads::InLog => self.read(&request).await?,
            };
            if let Some(entries) = entries {
                let message = wire::append_to_wire(self.envelope(), &request, entries);
                self.send_append(&appends, message).await?;
            }
        }
    }

    async fn send_append(
        &self,
        appends: &AppendSender,
        message: v1::AppendEntriesRequest,
    ) -> Result<(), LinkError> {
        self.etcd_metrics.iter().for_each(|metrics| metrics.sent_bytes.inc_by(message.encoded_len() as u64));
        appends.send(message).await.map_err(|_| LinkError::Ended)
    }

    /// Reads the entries of `request` from the log. Returns `None` if any of them was compacted, was overwritten or is
    /// unreadable. Overwritten entries mean that this node is no longer the leader. Unreadable entries are reported to
    /// the node, which must then catch the peer up without them.
    async fn read(&self, request: &AppendEntries) -> Result<Option<Vec<Entry>>, ActorGone> {
        let (Some(first), Some(last)) = (request.entries.first(), request.entries.last()) else {
            return Ok(None);
        };
        let first = first.id.index;
        let last = last.id.index;
        let reader = self.reader.clone();
        let entries = match blocking(move || reader.read(first, last, usize::MAX)).await {
            Ok(entries) => entries,
            Err(error) => {
                let corrupt = |index| Event::EntryCorrupt { index, reason: error.to_string() };
                match &error {
                    ReadError::Corrupt { index, .. } => self.actor.report(corrupt(*index)).await?,
                    // An I/O error does not identify the unreadable entry, so report the first entry of the range. The
                    // node then compacts the log past that entry. If a later entry is the unreadable one, a later read
                    // reports it.
                    ReadError::Io { .. } => self.actor.report(corrupt(first)).await?,
                    ReadError::Gone { .. } | ReadError::PastEnd { .. } | ReadError::Replaced { .. } => {
                        debug!(peer = %self.peer.name, %error, "entries to replicate were compacted or overwritten");
                    }
                }
                return Ok(None);
            }
        };
        let as_named = entries.iter().map(|entry| entry.id).eq(request.entries.iter().map(|meta| meta.id));
        Ok(as_named.then_some(entries))
    }

    async fn receive_append_responses(
        &self,
        answers: &mut Streaming<v1::AppendEntriesResponse>,
        last_heartbeat: &LastHeartbeat,
    ) -> Result<Never, LinkError> {
        while let Some(answer) = answers.message().await? {
            let (id, left_at) = *lock(last_heartbeat);
            if id == answer.request_id {
                self.round_trips.observe(left_at.elapsed().as_secs_f64());
            }
            self.outbox.peer_has_clients(!answer.has_no_clients);
            let (envelope, response) = wire::append_response_from_wire(&answer);
            respond(&self.actor, self.peer.id, envelope, response).await?;
        }
        Err(LinkError::Ended)
    }

    async fn receive_forward_responses(
        &self,
        answers: &mut Streaming<v1::ForwardResponse>,
        outstanding: &OpenForwards,
    ) -> Result<Never, LinkError> {
        // Reserve capacity in the actor's queue first, so that a response that was read cannot be lost if the link
        // fails.
        let mut report = self.actor.reserve().await?;
        while let Some(answer) = answers.message().await? {
            let id = ForwardId(answer.id);
            // Ignore keepalives, duplicate responses, and responses to requests that were never sent.
            if lock(outstanding).remove(&id) {
                report_forward_response(&self.actor, report, answer, &self.peer.name).await;
                report = self.actor.reserve().await?;
            }
        }
        Err(LinkError::Ended)
    }

    /// Forwards the requests of [`Lane::Control`], and receives their responses.
    ///
    /// A leader that shuts down may end this stream while responses to writes are still on their way. Only the end of
    /// their own stream may then end the link.
    async fn serve_controls(
        &self,
        mut client: RaftClient<PeerChannel>,
        answers: &mut Option<Streaming<v1::ForwardResponse>>,
        outstanding: &OpenForwards,
    ) -> Result<Never, LinkError> {
        let (requests, queue) = mpsc::channel(WIRE_QUEUE);
        let answers = answers.insert(client.forward(ReceiverStream::new(queue)).await?.into_inner());
        let delivery = self.deliver_forwards(Lane::Control, requests, outstanding);
        let Err(broken) = tokio::select! {
            broken = delivery.then(|_| pending()) => broken,
            broken = self.receive_forward_responses(answers, outstanding) => broken,
        };
        match broken {
            LinkError::Status(status) if wire::is_shutdown_status(&status) => pending().await,
            broken => Err(broken),
        }
    }

    /// Reports each outstanding forwarded request to the actor as failed, because its stream has ended.
    async fn fail_forwards(&self, outstanding: OpenForwards, broken: &LinkError) -> Result<(), ActorGone> {
        for id in outstanding.into_inner().unwrap_or_else(PoisonError::into_inner) {
            let failure = match broken {
                LinkError::Status(status) if wire::is_shutdown_status(status) => ForwardFailure::NotTaken,
                broken => {
                    let reason = format!("the link to the leader {} broke: {broken}", self.peer.name);
                    ForwardFailure::Lost { reason }
                }
            };
            self.actor.report(Event::ForwardDone { id, result: Err(failure) }).await?;
        }
        Ok(())
    }

    pub(super) fn envelope(&self) -> Envelope {
        self.actor.envelope_to(self.peer.id)
    }
}

/// Enables HTTP/2 keepalive: a connection is pinged after `silence` without incoming data, and closed if the ping is
/// not acknowledged within another `silence`.
pub(super) fn keep_alive(silence: Duration) -> impl FnOnce(Endpoint) -> Endpoint {
    move |endpoint| {
        endpoint.http2_keep_alive_interval(silence).keep_alive_timeout(silence).keep_alive_while_idle(true)
    }
}

/// Returns the peer URL for a connection attempt, in round-robin order. Returns an empty string if there is none.
pub(super) fn url(urls: &[String], attempt: usize) -> String {
    urls.get(attempt % urls.len().max(1)).cloned().unwrap_or_default()
}

/// Decodes the response to a forwarded request, on another thread if it is large, and passes it to the actor.
///
/// Once this future was polled, the actor receives the response even if the future is dropped.
async fn report_forward_response(
    actor: &PeerHandle,
    slot: ReservedSlot<'_>,
    response: v1::ForwardResponse,
    leader: &str,
) {
    let id = ForwardId(response.id);
    if response.encoded_len() <= wire::MAX_INLINE_RESULT_BYTES {
        slot.forward_done(id, wire::forward_response_from_wire(response, leader));
        return;
    }

    // The task needs a slot that it owns.
    drop(slot);
    let actor = actor.clone();
    let leader = leader.to_owned();
    let task = spawn(async move {
        let result = blocking(move || wire::forward_response_from_wire(response, &leader)).await;
        // Ignore the error: the actor has already stopped.
        let _ = actor.report(Event::ForwardDone { id, result }).await;
    });
    done(task).await;
}

/// Notifies the actor if a peer's error status reports that this node was removed from the cluster.
async fn learn_of_removal(actor: &PeerHandle, status: &Status) {
    if let Some(index) = wire::removed_at(status) {
        // Ignore the error: the actor has already stopped.
        let _ = actor.report(Event::Removed { index, is_replaced: wire::is_replaced(status) }).await;
    }
}

/// Notifies the actor if the error status from `url` asks this node to stop.
async fn learn_of_dismissal(actor: &PeerHandle, from: NodeId, url: &str, status: &Status) {
    if let Some(dismissal) = wire::identity::dismissal_in(status) {
        let event = Event::Dismissed { from, url: url.to_owned(), dismissal: Box::new(dismissal) };
        // Ignore the error: the actor has already stopped.
        let _ = actor.report(event).await;
    }
}

/// Passes a response from `peer` to the actor. A response that names any other sender is dropped and counted as a
/// refused message: one member must not be able to vote or acknowledge for another.
async fn respond(
    actor: &PeerHandle,
    peer: NodeId,
    envelope: Envelope,
    response: Response,
) -> Result<(), ActorGone> {
    if envelope.from == peer {
        return actor.report(Event::PeerResponse { envelope, response }).await;
    }
    warn!(%peer, from = %envelope.from, "refused a response whose sender id does not match the connected peer");
    actor.refused().await
}

/// The result of a loop that ends only with an error.
type Never = std::convert::Infallible;

#[cfg(test)]
mod tests;
