//! Receives a snapshot from another node, chunk by chunk, and installs it after verification.

use std::path::{Path, PathBuf};

use lograft_os::{Os, Output};

use super::error::{ReceiveError, SnapshotError};
use super::file::SnapshotFile;
use super::files::{discard, incoming_path, snapshot_path};
use super::format::SnapshotId;
use super::read_back::{CheckLines, ReadBack};
use super::writer::{Progress, SYNC_BYTES};

/// Receives one snapshot. If it is dropped before the file is installed, a temporary file stays until
/// [`super::remove_leftovers`] removes it. [`Self::abort`] removes it at once.
///
/// The order of calls: [`Self::begin`], [`Self::chunk`] until [`Self::is_complete`], [`Self::step`] until it is done,
/// [`Self::install`].
#[derive(Debug)]
pub struct SnapshotReceiver<O: Os> {
    os: O,
    dir: PathBuf,
    temporary: PathBuf,
    id: SnapshotId,
    size_bytes: u64,
    next_offset: u64,
    unsynced_bytes: u64,
    stage: ReceiverStage<O>,
}

#[derive(Debug)]
enum ReceiverStage<O: Os> {
    Receive(O::Output),
    ReadBack(ReadBack<O>),
    /// Read-back has finished, or a step has failed.
    Ended,
}

impl<O: Os> SnapshotReceiver<O> {
    /// Starts receiving the snapshot with this id and size into `dir`. Discards any earlier partial transfer.
    ///
    /// # Errors
    /// Fails with [`ReceiveError::NoSpace`] if the snapshot does not fit on the disk, or on any I/O error.
    pub fn begin(os: O, dir: &Path, id: SnapshotId, size_bytes: u64) -> Result<Self, ReceiveError> {
        let temporary = incoming_path(dir);
        // Remove the previous partial transfer durably, so that its space counts as free.
        discard(&os, dir, &temporary)?;
        let free_bytes = os.free_bytes(dir).map_err(SnapshotError::io("examine", dir))?;
        if size_bytes > free_bytes {
            return Err(ReceiveError::NoSpace { size_bytes, free_bytes });
        }
        let output = os.create(&temporary).map_err(SnapshotError::io("create", &temporary))?;
        Ok(Self {
            os,
            dir: dir.to_owned(),
            temporary,
            id,
            size_bytes,
            next_offset: 0,
            unsynced_bytes: 0,
            stage: ReceiverStage::Receive(output),
        })
    }

    /// The id of the snapshot being received. Another sender of the same snapshot can resume at [`Self::next_offset`].
    pub const fn id(&self) -> SnapshotId {
        self.id
    }

    /// The snapshot's size, as announced by the sender.
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Where the next chunk must begin.
    pub const fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// Whether all bytes of the snapshot were received.
    pub const fn is_complete(&self) -> bool {
        self.next_offset == self.size_bytes
    }

    /// Stores a chunk, and returns the next expected offset. A chunk that starts before the expected offset is a
    /// duplicate and is ignored.
    ///
    /// # Errors
    /// See [`ReceiveError`]. After [`ReceiveError::Failed`], call [`Self::abort`].
    ///
    /// # Panics
    /// Panics after a failure, or once [`Self::step`] was called.
    pub fn chunk(&mut self, offset: u64, bytes: &[u8], crc32c: u32) -> Result<u64, ReceiveError> {
        let next_offset = self.next_offset;
        let size_bytes = self.size_bytes;
        let length = bytes.len() as u64;
        if crc32c::crc32c(bytes) != crc32c {
            return Err(ReceiveError::Crc { offset });
        }
        if offset.checked_add(length).is_none_or(|end| end > size_bytes) {
            return Err(ReceiveError::PastSize { offset, bytes: length, size_bytes });
        }
        if offset > next_offset {
            return Err(ReceiveError::OutOfOrder { offset, next_offset });
        }
        if offset < next_offset {
            return Ok(next_offset);
        }
        let ReceiverStage::Receive(mut output) = std::mem::replace(&mut self.stage, ReceiverStage::Ended)
        else {
            panic!("a chunk was passed to a snapshot receiver that has already completed or failed");
        };
        output.append(bytes).map_err(SnapshotError::io("write", &self.temporary))?;
        self.unsynced_bytes += length;
        if self.unsynced_bytes >= SYNC_BYTES {
            output.sync().map_err(SnapshotError::io("sync", &self.temporary))?;
            self.unsynced_bytes = 0;
        }
        self.stage = ReceiverStage::Receive(output);
        self.next_offset += length;
        Ok(self.next_offset)
    }

    /// Runs the next step of reading the received snapshot back from the disk. It must be intact and have the announced
    /// id.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the snapshot is corrupt or not the announced one. Then call [`Self::abort`].
    ///
    /// # Panics
    /// Panics if the transfer is incomplete, or if the receiver has already finished or failed.
    pub fn step(&mut self) -> Result<Progress<O>, SnapshotError> {
        assert!(self.is_complete(), "step() was called before all chunks of the snapshot were received");
        match std::mem::replace(&mut self.stage, ReceiverStage::Ended) {
            ReceiverStage::Receive(mut output) => {
                output.sync().map_err(SnapshotError::io("sync", &self.temporary))?;
                // The caller checks the lines, before it installs the file.
                let check: CheckLines<O> = Box::new(|_, _| Ok(()));
                let read_back =
                    ReadBack::new(self.os.clone(), self.temporary.clone(), self.id, self.size_bytes, check);
                self.stage = ReceiverStage::ReadBack(read_back);
                Ok(Progress::More { bytes: 0 })
            }
            ReceiverStage::ReadBack(mut read_back) => match read_back.step()? {
                Progress::More { bytes } => {
                    self.stage = ReceiverStage::ReadBack(read_back);
                    Ok(Progress::More { bytes })
                }
                Progress::Done(file) => Ok(Progress::Done(file)),
            },
            ReceiverStage::Ended => {
                panic!("step() was called on a snapshot receiver that has already finished or failed")
            }
        }
    }

    /// Durably renames the snapshot that [`Self::step`] returned into place. The caller must have checked its state
    /// lines.
    ///
    /// # Errors
    /// Fails on any I/O error. The rename may or may not have happened.
    ///
    /// # Panics
    /// Panics if `file` came from another receiver.
    pub fn install(self, file: SnapshotFile<O>) -> Result<SnapshotFile<O>, SnapshotError> {
        assert_eq!(
            (file.path(), file.id()),
            (&*self.temporary, self.id),
            "the snapshot file to install is not the file that this receiver wrote and verified"
        );
        let path = snapshot_path(&self.dir, self.id.index);
        self.os.rename(&self.temporary, &path).map_err(SnapshotError::io("rename", &self.temporary))?;
        self.os.sync_dir(&self.dir).map_err(SnapshotError::io("sync", &self.dir))?;
        Ok(file.at(path))
    }

    /// Aborts the transfer and durably removes the temporary file.
    ///
    /// # Errors
    /// Fails on any I/O error. The next startup then removes the temporary file.
    pub fn abort(self) -> Result<(), SnapshotError> {
        discard(&self.os, &self.dir, &self.temporary)
    }
}
