//! etcd's JSON gateway: etcd's methods as `POST /v3/…`, in protobuf's JSON mapping.
//!
//! The body of a stream is a sequence of documents in both directions. Statuses and errors have the form that
//! grpc-gateway gives them in etcd.

mod documents;
mod json;
mod known_fields;
mod range;
pub mod websocket;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{self, Request, Response, StatusCode};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use lograft_api::call::Call;
use lograft_api::decode_guard::{MAX_FIELDS, admit_json, max_fields, max_json_fields};
use lograft_api::grpc::transport::{PREFIX_BYTES, read_ahead};
use lograft_api::http::body::{self, BodyLimit};
use lograft_api::http::{foreign_origin, is_foreign, protect_from_browsers, respond};
use lograft_api::method::Handler;
use lograft_api::{Served, Session, WholeFrames};
use lograft_service::{Error, Reason};
use prost_reflect::MessageDescriptor;
use serde_json::json;
use tonic::{Code, Status};

use crate::error::status;
use crate::methods::{METHODS, Method};
use crate::output::{Output, Piece};
use crate::{admit, gateway_path, not_offered};

const JSON: &str = "application/json";

/// How many times larger than its protobuf message a request may be. Base64 adds a third; the rest is for field names,
/// escapes and whitespace.
const JSON_FACTOR: usize = 2;

pub(crate) fn serve(session: Session, request: Request<Body>) -> BoxFuture<'static, Served> {
    let method = route(&request, request.method());
    let admit = admit(method.as_ref().ok().copied(), request.headers());
    let served =
        session.exchange(admit, request, error_response, |call, parts, body| run(method, call, parts, body));
    Box::pin(served.map(|mut served| {
        protect_from_browsers(served.response.headers_mut());
        served
    }))
}

fn route(request: &Request<Body>, verb: &http::Method) -> Result<&'static Method, Error> {
    if is_foreign(verb, request.headers(), request.uri()) {
        return Err(foreign_origin());
    }
    let path = gateway_path(request.uri().path()).unwrap_or_default();
    match METHODS.iter().find(|method| method.gateway.contains(&path)) {
        Some(method) if verb == http::Method::POST => Ok(method),
        Some(_) => Err(Error::new(Reason::UnknownMethod, "Method Not Allowed")),
        None if path == "/maintenance/downgrade" => Err(not_offered("/etcdserverpb.Maintenance/Downgrade")),
        None => Err(Error::new(Reason::NotFound, "Not Found")),
    }
}

async fn run(
    method: Result<&'static Method, Error>,
    mut call: Call,
    parts: Parts,
    body: Body,
) -> Result<Response<Body>, Error> {
    let method = method?;
    let descriptor = json::descriptor(method);
    let input = descriptor.input();
    let max_bytes = method.limit.bytes(call.limits());
    let max_fields = max_fields(call.limits());
    // A method without nesting has no long lists, and the messages of a stream are decoded on this thread.
    let max_json_fields = if method.nesting.is_some() { max_json_fields(call.limits()) } else { MAX_FIELDS };
    let context = call.context.clone();

    let parse = move |text: &[u8]| {
        let _memory = admit_json(&context, text, max_json_fields)?;
        let message = json::parse(input.clone(), text)?;
        // The encoded message has the same size limit as over gRPC.
        if message.len() > max_bytes {
            let why = format!("request is {} bytes, the limit is {max_bytes}", message.len());
            return Err(Error::rejected(Reason::RequestTooLarge, why));
        }
        method.check(message, max_fields)
    };

    let running = match method.handler {
        Handler::Single(handler) => {
            let text = body::read(&mut call, BodyLimit::Bytes(JSON_FACTOR * max_bytes), &parts, body).await?;
            let message = call.offload(text.len(), move || parse(&text)).await?;
            handler(call.clone(), &message)?
        }
        Handler::Stream(handler) => {
            let messages = documents::split(read_ahead(&call, body), JSON_FACTOR * max_bytes, parse);
            handler(call.clone(), call.metered(messages))
        }
        Handler::Pipeline | Handler::Health | Handler::Reflection => {
            unreachable!("only etcd's methods have a path in the gateway")
        }
    };

    let response = match running.await {
        Ok(output) => json_response(call, descriptor.output(), output).await,
        Err(status) => Err(status),
    };
    Ok(response.unwrap_or_else(|status| status_response(&status)))
}

