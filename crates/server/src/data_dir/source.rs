//! The source of a backup: a file, stdin, or a named pipe, each of which may be compressed or encrypted.
//!
//! A snapshot is read from its end first, so any but a plain file is spooled to a temporary file. That file is
//! unlinked at once, so it disappears however the process exits.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use lograft_continuous_backup::keys::Keys;
use lograft_os::descriptors::{anonymous_file, path_of};
use lograft_os::{Os, ReadFile};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotError, SnapshotFile, has_snapshot_prefix};

use crate::data_dir::archive::{ArchiveError, Unpacked};

/// The name that stands for stdin.
pub const STDIN: &str = "-";

/// A backup cannot be made available as a seekable file.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The backup cannot be opened, read or unpacked.
    #[error("cannot read {name}: {source}")]
    Unreadable {
        /// The source's name.
        name: PathBuf,
        /// The operating system's error, or one that holds an [`ArchiveError`].
        source: io::Error,
    },
    /// The backup cannot be copied to a temporary file.
    #[error(
        "cannot copy {name} to a temporary file in {dir}: {source}; set TMPDIR to a directory with more space"
    )]
    Spool {
        /// The source's name.
        name: PathBuf,
        /// The directory of temporary files.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A backup as a seekable file. See the [module](self).
#[derive(Debug)]
pub(crate) struct Source {
    /// The path to open: the file itself, or the spooled copy.
    pub(crate) path: PathBuf,
    /// The source's name in error messages.
    pub(crate) name: PathBuf,
    /// Whether the contents start like a Lograft snapshot.
    pub(crate) has_snapshot_prefix: bool,
    /// Holds the temporary copy open, because `path` refers to its file descriptor.
    _spool: Option<File>,
}

impl Source {
    /// Resolves `file`. A compressed file, a named pipe, or stdin if `file` is `-`, is read to its end into a temporary
    /// file.
    pub(crate) fn new(file: &Path, keys: &Keys) -> Result<Self, SourceError> {
        Self::with_spool_dir(file, keys, std::env::temp_dir)
    }

    /// Like [`Self::new`], but keeps the temporary file out of memory, which a restore may need for the state. Unless
    /// the operator has chosen a directory, the disk of `data_dir` stands in for an unsuitable one.
    pub(crate) fn for_restore(file: &Path, keys: &Keys, data_dir: &Path) -> Result<Self, SourceError> {
        Self::with_spool_dir(file, keys, || {
            let usual = std::env::temp_dir();
            if std::env::var_os("TMPDIR").is_some() || is_writable_disk(&usual) {
                return usual;
            }
            // The data directory may not exist yet.
            let data_dir = Path::new(".").join(data_dir);
            data_dir.ancestors().find(|dir| is_writable_disk(dir)).map_or(usual, Path::to_owned)
        })
    }

    fn with_spool_dir(
        file: &Path,
        keys: &Keys,
        spool_dir: impl FnOnce() -> PathBuf,
    ) -> Result<Self, SourceError> {
        let from_stdin = file.as_os_str() == STDIN;
        let name = if from_stdin { PathBuf::from("stdin") } else { file.to_owned() };
        let is_pipe = from_stdin || fs::metadata(file).is_ok_and(|found| found.file_type().is_fifo());
        let unpacked = match (from_stdin, is_pipe) {
            (true, _) => Unpacked::new(io::stdin(), keys),
            (false, true) => File::open(file).and_then(|pipe| Unpacked::new(pipe, keys)),
            (false, false) => {
                HostOs.open(file).and_then(|file| Unpacked::new(Sequential { file, offset: 0 }, keys))
            }
        };
        let unpacked = unpacked.map_err(|source| SourceError::Unreadable { name: name.clone(), source })?;
        let has_snapshot_prefix = has_snapshot_prefix(&unpacked.head);
        if !is_pipe && !unpacked.is_packed {
            return Ok(Self { path: file.to_owned(), name, has_snapshot_prefix, _spool: None });
        }
        let dir = spool_dir();
        match spool(&dir, &mut unpacked.into_reader()) {
            Ok(spool) => {
                let path = path_of(&spool);
                Ok(Self { path, name, has_snapshot_prefix, _spool: Some(spool) })
            }
            Err(source) if ArchiveError::of(&source).is_some() => {
                Err(SourceError::Unreadable { name, source })
            }
            Err(source) => Err(SourceError::Spool { name, dir, source }),
        }
    }

    /// Opens the source as a snapshot, which stays readable after `self` is dropped.
    pub(crate) fn open(&self) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        SnapshotFile::open_as(&HostOs, &self.path, &self.name, None)
    }
}

/// Reads a file from its start through [`HostOs`], which the simulator replaces.
struct Sequential<F> {
    file: F,
    offset: u64,
}

impl<F: ReadFile> io::Read for Sequential<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = self.file.size_bytes()?.saturating_sub(self.offset);
        let bytes = usize::try_from(left).map_or(buffer.len(), |left| left.min(buffer.len()));
        self.file.read_at(self.offset, &mut buffer[..bytes])?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}

fn is_writable_disk(dir: &Path) -> bool {
    !lograft_os::file_system::is_in_memory(dir) && unlinked_file(dir).is_ok()
}

fn unlinked_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("lograft-backup-{:016x}", rand::random::<u64>()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// Copies all input to an unlinked temporary file in `dir`.
fn spool(dir: &Path, from: &mut impl io::Read) -> io::Result<File> {
    let mut file = match unlinked_file(dir) {
        Ok(file) => file,
        // A container may have no directory for temporary files.
        Err(_) if std::env::var_os("TMPDIR").is_none() => anonymous_file()?,
        Err(error) => return Err(error),
    };
    io::copy(from, &mut file)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted_node::snapshot_file;

    #[test]
    fn a_piped_backup_can_be_read_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let temporary = tempfile::tempdir().unwrap();
        let file = snapshot_file(dir.path(), 3000, 1000);
        let spool = spool(temporary.path(), &mut File::open(file.path()).unwrap()).unwrap();
        assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0);
        let path = path_of(&spool);
        let source =
            Source { path, name: PathBuf::from("stdin"), has_snapshot_prefix: true, _spool: Some(spool) };
        let opened = source.open().unwrap();
        drop(source);
        assert_eq!((opened.id(), opened.path()), (file.id(), Path::new("stdin")));
        opened.verify().unwrap();
    }
}
