//! The snapshots in a data directory: naming, selecting the newest valid one, and pruning.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{Os, ReadFile};
use lograft_types::{ClusterId, LogIndex};

use super::error::SnapshotError;
use super::file::SnapshotFile;

const SUFFIX: &str = ".db";
const TEMPORARY_SUFFIX: &str = ".db.tmp";
/// The file name of the snapshot being received.
const INCOMING: &str = "incoming.db.tmp";

/// The newest valid snapshot, and the errors of newer invalid ones.
#[derive(Debug)]
pub struct Newest<O: Os, T> {
    /// The snapshot and the value loaded from it; `None` if there is no valid snapshot.
    pub found: Option<(SnapshotFile<O>, T)>,
    /// Why each newer snapshot was rejected, newest first.
    pub refused: Vec<SnapshotError>,
}

/// The path of the snapshot whose last included index is `index`.
pub fn snapshot_path(dir: &Path, index: LogIndex) -> PathBuf {
    dir.join(format!("{:016x}{SUFFIX}", index.get()))
}

/// The path at which a snapshot is written before it is renamed into place.
pub(super) fn temporary_path(path: &Path) -> PathBuf {
    path.with_extension("db.tmp")
}

/// Where a received file is written.
pub(super) fn incoming_path(dir: &Path) -> PathBuf {
    dir.join(INCOMING)
}

/// The index in the name of a snapshot; `None` for any other name.
pub(crate) fn snapshot_index(name: &str) -> Option<LogIndex> {
    let digits = name.strip_suffix(SUFFIX)?;
    let index = u64::from_str_radix(digits, 16).ok()?;
    // Accept only the canonical name: any other is a manual copy.
    (format!("{index:016x}") == digits).then_some(LogIndex::new(index))
}

/// Whether this is the name of a file that is being written or received.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY_SUFFIX)
}

/// Lists the indexes of the snapshots in `dir`, newest first, without validating them.
///
/// # Errors
/// Fails on any I/O error.
pub fn list<O: Os>(os: &O, dir: &Path) -> Result<Vec<LogIndex>, SnapshotError> {
    let names = os.list(dir).map_err(SnapshotError::io("list", dir))?;
    let mut indexes: Vec<LogIndex> = names.iter().filter_map(|name| snapshot_index(name)).collect();
    indexes.sort_unstable_by(|one, other| other.cmp(one));
    Ok(indexes)
}

/// Opens the snapshot in `dir` that is named after `index`.
///
/// # Errors
/// Fails like [`SnapshotFile::open`], and also if the snapshot has a different index or belongs to another cluster.
pub fn open_at<O: Os>(
    os: &O,
    dir: &Path,
    index: LogIndex,
    cluster: ClusterId,
) -> Result<SnapshotFile<O>, SnapshotError> {
    let file = SnapshotFile::open(os, &snapshot_path(dir, index), Some(cluster))?;
    if file.id().index != index {
        return Err(
            file.corrupt(format!("the file name does not match the snapshot's index {}", file.id().index))
        );
    }
    Ok(file)
}

/// Opens the newest valid snapshot in `dir`: it belongs to this cluster, its frame is valid, and `load` accepts it.
/// `load` must read all blocks; its result is returned with the file. A rejected snapshot stays on disk, and the next
/// older one is tried: the caller must check that the log has no gap after it. The search stops at a snapshot that
/// needs a newer Lograft version, because this version could not continue from an older state either.
///
/// # Errors
/// Fails if the directory cannot be listed or synced.
pub fn open_newest<O: Os, T>(
    os: &O,
    dir: &Path,
    cluster: ClusterId,
    mut load: impl FnMut(&SnapshotFile<O>) -> Result<T, SnapshotError>,
) -> Result<Newest<O, T>, SnapshotError> {
    // A killed process may not have synced the name of its newest snapshot. Sync it now: once that snapshot is
    // accepted, older ones may be removed.
    os.sync_dir(dir).map_err(SnapshotError::io("sync", dir))?;
    let mut refused = Vec::new();
    for index in list(os, dir)? {
        let opened = open_at(os, dir, index, cluster).and_then(|file| {
            let loaded = load(&file)?;
            Ok((file, loaded))
        });
        match opened {
            Ok(found) => return Ok(Newest { found: Some(found), refused }),
            Err(error) => {
                let is_final = matches!(error, SnapshotError::Newer { .. });
                refused.push(error);
                if is_final {
                    break;
                }
            }
        }
    }
    Ok(Newest { found: None, refused })
}

/// Removes the temporary files of interrupted snapshot writers and receivers. Call it at startup, before either runs.
///
/// # Errors
/// Fails on any I/O error.
pub fn remove_leftovers<O: Os>(os: &O, dir: &Path) -> Result<(), SnapshotError> {
    let names = os.list(dir).map_err(SnapshotError::io("list", dir))?;
    let leftovers: Vec<PathBuf> =
        names.iter().filter(|name| is_temporary(name)).map(|name| dir.join(name)).collect();
    leftovers.iter().try_for_each(|path| discard(os, dir, path))
}

/// The size of the files that are being written or received, as far as it is known.
pub fn unfinished_bytes<O: Os>(os: &O, dir: &Path) -> u64 {
    let names = os.list(dir).unwrap_or_default();
    let unfinished = names.iter().filter(|name| is_temporary(name));
    unfinished.filter_map(|name| os.open(&dir.join(name)).ok()?.size_bytes().ok()).sum()
}

/// Removes the snapshots that are not in `keep`: oldest first, each removal durable before the next. Snapshots newer
/// than all in `keep` stay: one may have been installed since the list was made. A node keeps its newest valid snapshot
/// and the one before it.
///
/// # Errors
/// Fails on any I/O error. It may be called again.
pub fn prune<O: Os>(os: &O, dir: &Path, keep: &[LogIndex]) -> Result<(), SnapshotError> {
    let newest = keep.iter().max().copied().unwrap_or_default();
    let is_unwanted = |index: &LogIndex| *index < newest && !keep.contains(index);
    let unwanted = list(os, dir)?.into_iter().rev().filter(is_unwanted);
    unwanted.map(|index| snapshot_path(dir, index)).try_for_each(|path| discard(os, dir, &path))
}

/// Removes every snapshot and what interrupted writers left, before a restore fills the directory.
///
/// # Errors
/// Fails on any I/O error. It may be called again.
pub fn remove_all<O: Os>(os: &O, dir: &Path) -> Result<(), SnapshotError> {
    remove_leftovers(os, dir)?;
    list(os, dir)?.into_iter().rev().try_for_each(|index| discard(os, dir, &snapshot_path(dir, index)))
}

/// Removes a file, durably. It need not exist.
pub(super) fn discard<O: Os>(os: &O, dir: &Path, path: &Path) -> Result<(), SnapshotError> {
    match os.remove(path) {
        Ok(()) => os.sync_dir(dir).map_err(SnapshotError::io("sync", dir)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(SnapshotError::io("remove", path)(error)),
    }
}
