//! The data directory: records which node owns it, and is locked by one process at a time.
//!
//! ```text
//! LOCK                   locked as long as a process uses the directory
//! meta.json              format version, cluster, node, incarnation, members as configured at the first start
//! meta.copy.json         the same again, in case meta.json is corrupt
//! 000000000000002a.db    a snapshot, named after its last included index
//! log.summary            the term, the vote and the ids of the entries, apart from the log
//! 0000000000000001.log   the segments of the log
//! stopped.txt            why the node must not start again, until an operator removes this file
//! restore.started        marks a restore that has not written meta.json yet
//! replaced-<id>/         the files of an earlier identity of this member, which the cluster has replaced
//! ```
//!
//! A restore writes its marker first, then a snapshot, and `meta.json` last. No node can start in between, whatever a
//! failed restore has left or removed.
//!
//! Directories are created with mode 0700, files with 0600. `docs/FORMAT.md` has the details.
//!
//! Caveats: the lock holds on this machine only; a directory on a network file system can be opened twice. A
//! complete copy of a directory is indistinguishable from the original.

pub(crate) mod format;
mod meta;
mod replaced;
pub(crate) mod state;
mod swap;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::incidents::INCIDENTS_FILE;
use super::segment::segment_id;
use super::snapshot::{is_temporary, snapshot_index, snapshot_path};
use super::summary::SUMMARY_FILE;
use format::{LAST_EARLY_FORMAT, LOG_MARKER_FILE, check_format, migrate};
use lograft_os::{HostOs, Lock, Os, ReadFile, is_unreadable};
use lograft_types::{Identity, NodeId};
pub use meta::{Meta, PeerSecret};
use state::DirectoryState;

/// The file that a process locks while it uses the directory.
pub const LOCK_FILE: &str = "LOCK";

/// The file with the URL of the continuous backup, once that has worked.
pub const BACKUP_MARKER_FILE: &str = "backup-url";

/// The subdirectory for the files of a node that was started as etcd. Installers take it as the sign of a member.
pub const MEMBER_DIR: &str = "member";
/// The directory of etcd's database, in its [`MEMBER_DIR`].
pub const ETCD_SNAP_DIR: &str = "snap";
/// The file that keeps a node from starting, and says why.
pub const STOP_FILE: &str = "stopped.txt";
const META_FILE: &str = "meta.json";

/// A second copy of [`META_FILE`], which no peer could replace. It exists once the log does, and is written first.
const META_COPY_FILE: &str = "meta.copy.json";
const RESTORE_FILE: &str = "restore.started";
/// Safe advice for a missing or corrupt meta file. An empty directory instead would lose acknowledged writes.
const RESTORE_META: &str = "restore only meta.json from the newest copy of the directory. Leave all other files \
    unchanged, because restoring older versions of them can lose acknowledged writes. \
                            Without a copy, run `lograft member replace`";
/// The text that precedes the checksum value in `meta.json`.
const CHECKSUM_FIELD: &str = ",\n  \"crc32c\": ";
/// The size limit for `meta.json`, which is read into memory.
const MAX_META_BYTES: usize = 1 << 20;

