//! Small database files. The last entry that a file covers determines its contents, so they can be checked.

use std::path::{Path, PathBuf};

use lograft_mem_os::MemOs;
use lograft_storage::snapshot::{
    self, Lines, Progress, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotId, SnapshotWriter,
};
use lograft_types::{ClusterId, EntryId, Identity, Member, Membership, Revision};

use crate::{Violation, ensure};

/// The number of keys in the file up to this entry.
fn keys(last: EntryId) -> u64 {
    3 + last.index.get() % 3
}

fn line(last: EntryId, key: u64) -> String {
    format!(
        "{{\"key\":\"{key:02}\",\"value\":\"{last}\",\"create_revision\":2,\"mod_revision\":2,\"version\":1}}\n"
    )
}

fn header(identity: Identity, last: EntryId) -> SnapshotHeader {
    let peer_urls = vec!["http://n1:2380".to_owned()];
    let member = Member { id: identity.node, name: "n1".to_owned(), peer_urls };
    SnapshotHeader {
        cluster: identity.cluster,
        last,
        revision: Revision::new(last.index.get() + 1),
        state_hash: u128::from(last.index.get()),
        configuration: Membership::first(&[member]),
        keys: keys(last),
    }
}

/// A writer of the file that covers the entries up to this one. It gets two lines at a time.
pub(crate) fn writer(os: &MemOs, dir: &Path, identity: Identity, last: EntryId) -> SnapshotWriter<MemOs> {
    let mut given = 0;
    let lines: Lines = Box::new(move |out| {
        let count = 2.min(keys(last) - given);
        (given..given + count).for_each(|key| out.extend_from_slice(line(last, key).as_bytes()));
        given += count;
        Ok(())
    });
    // These lines are no store's. What was written is compared when a start reads it.
    SnapshotWriter::new(os.clone(), dir, header(identity, last), lines, Box::new(|_, _| Ok(())))
}

/// Writes a file on a disk that works.
pub(crate) fn write(os: &MemOs, dir: &Path, identity: Identity, last: EntryId) -> SnapshotFile<MemOs> {
    let mut writer = writer(os, dir, identity, last);
    loop {
        match writer.step().expect("the disk works") {
            Progress::More { .. } => {}
            Progress::Done(file) => return file,
        }
    }
}

/// The file as another node sends it.
pub(crate) fn sent(identity: Identity, last: EntryId) -> (SnapshotId, Vec<u8>) {
    let (os, dir) = (MemOs::new(), Path::new("/sender"));
    let file = write(&os, dir, identity, last);
    (file.id(), os.contents(file.path()).expect("it was written"))
}

/// The path of the file that covers the entries up to this one.
pub(crate) fn path(dir: &Path, last: EntryId) -> PathBuf {
    snapshot::snapshot_path(dir, last.index)
}

/// Does what a start does before it opens the log. Returns the last entry that the newest valid file covers (the origin
/// if there is none), and what is wrong with newer files.
pub(crate) fn newest(
    os: &MemOs,
    dir: &Path,
    cluster: ClusterId,
) -> Result<(EntryId, Vec<SnapshotError>), Violation> {
    let failed = |error: SnapshotError| Violation::new(format!("the database files do not open: {error}"));
    snapshot::remove_leftovers(os, dir).map_err(failed)?;
    let load = |file: &SnapshotFile<MemOs>| {
        (0..file.blocks()).try_fold(Vec::new(), |mut lines, block| {
            lines.extend(file.read_block(block)?.lines);
            Ok(lines)
        })
    };
    let newest = snapshot::open_newest(os, dir, cluster, load).map_err(failed)?;
    let Some((file, found)) = newest.found else { return Ok((EntryId::ORIGIN, newest.refused)) };
    let last = file.header().last;
    let expected: String = (0..keys(last)).map(|key| line(last, key)).collect();
    ensure!(found == expected.as_bytes(), "the database file up to {last} holds something else");
    Ok((last, newest.refused))
}
