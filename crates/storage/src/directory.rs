//! The data directory: it says which node owns it, and only one process can use it.
//!
//! ```text
//! LOCK                   locked as long as a process uses the directory
//! meta.json              format version, cluster, node, incarnation, members as configured at the first start
//! 000000000000002a.db    a database file, of the entry in its name
//! log.started            the log was begun
//! 0000000000000001.log   the segments of the log
//! restore.started        a restore was begun, and has not written meta.json yet
//! ```
//!
//! A restore first says that it has begun, then writes a database file, and `meta.json` last. No node starts in between,
//! whatever a failed restore has left or removed.
//!
//! Directories are created with mode 0700, files with 0600. `docs/FORMAT.md` has the details.
//!
//! Caveats: the lock holds on this machine only; a directory on a network file system can be opened twice. A
//! complete copy of a directory cannot be told from the original.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::recovery::STARTED_FILE;
use super::segment::{FORMAT_VERSION, segment_id};
use super::snapshot::{SnapshotId, is_temporary, snapshot_index, snapshot_path};
use lograft_os::{HostOs, Lock, Os};
use lograft_types::{ClusterId, Identity, InitialMember, LogIndex, Member, NodeId};

const LOCK_FILE: &str = "LOCK";
const META_FILE: &str = "meta.json";
const RESTORE_FILE: &str = "restore.started";
/// Safe advice for a missing or damaged meta file. An empty directory instead would lose acknowledged writes.
const RESTORE_META: &str = "restore this one file from the newest copy of the directory, and leave all other files as \
                            they are: older ones can lose acknowledged writes";
/// What comes before the checksum in a meta file.
const CHECKSUM_FIELD: &str = ",\n  \"crc32c\": ";
/// The largest meta file: it is read into memory.
const MAX_META_BYTES: usize = 1 << 20;

/// What the directory says about its node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The version of the directory's format: [`FORMAT_VERSION`].
    pub format_version: u32,
    /// The cluster.
    pub cluster_id: ClusterId,
    /// The node.
    pub node_id: NodeId,
    /// The node's name.
    pub name: String,
    /// The random number that identifies this directory: drawn when it is made, never 0.
    pub incarnation: u64,
    /// What the node is in its cluster.
    #[serde(rename = "standing")]
    pub member_state: MemberState,
    /// The index of the configuration entry that added the node; 0 for a first member.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub added_index: LogIndex,
    /// The members as configured at the first start. For a node that has joined: the others, as it was told then.
    pub members: Vec<Member>,
    /// What the first members have told each other before the cluster began: no other data directory can take the place of
    /// one of theirs. For a node that has joined: those of the others, as it was told then.
    #[serde(rename = "founders", default, skip_serializing_if = "Vec::is_empty")]
    pub initial_members: Vec<InitialMember>,
    /// The node has begun its log, and may have promised something in it: without the log, the directory is worthless.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_log: bool,
    /// When the node founded a cluster by itself, in seconds since 1970. Soon after that, it may turn out that its address
    /// belongs to a member of another cluster.
    #[serde(rename = "founded_alone_s", default, skip_serializing_if = "Option::is_none")]
    pub bootstrapped_alone_s: Option<u64>,
    /// The cluster from which the backup came. Its clients may go on with this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<ClusterId>,
    /// Where peers reach the node, if it has told its cluster so since the first start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_url: Option<String>,
    /// The URL at which peers have reached the node, if that was once another one than its cluster knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached_at: Option<String>,
    /// The backup with which the cluster began; `None` if it began empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<SnapshotId>,
    /// The `--initial-cluster-token` with which the node became a member; `None` if it joined without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_token: Option<String>,
}

/// What a node is in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// It asks the members that it was given whether they know it. Its cluster and its id are 0 until it learns them.
    Joining,
    /// One of the first members of a restored cluster. It asks the others whether the cluster may begin.
    Restored,
    /// A member.
    Member,
    /// It founded a cluster by itself at the address of another cluster's member.
    Displaced,
    /// It has learned that it was removed.
    Removed,
    /// The directory lacks what its node has promised: it is an older copy, or its disk has lost writes.
    Outdated,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands out a reference")]
