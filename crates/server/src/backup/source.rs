//! Where a backup is read from: a file, stdin, or a pipe with a name.
//!
//! A database file is read at its end first, so what comes through a pipe goes to a temporary file. That file has no name,
//! so nothing is left of it, however the process ends.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotError, SnapshotFile};

/// The name that stands for stdin.
pub const STDIN: &str = "-";

/// What came through a pipe cannot be kept.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot copy {name} to a temporary file in {dir}: {source}: set TMPDIR to a directory with more space"
)]
pub struct PipeError {
    /// What messages call the pipe.
    name: PathBuf,
    dir: PathBuf,
    source: io::Error,
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Source {
    /// Where it can be opened.
    pub(crate) path: PathBuf,
    /// What messages call it.
    pub(crate) name: PathBuf,
    /// Keeps `path` valid.
    _spool: Option<File>,
}

impl Source {
    /// The file of this name. From a pipe, or from stdin if the name is `-`, it takes all that comes.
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

    /// Opens it as a database file, which stays open when this is dropped.
    pub(crate) fn open(&self) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        SnapshotFile::open_as(&HostOs, &self.path, &self.name, None)
    }
}

/// Copies everything to a file in `dir` that has no name any more.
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
