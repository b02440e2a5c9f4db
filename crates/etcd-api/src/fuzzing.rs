//! A fuzz target for `testing/fuzz-targets` that sends arbitrary bytes as requests of etcd's API.

use std::future::pending;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{Request, StatusCode};
use futures_util::StreamExt;
use lograft_api::Session;
use lograft_api::fuzzing::{keeps_to, run};
use lograft_api::grpc::transport::prefix;
use lograft_node::config::limits::Limits;
use lograft_service::Reason;
use serde_json::Value;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::error::REASON;
use crate::{gateway_path, is_etcd_path};

/// The most requests sent from one input.
const MAX_REQUESTS: usize = 8;

/// The time after which a call counts as waiting, like an idle watch or a contended lock. The clock is paused, and
/// advances only when no task can run.
const IDLE_TIMEOUT: Duration = Duration::from_millis(10);

/// The errors that etcd, too, reports with the code UNKNOWN and the status 500. Any other is an internal error.
const UNKNOWN_ERRORS: [&str; 4] = [
    "\"leader\" field must be provided",
    "mutex: session is expired",
    "election: not leader",
    "election: no leader",
];

/// Sends each line of the input as a request: a path, a space and a body. The body is JSON for a path of the gateway,
/// and a protobuf message for any other. Returns a label for the outcome of the last request.
///
/// Asserts that no request causes an internal error, that no request over a limit reaches the node, and that the
/// gateway responds with well-formed JSON.
pub fn etcd(bytes: &[u8]) -> &'static str {
    let limits = Limits { max_key_bytes: 24, max_value_bytes: 64, ..Limits::default() };
    run(limits, async |session, script| {
        let mut reached = "no request";
        for request in bytes.split(|byte| *byte == b'\n').filter_map(parse).take(MAX_REQUESTS) {
            reached = exchange(session, request).await;
        }
        script.seen().iter().for_each(|(request, _)| keeps_to(request, &limits));
        reached
    })
}

/// Sends the input as HTTP requests to any API of the client port: see [`lograft_api::http::fuzzing::http`].
pub fn http(bytes: &[u8]) -> &'static str {
    let is_other =
        |request: &Request<_>| is_etcd_path(request.uri().path()) || lograft_api::grpc::is_grpc(request);
    lograft_api::http::fuzzing::http(bytes, is_other, exchange)
}

fn parse(line: &[u8]) -> Option<Request<Body>> {
    let mut parts = line.splitn(2, |byte| *byte == b' ');
    let path = str::from_utf8(parts.next()?).ok()?;
    let body = parts.next()?;
    let request = if gateway_path(path).is_some() {
        Request::post(path).body(body.to_vec().into())
    } else {
        let framed = [&prefix(u32::try_from(body.len()).ok()?), body].concat();
        Request::post(path).header(CONTENT_TYPE, "application/grpc").body(framed.into())
    };
    request.ok().filter(|request| is_etcd_path(request.uri().path()))
}

/// Returns the output of `future`, or `None` if it waits for something that will not happen.
async fn unless_waiting<T>(future: impl Future<Output = T>) -> Option<T> {
    timeout(IDLE_TIMEOUT, future).await.ok()
}

/// Sends a request of the gateway or of gRPC, and checks as much of the response as arrives without waiting.
async fn exchange(session: &Session, request: Request<Body>) -> &'static str {
    let is_grpc = lograft_api::grpc::is_grpc(&request);
    let has_deadline = lograft_api::grpc::deadline::timeout(request.headers()).is_some();
    let serve = if crate::accepts(session, &request) { crate::serve } else { Session::serve };
    let Some(served) = unless_waiting(serve(session, request)).await else {
        // A cancelled lock request deletes its key, which must not overlap with the next request.
        unless_waiting(pending::<()>()).await;
        return "waiting";
    };
    let (head, body) = served.response.into_parts();
    let mut frames = body.into_data_stream();
    let mut text = Vec::new();
    while let Some(Some(frame)) = unless_waiting(frames.next()).await {
        text.extend(frame.expect("an error is sent in the body"));
    }
    // The code does not identify an internal error: etcd has errors of its own with the code UNKNOWN.
    assert!(head.headers.get(REASON).is_none_or(|reason| reason != Reason::Internal.as_str()), "{head:?}");
    if is_grpc {
        return if head.headers.contains_key(Status::GRPC_STATUS) { "grpc error" } else { "grpc" };
    }
    let documents = serde_json::Deserializer::from_slice(&text).into_iter::<Value>();
    let documents: Vec<_> = documents.map(|document| document.expect("a response is JSON")).collect();
    if head.status != StatusCode::OK {
        let [error] = &documents[..] else { panic!("an error is one document: {documents:?}") };
        assert_eq!(error["error"], error["message"]);
        assert_eq!(head.status, expected_status(error, has_deadline), "{error}");
        return "error";
    }
    match &documents[..] {
        [] => "empty stream",
        [only] if only["result"].is_null() && only["error"].is_null() => "ok",
        [results @ .., last] => {
            assert!(results.iter().all(|line| line["result"].is_object()), "{documents:?}");
            if !last["result"].is_object() {
                let error = &last["error"];
                assert_eq!(error["http_code"], expected_status(error, has_deadline).as_u16(), "{error}");
            }
            "stream"
        }
    }
}

/// The HTTP status that belongs to an error of the gateway. Panics if a healthy node must not return that error.
fn expected_status(error: &Value, has_deadline: bool) -> StatusCode {
    let code = error["code"].as_i64().and_then(|code| i32::try_from(code).ok()).expect("a numeric code");
    let message = error["message"].as_str().expect("a message");
    match Code::from_i32(code) {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        // An earlier request has given the user's role a quota.
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown if UNKNOWN_ERRORS.contains(&message) => StatusCode::INTERNAL_SERVER_ERROR,
        // The method is not offered, or the request is not a POST.
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable if has_deadline => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded if has_deadline => StatusCode::GATEWAY_TIMEOUT,
        _ => panic!("unexpected error: {error}"),
    }
}

#[test]
fn the_corpus_reaches_every_outcome() {
    lograft_fuzz_helpers::play("etcd", etcd, &["ok", "error", "stream", "waiting", "grpc", "grpc error"]);
}

#[test]
fn the_corpus_reaches_every_status() {
    let native = ["2xx", "304", "400", "404", "405", "412", "413", "415", "503", "no request"];
    let others = ["ok", "error", "stream", "waiting", "grpc", "grpc error"];
    lograft_fuzz_helpers::play("http", http, &[&native[..], &others].concat());
}
