//! Types and schemas through dumps and backups, drift, and the imports that a node runs.

use lograft_harness::http::Request;

use super::*;

const DIFFERS: i32 = 9;

const DOCUMENT: &str = "port: '80'\nlimit: 5\nnone: null\nlabels: {a/b: true}\n";

const SCHEMA: &str = r#"{"properties": {"limit": {"type": "integer"}}}"#;

async fn store_with_document() -> Store {
    let store = Store::start(&[]).await;
    fs::write(store.dir.path().join("schema.json"), SCHEMA).expect("a file");
    store.ok("import - --prefix app/ --schema schema.json --overrides canary/", DOCUMENT);
    store
}

impl Store {
    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        let request =
            Request::new("POST", path).headers(["Host: 127.0.0.1", "Content-Type: application/json"]);
        let (status, text) = request.body(body.to_string()).fetch(self.cluster.nodes[0].client_port).await;
        (status, text.parse().expect("JSON"))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn types_pass_through_jsonl_and_a_backup_brings_its_schema_too() {
    let store = store_with_document().await;
    let exported = store.ok("export app/", "");
    store.ok("backup copy.db", "");
    store.ok("schema del app/", "");
    for (source, schemas) in [("-", ""), ("copy.db", "app/, overrides in canary/\n")] {
        store.ok("del --prefix app/", "");
        store.ok(&format!("import {source} --prefix app/"), &exported);
        assert_eq!(store.ok("export app/", ""), exported);
        assert_eq!(store.ok("schema list", ""), schemas);
    }

    store.ok("schema set app/ -", r#"{"type": "object"}"#);
    let errors = finish(store.spawn("import copy.db", "")).2;
    assert!(errors.contains("app/ keeps its own"), "{errors}");
    assert_eq!(store.ok("schema get app/", ""), "{\"type\": \"object\"}\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_can_fail_if_a_key_a_type_or_the_schema_differs() {
    let store = store_with_document().await;
    let check = "import - --prefix app/ --dry-run --exit-code --diff";
    store.ok(&format!("{check} --schema schema.json"), DOCUMENT);
    fs::write(store.dir.path().join("other.json"), r#"{"type": "object"}"#).expect("a file");
    for (flags, input, shown) in [
        ("", "port: '81'", "+81"),
        ("", "port: 80", "type: text -> number"),
        ("--prune", "port: '80'", "remove  app/limit"),
        ("--schema other.json", DOCUMENT, "schema  app/"),
    ] {
        let (code, output, errors) = finish(store.spawn(&format!("{check} {flags}"), input));
        assert!(code == DIFFERS && output.contains(shown), "{flags} {input}: {output}{errors}");
    }
    assert_eq!(finish(store.spawn(check, "limit: many")).0, INVALID_INPUT);
    store.fails("import - --prefix app/ --exit-code", DOCUMENT, BAD_ARGUMENTS, "--dry-run");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_undo_takes_back_the_keys_and_the_schemas() {
    let store = store_with_document().await;
    let state = || ["export", "schema list -w json"].map(|line| store.ok(line, ""));
    let before = state();
    fs::write(store.dir.path().join("other.json"), r#"{"properties": {"limit": {"type": "string"}}}"#)
        .expect("a file");
    fs::write(store.dir.path().join("loose.json"), r#"{"type": "object"}"#).expect("a file");
    for (line, input) in [
        ("import - --prefix app/ --schema other.json", "limit: many"),
        ("import - --prefix app/ --schema loose.json", DOCUMENT),
        ("cp app/ copy/ --prefix", ""),
        ("mv app/ moved/ --prefix", ""),
    ] {
        let report = store.ok(line, input);
        assert_ne!(state()[1], before[1], "{line}");
        store.undo(&report);
        assert_eq!(state(), before, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_several_transactions_writes_each_schema_with_its_keys() {
    let store = Store::start(&[]).await;
    store.ok("import -", numbered("a/many/", 10_000, "v") + &numbered("a/x/", 200, "v"));
    store.ok("schema set a/x/ -", r#"{"minProperties": 200}"#);
    store.ok("mv a/ b/ --prefix", "");
    assert_eq!(store.ok("schema list", ""), "b/x/\n");
    assert_eq!(store.client.count("b/").await.expect("a count"), 10_200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_imports_and_moves_exactly_what_was_reviewed() {
    let store = Store::start(&[]).await;
    let files =
        json!([{"name": "a.yaml", "text": "a: &x {on: no}\nb: *x"}, {"name": "b.toml", "text": "c = 1"}]);
    let import = |dry_run: bool, if_plan: &Value| {
        let body = json!({"files": files, "prefix": "app/", "dry_run": dry_run, "if_plan": if_plan, "message": "why"});
        store.post("/v1/import", body)
    };
    let (_, outdated) = import(true, &json!("")).await;
    assert_eq!(outdated["keys"][2], json!({"key": "app/c", "action": "ADD"}), "{outdated}");
    assert!(outdated["warnings"][0].as_str().is_some_and(|text| text.contains("YAML 1.1")), "{outdated}");
    store.ok("set app/c 2", "");
    assert_eq!(import(false, &outdated["plan_hash"]).await.1["reason"], "CONDITION_FAILED");

    let (_, plan) = import(true, &json!("")).await;
    let (_, done) = import(false, &plan["plan_hash"]).await;
    let change = store.client.history("app/c").await.expect("a history").remove(0);
    assert_eq!((&done["revision"], change.message.as_deref()), (&json!(change.revision), Some("why")));

    let body = json!({"source": "app/", "target": "new/", "is_prefix": true, "delete_source": true});
    assert_eq!(store.post("/v1/copy", body).await.0, 200);
    assert_eq!(store.pairs("").await, pairs(&[("new/a/on", "no"), ("new/b/on", "no"), ("new/c", "1")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_refuses_what_exceeds_one_request_but_imports_beside_many_keys() {
    let store = Store::start(&[]).await;
    let import = |text: String| store.post("/v1/import", json!({"files": [{"text": text}]}));
    let mut aliases = "a0: &a0 [x]\n".to_owned();
    for level in 1..12 {
        aliases += &format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9));
    }
    for text in [aliases, numbered("k/", 10_001, "v")] {
        assert_eq!(import(text).await.1["reason"], "REQUEST_TOO_LARGE");
    }
    assert_eq!(store.client.count("").await.expect("a count"), 0);
    assert_eq!(import(numbered("k/", 10_000, "v")).await.0, 200);

    store.ok("import -", numbered("k/", 26_000, "v"));
    let (_, refused) =
        store.post("/v1/copy", json!({"source": "k/", "target": "l/", "is_prefix": true})).await;
    assert_eq!(refused["reason"], "REQUEST_TOO_LARGE");
    let (status, done) = import(numbered("a/", 100, "v") + &numbered("z/", 100, "v")).await;
    assert_eq!(status, 200, "{done}");
}
