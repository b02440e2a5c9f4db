//! Nested files, and the commands that compare and promote prefixes.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nested_files_become_keys_and_what_would_lose_data_is_refused() {
    let store = Store::start(&[]).await;
    store.ok(
        "import - --prefix a/",
        "base: &b {v: '1.10', tls: no}\ndb:\n  <<: *b\n  v: '007'\n  at: [x, 2]\n",
    );
    let expected = [
        ("a/base/tls", "no"),
        ("a/base/v", "1.10"),
        ("a/db/at", r#"["x",2]"#),
        ("a/db/tls", "no"),
        ("a/db/v", "007"),
    ];
    assert_eq!(store.pairs("").await, pairs(&expected));
    assert_eq!(store.ok("export a/base/ --format yaml", ""), "tls: \"no\"\nv: \"1.10\"\n");
    assert!(
        store
            .ok("import - --prefix a/", store.ok("export a/ --format nested-json", ""))
            .contains("5 unchanged")
    );
    let bomb: String = (1..40).map(|at| format!("k{at}: &a{at} [*a{0}, *a{0}]\n", at - 1)).collect();
    for (file, message) in [
        ("a/b: 1\na: {b: 2}", "line 2: duplicate key a/a/b, first on line 1"),
        ("a: 1\na: {b: 1}", "twice"),
        ("a: !vault x", "a tag"),
        ("a: 1\n---\nb: 1", "several documents"),
        ("- a", "expected a mapping"),
        (&format!("k: &a0 x\n{bomb}"), "expand too far"),
    ] {
        store.fails("import - --prefix a/", file, INVALID_INPUT, message);
    }
    store.fails("import - --prefix shop/prod", "a: 1", INVALID_INPUT, "use --prefix shop/prod/");
    store.ok("import - --prefix a/", "db: '80'");
    store.fails("export a/ --format yaml", "", INVALID_INPUT, "also a key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_keeps_its_text_and_only_an_ambiguous_one_causes_a_warning() {
    let store = Store::start(&[]).await;
    for (format, file, key, value, warning) in [
        ("yaml", "port: '8080'", "app/port", "8080", ""),
        ("yaml", "port: !!str 8080", "app/port", "8080", ""),
        ("yaml", "version: 1.10", "app/version", "1.10", ""),
        ("yaml", "mask: 0x1F", "app/mask", "0x1F", ""),
        ("yaml", "proxy:", "app/proxy", "", ""),
        ("yaml", "pod: {prometheus.io/scrape: on}", "app/pod/prometheus.io/scrape", "on", "YAML 1.1"),
        ("yaml", "modes: [{mode: 0644}, False]", "app/modes", r#"[{"mode":644},false]"#, "octal"),
        ("yaml", "/api: x", "app//api", "x", ""),
        ("nested-json", r#"{"db": {"proxy": null}}"#, "app/db/proxy", "", ""),
        ("json", r#"{"app/proxy": null}"#, "app/proxy", "", "null is stored"),
    ] {
        store.reset(&Pairs::new()).await;
        let (code, _, errors) =
            finish(store.spawn(&format!("import - --prefix app/ --format {format}"), file));
        assert_eq!(code, 0, "{file}: {errors}");
        assert_eq!(errors.contains(&format!("warning: line 1: {key}: ")), !warning.is_empty(), "{errors}");
        assert!(errors.contains(warning), "{errors}");
        assert_eq!(store.pairs("").await, pairs(&[(key, value)]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_is_compared_promoted_moved_and_restored() {
    let store = Store::start(&[]).await;
    store.ok("import -", "s: {a: 1, b: 2, c: 3}\np: {b: 2, c: 4, d: 5}");
    let before = store.pairs("").await;
    assert!(
        store
            .ok("diff s/ p/", "")
            .contains("--- s/c\t(revision 2)\n+++ p/c\t(revision 2)\n@@ -1 +1 @@\n-3\n+4\n")
    );
    assert!(
        store
            .ok("cp s/ p/ --prefix --delete --dry-run", "")
            .starts_with("add     p/a\nchange  p/c\nremove  p/d\n")
    );
    let copied = store.ok("cp s/ p/ --prefix --delete", "");
    assert!(copied.ends_with("--revision 3\n") && store.ok("diff s/ p/", "").is_empty(), "{copied}");
    store.undo(&copied);
    let moved = store.ok("mv s/ p/ --prefix", "");
    assert_eq!(store.pairs("").await, pairs(&[("p/a", "1"), ("p/b", "2"), ("p/c", "3"), ("p/d", "5")]));
    store.undo(&moved);
    for (line, message) in [
        ("mv s/ s/x/ --prefix", "overlap"),
        ("cp s/ p --prefix", "slash"),
        ("cp s/ p/", "--prefix"),
        ("cp x/ p/ --prefix --delete", "no key"),
    ] {
        store.fails(line, "", INVALID_INPUT, message);
    }
    assert_eq!(store.pairs("").await, before);
    store.ok("import -", numbered("big/a/", 5001, "v"));
    store.ok(&format!("set big/a/lock held --lease {}", store.ok("lease grant 1h", "")), "");
    store.fails("mv big/a/ big/b/ --prefix --delete", "", INVALID_INPUT, "must fit one transaction");
    let moved = store.ok("mv big/a/ big/b/ --prefix", "");
    assert_eq!((store.pairs("big/a/").await.len(), store.pairs("big/b/").await.len()), (1, 5001));
    store.undo(&moved);
    assert_eq!((store.pairs("big/a/").await.len(), store.pairs("big/b/").await.len()), (5002, 0));
    store.fails(
        "mv s/a big/a/lock",
        "",
        INVALID_INPUT,
        "not overwriting 1 key (big/a/lock) with a granted lease",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_after_the_plan_stops_the_whole_transaction() {
    let store = Store::start(&[]).await;
    for (command, key) in [
        ("cp", "app/p/a"),
        ("mv", "app/p/a"),
        ("mv", "app/s/a"),
        ("cp", "app/s/a"),
        ("cp", "app/s/new"),
        ("cp --delete", "app/p/new"),
    ] {
        store.reset(&pairs(&[("app/s/a", "HOLD"), ("app/s/longest", "the largest")])).await;
        let (child, release) = store.held(&format!("{command} app/s/ app/p/ --prefix"), "").await;
        store.client.set(key, "theirs").await.unwrap();
        let before = store.pairs("").await;
        drop(release);
        assert_eq!((finish(child).0, store.pairs("").await), (CONDITION_FAILED, before));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn common_mistakes_get_a_hint_and_denials_and_the_history_name_the_user() {
    let store = Store::start(&[]).await;
    for (line, hint) in [
        ("get app/", "--prefix app/"),
        ("del app/", "--prefix app/"),
        ("diff a b", "end with a slash"),
        ("history k --user bob", "while auth is enabled"),
        ("ls 'app/*'", "use the prefix app/"),
        ("diff a b --prefix", "did you mean b/"),
        ("snapshot save f", "lograft backup FILE"),
        ("user add bob", "lograft user set"),
    ] {
        let errors = finish(store.spawn(line, "")).2;
        assert!(errors.contains(hint), "{line}: {errors}");
    }
    store.client.set_json("p/a", &[1, 2]).unwrap().await.unwrap();
    for line in [
        "role set r --read p/ --write p/ --operator",
        "user set bob r",
        "token new bob t",
        "auth enable --token-file t",
    ] {
        store.ok(line, "");
    }
    store.fails("get k --token-file t", "", ERROR, "the user \"bob\" lacks");
    assert_eq!(
        finish(store.spawn("elect p/e me --token-file t -- sh -c 'exit ${LOGRAFT_LOCK_REVISION}'", "")).0,
        3
    );
    store.ok("del p/a --token-file t", "");
    store.ok("auth disable --token-file t", "");
    assert_eq!(store.ok("history --prefix p/ --user bob --no-locks", "").lines().count(), 2);
    let changes = store.client.history("p/").prefix().user("bob").await.unwrap();
    assert_eq!(changes.iter().map(|change| change.revision).collect::<Vec<_>>(), [5, 4, 3]);
    assert!(
        matches!(&changes[0].before, lograft_client::PastValue::Present(entry) if entry.value() == b"[1,2]")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_that_deletes_is_not_divided_for_a_lower_request_limit() {
    let store = Store::start(&["--max-request-bytes", "256KiB", "--max-value-bytes", "128KiB"]).await;
    store.ok("import -", numbered("s/", 4, &"v".repeat(100_000)));
    assert_ne!(finish(store.spawn("mv s/ t/ --prefix --delete", "")).0, 0);
    assert_eq!(store.pairs("s/").await.len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_quotes_or_names_each_value_that_a_reader_would_change() {
    let store = Store::start(&[]).await;
    let quoted = ["1.10", "010", "1e3", "1234e56", "no", "-0", "9007199254740993"];
    let named = ["1.0", "[1.10]", r#"[{"a":9007199254740993}]"#];
    let plain = ["8080", "-0.25", "true", r#"[1,"1.10"]"#];
    let values = [&quoted[..], &named[..], &plain[..]].concat();
    for (index, value) in values.iter().enumerate() {
        store.client.set(format!("a/k{index:02}").as_str(), *value).await.unwrap();
    }
    for (format, quote) in [("yaml", ""), ("nested-json", "\"")] {
        let (_, file, warnings) = finish(store.spawn(&format!("export a/ --format {format}"), ""));
        for (index, value) in values.iter().enumerate() {
            let written = if quoted.contains(value) { format!("{value:?}") } else { value.to_string() };
            assert!(file.contains(&format!("k{index:02}{quote}: {written}")), "{value}: {file}");
            assert_eq!(warnings.contains(&format!("a/k{index:02}")), named.contains(value), "{value}");
        }
        store.ok("import - --prefix b/", file);
        assert!(store.pairs("b/").await.into_values().eq(store.pairs("a/").await.into_values()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_several_documents_is_selected() {
    let store = Store::start(&[]).await;
    let file = "---\n# empty\n---\nport: 1\n---\nspring.config:\n  activate: {on-profile: prod}\nport: 2\n";
    let choices = "--document: 1 (line 4, starts with port), 2 (line 6, profile prod)";
    store.fails("import -", file, INVALID_INPUT, choices);
    store.fails("import - --document 3", file, INVALID_INPUT, "no document 3");
    store.ok("import - --document 2", file);
    assert_eq!(store.pairs("port").await, pairs(&[("port", "2")]));
    store.ok("import -", "---\n# empty\n---\nport: 3\n---\n");
    assert_eq!(store.pairs("port").await, pairs(&[("port", "3")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_selected_document_must_be_storable() {
    let store = Store::start(&[]).await;
    let file = "a: &a !vault x\n---\nb: 1\n---\nc: *a\n---\nd: !set {[1]: x, <<: 1}\n";
    store.fails("import -", file, INVALID_INPUT, "several documents");
    store.fails("import - --document 1", file, INVALID_INPUT, "line 1: a tag");
    store.fails("import - --document 3", file, INVALID_INPUT, "another document");
    store.ok("import - --document 2", file);
    assert_eq!(store.pairs("").await, pairs(&[("b", "1")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_become_indexed_keys_and_come_back() {
    let store = Store::start(&[]).await;
    let file = json!({
        "servers": [{"url": "a", "weight": 2}, ["1.10", []]],
        "long": [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10],
        "gap": {"0": "a", "2": "b"},
    });
    let import = "import - --prefix t/ --indexed-lists";
    store.ok(import, file.to_string());
    assert_eq!(store.pairs("t/servers/0/u").await, pairs(&[("t/servers/0/url", "a")]));
    let exported = store.ok("export t/ --format nested-json --indexed-lists", "");
    assert_eq!(serde_json::from_str::<Value>(&exported).unwrap(), file);
    let exported = store.ok("export t/ --format yaml --indexed-lists", "");
    assert!(store.ok(import, exported).contains("0 added, 0 changed, 17 unchanged"));
    assert!(finish(store.spawn(import, "tls: {}")).2.contains("write true"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_warns_of_a_key_that_is_also_a_folder() {
    let store = Store::start(&[]).await;
    for (flags, warns) in [
        ("", false),
        ("--indexed-lists --dry-run", true),
        ("--indexed-lists --prune", false),
        ("", true),
        ("--prune --exclude a/0", true),
        ("--prune", false),
    ] {
        let line = format!("import - --prefix t/ --yes {flags}");
        let (code, _, errors) = finish(store.spawn(&line, "a: [x]\na-b: 1\nab: 1"));
        assert_eq!(code, 0, "{line}: {errors}");
        for message in ["t/a is both a key and a folder of t/a/0", "lograft del"] {
            assert_eq!(errors.contains(message), warns, "{line}: {errors}");
        }
    }
    store.ok("export t/ --format yaml", "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pruning_is_suggested_only_for_a_conflict_with_a_stored_key() {
    let store = Store::start(&[]).await;
    fs::write(store.dir.path().join("base.yaml"), "a: x").expect("a file");
    fs::write(store.dir.path().join("later.properties"), "a/b=1").expect("a file");
    for (files, suggests) in [("base.yaml later.properties", false), ("- --format yaml", true)] {
        let (code, _, errors) =
            finish(store.spawn(&format!("import {files} --prefix t/ --yes"), "a: {c: z}"));
        assert!(code == 0 && errors.contains("t/a is both a key and a folder"), "{files}: {errors}");
        assert_eq!(errors.contains("--prune"), suggests, "{files}: {errors}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excluded_keys_are_not_compared_written_moved_or_pruned() {
    let store = Store::start(&[]).await;
    store.ok("import -", "s: {db: {host: s}, dbx: 1}\np: {db: {host: p, user: p}, own: p}");
    let expected = pairs(&[("p/db/host", "p"), ("p/db/user", "p"), ("p/dbx", "1"), ("p/own", "p")]);
    for line in [
        "cp s/ p/ --prefix --delete --exclude db --exclude own",
        "import - --prefix p/ --prune --exclude db/ --exclude p/own",
        "mv s/ p/ --prefix --delete --exclude s/db --exclude p/own",
    ] {
        store.ok(line, "db: {host: null}\ndbx: 1");
        assert_eq!(store.pairs("p/").await, expected, "{line}");
    }
    assert_eq!(store.pairs("s/").await, pairs(&[("s/db/host", "s")]));
    for line in ["diff s/ p/", "diff --prefix p/ --from 1"] {
        let diff = store.ok(&format!("{line} --exclude db"), "");
        assert!(diff.contains("p/dbx") && !diff.contains("db/"), "{diff}");
    }
    store.fails("cp s/ p/ --prefix --delete --exclude onw", "", INVALID_INPUT, "misspelled");
    store.fails("cp s/ p/ --prefix --exclude db", "", INVALID_INPUT, "leaves no key");
    assert!(finish(store.spawn("cp s/ p/ --prefix --exclude bd", "")).2.contains("matches no key"));
}
