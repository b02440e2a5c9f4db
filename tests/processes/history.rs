//! History through the command line: reads at past revisions, `history`, `diff`, `undo` and `compact`.

mod schemas;

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use lograft_client::{Options, RawClient, Reason, v1};
use lograft_harness::TIMEOUT;
use lograft_harness::process::{Cluster, Node, run};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::{JoinHandle, block_in_place};

const ERROR: i32 = 1;
const INVALID_INPUT: i32 = 3;

/// Keys and their values.
type Values = BTreeMap<String, Vec<u8>>;

fn client(nodes: &[Node]) -> RawClient {
    let endpoints = nodes.iter().map(Node::endpoint).collect();
    RawClient::new(&Options { endpoints, command_timeout: TIMEOUT, ..Options::default() })
        .expect("valid options")
}

/// Runs a command line, as a shell would split it. Returns the exit code, stdout and stderr.
fn run_line(line: &str) -> (i32, String, String) {
    let words = shell_words::split(line).expect("a command line");
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    block_in_place(|| run(&[&["--command-timeout=60s"], &words[..]].concat()))
}

/// Runs a subcommand with `node` as its only endpoint.
fn cli(node: &Node, line: &str) -> (i32, String, String) {
    run_line(&format!("--endpoints {} {line}", node.endpoint()))
}

/// Runs a subcommand that must succeed, and returns its stdout.
#[track_caller]
fn ok(node: &Node, line: &str) -> String {
    let (code, output, errors) = cli(node, line);
    assert_eq!(code, 0, "{line}: {errors}");
    output
}

/// Runs a subcommand that must fail with `expected_code`, and returns its stderr.
#[track_caller]
fn fails(node: &Node, line: &str, expected_code: i32) -> String {
    let (code, output, errors) = cli(node, line);
    assert_eq!(code, expected_code, "{line}: {output}{errors}");
    errors
}

#[track_caller]
fn json(node: &Node, line: &str) -> Value {
    serde_json::from_str(&ok(node, &format!("-w json {line}"))).expect("one JSON document")
}

/// Runs a subcommand, and returns the revision in its response.
#[track_caller]
fn revision_of(node: &Node, line: &str) -> u64 {
    json(node, line)["header"]["revision"].as_u64().expect("a revision")
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{text:?} does not contain {part:?}");
    }
}

/// The command that `text` suggests, without the program name.
#[track_caller]
fn suggested(text: &str) -> &str {
    text.split_once("run: lograft ").unwrap_or_else(|| panic!("no command in {text:?}")).1.trim_end()
}

/// The commands that `text` suggests, without the program name: one, or one for each round of a `for` loop.
#[track_caller]
fn all_suggested(text: &str) -> Vec<String> {
    let Some((_, rest)) = text.split_once("run: for r in ") else { return vec![suggested(text).to_owned()] };
    let (revisions, body) = rest.split_once("; do lograft ").expect("a loop");
    let command = body.trim_end().strip_suffix("; done").expect("the end of the loop");
    revisions.split(' ').map(|revision| command.replace("$r", revision)).collect()
}

/// The rows of `lograft history`, without the heading and the times.
fn rows(history: &str) -> Vec<String> {
    let row = |line: &str| {
        let mut cells: Vec<_> = line.split_whitespace().collect();
        humantime::parse_rfc3339(cells.remove(1)).expect("a time");
        cells.join(" ")
    };
    history.lines().skip(1).map(row).collect()
}

/// Returns `count` keys below `bulk/`, each with a distinct binary value of about `size_bytes`.
fn bulk(count: u32, size_bytes: usize) -> Values {
    let value =
        |number: u32| number.to_be_bytes().map(|byte| !byte).repeat(size_bytes / 4 + number as usize % 7);
    (0..count).map(|number| (format!("bulk/{number:05}"), value(number))).collect()
}

