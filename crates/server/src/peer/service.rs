//! The peer service: requests from other nodes to this one.

mod appends;
pub(super) mod forwards;
mod join;
mod liveness;
mod removal;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use lograft_node::{
    ClientRequest, Dismissal, Envelope, Event, HandshakeInfo, Proofs, Refusal, check_cluster,
};
use lograft_raft as raft;
use lograft_runtime::rate_limited_log::RecentLines;
use lograft_runtime::sanitize::sanitize;
use lograft_runtime::tasks::{done, spawn};
use lograft_types::{ClusterId, ClusterIdentity, MAX_MEMBERS, MAX_URL_BYTES, NodeId};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Extensions, Request, Response, Status, Streaming};
use tracing::{debug, warn};

use super::auth::{Listed, PeerAuth, Registry, UNNAMED};
use super::dialback::Dialback;
use super::dialer::Dialer;
use super::handshake_info::LocalHandshakeInfo;
use super::receiver::Receiver;
use super::tunnel::Tunneled;
use super::wire;
use super::wire::identity::with_dismissal;
use crate::peer::join::{Caller, Conclusion, JoiningNode};
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::{ActorGone, ForwardResult, NodeHandle, PeerHandle, RequestOptions};
use lograft_proto::v1;
use lograft_proto::v1::raft_server::Raft;

/// The most unanswered requests on one stream of appends. Further requests stay unread in the connection.
///
/// 1024: far more than a leader keeps in flight.
const MAX_STREAM_REQUESTS: usize = 1024;

/// The most unanswered requests on one stream of forwarded requests.
///
/// 8192: more than a node has pending by default. Otherwise one tenant's writes, which wait for their turn on the
/// leader, would keep those of others unread.
const MAX_FORWARDED_REQUESTS: usize = 8192;

/// Implements the `lograft.v1.Raft` gRPC service on the peer port.
#[derive(Clone, Debug)]
pub struct RaftService {
    pub(super) actor: PeerHandle,
    handle: NodeHandle,
    handshake_info: LocalHandshakeInfo,
    pub(super) dialback: Dialback,
    /// Looks up peers that are not yet in this node's configuration; `None` disables the lookup.
    registry: Option<Arc<Registry>>,
    /// Provides this node's status to other members.
    status_source: Option<Arc<dyn StatusSource>>,
    /// The dialer for checking whether this node has taken the address of another cluster's member. The check is a join
    /// request to the node of that cluster that dialed this address. `None` if the check is disabled or is already
    /// running, so that only one runs at a time.
    dialer: Arc<Mutex<Option<Dialer>>>,
    /// The end of the period in which this node checks whether it has taken the address of another cluster's member.
    probation_ends: Instant,
    /// The tokens that may denote this cluster; empty if this node has joined without one.
    cluster_tokens: Arc<[String]>,
    election_timeout: Duration,
    max_stream_requests: usize,
    receiver: Receiver,
    /// Rate-limits log messages about peers.
    recent_logs: Arc<RecentLines>,
    /// Becomes true during shutdown, once the node has answered every request and accepts no more.
    stopping: watch::Receiver<bool>,
}

/// The metadata with which a node answers a probe of its own member: `this` process has sent it, or it is a `copy`.
pub(crate) const OCCUPANT: &str = "lograft-occupant";

/// What a node reports about itself to other members, in the messages of the client API.
pub(crate) trait StatusSource: std::fmt::Debug + Send + Sync {
    /// Encodes the samples since a time, or else the traffic, or else the status.
    fn encoded(&self, wanted: v1::MemberStatusRequest) -> BoxFuture<'_, Result<Vec<u8>, String>>;
}

type BoxStream<T> = std::pin::Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;

impl RaftService {
    /// Creates a node's peer service.
    ///
    /// The service sends `handshake_info` in handshakes, and stores received snapshots in `files`.
    ///
    /// When `stopping` becomes true, each stream of forwarded requests delivers its remaining responses and ends. The
    /// peer then closes the link. The `AppendEntries` streams stay open until the peer closes the link, because a peer
    /// tears down the whole
    /// link when any stream ends, and would lose those responses.
    pub fn new(
        actor: PeerHandle,
        handle: NodeHandle,
        handshake_info: LocalHandshakeInfo,
        files: SnapshotFiles,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let receiver = Receiver::new(actor.clone(), files, stopping.clone());
        Self {
            dialback: Dialback::new(actor.identity().cluster, None, actor.auth_required_at.clone()),
            actor,
            handle,
            handshake_info,
            registry: None,
            status_source: None,
            dialer: Arc::default(),
            probation_ends: Instant::now(),
            cluster_tokens: Arc::default(),
            election_timeout: Duration::from_secs(1),
            max_stream_requests: MAX_STREAM_REQUESTS,
            receiver,
            recent_logs: Arc::default(),
            stopping,
        }
    }

