//! Responses: JSON documents, plain text, and errors with the matching HTTP status.

use axum::body::{Body, HttpBody};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderName, HeaderValue, Response, StatusCode};
use prost::Message;
use serde::Serialize;
use tonic::Code;

use crate::api::{Api, ApiError, offload};
use lograft_proto::{FOUND_MOD_REVISION, OUTCOME, v1};

/// A document with a line break at the end, for terminals.
pub(super) fn json(status: StatusCode, document: &impl Serialize) -> Response<Body> {
    let mut bytes = serde_json::to_vec(document)
        .expect("our documents have text keys and nothing that fails to serialize");
    bytes.push(b'\n');
    with_type(status, "application/json", bytes.into())
}

/// The document of what a client has asked for. A long one is written on another thread.
pub(super) async fn long(api: &Api, message: impl Message + Serialize + 'static) -> Response<Body> {
    offload(api.tenant(), message.encoded_len(), move || json(StatusCode::OK, &message)).await
}

/// The same for a List that asked only for keys.
pub(super) async fn keys_only(api: &Api, list: v1::ListResponse) -> Response<Body> {
    let size_bytes = list.encoded_len();
    offload(api.tenant(), size_bytes, move || json(StatusCode::OK, &lograft_proto::json::keys_only(&list)))
        .await
}

/// A stored value, as it is.
pub(super) fn value(kv: &v1::KeyValue) -> Response<Body> {
    if kv.value_bytes.is_empty() {
        text(StatusCode::OK, kv.value.clone())
    } else {
        with_type(StatusCode::OK, "application/octet-stream", kv.value_bytes.clone().into())
    }
}

/// Plain text.
pub(super) fn text(status: StatusCode, text: String) -> Response<Body> {
    with_type(status, "text/plain; charset=utf-8", text.into())
}

/// No body.
pub(super) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// The response to HEAD: that to GET without its body, but with its length.
pub(super) fn without_body(response: Response<Body>) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    // A 304 response to GET has no body either, and thus no length.
    if let (Some(bytes), true) = (body.size_hint().exact(), parts.status != StatusCode::NOT_MODIFIED) {
        parts.headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes));
    }
    Response::from_parts(parts, Body::empty())
}

/// A response whose body is produced over time. Without `X-Accel-Buffering: no`, nginx holds it back until its buffer is
/// full.
pub(super) fn stream(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = with_type(StatusCode::OK, content_type, body);
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

pub(super) fn with_type(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[derive(Serialize)]
struct ErrorDoc<'a> {
    code: &'a str,
    message: &'a str,
}

fn document(fault: &ApiError) -> ErrorDoc<'_> {
    ErrorDoc { code: code_name(fault.code), message: &fault.message }
}

/// An error as a document in one line, for a response that has begun.
pub(super) fn fault_document(fault: &ApiError) -> String {
    serde_json::to_string(&document(fault)).expect("its parts are text")
}

/// An error, with the outcome of a write in the headers.
pub(super) fn fault(fault: &ApiError) -> Response<Body> {
    let mut response = json(http_status(fault), &document(fault));
    let headers = response.headers_mut();
    if let Some(certainty) = fault.certainty {
        headers.insert(HeaderName::from_static(OUTCOME), HeaderValue::from_static(certainty.as_str()));
    }
    if let Some(found) = fault.found {
        headers.insert(HeaderName::from_static(FOUND_MOD_REVISION), HeaderValue::from(found.get()));
    }
    response
}

fn http_status(fault: &ApiError) -> StatusCode {
    match fault.code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => StatusCode::PRECONDITION_FAILED,
        Code::ResourceExhausted if fault.disk_full => StatusCode::INSUFFICIENT_STORAGE,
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

/// The code's name, as the gRPC documentation spells it.
pub(crate) const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}
