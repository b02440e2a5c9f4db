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
use super::{operations, respond};
use lograft_proto::json::parse_txn;
use lograft_proto::v1;

/// Executes the transaction in the request body.
pub(super) async fn txn(call: Call, parts: Parts, _: Query, body: Bytes) -> HandlerResult {
    let mut txn = body::decode(&call, body, |text| parse_txn(text).map_err(|error| shorten(&error))).await?;
    add_request_id(&parts, &mut txn.request_id)?;
    Ok(respond::long(&call, call.clone().txn(txn).await?).await)
}

/// Sets the request id of a body to the `Idempotency-Key`, if there is one.
pub(super) fn add_request_id(parts: &Parts, in_body: &mut String) -> Result<(), Error> {
    let request_id = request_id(&parts.headers)?;
    if request_id.is_empty() {
        return Ok(());
    }
    if !in_body.is_empty() && *in_body != request_id {
        return Err(Error::invalid(
            "the Idempotency-Key and the request_id of the transaction differ: give one of them",
        ));
    }
    *in_body = request_id;
    Ok(())
}

/// Removes all keys of a range.
pub(super) async fn delete_range(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request_id = request_id(&parts.headers)?;
    let delete = v1::DeleteRangeRequest { request_id, ..query.request(&operations::DELETE_RANGE)? };
    Ok(respond::long(&call, call.clone().delete_range(delete).await?).await)
}