    /// Waits until no incoming snapshot changes the data directory any more. The node must be stopping.
    pub(crate) async fn finish_snapshot(&self) {
        self.receiver.finish().await;
    }

    /// Authenticates callers without a certificate by the `dialback` that this node's dialer has.
    pub(crate) fn with_dialback(self, dialback: Dialback) -> Self {
        Self { dialback, ..self }
    }

    /// Enables looking up unknown peers in the other members' configurations. `listed` holds the members that the
    /// operator configured.
    pub(crate) fn with_registry(self, dialer: Dialer, listed: Vec<Listed>) -> Self {
        let HandshakeInfo { name, incarnation, .. } = self.handshake_info.fixed();
        let registry =
            Registry::new(dialer, name.clone(), *incarnation, listed).with_node(self.handle.clone());
        Self { registry: Some(Arc::new(registry)), ..self }
    }

    /// Sets the election timeout, which determines the keepalive interval of forward streams.
    pub(crate) fn with_election_timeout(self, election_timeout: Duration) -> Self {
        Self { election_timeout, ..self }
    }

    /// Enables the `Status` RPC, served from `source`.
    pub(crate) fn with_status_source(self, source: Arc<dyn StatusSource>) -> Self {
        Self { status_source: Some(source), ..self }
    }

    /// Enables address conflict detection for the duration `lasts`, on a node that bootstrapped its own cluster. If a
    /// member of another cluster sends a handshake in that time, this node asks whether that cluster expects one of its
    /// members at this address. If so, this node stops.
    pub(crate) fn on_probation(self, dialer: Dialer, lasts: Duration) -> Self {
        Self { dialer: Arc::new(Mutex::new(Some(dialer))), probation_ends: Instant::now() + lasts, ..self }
    }

    pub(super) fn cluster(&self) -> ClusterIdentity {
        self.handshake_info.cluster(&self.actor)
    }

    /// Returns the authenticator for a call with these extensions.
    pub(super) fn auth(&self, call: &Extensions) -> PeerAuth {
        PeerAuth::new(call, &self.dialback, &self.actor, self.registry.clone())
    }

    /// Checks that the caller is a member, and counts a refused message if not. With
    /// `must_be_known`, the member must already be in this node's configuration.
    pub(super) async fn authenticate(&self, auth: &mut PeerAuth, must_be_known: bool) -> Result<(), Status> {
        let checked = if must_be_known { auth.check_known().await } else { auth.check(UNNAMED).await };
        self.require(UNNAMED, checked).await
    }

    /// Checks that a message is addressed to this cluster and node, and counts a refused message if not.
    async fn admit(&self, envelope: Envelope) -> Result<(), Status> {
        self.require(envelope.from, envelope.check(self.actor.identity())).await
    }

    /// Checks that the caller's certificate matches the claimed sender, and counts a refused message if not.
    async fn authenticate_sender(&self, mut auth: PeerAuth, from: NodeId) -> Result<(), Status> {
        match auth.check(from).await {
            Ok(()) => Ok(()),
            Err(refusal) => Err(self.refuse_unauthenticated(from, None, None, refusal).await),
        }
    }

    /// Refuses the message of `peer` unless the check has passed.
    async fn require<T>(&self, peer: NodeId, checked: Result<T, Refusal>) -> Result<T, Status> {
        match checked {
            Ok(value) => Ok(value),
            Err(refusal) => Err(self.refuse(peer, &refusal).await),
        }
    }

    pub(super) async fn refuse(&self, peer: NodeId, refusal: &Refusal) -> Status {
        if self.recent_logs.should_log(format!("{peer} {refusal}")) {
            warn!(%peer, %refusal, "refused a peer message");
        }
        // Count the refusal. Ignore the error: the actor may have stopped.
        let _ = self.actor.refused().await;
        self.status_for(refusal).await
    }

    /// Refuses a caller of another cluster, which has dialed `url`.
    ///
    /// A predecessor is asked to stop only if that URL is this member's own. A rehearsal can get a member's former
    /// address, to which a stale DNS record or a cached lookup still leads. A node on probation stops no other.
    pub(super) async fn refuse_cluster(&self, peer: NodeId, refusal: &Refusal, url: &str) -> Status {
        let status = self.refuse(peer, refusal).await;
        if let Refusal::Predecessor { ours, branch, .. } = *refusal
            && self.handshake_info.is_own_url(&self.actor, url)
            && Instant::now() >= self.probation_ends
        {
            let name = self.handshake_info.fixed().name.clone();
            return with_dismissal(status, &Dismissal::Superseded { name, successor: ours, branch });
        }
        status
    }

