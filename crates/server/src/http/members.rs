//! Who the members are, and how they change.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Request, Response, StatusCode};

use super::body;
use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};
use lograft_proto::v1;

/// The longest body.
///
/// 256 KiB: as many changes as one request may have, each with the longest name and the most URLs.
const MAX_BODY_BYTES: usize = 256 << 10;

/// Lists the members.
pub(super) async fn list(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    let serializable = Query::parse(parts.uri.query(), &["serializable"])?.flag("serializable")?;
    let list = api.member_list(v1::MemberListRequest { serializable }, None).await?;
    Ok(respond::json(StatusCode::OK, &list))
}

/// Changes the members.
pub(super) async fn change(api: Api, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    Query::parse(request.uri().query(), &[])?;
    let body = match body::document(request, api.limits(), MAX_BODY_BYTES).await {
        Ok(body) => body,
        Err(error) => return error.respond(),
    };
    let changes = serde_json::from_str(&body).map_err(|error| {
        let example = r#"{"changes":[{"remove":{"member":"n4"}}]}"#;
        ApiError::invalid(format!(
            "the body is not a list of changes ({error}): write, for example, {example}"
        ))
    })?;
    let changed = api.member_change(changes, None).await?;
    Ok(respond::json(StatusCode::OK, &changed))
}
