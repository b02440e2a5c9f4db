//! Tells members from other callers of a peer port that requires no certificate.
//!
//! A member is whatever this node reaches at a member's URL, because that is where it sends its log. Every process has
//! a random *ticket*, and tells its hash to those who dial it. A caller that shows the ticket of a process which this
//! node has dialed is therefore a member.
//!
//! That alone would lock out a member that has moved, or a leader that a lagging node does not know yet. So members
//! also share a *secret*, which they keep in `meta.json`, and prove without sending it. Every node begins with a secret
//! of its own. Two members that differ both keep the older one, so a cluster agrees without a leader, and a new member
//! takes that of its cluster.
//!
//! Each call carries its own proof, because a proxy may pass one caller's calls on over several connections, and those
//! of several callers over one. Release 0.7 proves a whole connection instead, which counts below
//! [`Feature::CallProofs`].
//!
//! The exchange opens every connection, also while authentication is disabled. Enabling it therefore breaks no link,
//! and a member that is down at that moment has the secret already. Nothing is encrypted: this is no defense against
//! someone who can read the traffic, or answer at a member's URL.
//!
//! # Invariants
//! - Nothing that a caller sends changes whom this node accepts, unless that caller is a member.
//! - The ticket and the secret go only to URLs that the operator or a member has named, and to callers that are members.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::http::HeaderValue;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use lograft_actor::PeerHandle;
use lograft_node::Refusal;
use lograft_os::clock::unix_time_ms;
use lograft_os::sync::lock;
use lograft_proto::v1;
use lograft_proto::v1::dialback_client::DialbackClient;
use lograft_proto::v1::dialback_server::{Dialback as DialbackApi, DialbackServer};
use lograft_storage::{Meta, PeerSecret};
use lograft_types::level::Feature;
use lograft_types::{ClusterId, LogIndex, MAX_COUNTER, MAX_MEMBERS, Membership};
use ring::digest::{SHA256, digest};
use ring::hmac;
use tokio::sync::watch;
use tonic::{Extensions, Request, Response, Status};

use super::channel::PeerChannel;
use crate::port::credentials::Credentials;
use crate::tls::Certificate;

/// The largest request. All have under 200 bytes.
const MAX_REQUEST_BYTES: usize = 1024;

/// How many tickets are trusted. A member has one for each start, and may be dialed at several URLs.
const MAX_TICKETS: usize = 4 * MAX_MEMBERS;

/// This node's side of the exchange, as a caller and as a responder. See the [module](self). Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Dialback {
    shared: Arc<Shared>,
    /// The committed configuration; `None` until the node serves.
    committed: Option<watch::Receiver<Membership>>,
}

#[derive(Debug)]
struct Shared {
    cluster: ClusterId,
    ticket: Ticket,
    secret: watch::Sender<PeerSecret>,
    /// See [`PeerHandle::auth_required_at`].
    required_at: watch::Sender<LogIndex>,
    /// The hashes of the tickets of the processes that this node has dialed, oldest first.
    dialed: Mutex<VecDeque<Bytes>>,
    /// The hashes of the proofs under each secret that this process has had. Callers keep their proofs when it takes an
    /// older secret.
    secret_proofs: Mutex<Vec<Bytes>>,
}

struct Ticket(Bytes);

impl std::fmt::Debug for Ticket {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Ticket").finish_non_exhaustive()
    }
}

impl Dialback {
    /// Without a `secret`, generates one.
    pub(super) fn new(
        cluster: ClusterId,
        secret: Option<PeerSecret>,
        required_at: watch::Sender<LogIndex>,
    ) -> Self {
        let secret = secret.unwrap_or_else(|| PeerSecret { created_ms: unix_time_ms(), key: rand::random() });
        let ticket = Ticket(random_bytes());
        let shared = Shared {
            cluster,
            secret_proofs: Mutex::new(vec![sha256(&sign(&secret, &sha256(&ticket.0)))]),
            ticket,
            secret: watch::Sender::new(secret),
            required_at,
            dialed: Mutex::default(),
        };
        Self { shared: Arc::new(shared), committed: None }
    }

    /// For a node that serves.
    pub(crate) fn for_node(meta: &Meta, actor: &PeerHandle) -> Self {
        let committed = Some(actor.committed_members.subscribe());
        Self { committed, ..Self::open(meta, actor.auth_required_at.clone()) }
    }

    /// Begins with what the data directory has recorded, and then follows `required_at`.
    pub(crate) fn open(meta: &Meta, required_at: watch::Sender<LogIndex>) -> Self {
        let dialback = Self::new(meta.cluster_id, meta.peer_secret, required_at);
        dialback.require_at(meta.auth_required_at);
        dialback
    }

