//! What a caller without a certificate has shown on the peer port.

use std::sync::{Arc, Mutex};

use axum::http::{HeaderName, HeaderValue};
use bytes::Bytes;
use lograft_storage::PeerSecret;

/// The header in which a member proves itself.
pub(crate) const PROOF: HeaderName = HeaderName::from_static("lograft-proof");

/// The credentials of one call.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    /// The call's [`PROOF`].
    pub(crate) proof: Option<HeaderValue>,
    /// Shared by all calls of the connection.
    pub(crate) connection: Arc<Mutex<ConnectionProof>>,
}

/// The state of the exchange in which a member of release 0.7 proves itself for a whole connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionProof {
    /// The nonce, and the secret that was announced with it. The node may take an older one before the proof arrives.
    pub(crate) challenge: Option<(Bytes, PeerSecret)>,
    pub(crate) has_secret: bool,
    /// Counts as soon as the node has dialed the ticket's owner, which may be after the exchange.
    pub(crate) ticket_sha256: Option<Bytes>,
}
