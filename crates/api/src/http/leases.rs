//! The HTTP handlers for `/v1/leases/{id}` and `/v1/ttl/{key}`.

use super::HandlerResult;
use crate::call::Call;
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use lograft_service::{Error, quote};
use lograft_types::LeaseId;

use super::query::{Query, decode};
use super::{operations, respond};
use lograft_proto::v1;

/// The part of a URL path before the lease id.
const PREFIX: &str = "/v1/leases/";

fn id(parts: &Parts) -> Result<u64, Error> {
    let text = parts.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| digits).ok_or_else(|| {
        Error::invalid(format!(
            "{} is not a valid lease id: expected a number, as listed by `GET /v1/leases`",
            quote(text)
        ))
    })
}

/// Renews a lease to its full TTL.
pub(super) async fn keep_alive(call: Call, parts: Parts, _: Query, _: Bytes) -> HandlerResult {
    let kept = call.keep_alive(v1::KeepAliveRequest { id: id(&parts)? }).await?;
    if kept.ttl_ms == 0 {
        return Err(Error::lease_expired(LeaseId::new(kept.id)));
    }
    Ok(respond::json(StatusCode::OK, &kept))
}

/// Revokes a lease.
pub(super) async fn revoke(call: Call, parts: Parts, _: Query, _: Bytes) -> HandlerResult {
    let revoked = call.revoke(v1::RevokeRequest { id: id(&parts)? }).await?;
    Ok(respond::json(StatusCode::OK, &revoked))
}

/// Returns a lease's remaining TTL.
pub(super) async fn time_to_live(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::TimeToLiveRequest { id: id(&parts)?, ..query.request(&operations::TIME_TO_LIVE)? };
    Ok(respond::long(&call, call.clone().time_to_live(request).await?).await)
}

fn key_request(parts: &Parts) -> Result<v1::KeyTtlRequest, Error> {
    let key_bytes = decode("key", parts.uri.path().strip_prefix("/v1/ttl/").unwrap_or_default())?;
    Ok(v1::KeyTtlRequest { key_bytes, ..Default::default() })
}

/// Returns a key's remaining TTL.
pub(super) async fn key_ttl(call: Call, parts: Parts, _: Query, _: Bytes) -> HandlerResult {
    Ok(respond::json(StatusCode::OK, &call.key_ttl(key_request(&parts)?).await?))
}

/// Restarts a key's own TTL.
pub(super) async fn renew_key(call: Call, parts: Parts, _: Query, _: Bytes) -> HandlerResult {
    Ok(respond::json(StatusCode::OK, &call.renew_key(key_request(&parts)?).await?))
}
