//! Locks a data directory, checks that this node may start from it, and loads it.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use lograft_actor::snapshot_files::{SnapshotFiles, load_threads};
use lograft_config::{ConfigError, ServerConfig, StoredIdentity};
use lograft_node::StartState;
use lograft_node::space::budget::Budget;
use lograft_os::host::is_simulated;
use lograft_runtime::tasks::blocking;
use lograft_storage::snapshot::{self, SnapshotError, SnapshotFile};
use lograft_storage::{
    Directory, DirectoryState, FreshLog, HostOs, Log, LogOptions, Meta, RecoveredLog, Retirement, STOP_FILE,
};
use lograft_types::LogIndex;
use lograft_types::file::check_symlinks;
use tracing::{info, warn};

use super::{DataDirError, new_meta, shrink};

/// Locks the data directory and checks that it belongs to this node. An empty directory is initialized, and the node
/// must then ask the other members whether to bootstrap or to join.
///
/// # Errors
/// [`DataDirError`]: the directory cannot be used, or belongs to another node.
pub fn open_directory(config: &ServerConfig) -> Result<Directory, DataDirError> {
    check_symlinks(&config.data_dir).map_err(DataDirError::DanglingSymlink)?;
    let is_alone = config.others().is_empty();
    if is_alone && !config.may_bootstrap() && !Directory::is_initialized(&config.data_dir) {
        // Fail before creating the data directory. If the operator has only moved the real directory away, a new one
        // would be in the way of moving it back.
        return Err(ConfigError::Contradiction(
            "--initial-cluster-state existing: this node has no data, and no member to contact; list the cluster's \
             members in --initial-cluster, or see `lograft help troubleshooting`, \"All data directories are lost\""
                .to_owned(),
        )
        .into());
    }
    let mut directory = Directory::open(&config.data_dir)?;
    match directory.meta() {
        // The node has only waited so far, perhaps because its name was mistyped.
        Some(meta) if meta.state.is_joining() && !meta.is_late() && meta.name != config.name => {
            let renamed = Meta { name: config.name.clone(), ..meta.clone() };
            directory.update(renamed)?;
        }
        Some(meta) => {
            let has_moved = meta.peer_url.as_ref() != Some(&config.peer_url);
            match check_member_state(&directory, meta) {
                // The node stopped because its address belonged to another cluster's member. At a new peer URL, it may
                // run as a separate cluster.
                Err(DataDirError::Displaced { .. }) if has_moved => {}
                checked => checked?,
            }
            let existing = StoredIdentity {
                identity: meta.identity(),
                name: &meta.name,
                cluster_token: meta.cluster_token.as_deref(),
                is_first: !matches!(meta.state, DirectoryState::Joining(_) | DirectoryState::Retired(..))
                    && meta.added_index == LogIndex::ZERO
                    && !meta.state.first().continues_member(),
                members: &meta.members,
            };
            if let Some(ignored) = config.reconcile(&existing)? {
                warn!("{ignored}");
            }
            if config.listen_peer_urls.is_empty()
                && meta.peers.as_ref().unwrap_or(&meta.members).iter().any(|peer| peer.id != meta.node_id)
            {
                let why = "this node has peers, but no TCP address for them: set --listen-peer-urls";
                return Err(ConfigError::Contradiction(why.to_owned()).into());
            }
        }
        None => directory.initialize(new_meta(&config.name))?,
    }
    Ok(directory)
}

/// Checks that the node of this directory has not stopped permanently.
///
/// # Errors
/// Fails with a [permanent](DataDirError::is_permanent) error if it has.
pub(crate) fn check_member_state(directory: &Directory, meta: &Meta) -> Result<(), DataDirError> {
    if let Some(why) = directory.stop_reason() {
        return Err(DataDirError::Dismissed { file: directory.path().join(STOP_FILE), why });
    }
    let DirectoryState::Retired(_, why) = meta.state else { return Ok(()) };
    let path = directory.path().to_owned();
    let name = meta.name.clone();
    Err(match why {
        Retirement::Removed => DataDirError::Removed { path },
        Retirement::Outdated => DataDirError::Outdated { path, name },
        Retirement::Displaced => DataDirError::Displaced { path, name },
    })
}

/// Checks that a restored directory still has its snapshot. Without it, the node would start with an empty state.
///
/// # Errors
/// [`DataDirError::BackupLost`] if the snapshot is missing or corrupt; also any I/O error.
pub(crate) fn check_backup(directory: &Directory) -> Result<(), DataDirError> {
    let path = directory.path();
    let is_new = |meta: &&Meta| {
        meta.state.first().snapshot().is_some() && !meta.state.has_log() && !Directory::is_begun(path)
    };
    let Some(meta) = directory.meta().filter(is_new) else { return Ok(()) };
    let verified = |file: &SnapshotFile<HostOs>| lograft_node::verify(file, load_threads());
    let newest = snapshot::open_newest(&HostOs, path, meta.cluster_id, verified)?;
    if newest.found.is_some() {
        return Ok(());
    }
    let why = newest.refused.first().map_or_else(|| "the file is missing".to_owned(), ToString::to_string);
    Err(DataDirError::BackupLost { path: path.to_owned(), why })
}

