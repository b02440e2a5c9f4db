//! Who may do what.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Request, Response, StatusCode};

use super::body;
use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};

/// The longest body: a role with many rights.
const MAX_BODY_BYTES: usize = 256 << 10;

/// Shows all roles and users.
pub(super) async fn show(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    Query::parse(parts.uri.query(), &[])?;
    Ok(respond::json(StatusCode::OK, &api.show_auth(None).await?))
}

/// Makes one change.
pub(super) async fn change(api: Api, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    Query::parse(request.uri().query(), &[])?;
    let body = match body::document(request, api.limits(), MAX_BODY_BYTES).await {
        Ok(body) => body,
        Err(error) => return error.respond(),
    };
    let change = serde_json::from_str(&body).map_err(|error| {
        let example = r#"{"set_user":{"name":"ann","roles":["app"]}}"#;
        ApiError::invalid(format!("the body is not a change ({error}): write, for example, {example}"))
    })?;
    let changed = api.change_auth(change, None).await?;
    Ok(respond::json(StatusCode::OK, &changed))
}
