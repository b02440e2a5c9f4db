//! Snapshots on a simulated disk: written, received and loaded by production code, one step at a time.

use std::path::Path;

use lograft_mem_os::MemOs;
use lograft_node::{SnapshotInfo, SnapshotOrder, StartState};
use lograft_storage::snapshot::{
    self, Progress, ReceiveError, SnapshotError, SnapshotFile, SnapshotId, SnapshotReceiver, SnapshotWriter,
};
use lograft_storage::{Log, RecoveredLog};
use lograft_types::{EntryId, LogIndex};

use super::{DIR, Disk};
use crate::{Violation, ensure};

/// The result of one step of writing or receiving a snapshot.
#[derive(Debug)]
pub(crate) enum Step {
    More,
    Done(SnapshotInfo, Box<lograft_storage::snapshot::SnapshotHeader>),
}

/// The snapshot state of one disk, including any snapshot being written or received.
#[derive(Debug, Default)]
pub(super) struct Files {
    writer: Option<SnapshotWriter<MemOs>>,
    incoming: Option<SnapshotReceiver<MemOs>>,
    /// The last entry of the newest snapshot whose directory entry is guaranteed durable.
    certain: EntryId,
}

impl Files {
    /// Abandons the snapshots being written and received, because the process has exited.
    pub(super) fn stop(&mut self) {
        self.writer = None;
        self.incoming = None;
    }
}

impl Disk {
    /// Opens the newest valid snapshot and the log, as a starting node does. Also returns the errors of any newer
    /// snapshots that were rejected.
    pub(super) fn open_all(&self, os: &MemOs) -> Result<(StartState, Opened, Vec<SnapshotError>), String> {
        let dir = Path::new(DIR);
        let text = |error: SnapshotError| error.to_string();
        snapshot::remove_leftovers(os, dir).map_err(text)?;
        let load = |file: &SnapshotFile<MemOs>| lograft_node::load(file, 1);
        let newest = snapshot::open_newest(os, dir, self.identity.cluster, load).map_err(text)?;
        let mut state = match newest.found {
            None => StartState::empty(&self.members),
            Some((file, store)) => {
                let older = snapshot::list(os, dir).map_err(text)?.into_iter();
                let older = older.filter(|index| *index < file.id().index);
                let older = older.filter_map(|index| self.file(os, index).ok());
                let files = std::iter::once(SnapshotInfo::from(&file));
                let files = files.chain(older.map(|file| SnapshotInfo::from(&file)));
                let files = files.take(lograft_node::RETAINED_SNAPSHOTS).collect();
                StartState {
                    store,
                    membership: file.header().configuration.clone(),
                    outline: file.header().outline.clone(),
                    files,
                    incidents: Default::default(),
                }
            }
        };
        let opened = Log::open(os.clone(), dir, self.identity, self.options, state.last());
        let (log, recovered) = opened.map_err(|error| error.to_string())?;
        state.files.retain(|file| file.last.index >= recovered.log_start.index);
        Ok((state, Opened { log, recovered }, newest.refused))
    }

    pub(super) fn file(&self, os: &MemOs, index: LogIndex) -> Result<SnapshotFile<MemOs>, SnapshotError> {
        SnapshotFile::open(os, &snapshot::snapshot_path(Path::new(DIR), index), Some(self.identity.cluster))
    }

    /// Checks that the snapshot found at startup is no older than the newest durable one, and that none was rejected.
    pub(super) fn verify_snapshot(
        &self,
        state: &StartState,
        refused: &[SnapshotError],
    ) -> Result<(), Violation> {
        ensure!(refused.is_empty(), "a snapshot on an uncorrupted disk was rejected: {refused:?}");
        let found = state.last();
        let certain = self.files.certain;
        ensure!(found.index >= certain.index, "the snapshot up to {certain} is missing: found {found}");
        Ok(())
    }

    /// Starts writing a snapshot.
    pub(crate) fn begin_snapshot(&mut self, order: SnapshotOrder) {
        let SnapshotOrder { header, lines, bytes_per_second: _, priority } = order;
        let writer = lograft_node::snapshot_writer(self.os.clone(), Path::new(DIR), header, lines)
            .prioritizing(priority);
        self.files.writer = Some(writer);
    }

