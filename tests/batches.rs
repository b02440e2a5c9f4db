//! Commands that take several requests, with a fault at each of them: what they change, report and recommend.

mod proxy;

use std::ops::Range;
use std::process::Stdio;
use std::sync::Arc;

use lograft_client::Client;
use lograft_harness::TIMEOUT;
use lograft_harness::in_process::Cluster;
use lograft_harness::process::program;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use proxy::{Fault, LIMIT, Proxy};

/// A node, and a working directory for the commands.
struct Store {
    cluster: Cluster,
    client: Client,
    dir: TempDir,
}

#[derive(Debug)]
struct Output {
    code: i32,
    stdout: String,
    stderr: String,
}

fn key(number: usize) -> String {
    format!("k/{number:03}")
}

fn keys(numbers: Range<usize>) -> Vec<String> {
    numbers.map(key).collect()
}

fn each_error(batches: usize) -> impl Iterator<Item = (usize, Fault)> {
    (0..batches).flat_map(|batch| Fault::ERRORS.map(|fault| (batch, fault)))
}

impl Store {
    async fn start() -> Self {
        let cluster = Cluster::start(1, &[]).await;
        Self { client: cluster.lograft().into(), cluster, dir: tempfile::tempdir().expect("a directory") }
    }

    /// Replaces all keys, and returns the revision.
    async fn reset(&self, numbers: Range<usize>) -> u64 {
        self.client.delete_prefix("k/").await.expect("a deletion");
        let txn = numbers.fold(self.client.txn(), |txn, number| txn.set(key(number), "old"));
        txn.await.expect("a write").revision()
    }

    async fn keys(&self) -> Vec<String> {
        let entries = self.client.list("k/").await.expect("a list");
        entries.iter().map(|entry| entry.key_text().expect("text").to_owned()).collect()
    }

    /// Starts a command behind a proxy that injects faults into its calls of `method`.
    async fn spawn(&self, line: &str, method: &str, faults: &[(usize, Fault)]) -> (Child, Arc<Proxy>) {
        println!("{line} with {faults:?}");
        let proxy = Proxy::start(self.cluster.nodes[0].client_port, method, faults).await;
        (self.spawn_at(line, &proxy.address), proxy)
    }

    fn spawn_at(&self, line: &str, endpoint: &str) -> Child {
        let mut command = Command::new(program());
        command.args(line.split_whitespace()).args(["--command-timeout=60s", "--dial-timeout=60s"]);
        command.env("LOGRAFT_ENDPOINTS", endpoint).current_dir(&self.dir).kill_on_drop(true);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program runs")
    }

    async fn run(&self, line: &str, method: &str, faults: &[(usize, Fault)]) -> Output {
        finish(self.spawn(line, method, faults).await.0).await
    }

    /// Runs a command without faults, and returns its stdout.
    async fn ok(&self, line: &str) -> String {
        let output =
            finish(self.spawn_at(line, &format!("127.0.0.1:{}", self.cluster.nodes[0].client_port))).await;
        assert_eq!(output.code, 0, "{line}: {output:?}");
        output.stdout
    }

    /// Writes the file that [`IMPORT`] reads.
    fn write_file(&self) {
        let lines: String =
            IMPORTED.map(|number| format!("{}\n", json!({"key": key(number), "value": "new"}))).collect();
        std::fs::write(self.dir.path().join("keys.jsonl"), lines).expect("a file");
    }
}

async fn finish(child: Child) -> Output {
    let output =
        tokio::time::timeout(TIMEOUT, child.wait_with_output()).await.expect("an exit").expect("the output");
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    Output { code: output.status.code().expect("an exit code"), stdout, stderr }
}

impl Output {
    fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|_| panic!("{self:?}"))
    }

    #[track_caller]
    fn reports_if(&self, condition: bool, text: &str) {
        assert_eq!(self.stderr.contains(text), condition, "{text:?} in {self:?}");
    }
}

/// Takes four transactions: two concurrent ones that add 96 keys each, one that adds 8 and removes 88, and one that
/// removes 12. The removed keys sort first.
const IMPORT: &str = "import keys.jsonl --prefix k/ --prune --yes -w json";
const PRUNED: Range<usize> = 0..100;
const IMPORTED: Range<usize> = 100..300;

