//! Changes as Server-Sent Events (the `text/event-stream` of the HTML standard), which every browser understands.
//!
//! The id of an event encodes the watch's position in the change history. A disconnected client resumes on any node by
//! sending that id as `Last-Event-ID`. A browser's `EventSource` does so automatically.

use super::{HandlerResult, operations};
use crate::call::Call;
use crate::v1::watch_response;
use lograft_service::{Error, quote};
use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::CACHE_CONTROL;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use tokio_stream::StreamExt;

use super::query::Query;
use super::respond::{self, EVENT_STREAM};
use lograft_kv::Position;
use lograft_proto::v1;

/// Starts a watch.
pub(super) async fn get(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    let watch = v1::WatchRequest {
        from_revision: query.number("from")?.unwrap_or(0),
        position: last_event_id(&parts.headers)?,
        // Progress notifications also act as keep-alives for the client and any proxies.
        progress: true,
        ..query.request(&operations::WATCH)?
    };
    let events = call.watch_batches(watch).await?.then(move |batch| {
        let call = call.clone();
        let bytes = batch.as_ref().map_or(0, |batch| batch.size_bytes);
        let encode = move || event(batch.map(|batch| watch_response(&batch)));
        async move { Ok::<_, Infallible>(call.offload(bytes, encode).await) }
    });
    let mut response = respond::stream(EVENT_STREAM, Body::from_stream(events));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Returns the resume position from `Last-Event-ID`; empty for a new watch.
fn last_event_id(headers: &HeaderMap) -> Result<String, Error> {
    let Some(id) = headers.get("last-event-id") else { return Ok(String::new()) };
    let position = id.to_str().ok().filter(|id| Position::parse(id).is_some());
    position.map(str::to_owned).ok_or_else(|| {
        Error::invalid(format!("Last-Event-ID is {}, but must be the id of an earlier event", quote(id)))
    })
}

/// Encodes a watch response as a Server-Sent Event. An event without data only sets the id; browsers do not dispatch
/// it.
fn event(response: Result<v1::WatchResponse, Error>) -> Bytes {
    let response = match response {
        Ok(response) => response,
        Err(error) => return respond::error_event(&error),
    };
    let id = match response.position.as_str() {
        // The watch has no resume position yet, so send no event id. A client that reconnects then starts again from
        // the revision that it originally requested.
        "" => String::new(),
        position => format!("id: {position}\n"),
    };
    // A response without changes is sent without a `data` line. There are two exceptions, which the client must see: a
    // restart of the watch, and the end of a coalesced diff (a summary of compacted changes).
    if response.events.is_empty() && !response.restart && !response.coalesced {
        // An event needs at least one line, so send an SSE comment if there is no id.
        return if id.is_empty() { ":\n\n".into() } else { (id + "\n").into() };
    }
    respond::data_event(&id, &response)
}
