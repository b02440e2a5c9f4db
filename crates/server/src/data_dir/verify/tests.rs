//! Tests of verifying intact and corrupt data directories and snapshots.

use std::fs;
use std::path::PathBuf;

use bytes::Bytes;
use lograft_os::Os as _;
use lograft_storage::{DirectoryState, FirstState, Log, LogOptions, Retirement};
use lograft_types::{Entry, EntryKind, LogIndex, LogWrite, NodeId, Term, WriteSeq};

use super::*;
use crate::scripted_node::{CLUSTER, NODE, snapshot_file};

const KEYS: u64 = 5;

/// The data directory of a stopped node, with a snapshot and the log entries after it.
struct Stopped {
    dir: tempfile::TempDir,
    file: PathBuf,
}

impl Stopped {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = Directory::open(dir.path()).unwrap();
        let meta = Meta {
            cluster_id: CLUSTER,
            node_id: NODE,
            state: DirectoryState::Enrolled(FirstState::Empty),
            members: Vec::new(),
            ..Meta::new("n1", 9)
        };
        directory.initialize(meta.clone()).unwrap();
        let file = snapshot_file(dir.path(), KEYS, 10);
        let last = file.header().last;
        let opened = Log::open(HostOs, dir.path(), meta.identity(), LogOptions::default(), last);
        let (mut log, recovered) = opened.unwrap();
        let entry = |step| Entry {
            id: EntryId::new(Term::new(3), LogIndex::new(last.index.get() + step)),
            kind: EntryKind::NoOp,
            payload: Bytes::new(),
        };
        let write =
            LogWrite { seq: recovered.next_write, entries: vec![entry(1), entry(2)], ..LogWrite::default() };
        log.append_write(&write).unwrap();
        log.flush().unwrap();
        log.write_sync_marker().unwrap();
        assert_ne!(recovered.next_write, WriteSeq::ZERO);
        Self { file: file.path().to_owned(), dir }
    }

    fn verify(&self) -> Findings {
        verify(self.dir.path()).unwrap()
    }
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn an_intact_directory_is_reported_with_its_snapshot_and_its_log() {
    let stopped = Stopped::new();
    let findings = stopped.verify();
    assert_eq!(findings.count(), (2, 0), "{findings:?}");
    assert_eq!(findings.meta.as_ref().unwrap().name, "n1");
    let facts = findings.files[0].result.as_ref().unwrap();
    assert_eq!((facts.header.keys, facts.id.index), (KEYS, LogIndex::new(6)));
    let log = findings.log.unwrap();
    let last = EntryId::new(Term::new(3), LogIndex::new(8));
    assert_eq!(log.entries, Some((LogIndex::new(7), last)));
    assert!(log.problem.is_none(), "{:?}", log.problem);
}

#[test]
fn corruption_of_the_snapshot_or_the_log_is_detected() {
    let stopped = Stopped::new();
    flip(&stopped.file, 700);
    let findings = stopped.verify();
    // The log does not start at index 1, so it is unusable without the snapshot.
    assert_eq!(findings.count(), (2, 2), "{findings:?}");
    assert!(matches!(findings.files[0].result, Err(SnapshotError::Corrupt { .. })));

    let stopped = Stopped::new();
    // Corrupt the first records after the segment header. Later records prove that they were durable.
    flip(&stopped.dir.path().join("0000000000000001.log"), 4100);
    let findings = stopped.verify();
    assert_eq!(findings.count(), (2, 1), "{findings:?}");
    assert!(findings.files[0].result.is_ok() && findings.log.unwrap().is_corrupt());
}

#[test]
fn a_file_of_another_cluster_or_index_does_not_belong_there() {
    let stopped = Stopped::new();
    let later = lograft_storage::snapshot::snapshot_path(stopped.dir.path(), LogIndex::new(7));
    fs::copy(&stopped.file, later).unwrap();
    let findings = stopped.verify();
    assert_eq!(findings.count(), (3, 1));
    let error = findings.files[0].result.as_ref().unwrap_err().to_string();
    assert!(error.contains("the file name does not match the snapshot's index 6"), "{error}");
}

#[test]
fn a_running_node_and_unrelated_files_are_refused() {
    let stopped = Stopped::new();
    let running = Directory::open(stopped.dir.path()).unwrap();
    let refused = verify(stopped.dir.path()).unwrap_err();
    assert!(matches!(refused, VerifyError::Directory(DirectoryError::InUse { .. })), "{refused}");
    drop(running);
    let empty = tempfile::tempdir().unwrap();
    let text = empty.path().join("notes.txt");
    fs::write(&text, "{\"form\":").unwrap();
    for path in [empty.path(), &text] {
        assert!(matches!(verify(path), Err(VerifyError::Neither { .. })));
    }
    let missing = verify(&empty.path().join("none")).unwrap_err();
    assert!(matches!(missing, VerifyError::Source(SourceError::Unreadable { .. })), "{missing}");
    assert_ne!(NODE, NodeId::new(0));
}

#[test]
fn an_unusable_directory_is_reported_although_its_files_are_intact() {
    let stopped = Stopped::new();
    assert!(stopped.verify().refusal.is_none());
    let set = |state| {
        let mut directory = Directory::open(stopped.dir.path()).unwrap();
        let meta = directory.meta().unwrap().clone();
        directory.update(Meta { state, ..meta }).unwrap();
    };
    let assert_refused = |expected: &str| {
        let found = stopped.verify();
        assert_eq!(found.count().1, 0, "{found:?}");
        let refusal = found.refusal.expect("no node starts").to_string();
        assert!(refusal.contains(expected), "{refusal}");
    };
    for (why, expected) in [
        (Retirement::Outdated, "is an outdated copy"),
        (Retirement::Removed, "was removed"),
        (Retirement::Displaced, "bootstrapped alone"),
    ] {
        set(DirectoryState::Retired(FirstState::Empty, why));
        assert_refused(expected);
    }
    set(DirectoryState::Member(FirstState::Empty));
    for name in HostOs.list(stopped.dir.path()).unwrap() {
        if name.ends_with(".log") || name == "log.summary" {
            fs::remove_file(stopped.dir.path().join(name)).unwrap();
        }
    }
    assert_refused("is missing, including this node's votes");
}