#[tokio::test]
async fn an_import_that_fails_at_any_batch_prunes_no_further_and_reports_what_it_wrote() {
    // The keys that are added and removed if the import stops at a batch, without and with that batch.
    const WITHOUT: [(usize, usize); 4] = [(96, 0), (96, 0), (192, 0), (200, 88)];
    const WITH: [(usize, usize); 4] = [(192, 0), (192, 0), (200, 88), (200, 100)];
    let store = Store::start().await;
    store.write_file();
    for (batch, fault) in each_error(4) {
        let before = store.reset(PRUNED).await;
        let output = store.run(IMPORT, "Kv/Apply", &[(batch, fault)]).await;
        let complete = fault.is_transient();
        let is_unknown = fault == Fault::OutcomeUnknown;
        let (added, removed) = if complete { WITH[3] } else { WITHOUT[batch] };
        let mut report = json!({
            "added": added, "changed": 0, "unchanged": 0, "removed": removed, "skipped": [], "complete": complete,
        });
        if !is_unknown {
            report["undo_command"] = json!(match (added + removed).div_ceil(96) as u64 {
                1 => format!("lograft undo --prefix k/ --revision {}", before + 1),
                written => format!("lograft undo --prefix k/ --from {before} --to {}", before + written),
            });
        }
        assert_eq!((output.code, output.json()), (i32::from(!complete), report), "{output:?}");
        output.reports_if(!complete, "to continue, run the import again");
        output.reports_if(is_unknown, "the counts may be too low");

        let stored = store.keys().await;
        let old = stored.partition_point(|stored| *stored < key(IMPORTED.start));
        assert_eq!(
            (stored.len() - old, PRUNED.len() - old),
            if is_unknown { WITH[batch] } else { (added, removed) }
        );
        if !complete {
            store.ok(IMPORT).await;
            assert_eq!(store.keys().await, keys(IMPORTED));
        }
    }
}

#[tokio::test]
async fn an_unknown_outcome_of_an_import_is_reported_whichever_batch_fails_first() {
    let store = Store::start().await;
    store.write_file();
    for unknown in [0, 1] {
        store.reset(PRUNED).await;
        let faults = [(unknown, Fault::OutcomeUnknown), (1 - unknown, Fault::Rejected)];
        store.run(IMPORT, "Kv/Apply", &faults).await.reports_if(true, "the counts may be too low");
    }
}

#[tokio::test]
async fn a_conflict_in_any_batch_of_an_import_skips_only_its_key() {
    let store = Store::start().await;
    store.write_file();
    for (held, number) in [(0..2, 100), (0..2, 291), (2..3, 299), (2..3, 0), (3..4, 99)] {
        store.reset(PRUNED).await;
        let faults: Vec<_> = held.map(|batch| (batch, Fault::Held)).collect();
        let (child, proxy) = store.spawn(IMPORT, "Kv/Apply", &faults).await;
        proxy.held().await;
        store.client.set(key(number), "theirs").await.expect("a write");
        proxy.release();

        let output = finish(child).await;
        let (action, added, removed) =
            if PRUNED.contains(&number) { ("remove", 200, 99) } else { ("add", 199, 100) };
        let report = output.json();
        assert_eq!(
            json!([output.code, report["added"], report["removed"], report["skipped"]]),
            json!([8, added, removed, [{"action": action, "key": key(number)}]])
        );
        assert_eq!(store.keys().await.len(), added + 1);
        assert_eq!(
            store.client.get(key(number)).await.expect("a read").expect("a key").text().ok(),
            Some("theirs")
        );
    }
}

const DELETE: &str = "del --prefix k/ --prev-kv -w json";
const FIND_REVISIONS: &str = "to find the revisions to undo, run: lograft history --prefix k/";

/// Three batches or pages.
const KEYS: usize = 3 * LIMIT;

