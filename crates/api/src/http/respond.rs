//! Responses: JSON documents, plain text, and errors with the matching HTTP status.

use crate::call::Call;
use crate::error::{code, code_name, metadata, oldest_revision};
use axum::body::{Body, HttpBody};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, Response, StatusCode};
use bytes::Bytes;
use lograft_service::{Error, Reason};
use prost::Message;
use serde::Serialize;
use tonic::Code;

use lograft_proto::v1;

/// The content type of Server-Sent Events.
pub(super) const EVENT_STREAM: &str = "text/event-stream";

/// A JSON response with a trailing newline, for terminals.
pub(super) fn json(status: StatusCode, document: &impl Serialize) -> Response<Body> {
    let mut bytes =
        serde_json::to_vec(document).expect("a response document should always serialize to JSON");
    bytes.push(b'\n');
    with_type(status, "application/json", bytes.into())
}

/// A JSON response for a potentially large message. Large messages are serialized on another thread.
pub(super) async fn long(call: &Call, message: impl Message + Serialize + 'static) -> Response<Body> {
    call.offload(message.encoded_len(), move || json(StatusCode::OK, &message)).await
}

/// A JSON response for a keys-only List. Large lists are serialized on another thread.
pub(super) async fn keys_only(call: &Call, list: v1::ListResponse) -> Response<Body> {
    let size_bytes = list.encoded_len();
    call.offload(size_bytes, move || json(StatusCode::OK, &lograft_proto::json::keys_only(&list))).await
}

/// A response whose body is the raw stored value.
pub(super) fn value(kv: &v1::KeyValue) -> Response<Body> {
    if kv.value_bytes.is_empty() {
        text(StatusCode::OK, kv.value.clone())
    } else {
        with_type(StatusCode::OK, "application/octet-stream", kv.value_bytes.clone().into())
    }
}

pub(super) fn text(status: StatusCode, text: String) -> Response<Body> {
    with_type(status, "text/plain; charset=utf-8", text.into())
}

pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Converts a GET response into a HEAD response: drops the body but keeps its length.
pub(super) fn without_body(response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    // Do not set `Content-Length` for status 304, because the corresponding GET response has no body either.
    if let (Some(bytes), true) = (body.size_hint().exact(), parts.status != StatusCode::NOT_MODIFIED) {
        parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes));
    }
    Response::from_parts(parts, Body::empty())
}

/// Builds a streaming response. It sets `X-Accel-Buffering: no`, because an nginx proxy would otherwise delay the data
/// until its buffer is full.
pub fn stream(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = with_type(StatusCode::OK, content_type, body);
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// A response with a body of this type.
pub fn with_type(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[derive(Serialize)]
struct ErrorDoc<'a> {
    code: &'a str,
    reason: &'a str,
    message: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_revision: Option<u64>,
}

fn document(error: &Error) -> ErrorDoc<'_> {
    ErrorDoc {
        code: code_name(code(error)),
        reason: error.reason.as_str(),
        message: error.message(),
        oldest_revision: oldest_revision(error),
    }
}

/// Encodes a Server-Sent Event with a JSON document as its data. `fields` holds the event's other lines.
pub(super) fn data_event(fields: &str, document: &impl Serialize) -> Bytes {
    let mut event = format!("{fields}data: ").into_bytes();
    serde_json::to_writer(&mut event, document).expect("an event should serialize to JSON");
    event.extend(b"\n\n");
    // Free the spare capacity, because a slow client may keep this buffer alive for a long time.
    event.shrink_to_fit();
    event.into()
}

/// Encodes an error as a Server-Sent Event, for a stream whose headers were already sent.
pub(super) fn error_event(error: &Error) -> Bytes {
    data_event("event: error\n", &document(error))
}

/// The error as a JSON document, with the outcome of a write in the headers.
pub fn error_response(error: &Error) -> Response<Body> {
    let mut response = json(http_status(error), &document(error));
    response.headers_mut().extend(metadata(error).into_headers());
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

pub(super) fn http_status(error: &Error) -> StatusCode {
    match code(error) {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => StatusCode::PRECONDITION_FAILED,
        Code::ResourceExhausted if matches!(error.reason, Reason::DiskFull | Reason::MemoryFull) => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}
