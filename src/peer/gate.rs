//! Authenticates a peer before the gRPC library decodes what it sends.
//!
//! A peer message may have hundreds of megabytes, and takes many times that once it is decoded. So every call of the peer
//! service passes this layer first:
//!
//! - The [`SMALL_CALLS`] are limited to [`MAX_UNAUTHENTICATED_BYTES`]. Their handlers authenticate the caller, because the
//!   response depends on the request: a joining node is not a member yet, and a removed member must learn of its removal.
//! - Any other method, also one that is added later, is for members only. The connection's certificate is checked before the
//!   handler runs, and again for each part of the body, since a member may be removed while its stream is open.
//!
//! Handlers still check that each message is from the member that it names as its sender ([`Proof::check`]). A connection
//! without TLS is trusted.

use std::convert::Infallible;
use std::task::{Context, Poll};

use axum::BoxError;
use axum::http::{Request, Response};
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use lograft_node::MAX_INTRODUCTION_BYTES;
use lograft_node::limits::{KIB, MAX_PEER_MESSAGE_BYTES};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use super::RaftService;
use super::proof::Proof;
use crate::port::framing::split_prefix;
use crate::proto::v1::raft_server::{RaftServer, SERVICE_NAME};

/// The largest request that is decoded before its sender is authenticated: the largest valid handshake fits.
pub(crate) const MAX_UNAUTHENTICATED_BYTES: usize = MAX_INTRODUCTION_BYTES + KIB;

/// The methods that take one small request, and whose handlers authenticate the caller.
const SMALL_CALLS: [&str; 5] = ["Handshake", "Join", "RequestVote", "Status", "TimeoutNow"];

/// The peer service, behind authentication. See the [module](self).
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    service: RaftService,
    server: RaftServer<RaftService>,
}

impl Gate {
    pub(crate) fn new(service: RaftService) -> Self {
        let server = RaftServer::new(service.clone()).max_decoding_message_size(MAX_PEER_MESSAGE_BYTES);
        Self { service, server }
    }

    /// Returns the request with a body that may be decoded.
    async fn admit(&self, request: Request<Body>) -> Result<Request<Body>, Status> {
        let (head, body) = request.into_parts();
        let method = head.uri.path().rsplit('/').next().unwrap_or_default();
        let body = if SMALL_CALLS.contains(&method) {
            read_small(body).await?
        } else if let Some(certificate) = head.extensions.get().cloned() {
            let mut proof = self.service.proof(certificate);
            self.service.authenticate(&mut proof).await?;
            while_authenticated(body, self.service.clone(), proof)
        } else {
            body
        };
        Ok(Request::from_parts(head, body))
    }
}

/// Reads a whole body, unless it has or announces more than [`MAX_UNAUTHENTICATED_BYTES`].
async fn read_small(body: Body) -> Result<Body, Status> {
    let (mut parts, mut whole) = (axum::body::Body::new(body).into_data_stream(), BytesMut::new());
    while let Some(part) = parts.try_next().await.map_err(|error| Status::from_error(error.into_inner()))? {
        whole.extend_from_slice(&part);
        // The gRPC library reserves memory for the announced length.
        let announced = split_prefix(&whole).map_or(0, |(length, _)| length);
        if whole.len().max(announced) > MAX_UNAUTHENTICATED_BYTES {
            return Err(Status::invalid_argument(format!(
                "request too large: the limit for this method is {MAX_UNAUTHENTICATED_BYTES} bytes"
            )));
        }
    }
    Ok(Body::new(axum::body::Body::from(whole.freeze())))
}

/// Passes a body on for as long as its sender is a member.
fn while_authenticated(body: Body, service: RaftService, proof: Proof) -> Body {
    let state = (axum::body::Body::new(body).into_data_stream(), service, proof);
    let parts = stream::try_unfold(state, |(mut parts, service, mut proof)| async move {
        let Some(part) = parts.try_next().await.map_err(axum::Error::into_inner)? else { return Ok(None) };
        service.authenticate(&mut proof).await?;
        Ok::<_, BoxError>(Some((part, (parts, service, proof))))
    });
    Body::new(axum::body::Body::from_stream(parts.fuse()))
}

impl Service<Request<Body>> for Gate {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut gate = self.clone();
        Box::pin(async move {
            match gate.admit(request).await {
                Ok(request) => gate.server.call(request).await,
                Err(status) => Ok(status.into_http()),
            }
        })
    }
}

impl NamedService for Gate {
    const NAME: &'static str = SERVICE_NAME;
}

#[cfg(test)]
mod tests;
