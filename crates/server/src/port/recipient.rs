//! Checks that a request is meant for this node: by its host name, its origin and its cluster id.

use axum::http::{HeaderName, Request};
use lograft_api::grpc::is_grpc;
use lograft_api::http::{foreign_origin, is_foreign};
use lograft_proto::CLUSTER_ID;
use lograft_service::{Detail, Error, Reason, quote};
use lograft_types::ClusterId;

use super::authority;
use super::hosts::Hosts;

#[derive(Clone, Default)]
pub(super) struct Recipient {
    /// This node's cluster id; `None` until it is known.
    pub(super) cluster: Option<ClusterId>,
    /// The id of the cluster whose backup this cluster was restored from.
    pub(super) replaced: Option<ClusterId>,
    /// The allowed values of the `Host` header.
    pub(super) hosts: Hosts,
}

impl Recipient {
    /// Rejects DNS rebinding attempts, cross-origin gRPC calls, and requests for another cluster.
    pub(super) fn check<B>(&self, request: &Request<B>, has_tls: bool) -> Result<(), Error> {
        if !has_tls {
            self.hosts.check(request)?;
        }
        authority::check(request)?;
        if !is_foreign(request.method(), request.headers(), request.uri()) {
            self.hosts.check_origin(request)?;
        } else if is_grpc(request) {
            return Err(foreign_origin());
        }
        let (Some(own), Some(meant)) =
            (self.cluster, request.headers().get(const { HeaderName::from_static(CLUSTER_ID) }))
        else {
            return Ok(());
        };
        let parsed = meant.to_str().ok().and_then(|meant| meant.parse().ok()).map(ClusterId::new);
        if parsed.is_some_and(|meant| meant == own || Some(meant) == self.replaced) {
            return Ok(());
        }
        let message = format!(
            "not applied: this node belongs to cluster {own}, but the request is for cluster {}: configure the client \
             with the endpoints of one cluster only",
            parsed.map_or_else(|| quote(meant), |meant| meant.to_string())
        );
        Err(Error::rejected(Reason::WrongCluster, message).with_detail(Detail::Cluster(own)))
    }
}