/// Why the directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process, or a node in this one, holds the directory's lock.
    #[error(
        "data directory {path} is in use by another process, or by a node in this process: stop it, or use \
         another directory"
    )]
    InUse {
        /// The data directory's path.
        path: PathBuf,
    },
    /// The directory cannot be created or written.
    #[error("data directory {path} cannot be written ({source}): check its owner and permissions")]
    NotWritable {
        /// The data directory's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The path is not a directory.
    #[error("{path} is not a directory: use another path for the data directory")]
    NotADirectory {
        /// The path given for the data directory.
        path: PathBuf,
    },
    /// The directory contains files that are not Lograft's.
    #[error(
        "{path} contains {found:?} but no {META_FILE}, so it is not a data directory of lograft: use an empty directory"
    )]
    ForeignContent {
        /// The data directory's path.
        path: PathBuf,
        /// A file that is not Lograft's.
        found: String,
    },
    /// The directory has no `meta.json` (reported only when it is opened for inspection).
    #[error("{path} is not a data directory of lograft: {META_FILE} is missing")]
    NoMeta {
        /// The data directory's path.
        path: PathBuf,
    },
    /// The directory contains a log, but `meta.json` is missing.
    #[error("{path} contains a log but no {META_FILE}: {RESTORE_META}")]
    MetaLost {
        /// The data directory's path.
        path: PathBuf,
    },
    /// A restore was started but did not finish.
    #[error(
        "{path} contains {found:?} but no {META_FILE}: a restore did not finish; run `lograft restore` again, or use \
         an empty directory"
    )]
    Unfinished {
        /// The data directory's path.
        path: PathBuf,
        /// A file left by the interrupted restore.
        found: String,
    },
    /// The log was created earlier, but its files are missing.
    #[error(
        "the log in {path} is missing, including this node's votes and acknowledged entries: put the original log \
         files back. If they are lost and the other members are a majority, replace the node with \
         `lograft member replace {name}`{}",
        file.as_ref().map_or_else(String::new, |file| format!(
            "; if there are no other members, pass a copy of {} to `lograft restore` as the backup", file.display()
        ))
    )]
    LogLost {
        /// The data directory's path.
        path: PathBuf,
        /// The node's name.
        name: String,
        /// The newest remaining snapshot, if any.
        file: Option<PathBuf>,
    },
    /// A restore needs an empty directory, and this one is not.
    #[error("{path} is not empty (found {found:?}): restore into an empty or new directory")]
    NotEmpty {
        /// The data directory's path.
        path: PathBuf,
        /// One of the files in the directory.
        found: String,
    },
    /// A newer version of Lograft created the directory.
    #[error(
        "data directory {path} has format {found}, but this version supports formats up to {known}; it was not \
         changed. A finalized upgrade cannot be rolled back: use {program}"
    )]
    NewerFormat {
        /// The data directory's path.
        path: PathBuf,
        /// The format version found on disk.
        found: u64,
        /// The newest format version that this build supports.
        known: u32,
        /// Names the release to use.
        program: String,
    },
    /// `meta.json` is corrupt.
    #[error("{path} is corrupt ({reason}): {RESTORE_META}")]
    BrokenMeta {
        /// The path of the affected file.
        path: PathBuf,
        /// A description of the corruption.
        reason: String,
    },
    /// The directory already belongs to a node.
    #[error(
        "data directory {path} already belongs to node {} of cluster {}: use another directory",
        found.node, found.cluster
    )]
    Initialized {
        /// The data directory's path.
        path: PathBuf,
        /// The node that owns the directory.
        found: Identity,
    },
    /// The path no longer leads to the directory that was opened.
    #[error(
        "data directory {path} was removed or swapped while in use, for example by a mount: restart the node"
    )]
    Swapped {
        /// The data directory's path.
        path: PathBuf,
    },
    /// An I/O operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation that failed, such as "read" or "sync".
        action: &'static str,
        /// The file or directory that the operation was applied to.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// A data directory that is locked for this process, as long as this value lives.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    meta: Option<Meta>,
    lock: Arc<Lock>,
}

