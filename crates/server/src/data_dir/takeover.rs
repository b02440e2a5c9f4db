//! Turns the data directory of an etcd member into that of a Lograft member with the same name, id and URL.
//!
//! 1. Run the [`checks`], and convert etcd's files into a snapshot in `takeover.tmp`.
//! 2. Agree with all members on one snapshot, and put it in `takeover.ready`.
//! 3. Rename etcd's `snap` to `snap.etcd`. Before this step, etcd can still use the directory, and a crash restarts the
//!    takeover. After it, the next start continues with the following step.
//! 4. [Retire](etcd_layout::retire_log) etcd's log.
//! 5. Move the snapshot and `meta.json` into place. The node then bootstraps as after a restore, but keeps the
//!    revision.
//!
//! etcd's files are only renamed. No takeover reads `snap.etcd`, so its outdated data never returns by accident.

pub(crate) mod checks;
mod members;
mod older_releases;

use std::io;
use std::path::{Path, PathBuf};

use lograft_config::ServerConfig;
use lograft_diagnosis::Grade;
use lograft_etcd_files::EtcdError;
use lograft_etcd_files::member::{self, MemberData};
use lograft_node::space::budget::OutOfMemory;
use lograft_os::{Lock, Os as _};
use lograft_storage::etcd_layout::{self, DATABASE_FILE, Database, WAL_DIR};
use lograft_storage::{Directory, DirectoryError, DirectoryState, ETCD_SNAP_DIR, FirstState, HostOs, Meta};
use tracing::{info, warn};

use super::{DataDirError, new_meta};
use crate::data_dir::restore::{Backup, write_directory};
use crate::fingerprint::Contents;

const KEPT_DIR: &str = lograft_storage::set_aside::ETCD_DIR;
const STAGING_DIR: &str = "takeover.tmp";
const READY_DIR: &str = "takeover.ready";

const EARLIER_TAKEOVER: &str =
    "it also has files from an earlier takeover, which may be newer: move either those or etcd's away";

/// Whose data a directory has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Neither,
    Etcd,
    Lograft,
    Both,
}

impl Owner {
    fn find(dir: &Path) -> Self {
        let has_etcd_files = match Database::find(dir) {
            Database::Etcd => true,
            Database::Stub => false,
            Database::Missing => HostOs.is_dir(&dir.join(ETCD_SNAP_DIR)) && !has_member_data(dir),
        };
        if !has_etcd_files {
            return if Directory::has_data(dir) { Self::Lograft } else { Self::Neither };
        }
        if has_member_data(dir) || HostOs.exists(&dir.join(KEPT_DIR)) { Self::Both } else { Self::Etcd }
    }
}

/// A takeover that has not changed etcd's files yet. Dropping it removes its temporary files.
pub(crate) struct Takeover {
    dir: PathBuf,
    /// etcd locks the same file.
    _database_lock: Lock,
}

impl Takeover {
    /// Locks etcd's files, if the data directory has any, and removes what an interrupted takeover has left.
    pub(crate) fn begin(config: &ServerConfig) -> Result<Option<Self>, DataDirError> {
        let dir = &config.data_dir;
        match Owner::find(dir) {
            Owner::Etcd => {}
            Owner::Both => return Err(refusal(config, EARLIER_TAKEOVER)),
            Owner::Neither | Owner::Lograft => return Ok(None),
        }

        let lock = HostOs.lock_file(&dir.join(DATABASE_FILE), false).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => DirectoryError::InUse { path: dir.clone() }.into(),
            _ => refusal(config, format!("{DATABASE_FILE}: {error}")),
        })?;
        let takeover = Self { dir: dir.clone(), _database_lock: lock };
        takeover.clear()?;
        HostOs.remove_tree(&dir.join(READY_DIR)).map_err(io_error(dir))?;
        Ok(Some(takeover))
    }

    /// Where the converted states go.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.dir.join(STAGING_DIR)
    }

    /// Removes the converted states.
    fn clear(&self) -> Result<(), DirectoryError> {
        HostOs.remove_tree(&self.staging_dir()).map_err(io_error(&self.dir))
    }

    /// Decides for the data directory `chosen`. From now on etcd cannot start, and [`finish`] does the rest.
    pub(crate) fn commit(self, chosen: &Path) -> Result<(), DirectoryError> {
        let dir = &self.dir;
        rename(chosen, dir, READY_DIR).map_err(io_error(dir))?;
        self.clear()?;
        rename(&dir.join(ETCD_SNAP_DIR), dir, KEPT_DIR).map_err(io_error(dir))?;
        info!(kept = %dir.join(KEPT_DIR).display(), "took over from etcd, which can no longer start with this directory");
        Ok(())
    }
}

impl Drop for Takeover {
    fn drop(&mut self) {
        // The next takeover removes what is left.
        let _ = self.clear();
    }
}