fn is_zero(index: &LogIndex) -> bool {
    *index == LogIndex::ZERO
}

impl Meta {
    /// The node's identity.
    pub fn identity(&self) -> Identity {
        Identity { cluster: self.cluster_id, node: self.node_id }
    }
}

/// Why the directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// Another process uses it.
    #[error("data directory {path} is in use by another process: stop that one, or use another directory")]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// It cannot be created or written.
    #[error("data directory {path} cannot be written ({source}): check its owner and its mode")]
    NotWritable {
        /// The directory.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
    /// The path is not a directory.
    #[error("{path} is not a directory: use another path for the data")]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// It holds something that is not Lograft's.
    #[error(
        "{path} holds {found:?} but no {META_FILE}, so it is not a data directory of lograft: use an empty directory"
    )]
    ForeignContent {
        /// The directory.
        path: PathBuf,
        /// A file that is not Lograft's.
        found: String,
    },
    /// It is not a data directory (only when opened for inspection).
    #[error("{path} is not a data directory of lograft: it holds no {META_FILE}")]
    NoMeta {
        /// The directory.
        path: PathBuf,
    },
    /// It holds a log, but nothing says whose.
    #[error("{path} holds a log but no {META_FILE}: {RESTORE_META}")]
    MetaLost {
        /// The directory.
        path: PathBuf,
    },
    /// A restore was begun, and not finished.
    #[error(
        "{path} holds {found:?} but no {META_FILE}: a restore was not finished; run `lograft restore` again, or use an \
         empty directory"
    )]
    Unfinished {
        /// The directory.
        path: PathBuf,
        /// What the restore has left.
        found: String,
    },
    /// The log is gone.
    #[error(
        "the log of {path} is gone, with the votes and entries that its node has promised to keep: put its files back as they \
         were. If they are lost, and the other members are a majority, give the node up for a new one with `lograft member \
         replace {name}`{}",
        file.as_ref().map_or_else(String::new, |file| format!(
            "; if there are no others, a copy of {} is a backup for `lograft restore`", file.display()
        ))
    )]
    LogLost {
        /// The directory.
        path: PathBuf,
        /// The node's name.
        name: String,
        /// The newest database file that is left.
        file: Option<PathBuf>,
    },
    /// A restore needs an empty directory, and this one is not.
    #[error("{path} is not empty, it holds {found:?}: restore into an empty or a new directory")]
    NotEmpty {
        /// The directory.
        path: PathBuf,
        /// What is in it.
        found: String,
    },
    /// A newer version of the program created it.
    #[error(
        "data directory {path} has format {found}, this program knows formats up to {known}: use a newer lograft"
    )]
    NewerFormat {
        /// The directory.
        path: PathBuf,
        /// Its format.
        found: u64,
        /// The newest that this program knows.
        known: u32,
    },
    /// It has a format that this version no longer reads.
    #[error(
        "data directory {path} has format {found}, and this version reads only format {FORMAT_VERSION}; it was not changed. To \
         move the data, start the cluster with the version that wrote it, run `lograft backup`, and restore that file into \
         an empty directory on every member with this version's `lograft restore`"
    )]
    OlderFormat {
        /// The directory.
        path: PathBuf,
        /// Its format.
        found: u64,
    },
    /// Its meta file cannot be read.
    #[error("{path} is damaged ({reason}): {RESTORE_META}")]
    BrokenMeta {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// It already has an identity.
    #[error(
        "data directory {path} already belongs to node {} of cluster {}: use another directory",
        found.node, found.cluster
    )]
    Initialized {
        /// The directory.
        path: PathBuf,
        /// Whose it is.
        found: Identity,
    },
    /// The disk failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// On which file.
        path: PathBuf,
        /// What the operating system said.
        source: io::Error,
    },
}

/// A data directory that is locked for this process, as long as this value lives.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    meta: Option<Meta>,
    _lock: Lock,
}

