//! Keys with a TTL keep their deadlines.

use lograft_client::Ttl;
use lograft_harness::until;

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

impl Store {
    /// The whole minutes that a key has left; `None` if it is permanent.
    async fn minutes_left(&self, key: impl AsRef<[u8]>) -> Option<u64> {
        match self.client.ttl(key).await.expect("a read") {
            Ttl::Left(left) => Some((left.as_secs() + 30) / 60),
            Ttl::Permanent => None,
            Ttl::Absent => panic!("the key should exist"),
        }
    }
}

fn expiring(key: &str, at: &str) -> String {
    json!({"key": key, "expiring": {"at": at, "value": "v"}}).to_string() + "\n"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_and_a_backup_carry_deadlines_and_a_second_import_changes_nothing() {
    let store = Store::start(&[]).await;
    store.client.set("app/limit", "10").await.expect("a write");
    store.client.set("app/key", "f00d").ttl(HOUR).await.expect("a write");
    store.client.set(b"app/\xff", b"\xfe").ttl(2 * HOUR).await.expect("a write");
    let before = store.pairs("").await;
    let file = store.ok("export app/", "");
    store.ok("backup monday.db", "");
    store.fails("export app/ --format env", "", INVALID_INPUT, "--skip-ttl");

    // The importer of 0.6 refuses a line without a value.
    let line: Value = serde_json::from_str(file.lines().next().expect("a line")).expect("JSON");
    assert_eq!((line.get("value"), &line["expiring"]["value"]), (None, &json!("f00d")));
    for source in ["-", "monday.db"] {
        store.reset(&pairs(&[("app/key", "f00d")])).await;
        assert!(store.ok(&format!("import {source}"), &file).contains("2 added, 1 changed"));
        assert!(store.ok(&format!("import {source}"), &file).contains("0 changed, 3 unchanged"));
        assert_eq!(store.pairs("").await, before);
        assert_eq!(store.minutes_left("app/limit").await, None);
        assert_eq!(store.minutes_left("app/key").await, Some(60));
        assert_eq!(store.minutes_left(b"app/\xff").await, Some(120));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_decides_whether_and_when_a_key_expires() {
    let store = Store::start(&[]).await;
    store.client.set("app/DEBUG", "on").ttl(HOUR).await.expect("a write");
    store.client.set("app/SAME", "v").ttl(HOUR).await.expect("a write");
    store.ok("import - --prefix app/", "DEBUG=off\nSAME=v\n");
    assert_eq!(store.pairs("").await, pairs(&[("app/DEBUG", "off"), ("app/SAME", "v")]));
    assert_eq!((store.minutes_left("app/DEBUG").await, store.minutes_left("app/SAME").await), (None, None));

    let file = expiring("app/DEBUG", "2001-01-01T00:00:00Z") + &expiring("app/SAME", "2200-01-01T00:00:00Z");
    let (code, output, errors) = finish(store.spawn("import - --prefix app/ --prune", &file));
    assert!(code == 0 && errors.contains("leaving out app/DEBUG: it has expired"), "{errors}");
    assert!(output.contains("1 changed, 0 unchanged, 0 removed"), "{output}");
    assert!(store.ok("import -", expiring("app/SAME", "2199-12-31T00:00:00Z")).contains("1 changed"));

    store.fails("import -", expiring("k", "tomorrow"), INVALID_INPUT, "is not a time");
    store.fails("import -", r#"{"key":"k","value":"v","expiring":{}}"#, INVALID_INPUT, "belongs inside");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ttl_above_the_limit_fails_a_large_import_before_its_first_write() {
    let store = Store::start(&["--max-lease-ttl=1h"]).await;
    let mut file: String =
        (0..200).map(|number| format!("{{\"key\":\"a{number}\",\"value\":1}}\n")).collect();
    file += &expiring("z", "2200-01-01T00:00:00Z");
    store.fails("import -", file, INVALID_INPUT, "nothing was changed: z");
    assert_eq!(store.pairs("").await, Pairs::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_keys_keep_their_own_deadlines_in_a_move() {
    let store = Store::start(&[]).await;
    let year = |number: usize| 2100 + number % 7;
    let file = |folder: &str| -> String {
        let line =
            |number| expiring(&format!("{folder}/{number}"), &format!("{}-01-01T00:00:00Z", year(number)));
        (0..4100).map(line).collect()
    };
    store.ok("import -", file("a"));
    store.ok("mv a/ b/ --prefix", "");
    let exported = store.ok("export", "");
    assert_eq!(exported.lines().count(), 4100);
    for line in exported.lines() {
        let line: Value = serde_json::from_str(line).expect("JSON");
        let number =
            line["key"].as_str().and_then(|key| key.strip_prefix("b/")?.parse().ok()).expect("a key");
        let at = line["expiring"]["at"].as_str().expect("a time");
        let is_near = at.starts_with(&format!("{}-01-01", year(number)))
            || at.starts_with(&format!("{}-12-31", year(number) - 1));
        assert!(is_near, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_of_the_past_names_what_has_ended_and_fails_if_a_deadline_is_lost() {
    let store = Store::start(&[]).await;
    let lease = store.client.lease(HOUR).await.expect("a lease");
    store.client.set("app/held", "v").lease(&lease).await.expect("a write");
    store.client.set("app/key", "old").ttl(HOUR).await.expect("a write");
    let revision = store.client.set("app/short", "v").ttl(Duration::from_millis(1)).await.expect("a write");
    until("the key has expired", async || store.client.get("app/short").await == Ok(None)).await;
    store.ok("del app/held", "");
    store.ok("set app/key new --keep-lease", "");

    let export = format!("export app/ --revision {revision}");
    let (code, output, errors) = finish(store.spawn(&export, ""));
    assert!(code == 0 && output.contains("expiring") && output.contains("old"), "{output}{errors}");
    assert!(
        errors.contains("app/short: it has expired") && errors.contains("app/held: it belongs"),
        "{errors}"
    );

    store.ok("del app/key", "");
    store.fails(&export, "", INVALID_INPUT, "cannot export app/key");
    assert_eq!(store.ok(&format!("{export} --skip-ttl"), ""), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_permissions_for_the_keys_suffice_whichever_user_gave_them_their_ttls() {
    let store = Store::start(&[]).await;
    for (user, role) in [("reader", "--read a/"), ("writer", "--read a/ --write a/ --read b/ --write b/")] {
        store.ok(&format!("role set {user} {role}"), "");
        store.ok(&format!("user set {user} {user}"), "");
        store.ok(&format!("token new {user} {user}.token"), "");
    }
    store.ok("user set admin root", "");
    store.ok("token new admin admin.token", "");
    store.ok("auth enable --token-file admin.token", "");
    let file = |at| expiring("a/key", at) + &expiring("b/key", at);
    store.ok("import - --token-file admin.token", file("2200-01-01T00:00:00Z"));

    let exported = store.ok("export a/ --token-file reader.token", "");
    assert!(exported.contains("expiring"), "{exported}");
    assert!(store.ok("import - --dry-run --token-file reader.token", exported).contains("1 unchanged"));
    // This user may not read the common prefix of the two keys.
    let import = "import - --token-file writer.token";
    assert!(store.ok(import, file("2200-01-01T00:00:00Z")).contains("2 unchanged"));
    assert!(store.ok(import, file("2100-01-01T00:00:00Z")).contains("2 changed"));
    store.ok("mv a/key b/other --token-file writer.token", "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permanent_key_gets_a_deadline_from_a_copy_or_move_only_with_a_flag() {
    let store = Store::start(&[]).await;
    for command in ["cp canary/ app/ --prefix", "mv canary/ app/ --prefix", "mv canary/limit app/limit"] {
        for (flag, minutes) in [("--permanent", None), ("--keep-ttls", Some(60))] {
            store.reset(&pairs(&[("app/limit", "10")])).await;
            store.client.set("canary/limit", "20").ttl(HOUR).await.expect("a write");
            let before = store.pairs("").await;
            for line in [command.to_owned(), format!("{command} --dry-run"), format!("{command} --yes")] {
                store.fails(&line, "", INVALID_INPUT, "app/limit is permanent");
            }
            assert_eq!(store.pairs("").await, before);
            store.ok(&format!("{command} {flag}"), "");
            assert_eq!(store.minutes_left("app/limit").await, minutes, "{command} {flag}");
        }
    }

    // Neither a new key nor one that expires anyway needs a flag.
    for key in ["canary/limit", "canary/new"] {
        store.client.set(key, "30").ttl(2 * HOUR).await.expect("a write");
    }
    store.ok("cp canary/ app/ --prefix", "");
    assert_eq!([store.minutes_left("app/limit").await, store.minutes_left("app/new").await], [Some(120); 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_undo_of_a_promotion_returns_each_permanent_key_to_its_source() {
    let store = Store::start(&[]).await;
    store.client.set("canary/kept", "1").await.expect("a write");
    store.client.set("canary/brief", "2").ttl(HOUR).await.expect("a write");
    let report = store.ok("mv canary/ app/ --prefix --permanent", "");
    for command in report.split_once("to undo this, run: ").expect("an undo command").1.lines() {
        finish(store.spawn(&format!("{} --yes", command.trim_start_matches("lograft ")), ""));
    }
    assert_eq!(store.pairs("").await, pairs(&[("canary/kept", "1")]));

    let (code, _, warning) = finish(store.spawn("import -", expiring("canary/kept", "2100-01-01T00:00:00Z")));
    assert!(code == 0 && warning.contains("canary/kept is permanent, and will expire"), "{warning}");
}
