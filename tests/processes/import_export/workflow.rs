//! Nested files, and the commands that compare and promote prefixes.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nested_files_become_keys_and_what_would_not_come_back_is_refused() {
    let store = Store::start(&[]).await;
    store
        .ok("import - --prefix a/", "base: &b {v: 1.10, tls: no}\ndb:\n  <<: *b\n  v: '007'\n  at: [x, 2]\n");
    let expected = [
        ("a/base/tls", "no"),
        ("a/base/v", "1.10"),
        ("a/db/at", r#"["x",2]"#),
        ("a/db/tls", "no"),
        ("a/db/v", "007"),
    ];
    assert_eq!(store.pairs("").await, pairs(&expected));
    assert_eq!(store.ok("export a/base/ --format yaml", ""), "tls: \"no\"\nv: 1.10\n");
    assert!(
        store
            .ok("import - --prefix a/", store.ok("export a/ --format nested-json", ""))
            .contains("5 unchanged")
    );
    let bomb: String = (1..40).map(|at| format!("k{at}: &a{at} [*a{0}, *a{0}]\n", at - 1)).collect();
    for (file, message) in [
        ("a:\n  b/c: 1", "line 2: a/a/b/c: an export would split"),
        ("a: '80'", "drop the quotes"),
        ("a: 0x1F", "would quote"),
        ("a:", "null cannot"),
        ("a: 1\na: {b: 1}", "twice"),
        ("a: !vault x", "a tag"),
        ("a: 1\n---\nb: 1", "several documents"),
        ("- a", "expected a mapping"),
        (&format!("k: &a0 x\n{bomb}"), "expand too far"),
    ] {
        store.fails("import - --prefix a/", file, INVALID_INPUT, message);
    }
    store.fails("import - --prefix shop/prod", "a: 1", INVALID_INPUT, "use --prefix shop/prod/");
    store.ok("import - --prefix a/ --lossy", "db: '80'");
    store.fails("export a/ --format yaml", "", INVALID_INPUT, "also a key");
}
