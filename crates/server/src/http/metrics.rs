//! `/metrics`, for Prometheus.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Response, StatusCode};

use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};

/// Everything that the node measures.
pub(super) async fn get(api: &Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    Query::parse(parts.uri.query(), &[])?;
    Ok(respond::with_type(StatusCode::OK, prometheus::TEXT_FORMAT, api.metrics().await?.into()))
}
