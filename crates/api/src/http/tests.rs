//! The HTTP API with a scripted node. The client port's tests use real connections.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ALLOW, CONTENT_TYPE};
use axum::http::{Request, Response};
use lograft_actor::testing::Script;
use lograft_node::config::limits::MIB;
use lograft_node::{ClientRequest, Consistency, RequestError};
use lograft_service::Reason;
use lograft_types::{LogIndex, MemberChange, NodeId};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::prelude::*;
use serde_json::{Value, json};
use tokio_stream::StreamExt;

use super::query::{Query, decode};
use crate::Session;
use crate::tests::Client;

mod conditions;
mod history;
mod openapi;
mod operators;
mod quoting;
mod watch;

struct Edge {
    session: Session,
    script: Script,
}

impl Edge {
    fn new() -> Self {
        Self::connect(&Client::new())
    }

    fn connect(client: &Client) -> Self {
        Self { session: client.session(), script: client.script.clone() }
    }

    async fn send(&self, method: &str, path: &str, body: impl Into<Body>) -> Answer {
        let request = Request::builder().method(method).uri(path).body(body.into()).unwrap();
        self.request(request).await
    }

    async fn request(&self, request: Request<Body>) -> Answer {
        let (parts, body) = self.session.serve(request).await.response.into_parts();
        let body = axum::body::to_bytes(body, 16 * MIB).await.unwrap();
        let response = Response::from_parts(parts, ());
        Answer { response, body: String::from_utf8(body.into()).unwrap() }
    }

    async fn get(&self, path: &str) -> Answer {
        self.send("GET", path, Body::empty()).await
    }
}

struct Answer {
    response: Response<()>,
    body: String,
}

impl Answer {
    fn status(&self) -> u16 {
        self.response.status().as_u16()
    }

    fn header(&self, name: &str) -> &str {
        self.response.headers().get(name).map_or("", |value| value.to_str().unwrap())
    }

    #[track_caller]
    fn json(&self) -> Value {
        assert_eq!(self.header(CONTENT_TYPE.as_str()), "application/json", "{}", self.body);
        serde_json::from_str(&self.body).unwrap()
    }

    #[track_caller]
    fn assert_reason(&self, status: u16, reason: Reason) {
        assert_eq!(
            (self.status(), &self.json()["reason"]),
            (status, &json!(reason.as_str())),
            "{}",
            self.body
        );
    }

    #[track_caller]
    fn assert_error(&self, status: u16, reason: Reason, message: &str) {
        self.assert_reason(status, reason);
        assert_eq!(self.json()["message"], message);
    }

    #[track_caller]
    fn assert_invalid(&self, message: &str) {
        self.assert_error(400, Reason::InvalidRequest, message);
    }
}

#[tokio::test]
async fn put_get_and_delete_work_on_a_key() {
    let edge = Edge::new();
    let header =
        |revision: u64| json!({ "cluster_id": "193", "node_id": "171", "term": 3, "revision": revision });
    let put = edge.send("PUT", "/v1/kv/greeting", "hello").await;
    assert_eq!((put.status(), put.json()), (200, json!({ "header": header(2) })));

    let got = edge.get("/v1/kv/greeting").await;
    assert_eq!((got.status(), got.body.as_str()), (200, "hello"), "the value alone, without a line break");
    assert_eq!(got.header("content-type"), "text/plain; charset=utf-8");
    for (name, value) in [
        ("lograft-cluster-id", "193"),
        ("lograft-node-id", "171"),
        ("lograft-term", "3"),
        ("lograft-revision", "2"),
        ("lograft-create-revision", "2"),
        ("lograft-mod-revision", "2"),
        ("lograft-version", "1"),
    ] {
        assert_eq!(got.header(name), value, "{name}");
    }

    let kv =
        json!({ "key": "greeting", "value": "hello", "create_revision": 2, "mod_revision": 2, "version": 1 });
    let wants_document =
        Request::get("/v1/kv/greeting").header("accept", "text/html, application/json;q=0.9");
    let document = edge.request(wants_document.body(Body::empty()).unwrap()).await;
    assert_eq!(document.json(), json!({ "header": header(2), "kv": kv }));

    let deleted = edge.send("DELETE", "/v1/kv/greeting?prev_kv=true", "").await;
    assert_eq!(deleted.json(), json!({ "header": header(3), "deleted": 1, "prev_kv": kv }));
    let again = edge.send("DELETE", "/v1/kv/greeting", "").await;
    assert_eq!(again.json(), json!({ "header": header(3), "deleted": 0 }));
    let missing = edge.get("/v1/kv/greeting").await;
    missing.assert_reason(404, Reason::KeyNotFound);
    assert_eq!(missing.header("lograft-revision"), "3");
}