    /// For a node that offers a restored or converted state. It requires authentication whatever that state has,
    /// because the members dial each other anyway.
    pub(crate) fn for_first_state(meta: &Meta) -> Self {
        Self::open(meta, watch::Sender::new(LogIndex::new(1)))
    }

    pub(super) fn server(&self) -> DialbackServer<Self> {
        DialbackServer::new(self.clone()).max_decoding_message_size(MAX_REQUEST_BYTES)
    }

    pub(crate) fn secret(&self) -> watch::Receiver<PeerSecret> {
        self.shared.secret.subscribe()
    }

    /// Identifies the caller of a request with these extensions.
    pub(super) fn caller(&self, call: &Extensions) -> PeerCaller {
        PeerCaller {
            dialback: self.clone(),
            has_certificate: call.get::<Arc<Certificate>>().is_some(),
            credentials: call.get().cloned().unwrap_or_default(),
            is_member: Arc::default(),
        }
    }

    /// Gives a new connection this node's proof. It must lead to a member's URL.
    ///
    /// # Errors
    /// Fails if the responder does not take part, such as a node that is still starting.
    pub(super) async fn authenticate(&self, channel: &mut PeerChannel) -> Result<(), Status> {
        let client = |channel: &PeerChannel| {
            DialbackClient::new(channel.clone()).max_decoding_message_size(MAX_REQUEST_BYTES)
        };
        let challenge = client(channel).challenge(v1::ChallengeRequest {}).await?.into_inner();
        let Some(Answer { proof, request }) = self.answer(&challenge) else { return Ok(()) };
        if let Some(proof) = proof {
            channel.set_proof(proof);
        }

        let Some(request) = request else { return Ok(()) };
        if let Some(secret) = client(channel).prove(request).await?.into_inner().secret {
            self.keep_older(&secret);
        }
        Ok(())
    }

    /// Learns from the challenge of a node that this one has dialed. Returns `None` if that is of another cluster.
    fn answer(&self, challenge: &v1::ChallengeResponse) -> Option<Answer> {
        if challenge.cluster_id != self.shared.cluster.get() {
            return None;
        }
        self.trust(&challenge.ticket_sha256);
        self.require_at(LogIndex::new(challenge.required_index.min(MAX_COUNTER - 1)));

        let secret = *self.shared.secret.borrow();
        let ticket = self.shared.ticket.0.clone();
        let exchange = v1::ProveRequest { secret: Some(secret_to_wire(&secret)), ..Default::default() };
        let has_same_secret = sha256(&secret.key) == challenge.secret_sha256;
        Some(match (challenge.reads_call_proofs, has_same_secret) {
            (true, true) => {
                Answer { proof: Some(proof_header(&sign(&secret, &challenge.ticket_sha256))), request: None }
            }
            (true, false) => Answer { proof: Some(proof_header(&ticket)), request: Some(exchange) },
            (false, true) => {
                let hmac = sign(&secret, &challenge.nonce);
                Answer { proof: None, request: Some(v1::ProveRequest { hmac, ..Default::default() }) }
            }
            (false, false) => Answer { proof: None, request: Some(v1::ProveRequest { ticket, ..exchange }) },
        })
    }

    fn trust(&self, ticket_sha256: &[u8]) {
        let mut dialed = lock(&self.shared.dialed);
        dialed.retain(|known| known != ticket_sha256);
        if dialed.len() == MAX_TICKETS {
            dialed.pop_front();
        }
        dialed.push_back(Bytes::copy_from_slice(ticket_sha256));
    }

    fn require_at(&self, index: LogIndex) {
        // A later index than the first would only cause a write of the metadata.
        self.shared.required_at.send_if_modified(|required_at| {
            let begins = *required_at == LogIndex::ZERO && index > LogIndex::ZERO;
            if begins {
                *required_at = index;
            }
            begins
        });
    }

    /// Takes the secret of another member if it is older than this node's.
    fn keep_older(&self, theirs: &v1::PeerSecret) {
        let Ok(key) = theirs.key.as_ref().try_into() else { return };
        let theirs = PeerSecret { created_ms: theirs.created_ms, key };
        self.shared.secret.send_if_modified(|own| {
            let is_older = theirs < *own;
            if is_older {
                let proof = sign(&theirs, &sha256(&self.shared.ticket.0));
                lock(&self.shared.secret_proofs).push(sha256(&proof));
                *own = theirs;
            }
            is_older
        });
    }

