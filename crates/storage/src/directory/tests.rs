//! Tests of data directory locking, validation and error messages.

#![expect(clippy::disallowed_methods, reason = "these tests create leftover and foreign files directly")]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use lograft_types::{ClusterId, EntryId, LogIndex, Member};

use super::*;
use crate::snapshot::SnapshotId;
use crate::{FirstState, Log, LogOptions, Retirement};

fn meta() -> Meta {
    let member = |id: u64, name: &str| Member {
        id: NodeId::new(id),
        name: name.to_owned(),
        peer_urls: vec![format!("http://{name}:2380")],
    };
    Meta {
        cluster_id: ClusterId::new(u64::MAX),
        node_id: NodeId::new(1 << 63),
        state: DirectoryState::Enrolled(FirstState::Empty),
        members: vec![member(1 << 63, "n1"), member(2, "n2")],
        ..Meta::new("n1", u64::MAX - 1)
    }
}

fn encoded(meta: &Meta) -> Vec<u8> {
    with_checksum(serde_json::to_vec_pretty(meta).unwrap())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn a_directory_is_created_and_persists_its_identity() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("a/b/n1.lograft");
    let mut directory = Directory::open(&path).unwrap();
    assert_eq!(directory.meta(), None);
    directory.initialize(meta()).unwrap();
    assert_eq!(directory.meta(), Some(&meta()));
    assert!(matches!(directory.initialize(meta()), Err(DirectoryError::Initialized { .. })));
    drop(directory);
    let directory = Directory::open(&path).unwrap();
    assert_eq!(directory.meta(), Some(&meta()));
    assert_eq!(directory.meta().unwrap().identity().node, NodeId::new(1 << 63));
    assert_eq!(mode(&path), 0o700);
    assert_eq!(mode(&path.join("meta.json")), 0o600);
    assert_eq!(mode(&path.join("LOCK")), 0o600);
}

#[test]
fn a_second_process_is_refused_and_so_is_an_inspection() {
    let temporary = tempfile::tempdir().unwrap();
    let mut directory = Directory::open(temporary.path()).unwrap();
    directory.initialize(meta()).unwrap();
    let second = Directory::open(temporary.path()).unwrap_err();
    assert!(matches!(second, DirectoryError::InUse { .. }));
    assert!(second.to_string().contains("in use by another process, or by a node in this process"));
    let inspection = Directory::open_for_inspection(temporary.path());
    assert!(matches!(inspection, Err(DirectoryError::InUse { .. })));
    drop(directory);
    let inspection = Directory::open_for_inspection(temporary.path()).unwrap();
    assert_eq!(inspection.meta(), Some(&meta()));
    assert!(matches!(Directory::open(temporary.path()), Err(DirectoryError::InUse { .. })));
}

#[test]
fn no_node_starts_after_a_restore_that_failed_and_left_nothing() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("n1");
    for _ in 0..2 {
        drop(Directory::open_for_restore(&path).unwrap());
        let error = Directory::open(&path).unwrap_err();
        assert!(matches!(error, DirectoryError::Unfinished { .. }), "{error}");
        assert!(error.to_string().contains("`lograft restore` again"), "{error}");
    }
    Directory::open_for_restore(&path).unwrap().initialize(meta()).unwrap();
    assert_eq!(Directory::open(&path).unwrap().meta(), Some(&meta()));
    let mut left = HostOs.list(&path).unwrap();
    left.sort();
    assert_eq!(left, ["LOCK", "meta.json"]);
}

#[test]
fn a_directory_is_removed_only_if_its_node_never_joined() {
    let temporary = tempfile::tempdir().unwrap();
    for (state, node_id, stays) in [
        (DirectoryState::Joining(FirstState::Empty), 0, false),
        (DirectoryState::Restored(FirstState::Empty), 1, true),
        (DirectoryState::Enrolled(FirstState::Empty), 1, true),
    ] {
        let path = temporary.path().join(node_id.to_string());
        let mut directory = Directory::open(&path).unwrap();
        if directory.meta().is_none() {
            directory.initialize(Meta { state, node_id: NodeId::new(node_id), ..meta() }).unwrap();
        }
        directory.abandon();
        assert_eq!(path.exists(), stays, "{state:?}");
    }
}