/// Moves the files of a committed takeover into place, if there are any.
pub(crate) fn finish(config: &ServerConfig) -> Result<(), DirectoryError> {
    let dir = &config.data_dir;
    let ready = dir.join(READY_DIR);
    if !HostOs.is_dir(&ready) {
        return Ok(());
    }

    // A process that was killed may have left its last rename unsynced.
    HostOs.sync_dir(dir).map_err(io_error(dir))?;
    etcd_layout::block(dir).map_err(io_error(dir))?;
    retire_logs(config)?;
    for name in Directory::data_files(&ready).map_err(io_error(dir))? {
        rename(&ready.join(&name), dir, &name).map_err(io_error(dir))?;
    }
    HostOs.remove_tree(&ready).map_err(io_error(dir))
}

fn io_error(dir: &Path) -> impl Fn(io::Error) -> DirectoryError {
    move |source| DirectoryError::Io { action: "take over", path: dir.to_owned(), source }
}

/// Keeps etcd from starting with a member's directory. Returns whether that has succeeded.
pub(crate) fn block_etcd(directory: &Directory) -> bool {
    // A full disk must not keep a member from starting. The running node tries again.
    let updated = etcd_layout::update(directory);
    updated.inspect_err(|error| warn!(%error, "cannot write the stubs of etcd's files")).is_ok()
}

fn retire_logs(config: &ServerConfig) -> Result<(), DirectoryError> {
    for path in [config.data_dir.join(WAL_DIR), wal_dir(config)] {
        let retired = etcd_layout::retire_log(&path);
        retired.map_err(|source| DirectoryError::Io { action: "rename etcd's log in", path, source })?;
    }
    Ok(())
}

pub(crate) fn wal_dir(config: &ServerConfig) -> PathBuf {
    config.etcd_wal_dir.clone().unwrap_or_else(|| config.data_dir.join(WAL_DIR))
}

/// Whether `dir` has files of Lograft, other than the metadata of a node that has never joined a cluster.
fn has_member_data(dir: &Path) -> bool {
    let is_joining = |directory: Directory| directory.meta().is_some_and(|meta| meta.state.is_joining());
    match Directory::data_files(dir).as_deref() {
        Ok([]) => false,
        Ok([_]) => !Directory::open_for_inspection(dir).is_ok_and(is_joining),
        Ok(_) | Err(_) => true,
    }
}

/// Describes why etcd's files cannot be read, with the remedy.
fn explain(error: EtcdError) -> String {
    match error {
        EtcdError::Io(error) => {
            format!("cannot read etcd's files: {error}: check the disk, and run as etcd's user")
        }
        EtcdError::Corrupt(why) => format!("{why}: if that persists, replace this member in etcd"),
        EtcdError::Memory(OutOfMemory { needed_bytes, budget, .. }) => format!(
            "the data needs a memory limit of {} MiB, but has {} MiB: raise the limit, or delete keys and run \
             `etcdctl compact`",
            needed_bytes >> 20,
            budget.limit_bytes >> 20
        ),
        EtcdError::TooLarge(what) => {
            format!("the data exceeds Lograft's limits: {what}: remove these from etcd")
        }
    }
}

/// Writes a data directory with this member's own state. `reading` and `writing` receive the progress.
pub(crate) fn convert(
    config: &ServerConfig,
    target: &Path,
    mut reading: impl FnMut(u64, u64),
    writing: impl FnMut(u64, u64),
) -> Result<(Meta, Contents), String> {
    let read = member::read(
        &HostOs,
        &config.data_dir.join(ETCD_SNAP_DIR),
        &wal_dir(config),
        &config.limits,
        config.budget,
        &mut reading,
    );
    let MemberData { identity, mut members, last, committed_revision, replayed, store, warnings, .. } =
        read.map_err(explain)?;
    // The earlier check did not count the writes that are only in the log.
    let findings = checks::check_space(&config.limits, config.budget, store.total_usage(), store.memory());
    if let Some(error) = findings.into_iter().find(|finding| finding.grade == Grade::Error) {
        return Err(error.text);
    }
    warnings.iter().for_each(|warning| warn!("{warning}"));
    let index = last.index.get();
    let revision = store.revision().get();
    let keys = store.len();
    info!(index, revision, keys, replayed, "read etcd's database and log");
    members.retain(|member| !config.force_new_cluster || member.id == identity.node.get());
    let backup = Backup::from_store(&store, last, None);
    let meta = Meta {
        cluster_id: identity.cluster,
        node_id: identity.node,
        state: DirectoryState::Restored(FirstState::Etcd(Some(backup.id))),
        members: members::convert(config, identity.node, &members)?,
        ..new_meta(&config.name)
    };
    let written = write_directory(target, backup, meta, writing);
    let report = written.map_err(|error| error.to_string())?;
    Ok((report.meta, Contents::from_converted(store, committed_revision)))
}

pub(crate) fn refusal(config: &ServerConfig, why: impl Into<String>) -> DataDirError {
    DataDirError::Takeover { path: config.data_dir.clone(), why: why.into() }
}

fn rename(from: &Path, dir: &Path, name: &str) -> io::Result<()> {
    HostOs.rename(from, &dir.join(name))?;
    HostOs.sync_dir(dir)
}