#[tokio::test]
async fn head_is_get_without_the_body() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "hello").await;
    let head = edge.send("HEAD", "/v1/kv/k", "").await;
    assert_eq!((head.status(), head.body.as_str()), (200, ""));
    assert_eq!((head.header("content-length"), head.header("lograft-version")), ("5", "1"));
}

#[tokio::test]
async fn head_returns_the_content_length_of_get() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "hello").await;
    for path in ["/v1/kv/k", "/v1/kv/none", "/v1/kv", "/v1/kv?limit=x", "/v1/status", "/livez", "/none"] {
        let get = edge.get(path).await;
        let head = edge.send("HEAD", path, "").await;
        assert_eq!((head.status(), head.body.as_str()), (get.status(), ""), "{path}");
        assert_eq!(head.header("content-length"), get.body.len().to_string(), "{path}");
    }
}

impl Edge {
    async fn with(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &'static str) -> Answer {
        let request = Request::builder().method(method).uri(path);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        self.request(request.body(body.into()).unwrap()).await
    }

    async fn value(&self) -> String {
        let got = self.get("/v1/kv/k").await;
        if got.status() == 404 { "none".to_owned() } else { got.body }
    }
}

#[tokio::test]
async fn every_key_can_be_written_as_a_path() {
    let edge = Edge::new();
    for (path, key) in [
        ("a/b", "a/b"),
        ("a%2Fb", "a/b"),
        ("a%2fb/", "a/b/"),
        ("/", "/"),
        ("//a", "//a"),
        ("..", ".."),
        ("%2e%2e/x", "../x"),
        ("./.", "./."),
        ("%25", "%"),
        ("%2525", "%25"),
        ("%3F", "?"),
        ("a%23b", "a#b"),
        ("a+b", "a+b"),
        ("a%20b", "a b"),
        ("%00", "\0"),
        ("%F0%9D%84%9E", "𝄞"),
        ("k?", "k"),
    ] {
        edge.send("PUT", &format!("/v1/kv/{path}"), path.to_owned()).await;
        let seen = edge.script.seen();
        let ClientRequest::Write(lograft_kv::Command::Set { key: seen_key, .. }) = &seen.last().unwrap().0
        else {
            panic!("{seen:?}")
        };
        assert_eq!(seen_key, key.as_bytes(), "{path}");
        assert_eq!(edge.get(&format!("/v1/kv/{path}")).await.body, path);
    }
}

#[tokio::test]
async fn routes_match_the_raw_path() {
    let edge = Edge::new();
    for key in ["a/b", "a//b", "a/b/", "a%252Fb"] {
        edge.send("PUT", &format!("/v1/kv/{key}"), key).await;
    }
    // In a key, `%2F` is decoded once, after routing.
    for (path, value) in [
        ("a/b", "a/b"),
        ("a%2Fb", "a/b"),
        ("a//b", "a//b"),
        ("a/%2Fb", "a//b"),
        ("a/b/", "a/b/"),
        ("a%252Fb", "a%252Fb"),
    ] {
        assert_eq!(edge.get(&format!("/v1/kv/{path}")).await.body, value, "{path}");
    }
    for path in
        ["/v1/kv%2Fa/b", "/v1%2Fkv/a/b", "/v1//kv/a/b", "//v1/kv/a/b", "/v1/x/../kv/a/b", "/v1/%6Bv/a/b"]
    {
        edge.get(path).await.assert_reason(404, Reason::NotFound);
    }
}

