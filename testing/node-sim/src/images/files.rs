//! Small synthetic snapshots. Their contents are a function of their last entry, so they can be verified.

use std::path::{Path, PathBuf};

use lograft_mem_os::MemOs;
use lograft_storage::snapshot::{
    self, Lines, Progress, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotId, SnapshotStream,
    SnapshotWriter,
};
use lograft_types::{ClusterId, EntryId, Identity, Member, Membership, Revision};

use crate::{Violation, ensure};

/// The number of keys in the snapshot whose last entry is `last`.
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
        outline: Default::default(),
    }
}

/// Returns a writer for the snapshot up to `last`. It is fed two lines at a time, and compresses at an odd index.
pub(crate) fn writer(os: &MemOs, dir: &Path, identity: Identity, last: EntryId) -> SnapshotWriter<MemOs> {
    let mut given = 0;
    let lines: Lines = Box::new(move |out| {
        let count = 2.min(keys(last) - given);
        (given..given + count).for_each(|key| out.extend_from_slice(line(last, key).as_bytes()));
        given += count;
        Ok(())
    });
    // Skip the writer's verification: no store produced these lines. `newest` compares them on recovery.
    SnapshotWriter::new(
        os.clone(),
        dir,
        SnapshotStream::new(header(identity, last), lines),
        Box::new(|_, _| Ok(())),
    )
    .at_level(if last.index.get() % 2 == 1 {
        lograft_types::level::CURRENT
    } else {
        lograft_types::level::PREVIOUS
    })
}

/// Writes the snapshot up to `last`. Panics on any disk error.
pub(crate) fn write(os: &MemOs, dir: &Path, identity: Identity, last: EntryId) -> SnapshotFile<MemOs> {
    let mut writer = writer(os, dir, identity, last);
    loop {
        match writer.step().expect("no disk fault is injected") {
            Progress::More { .. } => {}
            Progress::Done(file) => return file,
        }
    }
}

/// Returns the id and bytes of the snapshot up to `last`, as a leader would send it.
pub(crate) fn sent(identity: Identity, last: EntryId) -> (SnapshotId, Vec<u8>) {
    let os = MemOs::new();
    let dir = Path::new("/sender");
    let file = write(&os, dir, identity, last);
    (file.id(), os.contents(file.path()).expect("the data was written earlier"))
}

/// The path of the snapshot up to `last`.
pub(crate) fn path(dir: &Path, last: EntryId) -> PathBuf {
    snapshot::snapshot_path(dir, last.index)
}

/// Opens the newest valid snapshot, as a starting node does. Returns its last entry (the origin if there is none), and
/// the errors of any newer snapshots that were rejected.
pub(crate) fn newest(
    os: &MemOs,
    dir: &Path,
    cluster: ClusterId,
) -> Result<(EntryId, Vec<SnapshotError>), Violation> {
    let failed = |error: SnapshotError| Violation::new(format!("cannot open the snapshots: {error}"));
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
    ensure!(found == expected.as_bytes(), "the snapshot up to {last} has the wrong contents");
    Ok((last, newest.refused))
}