    /// Converts a refusal, and adds the request to stop if a conflicting history justifies one.
    async fn status_for(&self, refusal: &Refusal) -> Status {
        let status = refused(refusal);
        if matches!(refusal, Refusal::OtherHistory { .. }) && self.leads_a_quorum().await {
            with_dismissal(status, &Dismissal::Outvoted)
        } else {
            status
        }
    }

    /// Confirms with a read barrier that this node leads. One that was paused may only believe so.
    ///
    /// A sole voter has no witness: its own disk may be from before the other members were added.
    async fn leads_a_quorum(&self) -> bool {
        let leads = || *self.actor.leads.borrow() && self.actor.committed_members.borrow().voters.len() > 1;
        let options = RequestOptions::with_timeout(self.election_timeout / 2);
        leads() && self.handle.request(ClientRequest::Barrier, options).await.is_ok() && leads()
    }

    /// Checks for an address conflict after a handshake from another cluster. If that cluster expects a member at this
    /// node's address, but with a different data directory, this node must stop serving.
    fn check_displacement(&self, hello: &v1::HandshakeRequest, auth: &PeerAuth) {
        let Some(caller) = Caller::from_handshake(hello)
            .filter(|caller| auth.may_be(&caller.name, &caller.peer_urls, caller.cluster))
        else {
            return;
        };
        // Skip the check once the period for detecting address conflicts is over. Also skip it if the peer dialed a
        // fallback URL, which is no evidence that this address belongs to a member of the peer's cluster.
        if Instant::now() >= self.probation_ends || hello.is_search {
            return;
        }
        let Some(dialer) = self.dialer.lock().unwrap_or_else(PoisonError::into_inner).take() else { return };
        let service = self.clone();
        spawn(async move {
            let joining_node = JoiningNode {
                name: service.handshake_info.fixed().name.clone(),
                url: service.handshake_info.fixed().peer_urls.first().cloned().unwrap_or_default(),
                incarnation: service.handshake_info.fixed().incarnation,
                feature_level: 0,
                dialer: dialer.clone(),
                ..JoiningNode::default()
            };
            if let Some(Conclusion::Refused(why)) = joining_node.ask_caller(&caller).await {
                // Ignore the error: the actor has already stopped serving.
                let _ = service.actor.report(Event::Displaced { why: why.to_string() }).await;
            }
            *service.dialer.lock().unwrap_or_else(PoisonError::into_inner) = Some(dialer);
        });
    }
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn handshake(
        &self,
        request: Request<v1::HandshakeRequest>,
    ) -> Result<Response<v1::HandshakeResponse>, Status> {
        let mut auth = self.auth(request.extensions());
        let is_tunneled = request.extensions().get::<Tunneled>().is_some();
        let hello = request.into_inner();
        let peer = NodeId::new(hello.from);
        let same_cluster = check_cluster(&self.cluster(), &wire::identity::from_handshake(&hello));
        // A rehearsal on a copy of this node lists this address too, so a successor cannot claim it.
        if matches!(same_cluster, Err(Refusal::OtherCluster { .. } | Refusal::Predecessor { .. })) {
            self.check_displacement(&hello, &auth);
        }
        if let Err(refusal) = wire::check_protocol(hello.protocol).and(same_cluster) {
            return Err(self.refuse_cluster(peer, &refusal, &hello.url).await);
        }
        self.admit_handshake(&hello).await?;
        let watermark = wire::watermark_from_wire(hello.watermark);
        let expects_other = ![0, self.handshake_info.fixed().incarnation].contains(&watermark.incarnation);
        if let Err(refusal) = auth.check(peer).await {
            if expects_other {
                // The peer expects this node to have a different data directory, so the list of removed members in this
                // directory may not apply to the peer. Refuse the peer without reporting that it was removed.
                return Err(self.refuse(peer, &refusal).await);
            }
            return Err(self
                .refuse_unauthenticated(peer, None, Some(wire::handshake_info!(hello)), refusal)
                .await);
        }
        let version = hello.version;
        let url = hello.url;
        let handshake_info = wire::handshake_info!(hello);
        debug!(%peer, version, handshake_info.name, handshake_info.feature_level, "handshake");
        let accepted = self.actor.accept_handshake(peer, handshake_info, watermark).await.map_err(gone)?;
        let watermark = self.require(peer, accepted).await?;
        if is_tunneled {
            self.handshake_info.contacts.called(peer, None);
        } else {
            self.handshake_info.contacts.called(peer, Some(sanitize(&url, MAX_URL_BYTES)));
            self.handshake_info.reached(url);
        }
        let envelope = self.actor.envelope_to(peer);
        let handshake_info = self.handshake_info.with_log(&self.actor);
        Ok(Response::new(wire::handshake_response_to_wire(envelope, handshake_info, watermark)))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        self.answer_join(request).await?.encode().map(Response::new)
    }

