//! etcd's JSON gateway: every method of [`METHODS`] as `POST /v3/…`, in protobuf's JSON mapping.
//!
//! The body of a stream is a sequence of documents in both directions. Statuses and errors have the form that
//! grpc-gateway gives them in etcd.

mod documents;
mod json;
mod known_fields;

use std::future::ready;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{self, Request, Response, StatusCode};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use lograft_service::{Error, Reason};
use prost_reflect::MessageDescriptor;
use serde_json::json;
use tonic::{Code, Status};

use super::error::{Failure, status};
use super::grpc::not_offered;
use super::output::{Encoded, Output, Piece};
use super::{Kind, METHODS, Method, Responses};
use crate::call::{Admit, Audience, Call};
use crate::grpc::transport::{Messages, PREFIX_BYTES, read_ahead};
use crate::http::body::{self, BodyLimit};
use crate::http::{foreign_origin, is_foreign, protect_from_browsers, respond};
use crate::session::{Served, Session, WholeFrames};

const JSON: &str = "application/json";

/// How many times larger than its protobuf message a request may be. Base64 adds a third; the rest is for field names,
/// escapes and whitespace.
const JSON_FACTOR: usize = 2;

/// The gateway paths of the methods that are not served, with their gRPC names.
const NOT_OFFERED: &[(&str, &str)] = &[
    ("/cluster/member/add", "Cluster/MemberAdd"),
    ("/cluster/member/remove", "Cluster/MemberRemove"),
    ("/cluster/member/update", "Cluster/MemberUpdate"),
    ("/cluster/member/promote", "Cluster/MemberPromote"),
    ("/maintenance/snapshot", "Maintenance/Snapshot"),
    ("/maintenance/downgrade", "Maintenance/Downgrade"),
    ("/auth/enable", "Auth/AuthEnable"),
    ("/auth/disable", "Auth/AuthDisable"),
    ("/auth/user/add", "Auth/UserAdd"),
    ("/auth/user/get", "Auth/UserGet"),
    ("/auth/user/list", "Auth/UserList"),
    ("/auth/user/delete", "Auth/UserDelete"),
    ("/auth/user/changepw", "Auth/UserChangePassword"),
    ("/auth/user/grant", "Auth/UserGrantRole"),
    ("/auth/user/revoke", "Auth/UserRevokeRole"),
    ("/auth/role/add", "Auth/RoleAdd"),
    ("/auth/role/get", "Auth/RoleGet"),
    ("/auth/role/list", "Auth/RoleList"),
    ("/auth/role/delete", "Auth/RoleDelete"),
    ("/auth/role/grant", "Auth/RoleGrantPermission"),
    ("/auth/role/revoke", "Auth/RoleRevokePermission"),
];

/// Returns a path of the gateway without its version prefix; `None` for any other path.
pub(super) fn strip_prefix(path: &str) -> Option<&str> {
    ["/v3", "/v3beta"]
        .iter()
        .find_map(|prefix| path.strip_prefix(prefix).filter(|rest| rest.starts_with('/')))
}

pub(super) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    let served = match route(&request) {
        Ok(method) => {
            let timeout = method.timeout(request.headers());
            let handler = move |call, parts, body| async move {
                let response = exchange(method, call, parts, body).await;
                Ok(response.unwrap_or_else(|failure| status_response(&failure.status())))
            };
            session.exchange(method.admit(), timeout, request, error_response, handler).boxed()
        }
        Err(error) => {
            let admit =
                Admit { label: "other", audience: Audience::Public, is_stream: false, extra_bytes: 0 };
            session.exchange(admit, None, request, error_response, |_, _, _| ready(Err(error))).boxed()
        }
    };
    Box::pin(served.map(|mut served| {
        protect_from_browsers(served.response.headers_mut());
        served
    }))
}

fn route(request: &Request<Body>) -> Result<&'static Method, Error> {
    let upgrade = request.headers().get(http::header::UPGRADE);
    if upgrade.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket")) {
        let message =
            "WebSockets are not supported: send a POST to this path, and read the response as a stream";
        return Err(Error::new(Reason::UnknownMethod, message));
    }
    if is_foreign(request.method(), request.headers(), request.uri()) {
        return Err(foreign_origin());
    }
    let path = strip_prefix(request.uri().path()).unwrap_or_default();
    match METHODS.iter().find(|method| method.gateway.contains(&path)) {
        Some(method) if request.method() == http::Method::POST => Ok(method),
        Some(_) => Err(Error::new(Reason::UnknownMethod, "Method Not Allowed")),
        None => Err(match NOT_OFFERED.iter().find(|(known, _)| *known == path) {
            Some((_, name)) => not_offered(&format!("/etcdserverpb.{name}")),
            None => Error::new(Reason::NotFound, "Not Found"),
        }),
    }
}

