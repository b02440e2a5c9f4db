//! The receiving side of a backup: the file appears atomically, complete or not at all.
//!
//! The bytes go to a temporary file next to the target. It gets its final name once its contents are checked and
//! durable. An existing file is never overwritten.
//!
//! Caveats: a process that is killed leaves its temporary file, which the next backup to the same name replaces.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use lograft_continuous_backup::keys::{Keys, Sealed};
use lograft_os::{Os, ReadFile};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotError, SnapshotFile};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use lograft_actor::snapshot_files::load_threads;

use super::source::Source;

/// The suffix of the temporary file's name.
const TEMPORARY_SUFFIX: &str = ".lograft-tmp";

/// An error while receiving a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The target file already exists.
    #[error("{path} exists: a backup never replaces a file; choose another name")]
    Exists {
        /// The existing target file.
        path: PathBuf,
    },
    /// Another process is writing a backup to the same path.
    #[error("another process is writing {path}")]
    InUse {
        /// The temporary file.
        path: PathBuf,
    },
    /// The target path has no file name, or ends with a slash.
    #[error("{path} is not a valid file name")]
    NoName {
        /// The target path as given.
        path: PathBuf,
    },
    /// The disk does not have enough space.
    #[error("the backup needs {size_bytes} bytes, but the disk of {path} has only {free_bytes} bytes left")]
    NoSpace {
        /// The target file of the backup.
        path: PathBuf,
        /// The size of the backup.
        size_bytes: u64,
        /// The free space on the target's file system.
        free_bytes: u64,
    },
    /// Parts of the file are missing or out of order.
    #[error("incomplete backup: {reason}")]
    Broken {
        /// Which part is missing or out of order.
        reason: String,
    },
    /// The received file is not a valid snapshot.
    #[error("the received data is not a valid backup: {0}")]
    Invalid(SnapshotError),
    /// A file operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The failed operation, such as `create` or `sync`.
        action: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Checks that all parts of a file arrive, in order and without gaps.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartSequence {
    bytes: u64,
    size_bytes: Option<u64>,
}

impl PartSequence {
    /// How many bytes have arrived.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Records the next part of a file whose total size is `size_bytes`.
    ///
    /// # Errors
    /// [`BackupError::Broken`] if the part is empty, out of order, or inconsistent with the file's size.
    pub fn add(&mut self, offset: u64, bytes: usize, size_bytes: u64) -> Result<(), BackupError> {
        let size = *self.size_bytes.get_or_insert(size_bytes);
        let end = offset.checked_add(bytes as u64);
        let fits = offset == self.bytes && size == size_bytes && end.is_some_and(|end| end <= size);
        if !fits || bytes == 0 {
            let next = self.bytes;
            let reason = format!(
                "got a chunk of {bytes} bytes at offset {offset} of a {size_bytes}-byte file, but expected a \
                 non-empty chunk at offset {next} within a {size}-byte file"
            );
            return Err(BackupError::Broken { reason });
        }
        self.bytes += bytes as u64;
        Ok(())
    }

    /// Checks that the whole file has arrived.
    ///
    /// # Errors
    /// [`BackupError::Broken`] if bytes are missing.
    pub fn finish(&self) -> Result<(), BackupError> {
        match self.size_bytes {
            Some(size) if size == self.bytes => Ok(()),
            Some(size) => {
                Err(BackupError::Broken { reason: format!("received {} of {size} bytes", self.bytes) })
            }
            None => Err(BackupError::Broken { reason: "no data was received".to_owned() }),
        }
    }
}

/// A backup that is being received. If it is dropped before [`Self::finish`], it removes its temporary file.
pub struct IncomingBackup {
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    keys: Keys,
    /// Writes to `file`, until the backup is finished.
    writer: Option<Sealed<File>>,
    arrived: PartSequence,
    is_finished: bool,
}