/// A warning if the data directory does not survive a restart of the machine.
pub fn in_memory_warning(dir: &Path) -> Option<String> {
    lograft_os::file_system::is_in_memory(dir).then(|| {
        format!(
            "the data directory {} is in memory (tmpfs or ramfs): a reboot loses it, including acknowledged writes; move it \
             to a disk",
            dir.display()
        )
    })
}

/// A data directory after recovery, with its state loaded and its log open for writing.
pub(crate) struct OpenDirectory {
    pub(crate) files: SnapshotFiles,
    pub(crate) start_state: StartState,
    pub(crate) log: Log<HostOs>,
    pub(crate) recovered: RecoveredLog,
    /// Why a snapshot is corrupt that the start did not need.
    pub(crate) skipped: Option<SnapshotError>,
}

/// Runs `work` on another thread, so that the ports keep answering. That thread owns the directory, which therefore
/// stays locked even if the start is interrupted.
pub(crate) async fn in_background<T: Send + 'static>(
    mut directory: Directory,
    work: impl FnOnce(&mut Directory) -> T + Send + 'static,
) -> (Directory, T) {
    blocking(move || {
        let result = work(&mut directory);
        (directory, result)
    })
    .await
}

/// Loads the newest snapshot, and recovers and flushes the log. A lone member evicts the history that does not fit.
pub(crate) fn load(
    options: LogOptions,
    budget: Budget,
    directory: &mut Directory,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<OpenDirectory, DataDirError> {
    let meta = directory.meta().expect("an initialized data directory should have metadata").clone();
    let shortage = match load_unchanged(options, budget, directory, progress) {
        Ok(opened) if shrink::may_be_needed(&opened, &meta, budget) => None,
        Err(DataDirError::OutOfMemory(error)) => Some(error),
        result => return result,
    };

    lograft_os::process::release_all_free_memory();
    match (shrink::evict_history(directory, &meta, options, budget), shortage) {
        (Ok(false), Some(error)) => return Err(DataDirError::OutOfMemory(error)),
        // An estimate alone never stops a voter. If it runs, the operator can still delete keys.
        (Ok(_), _) | (Err(DataDirError::OutOfMemory(_)), None) => {}
        (Err(error), _) => return Err(error),
    }
    lograft_os::process::release_all_free_memory();
    load_unchanged(options, budget, directory, progress)
}

fn load_unchanged(
    options: LogOptions,
    budget: Budget,
    directory: &mut Directory,
    progress: &(dyn Fn(u64, u64) + Sync),
) -> Result<OpenDirectory, DataDirError> {
    let meta = directory.meta().expect("an initialized data directory should have metadata");
    let identity = meta.identity();
    directory.check_log()?;
    let files = SnapshotFiles::new(directory.path(), identity.cluster);
    let fresh = Log::refresh(HostOs, directory.path());
    let load_snapshot = || files.open(&meta.members, budget, progress);
    let mut start_state = match &fresh {
        Ok(fresh) if !is_simulated() => while_reading_ahead(fresh, load_snapshot)?,
        Ok(_) | Err(_) => load_snapshot()?,
    };
    start_state.membership = start_state.membership.with_initial_members(&meta.initial_members);
    let (log, recovered) = fresh?.open(identity, options, start_state.last())?;
    directory.log_begun()?;
    if let Some(repair) = &recovered.repaired {
        warn!(
            file = %repair.file.display(),
            offset = repair.offset,
            bytes = repair.bytes_cut,
            "truncated a torn write at the end of the log; it was never acknowledged"
        );
    }
    // Ignore snapshots older than the start of the log. They remain after a snapshot from the leader is installed.
    start_state.files.retain(|file| file.last.index >= recovered.log_start.index);
    info!(
        entries = recovered.entries.len(),
        committed = recovered.committed.get(),
        term = recovered.hard_state.term.get(),
        "recovered the log"
    );
    let skipped = files.quarantine_skipped(&start_state);
    Ok(OpenDirectory { files, start_state, log, recovered, skipped })
}

/// Reads the log from disk on another thread, for as long as `work` runs.
fn while_reading_ahead<T>(log: &FreshLog<HostOs>, work: impl FnOnce() -> T) -> T {
    let is_working = AtomicBool::new(true);
    thread::scope(|scope| {
        scope.spawn(|| log.read_ahead(|| is_working.load(Ordering::Relaxed)));
        let result = work();
        is_working.store(false, Ordering::Relaxed);
        result
    })
}
