//! Reading a file back from the disk before it is believed.
//!
//! Even after a successful sync the disk may hold something else, and the page cache would hide that. So the cache is
//! dropped first, and every block is read. Checksums only show that the disk holds what was written: whether that is the
//! state, the store must judge ([`CheckLines`]).

use std::fmt;
use std::path::PathBuf;

use lograft_os::{Os, ReadFile};

use super::error::SnapshotError;
use super::file::{SnapshotBlock, SnapshotFile};
use super::format::SnapshotId;
use super::writer::Progress;

/// Judges the lines of the state as they are read back: gets each block of the file in order, and `None` after the last.
pub type CheckLines<O> =
    Box<dyn FnMut(&SnapshotFile<O>, Option<SnapshotBlock>) -> Result<(), SnapshotError> + Send>;

/// Reads a file back, one block a step.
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

    /// Does the next step. It is done once the disk is known to hold what it must.
    ///
    /// # Errors
    /// If the disk fails, or does not hold what it must.
    pub(super) fn step(&mut self) -> Result<Progress<O>, SnapshotError> {
        match std::mem::replace(&mut self.stage, ReadBackStage::Ended) {
            ReadBackStage::Open => {
                let io = |action| SnapshotError::io(action, &self.path);
                let cached = self.os.open(&self.path).map_err(io("open"))?;
                cached.sync_and_drop_cache().map_err(io("sync"))?;
                let file = SnapshotFile::open(&self.os, &self.path, None)?;
                if (file.id(), file.size_bytes()) != (self.id, self.size_bytes) {
                    return Err(file.corrupt("it is another file than it must be"));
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
            ReadBackStage::Ended => unreachable!("nothing is read back after the end or a failure"),
        }
    }
}
