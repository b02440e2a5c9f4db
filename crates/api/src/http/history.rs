//! The HTTP handlers for `/v1/history`, `/v1/diff` and `/v1/undo`.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use lograft_proto::json::{changes_without_values, diff_without_values};
use lograft_proto::v1;
use lograft_service::Error;
use prost::Message;
use tokio_stream::StreamExt;

use super::query::Query;
use super::respond::{self, EVENT_STREAM};
use super::{HandlerResult, operations};
use crate::call::Call;

/// Lists the changes of a key or range, newest first.
pub(super) async fn changes(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::ChangesRequest { since_ms: since_ms(&query)?, ..query.request(&operations::CHANGES)? };
    let values = request.values;
    let page = call.clone().changes(request).await?;
    if values {
        return Ok(respond::long(&call, page).await);
    }
    let size_bytes = page.encoded_len();
    Ok(call.offload(size_bytes, move || respond::json(StatusCode::OK, &changes_without_values(&page))).await)
}

/// Lists the keys that differ between two revisions.
pub(super) async fn diff(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::DiffRequest { since_ms: since_ms(&query)?, ..query.request(&operations::DIFF)? };
    let keys_only = request.keys_only;
    let page = call.clone().diff(request).await?;
    if !keys_only {
        return Ok(respond::long(&call, page).await);
    }
    let size_bytes = page.encoded_len();
    Ok(call.offload(size_bytes, move || respond::json(StatusCode::OK, &diff_without_values(&page))).await)
}

/// Reverts the changes of a period, and streams the progress as Server-Sent Events.
pub(super) async fn undo(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::UndoRequest {
        prefix_bytes: query.key("prefix")?,
        since_ms: since_ms(&query)?,
        ..query.request(&operations::UNDO)?
    };
    let events = call.clone().undo(request).await?.then(move |progress| {
        let call = call.clone();
        let bytes = progress.as_ref().map_or(0, Message::encoded_len);
        let encode = move || match progress {
            Ok(progress) => respond::data_event("", &progress),
            Err(error) => respond::error_event(&error),
        };
        async move { Ok::<_, Infallible>(call.offload(bytes, encode).await) }
    });
    Ok(respond::stream(EVENT_STREAM, Body::from_stream(events)))
}

/// Sets the limit of the history. The parameter is required, because a return to the default may discard history.
pub(super) async fn set_limit(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let limit_bytes = query.number("limit_bytes")?;
    let limit_bytes = limit_bytes
        .ok_or_else(|| Error::invalid("parameter limit_bytes is required: pass 0 for the default limit"))?;
    let request = v1::SetHistoryLimitRequest { limit_bytes };
    Ok(respond::json(StatusCode::OK, &call.set_history_limit(request).await?))
}

/// Returns `since_ms`, which `since` may also give as a duration such as `10m`; 0 if both are absent.
fn since_ms(query: &Query) -> Result<u64, Error> {
    Ok(query.duration_ms("since", "since_ms")?.unwrap_or_default())
}
