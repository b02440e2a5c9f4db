//! Verifies a snapshot by reading it back from the disk before it is used.
//!
//! Even after a successful sync the disk may hold something else, and the page cache would hide that. So the cache is
//! dropped first, and every block is read. Checksums only show that the disk holds what was written: the store must
//! check that the lines match the state ([`CheckLines`]).

use std::fmt;
use std::path::PathBuf;

use lograft_os::{Os, ReadFile};

use super::error::SnapshotError;
use super::file::{SnapshotBlock, SnapshotFile};
use super::format::SnapshotId;
use super::writer::Progress;

/// Validates the state lines during read-back. Called with each block in order, and with `None` after the last.
pub type CheckLines<O> =
    Box<dyn FnMut(&SnapshotFile<O>, Option<SnapshotBlock>) -> Result<(), SnapshotError> + Send>;

/// Reads a snapshot back from the disk, one block per step.
pub(super) struct ReadBack<O: Os> {
    os: O,
    path: PathBuf,
    /// The id that the file must have.
    id: SnapshotId,
    size_bytes: u64,
    check: CheckLines<O>,
    stage: ReadBackStage<O>,
}

#[derive(Debug)]
enum ReadBackStage<O: Os> {
    Open,
    Block { file: SnapshotFile<O>, next: usize },
    Ended,
}

impl<O: Os> fmt::Debug for ReadBack<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, stage, .. } = self;
        f.debug_struct("ReadBack").field("path", path).field("stage", stage).finish_non_exhaustive()
    }
}

impl<O: Os> ReadBack<O> {
    pub(super) const fn new(
        os: O,
        path: PathBuf,
        id: SnapshotId,
        size_bytes: u64,
        check: CheckLines<O>,
    ) -> Self {
        Self { os, path, id, size_bytes, check, stage: ReadBackStage::Open }
    }

    /// Runs the next read-back step. Returns [`Progress::Done`] once the whole snapshot is verified.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the snapshot is corrupt or not the expected one.
    pub(super) fn step(&mut self) -> Result<Progress<O>, SnapshotError> {
        match std::mem::replace(&mut self.stage, ReadBackStage::Ended) {
            ReadBackStage::Open => {
                let io = |action| SnapshotError::io(action, &self.path);
                let cached = self.os.open(&self.path).map_err(io("open"))?;
                cached.sync_and_drop_cache().map_err(io("sync"))?;
                let file = SnapshotFile::open(&self.os, &self.path, None)?;
                if (file.id(), file.size_bytes()) != (self.id, self.size_bytes) {
                    return Err(file.corrupt(
                        "the snapshot read back from disk has a different id or size than was written",
                    ));
                }
                self.stage = ReadBackStage::Block { file, next: 0 };
                Ok(Progress::More { bytes: 0 })
            }
            ReadBackStage::Block { file, next } if next == file.blocks() => {
                (self.check)(&file, None)?;
                Ok(Progress::Done(file))
            }
            ReadBackStage::Block { file, next } => {
                let block = file.read_block(next)?;
                let bytes = block.lines.len() as u64;
                (self.check)(&file, Some(block))?;
                self.stage = ReadBackStage::Block { file, next: next + 1 };
                Ok(Progress::More { bytes })
            }
            ReadBackStage::Ended => unreachable!(
                "step() was called on a snapshot verification that has already finished or failed"
            ),
        }
    }
}
