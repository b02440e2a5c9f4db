//! Moves the files of a member that the cluster has replaced into a subdirectory, so that the node can join again.
//!
//! The data directory itself stays, because it may be a mount point. So do its lock, and all files that are not the
//! node's data, such as certificates, audit logs and etcd's files.
//!
//! 1. Copy the metadata to `replaced-<id>.partial`. After a crash or an error, the node still has its old identity.
//! 2. Replace `meta.json` with that of a joining node. From now on, the next start continues with the following step.
//! 3. Move the other files, and rename the subdirectory to `replaced-<id>`. It is then a complete data directory.
//!
//! `meta.json` exists throughout, so the directory never looks like a new one, which could bootstrap a cluster.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{HostOs, Os, file_system};
use lograft_types::NodeId;
use tracing::warn;

use super::{
    Directory, DirectoryError, LOCK_FILE, META_COPY_FILE, META_FILE, Meta, encode_meta, is_data_file,
};
use crate::set_aside::REPLACED_PREFIX as PREFIX;

const PARTIAL_SUFFIX: &str = ".partial";

impl Directory {
    /// Moves the node's data to `replaced-<id>`, and makes this the directory of an empty node with a new
    /// `incarnation`, which may only join. No thread may still write to the files. The change is durable on return.
    ///
    /// # Errors
    /// Fails on any I/O error. The next [`Self::open`] then finds the old identity with all its files, or the new one.
    ///
    /// # Panics
    /// Panics if the directory is not initialized.
    pub fn set_aside(&mut self, incarnation: u64) -> Result<(), DirectoryError> {
        self.check_identity()?;
        let old = self.meta.as_ref().expect("the directory should be initialized");
        let new = successor(old, incarnation);
        begin(&HostOs, &self.path, old, &new).map_err(|source| self.move_error(source))?;
        self.meta = Some(new);
        self.finish_setting_aside()
    }

    /// Whether the data directory `path` has files that were [set aside](Self::set_aside).
    pub fn has_replaced_files(path: &Path) -> bool {
        HostOs.list(path).is_ok_and(|names| names.iter().any(|name| name.starts_with(PREFIX)))
    }

    /// Returns the name and the size in bytes of each complete directory that was set aside in `path`.
    pub fn replaced_dirs(path: &Path) -> Vec<(String, u64)> {
        let mut dirs = Vec::new();
        for name in HostOs.list(path).unwrap_or_default() {
            if name.starts_with(PREFIX)
                && !name.ends_with(PARTIAL_SUFFIX)
                && let Some(usage) = file_system::usage(&path.join(&name))
            {
                dirs.push((name, usage.dir_bytes));
            }
        }
        dirs.sort_unstable();
        dirs
    }

    pub(super) fn finish_setting_aside(&self) -> Result<(), DirectoryError> {
        let Some(meta) = &self.meta else { return Ok(()) };
        finish(&HostOs, &self.path, meta).map_err(|source| self.move_error(source))
    }

    /// Fails if the directory has new metadata, but may still have old files.
    pub(super) fn check_not_setting_aside(&self) -> Result<(), DirectoryError> {
        let former = self.meta.as_ref().and_then(id_to_move);
        if former.is_some_and(|id| HostOs.exists(&partial_path(&self.path, id))) {
            let why = "the node was interrupted while it moved its files aside: start it once";
            let source = io::Error::other(why);
            return Err(DirectoryError::Io { action: "inspect", path: self.path.clone(), source });
        }
        Ok(())
    }

    fn move_error(&self, source: io::Error) -> DirectoryError {
        DirectoryError::Io {
            action: "set aside the replaced member's files in",
            path: self.path.clone(),
            source,
        }
    }
}

/// Returns the metadata of the empty node that follows `old`, and knows the same peers.
fn successor(old: &Meta, incarnation: u64) -> Meta {
    let mut members = old.peers.as_ref().unwrap_or(&old.members).clone();
    members.retain(|member| member.name != old.name);
    Meta { members, former_node_id: Some(old.node_id), ..Meta::new(&old.name, incarnation) }
}

/// The id whose files may remain to be moved. Once the node has joined, all files are its own.
fn id_to_move(meta: &Meta) -> Option<NodeId> {
    if meta.state.is_joining() { meta.former_node_id } else { None }
}

fn partial_path(dir: &Path, id: NodeId) -> PathBuf {
    dir.join(format!("{PREFIX}{id}{PARTIAL_SUFFIX}"))
}

fn begin<O: Os>(os: &O, dir: &Path, old: &Meta, new: &Meta) -> io::Result<()> {
    let partial = partial_path(dir, old.node_id);
    os.make_dir(&partial)?;
    os.write_file(&partial.join(LOCK_FILE), &[])?;
    os.write_file_atomically(&partial.join(META_FILE), &encode_meta(old)?)?;

    os.write_file_atomically(&dir.join(META_FILE), &encode_meta(new)?)
}

fn finish<O: Os>(os: &O, dir: &Path, meta: &Meta) -> io::Result<()> {
    let Some(id) = id_to_move(meta) else { return Ok(()) };
    // A process that was killed may have left its last rename unsynced.
    let partial = partial_path(dir, id);
    if !os.exists(&partial) {
        return os.sync_dir(dir);
    }
    let sync = || os.sync_dir(&partial).and_then(|()| os.sync_dir(dir));
    sync()?;

    let mut names = os.list(dir)?;
    names.retain(|name| is_data_file(name) && name != META_FILE);
    // The copy goes first. It would revive the old identity if `meta.json` became corrupt.
    names.sort_by_key(|name| name != META_COPY_FILE);
    for name in names {
        os.rename(&dir.join(&name), &partial.join(&name))?;
        sync()?;
    }

    let kept = unused_path(os, dir, id);
    os.rename(&partial, &kept)?;
    os.sync_dir(dir)?;
    warn!(kept = %kept.display(), "set aside the files of a replaced member; the node no longer needs them");
    Ok(())
}

/// The plain name is taken if an operator has copied the same files back.
fn unused_path<O: Os>(os: &O, dir: &Path, id: NodeId) -> PathBuf {
    let mut path = dir.join(format!("{PREFIX}{id}"));
    let mut number = 1;
    while os.exists(&path) {
        number += 1;
        path = dir.join(format!("{PREFIX}{id}-{number}"));
    }
    path
}

#[cfg(test)]
mod tests;
