//! Tests of snapshots under injected disk faults.

use std::path::{Path, PathBuf};

use lograft_mem_os::MemOs;
use lograft_os::Os;
use lograft_types::{ClusterId, EntryId, LogIndex, Member, Membership, NodeId, Revision, Term, level};

use super::format::{BlockEnd, End, Trailer};
use super::*;

mod compressed;
mod crash;
mod reading;
mod receiving;
mod writing;

const CLUSTER: ClusterId = ClusterId::new(7);
/// Small blocks, so that a small file has several.
const BLOCK_BYTES: u64 = 600;

fn dir() -> &'static Path {
    Path::new("/data")
}

fn index(number: u64) -> LogIndex {
    LogIndex::new(number)
}

fn path(number: u64) -> PathBuf {
    snapshot_path(dir(), index(number))
}

fn header(number: u64, keys: u64) -> SnapshotHeader {
    let member =
        Member { id: NodeId::new(9), name: "n1".to_owned(), peer_urls: vec!["http://n1:2380".to_owned()] };
    SnapshotHeader {
        cluster: CLUSTER,
        last: EntryId::new(Term::new(3), index(number)),
        revision: Revision::new(number + 1),
        state_hash: u128::from(number) << 64 | 5,
        configuration: Membership::first(&[member]),
        keys,
        outline: Default::default(),
    }
}

/// The lines of a made-up state; the values show the index.
fn state_lines(number: u64, keys: u64) -> Vec<String> {
    let line = |key: u64| {
        let name = if key.is_multiple_of(3) { "key64" } else { "key" };
        format!("{{\"{name}\":\"{key:04}\",\"value\":\"of {number}\",\"create_revision\":2}}\n")
    };
    (0..keys).map(line).collect()
}

/// Returns a source that yields `portion` lines at a time.
fn lines(all: Vec<String>, portion: usize) -> Lines {
    let mut rest = all.into_iter();
    Box::new(move |out| {
        rest.by_ref().take(portion).for_each(|line| out.extend_from_slice(line.as_bytes()));
        Ok(())
    })
}

/// Accepts every state line: these tests are about the frame.
fn accept_all() -> CheckLines<MemOs> {
    Box::new(|_, _| Ok(()))
}

/// The snapshot is compressed if its index is odd.
fn writer(os: &MemOs, number: u64, keys: u64) -> SnapshotWriter<MemOs> {
    let lines = lines(state_lines(number, keys), 7);
    SnapshotWriter::new(
        os.clone(),
        dir(),
        SnapshotStream::with_blocks(header(number, keys), lines, BLOCK_BYTES),
        accept_all(),
    )
    .at_level(if number % 2 == 1 { level::CURRENT } else { level::PREVIOUS })
}

fn finish(mut writer: SnapshotWriter<MemOs>) -> Result<SnapshotFile<MemOs>, SnapshotError> {
    loop {
        if let Progress::Done(file) = writer.step()? {
            return Ok(file);
        }
    }
}

fn write(os: &MemOs, number: u64, keys: u64) -> SnapshotFile<MemOs> {
    finish(writer(os, number, keys)).expect("the disk works")
}

/// The bytes of a test snapshot with this index and number of keys.
fn file_bytes(number: u64, keys: u64) -> Vec<u8> {
    let os = MemOs::new();
    write(&os, number, keys);
    os.contents(&path(number)).expect("it was written")
}

/// The names in the directory.
fn names(os: &MemOs) -> Vec<String> {
    os.list(dir()).expect("the disk works")
}

/// The newest valid snapshot, as found at startup, and the errors of newer invalid ones.
fn newest(os: &MemOs) -> (Option<SnapshotFile<MemOs>>, Vec<SnapshotError>) {
    let newest = open_newest(os, dir(), CLUSTER, SnapshotFile::verify).expect("the directory can be listed");
    (newest.found.map(|(file, ())| file), newest.refused)
}

/// Receives a file in chunks and reads it back.
fn receive(os: &MemOs, bytes: &[u8], id: SnapshotId) -> Result<SnapshotFile<MemOs>, ReceiveError> {
    let mut receiver = SnapshotReceiver::begin(os.clone(), dir(), id, bytes.len() as u64)?;
    for chunk in bytes.chunks(1000) {
        receiver.chunk(receiver.next_offset(), chunk, crc32c::crc32c(chunk))?;
    }
    loop {
        if let Progress::Done(file) = receiver.step()? {
            return Ok(receiver.install(file)?);
        }
    }
}

fn snapshot_id(os: &MemOs, number: u64) -> SnapshotId {
    SnapshotFile::open(os, &path(number), None).expect("the snapshot is intact").id()
}