impl Directory {
    /// Opens a data directory for a node. Creates it if it is missing, and completes an interrupted
    /// [`Self::set_aside`] or [`Self::swap_files`].
    ///
    /// # Errors
    /// See [`DirectoryError`]. A refused directory is left as it was.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        Self::make(path)?;
        check_content(path)?;
        // Before the lock file is created, so that a directory of another format is not changed.
        read_meta(path)?;
        let directory = Self::open_for_writing(path)?;
        directory.finish_setting_aside()?;
        // Peers are about to learn of this directory, so a restore must no longer be able to overwrite it.
        let mark = path.join(RESTORE_FILE);
        if HostOs.exists(&mark) {
            let removed = HostOs.remove(&mark).and_then(|()| HostOs.sync_dir(path));
            removed.map_err(|source| DirectoryError::Io { action: "remove", path: mark, source })?;
        }
        Ok(directory)
    }

    /// Opens a directory as the target of a restore, creating it if it is missing. It may contain only the leftovers of
    /// an interrupted restore, even a complete set. Writes a durable marker that keeps nodes from starting there until
    /// [`Self::initialize`].
    ///
    /// # Errors
    /// Fails with [`DirectoryError::NotEmpty`] if there are other files, or like [`Self::open`]. A rejected directory
    /// is not changed.
    pub fn open_for_restore(path: &Path) -> Result<Self, DirectoryError> {
        Self::check_for_restore(path)?;
        Self::make(path)?;
        let mut directory = Self::open_for_writing(path)?;
        // Check again: another process may have added files before the lock was taken.
        Self::check_for_restore(path)?;
        // The marker is empty and needs no data blocks, so it can be created even on a full disk.
        let mark = path.join(RESTORE_FILE);
        let made = HostOs.write_file(&mark, &[]).and_then(|()| HostOs.sync_dir(path));
        made.map_err(|source| DirectoryError::Io { action: "create", path: mark, source })?;
        if directory.meta.take().is_some() {
            let meta = path.join(META_FILE);
            let removed = HostOs.remove(&meta).and_then(|()| HostOs.sync_dir(path));
            removed.map_err(|source| DirectoryError::Io { action: "remove", path: meta, source })?;
        }
        Ok(directory)
    }

    /// Checks that the content of this directory allows a restore. The directory need not exist.
    ///
    /// # Errors
    /// Fails if the directory contains other files, if the path is not a directory, or on any I/O error.
    pub fn check_for_restore(path: &Path) -> Result<(), DirectoryError> {
        let names = match HostOs.list(path) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(DirectoryError::NotADirectory { path: path.to_owned() });
            }
            Err(source) => return Err(DirectoryError::Io { action: "list", path: path.to_owned(), source }),
        };
        // Without a restore marker, a snapshot here is a user's backup and must not be overwritten.
        let was_begun = names.iter().any(|name| name == RESTORE_FILE);
        let is_leftover = |name: &str| is_startup_leftover(name) || was_begun && is_restore_leftover(name);
        match names.into_iter().find(|name| !is_leftover(name)) {
            Some(found) => Err(DirectoryError::NotEmpty { path: path.to_owned(), found }),
            None => Ok(()),
        }
    }

    fn open_for_writing(path: &Path) -> Result<Self, DirectoryError> {
        let lock = HostOs.lock_file(&path.join(LOCK_FILE), true);
        let lock = lock.map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => DirectoryError::InUse { path: path.to_owned() },
            _ => DirectoryError::NotWritable { path: path.to_owned(), source },
        })?;
        swap::finish(&HostOs, path).map_err(swap::error(path))?;
        Self::locked(path, lock)
    }

    /// Opens the data directory of a stopped node for inspection. Locks it, but changes nothing.
    ///
    /// # Errors
    /// See [`DirectoryError`]: [`DirectoryError::InUse`] while the node runs, [`DirectoryError::NoMeta`] if
    /// it is not a data directory.
    pub fn open_for_inspection(path: &Path) -> Result<Self, DirectoryError> {
        let no_meta = || DirectoryError::NoMeta { path: path.to_owned() };
        let lock = HostOs.lock_file(&path.join(LOCK_FILE), false).or_else(|source| match source.kind() {
            io::ErrorKind::WouldBlock => Err(DirectoryError::InUse { path: path.to_owned() }),
            // A copy may lack this empty file, and no node runs without it.
            io::ErrorKind::NotFound if HostOs.exists(&path.join(META_FILE)) => Ok(Box::new(()) as Lock),
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => Err(no_meta()),
            _ => Err(DirectoryError::Io { action: "lock", path: path.join(LOCK_FILE), source }),
        })?;
        let directory = Self::locked(path, lock)?;
        directory.check_not_setting_aside()?;
        swap::check_finished(path)?;
        directory.meta.is_some().then_some(directory).ok_or_else(no_meta)
    }

    fn locked(path: &Path, lock: Lock) -> Result<Self, DirectoryError> {
        Ok(Self { path: path.to_owned(), meta: read_meta(path)?, lock: Arc::new(lock) })
    }

    /// Returns a guard that keeps the directory locked, even after this value is dropped.
    pub fn share_lock(&self) -> Lock {
        Box::new(Arc::clone(&self.lock))
    }

    /// Creates a directory and its missing parents. Each new level is durable on return.
    ///
    /// # Errors
    /// Fails if the path is not a directory, or if the directory cannot be created.
    pub fn make(path: &Path) -> Result<(), DirectoryError> {
        if HostOs.exists(&path.join(META_FILE)) {
            // The startup that wrote `meta.json` already made the path durable.
            return Ok(());
        }
        HostOs.make_dir(path).map_err(|source| match source.kind() {
            io::ErrorKind::NotADirectory => DirectoryError::NotADirectory { path: path.to_owned() },
            _ => DirectoryError::NotWritable { path: path.to_owned(), source },
        })
    }

    /// Whether the log in this data directory was created, so that the node may have voted or acknowledged entries.
    pub fn is_begun(path: &Path) -> bool {
        HostOs.exists(&path.join(SUMMARY_FILE))
    }

    /// Checks that the log still exists if it was ever created. Only a restore leaves a snapshot without a log.
    ///
    /// # Errors
    /// Fails with [`DirectoryError::LogLost`] if the log is missing, or on any I/O error.
    pub fn check_log(&self) -> Result<(), DirectoryError> {
        let Some(meta) = self.meta.as_ref().filter(|_| !Self::is_begun(&self.path)) else { return Ok(()) };
        let path = self.path.clone();
        let names = HostOs.list(&path);
        let names =
            names.map_err(|source| DirectoryError::Io { action: "list", path: path.clone(), source })?;
        let newest = names.iter().filter_map(|name| snapshot_index(name)).max();
        // A crash right after the log was created may leave segments without a summary.
        let has_segments = names.iter().any(|name| segment_id(name).is_some());
        if !has_segments
            && (meta.state.has_log() || newest.is_some() && meta.state.first().snapshot().is_none())
        {
            let file = newest.map(|index| snapshot_path(&path, index));
            return Err(DirectoryError::LogLost { path, name: meta.name.clone(), file });
        }
        Ok(())
    }

    /// Records in `meta.json` that the log was created.
    ///
    /// # Errors
    /// Fails on any I/O error.
    ///
    /// # Panics
    /// Panics if the directory is not initialized.
    pub fn log_begun(&mut self) -> Result<(), DirectoryError> {
        let meta = self.meta.clone().expect("the directory should be initialized");
        if !meta.state.has_log() {
            self.write_meta(Meta { state: DirectoryState::Member(meta.state.first()), ..meta })
        } else if !HostOs.exists(&self.path.join(META_COPY_FILE)) {
            self.write_meta(meta)
        } else {
            Ok(())
        }
    }

    /// Rereads `meta.json` and its copy in `dir`, past the page cache. Returns the path of one that is corrupt or
    /// missing. The log must have begun. [`Self::update`] rewrites both.
    pub fn scrub(dir: &Path) -> Option<PathBuf> {
        let read = |path: &Path| {
            let file = HostOs.open_uncached(path)?;
            let mut bytes = vec![0; file.size_bytes()?.min(MAX_META_BYTES as u64) as usize];
            file.read_at(0, &mut bytes).map(|()| bytes)
        };
        [META_FILE, META_COPY_FILE]
            .into_iter()
            .map(|name| dir.join(name))
            .find(|path| is_lost(&read(path)) && HostOs.exists(&dir.join(LOCK_FILE)))
    }

    /// Whether the directory has a `meta.json`, and thus belongs to a node.
    pub fn is_initialized(path: &Path) -> bool {
        [META_FILE, META_COPY_FILE].iter().any(|name| HostOs.exists(&path.join(name)))
    }

    /// Whether the directory has any of a node's files, even if it has lost `meta.json`.
    pub fn has_data(path: &Path) -> bool {
        Self::data_files(path).is_ok_and(|names| !names.is_empty())
    }

    /// Returns where the files of the data directory `path` are: in it, or in its [`MEMBER_DIR`].
    pub fn locate(path: PathBuf) -> PathBuf {
        let member = path.join(MEMBER_DIR);
        if Self::has_data(&member) && !Self::has_data(&path) { member } else { path }
    }

    /// The names of the files in `dir` that hold a node's data, with the metadata last.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn data_files(dir: &Path) -> io::Result<Vec<String>> {
        let mut names = HostOs.list(dir)?;
        names.retain(|name| is_data_file(name));
        names.sort_by_key(|name| is_meta(name));
        Ok(names)
    }

    /// Returns the path that the directory was opened with.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the contents of `meta.json`; `None` before the first start.
    pub fn meta(&self) -> Option<&Meta> {
        self.meta.as_ref()
    }

    /// Atomically writes the first `meta.json`, which records the owning node. Call it once, before the log is created.
    ///
    /// # Errors
    /// Fails with [`DirectoryError::Initialized`] if the directory is already initialized, or on any I/O error.
    pub fn initialize(&mut self, meta: Meta) -> Result<(), DirectoryError> {
        if let Some(meta) = &self.meta {
            return Err(DirectoryError::Initialized { path: self.path.clone(), found: meta.identity() });
        }
        self.write_meta(meta)?;
        // No sync is needed: if the marker reappears after a power failure, the restore can be repeated until a node
        // starts.
        let _ = HostOs.remove(&self.path.join(RESTORE_FILE));
        Ok(())
    }

    /// Atomically replaces `meta.json`, for example when the node has become a member or learned of its removal.
    ///
    /// # Errors
    /// Fails like [`Self::check_identity`], or on any I/O error.
    ///
    /// # Panics
    /// Panics if the directory is not initialized, or if `meta` has a different incarnation.
    pub fn update(&mut self, meta: Meta) -> Result<(), DirectoryError> {
        let before = self.meta.as_ref().expect("the directory should be initialized");
        assert_eq!(
            meta.incarnation, before.incarnation,
            "a metadata update tried to change the data directory's incarnation (its random ID)"
        );
        self.write_meta(meta)
    }

    /// Writes the [`STOP_FILE`]. Unlike a retirement, an operator can undo this, because the directory is intact.
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub fn record_stop(dir: &Path, why: &str) -> io::Result<()> {
        let path = dir.join(STOP_FILE);
        // An empty file can be created even on a full disk.
        HostOs.write_file(&path, &[])?;
        HostOs.sync_dir(dir)?;
        HostOs.write_file_atomically(&path, format!("{why}\n").as_bytes())
    }

    /// Returns the text of the [`STOP_FILE`], if there is one.
    pub fn stop_reason(&self) -> Option<String> {
        let path = self.path.join(STOP_FILE);
        if !HostOs.exists(&path) {
            return None;
        }
        let text = HostOs.read_file(&path, MAX_META_BYTES).unwrap_or_default();
        if text.is_empty() {
            return Some("its log from that time says why".to_owned());
        }
        Some(String::from_utf8_lossy(&text).trim_end().to_owned())
    }

    /// Removes the directory if its node never joined a cluster, so that the previous directory can be put back. It
    /// holds no votes or entries. Errors are ignored: a mount point, for example, stays.
    pub fn abandon(self) {
        if self.meta.as_ref().is_some_and(|meta| meta.state.is_joining()) && self.check_identity().is_ok() {
            for name in [META_FILE, LOCK_FILE] {
                let _ = HostOs.remove(&self.path.join(name));
            }
            let _ = HostOs.remove_dir(&self.path);
        }
    }

    /// Checks that the path still leads to this directory, by the incarnation in `meta.json`. Files are changed by
    /// path, so a volume that is mounted late would otherwise be overwritten.
    ///
    /// # Errors
    /// Fails with [`DirectoryError::Swapped`] if it does not.
    pub fn check_identity(&self) -> Result<(), DirectoryError> {
        let own = self.meta.as_ref();
        let is_swapped = match read_meta(&self.path) {
            Ok(Some(found)) => own.is_none_or(|own| own.incarnation != found.incarnation),
            // A failed read proves nothing.
            Err(DirectoryError::Io { .. }) => false,
            // A member rewrites metadata that is missing or corrupt. Its log detects a swap at the next flush.
            Ok(None) | Err(_) => own.is_some_and(|own| own.state.is_joining()),
        };
        if is_swapped { Err(DirectoryError::Swapped { path: self.path.clone() }) } else { Ok(()) }
    }

    fn write_meta(&mut self, meta: Meta) -> Result<(), DirectoryError> {
        self.check_identity()?;
        for name in meta.state.has_log().then_some(META_COPY_FILE).into_iter().chain([META_FILE]) {
            let path = self.path.join(name);
            let write = encode_meta(&meta).and_then(|bytes| HostOs.write_file_atomically(&path, &bytes));
            write.map_err(|source| DirectoryError::Io { action: "write", path, source })?;
        }
        self.meta = Some(meta);
        Ok(())
    }
}

