//! Schemas: through every API, with overrides, permissions, restarts and backups.

use lograft_client::Reason;

use super::*;

fn schema(required: &[&str]) -> String {
    let integer = json!({"type": "integer"});
    let db = json!({"type": "object", "properties": {"port": integer}, "required": ["port"]});
    let properties = json!({"limit": integer, "pool": integer, "db": {"anyOf": [db, {"type": "null"}]}});
    json!({"properties": properties, "required": required, "additionalProperties": false}).to_string()
}

/// Starts a store whose `app/` has a schema, and a limit of 10.
async fn checked_store() -> Store {
    let store = Store::start(&[]).await;
    store.ok("schema set app/ - --overrides canary/", schema(&["limit"]));
    store.ok("set app/limit 10", "");
    store
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_leaves_keys_that_do_not_fit() {
    let store = checked_store().await;
    store.ok("import -", r#"{"app/pool": "1", "other/limit": "hunter2"}"#);
    let before = store.pairs("").await;
    for (line, input, message) in [
        ("set app/limit hunter2", &b""[..], "app/limit"),
        ("set app/limt 1", b"", "no such setting"),
        ("set app/limit/x 1", b"", "also a key"),
        ("set app/limit", b"\xff", "not UTF-8"),
        ("set app/pool 2 --ttl 1h", b"", "--permanent"),
        ("set canary/a/limit hunter2", b"", "canary/a/limit"),
        ("set canary/limit 1", b"", "must be in a folder"),
        ("del app/limit", b"", "missing"),
        ("del --prefix app/l", b"", "missing"),
        ("txn", b"\nput app/limit hunter2\n", "rule: type"),
        ("import - --prefix app/", b"pool: 2\nlimit: hunter2", "rule: type"),
        ("import - --prefix app/ --dry-run", b"limit: hunter2", "rule: type"),
        ("cp other/ app/ --prefix", b"", "rule: type"),
        ("mv app/limit away", b"", "missing"),
        ("undo app/limit --yes", b"", "missing"),
        ("schema set other/ -", br#"{"properties": {"limit": {"type": "integer"}}}"#, "other/limit"),
        ("schema set app/db/ -", b"{}", "do not nest"),
        ("schema set app/ -", b"{", "not JSON"),
        ("schema set new -", b"{}", "end with a slash"),
    ] {
        let (code, _, errors) = finish(store.spawn(line, input));
        assert!(
            code == INVALID_INPUT && errors.contains(message) && !errors.contains("hunter2"),
            "{line}: {errors}"
        );
    }
    assert_eq!(store.pairs("").await, before);

    store.ok("set canary/a/limit 20 --ttl 1h", "");
    store.ok("del --prefix app/", "");
    store.ok("schema del app/", "");
    store.ok("set app/limit ten", "");
    store.fails("schema get app/", "", 4, "has no schema");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_changes_the_schema_with_the_keys_and_a_refused_null_is_no_key() {
    let store = checked_store().await;
    fs::write(store.dir.path().join("new.json"), schema(&["limit", "pool"])).expect("a file");
    store.fails("schema set app/ new.json", "", INVALID_INPUT, "app/pool");
    let import = "import - --prefix app/ --schema new.json";
    assert!(store.ok(&format!("{import} --dry-run"), "pool: 1").contains("schema  app/"));
    assert_eq!(store.ok("schema get app/", ""), schema(&["limit"]) + "\n");
    store.ok(import, "pool: 1\ndb: {port: 1}");
    assert_eq!(store.ok("schema get app/", ""), schema(&["limit", "pool"]) + "\n");
    assert_eq!(store.ok("schema list", ""), "app/, overrides in canary/\n");

    assert!(store.ok(import, "db: null").contains("1 removed"));
    assert_eq!(store.pairs("").await, pairs(&[("app/db", ""), ("app/limit", "10"), ("app/pool", "1")]));
    store.fails(import, "pool: null", INVALID_INPUT, "missing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_import_writes_the_keys_of_a_schema_together() {
    let store = Store::start(&[]).await;
    store.ok("schema set app/ -", r#"{"minProperties": 200}"#);
    store.ok("import -", numbered("a/", 10_000, "v") + &numbered("app/", 200, "v"));
    assert_eq!(store.client.count("").await.expect("a count"), 10_200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_succeed_and_a_retry_gets_its_result_after_the_schema_has_changed() {
    let store = checked_store().await;
    let writes = (0..50).map(|number| store.client.set("app/pool", number.to_string()).into_future());
    futures_util::future::try_join_all(writes).await.expect("all writes");

    let first = store.ok("set app/limit 20 --request-id once -w json", "");
    store.ok("set app/limit 1", "");
    store.ok("schema set app/ -", r#"{"properties": {"limit": {"type": "integer", "maximum": 5}}}"#);
    assert_eq!(store.ok("set app/limit 20 --request-id once -w json", ""), first);
    store.fails("set app/limit 20 --request-id other", "", INVALID_INPUT, "maximum");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schemas_and_messages_survive_a_snapshot_and_a_restart() {
    let mut store = checked_store().await;
    store.ok("set app/limit 20 -m sale", "");
    store.ok("snapshot", "");
    store.ok("set app/limit 30 -m 'another sale'", "");
    store.cluster.nodes[0].kill();
    store.cluster.nodes[0].start();
    store.cluster.ready().await;
    let error = store.client.set("app/limit", "ten").await.expect_err("a refusal");
    assert_eq!(error.reason(), Some(Reason::SchemaViolation));
    let history = store.client.history("app/limit").await.expect("a history");
    let messages: Vec<_> = history.iter().map(|change| change.message.as_deref()).collect();
    assert_eq!(messages, [Some("another sale"), Some("sale"), None]);
    store.ok("backup copy.db", "");
    store.ok("verify copy.db", "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permissions_come_first_and_a_refusal_reveals_nothing_unreadable() {
    let store = checked_store().await;
    for line in [
        "role set root --operator",
        "user set root root",
        "token new root root",
        "role set reader --read app/",
        "user set reader reader",
        "token new reader reader",
        "role set writer --write app/db/",
        "user set writer writer",
    ] {
        store.ok(line, "");
    }
    let token: Value = store.ok("token new writer -w json", "").parse().expect("JSON");
    fs::write(store.dir.path().join("writer"), token["token"].as_str().expect("a token")).expect("a file");
    store.ok("auth enable --token-file root", "");

    store.ok("import - --prefix app/ --dry-run --diff --token-file reader", "limit: 20");
    store.fails("set app/limit ten --token-file reader", "", ERROR, "permission");
    store.fails("schema set app/ - --token-file reader", "{}", ERROR, "permission");
    store.fails("schema del app/ --token-file writer", "", ERROR, "permission");
    assert_eq!(store.ok("schema list --token-file writer", ""), "");
    store.fails("set app/db/port ten --token-file writer", "", INVALID_INPUT, "app/db/port");
    let errors = finish(store.spawn("set app/db/host h --token-file writer", "")).2;
    assert!(errors.contains("does not fit") && !errors.contains("port"), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_who_may_write_all_keys_of_a_schema_but_not_read_them_does_not_see_it() {
    let store = checked_store().await;
    for (name, permission) in [("root", "--operator"), ("writer", "--write ''")] {
        store.ok(&format!("role set {name} {permission}"), "");
        store.ok(&format!("user set {name} {name}"), "");
        store.ok(&format!("token new {name} {name}"), "");
    }
    store.ok("auth enable --token-file root", "");
    assert_eq!(store.ok("schema list --token-file writer", ""), "");
    let errors = finish(store.spawn("set app/db/host h --token-file writer", "")).2;
    assert!(errors.contains("does not fit") && !errors.contains("port"), "{errors}");
}