#[test]
fn a_volume_that_is_mounted_over_an_open_directory_is_left_alone() {
    let temporary = tempfile::tempdir().unwrap();
    let volume = temporary.path().join("volume");
    Directory::open(&volume).unwrap().initialize(Meta { incarnation: 1, ..meta() }).unwrap();
    let original = fs::read(volume.join(META_FILE)).unwrap();
    let path = temporary.path().join("data");
    let mut directory = Directory::open(&path).unwrap();
    directory.initialize(Meta::new("n1", 2)).unwrap();
    directory.check_identity().unwrap();

    fs::rename(&path, temporary.path().join("covered")).unwrap();
    assert!(matches!(directory.check_identity(), Err(DirectoryError::Swapped { .. })));
    fs::rename(&volume, &path).unwrap();
    assert!(matches!(directory.update(Meta::new("n1", 2)), Err(DirectoryError::Swapped { .. })));
    assert!(matches!(directory.set_aside(3), Err(DirectoryError::Swapped { .. })));
    directory.abandon();
    assert_eq!(fs::read(path.join(META_FILE)).unwrap(), original);
}

#[test]
fn foreign_content_is_left_alone() {
    let temporary = tempfile::tempdir().unwrap();
    fs::write(temporary.path().join("thesis.tex"), "years of work").unwrap();
    let error = Directory::open(temporary.path()).unwrap_err();
    assert!(matches!(error, DirectoryError::ForeignContent { .. }));
    assert!(error.to_string().contains("thesis.tex"));
    assert!(!temporary.path().join("LOCK").exists());
    let inspection = Directory::open_for_inspection(temporary.path());
    assert!(matches!(inspection, Err(DirectoryError::NoMeta { .. })));
}

#[test]
fn leftovers_of_an_interrupted_first_start_are_tolerated() {
    let temporary = tempfile::tempdir().unwrap();
    fs::write(temporary.path().join("meta.json.tmp"), "{\"format_ver").unwrap();
    fs::write(temporary.path().join("LOCK"), "").unwrap();
    let mut directory = Directory::open(temporary.path()).unwrap();
    directory.initialize(meta()).unwrap();
}

#[test]
fn newer_broken_and_missing_meta_files_give_distinct_errors() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("meta.json");
    fs::write(&path, "{\"format_version\": 99, \"shape\": \"unknown\"}").unwrap();
    assert!(matches!(Directory::open(temporary.path()), Err(DirectoryError::NewerFormat { found: 99, .. })));
    let huge = vec![b' '; 2 << 20];
    for broken in [&b"{"[..], b"", b"[]", b"{\"format_version\": 9}", b"\xff\xfe", &huge] {
        fs::write(&path, broken).unwrap();
        assert!(matches!(Directory::open(temporary.path()), Err(DirectoryError::BrokenMeta { .. })));
    }
    fs::remove_file(&path).unwrap();
    fs::write(temporary.path().join("0000000000000001.log"), "").unwrap();
    let lost = Directory::open(temporary.path()).unwrap_err();
    assert!(matches!(lost, DirectoryError::MetaLost { .. }));
    assert!(
        lost.to_string().contains("restore only meta.json") && !lost.to_string().contains("away"),
        "{lost}"
    );
}

#[test]
fn a_directory_is_initialized_once_it_has_a_meta_file() {
    let temporary = tempfile::tempdir().unwrap();
    assert!(!Directory::is_initialized(&temporary.path().join("none")));
    let mut directory = Directory::open(temporary.path()).unwrap();
    assert!(!Directory::is_initialized(temporary.path()));
    directory.initialize(meta()).unwrap();
    assert!(Directory::is_initialized(temporary.path()));
}

#[test]
fn a_path_that_cannot_be_a_directory_is_refused() {
    let temporary = tempfile::tempdir().unwrap();
    let file = temporary.path().join("file");
    fs::write(&file, "").unwrap();
    assert!(matches!(Directory::open(&file), Err(DirectoryError::NotADirectory { .. })));
    assert!(matches!(Directory::open(&file.join("below")), Err(DirectoryError::NotWritable { .. })));
    assert!(matches!(Directory::open_for_inspection(&file), Err(DirectoryError::NoMeta { .. })));
    // Not even root can create a directory here.
    let error = Directory::open(Path::new("/proc/lograft")).unwrap_err();
    assert!(matches!(error, DirectoryError::NotWritable { .. }), "{error}");
    symlink(temporary.path().join("nowhere"), temporary.path().join("link")).unwrap();
    assert!(Directory::open(&temporary.path().join("link")).is_err());
}