fn encode_meta(meta: &Meta) -> io::Result<Vec<u8>> {
    Ok(with_checksum(serde_json::to_vec_pretty(meta)?))
}

fn is_meta(name: &str) -> bool {
    [META_FILE, META_COPY_FILE].contains(&name)
}

fn is_data_file(name: &str) -> bool {
    is_meta(name)
        || [SUMMARY_FILE, LOG_MARKER_FILE, INCIDENTS_FILE, STOP_FILE, BACKUP_MARKER_FILE].contains(&name)
        || segment_id(name).is_some()
        || snapshot_index(name).is_some()
}

/// Without a meta file, the directory may hold only what an interrupted first start leaves.
fn check_content(path: &Path) -> Result<(), DirectoryError> {
    let not_readable = |source| DirectoryError::Io { action: "list", path: path.to_owned(), source };
    let names = HostOs.list(path).map_err(not_readable)?;
    if Directory::is_initialized(path) {
        return Ok(());
    }
    let is_data = |name: &String| segment_id(name).is_some() || name == SUMMARY_FILE;
    if names.iter().any(is_data) {
        return Err(DirectoryError::MetaLost { path: path.to_owned() });
    }
    let path = path.to_owned();
    if names.iter().any(|name| name == RESTORE_FILE) {
        return Err(DirectoryError::Unfinished { path, found: RESTORE_FILE.to_owned() });
    }
    match names.into_iter().find(|name| !is_startup_leftover(name)) {
        Some(found) => Err(DirectoryError::ForeignContent { path, found }),
        None => Ok(()),
    }
}

