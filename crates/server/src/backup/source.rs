//! The source of a backup: a file, stdin, or a named pipe.
//!
//! A snapshot is read from its end first, so piped input is spooled to a temporary file. That file is unlinked at once,
//! so it disappears however the process exits.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotError, SnapshotFile};

/// The name that stands for stdin.
pub const STDIN: &str = "-";

/// A piped backup cannot be copied to a temporary file.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot copy {name} to a temporary file in {dir}: {source}; set TMPDIR to a directory with more space"
)]
pub struct PipeError {
    /// The pipe's name in error messages.
    name: PathBuf,
    dir: PathBuf,
    source: io::Error,
}

/// A backup as a seekable file. See the [module](self).
#[derive(Debug)]
pub(crate) struct Source {
    /// The path to open: the file itself, or the spooled copy of a pipe.
    pub(crate) path: PathBuf,
    /// The source's name in error messages.
    pub(crate) name: PathBuf,
    /// Holds the temporary copy of piped input open, because `path` refers to its file descriptor.
    _spool: Option<File>,
}

impl Source {
    /// Resolves `file`. A named pipe, or stdin if `file` is `-`, is read to its end into a temporary file.
    pub(crate) fn new(file: &Path) -> Result<Self, PipeError> {
        let from_stdin = file.as_os_str() == STDIN;
        let is_pipe = || fs::metadata(file).is_ok_and(|found| found.file_type().is_fifo());
        if !from_stdin && !is_pipe() {
            return Ok(Self { path: file.to_owned(), name: file.to_owned(), _spool: None });
        }
        let name = if from_stdin { PathBuf::from("stdin") } else { file.to_owned() };
        let dir = std::env::temp_dir();
        let spooled = if from_stdin {
            spool(&dir, &mut io::stdin().lock())
        } else {
            File::open(file).and_then(|mut pipe| spool(&dir, &mut pipe))
        };
        match spooled {
            Ok(spool) => {
                let path = PathBuf::from(format!("/proc/self/fd/{}", spool.as_raw_fd()));
                Ok(Self { path, name, _spool: Some(spool) })
            }
            Err(source) => Err(PipeError { name, dir, source }),
        }
    }

    /// Opens the source as a snapshot, which stays readable after `self` is dropped.
    pub(crate) fn open(&self) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        SnapshotFile::open_as(&HostOs, &self.path, &self.name, None)
    }
}

/// Copies all input to an unlinked temporary file in `dir`.
fn spool(dir: &Path, from: &mut impl io::Read) -> io::Result<File> {
    let path = dir.join(format!("lograft-stdin-{}", std::process::id()));
    let mut file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    io::copy(from, &mut file)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scripted_node::snapshot_file;

    #[test]
    fn a_piped_backup_can_be_read_and_leaves_no_temporary_file() {
        let (dir, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let file = snapshot_file(dir.path(), 3000, 1000);
        let spool = spool(temporary.path(), &mut File::open(file.path()).unwrap()).unwrap();
        assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 0);
        let path = PathBuf::from(format!("/proc/self/fd/{}", spool.as_raw_fd()));
        let source = Source { path, name: PathBuf::from("stdin"), _spool: Some(spool) };
        let opened = source.open().unwrap();
        drop(source);
        assert_eq!((opened.id(), opened.path()), (file.id(), Path::new("stdin")));
        opened.verify().unwrap();
    }
}
