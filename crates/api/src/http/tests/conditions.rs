//! Conditional and idempotent writes over HTTP.

use super::*;

#[tokio::test]
async fn the_etag_is_the_mod_revision_and_a_condition_of_writes() {
    let edge = Edge::new();
    let path = "/v1/kv/k";
    let fails = "not applied: the condition does not hold: ";
    // Each case has the header, the write, the expected result, and the value stored afterwards.
    for (method, name, value, body, status, message, after) in [
        ("PUT", "if-match", "*", "a", 412, "If-Match is * (any value), but there is no such key", "none"),
        ("DELETE", "if-match", "*", "", 412, "If-Match is * (any value), but there is no such key", "none"),
        ("PUT", "if-match", "\"2\"", "a", 412, "If-Match is \"2\", but there is no such key", "none"),
        ("PUT", "if-none-match", "*", "b", 200, "", "b"),
        (
            "PUT",
            "if-none-match",
            "*",
            "c",
            412,
            "If-None-Match is * (no such key), but the key's ETag is \"2\"",
            "b",
        ),
        (
            "DELETE",
            "if-none-match",
            "*",
            "",
            412,
            "If-None-Match is * (no such key), but the key's ETag is \"2\"",
            "b",
        ),
        ("PUT", "if-match", "\"2\"", "d", 200, "", "d"),
        ("PUT", "if-match", "\"2\"", "e", 412, "If-Match is \"2\", but the key's ETag is \"3\"", "d"),
        ("PUT", "if-match", "*", "f", 200, "", "f"),
        ("DELETE", "if-match", "\"3\"", "", 412, "If-Match is \"3\", but the key's ETag is \"4\"", "f"),
        ("DELETE", "if-match", "\"4\"", "", 200, "", "none"),
        ("PUT", "if-none-match", "*", "g", 200, "", "g"),
        // A proxy that compresses a response weakens its ETag.
        ("PUT", "if-match", "W/\"6\"", "h", 200, "", "h"),
        ("PUT", "if-match", "W/\"6\"", "i", 412, "If-Match is \"6\", but the key's ETag is \"7\"", "h"),
        ("DELETE", "if-match", "*", "", 200, "", "none"),
    ] {
        let answer = edge.with(method, path, &[(name, value)], body).await;
        assert_eq!(edge.value().await, after, "{method} {name}: {value}");
        if status == 412 {
            answer.assert_error(412, Reason::ConditionFailed, &format!("{fails}{message}"));
            assert_eq!(answer.header("lograft-outcome"), "not-applied");
        }
        assert_eq!(answer.status(), status, "{method} {name}: {value}: {}", answer.body);
        if (method, status) == ("PUT", 200) {
            let etag = edge.get(path).await.header("etag").to_owned();
            assert_eq!((answer.header("etag"), etag.is_empty()), (etag.as_str(), false));
        }
    }
}

#[tokio::test]
async fn a_write_with_an_idempotency_key_can_be_sent_again() {
    let edge = Edge::new();
    let key = [("idempotency-key", "\"a\"")];
    let first = edge.with("PUT", "/v1/kv/k", &key, "1").await;
    edge.send("PUT", "/v1/kv/k", "2").await;
    let again = edge.with("PUT", "/v1/kv/k", &[("idempotency-key", "a")], "1").await;
    assert_eq!((again.json(), again.header("etag")), (first.json(), first.header("etag")));
    assert_eq!(edge.value().await, "2", "the retry was not applied again");
    let other = edge.with("PUT", "/v1/kv/k", &key, "3").await;
    other.assert_reason(400, Reason::RequestIdReused);
    for (method, path, body) in [
        ("PUT", "/v1/kv/k?prev_kv", "4"),
        ("PUT", "/v1/kv/k?if_mod_revision=9", "4"),
        ("DELETE", "/v1/kv/k?prev_kv", ""),
        ("DELETE", "/v1/kv?prefix=k&prev_kv", ""),
        ("POST", "/v1/txn", r#"{"success":[{"get":{"key":"k"}},{"delete":{"key":"k"}}]}"#),
    ] {
        edge.send("PUT", "/v1/kv/k", "there").await;
        let key = [("idempotency-key", path)];
        let first = edge.with(method, path, &key, body).await;
        edge.send("PUT", "/v1/kv/k", "later").await;
        let again = edge.with(method, path, &key, body).await;
        assert_eq!((again.status(), again.json()), (first.status(), first.json()), "{method} {path}");
        assert_eq!(edge.value().await, "later");
    }
    edge.with("PUT", "/v1/kv/k", &[("idempotency-key", "\"\"")], "")
        .await
        .assert_invalid("Idempotency-Key is empty");
    let twice = [("idempotency-key", "a"), ("idempotency-key", "b")];
    edge.with("PUT", "/v1/kv/k", &twice, "").await.assert_invalid("Idempotency-Key is given twice");
}

#[tokio::test]
async fn pages_of_other_sites_neither_read_nor_change_anything() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "v").await;
    for (headers, status) in [
        (&[("origin", "http://evil.example"), ("host", "127.0.0.1:2379")][..], 403),
        (&[("origin", "null"), ("host", "127.0.0.1:2379")], 403),
        (&[("origin", "http://127.0.0.1:2379"), ("host", "127.0.0.1:2379")], 200),
        (&[("sec-fetch-site", "cross-site")], 403),
        (&[("sec-fetch-site", "same-site")], 403),
        // A proxy's hostname may differ from that of the node behind it.
        (&[("sec-fetch-site", "same-origin"), ("origin", "https://keys.example"), ("host", "n1")], 200),
        (&[("sec-fetch-site", "none")], 200),
    ] {
        assert_eq!(edge.with("POST", "/v1/txn", headers, "{}").await.status(), status, "{headers:?}");
        let read = edge.with("GET", "/v1/kv/k", headers, "").await;
        assert_eq!(read.status(), status, "{headers:?}");
        assert_eq!(read.header("cross-origin-resource-policy"), "same-origin");
        assert_eq!(edge.with("GET", "/livez", headers, "").await.status(), 200, "{headers:?}");
    }
}