impl Directory {
    /// Opens a data directory for a node. Creates it if it is missing.
    ///
    /// # Errors
    /// See [`DirectoryError`]. A refused directory is left as it was.
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        Self::make(path)?;
        check_content(path)?;
        // Before the lock file is created, so that a directory of another format is not changed.
        read_meta(path)?;
        let directory = Self::open_for_writing(path)?;
        // Others are about to learn of this directory: from now on, no restore may begin anew here.
        let mark = path.join(RESTORE_FILE);
        if HostOs.exists(&mark) {
            let removed = HostOs.remove(&mark).and_then(|()| HostOs.sync_dir(path));
            removed.map_err(|source| DirectoryError::Io { action: "remove", path: mark, source })?;
        }
        Ok(directory)
    }

    /// Opens a directory to restore a backup into it, and creates it if it is missing. It may hold nothing but what
    /// an interrupted restore left, even if that was whole. From now on, durably, no node starts there before
    /// [`Self::initialize`].
    ///
    /// # Errors
    /// [`DirectoryError::NotEmpty`], and as [`Self::open`]. A refused directory is left as it was.
    pub fn open_for_restore(path: &Path) -> Result<Self, DirectoryError> {
        Self::check_for_restore(path)?;
        Self::make(path)?;
        let mut directory = Self::open_for_writing(path)?;
        // Another process may have filled it before it was locked.
        Self::check_for_restore(path)?;
        // An empty file needs no room for data, so a full disk has room for it.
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
    /// [`DirectoryError::NotEmpty`], [`DirectoryError::NotADirectory`], and any I/O error.
    pub fn check_for_restore(path: &Path) -> Result<(), DirectoryError> {
        let names = match HostOs.list(path) {
            Ok(names) => names,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(DirectoryError::NotADirectory { path: path.to_owned() });
            }
            Err(source) => return Err(DirectoryError::Io { action: "list", path: path.to_owned(), source }),
        };
        // Without the mark of a restore, a database file is a backup that somebody keeps here.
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
        Self::locked(path, lock)
    }

    /// Opens the data directory of a stopped node to look into it. It is locked, but nothing in it is changed.
    ///
    /// # Errors
    /// See [`DirectoryError`]: [`DirectoryError::InUse`] while the node runs, [`DirectoryError::NoMeta`] if
    /// it is not a data directory.
    pub fn open_for_inspection(path: &Path) -> Result<Self, DirectoryError> {
        let no_meta = || DirectoryError::NoMeta { path: path.to_owned() };
        let lock = HostOs.lock_file(&path.join(LOCK_FILE), false).map_err(|source| match source.kind() {
            io::ErrorKind::WouldBlock => DirectoryError::InUse { path: path.to_owned() },
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => no_meta(),
            _ => DirectoryError::Io { action: "lock", path: path.join(LOCK_FILE), source },
        })?;
        let directory = Self::locked(path, lock)?;
        directory.meta.is_some().then_some(directory).ok_or_else(no_meta)
    }

    fn locked(path: &Path, lock: Lock) -> Result<Self, DirectoryError> {
        Ok(Self { path: path.to_owned(), meta: read_meta(path)?, _lock: lock })
    }

    /// Makes a directory and its missing parents. Each new level is durable when this returns.
    ///
    /// # Errors
    /// [`DirectoryError::NotADirectory`] and [`DirectoryError::NotWritable`].
    pub fn make(path: &Path) -> Result<(), DirectoryError> {
        if HostOs.exists(&path.join(META_FILE)) {
            // The start that wrote it had already made the path durable.
            return Ok(());
        }
        HostOs.make_dir(path).map_err(|source| match source.kind() {
            io::ErrorKind::NotADirectory => DirectoryError::NotADirectory { path: path.to_owned() },
            _ => DirectoryError::NotWritable { path: path.to_owned(), source },
        })
    }

    /// Whether the log of this data directory was begun, so that its node may have promised something.
    pub fn is_begun(path: &Path) -> bool {
        HostOs.exists(&path.join(STARTED_FILE))
    }

    /// Checks that the log is there if it was ever begun. Only a restore leaves a database file without a log.
    ///
    /// # Errors
    /// [`DirectoryError::LogLost`], and any I/O error.
    pub fn check_log(&self) -> Result<(), DirectoryError> {
        let Some(meta) = self.meta.as_ref().filter(|_| !Self::is_begun(&self.path)) else { return Ok(()) };
        let path = self.path.clone();
        let names = HostOs.list(&path);
        let names =
            names.map_err(|source| DirectoryError::Io { action: "list", path: path.clone(), source })?;
        let newest = names.iter().filter_map(|name| snapshot_index(name)).max();
        // A log that was begun a moment before a crash may have segments, and nothing else.
        let has_segments = names.iter().any(|name| segment_id(name).is_some());
        if !has_segments && (meta.has_log || newest.is_some() && meta.restored_from.is_none()) {
            let file = newest.map(|index| snapshot_path(&path, index));
            return Err(DirectoryError::LogLost { path, name: meta.name.clone(), file });
        }
        Ok(())
    }

    /// Records that the log was begun.
    ///
    /// # Errors
    /// Any I/O error.
    ///
    /// # Panics
    /// If the directory has no owner yet.
    pub fn log_begun(&mut self) -> Result<(), DirectoryError> {
        let meta = self.meta.clone().expect("a directory with an owner");
        if meta.has_log { Ok(()) } else { self.write_meta(Meta { has_log: true, ..meta }) }
    }

    /// Whether this is a data directory that some node has begun to use.
    pub fn is_initialized(path: &Path) -> bool {
        HostOs.exists(&path.join(META_FILE))
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What it says about its node; `None` before the first start.
    pub fn meta(&self) -> Option<&Meta> {
        self.meta.as_ref()
    }

    /// Records which node owns the directory: once, before its log is begun. After a crash the record is whole or
    /// missing.
    ///
    /// # Errors
    /// [`DirectoryError::Initialized`] the second time, and any I/O error.
    pub fn initialize(&mut self, meta: Meta) -> Result<(), DirectoryError> {
        if let Some(meta) = &self.meta {
            return Err(DirectoryError::Initialized { path: self.path.clone(), found: meta.identity() });
        }
        self.write_meta(meta)?;
        // If it comes back after a power cut, the restore may be repeated until a node starts here.
        let _ = HostOs.remove(&self.path.join(RESTORE_FILE));
        Ok(())
    }

    /// Replaces the record when the node has become a member, or has learned that it was removed. After a crash the
    /// record is the old one or the new one.
    ///
    /// # Errors
    /// Any I/O error.
    ///
    /// # Panics
    /// If the directory has no owner yet, or another incarnation.
    pub fn update(&mut self, meta: Meta) -> Result<(), DirectoryError> {
        let before = self.meta.as_ref().expect("a directory with an owner");
        assert_eq!(meta.incarnation, before.incarnation, "an incarnation is that of one directory");
        self.write_meta(meta)
    }

    /// Removes a directory whose node was never let into a cluster, so that the one that it took the place of can be put
    /// back. It holds no promise. What cannot be removed stays, such as a file system's own directory.
    pub fn abandon(self) {
        if self.meta.as_ref().is_some_and(|meta| meta.member_state == MemberState::Joining) {
            for name in [META_FILE, LOCK_FILE] {
                let _ = HostOs.remove(&self.path.join(name));
            }
            let _ = HostOs.remove_dir(&self.path);
        }
    }

    fn write_meta(&mut self, meta: Meta) -> Result<(), DirectoryError> {
        let path = self.path.join(META_FILE);
        let write = serde_json::to_vec_pretty(&meta)
            .map_err(io::Error::from)
            .and_then(|json| HostOs.write_file_atomically(&path, &with_checksum(json)));
        write.map_err(|source| DirectoryError::Io { action: "write", path, source })?;
        self.meta = Some(meta);
        Ok(())
    }
}

