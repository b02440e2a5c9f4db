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
//! A snapshot of etcd is first converted into a store ([`etcd`]), and then restored in the same way.
//!
//! A restore empties its directory first, so the backup must lie elsewhere.
//!
//! Caveats: nothing keeps an operator from restoring different backups to the nodes. Such nodes belong to different
//! clusters and refuse each other.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use lograft_admission::memory::{detect_budget, load_limit};
use lograft_continuous_backup::keys::Keys;
use lograft_continuous_backup::{Goal, State};
use lograft_etcd_files::{self as etcd, EtcdError, EtcdFacts, IMPORT_ENTRY};
use lograft_kv::{Rebuild, Store};
use lograft_node::LoadError;
use lograft_node::space::budget::Budget;
use lograft_os::clock::now_s;
use lograft_storage::snapshot::{
    self, BackupStamp, Lines, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotId, SnapshotStream,
    SnapshotWriter,
};
use lograft_storage::{Directory, DirectoryError, DirectoryState, FirstState, HostOs, Meta};
use lograft_types::{
    BranchPoint, ClusterIdentity, EntryId, Instance, LogIndex, Membership, MembershipError, Revision,
};

use super::new_meta;
use crate::data_dir::receiver::parent_of;
use crate::data_dir::source::{STDIN, Source, SourceError};
use crate::fingerprint::state_id;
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
    /// The backup cannot be loaded in order to evict history.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The file starts like no known format.
    #[error("{name} is neither a Lograft backup nor an etcd snapshot: its first bytes match no known format")]
    UnknownFormat {
        /// The file's name.
        name: PathBuf,
    },
    /// A snapshot of etcd cannot be imported.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// The directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The backup cannot be read, unpacked or copied to a temporary file.
    #[error(transparent)]
    Source(#[from] SourceError),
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
    /// The feature level of the restored state.
    pub feature_level: u32,
    /// The header of the restored snapshot.
    pub header: SnapshotHeader,
    /// The path of the restored snapshot.
    pub path: PathBuf,
    /// The size of the restored snapshot.
    pub size_bytes: u64,
    /// When and by which Lograft version the backup was taken; `None` if the backup does not record that.
    pub stamp: Option<BackupStamp>,
    /// The metadata of the file, if it was a snapshot of etcd.
    pub etcd: Option<EtcdFacts>,
    /// Says how much history was evicted, if any.
    pub warning: Option<String>,
}

/// Creates the data directory of `config` from the backup or etcd snapshot in `file`; `-` stands for stdin. Calls
/// `progress` repeatedly with the number of bytes processed so far and the approximate total. The count restarts for
/// each pass over an etcd snapshot.
///
/// # Errors
/// See [`RestoreError`]. If the directory is rejected as unsuitable, it is left unchanged. After any other error, a
/// node refuses to start in the directory, but the restore can be run again.
pub fn restore(
    file: &Path,
    config: &ServerConfig,
    keys: &Keys,
    mut progress: impl FnMut(u64, u64),
) -> Result<RestoreReport, RestoreError> {
    refuse_inside(file, &config.data_dir)?;
    // Fail early, before the slow verification of the backup. The check is repeated once the directory is locked.
    Directory::check_for_restore(&config.data_dir)?;
    let source = Source::for_restore(file, keys, &config.data_dir)?;
    let backup = if etcd::is_snapshot(&source.path) {
        let budget = detect_budget(config.limits.max_memory_bytes);
        let (store, facts) = etcd::import(&source.path, &config.limits, budget, &mut progress)?;
        Backup { etcd: Some(facts), ..Backup::from_store(&store, IMPORT_ENTRY, None) }
    } else if source.has_snapshot_prefix {
        Backup::open(&source, shared_budget(config))?
    } else {
        return Err(RestoreError::UnknownFormat { name: source.name });
    };
    let meta = restored_meta(config, backup.id)?;
    write_directory(&config.data_dir, backup, meta, progress)
}

