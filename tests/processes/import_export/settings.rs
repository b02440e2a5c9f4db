//! Merged files, previews, imports in one revision, messages, and overrides.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_merged_before_anything_is_written() {
    let store = Store::start(&[]).await;
    let base = "db: {host: dev, port: 1}\ncache: {size: 1}\nproxy: none\nlog: {level: info}\nhosts: [a, b]\n";
    fs::write(store.dir.path().join("base.yaml"), base).expect("a file");
    let prod = "db: {host: prod}\ncache: 'off'\nproxy: {url: p}\nlog: {}\nhosts: [c]\n";
    store.ok("import base.yaml - --prefix app/ --indexed-lists", prod);
    let expected = pairs(&[
        ("app/cache", "off"),
        ("app/db/host", "prod"),
        ("app/db/port", "1"),
        ("app/hosts/0", "c"),
        ("app/log/level", "info"),
        ("app/proxy/url", "p"),
    ]);
    assert_eq!(store.pairs("").await, expected);

    store.fails("import base.yaml - --prefix app/", "db: [", INVALID_INPUT, "stdin, line");
    store.fails(
        "import base.yaml - --prefix app/",
        r#"{"db/host": "x"}"#,
        INVALID_INPUT,
        "no key with the prefix",
    );
    store.fails("import - -", "", BAD_ARGUMENTS, "only one file");
    assert_eq!(store.pairs("").await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preview_shows_values_only_with_diff() {
    let store = Store::start(&[]).await;
    store.ok("import - --prefix app/", "password: old-secret\nunused: gone");
    for format in ["simple", "json", "table"] {
        let preview = |flag| {
            store.ok(
                &format!("import - --prefix app/ --prune --dry-run -w {format} {flag}"),
                "password: new-secret",
            )
        };
        assert!(!preview("").contains("secret"));
        let diff = preview("--diff");
        assert!(["old-secret", "new-secret", "gone"].iter().all(|value| diff.contains(value)), "{diff}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_thousand_keys_are_imported_copied_moved_and_reverted_in_one_revision_each() {
    let store = Store::start(&[]).await;
    let mut revision = store.client.set("start", "").await.expect("a write");
    let file = numbered("app/", 5000, "v");
    for line in ["import -", "cp app/ copy/ --prefix", "mv copy/ moved/ --prefix", "undo --revision 5 --yes"]
    {
        store.ok(&format!("{line} -m 'for the\u{202e} sale'"), &file);
        revision += 1;
        let last = store.client.history("").prefix().limit(1).await.expect("a history").remove(0);
        assert_eq!(
            (last.revision, last.message.as_deref()),
            (revision, Some("for the\u{202e} sale")),
            "{line}"
        );
    }
    assert_eq!((store.pairs("copy/").await.len(), store.pairs("moved/").await.len()), (5000, 0));
    assert_eq!(store.ok("history app/00007", "").matches("message: for the\\u{202e} sale\n").count(), 1);
    store.fails(&format!("set k v -m {}", "x".repeat(1025)), "", INVALID_INPUT, "the limit is 1024");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overrides_are_laid_over_a_mirror_and_a_promotion_shows_no_old_value() {
    let store = Store::start(&[]).await;
    store
        .ok("import -", r#"{"app/a": "1", "app/b": "1", "region/a": "2", "region/b": "2", "canary/b": "3"}"#);
    let shown =
        store.ok("watch --prefix app/ --mirror --overrides region/ --overrides canary/ --once -- cat", "");
    assert_eq!(shown, "{\"app/a\":\"2\",\"app/b\":\"3\"}\n");
    store.fails("watch --prefix app/ --mirror --overrides app/x/ -- cat", "", INVALID_INPUT, "overlap");

    let mirror = store.client.mirror("app/").overrides(["canary/"]).await.expect("a mirror");
    let value_at = async |revision| {
        let snapshot = mirror.wait_for(revision).await.expect("a state");
        snapshot.get("app/b").map(|entry| entry.value().to_vec())
    };
    let set = store.client.set("canary/b", "4").ttl(TIMEOUT * 100).await.expect("a write");
    assert_eq!(value_at(set).await, Some(b"4".into()));
    store.ok("mv canary/ app/ --prefix --permanent", "");
    assert_eq!(value_at(set + 1).await, Some(b"4".into()));
    assert_eq!(store.client.get("app/b").await.expect("a read").expect("the key").lease(), None);

    let set = store.client.set("canary/b", "5").ttl(Duration::from_millis(1)).await.expect("a write");
    assert_eq!(value_at(set + 1).await, Some(b"4".into()), "the override has expired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_command_of_a_watch_is_stopped_with_its_children() {
    let store = Store::start(&[]).await;
    // The child keeps stdout open, so the output ends only once it is gone too.
    let line = "watch --prefix app/ --mirror --once --run-timeout 1s -- sh -c 'sleep 100000 & wait'";
    store.fails(line, "", ERROR, "stopped after 1s");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_with_no_wait_runs_its_command_only_if_it_is_free() {
    let store = Store::start(&[]).await;
    assert_eq!(store.ok("lock job --no-wait -- echo ran", ""), "ran\n");
    let _held = store.client.lock("job").await.expect("a lock");
    store.fails("lock job --no-wait -- echo ran", "", 7, "held by another client");
    assert_eq!(store.pairs("job/").await.len(), 1);
}
