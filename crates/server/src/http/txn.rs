//! Several operations at once.

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Request, Response};

use super::body;
use super::keys::request_id;
use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};
use lograft_proto::json::parse_txn;
use lograft_proto::v1;

/// Carries out the transaction in the body.
pub(super) async fn txn(api: Api, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    Query::parse(request.uri().query(), &[])?;
    let request_id = request_id(request.headers())?;
    let body = match body::document(request, api.limits(), api.limits().max_request_bytes).await {
        Ok(body) => body,
        Err(error) => return error.respond(),
    };
    let mut txn = parse_txn(&body).map_err(ApiError::invalid)?;
    if !request_id.is_empty() {
        if !txn.request_id.is_empty() && txn.request_id != request_id {
            let why = "the Idempotency-Key and the request_id of the transaction differ: give one of them";
            return Err(ApiError::invalid(why));
        }
        txn.request_id = request_id;
    }
    Ok(respond::long(&api, api.txn(txn, None).await?).await)
}

/// Removes all keys of a range.
pub(super) async fn delete_range(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    let query = Query::parse(
        parts.uri.query(),
        &["prefix", "start", "end", "limit", "prev_kv", "if_lease", "issued_revision"],
    )?;
    let delete = v1::DeleteRangeRequest {
        prefix_bytes: query.bytes("prefix"),
        start_bytes: query.key("start")?,
        end_bytes: query.key("end")?,
        limit: query.number("limit")?.map_or(0, |limit| u32::try_from(limit).unwrap_or(u32::MAX)),
        prev_kv: query.flag("prev_kv")?,
        if_lease: query.number("if_lease")?,
        request_id: request_id(&parts.headers)?,
        issued_revision: query.number("issued_revision")?.unwrap_or_default(),
        ..Default::default()
    };
    Ok(respond::long(&api, api.delete_range(delete, None).await?).await)
}
