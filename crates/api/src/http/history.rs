//! The HTTP handlers for `/v1/history`, `/v1/diff` and `/v1/undo`.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use lograft_proto::json::{changes_without_values, diff_without_values};
use lograft_proto::v1;
use lograft_service::{Error, validate};
use prost::Message;
use tokio_stream::StreamExt;

use super::HandlerResult;
use super::query::Query;
use super::respond::{self, EVENT_STREAM};
use crate::call::Call;

/// Builds a request from the parameters that select keys and a period. The requests share these fields, but no type.
macro_rules! selection {
    ($request:ident, $query:ident) => {
        v1::$request {
            key_bytes: $query.key("key")?,
            prefix_bytes: $query.bytes("prefix"),
            start_bytes: $query.key("start")?,
            end_bytes: $query.key("end")?,
            from_revision: $query.number("from_revision")?.unwrap_or_default(),
            since_ms: since_ms(&$query)?,
            since_time_ms: $query.number("since_time_ms")?.unwrap_or_default(),
            to_revision: $query.number("to_revision")?.unwrap_or_default(),
            ..Default::default()
        }
    };
}

/// Lists the changes of a key or range, newest first.
pub(super) async fn changes(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let values = query.flag("values")?;
    let selection = selection!(ChangesRequest, query);
    let request = v1::ChangesRequest {
        limit: validate::list_limit(query.number("limit")?.unwrap_or_default())?,
        values,
        user: query.text("user")?.unwrap_or_default().to_owned(),
        no_locks: query.flag("no_locks")?,
        page_token: query.text("page_token")?.unwrap_or_default().to_owned(),
        serializable: query.flag("serializable")?,
        ..selection
    };
    let page = call.clone().changes(request).await?;
    if values {
        return Ok(respond::long(&call, page).await);
    }
    let size_bytes = page.encoded_len();
    Ok(call.offload(size_bytes, move || respond::json(StatusCode::OK, &changes_without_values(&page))).await)
}

/// Lists the keys that differ between two revisions.
pub(super) async fn diff(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let keys_only = query.flag("keys_only")?;
    let selection = selection!(DiffRequest, query);
    let request = v1::DiffRequest {
        limit: validate::list_limit(query.number("limit")?.unwrap_or_default())?,
        keys_only,
        start_after_bytes: query.bytes("start_after"),
        serializable: query.flag("serializable")?,
        ..selection
    };
    let page = call.clone().diff(request).await?;
    if !keys_only {
        return Ok(respond::long(&call, page).await);
    }
    let size_bytes = page.encoded_len();
    Ok(call.offload(size_bytes, move || respond::json(StatusCode::OK, &diff_without_values(&page))).await)
}

/// Reverts the changes of a period, and streams the progress as Server-Sent Events.
pub(super) async fn undo(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let selection = selection!(UndoRequest, query);
    let request = v1::UndoRequest {
        prefix_bytes: query.key("prefix")?,
        revision: query.number("revision")?.unwrap_or_default(),
        dry_run: query.flag("dry_run")?,
        ..selection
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

/// Returns the size and extent of the history.
pub(super) async fn status(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let number = |name| query.number(name).map(Option::unwrap_or_default);
    let request = v1::HistoryStatusRequest {
        prefix_bytes: query.bytes("prefix"),
        replaced_keys: number("replaced_keys")?,
        replaced_bytes: number("replaced_bytes")?,
        ..Default::default()
    };
    Ok(respond::json(StatusCode::OK, &call.history_status(request).await?))
}

/// Sets the limit of the history. The parameter is required, because a return to the default may discard history.
pub(super) async fn set_limit(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let limit_bytes = query.number("limit_bytes")?;
    let limit_bytes = limit_bytes
        .ok_or_else(|| Error::invalid("parameter limit_bytes is required: pass 0 for the default limit"))?;
    let request = v1::SetHistoryLimitRequest { limit_bytes };
    Ok(respond::json(StatusCode::OK, &call.set_history_limit(request).await?))
}

/// Discards the history before a revision.
pub(super) async fn compact(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let revision = query.number("revision")?.unwrap_or_default();
    Ok(respond::json(StatusCode::OK, &call.compact(v1::CompactRequest { revision }).await?))
}

/// Returns `since_ms`, which `since` may also give as a duration such as `10m`; 0 if both are absent.
fn since_ms(query: &Query) -> Result<u64, Error> {
    Ok(query.duration_ms("since", "since_ms")?.unwrap_or_default())
}
