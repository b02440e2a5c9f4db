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
//! The exchange opens every connection, also while authentication is disabled. Enabling it therefore breaks no link,
//! and a member that is down at that moment has the secret already. Nothing is encrypted: this is no defense against
//! someone who can read the traffic, or answer at a member's URL.
//!
//! # Invariants
//! - Nothing that a caller sends changes whom this node accepts, unless that caller is a member.
//! - The ticket and the secret go only to URLs that the operator or a member has named, and to callers that are members.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lograft_node::Refusal;
use lograft_os::clock::unix_time_ms;
use lograft_os::sync::lock;
use lograft_proto::v1;
use lograft_proto::v1::dialback_client::DialbackClient;
use lograft_proto::v1::dialback_server::{Dialback as DialbackApi, DialbackServer};
use lograft_storage::{Meta, PeerSecret};
use lograft_types::{ClusterId, LogIndex, MAX_COUNTER, MAX_MEMBERS};
use ring::digest::{SHA256, digest};
use ring::hmac;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Response, Status};

use crate::port::credentials::Credentials;
use crate::tls::Certificate;

/// The largest request. All have under 200 bytes.
const MAX_REQUEST_BYTES: usize = 1024;

/// How many tickets are trusted. A member has one for each start, and may be dialed at several URLs.
const MAX_TICKETS: usize = 4 * MAX_MEMBERS;

/// This node's side of the exchange, as a caller and as a responder. See the [module](self). Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Dialback(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    cluster: ClusterId,
    ticket: Ticket,
    secret: watch::Sender<PeerSecret>,
    /// See [`PeerHandle::auth_required_at`](lograft_actor::PeerHandle::auth_required_at).
    required_at: watch::Sender<LogIndex>,
    /// The hashes of the tickets of the processes that this node has dialed, oldest first.
    dialed: Mutex<VecDeque<Bytes>>,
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
        Self(Arc::new(Shared {
            cluster,
            ticket: Ticket(random_bytes()),
            secret: watch::Sender::new(secret),
            required_at,
            dialed: Mutex::default(),
        }))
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
        self.0.secret.subscribe()
    }

    /// Identifies the caller of a request with these extensions.
    pub(super) fn caller(&self, call: &Extensions) -> PeerCaller {
        PeerCaller {
            dialback: self.clone(),
            has_certificate: call.get::<Arc<Certificate>>().is_some(),
            credentials: call.get().cloned().unwrap_or_default(),
        }
    }

    /// Authenticates this node on a new connection, which must lead to a member's URL.
    ///
    /// # Errors
    /// Fails if the responder does not take part, such as a node that is still starting.
    pub(super) async fn authenticate(&self, channel: Channel) -> Result<(), Status> {
        let mut client = DialbackClient::new(channel).max_decoding_message_size(MAX_REQUEST_BYTES);
        let challenge = client.challenge(v1::ChallengeRequest {}).await?.into_inner();
        let Some(proof) = self.answer(&challenge) else { return Ok(()) };
        if let Some(secret) = client.prove(proof).await?.into_inner().secret {
            self.keep_older(&secret);
        }
        Ok(())
    }

    /// Learns from the challenge of a node that this one has dialed. Returns `None` if that is of another cluster.
    fn answer(&self, challenge: &v1::ChallengeResponse) -> Option<v1::ProveRequest> {
        if challenge.cluster_id != self.0.cluster.get() {
            return None;
        }
        self.trust(&challenge.ticket_sha256);
        self.require_at(LogIndex::new(challenge.required_index.min(MAX_COUNTER - 1)));

        let secret = *self.0.secret.borrow();
        if sha256(&secret.key) == challenge.secret_sha256 {
            let hmac = Bytes::copy_from_slice(hmac::sign(&hmac_key(&secret), &challenge.nonce).as_ref());
            return Some(v1::ProveRequest { hmac, ..Default::default() });
        }
        Some(v1::ProveRequest {
            hmac: Bytes::new(),
            ticket: self.0.ticket.0.clone(),
            secret: Some(secret_to_wire(&secret)),
        })
    }

    fn trust(&self, ticket_sha256: &[u8]) {
        let mut dialed = lock(&self.0.dialed);
        dialed.retain(|known| known != ticket_sha256);
        if dialed.len() == MAX_TICKETS {
            dialed.pop_front();
        }
        dialed.push_back(Bytes::copy_from_slice(ticket_sha256));
    }

    fn require_at(&self, index: LogIndex) {
        // A later index than the first would only cause a write of the metadata.
        self.0.required_at.send_if_modified(|required_at| {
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
        self.0.secret.send_if_modified(|own| {
            let is_older = theirs < *own;
            if is_older {
                *own = theirs;
            }
            is_older
        });
    }

    fn is_member(&self, caller: &Credentials) -> bool {
        if caller.is_member.load(Ordering::Relaxed) {
            return true;
        }
        let Some(ticket_sha256) = lock(&caller.exchange).ticket_sha256.clone() else { return false };
        let was_dialed = lock(&self.0.dialed).contains(&ticket_sha256);
        caller.is_member.fetch_or(was_dialed, Ordering::Relaxed);
        was_dialed
    }
}

#[tonic::async_trait]
impl DialbackApi for Dialback {
    async fn challenge(
        &self,
        request: Request<v1::ChallengeRequest>,
    ) -> Result<Response<v1::ChallengeResponse>, Status> {
        let caller = self.caller(request.extensions()).credentials;
        let nonce = random_bytes();
        let secret = *self.0.secret.borrow();
        lock(&caller.exchange).challenge = Some((nonce.clone(), secret));
        Ok(Response::new(v1::ChallengeResponse {
            cluster_id: self.0.cluster.get(),
            nonce,
            secret_sha256: sha256(&secret.key),
            ticket_sha256: sha256(&self.0.ticket.0),
            required_index: self.0.required_at.borrow().get(),
        }))
    }

    async fn prove(&self, request: Request<v1::ProveRequest>) -> Result<Response<v1::ProveResponse>, Status> {
        let caller = self.caller(request.extensions()).credentials;
        let proof = request.into_inner();
        let Some((nonce, secret)) = lock(&caller.exchange).challenge.take() else {
            return Err(Status::failed_precondition("this connection has no open challenge"));
        };
        if hmac::verify(&hmac_key(&secret), &nonce, &proof.hmac).is_ok() {
            caller.is_member.store(true, Ordering::Relaxed);
        } else {
            lock(&caller.exchange).ticket_sha256 = Some(sha256(&proof.ticket));
        }

        let mut response = v1::ProveResponse::default();
        if let Some(theirs) = &proof.secret
            && self.is_member(&caller)
        {
            self.keep_older(theirs);
            response.secret = Some(secret_to_wire(&self.0.secret.borrow()));
        }
        Ok(Response::new(response))
    }
}

/// The caller of one request or stream on the peer port.
#[derive(Clone, Debug)]
pub(super) struct PeerCaller {
    dialback: Dialback,
    has_certificate: bool,
    credentials: Credentials,
}

impl PeerCaller {
    /// Checks that the caller is a member, if that is required now. One with a certificate passes, because
    /// [that identifies it](super::auth).
    ///
    /// # Errors
    /// [`Refusal::Unauthenticated`] if it has not proved that.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let is_accepted = self.has_certificate
            || self.dialback.is_member(&self.credentials)
            || *self.dialback.0.required_at.borrow() == LogIndex::ZERO;
        if is_accepted { Ok(()) } else { Err(Refusal::Unauthenticated) }
    }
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