#[tokio::test]
async fn a_deletion_that_fails_at_any_batch_offers_an_undo_only_if_it_knows_every_revision() {
    let store = Store::start().await;
    for (batch, fault) in each_error(3) {
        let before = store.reset(0..KEYS).await;
        let output = store.run(DELETE, "Kv/DeleteRange", &[(batch, fault)]).await;
        let done = batch * LIMIT;
        if fault == Fault::Rejected {
            assert_eq!((output.code, &*output.stdout, store.keys().await), (1, "", keys(done..KEYS)));
            output.reports_if(done > 0, &format!("; {done} keys were deleted before that; {FIND_REVISIONS}"));
            output.reports_if(false, "outcome unknown");
            continue;
        }
        assert_eq!((output.code, store.keys().await), (0, Vec::new()), "{output:?}");
        // Only the retry of the last batch selects the same range, and gets the original response.
        let is_lost = fault == Fault::OutcomeUnknown || fault == Fault::ResponseLost && batch < 2;
        let reported =
            if is_lost { [keys(0..done), keys(done + LIMIT..KEYS)].concat() } else { keys(0..KEYS) };
        let report = output.json();
        let listed: Vec<_> =
            report["prev_kvs"].as_array().expect("a list").iter().map(|kv| &kv["key"]).collect();
        assert_eq!(
            json!([report["deleted"], listed, report["header"]["revision"]]),
            json!([reported.len(), reported, before + 3])
        );
        output.reports_if(is_lost, "the reported count may be too low");
        output.reports_if(is_lost, FIND_REVISIONS);
        output.reports_if(!is_lost, "lograft undo");
        output.reports_if(
            !is_lost,
            &format!("to undo this, run: lograft undo --prefix k/ --from {before} --to {}\n", before + 3),
        );
    }
}

#[tokio::test]
async fn a_deletion_whose_retry_is_rejected_has_an_unknown_outcome() {
    let store = Store::start().await;
    store.reset(0..KEYS).await;
    let output =
        store.run(DELETE, "Kv/DeleteRange", &[(0, Fault::OutcomeUnknown), (1, Fault::Rejected)]).await;
    assert_eq!((output.code, store.keys().await), (1, keys(LIMIT..KEYS)));
    output.reports_if(true, &format!("outcome unknown: keys may have been deleted; {FIND_REVISIONS}"));
}

#[tokio::test]
async fn a_deletion_that_is_interrupted_at_any_batch_reports_the_earlier_ones() {
    let store = Store::start().await;
    for batch in 0..3 {
        store.reset(0..KEYS).await;
        let (child, proxy) = store.spawn(DELETE, "Kv/DeleteRange", &[(batch, Fault::Held)]).await;
        proxy.held().await;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("the command runs");
        kill_process(pid, Signal::INT).expect("a signal");
        let output = finish(child).await;
        let done = batch * LIMIT;
        assert_eq!((output.code, store.keys().await), (5, keys(done..KEYS)));
        output.reports_if(true, "interrupted: outcome unknown");
        output.reports_if(done > 0, &format!("; {done} keys were deleted before that"));
    }
}

#[tokio::test]
async fn the_undo_command_of_a_deletion_leaves_out_the_revisions_of_other_clients() {
    let store = Store::start().await;
    for deletes_the_rest in [false, true] {
        let before = store.reset(0..KEYS).await;
        let (child, proxy) = store.spawn(DELETE, "Kv/DeleteRange", &[(2, Fault::Held)]).await;
        proxy.held().await;
        let command = if deletes_the_rest {
            store.client.delete_prefix("k/").await.expect("a deletion");
            format!("lograft undo --prefix k/ --from {before} --to {}", before + 2)
        } else {
            store.client.delete(key(KEYS - 1)).await.expect("a deletion");
            let revisions = [4, 2, 1].map(|offset| (before + offset).to_string()).join(" ");
            format!("for r in {revisions}; do lograft undo --prefix k/ --revision $r; done")
        };
        proxy.release();
        finish(child).await.reports_if(true, &format!("to undo this, run: {command}\n"));
    }
}