/// Like [`restore`], for a state that was replayed up to `goal` from a continuous backup.
///
/// That backup may grow between the restores of two members. So the cluster's id depends on what was asked for, and not
/// on the state, and the members agree on the newest state at their first start.
///
/// # Errors
/// See [`restore`].
pub fn restore_replayed(
    state: &State,
    goal: Goal,
    config: &ServerConfig,
    progress: impl FnMut(u64, u64),
) -> Result<RestoreReport, RestoreError> {
    let (kind, number) = match goal {
        Goal::Latest => ("latest", 0),
        Goal::Time(time_ms) => ("time", time_ms),
        Goal::Revision(revision) => ("revision", revision.get()),
    };
    let request = SnapshotId {
        index: LogIndex::new(number),
        crc32c: crc32c::crc32c(format!("{} {kind}", state.series).as_bytes()),
    };
    let source = Instance { lineage: state.series.lineage, ..Instance::new(state.series.cluster) };
    let backup = Backup::from_store(&state.store, state.last, Some(source.into()));
    let first = FirstState::Backup(backup.id);
    let mut meta = restored_meta(config, request)?;
    meta.state = if config.others().is_empty() {
        DirectoryState::Restored(first)
    } else {
        DirectoryState::Provisional(first)
    };
    write_directory(&config.data_dir, backup, meta, progress)
}

/// Whether a node has data in `dir`, or runs there. An interrupted restore does not count, and neither does a start
/// that has only waited for other members.
pub fn has_data(dir: &Path) -> bool {
    if !Directory::has_data(dir) || Directory::check_for_restore(dir).is_ok() {
        return false;
    }
    !Directory::open_for_inspection(dir).is_ok_and(|directory| has_only_waited(&directory))
}

/// Removes what a start has left in `dir` that has only waited for other members.
///
/// # Errors
/// Fails if the directory is in use or unreadable.
pub fn discard_waiting(dir: &Path) -> Result<(), RestoreError> {
    if Directory::is_initialized(dir) && Directory::check_for_restore(dir).is_err() {
        let directory = Directory::open(dir)?;
        if has_only_waited(&directory) {
            directory.abandon();
        }
    }
    Ok(())
}

fn has_only_waited(directory: &Directory) -> bool {
    directory.meta().is_some_and(|meta| meta.state.is_joining() && !meta.is_late())
}

/// The budget that the restored state must fit. A lone member has none, because it can evict history when it starts.
fn shared_budget(config: &ServerConfig) -> Budget {
    if config.others().is_empty() {
        return Budget::default();
    }
    // Machines of the same type differ slightly in their memory, but should evict the same.
    let budget = detect_budget(config.limits.max_memory_bytes);
    let step_bytes = 1_u64 << (budget.limit_bytes / 32).max(1).ilog2();
    Budget { limit_bytes: budget.limit_bytes / step_bytes * step_bytes, ..budget }
}

fn restored_meta(config: &ServerConfig, backup: SnapshotId) -> Result<Meta, ConfigError> {
    // Members that disagree about the TTLs get different cluster ids, or else an election would decide.
    let crc32c = if config.restore_keeps_ttls { !backup.crc32c } else { backup.crc32c };
    let restored = config.restored(SnapshotId { crc32c, ..backup }, rand::random())?;
    Ok(Meta {
        cluster_id: restored.identity.cluster,
        node_id: restored.identity.node,
        state: DirectoryState::Restored(FirstState::Backup(backup)),
        members: restored.members,
        cluster_token: Some(config.cluster_token().to_owned()),
        keeps_ttls: config.restore_keeps_ttls,
        tentative_since_s: config.restores_tentatively.then(now_s),
        ..new_meta(&config.name)
    })
}

/// Creates the data directory of the node that `meta` describes, with `backup` as its state.
pub(super) fn write_directory(
    dir: &Path,
    backup: Backup,
    meta: Meta,
    mut progress: impl FnMut(u64, u64),
) -> Result<RestoreReport, RestoreError> {
    // The state keeps its feature level. As in any new cluster, the first leader raises it to what all members support.
    let configuration = Membership::first(&meta.members);
    configuration.check()?;
    let mut directory = Directory::open_for_restore(dir)?;
    // Remove any snapshot files left by an interrupted restore.
    snapshot::remove_all(&HostOs, dir)?;
    let Backup { last, revision, state_hash, keys, feature_level, .. } = backup;
    let header = SnapshotHeader {
        cluster: meta.cluster_id,
        last,
        revision,
        state_hash,
        configuration,
        keys,
        outline: Default::default(),
    };
    // The writer compares only the checksums, because several threads check the state sooner.
    let contents = SnapshotStream::new(header, backup.lines);
    let writer =
        SnapshotWriter::new(HostOs, dir, contents, Box::new(|_, _| Ok(()))).at_level(feature_level).offline();
    let new = drive(writer, |writer, _| {
        progress(writer.written_bytes(), backup.size_bytes);
        Ok(())
    })?;
    lograft_node::verify(&new, load_threads())?;
    let ancestors = backup.cluster.map(|source| source.branch_at(BranchPoint { last, revision }));
    let meta = Meta { ancestors: ancestors.unwrap_or_default(), ..meta };
    let meta = meta.requiring(feature_level);
    directory.initialize(meta.clone())?;
    Ok(RestoreReport {
        meta,
        feature_level,
        header: new.header().clone(),
        path: new.path().to_owned(),
        size_bytes: new.size_bytes(),
        stamp: backup.stamp,
        etcd: backup.etcd,
        warning: backup.warning,
    })
}