/// Writes the keys in batches, and returns the last revision.
async fn store(client: &RawClient, values: &Values) -> u64 {
    let set = |(key, value): (&String, &Vec<u8>)| {
        let set =
            v1::SetRequest { key: key.clone(), value_bytes: value.clone().into(), ..Default::default() };
        v1::Op { op: Some(v1::op::Op::Set(set)) }
    };
    let mut revision = 0;
    for batch in values.iter().map(set).collect::<Vec<_>>().chunks(100) {
        let txn = v1::TxnRequest { success: batch.to_vec(), ..Default::default() };
        revision = client.txn(txn).await.expect("a write").header.expect("a header").revision;
    }
    revision
}

/// Reads the remaining pages of a list.
async fn read_pages(client: &RawClient, mut list: v1::ListRequest) -> Values {
    let mut values = Values::new();
    loop {
        let page = client.list_page(&mut list).await.expect("a page");
        values.extend(page.kvs.iter().map(|kv| (kv.key.clone(), kv.raw_value().to_vec())));
        if !page.more {
            return values;
        }
    }
}

fn list_bulk() -> v1::ListRequest {
    v1::ListRequest { prefix: "bulk/".to_owned(), ..Default::default() }
}

/// A client that keeps writing unrelated keys.
struct Load {
    writes: watch::Receiver<u64>,
    writer: JoinHandle<()>,
}

impl Load {
    async fn start(client: RawClient) -> Self {
        let (count, mut writes) = watch::channel(0);
        let writer = tokio::spawn(async move {
            for number in 1_u64.. {
                let key = format!("load/{}", number % 50);
                client.set(v1::SetRequest { key, ..Default::default() }).await.expect("a write");
                if count.send(number).is_err() {
                    return;
                }
            }
        });
        writes.changed().await.expect("the writer runs");
        Self { writes, writer }
    }

