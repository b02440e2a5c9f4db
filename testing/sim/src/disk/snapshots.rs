//! The database files on a simulated disk: written, received and loaded by production code, a step at a time.

use std::path::Path;

use lograft_mem_os::MemOs;
use lograft_node::{SnapshotInfo, SnapshotOrder, StartState};
use lograft_storage::snapshot::{
    self, Progress, ReceiveError, SnapshotError, SnapshotFile, SnapshotId, SnapshotReceiver, SnapshotWriter,
};
use lograft_storage::{Log, RecoveredLog};
use lograft_types::{EntryId, LogIndex, Membership};

use super::{DIR, Disk};
use crate::{Violation, ensure};

/// The result of a step of writing or receiving.
#[derive(Debug)]
pub(crate) enum Step {
    More,
    Done(SnapshotInfo, Membership),
}

/// The database files of one disk, and what is under way.
#[derive(Debug, Default)]
pub(super) struct Files {
    writer: Option<SnapshotWriter<MemOs>>,
    incoming: Option<SnapshotReceiver<MemOs>>,
    /// The newest file whose name is certainly durable.
    certain: EntryId,
}

impl Files {
    /// Ends the process, and with it the files that it was writing and receiving.
    pub(super) fn stop(&mut self) {
        self.writer = None;
        self.incoming = None;
    }
}

impl Disk {
    /// Opens everything on a disk as a start does: the newest valid database file, and the log. Also returns what is
    /// wrong with newer files.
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
                StartState { store, membership: file.header().configuration.clone(), files }
            }
        };
        let opened = Log::open(os.clone(), dir, self.identity, self.options, state.last());
        let (log, recovered) = opened.map_err(|error| error.to_string())?;
        state.files.retain(|file| file.last.index >= recovered.log_start.index);
        Ok((state, Opened { log, recovered }, newest.refused))
    }

    fn file(&self, os: &MemOs, index: LogIndex) -> Result<SnapshotFile<MemOs>, SnapshotError> {
        SnapshotFile::open(os, &snapshot::snapshot_path(Path::new(DIR), index), Some(self.identity.cluster))
    }

    /// Checks the database file that a start has found against those whose names were durable.
    pub(super) fn verify_snapshot(
        &self,
        state: &StartState,
        refused: &[SnapshotError],
    ) -> Result<(), Violation> {
        ensure!(refused.is_empty(), "an honest disk has a database file that is refused: {refused:?}");
        let (found, certain) = (state.last(), self.files.certain);
        ensure!(found.index >= certain.index, "the database file up to {certain} is gone: found {found}");
        Ok(())
    }

    /// Begins to write a database file.
    pub(crate) fn begin_snapshot(&mut self, order: SnapshotOrder) {
        let SnapshotOrder { header, lines, bytes_per_second: _ } = order;
        let lines = lograft_node::snapshot_lines(lines);
        let writer = lograft_node::snapshot_writer(self.os.clone(), Path::new(DIR), header, lines);
        self.files.writer = Some(writer);
    }

    /// The next step of writing it.
    pub(crate) fn step_snapshot(&mut self) -> Result<Step, SnapshotError> {
        let writer = self.files.writer.as_mut().expect("a file is being written");
        match writer.step() {
            Ok(Progress::More { .. }) => Ok(Step::More),
            Ok(Progress::Done(file)) => {
                self.files.writer = None;
                let header = file.header();
                if header.last.index > self.files.certain.index {
                    self.files.certain = header.last;
                }
                Ok(Step::Done(SnapshotInfo::from(&file), header.configuration.clone()))
            }
            Err(error) => {
                if let Some(writer) = self.files.writer.take() {
                    // What is left goes at the next start.
                    let _ = writer.abort();
                }
                Err(error)
            }
        }
    }

    /// Opens the file with this id, for a transfer.
    pub(crate) fn open_file(&self, id: SnapshotId) -> Option<SnapshotFile<MemOs>> {
        self.file(&self.os, id.index).ok().filter(|file| file.id() == id)
    }

    /// The map of an installed file.
    pub(crate) fn load_snapshot(&self, id: SnapshotId) -> Result<lograft_kv::Store, String> {
        let file = self.file(&self.os, id.index).map_err(|error| error.to_string())?;
        if file.id() != id {
            return Err("it is another file".to_owned());
        }
        lograft_node::load(&file, 1).map_err(|error| error.to_string())
    }

    /// Removes all files but those of these indexes.
    pub(crate) fn keep_files(&self, indexes: &[LogIndex]) -> Result<(), SnapshotError> {
        snapshot::prune(&self.os, Path::new(DIR), indexes)
    }

    /// Begins to receive a file, or goes on where an earlier transfer of it stopped. Returns where.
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

    /// Takes a chunk. Returns where the next one must begin.
    pub(crate) fn receive_chunk(&mut self, offset: u64, bytes: &[u8]) -> Result<u64, ReceiveError> {
        let receiver = self.files.incoming.as_mut().expect("a file is being received");
        let taken = receiver.chunk(offset, bytes, crc32c::crc32c(bytes));
        if taken.is_err() {
            self.give_up_incoming();
        }
        taken
    }

    /// The next step of reading back what was received. The last step gives the file its name.
    pub(crate) fn step_incoming(&mut self) -> Result<Step, SnapshotError> {
        let receiver = self.files.incoming.as_mut().expect("a file is being received");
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
        let receiver = self.files.incoming.take().expect("a file is being received");
        let file = receiver.install(file)?;
        if file.header().last.index > self.files.certain.index {
            self.files.certain = file.header().last;
        }
        Ok(Step::Done(SnapshotInfo::from(&file), file.header().configuration.clone()))
    }

    fn give_up_incoming(&mut self) {
        if let Some(receiver) = self.files.incoming.take() {
            // What is left goes at the next start.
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
