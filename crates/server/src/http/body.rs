//! The body of a PUT or a POST, read up to its limit.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::header::{CONTENT_LENGTH, EXPECT};
use axum::http::{HeaderMap, Request, Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use lograft_node::limits::Limits;

use super::respond;
use crate::api::check::{self, Invalid};
use crate::api::{ApiError, fields};
use crate::port::body::BodyRefusal;

/// A body over the limit is read and dropped up to this size, so that the client gets a response and not a
/// broken connection.
const DRAIN_BYTES: usize = 16 << 20;

/// A body that was not accepted.
pub(super) enum BodyError {
    /// Larger than its limit.
    TooLarge(Invalid),
    /// Anything else.
    ApiError(ApiError),
}

impl BodyError {
    /// The response to the request.
    pub(super) fn respond(self) -> Result<Response<Body>, ApiError> {
        match self {
            Self::TooLarge(invalid) => {
                let mut response = respond::fault(&invalid.into());
                *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
                Ok(response)
            }
            Self::ApiError(error) => Err(error),
        }
    }
}

/// How long a body may be.
struct Bound<'a> {
    limit_bytes: usize,
    check: &'a (dyn Fn(usize) -> Result<(), Invalid> + Sync),
}

/// Reads the body as a value, in at most the node's request timeout.
pub(super) async fn value(request: Request<Body>, limits: &Limits) -> Result<Bytes, BodyError> {
    let check = |bytes| check::value_bytes(bytes, limits);
    whole(request, limits, &Bound { limit_bytes: limits.max_value_bytes, check: &check })
        .await
        .map(Bytes::from)
}

/// Reads the body as a document of at most this many bytes, in at most the node's request timeout.
pub(super) async fn document(
    request: Request<Body>,
    limits: &Limits,
    limit_bytes: usize,
) -> Result<String, BodyError> {
    let check = |bytes| {
        if bytes > limit_bytes { Err(Invalid::BodyTooLong { bytes, limit: limit_bytes }) } else { Ok(()) }
    };
    let bytes = whole(request, limits, &Bound { limit_bytes, check: &check }).await?;
    fields::check_json(&bytes).map_err(BodyError::ApiError)?;
    String::from_utf8(bytes).map_err(|error| {
        let offset = error.utf8_error().valid_up_to();
        BodyError::ApiError(Invalid::NotUtf8 { field: "the body", offset }.into())
    })
}

async fn whole(request: Request<Body>, limits: &Limits, bound: &Bound<'_>) -> Result<Vec<u8>, BodyError> {
    let declared = declared_bytes(request.headers());
    if let Some(declared) = declared {
        let waits_for_a_word = request.headers().contains_key(EXPECT) || declared > DRAIN_BYTES;
        if let (Err(invalid), true) = ((bound.check)(declared), waits_for_a_word) {
            return Err(BodyError::TooLarge(invalid));
        }
    }
    let timeout = Duration::from_millis(limits.request_timeout_ms);
    let reading = read(request.into_body().into_data_stream(), bound, declared);
    tokio::time::timeout(timeout, reading).await.unwrap_or_else(|_| {
        let message = format!("not applied: the body did not arrive within {} ms", timeout.as_millis());
        Err(BodyError::ApiError(ApiError::too_slow(message)))
    })
}

/// So much room is made for a body before it arrives.
const FIRST_BYTES: usize = 8 << 10;

fn declared_bytes(headers: &HeaderMap) -> Option<usize> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

async fn read(
    mut body: BodyDataStream,
    bound: &Bound<'_>,
    declared: Option<usize>,
) -> Result<Vec<u8>, BodyError> {
    // What is only announced takes no memory: many may announce much.
    let mut received = Vec::with_capacity(declared.unwrap_or(0).min(FIRST_BYTES));
    let mut bytes = 0;
    while let Some(chunk) = body.next().await {
        let chunk = chunk.map_err(|error| match BodyRefusal::find(&error) {
            Some(refused) => BodyError::ApiError(refused.error.clone()),
            None => BodyError::ApiError(ApiError::invalid(format!("the body ended early: {error}"))),
        })?;
        bytes += chunk.len();
        if bytes <= bound.limit_bytes {
            received.extend_from_slice(&chunk);
        } else if bytes > DRAIN_BYTES {
            break;
        }
    }
    (bound.check)(bytes).map_err(BodyError::TooLarge)?;
    Ok(received)
}
