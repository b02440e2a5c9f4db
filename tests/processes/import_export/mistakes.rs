//! A recognized mistake writes nothing, and similar commands that are correct still work.

use super::*;

const KEYS: &str = "s: {db: {host: s}, pool: 2}\np: {db: {host: p}, mq: {host: p}}\np2: {x: 1}\nflat1: 1";
const NESTED_JSON: &str = r#"{"db": {"host": "f"}}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recognized_mistake_is_refused_with_its_correction() {
    let store = Store::start(&[]).await;
    store.ok("import -", KEYS);
    let before = store.pairs("").await;
    for (line, input, correction) in [
        ("cp s/ p/ --prefix --exclude '*/host'", "", "replace it with --exclude p/db/host\n"),
        ("cp s/ p/ --prefix --delete --exclude '*/host'", "", "--exclude p/db/host --exclude p/mq/host\n"),
        ("mv s/ p/ --prefix --exclude 's/db/*'", "", "replace it with --exclude p/db/\n"),
        ("cp s/ p/ --prefix --exclude '.*host'", "", "name each key or folder"),
        ("import - --prefix p/ --exclude 'd*'", NESTED_JSON, "replace it with --exclude p/db\n"),
        ("cp s p --prefix --delete", "", "p2/x would change too: use the prefixes s/ p/"),
        ("mv p q --prefix", "", "q2/x would change too: use the prefixes p/ q/"),
        ("import - --prefix p --prune", r#"{"p/a": "1"}"#, "p2/x would change too: use the prefix p/"),
        ("import - --prefix p", "A=1", "would be pA: use --prefix p/"),
        ("import - --prefix p", "# lograft prefix: \"s/\"\nA=1", "use --prefix p/"),
        ("import -", NESTED_JSON, "add --format nested-json"),
    ] {
        for flag in ["", "--yes", "--dry-run"] {
            store.fails(&format!("{line} {flag}"), input, INVALID_INPUT, correction);
        }
    }
    assert_eq!(store.pairs("").await, before);

    store.ok("cp s/ p/ --prefix --delete --exclude p/db/host --exclude p/mq/host", "");
    assert_eq!(store.pairs("p/").await, pairs(&[("p/db/host", "p"), ("p/mq/host", "p"), ("p/pool", "2")]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_only_resembles_a_mistake_writes() {
    let store = Store::start(&[]).await;
    store.ok("import -", KEYS);
    store.ok("set 's/*.example.com' certificate", "");
    for (line, input, written) in [
        ("cp s/ a/ --prefix --exclude absent", "", "a/pool"),
        ("cp s/ b/ --prefix --exclude '*.example.com'", "", "b/pool"),
        ("cp s p --prefix", "", "p/pool"),
        ("cp flat copy --prefix", "", "copy1"),
        ("import - --prefix e_", "A=1", "e_A"),
        ("import - --prefix e", "_B=1", "e_B"),
        ("import - --prefix e", "# lograft prefix: \"e\"\nC=1", "eC"),
        ("import - --format json", NESTED_JSON, "db"),
    ] {
        store.ok(line, input);
        assert!(store.client.get(written).await.unwrap().is_some(), "{line}");
    }
    assert!(store.pairs("b/*").await.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wildcard_does_not_replace_a_role() {
    let store = Store::start(&[]).await;
    store.ok("role set r --read shop/", "");
    let before = store.ok("role list", "");
    store.fails("role set r --read 'shop/*'", "", INVALID_INPUT, "use --read shop/ ");
    store.fails("role set r --write '*/host'", "", INVALID_INPUT, "repeat --write for each prefix");
    assert_eq!(store.ok("role list", ""), before);
    store.ok("role set r --read-range 'shop/*' shop/+", "");
}