async fn json_response(
    call: Call,
    descriptor: MessageDescriptor,
    output: Output,
) -> Result<Response<Body>, Status> {
    let body = match output {
        Output::Message(message) => {
            let message = message.slice(PREFIX_BYTES..);
            Body::from(json::offload_write(&call, descriptor, message, ["", ""]).await)
        }
        Output::Large { skeleton, scans } => {
            // The status is sent first, so a later error aborts the response.
            Body::from_stream(json::write_large(call, descriptor, skeleton, scans).await)
        }
        Output::Stream(messages) => return stream_response(call, descriptor, messages).await,
    };
    Ok(respond::with_type(StatusCode::OK, JSON, body))
}

/// Returns a response with one line for each message, and a last line for an error.
///
/// The head waits for the first message, because clients expect an early error as the HTTP status.
async fn stream_response(
    call: Call,
    descriptor: MessageDescriptor,
    pieces: BoxStream<'static, Result<Piece, Status>>,
) -> Result<Response<Body>, Status> {
    let mut messages = pieces.map_ok(|piece| stream::iter(piece.split()).map(Ok::<_, Status>)).try_flatten();
    let messages = match messages.next().await.transpose()? {
        Some(first) => stream::iter([Ok(first)]).chain(messages).boxed(),
        None => stream::empty().boxed(),
    };

    let writer = LineWriter { call, descriptor, messages, is_within_line: false };
    let lines = stream::unfold(Some(writer), |writer| async move { writer?.write_next().await });
    let mut response = respond::stream(JSON, Body::from_stream(lines));
    // Some clients parse each HTTP chunk as one document. Only a large revision takes several.
    response.extensions_mut().insert(WholeFrames);
    Ok(response)
}

/// Writes the messages of a stream as lines of JSON.
struct LineWriter {
    call: Call,
    descriptor: MessageDescriptor,
    messages: BoxStream<'static, Result<Piece, Status>>,
    is_within_line: bool,
}

impl LineWriter {
    /// Returns the next chunk of the body, and the writer of the rest. Nothing follows an error.
    async fn write_next(mut self) -> Option<(Result<Bytes, Status>, Option<Self>)> {
        let piece = match self.messages.next().await? {
            Ok(piece) => piece,
            // The line cannot be completed, so abort the response.
            Err(status) if self.is_within_line => return Some((Err(status), None)),
            Err(status) => return Some((Ok(error_line(&status)), None)),
        };

        let text = json::write_piece(&self.call, self.descriptor.clone(), piece).await;
        self.is_within_line = !text.ends_with(b"\n");
        Some((Ok(text), Some(self)))
    }
}

pub(crate) fn error_response(error: &Error) -> Response<Body> {
    status_response(&status(error))
}

/// Clients of etcd 3.5 read the text from `error`, and those of 3.6 from `message`.
fn status_response(status: &Status) -> Response<Body> {
    let code = status.code();
    let message = status.message();
    let document = json!({ "error": message, "code": i32::from(code), "message": message });
    let mut response = respond::with_type(http_status(code), JSON, document.to_string().into());
    response.headers_mut().extend(status.metadata().clone().into_headers());
    response
}

/// Returns the line that ends a stream with an error. It has the fields of both etcd 3.5 and 3.6.
fn error_line(status: &Status) -> Bytes {
    let code = i32::from(status.code());
    let http = http_status(status.code());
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
