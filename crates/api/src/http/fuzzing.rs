//! A fuzz target for `testing/fuzz-targets` that sends arbitrary bytes as HTTP requests to the client port.

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri};
use lograft_node::config::limits::{Limits, MIB};
use tokio_stream::StreamExt;

use super::keys::PREFIX;
use super::query::decode;
use super::respond::EVENT_STREAM;
use crate::Session;
use crate::fuzzing::{keeps_to, run};

/// The most requests sent from one input.
const MAX_REQUESTS: usize = 8;

/// Whether a request is for gRPC or another API.
pub type IsOther = fn(&Request<Vec<u8>>) -> bool;

/// Parses the input as a sequence of requests and sends them. Each has a request line, header lines, an empty line and
/// a body. A line of `---` separates two requests.
///
/// Asserts that no request causes an internal error, that no request over a limit reaches the node, and that a stored
/// value can be read back. `other` sends and checks the requests for which `is_other` holds.
pub fn http(
    bytes: &[u8],
    is_other: IsOther,
    other: impl AsyncFn(&Session, Request<Body>) -> &'static str,
) -> &'static str {
    let limits = Limits { max_key_bytes: 24, max_value_bytes: 64, ..Limits::default() };
    run(limits, async |session, script| {
        let reached = play(session, bytes, is_other, other).await;
        script.seen().iter().for_each(|(request, _)| keeps_to(request, &limits));
        reached
    })
}

async fn play(
    session: &Session,
    bytes: &[u8],
    is_other: IsOther,
    other: impl AsyncFn(&Session, Request<Body>) -> &'static str,
) -> &'static str {
    let mut reached = "no request";
    let mut rest = Some(bytes);
    for _ in 0..MAX_REQUESTS {
        let Some(next) = rest.take() else { break };
        let (one, others) = split_once(next, b"\n---\n");
        rest = others;
        let Some(request) = parse(one) else { continue };
        reached = if is_other(&request) {
            other(session, request.map(Body::from)).await
        } else {
            exchange(session, request).await
        };
    }
    reached
}

/// Parses a request. Returns `None` if an HTTP server would reject it as malformed.
fn parse(bytes: &[u8]) -> Option<Request<Vec<u8>>> {
    let (head, body) = split_once(bytes, b"\n\n");
    let mut lines = head.split(|byte| *byte == b'\n');
    let (method, target) = split_once(lines.next()?, b" ");
    let mut request = Request::builder().method(method).uri(target?);
    for line in lines {
        let (name, value) = split_once(line, b": ");
        request = request.header(name, value?);
    }
    request.body(body.unwrap_or_default().to_vec()).ok()
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> (&'a [u8], Option<&'a [u8]>) {
    let at = bytes.windows(separator.len()).position(|window| window == separator);
    at.map_or((bytes, None), |at| (&bytes[..at], Some(&bytes[at + separator.len()..])))
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

async fn send(session: &Session, request: Request<Vec<u8>>) -> Answer {
    let (parts, body) = session.serve(request.map(Body::from)).await.response.into_parts();
    let body = if parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == EVENT_STREAM) {
        // A watch never ends, so read only the first event of a stream.
        let first = body.into_data_stream().next().await;
        first.expect("a stream begins at once").expect("the first event is not an error").to_vec()
    } else {
        axum::body::to_bytes(body, MIB).await.expect("a short response").to_vec()
    };
    Answer { status: parts.status, headers: parts.headers, body }
}

/// Sends one request and checks the response.
async fn exchange(session: &Session, request: Request<Vec<u8>>) -> &'static str {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let body = request.body().clone();
    let authorization = request.headers().get(AUTHORIZATION).cloned();
    let answer = send(session, request).await;
    let declares_more = answer.headers.contains_key(CONTENT_LENGTH);
    assert!(
        !declares_more
            || method == Method::HEAD
            || answer.headers[CONTENT_LENGTH] == answer.body.len().to_string()
    );
    if answer.status.is_success() {
        let keeps_value = uri.query().is_some_and(|query| query.contains("keep_value"));
        if method == Method::PUT && !keeps_value {
            was_put(session, &uri, authorization, &body).await;
        }
        return "2xx";
    }
    if method != Method::HEAD
        && answer.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json")
    {
        let document: serde_json::Value = serde_json::from_slice(&answer.body).expect("an error is JSON");
        assert!(["code", "reason", "message"].iter().all(|field| document[field].is_string()), "{document}");
    }
    match answer.status.as_u16() {
        304 => "304",
        308 => "308",
        400 => "400",
        // The request is unauthenticated, and an earlier request enabled auth.
        401 => "401",
        // A permission is missing, or the request is cross-origin.
        403 => "403",
        404 => "404",
        405 => "405",
        412 => "412",
        413 => "413",
        415 if crate::methods::find(uri.path()).is_some() => "415",
        // The scripted node has no snapshot.
        503 if ["/v1/snapshot", "/v1/backup"].contains(&uri.path()) => "503",
        other => panic!("unexpected status {other} for {method} {uri}"),
    }
}

/// GET must return the value that was put, byte for byte, unless the user may only write.
async fn was_put(session: &Session, uri: &Uri, authorization: Option<HeaderValue>, value: &[u8]) {
    let path = uri.path();
    decode("key", path.strip_prefix(PREFIX).expect("only keys are put")).expect("an accepted key is valid");
    let mut get = Request::get(path).body(Vec::new()).expect("an accepted path is valid");
    get.headers_mut().extend(authorization.map(|value| (AUTHORIZATION, value)));
    let answer = send(session, get).await;
    if answer.status == StatusCode::FORBIDDEN {
        return;
    }
    assert_eq!((answer.status, answer.body.as_slice()), (StatusCode::OK, value), "{path}");
}