#[tokio::test]
async fn an_undo_that_fails_at_any_batch_resumes_or_prints_the_command_that_does() {
    let store = Store::start().await;
    for (batch, fault) in each_error(3) {
        let from = store.reset(0..3).await;
        store.client.delete_prefix("k/").await.expect("a deletion");
        let (period, fixed_period) = match (batch, from + 1) {
            (1, to) => (format!("--revision {to}"), format!("--revision {to}")),
            (_, to) => (format!("--from {from}"), format!("--from {from} --to {to}")),
        };
        let line = format!("undo --prefix k/ {period} --yes -w json");
        let output = store.run(&line, "History/Undo", &[(batch, fault)]).await;

        let complete = fault.is_transient();
        let applied = batch + usize::from(fault.is_applied());
        let reported = if complete { [keys(0..batch), keys(applied..3)].concat() } else { keys(0..batch) };
        let report = output.json();
        let listed: Vec<_> = report["keys"].as_array().into_iter().flatten().map(|key| &key["key"]).collect();
        assert_eq!(
            json!([output.code, report["complete"], listed, report["undo_command"]]),
            json!([i32::from(!complete), complete, reported, null]),
            "{output:?}"
        );
        output.reports_if(
            complete,
            &format!("to find its revisions, use `lograft history --from {}`", from + 1),
        );
        let command = format!("undo --prefix k/ {fixed_period} --yes");
        output.reports_if(!complete, &format!("to continue the undo, run: lograft {command}\n"));
        if !complete {
            assert_eq!(store.keys().await, keys(0..applied));
            store.ok(&command).await;
        }
        assert_eq!(store.keys().await, keys(0..3));
    }
}

#[tokio::test]
async fn an_undo_that_fails_after_its_last_batch_is_complete() {
    let store = Store::start().await;
    let revision = store.reset(0..3).await;
    let line = format!("undo --prefix k/ --revision {revision} --yes");
    let output = store.run(&line, "History/Undo", &[(3, Fault::Rejected)]).await;
    let command = format!("lograft undo --prefix k/ --from {revision} --to {}", revision + 3);
    let summary = format!("done: 3 keys deleted\nto undo this, run: {command}\n");
    assert!(output.code == 0 && output.stdout.ends_with(&summary), "{output:?}");
}

#[tokio::test]
async fn an_undo_spares_a_write_that_follows_its_plan() {
    let store = Store::start().await;
    let from = store.reset(0..3).await - 1;
    let line = format!("undo --prefix k/ --from {from} --yes");
    let (child, proxy) = store.spawn(&line, "History/Undo", &[(0, Fault::Held)]).await;
    proxy.held().await;
    store.client.txn().set(key(2), "theirs").set(key(3), "theirs").await.expect("a write");
    proxy.release();
    let output = finish(child).await;
    assert_eq!((output.code, store.keys().await), (1, keys(2..4)), "{output:?}");
    assert!(
        output.stdout.ends_with(&format!("lograft undo --prefix k/ --revision {}\n", from + 3)),
        "{output:?}"
    );
}

#[tokio::test]
async fn a_paged_read_shows_one_revision_or_fails_whatever_happens_at_a_page() {
    let store = Store::start().await;
    for (line, method) in [
        ("export k/", "Kv/List"),
        ("list k/", "Kv/List"),
        ("diff --prefix k/ --from FROM", "History/Diff"),
        ("history --prefix k/ --from FROM", "History/Changes"),
    ] {
        for page in 0..3 {
            let line = line.replace("FROM", &(store.reset(0..KEYS).await - 1).to_string());
            let failed = store.run(&line, method, &[(page, Fault::Rejected)]).await;
            assert_eq!(failed.code, 1, "{failed:?}");
            failed.reports_if(true, "injected fault");
            failed.reports_if(line.starts_with("export") && page > 0, "the export is incomplete");
            if page > 0 {
                let expected = store.ok(&line).await;
                let (child, proxy) = store.spawn(&line, method, &[(page, Fault::Held)]).await;
                proxy.held().await;
                store.reset(KEYS..KEYS + 1).await;
                proxy.release();
                let output = finish(child).await;
                assert_eq!((output.code, output.stdout), (0, expected));
            }
        }
    }
}
