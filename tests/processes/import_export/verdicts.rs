//! Which schemas are accepted, and what becomes of keys that do not fit.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_white_space_of_a_schema_does_not_count() {
    let store = Store::start(&[]).await;
    let padded = |bytes| format!("{{{}\"required\": [\"a\"]}}", " ".repeat(bytes));
    store.ok("schema set cli/ -", padded(4 << 20));
    store.client.set_schema("grpc/", padded(1 << 20)).await.expect("a schema");
    for prefix in ["cli/", "grpc/"] {
        assert_eq!(store.ok(&format!("schema get {prefix}"), ""), "{\"required\":[\"a\"]}\n");
    }

    let large = json!({"properties": {}, "description": " ".repeat(256 << 10)}).to_string();
    store.fails("schema set cli/ -", &large, INVALID_INPUT, "without its white space");
    let error = store.client.set_schema("grpc/", large).await.expect_err("a refusal");
    assert!(error.to_string().contains("without its white space"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_names_a_violation_that_blocks_no_write() {
    let store = Store::start(&[]).await;
    store.ok("schema set app/ - --overrides canary/", r#"{"dependentRequired": {"user": ["password"]}}"#);
    store.ok("set app/password secret", "");
    store.ok("set canary/a/user ann", "");
    assert!(store.ok("doctor", "").contains("prefixes that fit their schemas: 1"));

    store.ok("del app/password", "");
    store.ok("set canary/a/limit 1", "");
    store.fails("set canary/b/user ann", "", INVALID_INPUT, "canary/b/password");
    let report = store.ok("doctor", "");
    assert!(report.contains("\"canary/a/password\" does not fit the schema of \"app/\""), "{report}");
}
