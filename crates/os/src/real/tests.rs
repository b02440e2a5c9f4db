//! Files on a real disk.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use super::*;

#[test]
fn a_file_grows_and_replaces_the_one_that_had_its_name() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    fs::write(&path, b"an older file, which is longer").unwrap();
    let older = RealOs.open(&path).unwrap();
    let mut output = RealOs.create(&path).unwrap();
    output.append(b"one, ").unwrap();
    output.append(b"two").unwrap();
    output.sync().unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"one, two");
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let mut bytes = [0; 8];
    older.read_at(0, &mut bytes).unwrap();
    assert_eq!(&bytes, b"an older", "an open reader still sees the replaced file");
    RealOs.create(&dir.path().join("missing/f")).unwrap_err();
}

#[test]
fn the_free_space_is_that_of_the_file_system() {
    let dir = tempfile::tempdir().unwrap();
    assert!(RealOs.free_bytes(dir.path()).unwrap() > 0);
    RealOs.free_bytes(&dir.path().join("missing")).unwrap_err();
}

/// Writes a file of four times [`FREE_BURST_BYTES`], and returns its contents.
fn large(path: &Path) -> Vec<u8> {
    let bytes: Vec<u8> = (0..4 * FREE_BURST_BYTES).map(|at| (at % 251) as u8).collect();
    fs::write(path, &bytes).unwrap();
    bytes
}

#[test]
#[cfg(all(target_os = "linux", not(feature = "portable")))]
fn a_removed_file_is_freed_incrementally() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    large(&path);
    // An O_PATH descriptor can report the file's size but does not count as a reader.
    let flags = i32::try_from(rustix::fs::OFlags::PATH.bits()).unwrap();
    let watcher = OpenOptions::new().read(true).custom_flags(flags).open(&path).unwrap();
    RealOs.remove(&path).unwrap();
    assert!(!path.exists());
    assert_eq!(watcher.metadata().unwrap().len(), FREE_BURST_BYTES, "the last piece is freed on close");
}

#[test]
fn an_open_file_stays_readable_after_removal() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    let bytes = large(&path);
    let reader = RealOs.open(&path).unwrap();
    RealOs.remove(&path).unwrap();
    let mut read = vec![0; bytes.len()];
    reader.read_at(0, &mut read).unwrap();
    assert!(read == bytes);
}

#[test]
fn removal_does_not_truncate_a_file_that_another_process_is_copying() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    let bytes = large(&path);
    // Like `cp`, this reader takes no lock.
    let mut copier = File::open(&path).unwrap();
    let mut copied = vec![0; 1000];
    copier.read_exact(&mut copied).unwrap();
    RealOs.remove(&path).unwrap();
    copier.read_to_end(&mut copied).unwrap();
    assert!(copied == bytes);
}

#[test]
fn a_mapped_file_that_is_removed_keeps_its_size() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    large(&path);
    let mut mapped = RealOs.map(&path).unwrap();
    RealOs.remove(&path).unwrap();
    mapped.write(4 * FREE_BURST_BYTES - 1, b"x").expect("a store past the end would raise SIGBUS");
}

#[test]
fn a_hard_linked_file_is_not_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    let other = dir.path().join("a copy of the administrator");
    let bytes = large(&path);
    fs::hard_link(&path, &other).unwrap();
    RealOs.remove(&path).unwrap();
    assert!(fs::read(&other).unwrap() == bytes);
}

#[test]
fn a_file_being_freed_is_not_found_but_a_locked_file_opens() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("f");
    fs::write(&path, b"x").unwrap();
    let locker = File::open(&path).unwrap();
    locker.try_lock().unwrap();
    RealOs.open(&path).unwrap();
    let late = File::open(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert_eq!(hold(&late).unwrap_err().kind(), io::ErrorKind::NotFound);
}

#[test]
fn each_new_parent_directory_is_synced_before_its_child_is_created() {
    let temporary = tempfile::tempdir().unwrap();
    let root = fs::canonicalize(temporary.path()).unwrap();
    let path = root.join("a/../b/c/n1.lograft");
    let synced = || {
        let synced = std::cell::RefCell::new(Vec::new());
        let sync = |dir: &Path| {
            let made = ["b", "b/c", "b/c/n1.lograft"].iter().filter(|level| root.join(level).is_dir());
            synced.borrow_mut().push((dir.to_owned(), made.count()));
            Ok(())
        };
        make_dir(&path, sync).unwrap();
        synced.into_inner()
    };
    let above = root.parent().unwrap().to_owned();
    // Each synced directory, with how many of the last three levels existed at that time.
    let expected =
        [(above, 0), (root.clone(), 0), (root.clone(), 1), (root.join("b"), 2), (root.join("b/c"), 3)];
    assert_eq!(synced(), expected);
    // The previous startup may have been interrupted before its last sync.
    assert_eq!(synced(), [(root.join("b/c"), 3)]);
}