/// Whether this name is a leftover of an interrupted startup, or `lost+found`.
fn is_startup_leftover(name: &str) -> bool {
    name == LOCK_FILE || name.strip_suffix(".tmp") == Some(META_FILE) || name == "lost+found"
}

/// Whether this name may be a leftover of an interrupted restore.
fn is_restore_leftover(name: &str) -> bool {
    [RESTORE_FILE, META_FILE].contains(&name) || snapshot_index(name).is_some() || is_temporary(name)
}

/// Reads `meta.json`, or its copy if it is corrupt or missing.
fn read_meta(dir: &Path) -> Result<Option<Meta>, DirectoryError> {
    let path = dir.join(META_FILE);
    let mut read = HostOs.read_file(&path, MAX_META_BYTES + 1);
    if is_lost(&read)
        && let Ok(copy) = HostOs.read_file(&dir.join(META_COPY_FILE), MAX_META_BYTES)
        && is_whole(&copy)
    {
        read = Ok(copy);
    }
    match read {
        Ok(bytes) if bytes.len() > MAX_META_BYTES => {
            Err(DirectoryError::BrokenMeta { path, reason: "the file is too large".to_owned() })
        }
        Ok(bytes) => parse_meta(dir, &bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => match Directory::is_initialized(dir) {
            true => Err(DirectoryError::MetaLost { path: dir.to_owned() }),
            false => Ok(None),
        },
        Err(source) => Err(DirectoryError::Io { action: "read", path, source }),
    }
}

fn is_lost(read: &io::Result<Vec<u8>>) -> bool {
    read.as_ref().map_or_else(
        |error| is_unreadable(error) || error.kind() == io::ErrorKind::NotFound,
        |bytes| !is_whole(bytes),
    )
}

/// Appends a last JSON field that holds the checksum of all preceding bytes.
pub(super) fn with_checksum(mut json: Vec<u8>) -> Vec<u8> {
    let end = b"\n}";
    assert!(json.ends_with(end), "the meta file must be a pretty-printed JSON object");
    json.truncate(json.len() - end.len());
    let checksum = crc32c::crc32c(&json);
    json.extend_from_slice(CHECKSUM_FIELD.as_bytes());
    json.extend_from_slice(format!("{checksum}\n}}\n").as_bytes());
    json
}

/// Whether the checksum in a meta file matches its contents.
pub(super) fn is_whole(json: &[u8]) -> bool {
    let field = CHECKSUM_FIELD.as_bytes();
    let Some(at) = json.windows(field.len()).rposition(|window| window == field) else { return false };
    let content = &json[..at];
    let rest = &json[at + field.len()..];
    rest == format!("{}\n}}\n", crc32c::crc32c(content)).as_bytes()
}

/// Parses the bytes of the meta file in `dir`.
pub(super) fn parse_meta(dir: &Path, bytes: &[u8]) -> Result<Meta, DirectoryError> {
    let broken = |reason: String| DirectoryError::BrokenMeta { path: dir.join(META_FILE), reason };
    // Check the version first: another format may have another shape.
    let mut json: serde_json::Value =
        serde_json::from_slice(bytes).map_err(|error| broken(error.to_string()))?;
    let found = match json["format_version"].as_u64() {
        None => return Err(broken("format_version is missing".to_owned())),
        Some(0) => return Err(broken("format_version is 0".to_owned())),
        Some(found) => found,
    };
    check_format(dir, found, json["release"].as_str())?;
    let needs_checksum = found > u64::from(LAST_EARLY_FORMAT) || !json["crc32c"].is_null();
    if needs_checksum && !is_whole(bytes) {
        return Err(broken("checksum mismatch".to_owned()));
    }
    migrate(dir, found, &mut json);
    let meta: Meta = serde_json::from_value(json).map_err(|error| broken(error.to_string()))?;
    if meta.state.is_joining() != (meta.node_id == NodeId::new(0)) {
        return Err(broken(format!("node id {} is invalid in state {:?}", meta.node_id, meta.state)));
    }
    if meta.incarnation == 0 {
        return Err(broken("incarnation is 0".to_owned()));
    }
    Ok(meta)
}

#[cfg(test)]
mod tests;
