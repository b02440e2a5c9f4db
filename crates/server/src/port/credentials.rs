//! What a caller without a certificate has shown on one connection of the peer port.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lograft_storage::PeerSecret;

/// The state of a connection's dialback. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) is_member: Arc<AtomicBool>,
    pub(crate) exchange: Arc<Mutex<Exchange>>,
}

#[derive(Debug, Default)]
pub(crate) struct Exchange {
    /// The nonce, and the secret that was announced with it. The node may take an older one before the proof arrives.
    pub(crate) challenge: Option<(Bytes, PeerSecret)>,
    /// Counts as soon as the node has dialed the ticket's owner, which may be after the exchange.
    pub(crate) ticket_sha256: Option<Bytes>,
}