    async fn stop(self) {
        drop(self.writes);
        self.writer.await.expect("no write failed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_values_are_read_listed_compared_and_restored() {
    let cluster = Cluster::start(3).await;
    let [one, two, three] = &cluster.nodes[..] else { panic!("three nodes") };
    let created = revision_of(one, "set app/limit 100");
    let good = revision_of(one, "set app/hosts 'a\nb\nc\n'");
    let raised = revision_of(two, "set app/limit 2500");
    let deleted = revision_of(two, "del app/hosts");
    let last = revision_of(three, "set keep other");

    assert_eq!(ok(three, &format!("get app/limit --revision {good}")), "app/limit\n100\n");
    let listed = "app/hosts\na\nb\nc\n\napp/limit\n100\n";
    assert_eq!(ok(one, &format!("list --prefix app/ --revision {good}")), listed);
    fails(one, &format!("get app/limit --revision {}", last + 100), INVALID_INPUT);

    let changes = [format!("{raised} - update 4 -"), format!("{created} - create 3 -")];
    assert_eq!(rows(&ok(two, "history app/limit")), changes);
    assert_eq!(rows(&ok(two, "history app/limit --limit 1")), changes[..1]);
    assert_eq!(rows(&ok(two, &format!("history app/limit --from {created}"))), changes[..1]);
    assert_eq!(rows(&ok(two, &format!("history app/limit --to {created}"))), changes[1..]);
    assert_eq!(rows(&ok(two, &format!("history app/limit --revision {raised}"))), changes[..1]);
    assert_eq!(
        rows(&ok(two, &format!("history --revision {good}"))),
        [format!("{good} - create 6 - app/hosts")]
    );
    assert_eq!(ok(two, "history --revision 1"), "");
    assert_eq!(rows(&ok(two, "history -- keep")), [format!("{last} - create 5 -")]);
    assert_contains(&ok(two, "history app/limit --values"), &["\n    2500\n", "\n    100\n"]);
    assert_contains(&ok(two, "history app/limit --diff"), &["    -100\n    +2500\n"]);
    assert_contains(&ok(two, "history app/limit --diff -w table"), &["| DIFF", "| +2500"]);
    let recent = rows(&ok(three, "history --prefix app/ --since 1h"));
    assert_eq!((recent.len(), &recent[0]), (4, &format!("{deleted} - delete - - app/hosts")));
    assert_eq!(rows(&ok(three, "history --prefix app/ --since 2001-01-01T00:00:00+01:00")), recent);
    assert_eq!(json(one, "history app/limit")["changes"][0]["after"].get("value"), None);
    assert_eq!(json(one, "history app/limit --values")["changes"][0]["before"]["value"], "100");

    let expected = format!(
        "--- app/hosts\t(revision {good})\n+++ app/hosts\t(revision {last}, absent)\n@@ -1,3 +0,0 @@\n-a\n-b\n-c\n\
         --- app/limit\t(revision {good})\n+++ app/limit\t(revision {last})\n@@ -1 +1 @@\n-100\n+2500\n"
    );
    assert_eq!(ok(one, &format!("diff --prefix app/ --from {good}")), expected);
    assert_contains(&ok(one, "diff --prefix app/ --since 10m"), &["absent)\n+++ app/limit", "\n+2500\n"]);
    assert_eq!(json(one, &format!("diff --from {good} --to {raised}"))["diffs"][0]["after"]["value"], "2500");

    for subcommand in ["history", "diff", "undo"] {
        let errors = |key: &str| cli(one, &format!("{subcommand} {key} --from {last}")).2;
        assert_contains(&errors("app"), &["use --prefix app/"]);
        assert_contains(&errors("gone/"), &["use --prefix gone/"]);
        assert_eq!(errors("app/limit"), "");
    }

    let undo = format!("undo --prefix app/ --from {good}");
    let plan = ok(two, &format!("{undo} --dry-run"));
    assert_contains(&plan, &["create   app/hosts (6 B)", "restore  app/limit (3 B)", "is atomic"]);
    assert_contains(&plan, &[&format!("revert the changes of revisions {raised} to {last}:")]);
    assert_contains(&fails(two, &undo, INVALID_INPUT), &["nothing was changed", "--yes"]);
    assert_eq!(revision_of(two, "get app/limit"), last, "neither of them writes");
    let undone = ok(two, &format!("{undo} --yes"));
    assert_eq!(ok(three, "list --prefix app/"), listed);
    assert_contains(&ok(two, &format!("{undo} --yes")), &["nothing to undo"]);

    assert_eq!(run_line(&format!("{} --yes", suggested(&undone))).0, 0);
    assert_eq!(ok(three, "list --prefix app/"), "app/limit\n2500\n", "the undo is undone");
    assert_eq!(json(one, "undo --prefix app/ --since 10m --yes")["keys"][0]["action"], "DELETE");
    assert_eq!(ok(three, "list"), "keep\nother\n");
}

/// Runs a write at a later time than the latest change of `key`, and returns the time that `history` shows for that.
fn write_later(node: &Node, key: &str, line: &str) -> String {
    let history = ok(node, &format!("history {key}"));
    let time = history.lines().nth(1).and_then(|row| row.split_whitespace().nth(1)).expect("a change");
    let next = humantime::parse_rfc3339(time).expect("a time") + Duration::from_millis(1);
    while lograft_os::clock::system_time() < next {
        std::thread::yield_now();
    }
    ok(node, line);
    time.to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_read_as_they_were_at_a_time() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    ok(node, "set app/limit 100");
    let created = write_later(node, "app/limit", "set app/limit 2500");
    let raised = write_later(node, "app/limit", "del app/limit");

    for (time, value) in [(&created, "100"), (&raised, "2500")] {
        for read in
            ["get app/limit", "get app/limit --serializable", "get app/ --prefix", "list", "list --start a"]
        {
            assert_eq!(ok(node, &format!("{read} --at {time}")), format!("app/limit\n{value}\n"), "{read}");
        }
        assert_eq!(ok(node, &format!("export app/ --format yaml --at {time}")), format!("limit: {value}\n"));
        assert_eq!(json(node, &format!("get app/limit --at {time}"))["kv"]["value"], value);
    }

    ok(node, "set app/limit 7");
    assert_eq!(ok(node, "get app/limit --at 10m"), "", "the cluster did not exist yet");

    ok(node, "compact --yes");
    let refusal = fails(node, &format!("get app/limit --at {created}"), INVALID_INPUT);
    assert_contains(&refusal, &["does not reach back", "use --revision"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_without_a_period_reverts_the_last_change_of_a_key() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    ok(node, "set app/limit 100");
    ok(node, "set app/limit 2500");
    ok(node, "set app/mode fast");

    assert_contains(&ok(node, "undo app/limit --dry-run"), &["restore  app/limit (3 B)"]);
    assert_contains(&fails(node, "undo app/limit", INVALID_INPUT), &["--yes"]);
    ok(node, "undo app/limit --yes");
    assert_eq!(ok(node, "list"), "app/limit\n100\napp/mode\nfast\n");

    ok(node, "del app/ --prefix --yes");
    ok(node, "undo app/mode --yes");
    assert_eq!(ok(node, "list"), "app/mode\nfast\n", "other keys of the same revision stay as they are");
    ok(node, "undo app/mode --yes");
    assert_eq!(ok(node, "list"), "", "the last change was the undo");

    assert_contains(&fails(node, "undo app/ --yes", INVALID_INPUT), &["no change", "use --prefix app/"]);
    ok(node, "set app/mode slow");
    ok(node, "set app/mode safe");
    ok(node, "compact --yes");
    fails(node, "undo app/mode --yes", INVALID_INPUT);
    assert_eq!(ok(node, "list"), "app/mode\nsafe\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_deleted_keys_are_restored_under_load_and_after_a_restart() {
    let mut cluster = Cluster::start(3).await;
    let values = bulk(10_000, 400);
    let stored = store(&client(&cluster.nodes), &values).await;

    let load = Load::start(client(&cluster.nodes)).await;
    let deleted = revision_of(&cluster.nodes[0], "del --prefix bulk/");
    let (code, output, errors) =
        cli(&cluster.nodes[0], &format!("undo --prefix bulk/ --from {stored} --yes"));
    assert_eq!(code, 0, "{errors}");
    assert_contains(&output, &["and 9980 more", "not atomic", "done: 10000 keys created"]);
    assert_contains(&errors, &["processed 10000 of 10000 keys"]);
    assert!(read_pages(&client(&cluster.nodes), list_bulk()).await == values);
    for command in all_suggested(&output) {
        assert_eq!(run_line(&format!("{command} --yes")).0, 0);
    }
    assert_eq!(ok(&cluster.nodes[1], "list --prefix bulk/ --count-only"), "0\n", "the undo is undone");
    load.stop().await;

    // One node restarts from a snapshot, the others from their logs.
    ok(&cluster.nodes[2], "snapshot");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.ready().await;
    let node = &cluster.nodes[2];
    let load = Load::start(client(&cluster.nodes)).await;
    let history = format!("history --prefix bulk/ --from {stored}");
    let changes = rows(&ok(node, &history));
    assert_eq!(changes.len(), 30_000);
    for limit in [1001, 6999, 7000, 15_500] {
        assert!(rows(&ok(node, &format!("{history} --limit {limit}"))) == changes[..limit], "{limit}");
    }
    assert_eq!(
        ok(node, &format!("diff --prefix bulk/ --from {stored}")).matches("-> absent\n").count(),
        10_000
    );
    let replayed = ok(node, &format!("watch --prefix bulk/ --from {deleted} --once --prev-kv -w json"));
    assert_contains(&replayed, &[r#""fragment":true"#]);
    assert!(replayed.matches(r#""DELETE""#).count() >= 10_000, "--once prints the whole revision");
    ok(node, &format!("undo --prefix bulk/ --from {stored} --yes"));
    load.stop().await;
    for node in cluster.nodes.chunks(1) {
        assert!(read_pages(&client(node), list_bulk()).await == values, "{}", node[0].name);
    }
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_an_undo_and_a_watch_continue_on_another_node() {
    let mut cluster = Cluster::start(3).await;
    let values = bulk(10_000, 1000);
    let lister = client(&cluster.nodes);
    let watcher = client(&cluster.nodes);
    store(&lister, &values).await;
    let mut list = v1::ListRequest { limit: 1000, serializable: true, ..list_bulk() };
    assert!(lister.list_page(&mut list).await.expect("a page").more);
    let revision = revision_of(&cluster.nodes[0], "del --prefix bulk/");

    let mut watch =
        watcher.watch(v1::WatchRequest { from_revision: revision, prev_kv: true, ..Default::default() });
    let mut events = Vec::new();
    while events.is_empty() {
        events = watch.next().await.expect("a response").events;
    }
    let mut undo = client(&cluster.nodes).undo(v1::UndoRequest { revision, ..Default::default() });
    assert_eq!(undo.next().await.expect("a response").expect("a plan").total_keys, 10_000);
    undo.next().await.expect("the first transaction");
    cluster.nodes[0].kill();

    while undo.next().await.expect("the undo resumes").is_some() {}
    assert!(read_pages(&lister, list_bulk()).await == values);
    while events.len() < values.len() {
        events.extend(watch.next().await.expect("the watch resumes").events);
    }
    let previous = events.iter().map(|event| &event.prev_kv.as_ref().expect("a deleted key").key);
    assert!(previous.take(values.len()).eq(values.keys()), "each deletion arrives once");
    lister
        .delete(v1::DeleteRequest { key: "bulk/09999".to_owned(), ..Default::default() })
        .await
        .expect("a write");
    assert_eq!(read_pages(&lister, list).await.len(), 9000, "later pages have the revision of the first");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_keys_and_expired_leases_are_reported_and_left_alone() {
    let cluster = Cluster::start(3).await;
    let node = &cluster.nodes[1];
    let lease = ok(node, "lease grant 1h").trim().to_owned();
    let leased = revision_of(node, &format!("set app/leased 1 --lease {lease}"));
    assert_eq!(rows(&ok(node, "history app/leased")), [format!("{leased} - create 1 {lease}")]);
    ok(node, "set app/changed old");
    ok(node, "set app/quiet old");
    let deleted = revision_of(node, "del --prefix app/");
    ok(node, "set app/changed new");
    ok(node, &format!("lease revoke {lease}"));

    let (code, output, errors) = cli(node, &format!("undo --revision {deleted} --yes"));
    assert_eq!(code, ERROR, "{output}{errors}");
    assert_contains(
        &output,
        &["app/changed (changed meanwhile)", "app/leased (its earlier deadline is unknown)", "1 key created"],
    );
    assert_contains(&errors, &["skipped 1 key that changed"]);
    assert_eq!(ok(node, "list"), "app/changed\nnew\napp/quiet\nold\n");
    let (code, output, errors) = cli(node, &format!("undo app/leased --revision {deleted} --yes"));
    assert!(code == ERROR && output.contains("nothing was reverted"), "{output}{errors}");

    let (code, output, errors) = cli(node, &format!("undo --revision {deleted} -y"));
    assert!(code == ERROR && !output.contains("done"), "{output}{errors}");
    assert_contains(&errors, &[&format!("undo app/changed --from {}", deleted - 1)]);
    assert_eq!(run_line(&format!("{} -y", suggested(&errors))).0, 0);
    assert_eq!(ok(node, "get app/changed"), "app/changed\nold\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_that_history_cannot_serve_changes_nothing() {
    let cluster = Cluster::start(3).await;
    let node = &cluster.nodes[0];
    assert_contains(&ok(node, "history keep"), &["limit 288 MiB (default)"]);
    assert_contains(&ok(node, "history keep 1MiB"), &["limit 1 MiB,"]);
    assert_eq!(json(&cluster.nodes[2], "history keep")["limit_bytes"], 1 << 20);
    let stored = store(&client(&cluster.nodes), &bulk(400, 8000)).await;
    let deleted = revision_of(node, "del --prefix bulk/");

    for period in [format!("--revision {deleted}"), format!("--from {stored}")] {
        let refusal = fails(node, &format!("undo --prefix bulk/ {period} --yes"), INVALID_INPUT);
        assert_contains(&refusal, &["compacted"]);
    }
    let undo = v1::UndoRequest { revision: deleted, ..Default::default() };
    let refusal = client(&cluster.nodes).undo(undo).next().await.expect_err("values were dropped");
    assert_eq!((refusal.reason(), refusal.oldest_revision()), (Some(Reason::Compacted), Some(deleted)));
    assert_eq!((revision_of(node, "list"), ok(node, "list").as_str()), (deleted, ""));
    assert_contains(&ok(node, "history --prefix bulk/ --values"), &["(compacted value, 80"]);
    assert_eq!(json(node, "history keep default")["default_limit"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_needs_confirmation_and_purges_a_deleted_secret() {
    let cluster = Cluster::start(3).await;
    let node = &cluster.nodes[0];
    let set = revision_of(node, "set password hunter2");
    let deleted = revision_of(node, "del password");
    assert_contains(&fails(node, "compact", INVALID_INPUT), &["--yes"]);
    fails(node, &format!("compact {} --yes", deleted + 100), INVALID_INPUT);
    assert_contains(&ok(node, "history password --values"), &["hunter2"]);

    for _ in 0..2 {
        assert_eq!(json(node, "compact --yes")["compacted_revision"], deleted);
    }
    for node in &cluster.nodes {
        let (code, output, errors) = cli(node, "history password --diff");
        assert!(code == 0 && !output.contains("hunter2"), "{output}{errors}");
        assert_contains(&errors, &["may have been compacted"]);
        fails(node, &format!("get password --revision {set}"), INVALID_INPUT);
    }
    assert_contains(&ok(node, "history keep"), &[&format!("oldest revision {deleted},")]);
    let (code, output, errors) = cli(node, "history password --since 1h");
    assert_eq!((code, rows(&output)), (INVALID_INPUT, vec![format!("{deleted} - delete - -")]));
    assert_contains(&errors, &["were compacted", &format!("oldest available revision is {deleted}")]);
    assert_contains(&fails(node, "diff --since 1h", INVALID_INPUT), &[&format!("--from {deleted}")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_from_before_a_backup_is_undone_after_the_restore() {
    let mut cluster = Cluster::start(3).await;
    let first = revision_of(&cluster.nodes[0], "set k first");
    let second = revision_of(&cluster.nodes[0], "set k second");
    ok(&cluster.nodes[0], "set app/gone precious");
    let deleted = revision_of(&cluster.nodes[0], "del --prefix app/");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("backup.db").display().to_string();
    ok(&cluster.nodes[0], &format!("backup {file}"));
    let lost = revision_of(&cluster.nodes[0], "set k lost");
    for node in &mut cluster.nodes {
        node.terminate();
        fs::remove_dir_all(&node.data_dir).expect("removed");
        let flags = node.arguments();
        let flags = flags.iter().skip(1).map(String::as_str).filter(|flag| !flag.starts_with("--listen"));
        let (code, _, errors) = run(&["restore", &file].into_iter().chain(flags).collect::<Vec<_>>());
        assert_eq!(code, 0, "{errors}");
    }
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.ready().await;

    let node = &cluster.nodes[1];
    let third = revision_of(node, "set k third");
    assert!((lost + 1..10_u64.pow(14)).contains(&third), "{third}");
    assert_eq!(ok(node, &format!("get k --revision {first}")), "k\nfirst\n");
    assert_eq!(ok(node, &format!("list --revision {deleted}")), "k\nsecond\n");
    let restored = third - 1;
    for revision in [lost, restored - 1] {
        let get = v1::GetRequest { key: "k".to_owned(), revision, ..Default::default() };
        let refusal = client(&cluster.nodes).get(get).await.expect_err("a skipped revision");
        assert_eq!((refusal.reason(), refusal.oldest_revision()), (Some(Reason::Compacted), Some(restored)));
    }
    for skipped in [
        format!("undo --revision {lost} --yes"),
        format!("diff --from {first} --to {lost}"),
        format!("history k --from {lost}"),
        format!("history k --since 1h --to {lost}"),
    ] {
        assert_contains(
            &fails(node, &skipped, INVALID_INPUT),
            &[&format!("{lost} was skipped by a restore")],
        );
    }
    let watch = v1::WatchRequest { from_revision: deleted, no_coalesce: true, ..Default::default() };
    let refusal = client(&cluster.nodes).watch(watch).next().await.expect_err("a watch across the restore");
    assert_eq!((refusal.reason(), refusal.oldest_revision()), (Some(Reason::Compacted), Some(restored)));
    assert_contains(
        &fails(node, &format!("compact {deleted} --yes"), INVALID_INPUT),
        &["nothing was discarded"],
    );

    let (_, history, errors) = cli(node, "history k");
    let changes =
        [format!("{third} - update 5 -"), format!("{second} - update 6 -"), format!("{first} - create 5 -")];
    assert_eq!((rows(&history), errors.as_str()), (changes.to_vec(), ""));
    ok(node, &format!("undo --revision {deleted} --yes"));
    assert_eq!(ok(node, "get app/gone"), "app/gone\nprecious\n");
    ok(node, &format!("undo --revision {third} --yes"));
    assert_eq!(ok(node, "get k"), "k\nsecond\n");

    // One node restarts from a snapshot that has the gap, the others from their logs.
    ok(&cluster.nodes[2], "snapshot");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    cluster.ready().await;
    for node in &cluster.nodes {
        assert_eq!(ok(node, &format!("get k --revision {first}")), "k\nfirst\n");
        fails(node, &format!("get k --revision {lost}"), INVALID_INPUT);
    }
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_names_the_user_and_requires_current_permissions() {
    let cluster = Cluster::start(3).await;
    let node = &cluster.nodes[2];
    let dir = tempfile::tempdir().expect("a directory");
    let add_user = |name: &str, permissions: &str| {
        ok(node, &format!("role set {name} {permissions}"));
        ok(node, &format!("user set {name} {name}"));
        let file = dir.path().join(name);
        fs::write(&file, ok(node, &format!("token new {name}"))).expect("a file");
        format!("--token-file {}", file.display())
    };
    let admin = add_user("admin", "--read '' --write '' --operator");
    let ann = add_user("ann", "--read app/ --write app/");
    let bob = add_user("bob", "--read app/");
    ok(node, &format!("{admin} auth enable"));
    let secret = revision_of(node, &format!("{admin} set secret hunter2"));
    let created = revision_of(node, &format!("{admin} set app/k {}", "v".repeat(2000)));
    let deleted = revision_of(node, &format!("{ann} del app/k"));

    let expected = [format!("{deleted} ann delete - -"), format!("{created} admin create 2000 -")];
    assert_eq!(rows(&ok(node, &format!("{bob} history app/k"))), expected);
    for denied in [
        "history app/k".to_owned(),
        format!("{ann} history secret"),
        format!("{ann} history"),
        format!("{ann} get secret --revision {secret}"),
        format!("{ann} diff --since 1h"),
        format!("{ann} undo --revision {secret} --yes"),
        format!("{ann} history keep 1GiB"),
        format!("{ann} compact {created} --yes"),
        format!("{bob} undo app/k --revision {deleted} --yes"),
    ] {
        fails(node, &denied, ERROR);
    }
    assert_eq!(revision_of(node, &format!("{admin} list")), deleted, "nothing was written");

    // A quota fails the undo after its plan was accepted.
    ok(node, &format!("{admin} role set ann --read app/ --write app/ --max-bytes 1000"));
    let failure = fails(node, &format!("{ann} undo --prefix app/ --from {created} --yes"), ERROR);
    assert_contains(&failure, &["quota", &format!("--from {created} --to {deleted} --yes")]);
    ok(node, &format!("{admin} role set ann --max-bytes none"));
    assert_eq!(run_line(suggested(&failure)).0, 0);
    assert_contains(&rows(&ok(node, &format!("{bob} history app/k")))[0], &[" ann create 2000 "]);
}