proptest! {
    #[test]
    fn any_text_round_trips_through_a_path_and_a_query(text in "\\PC*|(?s).*") {
        let encoded = utf8_percent_encode(&text, NON_ALPHANUMERIC).to_string();
        let uri: axum::http::Uri = format!("/v1/kv/{encoded}?prefix={encoded}").parse().unwrap();
        let key = decode("key", uri.path().strip_prefix("/v1/kv/").unwrap()).unwrap();
        prop_assert_eq!(&key, &text);
        let query = Query::parse(uri.query(), &["prefix"]).unwrap();
        let request: lograft_proto::v1::ListRequest = query.request(&super::operations::LIST).unwrap();
        prop_assert_eq!(request.prefix_bytes, text);
    }

    #[test]
    fn no_path_or_query_makes_the_parsers_panic(raw in "[%&=+a-f0-9\\PC]*") {
        let _ = decode("key", &raw);
        if let Ok(query) = Query::parse(Some(&raw), &["a", "b"]) {
            let _ = (query.number("a"), query.flag("b"));
        }
    }
}

#[tokio::test]
async fn a_key_or_value_outside_the_limits_is_rejected_with_its_size_and_the_limit() {
    let edge = Edge::new();
    for method in ["GET", "PUT", "DELETE"] {
        edge.send(method, "/v1/kv/", "").await.assert_invalid("key is 0 bytes, the minimum is 1");
        let too_long = format!("/v1/kv/{}", "k".repeat(4097));
        let message = "key is 4097 bytes, the limit is 4096 (--max-key-bytes)";
        edge.send(method, &too_long, "").await.assert_error(400, Reason::KeyTooLarge, message);
    }
    // With every byte percent-encoded, a key of exactly the limit still fits.
    let longest = format!("/v1/kv/{}", "%6b".repeat(4096));
    assert_eq!(edge.send("PUT", &longest, "v".repeat(3 * MIB / 2)).await.status(), 200);
    assert_eq!(edge.get(&longest).await.body.len(), 3 * MIB / 2);
    let message = "value is 1572865 bytes, the limit is 1572864 (--max-value-bytes)";
    let too_large = edge.send("PUT", "/v1/kv/k", "v".repeat(3 * MIB / 2 + 1)).await;
    too_large.assert_error(413, Reason::ValueTooLarge, message);
    let declared =
        Request::put("/v1/kv/k").header("content-length", 3 * MIB / 2 + 1).header("expect", "100-continue");
    let untouched =
        Body::from_stream(futures_util::stream::pending::<Result<bytes::Bytes, std::io::Error>>());
    let at_once = edge.request(declared.body(untouched).unwrap()).await;
    at_once.assert_error(413, Reason::ValueTooLarge, message);
    assert_eq!(at_once.header("lograft-outcome"), "not-applied");
}

#[tokio::test]
async fn binary_values_round_trip() {
    let edge = Edge::new();
    assert_eq!(edge.send("PUT", "/v1/kv/a%C3", vec![0, b'\r', 0xff]).await.status(), 200);
    let request = Request::get("/v1/kv/a%C3").body(Body::empty()).unwrap();
    let got = edge.session.serve(request).await.response;
    assert_eq!(got.headers()["content-type"], "application/octet-stream");
    assert_eq!(axum::body::to_bytes(got.into_body(), MIB).await.unwrap(), [0, b'\r', 0xff][..]);
    let list = edge.get("/v1/kv?prefix=a%C3").await.json();
    assert_eq!((&list["kvs"][0]["key64"], &list["kvs"][0]["value64"]), (&json!("YcM="), &json!("AA3/")));
    let txn = r#"{"compare":[{"key64":"YcM=","value64":"AA3/"}],"success":[{"delete":{"key64":"YcM="}}]}"#;
    let txn = edge.send("POST", "/v1/txn", txn).await.json();
    assert_eq!((&txn["succeeded"], &txn["results"][0]["delete"]["deleted"]), (&json!(true), &json!(1)));
}