async fn exchange(
    method: &'static Method,
    mut call: Call,
    parts: Parts,
    body: Body,
) -> Result<Response<Body>, Failure> {
    let descriptor = json::descriptor(method);
    let requests = read_requests(method, descriptor.input(), &mut call, &parts, body).await?;
    let body = match method.call(call.clone(), requests).await? {
        Output::Message(Encoded(message)) => {
            let message = message.slice(PREFIX_BYTES..);
            Body::from(json::offload_write(&call, descriptor.output(), message, ["", ""]).await)
        }
        Output::Large { skeleton, scans } => {
            // The status is sent first, so a later error aborts the response.
            Body::from_stream(json::write_large(call, descriptor.output(), skeleton, scans).await)
        }
        Output::Stream(messages) => return stream_response(call, descriptor.output(), messages).await,
    };
    Ok(respond::with_type(StatusCode::OK, JSON, body))
}

/// Returns the requests of a call as encoded messages, which have the same size limit as over gRPC.
async fn read_requests(
    method: &Method,
    descriptor: MessageDescriptor,
    call: &mut Call,
    parts: &Parts,
    body: Body,
) -> Result<Messages<Bytes>, Error> {
    let max_bytes = method.limit.bytes(call.limits());
    let parse = move |text: &[u8]| match json::parse(descriptor.clone(), text)? {
        message if message.len() <= max_bytes => Ok(message),
        message => Err(Error::rejected(
            Reason::RequestTooLarge,
            format!("request is {} bytes, the limit is {max_bytes}", message.len()),
        )),
    };
    if method.kind == Kind::Bidirectional {
        return Ok(call.metered(documents::split(read_ahead(call, body), JSON_FACTOR * max_bytes, parse)));
    }
    let text = body::read(call, BodyLimit::Bytes(JSON_FACTOR * max_bytes), parts, body).await?;
    let message = call.offload(text.len(), move || parse(&text)).await?;
    Ok(stream::iter([Ok(message)]).boxed())
}

/// Returns a response with one line for each message, and a last line for an error.
///
/// The head waits for the first message, because clients expect an early error as the HTTP status.
async fn stream_response(
    call: Call,
    descriptor: MessageDescriptor,
    mut messages: Responses<Piece>,
) -> Result<Response<Body>, Failure> {
    let messages = match messages.next().await.transpose()? {
        Some(first) => stream::iter([Ok(first)]).chain(messages).boxed(),
        None => stream::empty().boxed(),
    };
    let lines = stream::unfold(Some((call, descriptor, messages, false)), |state| async {
        let (call, descriptor, mut messages, is_within_line) = state?;
        Some(match messages.next().await? {
            Ok(piece) => {
                let text = json::write_piece(&call, descriptor.clone(), piece).await;
                let is_within_line = !text.ends_with(b"\n");
                (Ok(text), Some((call, descriptor, messages, is_within_line)))
            }
            // The line cannot be completed, so abort the response.
            Err(failure) if is_within_line => (Err(failure.status()), None),
            Err(failure) => (Ok(error_line(&failure.status())), None),
        })
    });
    let mut response = respond::stream(JSON, Body::from_stream(lines));
    // Some clients parse each HTTP chunk as one document. Only a large revision takes several.
    response.extensions_mut().insert(WholeFrames);
    Ok(response)
}

pub(super) fn error_response(error: &Error) -> Response<Body> {
    status_response(&status(error))
}

/// Clients of etcd 3.5 read the text from `error`, and those of 3.6 from `message`.
fn status_response(status: &Status) -> Response<Body> {
    let (code, message) = (status.code(), status.message());
    let document = json!({ "error": message, "code": i32::from(code), "message": message });
    let mut response = respond::with_type(http_status(code), JSON, document.to_string().into());
    response.headers_mut().extend(status.metadata().clone().into_headers());
    response
}

/// Returns the line that ends a stream with an error. It has the fields of both etcd 3.5 and 3.6.
fn error_line(status: &Status) -> Bytes {
    let (code, http) = (i32::from(status.code()), http_status(status.code()));
    let error = json!({
        "code": code,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason(),
        "message": status.message(),
    });
    format!("{}\n", json!({ "error": error })).into()
}

/// The HTTP status that grpc-gateway gives to a code.
const fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
