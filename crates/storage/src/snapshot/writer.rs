//! Writes a snapshot, one small step at a time.
//!
//! The file has a temporary name until every byte of it was read back from the disk. A crash leaves at most that
//! temporary file, which the next start removes.

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes};
use lograft_os::{Os, Output};
use lograft_types::level::Feature;

use super::compression::{Compressor, Priority};
use super::encoder::SnapshotStream;
use super::error::SnapshotError;
use super::file::SnapshotFile;
use super::files::{snapshot_path, temporary_path};
use super::format::SnapshotId;
use super::read_back::{CheckLines, ReadBack};

/// The number of bytes written between syncs. Kept small because the log shares the disk, and its flushes wait for all
/// previously queued writes.
pub(super) const SYNC_BYTES: u64 = 256 << 10;

/// The number of bytes between syncs without a log. It bounds the dirty pages, which count towards a memory limit.
const OFFLINE_SYNC_BYTES: u64 = 16 << 20;

/// Writes a snapshot. If it is dropped before it is done, a temporary file stays until
/// [`super::remove_leftovers`] removes it. [`Self::abort`] removes it at once.
pub struct SnapshotWriter<O: Os> {
    os: O,
    dir: PathBuf,
    path: PathBuf,
    temporary: PathBuf,
    contents: SnapshotStream,
    /// `None` if the file stays plain.
    compressor: Option<Compressor>,
    /// The bytes that the next steps write.
    unwritten: Bytes,
    /// The snapshot's id, once `unwritten` ends with its last bytes.
    id: Option<SnapshotId>,
    stored_bytes: u64,
    check: Option<CheckLines<O>>,
    unsynced_bytes: u64,
    max_unsynced_bytes: u64,
    stage: WriterStage<O>,
}

#[derive(Debug)]
enum WriterStage<O: Os> {
    Create,
    Write(O::Output),
    /// All bytes are written.
    Sync(O::Output, SnapshotId),
    ReadBack(ReadBack<O>),
    Rename(SnapshotFile<O>),
    SyncName(SnapshotFile<O>),
    /// The writer has finished or failed.
    Ended,
}

/// The result of one step of a snapshot writer or receiver.
#[derive(Debug)]
pub enum Progress<O: Os> {
    /// More steps are needed.
    More {
        /// The plain bytes that this step encoded or read, by which the caller sets its pace.
        bytes: u64,
    },
    /// The snapshot is complete and verified. A writer has durably renamed it into place; a receiver has not yet.
    Done(SnapshotFile<O>),
}

impl<O: Os> fmt::Debug for SnapshotWriter<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, contents, stage, .. } = self;
        f.debug_struct("SnapshotWriter")
            .field("path", path)
            .field("contents", contents)
            .field("stage", stage)
            .finish_non_exhaustive()
    }
}

impl<O: Os> SnapshotWriter<O> {
    /// Creates a writer for a snapshot in `dir`. It does no I/O before the first step, and replaces any snapshot with
    /// the same index. `check` must accept the state lines before the file is renamed into place.
    ///
    /// # Panics
    /// A later step panics if the number of keys differs from the header's, or if the header is invalid.
    pub fn new(os: O, dir: &Path, contents: SnapshotStream, check: CheckLines<O>) -> Self {
        let path = snapshot_path(dir, contents.header.last.index);
        let temporary = temporary_path(&path);
        Self {
            os,
            dir: dir.to_owned(),
            path,
            temporary,
            contents,
            compressor: None,
            unwritten: Bytes::new(),
            id: None,
            stored_bytes: 0,
            check: Some(check),
            unsynced_bytes: 0,
            max_unsynced_bytes: SYNC_BYTES,
            stage: WriterStage::Create,
        }
    }

    /// Syncs less often, for a directory whose node is not running.
    #[must_use]
    pub fn offline(self) -> Self {
        Self { max_unsynced_bytes: OFFLINE_SYNC_BYTES, ..self }
    }

    /// Compresses the file, unless the state's `feature_level` allows a rollback to a release that cannot read that.
    #[must_use]
    pub fn at_level(self, feature_level: u32) -> Self {
        let compressor = Feature::CompressedSnapshots
            .is_enabled_at(feature_level)
            .then(|| Compressor::new(Priority::Space));
        Self { compressor, ..self }
    }

    /// Changes the priority of the compression, if [`Self::at_level`] has turned that on.
    #[must_use]
    pub fn prioritizing(self, priority: Priority) -> Self {
        Self { compressor: self.compressor.map(|_| Compressor::new(priority)), ..self }
    }

