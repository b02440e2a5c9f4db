//! A connection to a peer that adds this node's proof to each call. See [`super::dialback`].

use std::task::{Context, Poll};

use axum::http::{HeaderValue, Request};
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

use crate::port::credentials::PROOF;

/// A connection to a peer. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct PeerChannel {
    channel: Channel,
    proof: Option<HeaderValue>,
}

impl PeerChannel {
    /// Wraps a connection whose calls have no proof yet.
    pub(crate) const fn new(channel: Channel) -> Self {
        Self { channel, proof: None }
    }

    pub(super) fn set_proof(&mut self, proof: HeaderValue) {
        self.proof = Some(proof);
    }

    pub(super) const fn has_proof(&self) -> bool {
        self.proof.is_some()
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = <Channel as Service<Request<Body>>>::Response;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future = <Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(proof) = &self.proof {
            request.headers_mut().insert(PROOF, proof.clone());
        }
        self.channel.call(request)
    }
}