#[test]
fn the_log_opens_within_the_data_directory() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("data");
    let mut directory = Directory::open(&path).unwrap();
    directory.initialize(meta()).unwrap();
    let options =
        LogOptions { min_segment_bytes: 1 << 16, max_segment_bytes: 1 << 16, ..LogOptions::default() };
    let too_small = Log::open(HostOs, directory.path(), meta().identity(), options, EntryId::ORIGIN);
    assert!(too_small.is_err());
    let options = LogOptions { reserve_bytes: 4096, ..options };
    drop(Log::open(HostOs, directory.path(), meta().identity(), options, EntryId::ORIGIN).unwrap());
    drop(directory);
    let directory = Directory::open(&path).unwrap();
    drop(Log::open(HostOs, directory.path(), meta().identity(), options, EntryId::ORIGIN).unwrap());
    for name in ["0000000000000001.log", "log.summary", "meta.json", "LOCK"] {
        assert_eq!(mode(&path.join(name)), 0o600, "{name}");
    }
}

#[test]
fn a_directory_of_every_older_format_opens_unchanged() {
    for format_version in 2..crate::FORMAT_VERSION {
        let temporary = tempfile::tempdir().unwrap();
        let stored = Meta { format_version, ..meta() };
        let json = encoded(&stored);
        fs::write(temporary.path().join(META_FILE), &json).unwrap();

        assert_eq!(Directory::open(temporary.path()).unwrap().meta(), Some(&stored));
        assert_eq!(stored.needs_conversion(), format_version < 6);
        assert_eq!(fs::read(temporary.path().join(META_FILE)).unwrap(), json);
    }
}

#[test]
fn a_replaced_cluster_of_an_older_format_becomes_an_ancestor() {
    let mut json = serde_json::to_value(Meta { format_version: 6, ..meta() }).unwrap();
    json["replaces"] = 9.into();
    let parsed =
        parse_meta(Path::new("dir"), &with_checksum(serde_json::to_vec_pretty(&json).unwrap())).unwrap();
    let ids: Vec<_> = parsed.ancestors.iter().map(|ancestor| ancestor.instance.id.get()).collect();
    assert_eq!(ids, [9]);
}

#[test]
fn the_format_rises_only_with_the_feature_level_and_never_falls() {
    let temporary = tempfile::tempdir().unwrap();
    let mut directory = Directory::open(temporary.path()).unwrap();
    directory.initialize(meta()).unwrap();
    for (feature_level, format_version, release) in
        [(0, 11, None), (6, 11, None), (7, 12, Some("0.8")), (6, 12, Some("0.8"))]
    {
        directory.update(directory.meta().unwrap().clone().requiring(feature_level)).unwrap();
        let stored = read_meta(temporary.path()).unwrap().unwrap();
        assert_eq!((stored.format_version, stored.release.as_deref()), (format_version, release));
    }
}

#[test]
fn the_refusal_of_a_newer_format_names_the_release_to_use() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    let json = encoded(&Meta { format_version: 99, release: Some("7.1".to_owned()), ..meta() });
    fs::write(path.join(META_FILE), &json).unwrap();
    let error = Directory::open(path).unwrap_err();
    assert!(error.to_string().contains("use lograft 7.1"), "{error}");
    assert_eq!(HostOs.list(path).unwrap(), [META_FILE]);
}

#[test]
fn the_state_can_be_updated_but_not_the_incarnation() {
    let temporary = tempfile::tempdir().unwrap();
    let mut directory = Directory::open(temporary.path()).unwrap();
    let joining = Meta {
        cluster_id: ClusterId::new(0),
        node_id: NodeId::new(0),
        state: DirectoryState::Joining(FirstState::Empty),
        members: Vec::new(),
        ..meta()
    };
    directory.initialize(joining.clone()).unwrap();
    let reopened = |directory: Directory| {
        drop(directory);
        Directory::open(temporary.path()).unwrap()
    };
    let mut directory = reopened(directory);
    assert_eq!(directory.meta(), Some(&joining));
    let member = Meta { added_index: LogIndex::new(7), ..meta() };
    directory.update(member.clone()).unwrap();
    let mut directory = reopened(directory);
    assert_eq!(directory.meta(), Some(&member));
    let removed = Meta { state: DirectoryState::Retired(FirstState::Empty, Retirement::Removed), ..member };
    directory.update(removed.clone()).unwrap();
    assert_eq!(reopened(directory).meta(), Some(&removed));
}

