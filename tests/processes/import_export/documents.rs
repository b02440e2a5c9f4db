//! A document comes out of exports and mirrors as it went in.

use proptest::prelude::Just;
use proptest::strategy::ValueTree;

use super::*;

/// Generates documents. TOML has no null.
fn documents(has_nulls: bool) -> impl Strategy<Value = Value> {
    let scalars = prop_oneof![
        Just(if has_nulls { Value::Null } else { json!("null") }),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (-99..99, -9..9).prop_map(|(digits, power)| format!("{digits}e{power}").parse().expect("a number")),
        r"(?s).{0,3}|True|no|\{\}|\[1\]|0x1F|0?[1-9]{1,3}(\.10)?".prop_map(Value::from),
    ];
    let mapping = |inner| btree_map(r"[ab01]|/?[xy]\.z/[xy]?", inner, 0..4).prop_map(Value::from_iter);
    let values = scalars.prop_recursive(
        3,
        30,
        4,
        move |inner| prop_oneof![1 => vec(inner.clone(), 0..3).prop_map(Value::from), 2 => mapping(inner)],
    );
    mapping(values.boxed()).prop_map(|mut document| {
        document["name"] = json!("1");
        document
    })
}

impl Store {
    #[track_caller]
    fn document(&self, prefix: &str) -> Value {
        self.ok(&format!("export {prefix} --format nested-json"), "").parse().expect("JSON")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_documents_pass_through_each_format_a_copy_an_undo_and_a_mirror() {
    let store = Store::start(&[]).await;
    let mirror = store.client.mirror("app/").await.expect("a mirror");
    let mirrored = async || {
        let revision = store.client.set("tick", "").await.expect("a write");
        mirror.wait_for(revision).await.expect("a state").nested::<Value>().expect("a document")
    };
    let mut runner = TestRunner::deterministic();
    let mut previous = json!({});
    let formats = ["nested-json", "yaml", "toml", "yaml --indexed-lists"];
    for format in formats.into_iter().cycle().take(12) {
        let document = documents(format != "toml").new_tree(&mut runner).expect("a document").current();
        let file = match format {
            "toml" => toml::to_string(&document).expect("TOML"),
            "nested-json" => document.to_string(),
            _ => lograft_client::nested::Document::Typed(lograft_types::Kind::Json, document.to_string())
                .to_yaml(),
        };
        let import = format!("import - --prefix app/ --prune --yes --format {format}");
        store.undo(&store.ok(&import, &file));
        assert_eq!([store.document("app/"), mirrored().await], [previous.clone(), previous], "{file}");

        store.ok(&import, &file);
        assert_eq!(
            [store.document("app/"), mirrored().await],
            [document.clone(), document.clone()],
            "{file}"
        );
        for exported in ["jsonl", "yaml"] {
            let text = store.ok(&format!("export app/ --format {exported}"), "");
            let lists = if exported == "yaml" && format.ends_with("lists") { "--indexed-lists" } else { "" };
            store.ok("del --prefix app/ --yes", "");
            store.ok(&format!("import - --prefix app/ --format {exported} {lists}"), text);
            assert_eq!(store.document("app/"), document, "{exported}: {file}");
        }
        store.ok("cp app/ deeper/copy/ --prefix --delete --yes", "");
        assert_eq!(store.document("deeper/copy/"), document, "{file}");
        previous = document;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_an_export_and_a_mirror_read_untyped_text_by_the_same_schema() {
    let store = Store::start(&[]).await;
    let file = store.dir.path().join("mirror");
    let mirror = store.client.mirror("app/").file(&file).parse::<Value>().await.expect("a mirror");
    let mirrored = async |mirror: &lograft_client::Mirror<Value>| {
        mirror.wait_for(store.client.set("tick", "").await.expect("a write")).await.expect("a state");
        Value::clone(&mirror.value())
    };
    store.reset(&pairs(&[("app/account", "123"), ("app/hosts/0", "a"), ("app/ratio", "0.50")])).await;
    let guessed = json!({"account": 123, "hosts": {"0": "a"}, "ratio": "0.50"});
    assert_eq!([store.document("app/"), mirrored(&mirror).await], [guessed.clone(), guessed.clone()]);

    let types = json!({"account": {"type": "string"}, "hosts": {"type": "array"}, "ratio": {"maximum": 1}});
    store.ok("schema set app/ -", json!({"properties": types}).to_string());
    let expected = json!({"account": "123", "hosts": ["a"], "ratio": 0.5});
    assert_eq!([store.document("app/"), mirrored(&mirror).await], [expected.clone(), expected.clone()]);
    assert_eq!(store.document(""), json!({"app": expected, "tick": ""}));
    store.fails("set app/ratio 1.50", "", INVALID_INPUT, "maximum");

    // The file has the schema too.
    let saved = store.dir.path().join("saved");
    drop(store.client.mirror("app/").file(&saved).await.expect("a mirror"));
    let port = TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr().expect("an address");
    let cut_off = Client::builder().endpoints(&port.to_string()).timeout(Duration::from_millis(100));
    let offline = cut_off.build().expect("a client").mirror("app/").file(&saved).parse::<Value>().await;
    assert_eq!(*offline.expect("a mirror").value(), expected);

    store.ok("schema del app/", "");
    assert_eq!(mirrored(&mirror).await, guessed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overrides_merge_like_later_files_and_end_without_a_trace() {
    let store = Store::start(&[]).await;
    let base = "{labels: {}, hosts: [a, b], limits: {cpu: {max: 1}}, db: {host: h, pin: '1'}, tls: {key: k}}";
    let later = "{labels: {team: blue}, hosts: [c], limits: {cpu: null}, db: {host: i}, tls: false}";
    fs::write(store.dir.path().join("base.yaml"), base).expect("a file");
    fs::write(store.dir.path().join("later.yaml"), later).expect("a file");
    store.ok("import base.yaml --prefix app/ --indexed-lists", "");
    store.ok("import base.yaml later.yaml --prefix both/ --indexed-lists", "");
    let original = store.document("app/");
    let mut merged = json!(
        {"labels": {"team": "blue"}, "hosts": ["c"], "limits": {}, "db": {"host": "i", "pin": "1"}, "tls": false}
    );
    assert_eq!(store.document("both/"), merged);

    let open = async || store.client.mirror("app/").overrides(["canary/a/"]).await.expect("a mirror");
    let running = open().await;
    let check = async |expected: &Value| {
        let revision = store.client.set("tick", "").await.expect("a write");
        for mirror in [running.clone(), open().await] {
            assert_eq!(mirror.wait_for(revision).await.expect("a state").nested().as_ref(), Ok(expected));
        }
    };
    store.ok("import later.yaml --prefix canary/a/ --indexed-lists", "");
    check(&merged).await;

    store.ok("set canary/a/db/pin 22", "");
    store.ok("set app/hosts/1 hidden", "");
    merged["db"]["pin"] = json!("22");
    check(&merged).await;

    store.ok("set app/hosts/1 b", "");
    store.ok("del --prefix canary/ --yes", "");
    check(&original).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_that_fits_the_text_of_typed_keys_still_parses() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Inner {
        version: String,
        port: u16,
    }
    #[derive(serde::Deserialize)]
    struct Settings {
        #[serde(flatten)]
        inner: Inner,
    }
    let store = Store::start(&[]).await;
    store.ok("import - --prefix app/ --format yaml", "{version: 1.10, port: '80'}");
    let settings = store.client.mirror("app/").parse::<Settings>().await.expect("a mirror");
    assert_eq!(settings.value().inner, Inner { version: "1.10".to_owned(), port: 80 });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_yaml_exports_an_infinity() {
    let store = Store::start(&[]).await;
    store.ok("import - --prefix app/ --format toml", "limit = inf");
    assert_eq!(store.ok("export app/ --format yaml", ""), "limit: .inf\n");
    store.fails("export app/ --format nested-json", "", INVALID_INPUT, "app/limit");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_gives_the_document_that_the_canary_had() {
    let store = Store::start(&[]).await;
    let import = "import - --format yaml --indexed-lists --prefix";
    store.ok(&format!("{import} app/"), "{hosts: [a, b], tls: null, labels: {}, limit: 1}");
    store.ok(&format!("{import} canary/a/"), "{hosts: [c], tls: {key: k}, labels: {team: blue}}");
    let seen: Value = {
        let mirror = store.client.mirror("app/").overrides(["canary/a/"]).await.expect("a mirror");
        mirror.snapshot().nested().expect("a document")
    };
    store.ok("mv canary/a/ app/ --prefix --yes", "");
    assert_eq!((&store.document("app/"), &seen["hosts"]), (&seen, &json!(["c"])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_null_over_a_mapping_deletes_only_imported_keys_and_can_be_undone() {
    let store = Store::start(&[]).await;
    fs::write(store.dir.path().join("base.yaml"), "{a: {x: 1}, db: {host: h}}").expect("a file");
    fs::write(store.dir.path().join("later.yaml"), "db: null").expect("a file");
    store.ok("import base.yaml", "");
    store.ok("set db/lock held --ttl 1h", "");
    store.ok("set db/note mine", "");
    let before = store.pairs("").await;

    let report = store.ok("import base.yaml later.yaml", "");
    assert_eq!(store.pairs("db/").await, pairs(&[("db/lock", "held"), ("db/note", "mine")]));
    store.undo(&report);
    assert_eq!(store.pairs("").await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overrides_that_form_no_document_take_only_deletions() {
    let store = Store::start(&[]).await;
    store.ok("schema set app/ - --overrides canary/", r#"{"properties": {"limit": {"type": "integer"}}}"#);
    for key in ["canary/a/tls/key", "canary/a/tls/name", "app/tls"] {
        store.ok(&format!("set {key} x"), "");
    }
    store.fails("set canary/a/limit many", "", INVALID_INPUT, "also a key");
    store.ok("del canary/a/tls/key", "");
    store.ok("del canary/a/tls/name", "");
    store.ok("set canary/a/limit 2", "");
}