    /// Performs the next step of writing the snapshot.
    pub(crate) fn step_snapshot(&mut self) -> Result<Step, SnapshotError> {
        let writer = self.files.writer.as_mut().expect("a snapshot is being written");
        match writer.step() {
            Ok(Progress::More { .. }) => Ok(Step::More),
            Ok(Progress::Done(file)) => {
                self.files.writer = None;
                let header = file.header();
                if header.last.index > self.files.certain.index {
                    self.files.certain = header.last;
                }
                Ok(Step::Done(SnapshotInfo::from(&file), Box::new(header.clone())))
            }
            Err(error) => {
                if let Some(writer) = self.files.writer.take() {
                    // If the abort fails, the next start removes the temporary file.
                    let _ = writer.abort();
                }
                Err(error)
            }
        }
    }

    /// Opens the snapshot with this id for a transfer.
    pub(crate) fn open_file(&self, id: SnapshotId) -> Option<SnapshotFile<MemOs>> {
        self.file(&self.os, id.index).ok().filter(|file| file.id() == id)
    }

    /// Loads the store from an installed snapshot.
    pub(crate) fn load_snapshot(&self, id: SnapshotId) -> Result<lograft_kv::Store, String> {
        let file = self.file(&self.os, id.index).map_err(|error| error.to_string())?;
        if file.id() != id {
            return Err("the snapshot has a different id".to_owned());
        }
        lograft_node::load(&file, 1).map_err(|error| error.to_string())
    }

    /// Removes all snapshots except those at these indexes.
    pub(crate) fn keep_files(&self, indexes: &[LogIndex]) -> Result<(), SnapshotError> {
        snapshot::prune(&self.os, Path::new(DIR), indexes)
    }

    /// Starts receiving a snapshot, or resumes an interrupted transfer of it. Returns the offset to continue from.
    pub(crate) fn receive(&mut self, id: SnapshotId, size_bytes: u64) -> Result<u64, ReceiveError> {
        let known = self.files.incoming.take();
        let receiver = match known.filter(|known| known.id() == id && !known.is_complete()) {
            Some(known) => known,
            None => SnapshotReceiver::begin(self.os.clone(), Path::new(DIR), id, size_bytes)?,
        };
        let next_offset = receiver.next_offset();
        self.files.incoming = Some(receiver);
        Ok(next_offset)
    }

    /// Writes a received snapshot chunk. Returns the offset of the next chunk.
    pub(crate) fn receive_chunk(&mut self, offset: u64, bytes: &[u8]) -> Result<u64, ReceiveError> {
        let receiver = self.files.incoming.as_mut().expect("a snapshot is being received");
        let taken = receiver.chunk(offset, bytes, crc32c::crc32c(bytes));
        if taken.is_err() {
            self.give_up_incoming();
        }
        taken
    }

    /// Performs the next step of verifying the received snapshot. The last step renames the file into place.
    pub(crate) fn step_incoming(&mut self) -> Result<Step, SnapshotError> {
        let receiver = self.files.incoming.as_mut().expect("a snapshot is being received");
        let whole = match receiver.step() {
            Ok(Progress::More { .. }) => return Ok(Step::More),
            Ok(Progress::Done(file)) => lograft_node::verify(&file, 1).map(|()| file),
            Err(error) => Err(error),
        };
        let file = match whole {
            Ok(file) => file,
            Err(error) => {
                self.give_up_incoming();
                return Err(error);
            }
        };
        let receiver = self.files.incoming.take().expect("a snapshot is being received");
        let file = receiver.install(file)?;
        if file.header().last.index > self.files.certain.index {
            self.files.certain = file.header().last;
        }
        Ok(Step::Done(SnapshotInfo::from(&file), Box::new(file.header().clone())))
    }

    fn give_up_incoming(&mut self) {
        if let Some(receiver) = self.files.incoming.take() {
            // If the abort fails, the next start removes the temporary file.
            let _ = receiver.abort();
        }
    }
}

/// An opened log.
#[derive(Debug)]
pub(super) struct Opened {
    pub(super) log: Log<MemOs>,
    pub(super) recovered: RecoveredLog,
}
