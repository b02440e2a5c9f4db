//! Tests of receiving backups: complete, incomplete, corrupt, and to unwritable paths.

use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::scripted_node::snapshot_file;

struct Bench {
    dir: tempfile::TempDir,
    sent: Vec<u8>,
}

impl Bench {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("node");
        fs::create_dir(&from).unwrap();
        let sent = fs::read(snapshot_file(&from, 20, 10).path()).unwrap();
        Self { dir, sent }
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("b.db")
    }

    fn receive(&self, bytes: &[u8]) -> Result<SnapshotFile<HostOs>, BackupError> {
        let mut incoming = IncomingBackup::create(&self.path(), Keys::default())?;
        for (number, part) in bytes.chunks(100).enumerate() {
            incoming.add(100 * number as u64, part, bytes.len() as u64)?;
        }
        incoming.finish()
    }

    fn names(&self) -> Vec<String> {
        let mut names = HostOs.list(self.dir.path()).unwrap();
        names.retain(|name| name != "node");
        names
    }
}

#[test]
fn a_complete_backup_is_renamed_and_leaves_no_temporary_file() {
    let bench = Bench::new();
    let file = bench.receive(&bench.sent).unwrap();
    assert_eq!((file.header().keys, file.size_bytes()), (20, bench.sent.len() as u64));
    assert_eq!(fs::read(bench.path()).unwrap(), bench.sent);
    assert_eq!(bench.names(), ["b.db"]);
    let mode = fs::metadata(bench.path()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn an_existing_file_is_never_replaced() {
    let bench = Bench::new();
    let incoming = IncomingBackup::create(&bench.path(), Keys::default()).unwrap();
    assert!(matches!(IncomingBackup::create(&bench.path(), Keys::default()), Err(BackupError::InUse { .. })));
    fs::write(bench.path(), "precious").unwrap();
    assert!(matches!(bench.receive(&bench.sent), Err(BackupError::Exists { .. })));
    // The target file may also appear while the backup is being received.
    let mut incoming = incoming;
    incoming.add(0, &bench.sent, bench.sent.len() as u64).unwrap();
    assert!(matches!(incoming.finish(), Err(BackupError::Exists { .. })));
    assert_eq!(fs::read(bench.path()).unwrap(), b"precious");
    assert_eq!(bench.names(), ["b.db"]);
}

#[test]
fn an_incomplete_backup_is_refused_and_leaves_no_file() {
    let bench = Bench::new();
    let size = bench.sent.len() as u64;
    let parts: [&[(u64, usize, u64)]; 8] = [
        &[],
        &[(0, 10, size)],
        &[(10, 10, size)],
        &[(0, 10, size), (0, 10, size)],
        &[(0, 10, size), (20, 10, size)],
        &[(0, 10, size), (10, 10, size + 1)],
        &[(0, 10, 5)],
        &[(0, 0, size)],
    ];
    for parts in parts {
        let mut incoming = IncomingBackup::create(&bench.path(), Keys::default()).unwrap();
        let added = parts
            .iter()
            .try_for_each(|(offset, bytes, size)| incoming.add(*offset, &bench.sent[..*bytes], *size));
        let result = added.and_then(|()| incoming.finish().map(drop));
        assert!(matches!(result, Err(BackupError::Broken { .. })), "{parts:?}: {result:?}");
        assert!(bench.names().is_empty());
    }
    let mut incoming = IncomingBackup::create(&bench.path(), Keys::default()).unwrap();
    let absurd = incoming.add(0, b"x", u64::MAX).unwrap_err();
    assert!(matches!(absurd, BackupError::NoSpace { .. }), "{absurd}");
}

#[test]
fn corruption_is_detected_before_the_backup_is_renamed() {
    let bench = Bench::new();
    for at in (0..bench.sent.len()).step_by(97) {
        let mut changed = bench.sent.clone();
        changed[at] ^= 1;
        assert!(matches!(bench.receive(&changed), Err(BackupError::Invalid(_))), "the byte at {at}");
        assert!(bench.names().is_empty());
    }
}

#[test]
fn the_temporary_file_of_a_killed_process_is_replaced() {
    let bench = Bench::new();
    fs::write(bench.dir.path().join("b.db.lograft-tmp"), "x".repeat(1 << 16)).unwrap();
    bench.receive(&bench.sent).unwrap();
    assert_eq!(bench.names(), ["b.db"]);
}

#[test]
fn an_unwritable_path_is_reported() {
    let bench = Bench::new();
    let missing =
        IncomingBackup::create(&bench.dir.path().join("no/b.db"), Keys::default()).err().unwrap().to_string();
    assert!(missing.starts_with("cannot create ") && missing.contains("No such file"), "{missing}");
    assert!(matches!(
        IncomingBackup::create(Path::new("/"), Keys::default()),
        Err(BackupError::NoName { .. })
    ));
}
