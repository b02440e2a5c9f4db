//! Checks that this version reads what released versions wrote. A failure here means that an upgrade would lose data,
//! or make replicas diverge: fix the code, not the fixtures.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use lograft_harness::process::{Cluster, Node, command, run};
use lograft_harness::{TIMEOUT, pause};
use lograft_kv::{Store, with_time};
use lograft_storage::Meta;
use lograft_types::level;
use serde_json::Value;
use tokio::time::Instant;

use crate::processes::backup::restore;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// The fields of a response that depend on the node or on the time, rather than on the stored data.
const VOLATILE_FIELDS: [&str; 2] = ["header", "left_ms"];

/// The commits before release 0.1 that have written data directories, other than [`FIRST_COMMIT`].
const EARLY_COMMITS: [&str; 2] = ["ea2e49bf", "d8f19c8f"];

/// This commit had neither users nor backups.
const FIRST_COMMIT: &str = "7b4b8450";

fn fixture(version: &str) -> PathBuf {
    Path::new(FIXTURES).join(format!("format-{version}"))
}

/// Returns the versions that the changelog lists, and those before.
fn releases() -> Vec<&'static str> {
    let headings = include_str!("../../CHANGELOG.md").lines().filter_map(|line| line.strip_prefix("## "));
    let listed = headings.filter_map(|heading| Some(heading.split_once(" (")?.0));
    listed.chain(["0.3.0", "0.2.0", "0.1.0"]).collect()
}

/// Returns the directories with a data directory, a backup and their responses.
fn versions() -> Vec<PathBuf> {
    releases().into_iter().chain(EARLY_COMMITS).map(fixture).collect()
}

#[test]
fn every_release_has_its_fixtures() {
    let releases = releases();
    for feature_level in level::BASE..level::CURRENT {
        let minor = level::release(feature_level).expect("a known level");
        assert!(releases.contains(&&*format!("{minor}.0")), "the changelog lacks release {minor}");
    }
    for release in releases {
        assert!(fixture(release).join("n1.tar.gz").exists(), "run scripts/fixtures with release {release}");
        let continuous = Path::new(FIXTURES).join("continuous").join(release);
        assert!(continuous.exists() || release == "0.1.0", "release {release} lacks a continuous backup");
    }
}

/// Whether `actual` equals `recorded`, apart from volatile fields and fields that were added later.
fn extends(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => recorded.iter().all(|(name, recorded)| {
            actual
                .get(name)
                .is_some_and(|actual| VOLATILE_FIELDS.contains(&&**name) || extends(actual, recorded))
        }),
        (Value::Array(actual), Value::Array(recorded)) => {
            actual.len() == recorded.len() && actual.iter().zip(recorded).all(|(new, old)| extends(new, old))
        }
        _ => actual == recorded,
    }
}

fn json_lines(text: &str) -> Value {
    text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")).collect()
}

/// Returns the lines of an export without their deadlines, and the deadlines.
fn split_deadlines(export: &str) -> (Value, Vec<SystemTime>) {
    let mut lines = json_lines(export);
    let fields =
        lines.as_array_mut().expect("lines").iter_mut().filter_map(|line| line.pointer_mut("/expiring/at"));
    let parse = |at: &mut Value| humantime::parse_rfc3339(at.take().as_str().expect("text")).expect("a time");
    let deadlines = fields.map(parse).collect();
    (lines, deadlines)
}

/// Gives the node n1 the data directory that a version has left.
pub(super) fn unpack_data_dir(version: &Path, node: &Node) {
    unpack(&version.join("n1.tar.gz"), node);
}

/// Extracts an archive beside the node's data directory.
fn unpack(archive: &Path, node: &Node) {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--file"]).arg(archive);
    tar.current_dir(node.data_dir.parent().expect("the cluster's directory"));
    assert!(tar.status().expect("tar runs").success());
}

fn assert_intact(path: &Path) {
    let (code, out, errors) = run(&["verify", &path.display().to_string()]);
    assert_eq!(code, 0, "{out}{errors}");
}

/// Returns the commands in the version's `responses.txt`, each with its output.
fn responses(version: &Path) -> Vec<(String, String)> {
    let responses = fs::read_to_string(version.join("responses.txt")).expect("the responses exist");
    let responses = responses.strip_prefix("$ ").expect("a command").split("\n$ ");
    let responses = responses.map(|response| response.split_once('\n').expect("a command and its output"));
    responses.map(|(command, output)| (command.to_owned(), output.to_owned())).collect()
}

