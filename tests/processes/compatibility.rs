//! Checks that this version reads what released versions wrote. A failure here means that an upgrade would lose data,
//! or make replicas diverge: fix the code, not the fixtures.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::{TIMEOUT, pause};
use lograft_kv::{Store, with_time};
use lograft_storage::{Directory, Meta};
use lograft_types::level;
use serde_json::Value;
use tokio::time::Instant;

use crate::processes::backup::restore;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

/// The fields of a response that depend on the node or on the time, rather than on the stored data.
const VOLATILE_FIELDS: [&str; 2] = ["header", "left_ms"];

/// Returns the directories that `scripts/fixtures` wrote, one for each version.
fn versions() -> Vec<PathBuf> {
    let entries = fs::read_dir(FIXTURES).expect("the fixtures exist").map(|entry| entry.expect("an entry"));
    let versions = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("format-"));
    let versions: Vec<_> = versions.map(|entry| entry.path()).collect();
    assert!(!versions.is_empty());
    versions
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

/// Gives the node n1 the data directory that a version has left.
pub(super) fn unpack_data_dir(version: &Path, node: &Node) {
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--gzip", "--file"]).arg(version.join("n1.tar.gz"));
    tar.current_dir(node.data_dir.parent().expect("the cluster's directory"));
    assert!(tar.status().expect("tar runs").success());
}

fn assert_intact(path: &Path) {
    let (code, out, errors) = run(&["verify", &path.display().to_string()]);
    assert_eq!(code, 0, "{out}{errors}");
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
    let responses = fs::read_to_string(version.join("responses.txt")).expect("the responses exist");
    for response in responses.strip_prefix("$ ").expect("a command").split("\n$ ") {
        let (command, recorded) = response.split_once('\n').expect("a command and its output");
        // An export of 0.5 has the leased keys too. `list` covers them.
        let is_leased =
            |line: &&str| line.starts_with(r#"{"key":"leased/"#) || line.starts_with(r#"{"key":"expiring/"#);
        let recorded = &recorded.lines().filter(|line| !is_leased(line)).collect::<Vec<_>>().join("\n");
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
async fn a_node_starts_on_every_data_directory_since_0_5_and_names_that_release_for_an_older_one() {
    for version in versions() {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        unpack_data_dir(&version, node);
        if version < Path::new(FIXTURES).join("format-0.5.") {
            let (code, _, errors) = run(&["verify", &node.data_dir.display().to_string()]);
            assert!(code != 0 && errors.contains("cannot skip a release"), "{errors}");
            continue;
        }
        assert_intact(&node.data_dir);
        assert_serves_the_recorded_responses(node, &version).await;
    }
}

#[track_caller]
fn assert_too_old((code, out, errors): (i32, String, String)) {
    assert!(code != 0 && errors.contains("only lograft 0.4") && !errors.contains("corrupt"), "{out}{errors}");
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).expect("a data directory").map(|entry| entry.expect("an entry").path());
    paths.map(|path| (path.clone(), fs::read(path).expect("a file"))).collect()
}

/// Gives a directory the format that finalizing the previous release would have given it.
fn raise_format(dir: &Path) {
    let json = fs::read(dir.join("meta.json")).expect("the metadata exists");
    let meta: Meta = serde_json::from_slice(&json).expect("metadata");
    let other = tempfile::tempdir().expect("a directory");
    let mut directory = Directory::open(other.path()).expect("an empty directory");
    directory.initialize(meta.requiring(level::PREVIOUS)).expect("the metadata is written");
    for name in ["meta.json", "meta.copy.json"] {
        fs::copy(other.path().join(name), dir.join(name)).expect("the metadata is copied");
    }
}

/// The directory has a supported format: its cluster was finalized, but has taken no snapshot since level 2.
#[test]
fn a_data_directory_that_needs_the_rules_of_a_lower_level_is_refused_and_not_changed() {
    for has_snapshots in [true, false] {
        let cluster = Cluster::new(1);
        let node = &cluster.nodes[0];
        unpack_data_dir(&Path::new(FIXTURES).join("too-old"), node);
        raise_format(&node.data_dir);
        for path in read_files(&node.data_dir).keys() {
            if !has_snapshots && path.extension().is_some_and(|extension| extension == "db") {
                fs::remove_file(path).expect("the snapshot is removed");
            }
        }

        let before = read_files(&node.data_dir);
        let dir = node.data_dir.display().to_string();
        let clients = format!("--listen-client-urls=http://127.0.0.1:{}", node.client_port);
        let peers = format!("--listen-peer-urls=http://127.0.0.1:{}", node.peer_port);
        assert_too_old(run(&["serve", "--name=n1", "--data-dir", &dir, &clients, &peers]));
        assert_too_old(run(&["verify", &dir]));
        assert_too_old(run(&["recover", &dir, "--yes"]));
        assert!(read_files(&node.data_dir) == before, "the directory has changed");
    }
}

#[test]
fn a_backup_that_needs_the_rules_of_a_lower_level_is_refused() {
    for backup in [format!("{FIXTURES}/too-old/backup.db"), format!("file://{FIXTURES}/too-old/continuous")] {
        let cluster = Cluster::new(1);
        assert_too_old(run(&["verify", &backup]));
        assert_too_old(restore(&cluster.nodes[0], Path::new(&backup)));
        assert!(!cluster.nodes[0].data_dir.exists());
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
    for version in versions() {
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
        store.check_level_for(&command).expect(entry);
        let mut encoded = command.encode();
        if let Some(time_ms) = serde_json::from_str::<Value>(entry).expect("JSON")["time_ms"].as_u64() {
            encoded = with_time(&encoded, time_ms);
        }
        assert_eq!(str::from_utf8(&encoded), Ok(entry), "line {number}");
        let outcome = store.apply(store.applied().next(), entry.as_bytes()).expect(entry);
        assert_eq!(format!("{:032x}", store.state_hash()), hash, "line {number}: {outcome:?}");
    }
}
