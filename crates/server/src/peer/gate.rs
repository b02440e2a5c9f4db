//! Authenticates a peer before the gRPC library decodes what it sends.
//!
//! A peer message can be hundreds of megabytes, and needs many times that much memory once decoded. So every call to
//! the peer service passes through this layer first:
//!
//! - The [`SMALL_CALLS`] are limited to [`MAX_UNAUTHENTICATED_BYTES`]. Their handlers authenticate the caller, because
//!   the response depends on the request: a joining node is not a member yet, and a removed member must learn of its
//!   removal.
//! - All other methods, including any added later, are for members only. The connection's certificate is checked before
//!   the handler runs, and again for each chunk of the body, since a member may be removed while its stream is open.
//! - A lagging node accepts members that are not yet in its configuration, but reads no `Forward` request from them.
//!   Such members may still open the `Forward` stream, because a link cannot be established without it.
//!
//! Handlers still check that each message is from the member that it names as its sender ([`PeerAuth::check`]). A
//! caller without a certificate is checked by its [dialback](super::dialback) instead: here, and by the handlers for each
//! message, since authentication may be enabled while its stream is open.

use std::convert::Infallible;
use std::sync::Arc;

use axum::BoxError;
use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use lograft_node::MAX_HANDSHAKE_BYTES;
use lograft_node::config::limits::{KIB, MAX_PEER_MESSAGE_BYTES};
use tonic::codegen::Service;

use super::RaftService;
use super::auth::PeerAuth;
use super::dialback::Dialback;
use crate::tls::Certificate;
use lograft_proto::v1::raft_server::RaftServer;

/// The largest request that is decoded before its sender is authenticated. A usual handshake has under 5 KiB.
pub(crate) const MAX_UNAUTHENTICATED_BYTES: usize = MAX_HANDSHAKE_BYTES + KIB;

/// The unary methods with small requests, whose handlers authenticate the caller.
const SMALL_CALLS: [&str; 6] = ["CompareHashes", "Handshake", "Join", "RequestVote", "Status", "TimeoutNow"];

/// The peer service, behind authentication. See the [module](self).
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    service: RaftService,
    for_members: RaftServer<RaftService>,
    for_small_calls: RaftServer<RaftService>,
}

impl Gate {
    pub(crate) fn new(service: RaftService) -> Self {
        let server = |limit| RaftServer::new(service.clone()).max_decoding_message_size(limit);
        Self {
            for_members: server(MAX_PEER_MESSAGE_BYTES),
            for_small_calls: server(MAX_UNAUTHENTICATED_BYTES),
            service,
        }
    }

    pub(super) const fn dialback(&self) -> &Dialback {
        &self.service.dialback
    }

    pub(super) async fn serve(
        mut self,
        mut request: Request<Body>,
    ) -> Result<Response<tonic::body::Body>, Infallible> {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default();
        if SMALL_CALLS.contains(&method) {
            return self.for_small_calls.call(request).await;
        }
        let must_be_known = method == "Forward";
        let mut auth = self.service.auth(request.extensions());
        if let Err(status) = self.service.authenticate(&mut auth, false).await {
            return Ok(status.into_http());
        }
        if request.extensions().get::<Arc<Certificate>>().is_some() {
            request = request.map(|body| while_authenticated(body, self.service, auth, must_be_known));
        }
        self.for_members.call(request).await
    }
}

/// Wraps a request body so that it fails as soon as its sender is no longer a member.
fn while_authenticated(body: Body, service: RaftService, auth: PeerAuth, must_be_known: bool) -> Body {
    let state = (body.into_data_stream(), service, auth);
    let parts = stream::try_unfold(state, move |(mut parts, service, mut auth)| async move {
        let Some(part) = parts.try_next().await.map_err(axum::Error::into_inner)? else { return Ok(None) };
        service.authenticate(&mut auth, must_be_known).await?;
        Ok::<_, BoxError>(Some((part, (parts, service, auth))))
    });
    Body::from_stream(parts.fuse())
}

#[cfg(test)]
mod tests;
