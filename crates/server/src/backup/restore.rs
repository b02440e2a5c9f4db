//! Restores a backup. A restore runs offline, and turns the backup's snapshot into the data directory of one node of a
//! new cluster.
//!
//! The new cluster begins with the backup's state: the keys, the revisions, the last entry's index and term, and so
//! the state hash, are unchanged. The cluster id, node ids and configuration are new. The new cluster id depends on the
//! backup's id, so only nodes that restored the same backup with the same settings belong to the cluster. Neither a
//! node of the old cluster nor an empty node can join. Every node writes a byte-identical snapshot.
//!
//! The order of writes makes a crash or an error harmless: first a durable marker that a restore has begun, then the
//! snapshot, and last `meta.json`, which identifies the node. Until `meta.json` is written, a node refuses to start in
//! the directory, and the restore can be run again from the beginning. The log is created at the node's first start,
//! with the term of the backup's last entry ([`lograft_storage::Log`]).
//!
//! A restore empties its directory first, so the backup must lie elsewhere.
//!
//! Caveats: nothing keeps an operator from restoring different backups to the nodes. Such nodes belong to different
//! clusters and refuse each other.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use lograft_storage::snapshot::{self, BackupStamp, SnapshotError, SnapshotFile, SnapshotHeader};
use lograft_storage::{Directory, DirectoryError, HostOs, MemberState, Meta};
use lograft_types::{Membership, MembershipError};

use crate::backup::receiver::parent_of;
use crate::backup::source::{PipeError, STDIN, Source};
use crate::server::new_meta;
use lograft_actor::snapshot_files::{drive, load_threads};
use lograft_config::{ConfigError, ServerConfig};

/// An error while restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup cannot be opened or read.
    #[error("{0}")]
    Unreadable(SnapshotError),
    /// The backup cannot be used, or the new file cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A piped backup cannot be copied to a temporary file.
    #[error(transparent)]
    Pipe(#[from] PipeError),
    /// The cluster settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The backup is inside the data directory, which a restore empties.
    #[error(
        "{file} is inside {dir}, which a restore empties first: copy the backup to another directory, and \
         restore the copy"
    )]
    Inside {
        /// The backup's path, with symbolic links resolved.
        file: PathBuf,
        /// The data directory being restored.
        dir: PathBuf,
    },
    /// There are too many members.
    #[error(transparent)]
    Members(#[from] MembershipError),
}

/// A restored data directory.
#[derive(Clone, Debug)]
pub struct RestoreReport {
    /// The node's new metadata (`meta.json`).
    pub meta: Meta,
    /// The header of the restored snapshot.
    pub header: SnapshotHeader,
    /// The path of the restored snapshot.
    pub path: PathBuf,
    /// The size of the restored snapshot.
    pub size_bytes: u64,
    /// When and by which Lograft version the backup was taken; `None` if the backup does not record that.
    pub stamp: Option<BackupStamp>,
}

/// Creates the data directory of `config` from the backup in `file`; `-` stands for stdin. Calls `written` repeatedly
/// with the number of bytes written so far and the approximate total.
///
/// # Errors
/// See [`RestoreError`]. If the directory is rejected as unsuitable, it is left unchanged. After any other error, a
/// node refuses to start in the directory, but the restore can be run again.
pub fn restore(
    file: &Path,
    config: &ServerConfig,
    mut written: impl FnMut(u64, u64),
) -> Result<RestoreReport, RestoreError> {
    refuse_inside(file, &config.data_dir)?;
    // Fail early, before the slow verification of the backup. The check is repeated once the directory is locked.
    Directory::check_for_restore(&config.data_dir)?;
    let backup = Source::new(file)?.open().map_err(|error| match error {
        SnapshotError::Io { .. } => RestoreError::Unreadable(error),
        error => error.into(),
    })?;
    lograft_node::verify(&backup, load_threads())?;
    let restored = config.restored(backup.id(), rand::random())?;
    // The new configuration does not inherit the backup's feature level (the cluster version). As in any new cluster,
    // the members announce the feature levels that they support.
    let configuration = Membership::first(&restored.members);
    configuration.check()?;
    let mut directory = Directory::open_for_restore(&config.data_dir)?;
    // Remove any snapshot files left by an interrupted restore.
    snapshot::remove_all(&HostOs, directory.path())?;
    let header =
        SnapshotHeader { cluster: restored.identity.cluster, configuration, ..backup.header().clone() };
    let new = copy(&backup, directory.path(), header, &mut written)?;
    directory.initialize(Meta {
        cluster_id: restored.identity.cluster,
        node_id: restored.identity.node,
        member_state: MemberState::Restored,
        members: restored.members,
        replaces: Some(backup.header().cluster),
        restored_from: Some(backup.id()),
        cluster_token: Some(config.cluster_token().to_owned()),
        ..new_meta(config)
    })?;
    Ok(RestoreReport {
        meta: directory.meta().expect("an initialized directory should have metadata").clone(),
        header: new.header().clone(),
        path: new.path().to_owned(),
        size_bytes: new.size_bytes(),
        stamp: backup.stamp().cloned(),
    })
}

/// Rejects a backup file that is inside the data directory, either directly or through symbolic links. A restore
/// empties that directory, so an interrupted restore would lose the backup.
fn refuse_inside(file: &Path, dir: &Path) -> Result<(), RestoreError> {
    // Stdin may be redirected from a file in the data directory.
    let file = if file.as_os_str() == STDIN { Path::new("/proc/self/fd/0") } else { file };
    // Compare directories by device and inode: several paths or mounts may lead to the same one.
    let identity = |dir: &Path| fs::metadata(dir).ok().map(|found| (found.dev(), found.ino()));
    let Some(target) = identity(dir) else { return Ok(()) };
    let resolved = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    for file in [resolved, file.to_owned()] {
        if identity(parent_of(&file)) == Some(target) {
            return Err(RestoreError::Inside { file, dir: dir.to_owned() });
        }
    }
    Ok(())
}

/// Copies the contents of a snapshot, block by block, into a new snapshot with `header`.
fn copy(
    from: &SnapshotFile<HostOs>,
    dir: &Path,
    header: SnapshotHeader,
    written: &mut impl FnMut(u64, u64),
) -> Result<SnapshotFile<HostOs>, SnapshotError> {
    let total = from.size_bytes();
    let (source, mut next) = (from.clone(), 0);
    let lines = move |out: &mut Vec<u8>| {
        // Skip empty blocks (the snapshot of an empty store has one): the writer treats empty output as end of input.
        while out.is_empty() && next < source.blocks() {
            out.extend_from_slice(&source.read_block(next)?.lines);
            next += 1;
        }
        Ok(())
    };
    let writer = lograft_node::snapshot_writer(HostOs, dir, header, Box::new(lines));
    drive(writer, |writer, _| {
        written(writer.written_bytes(), total);
        Ok(())
    })
}

#[cfg(test)]
mod tests;