#[test]
fn a_meta_file_without_a_node_id_is_corrupt_unless_joining() {
    for (node, state) in [
        (0, DirectoryState::Enrolled(FirstState::Empty)),
        (0, DirectoryState::Retired(FirstState::Empty, Retirement::Removed)),
        (5, DirectoryState::Joining(FirstState::Empty)),
    ] {
        let json = encoded(&Meta { node_id: NodeId::new(node), state, ..meta() });
        let parsed = parse_meta(Path::new("d"), &json);
        assert!(matches!(parsed, Err(DirectoryError::BrokenMeta { .. })), "{node} {state:?}: {parsed:?}");
    }
}

#[test]
fn a_meta_file_without_a_format_an_incarnation_or_a_checksum_is_corrupt() {
    for json in [
        encoded(&Meta { format_version: 0, ..meta() }),
        encoded(&Meta { incarnation: 0, ..meta() }),
        serde_json::to_vec_pretty(&meta()).unwrap(),
    ] {
        let parsed = parse_meta(Path::new("d"), &json);
        assert!(matches!(parsed, Err(DirectoryError::BrokenMeta { .. })), "{parsed:?}");
    }
}

#[test]
fn a_snapshot_without_a_restore_marker_is_treated_as_a_backup() {
    for name in ["0000000000000009.db", "0000000000000009.db.tmp"] {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path();
        fs::write(path.join(name), "").unwrap();
        let refused = Directory::open(path).unwrap_err();
        assert!(matches!(refused, DirectoryError::ForeignContent { .. }), "{refused}");
        assert!(matches!(Directory::open_for_restore(path), Err(DirectoryError::NotEmpty { .. })));
        fs::write(path.join(RESTORE_FILE), "").unwrap();
        let refused = Directory::open(path).unwrap_err();
        assert!(matches!(refused, DirectoryError::Unfinished { .. }), "{refused}");
        Directory::open_for_restore(path).unwrap();
    }
}

#[test]
fn a_restore_requires_an_empty_directory() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path().join("a/b");
    Directory::check_for_restore(&path).unwrap();
    assert!(!path.exists(), "the check must not create the directory");
    let open = Directory::open_for_restore(&path).unwrap();
    assert!(matches!(Directory::open_for_restore(&path), Err(DirectoryError::InUse { .. })));
    drop(open);
    for name in ["0000000000000001.log", "log.summary", "notes"] {
        fs::write(path.join(name), "").unwrap();
        let refused = Directory::open_for_restore(&path).unwrap_err();
        assert!(matches!(&refused, DirectoryError::NotEmpty { found, .. } if found == name), "{refused}");
        fs::remove_file(path.join(name)).unwrap();
    }
    let file = temporary.path().join("file");
    fs::write(&file, "").unwrap();
    assert!(matches!(Directory::open_for_restore(&file), Err(DirectoryError::NotADirectory { .. })));
}

#[test]
fn a_restore_that_lost_power_at_its_end_can_be_repeated_until_a_node_starts() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    for _ in 0..2 {
        let mut directory = Directory::open_for_restore(path).unwrap();
        assert!(directory.meta().is_none());
        directory.initialize(meta()).unwrap();
        // Simulate a power failure before the removal of the restore marker was durable.
        fs::write(path.join(RESTORE_FILE), "").unwrap();
    }
    drop(Directory::open(path).unwrap());
    assert!(matches!(Directory::open_for_restore(path), Err(DirectoryError::NotEmpty { .. })));
}

#[test]
fn a_flip_of_any_bit_of_the_meta_file_is_noticed_or_harmless() {
    let first = FirstState::Backup(SnapshotId { index: LogIndex::new(3), crc32c: 4 });
    let meta = Meta { state: DirectoryState::Enrolled(first), ..meta() };
    let whole = encoded(&meta);
    assert_eq!(parse_meta(Path::new("d"), &whole).unwrap(), meta);
    for bit in 0..whole.len() * 8 {
        let mut bytes = whole.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Ok(parsed) = parse_meta(Path::new("d"), &bytes) {
            assert_eq!(parsed, meta, "bit {bit}");
        }
    }
}

#[test]
fn a_directory_without_its_log_is_refused_unless_the_log_was_never_begun() {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = Directory::open(dir.path()).unwrap();
    directory.initialize(meta()).unwrap();
    directory.check_log().unwrap();
    directory.log_begun().unwrap();
    let lost = directory.check_log().unwrap_err();
    assert!(matches!(lost, DirectoryError::LogLost { .. }), "{lost}");
    fs::write(dir.path().join(SUMMARY_FILE), "").unwrap();
    directory.check_log().unwrap();
}