    async fn status(
        &self,
        request: Request<v1::MemberStatusRequest>,
    ) -> Result<Response<v1::MemberStatusResponse>, Status> {
        let v1::MemberStatusRequest { cluster_id, from, to, run_id, .. } = *request.get_ref();
        let cluster = ClusterId::new(cluster_id);
        let from = NodeId::new(from);
        let to = NodeId::new(to);
        if from == self.actor.identity().node {
            // A request with this node's own id as the sender is a probe: the member is testing whether a URL leads
            // back to itself. The metadata of the error shows whether the probe reached the process that sent it, or a
            // second process that runs as the same member.
            let HandshakeInfo { name, run_id: own, .. } = self.handshake_info.fixed();
            let (refusal, occupant) = match run_id {
                other if other != 0 && other != *own => {
                    (Refusal::DuplicateProcess { name: name.clone() }, "copy")
                }
                _ => (Refusal::ImpossibleSender(from), "this"),
            };
            let mut status = refused(&refusal);
            status.metadata_mut().insert(OCCUPANT, MetadataValue::from_static(occupant));
            return Err(status);
        }
        self.admit(Envelope { cluster, from, to, incarnation: 0 }).await?;
        self.require(from, self.auth(request.extensions()).check_member(from).await).await?;
        let Some(source) = &self.status_source else {
            return Err(Status::unimplemented("this node does not serve status requests"));
        };
        let status = source.encoded(*request.get_ref()).await.map_err(Status::unavailable)?;
        Ok(Response::new(v1::MemberStatusResponse { status: status.into() }))
    }

    type AppendEntriesStream = BoxStream<v1::AppendEntriesResponse>;

    async fn append_entries(
        &self,
        request: Request<Streaming<v1::AppendEntriesRequest>>,
    ) -> Result<Response<Self::AppendEntriesStream>, Status> {
        appends::open(self, request).await.map(Response::new)
    }

    async fn liveness(
        &self,
        request: Request<Streaming<v1::LivenessRequest>>,
    ) -> Result<Response<v1::LivenessResponse>, Status> {
        // Spawn a task: this future is dropped when the connection breaks, and the actor must still be notified.
        done(tokio::spawn(liveness::receive(self.clone(), request))).await?;
        Ok(Response::new(v1::LivenessResponse {}))
    }

    async fn request_vote(
        &self,
        request: Request<v1::RequestVoteRequest>,
    ) -> Result<Response<v1::RequestVoteResponse>, Status> {
        let auth = self.auth(request.extensions());
        let (envelope, request) = wire::vote_from_wire(request.get_ref());
        self.authenticate_sender(auth, envelope.from).await?;
        match self.actor.call(envelope, request).await.map_err(gone)? {
            Ok((to, raft::Response::RequestVote(response))) => {
                let envelope = self.actor.envelope_to(to);
                Ok(Response::new(wire::vote_response_to_wire(envelope, &response)))
            }
            Ok(_) => Err(Status::internal("unexpected response type for RequestVote")),
            Err(refusal) => Err(self.status_for(&refusal).await),
        }
    }

    async fn compare_hashes(
        &self,
        request: Request<v1::CompareHashesRequest>,
    ) -> Result<Response<v1::CompareHashesResponse>, Status> {
        let auth = self.auth(request.extensions());
        let message = request.get_ref();
        let envelope = wire::envelope!(message);
        let hashes = wire::repair::hashes_from_wire(&message.hashes);
        self.admit(envelope).await?;
        self.authenticate_sender(auth, envelope.from).await?;
        self.actor.report(Event::Hashes { envelope, hashes }).await.map_err(gone)?;
        let capacity_bytes = message.nominal_capacity_bytes;
        self.actor.report(Event::PeerMemory { envelope, capacity_bytes }).await.map_err(gone)?;

        let contacts = &self.handshake_info.contacts;
        let is_proven = self.dialback.caller(request.extensions()).is_proven();
        contacts.record_proof(envelope.from, is_proven);
        let proofs = Proofs {
            is_unproven: contacts.unproven().contains(&envelope.from),
            unproven: message.unproven_members.iter().take(MAX_MEMBERS).copied().map(NodeId::new).collect(),
        };
        // Before this node has dialed the sender, a missing proof means nothing.
        if is_proven || proofs.is_unproven {
            self.actor.report(Event::PeerProofs { envelope, proofs }).await.map_err(gone)?;
        }
        Ok(Response::new(v1::CompareHashesResponse {}))
    }