    /// How many plain bytes of the file were encoded.
    pub const fn written_bytes(&self) -> u64 {
        self.contents.bytes()
    }

    /// Whether all bytes are written, and the next step reads some of them back.
    pub const fn is_reading_back(&self) -> bool {
        matches!(self.stage, WriterStage::ReadBack(_))
    }

    /// Does the next step: encodes about 64 KiB, writes, syncs, reads a block back, renames, or syncs the directory.
    ///
    /// # Errors
    /// Fails on an I/O error, including a full disk, or if read-back finds corruption. Then call [`Self::abort`].
    ///
    /// # Panics
    /// Panics if the writer has already finished or failed.
    pub fn step(&mut self) -> Result<Progress<O>, SnapshotError> {
        let io = |action| SnapshotError::io(action, &self.temporary);
        let more = |bytes| Ok(Progress::More { bytes });
        match std::mem::replace(&mut self.stage, WriterStage::Ended) {
            WriterStage::Create => {
                self.stage = WriterStage::Write(self.os.create(&self.temporary).map_err(io("create"))?);
                more(0)
            }
            WriterStage::Write(mut output) if self.unsynced_bytes >= self.max_unsynced_bytes => {
                output.sync().map_err(io("sync"))?;
                self.stage = WriterStage::Write(output);
                self.unsynced_bytes = 0;
                more(0)
            }
            WriterStage::Write(output) => self.write(output),
            WriterStage::Sync(mut output, id) => {
                output.sync().map_err(io("sync"))?;
                let size_bytes = self.stored_bytes;
                let check = self
                    .check
                    .take()
                    .expect("verification of the written snapshot file should start only once");
                let read_back = ReadBack::new(self.os.clone(), self.temporary.clone(), id, size_bytes, check);
                self.stage = WriterStage::ReadBack(read_back);
                more(0)
            }
            WriterStage::ReadBack(mut read_back) => match read_back.step()? {
                Progress::More { bytes } => {
                    self.stage = WriterStage::ReadBack(read_back);
                    more(bytes)
                }
                Progress::Done(file) => {
                    self.stage = WriterStage::Rename(file);
                    more(0)
                }
            },
            WriterStage::Rename(file) => {
                self.os.rename(&self.temporary, &self.path).map_err(io("rename"))?;
                self.stage = WriterStage::SyncName(file.at(self.path.clone()));
                more(0)
            }
            WriterStage::SyncName(file) => {
                self.os.sync_dir(&self.dir).map_err(SnapshotError::io("sync", &self.dir))?;
                Ok(Progress::Done(file))
            }
            WriterStage::Ended => {
                panic!("step() was called on a snapshot writer that has already finished or failed")
            }
        }
    }

    /// Writes the next batch of state lines, or the trailer after the last batch.
    fn write(&mut self, mut output: O::Output) -> Result<Progress<O>, SnapshotError> {
        let before_bytes = self.contents.bytes();
        if self.unwritten.is_empty() {
            self.unwritten = self.encode()?.into();
        }

        // A frame of data that does not compress is larger than what the log should wait for.
        let count = self.unwritten.len().min(self.max_unsynced_bytes as usize);
        output.append(&self.unwritten[..count]).map_err(SnapshotError::io("write", &self.temporary))?;
        self.unwritten.advance(count);
        self.stored_bytes += count as u64;
        self.unsynced_bytes += count as u64;
        self.stage = match self.id {
            Some(id) if self.unwritten.is_empty() => WriterStage::Sync(output, id),
            Some(_) | None => WriterStage::Write(output),
        };
        Ok(Progress::More { bytes: self.contents.bytes() - before_bytes })
    }

    /// Returns the stored bytes that the next lines complete, which may be none.
    fn encode(&mut self) -> Result<Vec<u8>, SnapshotError> {
        let mut plain = Vec::new();
        self.id = self.contents.next(&mut plain)?;
        let Some(compressor) = &mut self.compressor else { return Ok(plain) };

        let mut stored = Vec::new();
        compressor.add(&plain, &mut stored);
        if let Some(id) = self.id {
            compressor.finish(id, &mut stored);
        }
        Ok(stored)
    }

    /// Aborts the write and durably removes the temporary file. A snapshot that was already renamed stays.
    ///
    /// # Errors
    /// Fails on any I/O error. The next startup then removes the temporary file.
    pub fn abort(self) -> Result<(), SnapshotError> {
        super::files::discard(&self.os, &self.dir, &self.temporary)
    }
}