/// A verified state that is ready to be written.
pub(super) struct Backup {
    /// Determines the new cluster's id, together with the settings.
    pub(super) id: SnapshotId,
    /// The Lograft cluster that the state comes from.
    cluster: Option<ClusterIdentity>,
    last: EntryId,
    revision: Revision,
    state_hash: u128,
    keys: u64,
    feature_level: u32,
    lines: Lines,
    /// The approximate length of `lines`.
    size_bytes: u64,
    stamp: Option<BackupStamp>,
    etcd: Option<EtcdFacts>,
    warning: Option<String>,
}

impl Backup {
    /// Opens and verifies a Lograft snapshot. If only its history exceeds `budget`, evicts some. That changes the id,
    /// so members that evict differently refuse each other.
    fn open(source: &Source, budget: Budget) -> Result<Self, RestoreError> {
        let file = source.open().map_err(|error| match error {
            SnapshotError::Io { .. } => RestoreError::Unreadable(error),
            error => error.into(),
        })?;
        lograft_node::verify(&file, load_threads())?;
        let SnapshotHeader { cluster, last, revision, state_hash, keys, .. } = *file.header();
        let cluster = Some(
            ClusterIdentity::from(Instance::new(cluster)).with_configuration(&file.header().configuration),
        );

        if let Some((store, warning)) = with_less_history(&file, budget)? {
            return Ok(Self {
                stamp: file.stamp().cloned(),
                warning: Some(format!("{warning}: restore all members with the same limit")),
                ..Self::from_store(&store, last, cluster)
            });
        }
        Ok(Self {
            id: file.id(),
            cluster,
            last,
            revision,
            state_hash,
            keys,
            feature_level: lograft_node::snapshot_level(&file)?,
            size_bytes: file.plain_bytes(),
            stamp: file.stamp().cloned(),
            etcd: None,
            warning: None,
            lines: block_lines(file),
        })
    }

    pub(super) fn from_store(store: &Store, last: EntryId, cluster: Option<ClusterIdentity>) -> Self {
        let state_hash = store.state_hash();
        Self {
            id: state_id(last, state_hash),
            cluster,
            last,
            revision: store.revision(),
            state_hash,
            keys: store.len() as u64,
            feature_level: store.feature_level(),
            lines: lograft_node::snapshot_lines(store.lines()),
            size_bytes: store.size_bytes(),
            stamp: None,
            etcd: None,
            warning: None,
        }
    }
}

/// Loads a state that fits only with less history, and returns it with a warning. `None` for any other state: data that
/// is too large for this process may still fit the node, whose start otherwise names the limit that it needs.
fn with_less_history(
    file: &SnapshotFile<HostOs>,
    budget: Budget,
) -> Result<Option<(Store, String)>, LoadError> {
    let capacity_bytes = budget.capacity_bytes();
    if capacity_bytes == 0 {
        return Ok(None);
    }
    let state = lograft_node::snapshot_memory(file)?;
    if !state.is_oversized(capacity_bytes) || state.data_bytes > capacity_bytes {
        return Ok(None);
    }

    let mut rebuild = Rebuild::within(capacity_bytes);
    let store = lograft_node::load_rebuilding(file, 1, load_limit(budget), &mut rebuild, &|_, _| {
        ControlFlow::Continue(())
    })?;
    Ok(rebuild.warning().map(|warning| (store, warning)))
}

/// Rejects a backup file that is inside the data directory, either directly or through symbolic links. A restore
/// empties that directory, so an interrupted restore would lose the backup.
fn refuse_inside(file: &Path, dir: &Path) -> Result<(), RestoreError> {
    // Stdin may be redirected from a file in the data directory.
    let stdin = lograft_os::descriptors::stdin_path();
    let file = if file.as_os_str() == STDIN { stdin.as_path() } else { file };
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

/// Returns the contents of a snapshot, block by block.
fn block_lines(file: SnapshotFile<HostOs>) -> Lines {
    let mut next = 0;
    Box::new(move |out| {
        // Skip empty blocks (the snapshot of an empty store has one): the writer treats empty output as end of input.
        while out.is_empty() && next < file.blocks() {
            out.extend_from_slice(&file.read_block(next)?.lines);
            next += 1;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests;
