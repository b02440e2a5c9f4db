//! For `proof/fuzz`: any bytes as requests on the client port.

use std::cell::RefCell;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri};
use lograft_kv::{AccessChange, Command};
use lograft_node::ClientRequest;
use lograft_node::limits::{KIB, Limits};

use lograft_types::{MAX_NAME_BYTES, MAX_URL_BYTES, MemberChange};
use tokio::runtime::{Builder, Runtime};
use tokio_stream::StreamExt;

use super::dispatch;
use super::keys::PREFIX;
use super::query::decode;
use super::watch::EVENT_STREAM;
use crate::api::Api;
use crate::api::caller::Caller;
use crate::api::check::{MAX_CHANGES, MAX_REQUEST_ID_BYTES};
use crate::scripted_node::{self, Script};
use lograft_config::HttpUrl;
use lograft_types::MAX_LEASE_NAME_BYTES;

/// The most requests sent from one input.
const MAX_REQUESTS: usize = 8;

/// Any requests, one after another: the request line, header lines, an empty line, the body. A line of `---`
/// separates two requests.
///
/// Every request gets a response that is not an error of our own. Nothing that breaks a limit reaches the
/// node. A value that was put can be read back.
pub fn http(bytes: &[u8]) -> &'static str {
    thread_local! {
        static RUNTIME: RefCell<Runtime> = RefCell::new(
            Builder::new_current_thread().enable_time().build().expect("a runtime for one thread")
        );
    }
    RUNTIME.with(|runtime| runtime.borrow().block_on(play(bytes)))
}

async fn play(bytes: &[u8]) -> &'static str {
    let limits = Limits { max_key_bytes: 24, max_value_bytes: 64, max_list_keys: 10, ..Limits::default() };
    let (api, script) = scripted_node::api(limits);
    let mut reached = "no request";
    let mut rest = Some(bytes);
    for _ in 0..MAX_REQUESTS {
        let Some(next) = rest.take() else { break };
        let (one, others) = split_once(next, b"\n---\n");
        rest = others;
        let Some(request) = parse(one) else { continue };
        reached = exchange(&api, &script, request, &limits).await;
    }
    // The scripted node ends with its last handle, so that nothing of this input is left for the next one.
    drop(api);
    tokio::task::yield_now().await;
    reached
}

/// The request, if an HTTP server would accept it as one.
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

async fn send(api: &Api, request: Request<Vec<u8>>) -> Answer {
    let caller = Caller::of(request.headers(), None, true);
    let served = dispatch(api.clone(), request.map(Body::from));
    let answer = Caller::scope_of(caller, served).await;
    let (parts, body) = answer.into_parts();
    let body = if parts.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == EVENT_STREAM) {
        // It has no end.
        let first = body.into_data_stream().next().await;
        first.expect("a watch begins at once").expect("it does not break").to_vec()
    } else {
        axum::body::to_bytes(body, 64 * KIB).await.expect("a short response").to_vec()
    };
    Answer { status: parts.status, headers: parts.headers, body }
}

/// Sends one request and checks the response.
async fn exchange(api: &Api, script: &Script, request: Request<Vec<u8>>, limits: &Limits) -> &'static str {
    let (method, uri, body) = (request.method().clone(), request.uri().clone(), request.body().clone());
    let authorization = request.headers().get(AUTHORIZATION).cloned();
    let asked_before = script.seen().len();
    let answer = send(api, request).await;
    for (asked, _) in &script.seen()[asked_before..] {
        keeps_to(asked, limits);
    }
    let declares_more = answer.headers.contains_key(CONTENT_LENGTH);
    assert!(
        !declares_more
            || method == Method::HEAD
            || answer.headers[CONTENT_LENGTH] == answer.body.len().to_string()
    );
    if answer.status.is_success() {
        let keeps_value = uri.query().is_some_and(|query| query.contains("keep_value"));
        if method == Method::PUT && !keeps_value {
            was_put(api, &uri, authorization, &body).await;
        }
        return "2xx";
    }
    if method != Method::HEAD
        && answer.headers.get(CONTENT_TYPE).is_some_and(|kind| kind == "application/json")
    {
        let document: serde_json::Value = serde_json::from_slice(&answer.body).expect("an error is JSON");
        assert!(document["code"].is_string() && document["message"].is_string(), "{document}");
    }
    match answer.status.as_u16() {
        304 => "304",
        308 => "308",
        400 => "400",
        // It names no user, and an earlier one has made the node check rights.
        401 => "401",
        // A right is missing, or it comes from a page of another site.
        403 => "403",
        404 => "404",
        405 => "405",
        412 => "412",
        413 => "413",
        // The scripted node has no database file.
        503 if ["/v1/snapshot", "/v1/backup"].contains(&uri.path()) => "503",
        other => panic!("unexpected status {other} for {method} {uri}"),
    }
}