    async fn timeout_now(
        &self,
        request: Request<v1::TimeoutNowRequest>,
    ) -> Result<Response<v1::TimeoutNowResponse>, Status> {
        let auth = self.auth(request.extensions());
        let (envelope, request) = wire::timeout_now_from_wire(request.get_ref());
        self.authenticate_sender(auth, envelope.from).await?;
        match self.actor.call(envelope, request).await.map_err(gone)? {
            Ok((to, raft::Response::TimeoutNow(response))) => {
                let envelope = self.actor.envelope_to(to);
                Ok(Response::new(wire::timeout_now_response_to_wire(envelope, response)))
            }
            Ok(_) => Err(Status::internal("unexpected response type for TimeoutNow")),
            Err(refusal) => Err(refused(&refusal)),
        }
    }

    type ForwardStream = BoxStream<v1::ForwardResponse>;

    async fn forward(
        &self,
        request: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let (answers, answered) = mpsc::channel::<ForwardResult>(MAX_FORWARDED_REQUESTS);
        let slots = Arc::new(Semaphore::new(MAX_FORWARDED_REQUESTS));
        let auth = self.auth(request.extensions());
        spawn(forwards::receive(self.clone(), auth, request.into_inner(), answers, Arc::clone(&slots)));
        let responses = ReceiverStream::new(answered).then(move |reply| {
            slots.add_permits(1);
            async { Ok(forwards::encode_response(reply).await) }
        });
        // Send keepalives, so that the follower never needs an HTTP/2 ping on this connection. On a slow network, a
        // ping can time out queued behind other data.
        let mut keepalives =
            interval_at(Instant::now() + self.election_timeout / 4, self.election_timeout / 4);
        keepalives.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let responses = responses
            .timeout_repeating(keepalives)
            .map(|response| response.unwrap_or_else(|_| Ok(v1::ForwardResponse::default())));
        let stopping = self.stopping.clone();
        // If the node is shutting down, end the stream with the shutdown status. The check is lazy, so it runs only
        // after all responses have been delivered.
        let end = std::iter::once_with(move || stopping.borrow().then(|| Err(wire::shutdown_status())));
        Ok(Response::new(Box::pin(responses.chain(tokio_stream::iter(end.flatten())))))
    }

    type InstallSnapshotStream = ReceiverStream<Result<v1::InstallSnapshotResponse, Status>>;

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let auth = self.auth(request.extensions());
        Ok(Response::new(ReceiverStream::new(self.receiver.open(auth, request.into_inner()))))
    }
}

/// Takes one permit from `slots`, which limits the requests in flight on a stream. The permit is not released
/// automatically: it must be added back when the response is sent. Cancel safe.
async fn use_slot(slots: &Semaphore) {
    slots.acquire().await.expect("the semaphore should never be closed").forget();
}

pub(super) fn refused(refusal: &Refusal) -> Status {
    let status = match refusal {
        Refusal::OtherCluster { .. }
        | Refusal::Predecessor { .. }
        | Refusal::Successor { .. }
        | Refusal::OtherRecipient { .. }
        | Refusal::Removed { .. }
        | Refusal::OtherDirectory { .. }
        | Refusal::OtherIncarnation { .. }
        | Refusal::StaleIncarnation { .. }
        | Refusal::OtherBootstrap
        | Refusal::OtherHistory { .. }
        | Refusal::DuplicateProcess { .. }
        | Refusal::TooOld { .. }
        | Refusal::OtherProtocol { .. }
        | Refusal::SecondLeader { .. }
        | Refusal::ImpossibleSender(_) => Status::failed_precondition(refusal.to_string()),
        Refusal::OtherCertificate { .. } => Status::permission_denied(refusal.to_string()),
        Refusal::Unauthenticated => Status::unauthenticated(refusal.to_string()),
        Refusal::SenderMismatch { .. }
        | Refusal::ImplausibleNumber { .. }
        | Refusal::TermZero
        | Refusal::OutOfSequence { .. }
        | Refusal::InvalidEntry { .. }
        | Refusal::SnapshotNeeded(_)
        | Refusal::Malformed(_) => Status::invalid_argument(refusal.to_string()),
    };
    wire::with_removal(status, refusal)
}

pub(super) fn gone(_: ActorGone) -> Status {
    Status::unavailable("the node is shutting down")
}

#[cfg(test)]
mod tests;
