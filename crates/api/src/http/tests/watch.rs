//! Watches as Server-Sent Events.

use super::*;

/// Reads the next chunk of an event stream.
async fn next_event(stream: &mut axum::body::BodyDataStream) -> String {
    let next = tokio::time::timeout(Duration::from_secs(20), stream.next()).await;
    String::from_utf8(next.expect("an event").unwrap().unwrap().into()).unwrap()
}

#[tokio::test]
async fn a_watch_resumes_from_an_event_id() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/a", "1").await;
    let watch = async |path: &str, last: Option<&str>| {
        let mut request = Request::builder().uri(path);
        if let Some(last) = last {
            request = request.header("Last-Event-ID", last);
        }
        edge.session.serve(request.body(Body::empty()).unwrap()).await.response
    };
    let response = watch("/v1/watch?key=a", None).await;
    assert_eq!(response.headers()[CONTENT_TYPE], "text/event-stream");
    assert_eq!(response.headers()["x-accel-buffering"], "no");
    let mut stream = response.into_body().into_data_stream();
    assert_eq!(
        next_event(&mut stream).await,
        "id: 2\n\n",
        "a browser stores the id without dispatching an event"
    );
    edge.send("DELETE", "/v1/kv/a", Body::empty()).await;
    let event = next_event(&mut stream).await;
    let document: Value = serde_json::from_str(event.strip_prefix("id: 3\ndata: ").unwrap()).unwrap();
    assert_eq!(document["complete_revision"], 3);
    let kv = json!({"key": "a", "create_revision": 0, "mod_revision": 3, "version": 0});
    assert_eq!(document["events"], json!([{"type": "DELETE", "kv": kv, "cause": "DELETED"}]));

    edge.send("PUT", "/v1/kv/a", "2").await;
    for (path, last) in
        [("/v1/watch?from=4", None), ("/v1/watch?key=a&initial", Some("3")), ("/v1/watch?from=2", Some("3"))]
    {
        let event = next_event(&mut watch(path, last).await.into_body().into_data_stream()).await;
        assert!(event.starts_with("id: 4\ndata: ") && event.matches("\"type\"").count() == 1, "{event}");
    }
    let initial =
        next_event(&mut watch("/v1/watch?initial", None).await.into_body().into_data_stream()).await;
    assert!(initial.starts_with("id: 4\n") && initial.contains("\"restart\":true"), "{initial}");
    edge.script.close_feed();
    let end = next_event(&mut stream).await;
    // Changes from before the watch ended may still be delivered.
    let end = if end.starts_with("id: ") { next_event(&mut stream).await } else { end };
    assert!(end.starts_with("event: error\ndata: {\"code\":\"UNAVAILABLE\""), "{end}");
    assert!(stream.next().await.is_none());
}

#[tokio::test]
async fn a_watch_with_a_wrong_id_or_parameter_is_refused() {
    let edge = Edge::new();
    let request =
        Request::builder().uri("/v1/watch").header("Last-Event-ID", "x").body(Body::empty()).unwrap();
    let answer = edge.request(request).await;
    assert_eq!(answer.status(), 400);
    assert!(
        answer.body.contains("Last-Event-ID is \\\"x\\\", but must be the id of an earlier event"),
        "{}",
        answer.body
    );
    assert_eq!(edge.get("/v1/watch?key=a&prefix=b").await.status(), 400);
    for (method, path) in [
        ("GET", "/v1/watch?key="),
        ("GET", "/v1/watch?start=a&end="),
        ("GET", "/v1/kv?start="),
        ("DELETE", "/v1/kv?start=a&end="),
    ] {
        let answer = edge.send(method, path, Body::empty()).await;
        assert_eq!(answer.status(), 400, "{path}");
        assert!(answer.body.contains("must be a key of at least one byte"), "{}", answer.body);
    }
    assert_eq!(edge.send("HEAD", "/v1/watch", Body::empty()).await.status(), 405);
}