#[tokio::test]
async fn a_list_can_be_sorted_bounded_and_counted() {
    let edge = Edge::new();
    for key in ["c", "a", "b", "c"] {
        edge.send("PUT", &format!("/v1/kv/{key}"), "v").await;
    }
    let keys = async |query: &str| {
        let list = edge.get(&format!("/v1/kv?{query}")).await.json();
        let keys = list["kvs"].as_array().expect("a list").iter();
        keys.map(|kv| kv["key"].as_str().expect("text").to_owned()).collect::<String>()
    };
    assert_eq!(keys("reverse").await, "cba");
    assert_eq!(keys("reverse&start_after=b").await, "a");
    assert_eq!(keys("start=b&end=c").await, "b");
    assert_eq!(keys("sort=mod_revision").await, "abc");
    assert_eq!(keys("min_mod_revision=4&max_create_revision=3").await, "c");
    assert_eq!(edge.get("/v1/kv?count_only").await.json()["count"], 3);
    let message = r#"parameter sort is "size", but must be key, version, create_revision or mod_revision"#;
    edge.get("/v1/kv?sort=size").await.assert_invalid(message);
}

#[tokio::test]
async fn invalid_percent_encoding_is_rejected() {
    let edge = Edge::new();
    let message =
        r#"key: "%" must be followed by two hexadecimal digits; the character itself is written %25"#;
    for path in ["/v1/kv/100%", "/v1/kv/%4", "/v1/kv/%zz"] {
        edge.get(path).await.assert_invalid(message);
    }
    assert_eq!(edge.script.seen(), [], "a refused request reached the node");
}

