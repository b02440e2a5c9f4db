//! Tests of corrupt or out-of-order chunks, and of snapshots that differ from the announced one.

use super::*;

/// The bytes and id of a snapshot to send.
fn sent() -> (Vec<u8>, SnapshotId) {
    let os = MemOs::new();
    write(&os, 20, 30);
    (file_bytes(20, 30), snapshot_id(&os, 20))
}

fn begin(os: &MemOs, bytes: &[u8], id: SnapshotId) -> SnapshotReceiver<MemOs> {
    SnapshotReceiver::begin(os.clone(), dir(), id, bytes.len() as u64).unwrap()
}

fn take(
    receiver: &mut SnapshotReceiver<MemOs>,
    bytes: &[u8],
    from: usize,
    to: usize,
) -> Result<u64, ReceiveError> {
    receiver.chunk(from as u64, &bytes[from..to], crc32c::crc32c(&bytes[from..to]))
}

/// Reads a received file back to the end.
fn read_back(receiver: &mut SnapshotReceiver<MemOs>) -> Result<SnapshotFile<MemOs>, SnapshotError> {
    loop {
        if let Progress::Done(file) = receiver.step()? {
            return Ok(file);
        }
    }
}

#[test]
fn a_file_is_received_and_installed_beside_the_older_one() {
    let (bytes, id) = sent();
    let os = MemOs::new();
    write(&os, 10, 5);
    let file = receive(&os, &bytes, id).unwrap();
    assert_eq!((file.id(), file.path()), (id, &*path(20)));
    assert_eq!(os.contents(&path(20)).unwrap(), bytes);
    assert_eq!(list(&os, dir()).unwrap(), [index(20), index(10)]);
    assert_eq!(names(&os).len(), 2);
}

#[test]
fn chunks_are_taken_in_order_and_once() {
    let (bytes, id) = sent();
    let os = MemOs::new();
    let mut receiver = begin(&os, &bytes, id);
    assert_eq!((receiver.id(), receiver.size_bytes(), receiver.next_offset()), (id, bytes.len() as u64, 0));
    let out_of_order = take(&mut receiver, &bytes, 100, 200).unwrap_err();
    assert!(
        matches!(out_of_order, ReceiveError::OutOfOrder { offset: 100, next_offset: 0 }),
        "{out_of_order}"
    );
    assert_eq!(take(&mut receiver, &bytes, 0, 100).unwrap(), 100);
    assert_eq!(take(&mut receiver, &bytes, 0, 100).unwrap(), 100, "a duplicate chunk is ignored");
    assert_eq!(take(&mut receiver, &bytes, 50, 150).unwrap(), 100, "an overlapping chunk is ignored");
    assert_eq!(take(&mut receiver, &bytes, 100, 100).unwrap(), 100, "an empty chunk changes nothing");
    take(&mut receiver, &bytes, 101, 200).unwrap_err();
    let crc = receiver.chunk(100, &bytes[100..200], 1).unwrap_err();
    assert!(matches!(crc, ReceiveError::Crc { offset: 100 }), "{crc}");
    let longer = [&bytes[100..], b"x"].concat();
    let past = receiver.chunk(100, &longer, crc32c::crc32c(&longer)).unwrap_err();
    assert!(matches!(past, ReceiveError::PastSize { offset: 100, .. }), "{past}");
    receiver.chunk(u64::MAX, b"x", crc32c::crc32c(b"x")).unwrap_err();
    assert_eq!(receiver.next_offset(), 100, "rejected chunks are not stored");
    assert!(!receiver.is_complete());
    take(&mut receiver, &bytes, 100, bytes.len()).unwrap();
    assert!(receiver.is_complete());
    let file = read_back(&mut receiver).unwrap();
    assert_eq!(list(&os, dir()).unwrap(), [], "the snapshot is not renamed yet");
    receiver.install(file).unwrap();
    assert_eq!(os.contents(&path(20)).unwrap(), bytes);
}

#[test]
fn another_sender_of_the_same_file_resumes_the_transfer() {
    let (bytes, id) = sent();
    let (_, other_leader_bytes) = sent();
    assert_eq!(id, other_leader_bytes, "every node writes the same file");
    let os = MemOs::new();
    let mut receiver = begin(&os, &bytes, id);
    take(&mut receiver, &bytes, 0, 700).unwrap();
    let next = receiver.next_offset() as usize;
    take(&mut receiver, &bytes, next, bytes.len()).unwrap();
    read_back(&mut receiver).unwrap();
}

