//! Replaces all of a node's files by those of a new directory, after a recovery or a conversion.
//!
//! The data directory itself stays, because it may be a mount point.
//!
//! 1. Link the original files into a subdirectory, which is then a complete data directory.
//! 2. Rename the new directory to `swap.ready`. From now on, the next start continues with the following step.
//! 3. Remove the original files, link the new snapshot, and replace `meta.json`.
//!
//! Until `meta.json` is replaced, it says that there is a log. So no release starts with half of the files.

use std::io;
use std::path::Path;

use lograft_os::{HostOs, Os};

use super::format::LOG_MARKER_FILE;
use super::{Directory, DirectoryError, LOCK_FILE, META_FILE, is_data_file};

const READY_DIR: &str = "swap.ready";

impl Directory {
    /// Replaces this directory's files by those of the directory `new`, which must have no log. Keeps the originals in
    /// `kept`. Both must be on this file system. The directory must be opened again afterwards.
    ///
    /// # Errors
    /// Fails on any I/O error. The next [`Self::open`] then finds all original files, or all new ones.
    pub fn swap_files(&self, new: &Path, kept: &Path) -> Result<(), DirectoryError> {
        let swapped = begin(&HostOs, &self.path, new, kept).and_then(|()| finish(&HostOs, &self.path));
        swapped.map_err(error(&self.path))
    }
}

pub(super) fn error(dir: &Path) -> impl Fn(io::Error) -> DirectoryError {
    move |source| DirectoryError::Io { action: "replace the files in", path: dir.to_owned(), source }
}

/// Fails if the directory may have only some of its files.
pub(super) fn check_finished(dir: &Path) -> Result<(), DirectoryError> {
    if !HostOs.exists(&dir.join(READY_DIR).join(META_FILE)) {
        return Ok(());
    }
    let source = io::Error::other("a recovery or a conversion was interrupted: start the node once");
    Err(DirectoryError::Io { action: "inspect", path: dir.to_owned(), source })
}

fn data_files<O: Os>(os: &O, dir: &Path) -> io::Result<impl Iterator<Item = String>> {
    Ok(os.list(dir)?.into_iter().filter(|name| is_data_file(name)))
}

fn begin<O: Os>(os: &O, dir: &Path, new: &Path, kept: &Path) -> io::Result<()> {
    // An interrupted attempt may have left some links.
    os.remove_tree(kept)?;
    os.make_dir(kept)?;
    os.write_file(&kept.join(LOCK_FILE), &[])?;
    for name in data_files(os, dir)? {
        os.hard_link(&dir.join(&name), &kept.join(&name))?;
    }
    os.sync_dir(kept)?;

    os.remove_tree(&dir.join(READY_DIR))?;
    os.rename(new, &dir.join(READY_DIR))
}

pub(super) fn finish<O: Os>(os: &O, dir: &Path) -> io::Result<()> {
    let ready = dir.join(READY_DIR);
    if !os.exists(&ready) {
        return Ok(());
    }

    // A process that was killed may have left its last rename unsynced.
    os.sync_dir(dir)?;
    if os.exists(&ready.join(META_FILE)) {
        for name in data_files(os, dir)?.filter(|name| name != META_FILE && name != LOG_MARKER_FILE) {
            os.remove(&dir.join(name))?;
        }
        for name in data_files(os, &ready)?.filter(|name| name != META_FILE) {
            os.hard_link(&ready.join(&name), &dir.join(&name))?;
        }
        os.sync_dir(dir)?;
        os.rename(&ready.join(META_FILE), &dir.join(META_FILE))?;
        os.sync_dir(dir)?;
        os.sync_dir(&ready)?;
    }

    if os.exists(&dir.join(LOG_MARKER_FILE)) {
        os.remove(&dir.join(LOG_MARKER_FILE))?;
    }
    os.sync_dir(dir)?;
    os.remove_tree(&ready)
}

#[cfg(test)]
mod tests;
