//! Keeps the latest corrupt file of each kind in the data directory, for analysis. A node never reads these files.

use std::io;
use std::path::{Path, PathBuf};

use lograft_os::{Os, ReadFile};

/// Evidence is kept only if the disk has free space for this many files of its size.
const FREE_FACTOR: u64 = 4;

/// A kind of evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// A log segment.
    Segment,
    /// A snapshot.
    Snapshot,
    /// The state in memory, as the lines of a snapshot.
    State,
}

impl Evidence {
    const fn file_name(self) -> &'static str {
        match self {
            Self::Segment => "segment.corrupt",
            Self::Snapshot => "snapshot.corrupt",
            Self::State => "state.corrupt",
        }
    }

    /// Where to keep `size_bytes` of this evidence; `None` if the disk cannot spare them.
    pub fn path<O: Os>(self, os: &O, dir: &Path, size_bytes: u64) -> Option<PathBuf> {
        os.free_bytes(dir)
            .is_ok_and(|free| free / FREE_FACTOR >= size_bytes)
            .then(|| dir.join(self.file_name()))
    }

    /// Durably removes the evidence of every kind.
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub fn remove_all<O: Os>(os: &O, dir: &Path) -> io::Result<()> {
        for kind in [Self::Segment, Self::Snapshot, Self::State] {
            match os.remove(&dir.join(kind.file_name())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed?,
            }
        }
        os.sync_dir(dir)
    }

    /// Durably takes the file at `path`, in `dir`, out of use: it becomes the evidence of this kind, or is removed.
    ///
    /// # Errors
    /// Fails on any I/O error.
    pub fn quarantine<O: Os>(self, os: &O, dir: &Path, path: &Path) -> io::Result<()> {
        let size_bytes = os.open(path)?.size_bytes()?;
        match self.path(os, dir, size_bytes) {
            Some(kept) => os.rename(path, &kept)?,
            None => os.remove(path)?,
        }
        os.sync_dir(dir)
    }
}