#[test]
fn a_newer_file_replaces_a_partial_transfer() {
    let (bytes, id) = sent();
    let os = MemOs::new();
    let mut receiver = begin(&os, &bytes, id);
    take(&mut receiver, &bytes, 0, 700).unwrap();
    let sender = MemOs::new();
    let newer = write(&sender, 21, 40).id();
    receive(&os, &file_bytes(21, 40), newer).unwrap();
    assert_eq!(list(&os, dir()).unwrap(), [index(21)]);
}

#[test]
fn an_absurd_size_is_refused_before_anything_is_written() {
    let (_, id) = sent();
    let os = MemOs::new();
    os.set_free_bytes(10_000);
    for size_bytes in [10_001, u64::MAX] {
        let error = SnapshotReceiver::begin(os.clone(), dir(), id, size_bytes).unwrap_err();
        assert!(matches!(error, ReceiveError::NoSpace { free_bytes: 10_000, .. }), "{error}");
        assert!(names(&os).is_empty());
    }
}

#[test]
fn a_file_that_differs_from_its_announcement_is_never_renamed() {
    let (bytes, id) = sent();
    let os = MemOs::new();
    let refuse = |bytes: &[u8], id: SnapshotId| {
        let error = receive(&os, bytes, id).unwrap_err();
        assert!(matches!(error, ReceiveError::Failed(SnapshotError::Corrupt { .. })), "{error}");
        assert_eq!(list(&os, dir()).unwrap(), []);
    };
    refuse(&bytes, SnapshotId { crc32c: id.crc32c ^ 1, ..id });
    refuse(&bytes, SnapshotId { index: id.index.next(), ..id });
    refuse(&file_bytes(20, 29), id);
    refuse(&bytes[..bytes.len() - 1], id);
    refuse(b"", id);
    // What arrives is what was sent, but the sender's disk had a flipped bit.
    for bit in (0..bytes.len() * 8).step_by(101) {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        let error = receive(&os, &flipped, id).unwrap_err();
        assert!(matches!(error, ReceiveError::Failed(_)), "bit {bit}: {error}");
        assert_eq!(list(&os, dir()).unwrap(), []);
    }
}

#[test]
fn a_file_that_fails_read_back_is_not_installed() {
    let (bytes, id) = sent();
    let os = MemOs::new();
    let mut receiver = begin(&os, &bytes, id);
    take(&mut receiver, &bytes, 0, bytes.len()).unwrap();
    assert!(matches!(receiver.step().unwrap(), Progress::More { .. }), "the sync");
    assert!(os.flip_bit_on_disk(&dir().join("incoming.db.tmp"), 9000));
    let error = read_back(&mut receiver).unwrap_err();
    assert!(error.to_string().ends_with("is wrong"), "{error}");
    receiver.abort().unwrap();
    assert!(names(&os).is_empty());
}

#[test]
fn a_full_disk_aborts_the_transfer_and_frees_its_space() {
    let (bytes, id) = sent();
    let os = MemOs::new();
    os.set_free_bytes(bytes.len() as u64);
    let mut receiver = begin(&os, &bytes, id);
    take(&mut receiver, &bytes, 0, 700).unwrap();
    // Another file, such as the log, uses up some of the free space.
    os.write_file(&dir().join("other"), &[0; 1000]).unwrap();
    let error = take(&mut receiver, &bytes, 700, bytes.len()).unwrap_err();
    assert!(matches!(&error, ReceiveError::Failed(error) if error.is_disk_full()), "{error}");
    receiver.abort().unwrap();
    assert_eq!(os.free_bytes(dir()).unwrap(), bytes.len() as u64 - 1000);
    assert_eq!(names(&os), ["other"]);
}

#[test]
fn a_large_file_goes_to_the_disk_as_it_arrives() {
    let os = MemOs::new();
    let id = SnapshotId { index: index(20), crc32c: 1 };
    let chunk = vec![7; 1 << 20];
    let mut receiver = SnapshotReceiver::begin(os.clone(), dir(), id, 9 << 20).unwrap();
    for number in 0..9 {
        receiver.chunk(number << 20, &chunk, crc32c::crc32c(&chunk)).unwrap();
        assert_eq!(os.counts().flushes, number + 1);
    }
}

#[test]
#[should_panic(expected = "before all chunks of the snapshot were received")]
fn verifying_an_incomplete_file_panics() {
    let (bytes, id) = sent();
    let _ = begin(&MemOs::new(), &bytes, id).step();
}