#[tokio::test]
async fn a_request_that_needs_a_preflight_is_accepted_with_the_host_of_a_proxy() {
    let edge = Edge::new();
    let proxied = [("origin", "http://10.0.0.9"), ("host", "lograft_http")];
    for (method, path, content_type, status) in [
        ("PUT", "/v1/kv/k", "text/plain", 200),
        ("DELETE", "/v1/kv/k", "text/plain", 200),
        ("POST", "/v1/txn", "application/json; charset=utf-8", 200),
        // Any site can send these without a preflight.
        ("POST", "/v1/txn", "text/plain; application/json", 403),
        ("POST", "/v1/txn", "application/x-www-form-urlencoded", 403),
    ] {
        let mut headers = [&proxied[..], &[("content-type", content_type)]].concat();
        assert_eq!(edge.with(method, path, &headers, "{}").await.status(), status, "{method} {path}");
        let preflight = edge.with("OPTIONS", path, &proxied, "").await;
        assert_eq!((preflight.status(), preflight.header("access-control-allow-origin")), (403, ""));
        headers.push(("sec-fetch-site", "cross-site"));
        assert_eq!(edge.with(method, path, &headers, "{}").await.status(), 403, "{method} {path}");
    }
}

#[tokio::test]
async fn a_lease_is_granted_kept_alive_and_ended() {
    let edge = Edge::new();
    let granted = edge.send("POST", "/v1/leases?ttl_ms=5000&id=7&name=job", "").await.json();
    assert_eq!((&granted["id"], &granted["ttl_ms"]), (&json!("7"), &json!(5000)));
    assert_eq!(edge.send("PUT", "/v1/kv/k?lease=7&if_lease=7", "v").await.status(), 200);
    let kv = edge.get("/v1/kv?prefix=k").await.json()["kvs"][0].clone();
    assert_eq!(kv["lease"], json!("7"));
    let listed = edge.get("/v1/leases").await.json()["leases"][0].clone();
    assert_eq!((&listed["id"], &listed["name"]), (&json!("7"), &json!("job")));
    assert!(listed["granted_s"].is_u64(), "{listed}");
    let time = edge.get("/v1/leases/7?keys").await.json();
    assert_eq!((&time["ttl_ms"], &time["kvs"][0]["key"]), (&json!(5000), &json!("k")));
    assert_eq!(edge.send("POST", "/v1/leases/7", "").await.json()["ttl_ms"], json!(5000));
    assert_eq!(edge.send("DELETE", "/v1/leases/7", "").await.json()["deleted"], json!(1));
    for (method, path) in [("GET", "/v1/leases/7"), ("POST", "/v1/leases/7"), ("DELETE", "/v1/leases/7")] {
        assert_eq!(edge.send(method, path, "").await.status(), 404, "{method} {path}");
    }
    assert_eq!(edge.send("PUT", "/v1/kv/k?if_lease=7", "late").await.status(), 404);
    edge.get("/v1/leases/x")
        .await
        .assert_invalid("\"x\" is not a valid lease id: expected a number, as listed by `GET /v1/leases`");
}

