//! Reads and decodes the body of a PUT or POST request.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::header::{CONTENT_LENGTH, EXPECT};
use axum::http::request::Parts;
use axum::http::{Response, StatusCode, Version};
use bytes::Bytes;
use futures_util::StreamExt;
use lograft_node::Limits;
use lograft_service::{Error, Reason, validate};
use serde::de::DeserializeOwned;

use super::respond;
use crate::call::Call;
use crate::decode_guard;
use crate::error::shorten;

/// Over HTTP/1.1, a rejected body is read and dropped up to this size, so that the client gets a response instead of a
/// broken connection.
const DRAIN_BYTES: usize = 16 << 20;

/// The size limit for the JSON body of an auth or membership change. 256 KiB fits a role with many permissions, or the
/// largest valid batch of membership changes.
const MAX_DOCUMENT_BYTES: usize = 256 << 10;

/// How large the body of a route may be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyLimit {
    /// The body is not read.
    Empty,
    /// The limit is `--max-value-bytes`.
    Value,
    /// The limit is `--max-request-bytes`.
    Request,
    /// The limit is [`MAX_DOCUMENT_BYTES`], for auth and membership changes.
    Document,
    /// The limit is this many bytes.
    Bytes(usize),
}

impl BodyLimit {
    fn check(self, bytes: usize, limits: &Limits) -> Result<(), Error> {
        let limit = match self {
            Self::Empty => 0,
            Self::Value => return validate::value(bytes, limits),
            Self::Request => limits.max_request_bytes,
            Self::Document => MAX_DOCUMENT_BYTES,
            Self::Bytes(limit) => limit,
        };
        let message = || format!("the body is {bytes} bytes, the limit is {limit}");
        if bytes > limit { Err(Error::rejected(Reason::RequestTooLarge, message())) } else { Ok(()) }
    }
}

/// Reads a whole body, within the limit and the memory of its request.
pub async fn read(call: &mut Call, limit: BodyLimit, parts: &Parts, body: Body) -> Result<Bytes, Error> {
    if limit == BodyLimit::Empty {
        return Ok(Bytes::new());
    }
    let limits = *call.limits();
    let mut body = body.into_data_stream();
    let declared = parts.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let error = match limit.check(declared.unwrap_or(0), &limits) {
        // Do not drain the body if the client is waiting for `100 Continue`, or if the body is too long.
        Err(error) if parts.headers.contains_key(EXPECT) || declared > Some(DRAIN_BYTES) => {
            return Err(error);
        }
        Err(error) => error,
        Ok(()) => match call
            .read_body(&mut body, |_| declared, |received| limit.check(received.len(), &limits))
            .await
        {
            // A value stays in memory while its write waits. Copy it out of its buffer, which may be much larger.
            Ok(body) if limit == BodyLimit::Value => return Ok(Bytes::copy_from_slice(&body)),
            Ok(body) => return Ok(body),
            Err(error) => error,
        },
    };
    if parts.version < Version::HTTP_2 && error.reason != Reason::RequestTimeout {
        if error.reason == Reason::Overloaded {
            // Refused requests must not keep the pool full. The connection limit bounds how many are drained.
            call.context.reservation().release_request();
        }
        let _ =
            tokio::time::timeout(Duration::from_millis(limits.request_timeout_ms), drain(body, DRAIN_BYTES))
                .await;
    }
    Err(error)
}

pub(crate) async fn drain(mut body: BodyDataStream, max_bytes: usize) {
    let mut bytes = 0;
    while bytes <= max_bytes
        && let Some(Ok(frame)) = body.next().await
    {
        bytes += frame.len();
    }
}

/// Converts an error from [`read`] into a response, with status 413 if the body was too large.
pub(super) fn error_response(error: &Error) -> Response<Body> {
    let mut response = respond::error_response(error);
    if matches!(error.reason, Reason::ValueTooLarge | Reason::RequestTooLarge) {
        *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
    }
    response
}

/// Decodes a JSON body with `parse`, on another thread if it is long.
pub(super) async fn decode<T: Send + 'static>(
    call: &Call,
    body: Bytes,
    parse: impl FnOnce(&str) -> Result<T, String> + Send + 'static,
) -> Result<T, Error> {
    let max_fields = decode_guard::max_json_fields(call.limits());
    let context = call.context.clone();
    call.offload(body.len(), move || {
        let _memory = decode_guard::admit_json(&context, &body, max_fields)?;
        let text = str::from_utf8(&body).map_err(|error| super::query::not_utf8("the body", &error))?;
        parse(text).map_err(Error::invalid)
    })
    .await
}

/// Decodes a JSON body. On failure, the error names the expected content (`what`) and shows `example`.
pub(super) async fn document<T: DeserializeOwned + Send + 'static>(
    call: &Call,
    body: Bytes,
    what: &'static str,
    example: &'static str,
) -> Result<T, Error> {
    let explain = move |error: serde_json::Error| {
        format!("the body is not {what} ({}); example: {example}", shorten(&error.to_string()))
    };
    decode(call, body, move |text| serde_json::from_str(text).map_err(explain)).await
}
