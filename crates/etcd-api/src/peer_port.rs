//! The documents that etcd serves on its peer port without a login: `/version` and `/members`.
//!
//! `/members` lacks etcd's header `X-Etcd-Cluster-ID` on purpose. Without it, an etcd that tries to join exits with an
//! error. With it, that etcd would consider itself a member and wait for a leader forever.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use lograft_node::MemberStatus;
use lograft_service::Service;
use lograft_types::UNNAMED_PREFIX;
use serde_json::{Value, json};

/// Adds both documents to the peer port of a running member.
pub fn add_routes(router: Router, service: Service) -> Router {
    let version =
        json!({ "etcdserver": service.etcd_version(), "etcdcluster": service.etcd_cluster_version() });
    router
        .route("/version", get(move || std::future::ready(Json(version))))
        .route("/members", get(move || members(service)))
}

async fn members(service: Service) -> Response {
    match service.handle().status().await {
        Ok(status) => Json(status.members.iter().map(member).collect::<Value>()).into_response(),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// As in etcd, empty fields are left out.
fn member(member: &MemberStatus) -> Value {
    let mut fields = json!({ "id": member.id.get(), "peerURLs": member.peer_urls });
    if member.learner && member.no_auto_promote {
        fields["isLearner"] = json!(true);
    }
    if !member.name.starts_with(UNNAMED_PREFIX) {
        fields["name"] = json!(member.name);
    }
    if !member.client_urls.is_empty() {
        fields["clientURLs"] = json!(member.client_urls);
    }
    fields
}
