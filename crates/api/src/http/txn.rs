//! Transactions and range deletions over HTTP.

use super::HandlerResult;
use crate::call::Call;
use crate::error::shorten;
use axum::http::request::Parts;
use bytes::Bytes;
use lograft_service::Error;

use super::body;
use super::keys::request_id;
use super::query::Query;
use super::respond;
use lograft_proto::json::parse_txn;
use lograft_proto::v1;

/// Executes the transaction in the request body.
pub(super) async fn txn(call: Call, parts: Parts, _: Query, body: Bytes) -> HandlerResult {
    let request_id = request_id(&parts.headers)?;
    let mut txn = body::decode(&call, body, |text| parse_txn(text).map_err(|error| shorten(&error))).await?;
    if !request_id.is_empty() {
        if !txn.request_id.is_empty() && txn.request_id != request_id {
            let why = "the Idempotency-Key and the request_id of the transaction differ: give one of them";
            return Err(Error::invalid(why));
        }
        txn.request_id = request_id;
    }
    Ok(respond::long(&call, call.clone().txn(txn).await?).await)
}

/// Removes all keys of a range.
pub(super) async fn delete_range(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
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
    Ok(respond::long(&call, call.clone().delete_range(delete).await?).await)
}
