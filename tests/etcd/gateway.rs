//! The JSON gateway, whose streams are read chunk by chunk, because some of its clients depend on where chunks end.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::{SinkExt, StreamExt};
use lograft_harness::etcd::delete;
use lograft_harness::http::{Chunked, Request, Response};
use lograft_harness::in_process::{Cluster, Node};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

/// Starts a streaming call, and sends its whole body.
async fn start(node: &Node, path: &str, body: &str) -> Chunked {
    let mut stream = Chunked::post(node.client_port, path).await;
    stream.send(body).await;
    stream.send("").await;
    stream
}

/// Posts a body whose length the node does not know in advance.
async fn send(node: &Node, path: &str, headers: &[&str], body: &str) -> Response {
    let request = Request::new("POST", path).headers(["transfer-encoding: chunked"]).headers(headers);
    request.body(body).send(node.client_port).await
}

async fn document(mut response: Response) -> (u16, Value) {
    (response.status, response.json().await.unwrap())
}

async fn post(node: &Node, path: &str, body: &str) -> (u16, Value) {
    document(send(node, path, &[], body).await).await
}

fn error(code: u8, message: &str) -> Value {
    json!({ "error": message, "code": code, "message": message })
}

fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

#[tokio::test]
async fn requests_may_use_any_spelling_and_responses_use_etcds() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let (status, put) = post(node, "/v3/kv/put", r#"{"key":"+/8=","value":"YmFy"}"#).await;
    assert_eq!((status, &put["header"]["revision"]), (200, &json!("2")));
    let pair = json!({ "key": "+/8=", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "YmFy" });
    for (path, body) in [
        ("/v3/kv/range", r#"{"key":"AA==","range_end":"AA==","limit":"1","sort_order":"DESCEND"}"#),
        ("/v3/kv/range", r#"{"key":"AA==","rangeEnd":"AA==","revision":2e+0,"sortOrder":2}"#),
        ("/v3/kv/range", r#"{"key":"-_8","unknown":[{}],"limit":null} trailing text"#),
        ("/v3/kv/range", r#"{"key":"+/\r\n8=\n"}"#),
        ("/v3beta/kv/range", r#"{"key":"+\/8="}"#),
    ] {
        let expected = json!({ "header": put["header"], "kvs": [pair], "count": "1" });
        assert_eq!(post(node, path, body).await, (200, expected), "{body}");
    }
}

#[tokio::test]
async fn null_is_an_empty_request() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    assert_eq!(post(node, "/v3/lease/leases", " null").await.0, 200);
    cluster.etcd(0).grant(7, 600).await.unwrap();
    let mut renewals = start(node, "/v3/lease/keepalive", r#"null {"ID":7}"#).await;
    assert_eq!(renewals.message().await["result"].get("ID"), None);
    assert_eq!(renewals.message().await["result"]["TTL"], "600");
}

#[tokio::test]
async fn errors_have_etcds_status_code_and_text() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let future = "etcdserver: mvcc: required revision is a future revision";
    for (path, body, status, code, message) in [
        ("/v3/kv/range", "", 400, 3, "etcdserver: key is not provided"),
        ("/v3/kv/range", r#"{"key":"YQ==","revision":99}"#, 400, 11, future),
        ("/v3/kv/put", r#"{"key":"YQ==","lease":77}"#, 404, 5, "etcdserver: requested lease not found"),
        ("/v3/auth/authenticate", "{}", 400, 9, "etcdserver: authentication is not enabled"),
        ("/v3/kv/nothing", "", 404, 5, "Not Found"),
    ] {
        assert_eq!(post(node, path, body).await, (status, error(code, message)), "{path} {body}");
    }
    let get = document(Request::new("GET", "/v3/kv/range").send(node.client_port).await).await;
    assert_eq!(get, (501, error(12, "Method Not Allowed")));

    let nested = |levels| r#"{"success":[{"request_txn":"#.repeat(levels) + "{}" + &"}]}".repeat(levels);
    let wide = format!(r#"{{"compare":[{}{{}}]}}"#, "{},".repeat(300_000));
    for (path, body, status, part) in [
        ("/v3/kv/put", "garbage", 400, "cannot be read"),
        ("/v3/watch", "garbage", 400, "cannot be read"),
        ("/v3/kv/txn", &nested(1000), 400, "recursion limit"),
        ("/v3/kv/txn", &wide, 400, "split it into smaller requests"),
        ("/v3/maintenance/downgrade", "", 501, "Downgrade"),
    ] {
        let (found, error) = post(node, path, body).await;
        assert!(found == status && error["message"].as_str().unwrap().contains(part), "{path}: {error}");
    }
}

#[tokio::test]
async fn a_misspelled_enum_is_refused_wherever_it_is() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let guarded =
        |compare| json!({ "compare": [compare], "success": [{ "request_put": { "key": "YQ==" } }] });
    let nested = |txn| json!({ "success": [{ "requestTxn": txn }] });
    let watch = json!({ "create_request": { "key": "YQ==", "filters": ["NOPUT", "nodelete"] } });
    for (path, body, part) in [
        ("/v3/kv/txn", guarded(json!({ "key": "Yg==", "result": "greater" })), "greater"),
        ("/v3/kv/txn", nested(guarded(json!({ "key": "Yg==", "target": "MODE" }))), "MODE"),
        ("/v3/kv/txn", guarded(json!({ "key": "Yg==", "result": ["LESS"] })), "invalid type"),
        ("/v3/kv/txn", guarded(json!({ "key": "Yg==", "result": true })), "invalid type"),
        ("/v3/kv/range", json!({ "key": "YQ==", "sortOrder": "2" }), "enum"),
        ("/v3/kv/range", json!({ "key": "YQ==", "sort_target": "" }), "enum"),
        (
            "/v3/kv/range",
            json!({ "key": "YQ==", "sortOrder": "ASCEND", "sort_order": "DESCEND" }),
            "two values",
        ),
        ("/v3/maintenance/alarm", json!({ "action": "activate" }), "activate"),
        ("/v3/maintenance/alarm", json!({ "alarm": 7 }), "unknown"),
        ("/v3/watch", watch.clone(), "nodelete"),
    ] {
        let (status, error) = post(node, path, &body.to_string()).await;
        assert_eq!(status, 400, "{body}");
        assert!(error["message"].as_str().unwrap().contains(part), "{body}: {error}");
    }
    assert_eq!(cluster.etcd(0).list("a").await, []);

    let mut stream = Chunked::post(node.client_port, "/v3/watch").await;
    stream.send(r#"{"create_request":{"key":"YQ=="}}"#).await;
    assert_eq!(stream.message().await["result"]["created"], true);
    stream.send(&watch.to_string()).await;
    assert_eq!(stream.message().await["error"]["http_code"], 400);
}

#[tokio::test]
async fn the_prefix_v3alpha_is_not_served() {
    let cluster = Cluster::start(1, &[]).await;
    let range = send(&cluster.nodes[0], "/v3alpha/kv/range", &[], r#"{"key":"YQ=="}"#).await;
    assert_eq!(range.status, 404);
}

#[tokio::test]
async fn duplicate_fields_quoted_exponents_and_options_differ_from_etcd_as_documented() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    assert_eq!(post(node, "/v3/kv/put", r#"{"key":"YQ==","key":"Yg=="}"#).await.0, 200);
    assert_eq!((cluster.etcd(0).list("a").await.len(), cluster.etcd(0).list("b").await.len()), (0, 1));
    let (status, refused) = post(node, "/v3/kv/range", r#"{"key":"Yg==","revision":"2e+0"}"#).await;
    assert_eq!((status, &refused["code"]), (400, &json!(3)));
    assert_eq!(node.http("OPTIONS", "/v3/kv/range", "").await.0, 501);
}

type WebSocket = WebSocketStream<TcpStream>;

/// Sends a handshake with the sample key of RFC 6455, and returns the head of the response.
async fn websocket(node: &Node, path: &str, header: &str) -> (String, WebSocket) {
    let mut stream = TcpStream::connect(("127.0.0.1", node.client_port)).await.unwrap();
    let handshake = format!(
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: keep-alive, Upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n{header}\r\n\r\n"
    );
    stream.write_all(handshake.as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(stream.read_u8().await.unwrap()));
    }
    (head, WebSocket::from_raw_socket(stream, Role::Client, None).await)
}

async fn receive(socket: &mut WebSocket) -> Value {
    serde_json::from_slice(&socket.next().await.unwrap().unwrap().into_data()).unwrap()
}

#[tokio::test]
async fn a_watch_works_over_a_websocket_with_bounded_requests() {
    let cluster = Cluster::start(1, &[]).await;
    let (head, mut watch) = websocket(&cluster.nodes[0], "/v3/watch", "origin: http://localhost").await;
    assert!(head.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=") && head.contains("connection: Upgrade"), "{head}");
    for key in ["a", "b"] {
        let create = json!({ "create_request": { "key": base64(key) } });
        watch.send(Message::text(create.to_string())).await.unwrap();
        assert_eq!(receive(&mut watch).await["result"]["created"], true);
    }
    let value = "x".repeat(300_000);
    cluster.etcd(0).put("b", &value, 0).await.unwrap();
    assert!(receive(&mut watch).await["result"]["events"][0]["kv"]["value"] == base64(value));

    watch.send(Message::text(" ".repeat(70_000))).await.unwrap();
    let last = watch.next().await.unwrap().unwrap();
    assert!(matches!(&last, Message::Close(Some(close)) if u16::from(close.code) == 1009), "{last:?}");
}

#[tokio::test]
async fn a_websocket_needs_a_token_and_an_allowed_origin() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let ann = cluster.add_user("ann", "a").await;
    cluster.enable_auth().await;
    for (header, field) in [
        (format!("sec-websocket-protocol: Bearer, {ann}"), "header"),
        (format!("cookie: theme=dark; token={ann}"), "header"),
        ("cookie: theme=dark".to_owned(), "error"),
    ] {
        let (head, mut put) = websocket(node, "/v3/kv/put", &header).await;
        assert_eq!(head.contains("Bearer"), header.contains("Bearer"));
        put.send(Message::text(r#"{"key":"YQ=="}"#)).await.unwrap();
        let response = receive(&mut put).await;
        assert!(response.get(field).is_some(), "{header}: {response}");
        assert!(put.next().await.unwrap().unwrap().is_close());
    }
    let (head, _) = websocket(node, "/v3/watch", "origin: http://example.com").await;
    assert!(head.starts_with("HTTP/1.1 403"), "{head}");
}

#[tokio::test]
async fn size_limits_apply_to_the_message_and_not_to_its_json() {
    let cluster = Cluster::start(1, &[]).await;
    let put = |bytes| json!({ "request_put": { "key": base64(format!("{bytes}")), "value": base64(vec![7; bytes]) } });
    let txn =
        async |puts| post(&cluster.nodes[0], "/v3/kv/txn", &json!({ "success": puts }).to_string()).await;
    assert_eq!(txn(vec![put(3 << 19)]).await.0, 200);
    for puts in [vec![put((3 << 19) + 1)], vec![put(3 << 19), put(1 << 19)], vec![put(4 << 20)]] {
        assert_eq!(txn(puts).await, (400, error(3, "etcdserver: request is too large")));
    }
}

#[tokio::test]
async fn large_ranges_are_complete_wherever_they_are_in_a_response() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut pairs = Vec::new();
    for key in ["a", "b", "c", "d", "e"] {
        let value = key.repeat(100_000);
        let revision = cluster.etcd(0).put(key, &value, 0).await.unwrap().to_string();
        pairs.push(json!({
            "key": base64(key), "value": base64(value), "version": "1",
            "create_revision": revision, "mod_revision": revision,
        }));
    }
    let all = json!({ "key": "AA==", "range_end": "AA==" });
    let (_, range) = post(node, "/v3/kv/range", &all.to_string()).await;
    assert!(range["kvs"] == json!(pairs) && range["count"] == "5");

    let last = json!({ "key": "AA==", "range_end": "AA==", "sort_order": "DESCEND", "limit": 4 });
    let inner =
        json!({ "success": [{ "request_range": { "key": base64("b") } }, { "request_range": last }] });
    let txn = json!({ "success": [{ "request_txn": inner }, { "request_range": all }] });
    let (_, txn) = post(node, "/v3/kv/txn", &txn.to_string()).await;
    let inner = &txn["responses"][0]["response_txn"]["responses"];
    assert!(inner[0]["response_range"]["kvs"] == json!([pairs[1]]));
    assert!(inner[1]["response_range"]["kvs"] == json!([pairs[4], pairs[3], pairs[2], pairs[1]]));
    assert_eq!(inner[1]["response_range"]["more"], true);
    assert!(txn["responses"][1]["response_range"]["kvs"] == json!(pairs));
}

#[tokio::test]
async fn a_watch_reads_requests_as_they_arrive_and_outlives_its_body() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let mut watch = Chunked::post(node.client_port, "/v3/watch").await;
    watch.send(r#"{"create_request":{"key":"YQ=="}} {"create_"#).await;
    assert_eq!(watch.message().await["result"]["created"], true);
    assert!(watch.head.contains("x-accel-buffering: no"), "{}", watch.head);
    watch.send(r#"request":{"key":"Yg=="}}"#).await;
    watch.send("").await;
    assert_eq!(watch.message().await["result"]["watch_id"], "1");

    let value = "x".repeat(300_000);
    cluster.etcd(0).put("b", &value, 0).await.unwrap();
    assert!(watch.message().await["result"]["events"][0]["kv"]["value"] == base64(value));
}

#[tokio::test]
async fn a_keep_alive_ends_with_its_body_or_with_an_error() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    cluster.etcd(0).grant(7, 600).await.unwrap();
    let mut renewals = start(node, "/v3/lease/keepalive", r#"{"ID":7}{"ID":"8"}"#).await;
    assert_eq!(renewals.message().await["result"]["TTL"], "600");
    let unknown = &renewals.message().await["result"];
    assert_eq!((&unknown["ID"], unknown.get("TTL")), (&json!("8"), None));
    assert_eq!(renewals.chunk().await, b"");

    let mut renewals = Chunked::post(node.client_port, "/v3/lease/keepalive").await;
    renewals.send(r#"{"ID":7}"#).await;
    assert_eq!(renewals.message().await["result"]["TTL"], "600");
    renewals.send(&format!("{{{}", " ".repeat(12_000))).await;
    let error = &renewals.message().await["error"];
    assert_eq!((&error["grpc_code"], &error["http_code"]), (&json!(3), &json!(400)));
    assert_eq!(error["message"], "etcdserver: request is too large");
    assert_eq!(renewals.chunk().await, b"");
}

#[tokio::test]
async fn other_origins_can_neither_read_nor_write() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let key = r#"{"key":"YQ=="}"#;
    let put = send(node, "/v3/kv/put", &["origin: http://example.com"], key).await;
    assert_eq!(put.status, 403);
    let mut range = send(node, "/v3/kv/range", &["origin: http://localhost"], key).await;
    let status = range.status;
    let document = range.json().await.unwrap();
    assert_eq!((status, document.get("kvs")), (200, None));
    for head in [put, range].map(|response| format!("{:?}", response.headers)) {
        assert!(
            head.contains("no-store") && head.contains("nosniff") && !head.contains("access-control"),
            "{head}"
        );
    }
}

#[tokio::test]
async fn a_bare_token_authenticates_and_permissions_apply() {
    let cluster = Cluster::start(1, &[]).await;
    let node = &cluster.nodes[0];
    let ann = cluster.add_user("ann", "a").await;
    cluster.enable_auth().await;
    let put = async |token: &str, key| {
        let header = format!("authorization: {token}");
        let body = json!({ "key": base64(key) }).to_string();
        document(send(node, "/v3/kv/put", &[&header], &body).await).await
    };
    assert_eq!(put(&ann, "a").await.0, 200);
    assert_eq!(put(&ann, "b").await, (403, error(7, "etcdserver: permission denied")));
    assert_eq!(put("stale.1", "a").await, (401, error(16, "etcdserver: invalid auth token")));
}

#[tokio::test]
async fn a_large_revision_is_one_line_of_a_watch() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = cluster.etcd(0);
    let value = "v".repeat(1 << 19);
    for key in 0..9 {
        etcd.put(&format!("k/{key}"), &value, 0).await.unwrap();
    }
    let deleted = etcd.apply([delete("k/")]).await;
    let later = etcd.put("k/later", "", 0).await.unwrap();
    let [key, range_end] = ["k/", "k0"].map(|bound| BASE64_STANDARD.encode(bound));
    let create = json!({ "key": key, "range_end": range_end, "start_revision": deleted, "prev_kv": true });
    let mut watch =
        start(&cluster.nodes[0], "/v3/watch", &json!({ "create_request": create }).to_string()).await;
    assert_eq!(watch.message().await["result"]["created"], true);
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        line.extend(watch.chunk().await);
    }
    let result = serde_json::from_slice::<Value>(&line).unwrap()["result"].take();
    assert_eq!(result["header"]["revision"], deleted.to_string());
    let events = result["events"].as_array().unwrap();
    assert_eq!(events.len(), 9);
    assert!(events.iter().all(|event| event["prev_kv"]["value"] == BASE64_STANDARD.encode(&value)));
    assert_eq!(watch.message().await["result"]["header"]["revision"], later.to_string());
}

#[tokio::test]
async fn each_watch_of_a_key_gets_its_own_chunk() {
    let cluster = Cluster::start(1, &[]).await;
    let mut watch = Chunked::post(cluster.nodes[0].client_port, "/v3/watch").await;
    for id in ["1", "2"] {
        watch.send(&json!({"create_request": {"key": "YQ==", "watch_id": id}}).to_string()).await;
        assert_eq!(watch.message().await["result"]["created"], true);
    }

    cluster.etcd(0).put("a", "v", 0).await.unwrap();
    for id in ["1", "2"] {
        let result = &watch.message().await["result"];
        assert_eq!(result["watch_id"], id);
        assert_eq!(result["events"][0]["kv"]["value"], base64("v"));
    }
}