#[tokio::test]
async fn an_unsupported_write_condition_is_rejected_and_never_ignored() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "kept").await;
    let plain = "/v1/kv/k";
    let if_match_error = |tag: &str| {
        format!("If-Match is {tag}, but on a write it must be * (the key exists) or one ETag, such as \"5\"")
    };
    let only_star = "If-None-Match is \"2\", but on a write it can only be * (no such key)".to_owned();
    for (path, headers, message) in [
        (plain, &[("if-match", "\"2\", \"3\"")][..], if_match_error("\"2\", \"3\"")),
        (plain, &[("if-match", "2")], if_match_error("2")),
        (plain, &[("if-match", "\"0\"")], if_match_error("\"0\"")),
        (plain, &[("if-match", "\"02\"")], if_match_error("\"02\"")),
        (plain, &[("if-match", "")], if_match_error("")),
        (plain, &[("if-none-match", "\"2\"")], only_star),
        (
            plain,
            &[("if-match", "\"2\""), ("if-match", "\"2\"")],
            "if-match is given twice: a write accepts only one condition".into(),
        ),
        (
            plain,
            &[("if-match", "*"), ("if-none-match", "*")],
            "a write accepts only one condition, but got If-Match and If-None-Match".into(),
        ),
        (
            "/v1/kv/k?if_mod_revision=2",
            &[("if-match", "\"2\"")],
            "a write accepts only one condition, but got if_mod_revision and If-Match".into(),
        ),
        (
            plain,
            &[("if-unmodified-since", "Sat, 29 Oct 1994 19:43:31 GMT")],
            "If-Unmodified-Since is not supported, because keys have no modification time: use If-Match"
                .into(),
        ),
    ] {
        for method in ["PUT", "DELETE"] {
            edge.with(method, path, headers, "overwritten").await.assert_invalid(&message);
            assert_eq!(edge.value().await, "kept");
        }
    }
}

#[tokio::test]
async fn a_write_rejects_unsupported_headers() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "kept").await;
    let header = |name| format!("header {name} is not supported for this request: remove it");
    let no_body =
        "this endpoint takes no request body: use query parameters, such as ?to=n2 or ?ttl_ms=10000";
    for (method, path, (name, value), message) in [
        ("DELETE", "/v1/kv?prefix=k", ("if-match", "\"2\""), header("if-match")),
        ("POST", "/v1/txn", ("if-none-match", "*"), header("if-none-match")),
        ("PUT", "/v1/kv/k", ("content-range", "bytes 5-9/10"), header("content-range")),
        ("PUT", "/v1/kv/k", ("content-encoding", "gzip"), header("content-encoding")),
        ("POST", "/v1/leases?ttl_ms=1000", ("idempotency-key", "a"), header("idempotency-key")),
        ("POST", "/v1/leader", ("content-length", "11"), no_body.to_owned()),
    ] {
        edge.with(method, path, &[(name, value)], "overwritten").await.assert_invalid(&message);
        assert_eq!(edge.value().await, "kept");
    }
}

#[tokio::test]
async fn a_read_with_a_matching_etag_gets_304() {
    let edge = Edge::new();
    edge.send("PUT", "/v1/kv/k", "hello").await;
    for (name, tags, status) in [
        ("if-none-match", "\"2\"", 304),
        ("if-none-match", "W/\"2\"", 304),
        ("if-none-match", "\"1\", \"2\"", 304),
        ("if-none-match", "*", 304),
        ("if-none-match", "\"3\"", 200),
        ("if-none-match", "nonsense", 200),
        ("if-match", "\"2\"", 200),
        ("if-match", "*", 200),
        ("if-match", "W/\"2\"", 200),
        ("if-match", "W/\"3\"", 412),
        ("if-match", "\"3\"", 412),
    ] {
        for method in ["GET", "HEAD"] {
            let answer = edge.with(method, "/v1/kv/k", &[(name, tags)], "").await;
            assert_eq!(answer.status(), status, "{method} {name}: {tags}");
            assert_eq!((answer.header("etag"), answer.header("lograft-mod-revision")), ("\"2\"", "2"));
            if status == 304 {
                assert_eq!((answer.body.as_str(), answer.header("content-length")), ("", ""));
            }
        }
        assert_eq!(edge.with("GET", "/v1/kv/none", &[(name, tags)], "").await.status(), 404);
    }
}

#[tokio::test]
async fn a_condition_that_does_not_hold_is_412_with_the_revision_found() {
    let edge = Edge::new();
    assert_eq!(edge.send("PUT", "/v1/kv/k?if_mod_revision=0", "v").await.status(), 200);
    let message = "not applied: the condition does not hold: if_mod_revision is 0 (no such key), \
                   but the key's mod_revision is 2";
    for method in ["PUT", "DELETE"] {
        let failed = edge.send(method, "/v1/kv/k?if_mod_revision=0", "w").await;
        failed.assert_error(412, Reason::ConditionFailed, message);
        assert_eq!(failed.header("lograft-found-mod-revision"), "2");
        assert_eq!(failed.header("lograft-outcome"), "not-applied");
    }
}