#[tokio::test]
async fn unknown_ambiguous_and_mistyped_parameters_are_rejected() {
    let edge = Edge::new();
    for (method, path, message) in [
        (
            "GET",
            "/v1/kv/k?linearizable=1",
            r#"unknown parameter "linearizable"; supported parameters: serializable, revision"#,
        ),
        (
            "PUT",
            "/v1/kv/k?ex=5",
            "unknown parameter \"ex\"; supported parameters: if_mod_revision, prev_kv, lease, if_lease, keep_lease, \
             keep_value, ttl, ttl_ms, issued_revision, message",
        ),
        ("GET", "/v1/status?x", r#"unknown parameter "x"; supported parameters: none"#),
        ("POST", "/v1/leases?ttl_ms=5000&name=%ff", "name is not UTF-8: the byte at offset 0 is invalid"),
        ("GET", "/livez?verbose=x", r#"parameter verbose is "x", but must be true or false"#),
        ("GET", "/v1/kv?limit=1&limit=2", r#"parameter "limit" is given twice"#),
        (
            "GET",
            "/v1/kv/k?serializable=maybe",
            r#"parameter serializable is "maybe", but must be true or false"#,
        ),
        (
            "PUT",
            "/v1/kv/k?if_mod_revision=-1",
            r#"parameter if_mod_revision is "-1", but must be a number from 0 to 18446744073709551615"#,
        ),
        (
            "DELETE",
            "/v1/kv/k?if_mod_revision=%2B1",
            r#"parameter if_mod_revision is "+1", but must be a number from 0 to 18446744073709551615"#,
        ),
        ("GET", "/v1/kv?limit=1001", "the requested limit is 1001 keys, the maximum is 1000"),
        ("GET", "/v1/kv?limit=99999999999", "the requested limit is 99999999999 keys, the maximum is 1000"),
    ] {
        edge.send(method, path, "").await.assert_invalid(message);
    }
    assert_eq!(edge.script.seen(), [], "a refused request reached the node");
    edge.get("/v1/kv/k?serializable").await;
    let ClientRequest::Get { consistency, .. } = edge.script.seen().pop().unwrap().0 else { panic!() };
    assert_eq!(consistency, Consistency::Serializable);
}

#[tokio::test]
async fn keys_are_listed_in_pages() {
    let edge = Edge::new();
    for key in ["a b", "a+", "a/1", "a/2", "b"] {
        let path = format!("/v1/kv/{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        edge.send("PUT", &path, key.to_owned()).await;
    }
    let keys = |answer: &Answer| -> Vec<String> {
        let kvs = answer.json()["kvs"].as_array().unwrap().clone();
        kvs.into_iter().map(|kv| kv["key"].as_str().unwrap().to_owned()).collect()
    };
    let page = edge.get("/v1/kv?prefix=a/&limit=1").await;
    assert_eq!((keys(&page), &page.json()["more"]), (vec!["a/1".to_owned()], &json!(true)));
    let page = edge.get("/v1/kv?prefix=a/&limit=1&start_after=a/1").await;
    assert_eq!((keys(&page), &page.json()["more"]), (vec!["a/2".to_owned()], &json!(false)));
    assert_eq!(keys(&edge.get("/v1/kv?prefix=a+b").await), ["a b"], "in a query a plus is a space");
    assert_eq!(keys(&edge.get("/v1/kv?prefix=a%2B").await), ["a+"]);
    let whole = edge.get("/v1/kv").await;
    assert_eq!(whole.json()["kvs"][4]["value"], "b");
    let bare = edge.get("/v1/kv?keys_only=true").await;
    assert_eq!(
        bare.json()["kvs"][4],
        json!({ "key": "b", "create_revision": 6, "mod_revision": 6, "version": 1 })
    );
}

#[tokio::test]
async fn a_large_page_has_more_than_a_thousand_keys() {
    let edge = Edge::new();
    for number in 0..1001 {
        edge.send("PUT", &format!("/v1/kv/{number}"), "v").await;
    }
    for (query, keys) in [("", 1000), ("&large_page=true", 1001), ("&large_page=true&limit=5", 5)] {
        let page = edge.get(&format!("/v1/kv?revision=1002{query}")).await;
        assert_eq!(page.json()["kvs"].as_array().unwrap().len(), keys, "{query}");
    }
}

#[tokio::test]
async fn each_node_error_has_its_status_and_outcome() {
    let edge = Edge::new();
    // The first write waits for the auth state.
    edge.send("PUT", "/v1/kv/k", "v").await;
    let node = NodeId::new(7);
    let unknown = RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() };
    let full_mailbox = RequestError::Overloaded { what: "max-pending-requests", limit: 9 };
    for (error, status, code, outcome) in [
        (full_mailbox, 429, "RESOURCE_EXHAUSTED", "not-applied"),
        (RequestError::DiskFull { node: "n2".to_owned() }, 507, "RESOURCE_EXHAUSTED", "not-applied"),
        (RequestError::NoLeader { waited_ms: 5 }, 503, "UNAVAILABLE", "not-applied"),
        (RequestError::NotLeader { node, leader: None }, 503, "UNAVAILABLE", "not-applied"),
        (RequestError::Replaced, 503, "UNAVAILABLE", "not-applied"),
        (RequestError::Refused("why".to_owned()), 503, "UNAVAILABLE", "not-applied"),
        (RequestError::ShuttingDown, 503, "UNAVAILABLE", "not-applied"),
        (RequestError::ReadTimedOut { waited_ms: 5 }, 503, "UNAVAILABLE", ""),
        (RequestError::ReadBehind { waited_ms: 5, applied: LogIndex::new(9) }, 503, "UNAVAILABLE", ""),
        (unknown, 503, "UNAVAILABLE", "unknown"),
    ] {
        edge.script.fail_with(error.clone());
        let answer = edge.send("PUT", "/v1/kv/k", "v").await;
        let reason = lograft_service::Error::from(error.clone()).reason;
        assert_eq!(answer.status(), status);
        assert_eq!(
            answer.json(),
            json!({ "code": code, "reason": reason.as_str(), "message": error.to_string() })
        );
        assert_eq!(answer.header("lograft-outcome"), outcome);
    }
}

#[tokio::test]
async fn unknown_methods_and_paths_get_a_helpful_error() {
    let edge = Edge::new();
    for (path, allowed) in [
        ("/v1/kv", "GET, HEAD, DELETE"),
        ("/v1/status", "GET, HEAD"),
        ("/livez", "GET, HEAD"),
        ("/v1/backup", "GET"),
    ] {
        let answer = edge.send("PATCH", path, "").await;
        answer.assert_error(
            405,
            Reason::UnknownMethod,
            &format!("PATCH is not allowed here, only {allowed}"),
        );
        assert_eq!(answer.header(ALLOW.as_str()), allowed);
    }
    let key_response = edge.send("PATCH", "/v1/kv/k", "").await;
    for method in ["GET", "HEAD", "PUT", "POST", "DELETE"] {
        let is_served = edge.send(method, "/v1/kv/k", "").await.status() != 405;
        assert_eq!(key_response.header(ALLOW.as_str()).contains(method), is_served, "{method}");
    }
    assert_eq!(edge.send("PUT", "/v1/kv", "v").await.status(), 405);
    for (method, path) in [("HEAD", "/v1/backup"), ("GET", "/v1/snapshot"), ("HEAD", "/v1/snapshot")] {
        assert_eq!(edge.send(method, path, "").await.status(), 405, "{method} {path} would write a file");
    }
    for path in ["/v1", "/v1/kvs", "/v2/kv/k", "/readyz/"] {
        edge.get(path).await.assert_reason(404, Reason::NotFound);
    }
}

#[test]
fn the_reference_lists_every_route() {
    let page = include_str!("../../../../docs/reference/http-api.md");
    for route in super::ROUTES {
        // `/v1/kv/` is `/v1/kv/{key}` with an empty key, and needs no entry of its own.
        let path = route.path.replace("{*", "{");
        let is_listed = |path: &str| page.contains(&format!("`{} {path}`", route.method));
        let is_empty_key = is_listed(&format!("{path}{{key}}"));
        assert!(is_listed(&path) || is_empty_key, "http-api.md does not list {} {path}", route.method);
    }
}

#[tokio::test]
async fn parameters_may_be_the_body_of_a_post_that_names_the_method() {
    let edge = Edge::new();
    let post = async |method: &str, path: &str, body: String| {
        let request = Request::post(path).header("x-http-method-override", method);
        edge.request(request.header("content-length", body.len()).body(body.into()).unwrap()).await
    };
    let [first, last] = ["%01", "%FF"].map(|byte| byte.repeat(4096));
    let range = format!("start={first}&end={last}");
    edge.send("PUT", "/v1/kv/k", "v").await;

    let listed = post("GET", "/v1/kv?keys_only", format!("{range}&start_after={first}")).await;
    assert_eq!(listed.json()["kvs"][0]["key"], "k");
    assert_eq!(post("DELETE", "/v1/kv", range).await.json()["deleted"], 1);

    post("GET", "/v1/kv?limit=1", "limit=2".to_owned()).await.assert_reason(400, Reason::InvalidRequest);
    post("GET", "/v1/kv", "p".repeat(MIB)).await.assert_reason(413, Reason::RequestTooLarge);
    // The body of a PUT is the value, and a GET never becomes a write.
    post("PUT", "/v1/kv/k", "v".to_owned()).await.assert_reason(405, Reason::UnknownMethod);
    edge.send("PUT", "/v1/kv/k", "v").await;
    let get = Request::get("/v1/kv/k").header("x-http-method-override", "DELETE");
    assert_eq!(edge.request(get.body(Body::empty()).unwrap()).await.body, "v");
}
