//! `/v1/leases`: leases, each under its id.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Response, StatusCode};

use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};
use lograft_proto::v1;

/// The part of a path before the id.
pub(super) const PREFIX: &str = "/v1/leases/";

fn id(parts: &Parts) -> Result<u64, ApiError> {
    let text = parts.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits).ok_or_else(|| {
        ApiError::invalid(format!("{text:?} is no id of a lease: it is a number, as in `GET /v1/leases`"))
    })
}

/// Grants a lease.
pub(super) async fn grant(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    let query = Query::parse(parts.uri.query(), &["ttl_ms", "id", "name"])?;
    let number = |name| query.number(name).map(Option::unwrap_or_default);
    let name = query.text("name").unwrap_or_default().into_owned();
    let grant = v1::GrantRequest { ttl_ms: number("ttl_ms")?, id: number("id")?, name };
    Ok(respond::json(StatusCode::OK, &api.grant(grant, None).await?))
}

/// Gives a lease its whole time again.
pub(super) async fn keep_alive(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    Query::parse(parts.uri.query(), &[])?;
    let kept = api.keep_alive(v1::KeepAliveRequest { id: id(parts)? }, None).await?;
    if kept.ttl_ms == 0 {
        return Err(ApiError::not_found(format!(
            "there is no lease {}: it has ended, or never was",
            kept.id
        )));
    }
    Ok(respond::json(StatusCode::OK, &kept))
}

/// Ends a lease.
pub(super) async fn revoke(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    Query::parse(parts.uri.query(), &[])?;
    let revoked = api.revoke(v1::RevokeRequest { id: id(parts)? }, None).await?;
    Ok(respond::json(StatusCode::OK, &revoked))
}

/// Tells how much time is left of a lease.
pub(super) async fn time_to_live(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    let query = Query::parse(parts.uri.query(), &["keys", "start_after"])?;
    let (keys, start_after) = (query.flag("keys")?, query.bytes("start_after"));
    let time = api.time_to_live(v1::TimeToLiveRequest { id: id(parts)?, keys, start_after }, None).await?;
    Ok(respond::long(&api, time).await)
}

/// Lists the leases.
pub(super) async fn list(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    let query = Query::parse(parts.uri.query(), &["start_after", "limit"])?;
    let limit = u32::try_from(query.number("limit")?.unwrap_or_default()).unwrap_or(u32::MAX);
    let start_after = query.number("start_after")?.unwrap_or_default();
    let list = api.leases(v1::LeaseListRequest { start_after, limit }, None).await?;
    Ok(respond::long(&api, list).await)
}