/// Starts the node, repeats the commands in the version's `responses.txt`, and checks that the node accepts a write.
async fn assert_serves_the_recorded_responses(node: &mut Node, version: &Path) {
    node.start();
    let endpoints = format!("--endpoints=127.0.0.1:{}", node.client_port);
    let token = format!("--token-file={}", version.join("admin.token").display());
    let admin = |command: &str| {
        run(&command.split(' ').chain([&endpoints, &token, "--write-out=json"]).collect::<Vec<_>>())
    };
    let begun = Instant::now();
    while admin("list").0 != 0 {
        assert!(node.try_wait().is_none() && begun.elapsed() < TIMEOUT, "{}", node.log_tail());
        pause().await;
    }
    for (command, recorded) in &responses(version) {
        // What an export includes has changed. Those of every version are imported instead.
        if command == "export" {
            continue;
        }
        // Release 0.1 has reported an oldest revision whose values were compacted.
        let recorded = &recorded.replace(r#""oldest_revision":2,"#, r#""oldest_revision":3,"#);
        let (code, out, errors) = admin(command);
        assert!(
            code == 0 && extends(&json_lines(&out), &json_lines(recorded)),
            "{}: `{command}` printed\n{out}{errors}instead of\n{recorded}",
            version.display()
        );
    }
    assert_ne!(run(&["list", &endpoints]).0, 0, "auth is enabled");
    let (code, _, errors) = admin("set after upgrade");
    assert_eq!(code, 0, "{errors}");
    assert!(node.terminate().success(), "{}", node.log_tail());
    assert_intact(&node.data_dir);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_on_the_data_directory_of_every_version() {
    for version in versions() {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        unpack_data_dir(&version, node);
        assert_intact(&node.data_dir);
        assert_serves_the_recorded_responses(node, &version).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_without_the_empty_files_opens_too() {
    let version = fixture("ea2e49bf");
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    unpack_data_dir(&version, node);
    for name in ["LOCK", "log.started"] {
        fs::remove_file(node.data_dir.join(name)).expect("the file exists");
    }
    assert_intact(&node.data_dir);
    assert_serves_the_recorded_responses(node, &version).await;
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).expect("a data directory").map(|entry| entry.expect("an entry").path());
    let files = paths.filter(|path| path.is_file());
    files
        .map(|path| (path.strip_prefix(dir).expect("a child").to_owned(), fs::read(path).expect("a file")))
        .collect()
}

/// Restores the node from a backup of the data directories, which must stay unchanged.
fn restore_from_directories(node: &Node, dirs: &[PathBuf]) {
    let before: Vec<_> = dirs.iter().map(|dir| read_files(dir)).collect();
    let backup = node.data_dir.with_file_name("saved.db");
    let mut save = command();
    save.arg("backup").arg(&backup);
    for dir in dirs {
        save.arg("--data-dir").arg(dir);
    }
    let saved = save.output().expect("the program runs");
    assert!(saved.status.success(), "{saved:?}");
    assert!(dirs.iter().map(|dir| read_files(dir)).eq(before), "a directory has changed");

    let (code, _, errors) = restore(node, &backup);
    assert_eq!(code, 0, "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_directory_of_every_version_yields_a_backup() {
    for version in versions() {
        let old = Cluster::new(1);
        unpack_data_dir(&version, &old.nodes[0]);
        let mut cluster = Cluster::new(1);
        restore_from_directories(&cluster.nodes[0], &[old.nodes[0].data_dir.clone()]);
        assert_serves_the_recorded_responses(&mut cluster.nodes[0], &version).await;
    }
}

/// The log has 4,000 entries for 700 keys. A leader has replaced some of them, and its tail is torn.
#[tokio::test]
async fn a_log_of_the_first_format_is_read() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    unpack(&fixture(FIRST_COMMIT).join("old.tar.gz"), node);
    let old = node.data_dir.with_file_name("old");
    assert_intact(&old);
    restore_from_directories(node, &[old]);

    node.start();
    node.eventually_sets("after", "conversion").await;
    let (_, values, _) =
        run(&["get", "--prefix", "k", "--print-value-only", "--endpoints", &node.endpoint()]);
    assert_eq!(values.lines().count(), 700);
    assert!(values.contains("kept 4000") && !values.contains("lost"), "{values}");
}

/// Three members have crashed one after another: n3 lacks ten of the twenty acknowledged keys, only n2 has a snapshot,
/// and n1 has a write that was never acknowledged.
fn crashed_cluster() -> Cluster {
    let cluster = Cluster::new(3);
    unpack(&fixture("ea2e49bf").join("cluster.tar.gz"), &cluster.nodes[0]);
    cluster
}

async fn assert_has_the_acknowledged_keys(node: &Node) {
    node.eventually_sets("after", "conversion").await;
    for number in 0..20 {
        assert_eq!(node.get(&format!("k/{number}")).await.expect("a read").as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_members_change_nothing_until_all_have_started_and_then_share_the_latest_state() {
    let mut cluster = crashed_cluster();
    // Their logs name these ports.
    for (node, port) in cluster.nodes.iter_mut().zip(23801..) {
        node.peer_port = port;
        node.has_initial_cluster = false;
    }
    let originals: Vec<_> = cluster.nodes.iter().map(|node| read_files(&node.data_dir)).collect();
    for (node, original) in cluster.nodes.iter_mut().zip(&originals).skip(1) {
        node.start();
        node.eventually_logs("waiting for n1").await;
        assert!(read_files(&node.data_dir) == *original, "{} has changed", node.name);
    }
    cluster.nodes[2].kill();
    cluster.nodes[2].start();

    cluster.nodes[0].start();
    let mut hashes = BTreeSet::new();
    for (node, original) in cluster.nodes.iter().zip(&originals) {
        assert_has_the_acknowledged_keys(node).await;
        assert!(read_files(&node.data_dir.join("before-conversion")) == *original);
        let meta = fs::read(node.data_dir.join("meta.json")).expect("the metadata exists");
        let meta: Meta = serde_json::from_slice(&meta).expect("metadata");
        assert_eq!(meta.cluster_id.get(), 8_939_183_524_800_902_345);
        hashes.insert(meta.state.first().snapshot().expect("a converted state").crc32c);
    }
    assert_eq!(hashes.len(), 1);
    let (_, status, _) = run(&["get", "k/19", "-w", "json", "--endpoints", &cluster.nodes[0].endpoint()]);
    assert!(
        json_lines(&status)[0]["header"]["revision"].as_u64() < Some(100),
        "the revision is kept: {status}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_of_old_directories_is_recovered_without_the_others() {
    let mut cluster = crashed_cluster();
    let dirs = [1, 2].map(|index| cluster.nodes[index].data_dir.display().to_string());
    let (code, out, errors) = run(&["recover", &dirs[0], &dirs[1], "--yes"]);
    assert_eq!(code, 0, "{out}{errors}");

    let node = &mut cluster.nodes[1];
    node.has_initial_cluster = false;
    node.start();
    assert_has_the_acknowledged_keys(node).await;
}

#[tokio::test]
async fn the_export_of_every_version_is_imported() {
    for release in releases() {
        let cluster = Cluster::start(1).await;
        let endpoints = format!("--endpoints={}", cluster.nodes[0].endpoint());
        let file = cluster.nodes[0].data_dir.with_file_name("old.jsonl");
        let responses = responses(&fixture(release));
        let (_, export) = responses.iter().find(|(command, _)| command == "export").expect("an export");
        fs::write(&file, export).expect("a file");
        let (code, _, errors) = run(&["import", &file.display().to_string(), &endpoints]);
        assert_eq!(code, 0, "{release}: {errors}");
        let (keys, deadlines) = split_deadlines(&run(&["export", &endpoints]).1);
        let (recorded_keys, recorded_deadlines) = split_deadlines(export);
        assert_eq!(keys, recorded_keys, "{release}");
        // An import sends the time that is left, which counts from when the leader accepts it.
        for (deadline, recorded) in deadlines.into_iter().zip(recorded_deadlines) {
            let shift = deadline.duration_since(recorded).unwrap_or_else(|earlier| earlier.duration());
            assert!(shift < TIMEOUT, "{release}: a deadline has moved by {shift:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backup_of_every_version_is_restored() {
    for version in versions() {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        let backup = version.join("backup.db");
        assert_intact(&backup);
        let (code, _, errors) = restore(node, &backup);
        assert_eq!(code, 0, "{errors}");
        assert_serves_the_recorded_responses(node, &version).await;
    }
}

#[test]
fn the_encrypted_backups_of_every_version_can_be_read() {
    for release in releases().into_iter().filter(|release| !["0.1.0", "0.2.0"].contains(release)) {
        let version = fixture(release);
        let version = version.display();
        let key = format!("--backup-key-file={version}/backup.key");
        for backup in [format!("{version}/backup.age"), format!("file://{version}/encrypted")] {
            let (code, out, errors) = run(&["verify", &backup, &key]);
            assert!(code == 0 && !out.contains("chunks 0"), "{backup}: {out}{errors}");
            assert_ne!(run(&["verify", &backup]).0, 0, "{backup} is encrypted");
        }
    }
}

#[test]
fn every_command_keeps_its_encoding_and_its_effect_on_the_state_hash() {
    let text = fs::read_to_string(Path::new(FIXTURES).join("commands.txt")).expect("the commands exist");
    let mut store = Store::new();
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.starts_with('#')) {
        let (hash, entry) = line.split_once(' ').expect("a hash and an entry");
        let command = lograft_kv::Command::decode(entry.as_bytes()).expect(entry);
        let mut encoded = command.encode();
        if let Some(time_ms) = serde_json::from_str::<Value>(entry).expect("JSON")["time_ms"].as_u64() {
            encoded = with_time(&encoded, time_ms);
        }
        assert_eq!(str::from_utf8(&encoded), Ok(entry), "line {number}");
        let outcome = store.apply(store.applied().next(), entry.as_bytes()).expect(entry);
        assert_eq!(format!("{:032x}", store.state_hash()), hash, "line {number}: {outcome:?}");
    }
}