impl IncomingBackup {
    /// Creates and locks the temporary file for a backup to `path`. The parent directory must exist.
    ///
    /// # Errors
    /// Fails if `path` is not a file name, already exists or is in use, or on an I/O error. No file is left behind.
    pub fn create(path: &Path, keys: Keys) -> Result<Self, BackupError> {
        // A slash at the end names a directory.
        let name = path.file_name().filter(|_| !path.as_os_str().as_bytes().ends_with(b"/"));
        let Some(name) = name else { return Err(BackupError::NoName { path: path.to_owned() }) };
        refuse_existing(path)?;
        let mut temporary = name.to_owned();
        temporary.push(TEMPORARY_SUFFIX);
        let temporary = path.with_file_name(temporary);
        // Truncate the file only after locking it: another process may be writing it.
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&temporary);
        let file = file.map_err(io_error("create", &temporary))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(BackupError::InUse { path: temporary }),
            Err(TryLockError::Error(source)) => {
                return Err(BackupError::Io { action: "lock", path: temporary, source });
            }
        }
        // Check again: another process may have renamed this temporary file to `path` before the lock was acquired.
        refuse_existing(path)?;
        let arrived = PartSequence::default();
        let mut incoming =
            Self { path: path.to_owned(), temporary, file, keys, writer: None, arrived, is_finished: false };
        incoming.file.set_len(0).map_err(io_error("write", &incoming.temporary))?;
        let writer = incoming.file.try_clone().and_then(|file| incoming.keys.seal(file));
        incoming.writer = Some(writer.map_err(io_error("write", &incoming.temporary))?);
        Ok(incoming)
    }

    /// How many bytes have arrived.
    pub fn bytes(&self) -> u64 {
        self.arrived.bytes()
    }

    /// Writes the next part of a backup whose total size is `size_bytes`.
    ///
    /// # Errors
    /// Fails if the part is out of order, the disk lacks space for the backup, or the write fails.
    pub fn add(&mut self, offset: u64, bytes: &[u8], size_bytes: u64) -> Result<(), BackupError> {
        let is_first = self.arrived.bytes() == 0;
        self.arrived.add(offset, bytes.len(), size_bytes)?;
        if is_first {
            let dir = parent_of(&self.path);
            let free_bytes = HostOs.free_bytes(dir).map_err(io_error("examine", dir))?;
            if free_bytes < size_bytes {
                return Err(BackupError::NoSpace { path: self.path.clone(), size_bytes, free_bytes });
            }
        }
        let writer = self.writer.as_mut().expect("the backup should not be finished");
        writer.write_all(bytes).map_err(io_error("write", &self.temporary))?;
        lograft_os::file_system::start_writeback(&self.file);
        Ok(())
    }

    /// Reads the whole file back from the disk, verifies it, and durably renames it to its final name.
    ///
    /// # Errors
    /// Fails if the backup is incomplete or corrupt, the target exists, or on an I/O error. Removes the temporary file.
    pub fn finish(self) -> Result<SnapshotFile<HostOs>, BackupError> {
        self.install(|path| {
            let file = SnapshotFile::open(&HostOs, path, None).map_err(BackupError::Invalid)?;
            lograft_node::verify(&file, load_threads()).map_err(BackupError::Invalid)?;
            Ok(file)
        })
    }

    /// Like [`Self::finish`], for a snapshot in etcd's format.
    ///
    /// # Errors
    /// See [`Self::finish`].
    pub fn finish_etcd(self) -> Result<(), BackupError> {
        self.install(|path| {
            lograft_etcd_files::check_sha256(path)
                .map_err(|error| BackupError::Broken { reason: error.to_string() })
        })
    }

    fn install<T>(mut self, verify: impl FnOnce(&Path) -> Result<T, BackupError>) -> Result<T, BackupError> {
        self.arrived.finish()?;
        let writer = self.writer.take().expect("the backup should not be finished");
        writer.finish().map_err(io_error("write", &self.temporary))?;
        self.file.sync_all().map_err(io_error("sync", &self.temporary))?;
        let cached = HostOs.open(&self.temporary).map_err(io_error("open", &self.temporary))?;
        cached.sync_and_drop_cache().map_err(io_error("sync", &self.temporary))?;
        let source = Source::new(&self.temporary, &self.keys)
            .map_err(|error| BackupError::Broken { reason: error.to_string() })?;
        let file = verify(&source.path)?;
        rename_without_replacing(&self.temporary, &self.path)?;
        self.is_finished = true;
        let dir = parent_of(&self.path);
        HostOs.sync_dir(dir).map_err(io_error("sync", dir))?;
        Ok(file)
    }
}

impl Drop for IncomingBackup {
    fn drop(&mut self) {
        if !self.is_finished {
            // Ignore the error: the next backup to the same path replaces a leftover temporary file.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

fn refuse_existing(path: &Path) -> Result<(), BackupError> {
    // A dangling symbolic link counts as an existing file.
    match fs::symlink_metadata(path) {
        Ok(_) => Err(BackupError::Exists { path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(BackupError::Io { action: "examine", path: path.to_owned(), source }),
    }
}

fn rename_without_replacing(from: &Path, to: &Path) -> Result<(), BackupError> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::EXIST) => Err(BackupError::Exists { path: to.to_owned() }),
        // Some network file systems do not support a rename that fails if the target exists. Fall back to a separate
        // existence check and a plain rename.
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS | rustix::io::Errno::NOTSUP) => {
            refuse_existing(to)?;
            fs::rename(from, to).map_err(io_error("rename", from))
        }
        Err(error) => Err(io_error("rename", from)(error.into())),
    }
}

/// Returns the parent directory of `path`, or `.` for a bare file name.
pub(crate) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    move |source| BackupError::Io { action, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests;
