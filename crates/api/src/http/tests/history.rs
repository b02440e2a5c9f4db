//! The parameters and JSON documents of the history routes.

use super::*;

async fn with_overwritten_key() -> Edge {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/a", "old").await;
    edge.send("PUT", "/v1/kv/a", "newer").await;
    edge
}

#[tokio::test]
async fn values_that_were_not_requested_are_omitted() {
    let edge = with_overwritten_key().await;
    for (path, list, value) in [
        ("/v1/history?key=a", "changes", Value::Null),
        ("/v1/history?key=a&values", "changes", json!("old")),
        ("/v1/diff?from_revision=2&keys_only", "diffs", Value::Null),
        ("/v1/diff?from_revision=2", "diffs", json!("old")),
    ] {
        let before = &edge.get(path).await.json()[list][0]["before"];
        assert_eq!((&before["value"], &before["size_bytes"]), (&value, &json!(3)), "{path}");
    }
}

#[tokio::test]
async fn an_undo_is_a_finite_event_stream_that_no_other_origin_can_start() {
    let edge = with_overwritten_key().await;
    let foreign = Request::post("/v1/undo?revision=3").header("sec-fetch-site", "cross-site");
    edge.request(foreign.body(Body::empty()).unwrap()).await.assert_reason(403, Reason::ForbiddenOrigin);
    assert_eq!(edge.get("/v1/undo?revision=3").await.status(), 405);
    assert_eq!(edge.get("/v1/kv/a").await.body, "newer");

    let answer = edge.send("POST", "/v1/undo?revision=3", "").await;
    assert_eq!(answer.header("content-type"), "text/event-stream");
    assert_eq!(answer.header("cache-control"), "no-store");
    let data = |event: &str| serde_json::from_str::<Value>(event.strip_prefix("data: ").unwrap()).unwrap();
    let keys: Vec<_> = answer.body.split_terminator("\n\n").map(|event| data(event)["keys"].take()).collect();
    assert_eq!(keys, [json!([]), json!([{ "key": "a", "action": "RESTORE", "size_bytes": 3 }])]);
    assert_eq!(edge.get("/v1/kv/a").await.body, "old");
}

#[tokio::test]
async fn since_takes_a_duration() {
    let edge = with_overwritten_key().await;
    assert_eq!(edge.get("/v1/diff?since=1h+30m").await.status(), 200);
    for query in
        ["since", "since=10", "since=0s", "since=soon", "since=1m&since_ms=5", "since=1m&from_revision=2"]
    {
        edge.get(&format!("/v1/history?{query}")).await.assert_reason(400, Reason::InvalidRequest);
    }
}

#[tokio::test]
async fn an_unset_variable_neither_widens_an_undo_nor_resets_the_limit() {
    let edge = with_overwritten_key().await;
    for path in ["/v1/undo?revision=3&prefix=", "/v1/undo?since=1m&key=", "/v1/history/limit"] {
        edge.send("POST", path, "").await.assert_reason(400, Reason::InvalidRequest);
    }
}

#[tokio::test]
async fn every_write_records_its_message() {
    let edge = Edge::new();
    for (method, path, body) in [
        ("PUT", "/v1/kv/a?message=why", "1"),
        ("PUT", "/v1/kv/a?keep_lease&message=why", "2"),
        ("DELETE", "/v1/kv/a?message=why", ""),
        ("POST", "/v1/undo?revision=4&message=why", ""),
        ("DELETE", "/v1/kv?prefix=a&message=why", ""),
        ("POST", "/v1/txn", r#"{"success":[{"set":{"key":"a","value":"3"}}],"message":"why"}"#),
        ("POST", "/v1/apply", r#"{"changes":[{"key":"a","value":"4"}],"message":"why"}"#),
    ] {
        assert_eq!(edge.send(method, path, body).await.status(), 200, "{method} {path}");
    }
    let history = edge.get("/v1/history?key=a").await.json();
    let messages: Vec<_> =
        history["changes"].as_array().unwrap().iter().map(|change| &change["message"]).collect();
    assert_eq!(messages, [&json!("why"); 7]);
}