#[test]
fn nodes_that_start_together_may_share_a_new_parent() {
    let temporary = tempfile::tempdir().unwrap();
    let path = |name| temporary.path().join("data").join(name);
    let ready = std::sync::Barrier::new(8);
    std::thread::scope(|threads| {
        for name in ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8"] {
            let path = path(name);
            let ready = &ready;
            let is_first = std::sync::Once::new();
            // All threads find the parent missing before any of them creates it.
            let sync = move |_: &Path| {
                is_first.call_once(|| _ = ready.wait());
                Ok(())
            };
            threads.spawn(move || make_dir(&path, sync).unwrap());
        }
    });
    assert_eq!(fs::read_dir(path("")).unwrap().count(), 8);
}

#[test]
fn creating_a_directory_fails_if_it_cannot_be_synced() {
    let temporary = tempfile::tempdir().unwrap();
    let fail = |_: &Path| Err(io::Error::other("the disk failed"));
    make_dir(temporary.path(), fail).unwrap();
    make_dir(&temporary.path().join("a"), fail).unwrap_err();
}

#[test]
fn a_flush_fails_if_the_segment_or_its_directory_was_replaced_or_removed() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("data");
    let moved = temporary.path().join("moved");
    fs::create_dir(&dir).unwrap();
    RealOs.prepare(&dir.join("segment"), b"", 4096).unwrap();
    let mut segment = RealOs.map(&dir.join("segment")).unwrap();
    fs::rename(&dir, &moved).unwrap();
    segment.flush().expect("a directory that was only moved still flushes");
    let mut failure = || segment.flush().unwrap_err().to_string();
    fs::create_dir(&dir).unwrap();
    assert!(failure().starts_with("the data directory was replaced"));
    fs::copy(moved.join("segment"), dir.join("segment")).unwrap();
    assert!(failure().starts_with("the segment file was replaced by another file"));
    [&dir, &moved].into_iter().for_each(|dir| fs::remove_dir_all(dir).unwrap());
    assert!(failure().starts_with("the segment file was removed"));
}

/// A forked child holds such a duplicate until it calls `exec`.
#[test]
fn a_duplicated_descriptor_does_not_keep_a_released_lock() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    let file = File::create(&path).unwrap();
    file.try_lock().unwrap();
    let _duplicate = file.try_clone().unwrap();
    let lock = FileLock(file);
    assert!(RealOs.lock_file(&path, true).is_err());
    drop(lock);
    assert!(RealOs.lock_file(&path, true).is_ok());
}

#[test]
fn writing_ahead_changes_no_byte_and_stops_at_the_end_of_the_segment() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("segment");
    let mut expected: Vec<u8> = (1..=255).cycle().take(40 * PAGE_BYTES).collect();
    RealOs.prepare(&path, &expected, expected.len() as u64).unwrap();
    let mut segment = RealOs.map(&path).unwrap();
    for offset in [0, 20 * PAGE_BYTES - 3, 38 * PAGE_BYTES, 40 * PAGE_BYTES - 3] {
        segment.write(offset as u64, b"new").unwrap();
        segment.flush().unwrap();
        expected[offset..offset + 3].copy_from_slice(b"new");
        assert!(fs::read(&path).unwrap() == expected, "after a write at offset {offset}");
    }
}

#[test]
fn a_sparse_segment_is_allocated_when_it_is_mapped() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("sparse");
    fs::write(&path, "header").unwrap();
    OpenOptions::new().write(true).open(&path).unwrap().set_len(1 << 20).unwrap();
    RealOs.map(&path).unwrap();
    assert!(fs::metadata(&path).unwrap().blocks() * STAT_BLOCK_BYTES >= 1 << 20);
    assert!(fs::read(&path).unwrap().starts_with(b"header\0"));
}

#[test]
fn uncached_reads_need_no_alignment_and_fail_past_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let bytes: Vec<u8> = (0..=250).cycle().take(10_000).collect();
    RealOs.write_file(&path, &bytes).unwrap();
    let file = RealOs.open_uncached(&path).unwrap();
    for range in [0..10_000, 1..2, 4095..4097, 8192..10_000, 9_999..10_000] {
        let mut read = vec![0; range.len()];
        file.read_at(range.start as u64, &mut read).unwrap();
        assert_eq!(read, bytes[range]);
    }
    for offset in [9_999, 12_288] {
        assert_eq!(file.read_at(offset, &mut [0; 2]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