/// Without a meta file, the directory may hold only what an interrupted first start leaves.
fn check_content(path: &Path) -> Result<(), DirectoryError> {
    let not_readable = |source| DirectoryError::Io { action: "list", path: path.to_owned(), source };
    let names = HostOs.list(path).map_err(not_readable)?;
    if names.iter().any(|name| name == META_FILE) {
        return Ok(());
    }
    let is_data = |name: &String| segment_id(name).is_some() || name == STARTED_FILE;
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

/// Whether an interrupted start may have left this, or every new file system has it.
fn is_startup_leftover(name: &str) -> bool {
    name == LOCK_FILE || name.strip_suffix(".tmp") == Some(META_FILE) || name == "lost+found"
}

/// Whether an interrupted restore may have left this.
fn is_restore_leftover(name: &str) -> bool {
    [RESTORE_FILE, META_FILE].contains(&name) || snapshot_index(name).is_some() || is_temporary(name)
}

fn read_meta(dir: &Path) -> Result<Option<Meta>, DirectoryError> {
    let path = dir.join(META_FILE);
    match HostOs.read_file(&path, MAX_META_BYTES + 1) {
        Ok(bytes) if bytes.len() > MAX_META_BYTES => {
            Err(DirectoryError::BrokenMeta { path, reason: "it is too large".to_owned() })
        }
        Ok(bytes) => parse_meta(dir, &bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(DirectoryError::Io { action: "read", path, source }),
    }
}

/// Adds the checksum of all that comes before it, as the last field.
pub(super) fn with_checksum(mut json: Vec<u8>) -> Vec<u8> {
    let end = b"\n}";
    assert!(json.ends_with(end), "an object on several lines");
    json.truncate(json.len() - end.len());
    let checksum = crc32c::crc32c(&json);
    json.extend_from_slice(CHECKSUM_FIELD.as_bytes());
    json.extend_from_slice(format!("{checksum}\n}}\n").as_bytes());
    json
}

/// Whether the bytes are those that were written.
fn is_whole(json: &[u8]) -> bool {
    let field = CHECKSUM_FIELD.as_bytes();
    let Some(at) = json.windows(field.len()).rposition(|window| window == field) else { return false };
    let (content, rest) = (&json[..at], &json[at + field.len()..]);
    rest == format!("{}\n}}\n", crc32c::crc32c(content)).as_bytes()
}

/// Parses the bytes of the meta file in `dir`.
pub(super) fn parse_meta(dir: &Path, bytes: &[u8]) -> Result<Meta, DirectoryError> {
    let broken = |reason: String| DirectoryError::BrokenMeta { path: dir.join(META_FILE), reason };
    // Check the version first: another format may have another shape.
    let json: serde_json::Value = serde_json::from_slice(bytes).map_err(|error| broken(error.to_string()))?;
    let version = json.get("format_version").and_then(serde_json::Value::as_u64);
    match version {
        None => return Err(broken("it has no format_version".to_owned())),
        Some(found) if found > u64::from(FORMAT_VERSION) => {
            let path = dir.to_owned();
            return Err(DirectoryError::NewerFormat { path, found, known: FORMAT_VERSION });
        }
        Some(0) => return Err(broken("its format_version is 0".to_owned())),
        Some(found) if found < u64::from(FORMAT_VERSION) => {
            return Err(DirectoryError::OlderFormat { path: dir.to_owned(), found });
        }
        Some(_) => {}
    }
    if !is_whole(bytes) {
        return Err(broken("its checksum does not fit".to_owned()));
    }
    let meta: Meta = serde_json::from_value(json).map_err(|error| broken(error.to_string()))?;
    if (meta.member_state == MemberState::Joining) != (meta.node_id == NodeId::new(0)) {
        return Err(broken(format!("node {} with standing {:?}", meta.node_id, meta.member_state)));
    }
    if meta.incarnation == 0 {
        return Err(broken("its incarnation is 0".to_owned()));
    }
    Ok(meta)
}

#[cfg(test)]
mod tests;
