//! The peer service of a new node, which answers join requests and takes note of the members that call.

use std::future::ready;
use std::slice::from_ref;
use std::sync::Arc;

use axum::body::Body;
use axum::http;
use lograft_node::{EmptyNode, InitialMemberInfo};
use lograft_proto::v1;
use lograft_runtime::rate_limited_log::RecentLines;
use lograft_runtime::sanitize::sanitize;
use lograft_types::{ClusterId, MAX_NAME_BYTES};
use prost::Message;
use tokio::sync::mpsc;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;
use tracing::warn;

use super::rejoin::record_dial;
use super::{Caller, JoinAnswer, JoiningNode};
use crate::peer::MAX_UNAUTHENTICATED_BYTES;
use crate::peer::service::refused;
use crate::peer::wire::{check_protocol, identity};
use crate::tls::Certificate;

const REJOINING: &str = "this node has an empty data directory, and waits to rejoin its cluster";

/// The peer service of a node that has not yet bootstrapped or joined.
#[derive(Clone, Debug)]
pub struct JoiningNodeService {
    node: JoiningNode,
    /// Queues peers that dialed this address, so that the node can send them a join request.
    callers: mpsc::Sender<Caller>,
    /// Rate-limits the warning about untrusted peers that dial this address.
    ignored: Arc<RecentLines>,
}

impl JoiningNodeService {
    pub(crate) fn new(node: JoiningNode, callers: mpsc::Sender<Caller>) -> Self {
        Self { node, callers, ignored: Arc::default() }
    }

    /// Serves a call of the `Raft` service. Only two small requests are read, and no stream.
    pub(in crate::peer) async fn serve(self, call: http::Request<Body>) -> axum::response::Response {
        match call.uri().path().rsplit('/').next() {
            Some("Join") => unary(call, |request| self.join(request)).await,
            Some("Handshake") => unary(call, |request| self.handshake(request)).await,
            Some(_) | None => Self::not_yet().into_http(),
        }
    }

    /// Checks that the caller's certificate, if it has one, is for the member and the cluster in its request.
    fn authenticate<T>(
        request: &Request<T>,
        name: &str,
        peer_urls: &[String],
        cluster: Option<ClusterId>,
    ) -> Result<(), Status> {
        match request.extensions().get::<Arc<Certificate>>() {
            Some(certificate) if !certificate.identifies(name, peer_urls, cluster) => {
                Err(Status::permission_denied(format!(
                    "the certificate is for {certificate}, not for {}",
                    sanitize(name, MAX_NAME_BYTES)
                )))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether this node should send a join request to the authenticated sender of a handshake, and accept its answer.
    fn trusts(&self, caller: &Caller, certificate: Option<&Arc<Certificate>>) -> bool {
        let is_listed = self.is_listed(caller, certificate);
        match self.node.bootstrap_cluster {
            _ if self.node.others.is_empty() => true,
            None => is_listed,
            // Trust a member of the same cluster even if `--initial-cluster` does not list it: it may have been added
            // later, and ignoring it could bootstrap the cluster twice. With TLS, an unlisted member's certificate must
            // name the cluster id, because any server with a certificate from the CA can claim that id in a handshake.
            Some(own) => {
                caller.cluster == own && (is_listed || certificate.is_none_or(|shown| shown.is_bound_to(own)))
            }
        }
    }

    fn is_listed(&self, caller: &Caller, certificate: Option<&Arc<Certificate>>) -> bool {
        // The caller chooses the URLs in its handshake, so only the listed one proves who it is.
        self.node.others.iter().any(|(name, url)| {
            *name == caller.name
                && certificate.is_none_or(|shown| shown.identifies(name, from_ref(url), Some(caller.cluster)))
        })
    }

    /// Fails a handshake from `cluster`. If the node waits to rejoin that cluster, the status identifies it.
    fn decline_handshake(&self, cluster: ClusterId) -> Status {
        if self.node.awaited_cluster() != Some(cluster) {
            return Self::not_yet();
        }
        let JoiningNode { ref name, incarnation, feature_level, .. } = self.node;
        let node = EmptyNode { name: name.clone(), incarnation, feature_level };
        identity::with_empty_node(Status::unavailable(REJOINING), &node)
    }

    fn not_yet() -> Status {
        Status::unavailable("this node has not bootstrapped or joined a cluster yet")
    }

    pub(super) fn join(
        &self,
        request: &Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        Self::authenticate(request, &request.get_ref().name, from_ref(&request.get_ref().url), None)?;
        check_protocol(request.get_ref().protocol).map_err(|refusal| refused(&refusal))?;
        if self.node.awaited_cluster().is_some() {
            return Err(Status::unavailable(REJOINING));
        }
        let JoiningNode { incarnation, feature_level, bootstrap_cluster: cluster, restored_crc32c, .. } =
            self.node;
        let info = InitialMemberInfo { incarnation, feature_level };
        JoinAnswer::New { name: self.node.name.clone(), cluster, info, restored_crc32c }
            .encode()
            .map(Response::new)
    }

    /// Takes note of the caller, and declines.
    pub(super) fn handshake(&self, request: &Request<v1::HandshakeRequest>) -> Result<Response<()>, Status> {
        let hello = request.get_ref();
        Self::authenticate(request, &hello.name, &hello.peer_urls, Some(ClusterId::new(hello.cluster_id)))?;
        if let Some(state) = &self.node.rejoin {
            record_dial(state, hello);
        }
        let declined = self.decline_handshake(ClusterId::new(hello.cluster_id));
        let Some(caller) = Caller::from_handshake(hello) else { return Err(declined) };
        let certificate = request.extensions().get();
        let is_trusted = self.trusts(&caller, certificate);
        // After a takeover or a restore, the id of a listed member's cluster does not follow from the flags.
        if is_trusted || (!hello.is_search && self.is_listed(&caller, certificate)) {
            self.node.calls.record(&caller.name, &identity::from_handshake(hello));
        }

        // Do not ask a peer that dialed a fallback URL instead of a member's configured URL. Such a dial is no evidence
        // that this address belongs to a member of the peer's cluster.
        if hello.is_search {
            return Err(declined);
        }
        if is_trusted {
            // Ignore the error. If the queue is full, the peer dials again later. If the queue is closed, this node has
            // already bootstrapped or joined.
            let _ = self.callers.try_send(caller);
        } else if !self.is_listed(&caller, certificate) && self.ignored.should_log(caller.name.clone()) {
            warn!(
                caller = caller.name,
                cluster = %caller.cluster,
                "ignoring an unknown peer that expects a member of its cluster at this address; to join that cluster, \
                 list the peer with its current URL in --initial-cluster"
            );
        }
        Err(declined)
    }
}

/// Decodes the request of `call`, and encodes what `handler` makes of it.
async fn unary<M: Message + Default + 'static, R: Message + 'static>(
    call: http::Request<Body>,
    handler: impl Fn(&Request<M>) -> Result<Response<R>, Status>,
) -> axum::response::Response {
    let mut grpc =
        Grpc::new(ProstCodec::<R, M>::default()).max_decoding_message_size(MAX_UNAUTHENTICATED_BYTES);
    let service = service_fn(move |request: Request<M>| ready(handler(&request)));
    grpc.unary(service, call).await.map(Body::new)
}
