//! What a node that was started as etcd keeps at etcd's paths.
//!
//! Start scripts take a missing `member/snap/db` for a lost disk, and run `etcdctl backup`, which needs a log. etcd
//! itself must fail to start here, instead of serving an empty or outdated store. So both are stubs.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{HostOs, Os, ReadFile};

use crate::set_aside::ETCD_SEGMENT_SUFFIX;
use crate::{Directory, DirectoryError, ETCD_SNAP_DIR, MEMBER_DIR};

/// The default directory of etcd's log, in its [`MEMBER_DIR`].
pub const WAL_DIR: &str = "wal";
/// etcd's database, in its [`MEMBER_DIR`].
pub const DATABASE_FILE: &str = "snap/db";

const EXPLANATION: &[u8] =
    b"This is a data directory of Lograft. This file has no data, and a copy of it is no backup.\n\
    Keep it: it prevents etcd from starting here. For a backup, run `etcdctl snapshot save`.\n\
    To go back to etcd, restore such a snapshot into an empty directory.\n";

/// A database of etcd has several pages of this size.
const PAGE_BYTES: u64 = 4096;

const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

/// A log of etcd with three empty records: checksum, metadata and snapshot. etcd refuses it, because it has no member
/// id.
const STUB_LOG: &[u8] = b"\x04\0\0\0\0\0\0\x84\x08\x04\x10\0\0\0\0\0\
                          \x04\0\0\0\0\0\0\x84\x08\x01\x10\0\0\0\0\0\
                          \x04\0\0\0\0\0\0\x84\x08\x05\x10\0\0\0\0\0";

/// What is at the path of etcd's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Database {
    /// No file.
    Missing,
    /// A file that is too short for etcd. The text is not compared, so that its corruption stops no node.
    Stub,
    /// A file that may have etcd's data.
    Etcd,
}

impl Database {
    /// Examines etcd's [`MEMBER_DIR`].
    pub fn find(member_dir: &Path) -> Self {
        let path = member_dir.join(DATABASE_FILE);
        if !HostOs.exists(&path) {
            return Self::Missing;
        }
        match HostOs.open(&path).and_then(|file| file.size_bytes()) {
            Ok(1..PAGE_BYTES) => Self::Stub,
            Ok(_) | Err(_) => Self::Etcd,
        }
    }
}

/// Writes the stubs, unless they exist.
///
/// # Errors
/// Fails on any I/O error. The next call continues.
pub fn update(directory: &Directory) -> Result<(), DirectoryError> {
    let dir = directory.path();
    write_stubs(dir).map_err(|source| DirectoryError::Io { action: "write", path: blocked_path(dir), source })
}

/// Puts a file where etcd needs a directory, unless that path exists.
///
/// # Errors
/// Fails on any I/O error.
pub fn block(dir: &Path) -> io::Result<()> {
    let path = blocked_path(dir);
    if HostOs.exists(&path) {
        return Ok(());
    }
    HostOs.write_file_atomically(&path, EXPLANATION)
}

/// Renames the segments of etcd's log, so that no later start replays them over a restored database. They stay in
/// their directory, which may be a mount point.
///
/// # Errors
/// Fails on any I/O error. The next call continues.
pub fn retire_log(wal_dir: &Path) -> io::Result<()> {
    if !HostOs.is_dir(wal_dir) {
        return Ok(());
    }
    let mut names = HostOs.list(wal_dir)?;
    // Oldest first: a log without its end would still be valid.
    names.sort();
    for name in names {
        let path = wal_dir.join(&name);
        if path.extension() == Some("wal".as_ref())
            && HostOs.open(&path)?.size_bytes()? != STUB_LOG.len() as u64
        {
            HostOs.rename(&path, &wal_dir.join(format!("{name}{ETCD_SEGMENT_SUFFIX}")))?;
            HostOs.sync_dir(wal_dir)?;
        }
    }
    Ok(())
}

fn blocked_path(dir: &Path) -> PathBuf {
    dir.join(if dir.ends_with(MEMBER_DIR) { ETCD_SNAP_DIR } else { MEMBER_DIR })
}

fn write_stubs(dir: &Path) -> io::Result<()> {
    let member_dir = if dir.ends_with(MEMBER_DIR) { dir.to_owned() } else { dir.join(MEMBER_DIR) };
    unblock(&member_dir, dir)?;
    // The log comes first, because it stops etcd while `snap` is being replaced.
    write_stub(&member_dir.join(WAL_DIR).join(FIRST_SEGMENT), STUB_LOG)?;
    unblock(&member_dir.join(ETCD_SNAP_DIR), &member_dir)?;
    write_stub(&member_dir.join(DATABASE_FILE), EXPLANATION)
}

/// Removes a file that [`block`] has put at `path`, in `parent`.
fn unblock(path: &Path, parent: &Path) -> io::Result<()> {
    if HostOs.exists(path) && !HostOs.is_dir(path) {
        HostOs.remove(path)?;
        HostOs.sync_dir(parent)?;
    }
    Ok(())
}

fn write_stub(path: &Path, contents: &[u8]) -> io::Result<()> {
    if HostOs.exists(path) {
        return Ok(());
    }
    HostOs.make_dir(path.parent().expect("a stub should be in a directory"))?;
    HostOs.write_file_atomically(path, contents)
}