    /// Compares only hashes, so the time that this takes reveals nothing about a valid proof.
    fn accepts(&self, credentials: &Credentials) -> bool {
        let was_dialed = |ticket_sha256: &Bytes| lock(&self.shared.dialed).contains(ticket_sha256);
        if let Some(proof) = &credentials.proof {
            let Ok(proof) = BASE64_STANDARD.decode(proof) else { return false };
            let hash = sha256(&proof);
            return was_dialed(&hash) || lock(&self.shared.secret_proofs).contains(&hash);
        }

        // A proxy may still share a connection that a member proved before its upgrade.
        let level = self.committed.as_ref().map_or(0, |committed| committed.borrow().feature_level);
        if Feature::CallProofs.is_enabled_at(level) {
            return false;
        }
        let connection = lock(&credentials.connection);
        connection.has_secret || connection.ticket_sha256.as_ref().is_some_and(was_dialed)
    }
}

/// What a caller does after a challenge.
struct Answer {
    /// For each of its calls.
    proof: Option<HeaderValue>,
    request: Option<v1::ProveRequest>,
}

#[tonic::async_trait]
impl DialbackApi for Dialback {
    async fn challenge(
        &self,
        request: Request<v1::ChallengeRequest>,
    ) -> Result<Response<v1::ChallengeResponse>, Status> {
        let credentials = self.caller(request.extensions()).credentials;
        let nonce = random_bytes();
        let secret = *self.shared.secret.borrow();
        lock(&credentials.connection).challenge = Some((nonce.clone(), secret));
        Ok(Response::new(v1::ChallengeResponse {
            cluster_id: self.shared.cluster.get(),
            nonce,
            secret_sha256: sha256(&secret.key),
            ticket_sha256: sha256(&self.shared.ticket.0),
            required_index: self.shared.required_at.borrow().get(),
            reads_call_proofs: true,
        }))
    }

    async fn prove(&self, request: Request<v1::ProveRequest>) -> Result<Response<v1::ProveResponse>, Status> {
        let credentials = self.caller(request.extensions()).credentials;
        let request = request.into_inner();
        if credentials.proof.is_none() {
            prove_connection(&credentials, &request)?;
        }

        let mut response = v1::ProveResponse::default();
        if let Some(theirs) = &request.secret
            && self.accepts(&credentials)
        {
            self.keep_older(theirs);
            response.secret = Some(secret_to_wire(&self.shared.secret.borrow()));
        }
        Ok(Response::new(response))
    }
}

fn prove_connection(credentials: &Credentials, request: &v1::ProveRequest) -> Result<(), Status> {
    let mut connection = lock(&credentials.connection);
    let Some((nonce, secret)) = connection.challenge.take() else {
        return Err(Status::failed_precondition("this connection has no open challenge"));
    };
    if hmac::verify(&hmac_key(&secret), &nonce, &request.hmac).is_ok() {
        connection.has_secret = true;
    } else {
        connection.ticket_sha256 = Some(sha256(&request.ticket));
    }
    Ok(())
}

/// The caller of one request or stream on the peer port.
#[derive(Clone, Debug)]
pub(super) struct PeerCaller {
    dialback: Dialback,
    has_certificate: bool,
    credentials: Credentials,
    /// Spares the further messages of a stream the check.
    is_member: Arc<AtomicBool>,
}

impl PeerCaller {
    /// Whether the caller has proved that it is a member. One with a certificate has, because
    /// [that identifies it](super::auth).
    pub(super) fn is_proven(&self) -> bool {
        if self.has_certificate || self.is_member.load(Ordering::Relaxed) {
            return true;
        }
        let is_member = self.dialback.accepts(&self.credentials);
        self.is_member.fetch_or(is_member, Ordering::Relaxed);
        is_member
    }

    /// Checks that the caller is a member, if that is required now.
    ///
    /// # Errors
    /// [`Refusal::Unauthenticated`] if it has not proved that.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let is_accepted = self.is_proven() || *self.dialback.shared.required_at.borrow() == LogIndex::ZERO;
        if is_accepted { Ok(()) } else { Err(Refusal::Unauthenticated) }
    }
}

fn sign(secret: &PeerSecret, message: &[u8]) -> Bytes {
    Bytes::copy_from_slice(hmac::sign(&hmac_key(secret), message).as_ref())
}

fn proof_header(proof: &[u8]) -> HeaderValue {
    let mut header = HeaderValue::try_from(BASE64_STANDARD.encode(proof)).expect("base64 is a valid header");
    header.set_sensitive(true);
    header
}

fn random_bytes() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; 32]>())
}

fn sha256(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}

fn hmac_key(secret: &PeerSecret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.key)
}

fn secret_to_wire(secret: &PeerSecret) -> v1::PeerSecret {
    v1::PeerSecret { key: Bytes::copy_from_slice(&secret.key), created_ms: secret.created_ms }
}

#[cfg(test)]
mod tests;