/// Checks that a request that reaches the node is within the limits.
fn keeps_to(asked: &ClientRequest, limits: &Limits) {
    match asked {
        ClientRequest::Write(Command::Once(once, command)) => {
            assert!((1..=MAX_REQUEST_ID_BYTES).contains(&once.id.len()));
            keeps_to(&ClientRequest::Write((**command).clone()), limits);
        }
        ClientRequest::Write(Command::By(signer, command)) => {
            assert!((1..=MAX_NAME_BYTES).contains(&signer.user().len()));
            keeps_to(&ClientRequest::Write((**command).clone()), limits);
        }
        ClientRequest::Write(Command::Access(change)) => {
            if let AccessChange::SetRole { name, .. } | AccessChange::SetUser { name, .. } = change {
                assert!((1..=MAX_NAME_BYTES).contains(&name.len()), "{name:?}");
            }
            if let AccessChange::SetRole { role, .. } = change {
                assert!(role.keys.iter().all(|right| right.prefix.len() <= limits.max_key_bytes));
            }
        }
        ClientRequest::Write(Command::Grant { lease, ttl_ms, label }) => {
            assert!(lease.get() > 0 && (1..=limits.max_lease_ttl_ms).contains(ttl_ms));
            assert!(label.as_ref().is_none_or(|label| label.name.len() <= MAX_LEASE_NAME_BYTES));
        }
        ClientRequest::Write(Command::Revoke { lease, granted }) => {
            assert!(lease.get() > 0 && granted.is_none());
        }
        ClientRequest::Write(Command::Txn(txn)) => {
            assert_eq!(txn.check(), Ok(()), "no key may change twice");
        }
        ClientRequest::Write(command) => {
            let key = command.single_key().expect("leaders propose all other commands, no client does");
            assert!((1..=limits.max_key_bytes).contains(&key.len()), "a key of {} bytes", key.len());
            let bytes = asked.size_bytes();
            assert!(bytes - key.len() <= limits.max_value_bytes, "{bytes} bytes");
        }
        ClientRequest::Get { key, .. } => assert!((1..=limits.max_key_bytes).contains(&key.len())),
        ClientRequest::List { selection, .. } => {
            // The first key after another one is a byte longer.
            assert!(selection.range.size_bytes() <= 2 * limits.max_key_bytes + 1);
            assert!((1..=limits.max_list_keys).contains(&selection.limit));
        }
        ClientRequest::ChangeMembers(changes) => {
            assert!((1..=MAX_CHANGES).contains(&changes.len()), "{} changes", changes.len());
            changes.iter().for_each(can_be_made);
        }
        ClientRequest::View { .. }
        | ClientRequest::Barrier
        | ClientRequest::WasDone(_)
        | ClientRequest::Lease { .. }
        | ClientRequest::HandOver { .. }
        | ClientRequest::Members
        | ClientRequest::NewestMembers
        | ClientRequest::Snapshot
        | ClientRequest::Export => {}
    }
}

/// Checks that a configuration can hold what the change says.
fn can_be_made(change: &MemberChange) {
    let (member, peer_urls) = match change {
        MemberChange::Add { name, peer_urls, .. } => (name, peer_urls.as_slice()),
        MemberChange::Update { member, peer_urls } => (member, peer_urls.as_slice()),
        MemberChange::Promote { member } | MemberChange::Remove { member } => (member, &[][..]),
        MemberChange::Pin { .. } => panic!("only peers pin"),
    };
    assert!((1..=MAX_NAME_BYTES).contains(&member.len()) && !member.contains(char::is_control));
    for url in peer_urls {
        let parsed = HttpUrl::parse(url).expect("a URL");
        assert!(url.len() <= MAX_URL_BYTES && parsed.to_string() == *url && !parsed.is_unspecified());
    }
}

/// GET must return the value that was put, byte for byte, unless the user may only write.
async fn was_put(api: &Api, uri: &Uri, authorization: Option<HeaderValue>, value: &[u8]) {
    let path = uri.path();
    decode("key", path.strip_prefix(PREFIX).expect("only keys are put")).expect("a key that was taken");
    let mut get = Request::get(path).body(Vec::new()).expect("a path that was taken");
    get.headers_mut().extend(authorization.map(|value| (AUTHORIZATION, value)));
    let answer = send(api, get).await;
    if answer.status == StatusCode::FORBIDDEN {
        return;
    }
    assert_eq!((answer.status, answer.body.as_slice()), (StatusCode::OK, value), "{path}");
}
