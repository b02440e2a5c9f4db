//! An error message quotes only a short part of the input.

use lograft_service::MAX_QUOTED_BYTES;

use super::*;

/// Requests with their headers and bodies. `@` stands for a long input.
const REQUESTS: &[(&str, &str, &str)] = &[
    ("GET /@", "", ""),
    ("@ /v1/kv", "", ""),
    ("POST /lograft.v1.Kv/@", "content-type: application/grpc", ""),
    ("GET /ui/@", "", ""),
    ("GET /v1/leases/@", "", ""),
    ("GET /v1/kv/@@", "", ""),
    ("PUT /v1/kv/@?keep_value", "", ""),
    ("GET /v1/kv?@", "", ""),
    ("GET /v1/kv?limit=@", "", ""),
    ("GET /v1/kv?sort=@", "", ""),
    ("GET /v1/kv?reverse=@", "", ""),
    ("GET /v1/kv?prefix=@@", "", ""),
    ("POST /v1/leader?to=@", "", ""),
    ("POST /v1/leases?ttl_ms=1&name=@", "", ""),
    ("GET /v1/kv/k", "if-match: @", ""),
    ("PUT /v1/kv/k", "if-match: @", ""),
    ("PUT /v1/kv/k", "if-none-match: @", ""),
    ("PUT /v1/kv/k", "idempotency-key: @", ""),
    ("PUT /v1/kv/k", "content-encoding: @", ""),
    ("POST /v1/txn", "origin: http://@", ""),
    ("GET /v1/watch", "last-event-id: @", ""),
    ("POST /v1/txn", "", "@"),
    ("POST /v1/txn", "", r#""@""#),
    ("POST /v1/txn", "", r#"{"@":1}"#),
    ("POST /v1/txn", "", r#"{"@, expected @":1}"#),
    ("POST /v1/txn", "", r#"{"if_lease":"@"}"#),
    ("POST /v1/txn", "", r#"{"if_lease":"@, expected @"}"#),
    ("POST /v1/txn", "", r#"{"success":[{"@":{}}]}"#),
    ("POST /v1/txn", "", r#"{"success":[{"get":{"key64":"!@"}}]}"#),
    ("POST /v1/txn", "", r#"{"success":[{"list":{"sort":"@"}}]}"#),
    ("POST /v1/txn", "", r#"{"compare":[{"key":"k","result":"@","version":1}]}"#),
    ("POST /v1/txn", "", r#"{"success":[{"delete":{"key":"@"}},{"set":{"key":"@","value":""}}]}"#),
    ("POST /v1/auth", "", r#"{"@":1}"#),
    ("POST /v1/auth", "", r#"{"set_role":{"name":"@"}}"#),
    ("POST /v1/auth", "", r#"{"set_user":{"name":"@","roles":[]}}"#),
    ("POST /v1/auth", "", r#"{"set_user":{"name":"ann","roles":["@"]}}"#),
    ("POST /v1/auth", "", r#"{"remove_role":"@"}"#),
    ("POST /v1/auth", "", r#"{"remove_user":"@"}"#),
    ("POST /v1/auth", "", r#"{"add_token":{"user":"ann","sha256":"@"}}"#),
    ("POST /v1/members", "", r#"{"changes":"@"}"#),
    ("POST /v1/members", "", r#"{"changes":[{"remove":{"member":"@"}}]}"#),
    ("POST /v1/members", "", r#"{"changes":[{"add":{"name":"@","peer_urls":["http://n4:1"]}}]}"#),
    ("POST /v1/members", "", r#"{"changes":[{"add":{"name":"n4","peer_urls":["@"]}}]}"#),
    ("POST /v1/members", "", r#"{"changes":[{"add":{"name":"n4","peer_urls":["http://@"]}}]}"#),
    (
        "POST /v1/members",
        "",
        r#"{"changes":[{"add":{"name":"n4","peer_urls":["http://@:1","http://@:1"]}}]}"#,
    ),
];

#[tokio::test]
async fn no_error_quotes_more_than_200_bytes_of_input() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "v").await;
    let mut too_long = Vec::new();
    // The shorter input passes the length checks, and so triggers other error messages.
    for (input, must_fail) in [("Z".repeat(3000), true), ("Z".repeat(250), false)] {
        for case @ (line, header, body) in REQUESTS {
            let [line, header, body] = [line, header, body].map(|part| part.replace('@', &input));
            let (method, path) = line.split_once(' ').unwrap();
            let mut request = Request::builder().method(method).uri(path);
            if let Some((name, value)) = header.split_once(": ") {
                request = request.header(name, value);
            }
            let answer = edge.request(request.body(body.into()).unwrap()).await;
            let message = format!("{}{}", answer.header("grpc-message"), answer.body);
            let has_failed = answer.status() >= 400 || !answer.header("grpc-message").is_empty();
            assert!(has_failed || !must_fail, "{case:?}: {message}");
            let quoted =
                message.split(|char: char| !char.eq_ignore_ascii_case(&'z')).filter(|run| run.len() > 1);
            if has_failed && quoted.map(str::len).sum::<usize>() > MAX_QUOTED_BYTES {
                too_long.push(format!("{case:?}: {message}"));
            }
        }
    }
    assert!(too_long.is_empty(), "{too_long:#?}");
}
