//! This node's snapshot files. Slow snapshot I/O runs here, on dedicated threads.
//!
//! The node decides what to do (`crates/node/src/snapshots.rs`), and `crates/storage/src/snapshot` implements the
//! steps. This module drives them. It throttles snapshot writes, so that they do not delay log flushes.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use lograft_admission::memory::load_limit;
use lograft_kv::Store;
use lograft_node::space::budget::Budget;
use lograft_node::{Event, LoadError, RETAINED_SNAPSHOTS, SnapshotInfo, SnapshotOrder, StartState};
use lograft_os::{Os as _, Output as _, huge_pages, threads};
use lograft_storage::incidents::Incidents;
use lograft_storage::snapshot::{
    self, Newest, Progress, SnapshotError, SnapshotFile, SnapshotId, SnapshotWriter,
};
use lograft_storage::{Evidence, HostOs};
use lograft_types::{ClusterId, LogIndex, Member};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::pace::{Pace, WriteActivity};

/// A new snapshot is read back for verification at this multiple of the write rate limit. Reads may be faster than
/// writes because they do not delay log flushes.
const READ_BACK_SPEEDUP: u64 = 3;
/// The maximum number of threads that load a snapshot, so that the other cores remain free to serve requests.
const MAX_LOAD_THREADS: usize = 4;
/// How often the progress of loading an installed snapshot is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The snapshots in a data directory. Clones refer to the same files.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    dir: Arc<Path>,
    cluster: ClusterId,
}

impl SnapshotFiles {
    /// Creates a handle to the snapshots of `cluster` in `dir`, which this process must have locked.
    pub fn new(dir: &Path, cluster: ClusterId) -> Self {
        Self { dir: dir.into(), cluster }
    }

    /// Loads the state from the newest valid snapshot. Removes temporary files left by interrupted work.
    ///
    /// # Errors
    /// Fails if the directory is unreadable, a snapshot needs another version of Lograft, or the state exceeds
    /// the budget.
    pub fn open(
        &self,
        members: &[Member],
        budget: Budget,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<StartState, LoadError> {
        snapshot::remove_leftovers(&HostOs, &self.dir)?;
        let begun = Instant::now();
        let report = |done, total| {
            progress(done, total);
            ControlFlow::Continue(())
        };
        let newest = snapshot::open_newest(&HostOs, &self.dir, self.cluster, |file| {
            match load_store(file, budget, &report) {
                Err(LoadError::Snapshot(error)) => Err(error),
                // A lack of memory ends the search: the log would lead from an older snapshot to the same state.
                loaded @ (Ok(_) | Err(LoadError::OutOfMemory(_))) => Ok(loaded),
            }
        })?;
        let Newest { found, refused } = newest;
        for error in refused {
            if matches!(error, SnapshotError::Newer { .. }) {
                return Err(error.into());
            }
            warn!(%error, "skipping an unusable snapshot; recovering from the previous snapshot and the log");
        }
        let Some((file, store)) = found else { return Ok(StartState::empty(members)) };
        let store = store?;
        let header = file.header();
        let ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        info!(index = header.last.index.get(), keys = header.keys, ms, "loaded snapshot");
        let mut files = vec![SnapshotInfo::from(&file)];
        files.extend(self.older_than(header.last.index)?);
        files.truncate(RETAINED_SNAPSHOTS);
        Ok(StartState {
            store,
            membership: header.configuration.clone(),
            outline: header.outline.clone(),
            files,
            incidents: Incidents::default(),
        })
    }

    /// Lists the snapshots older than `index`, newest first. Skips files that fail the checks made on opening; the
    /// stored data is not verified.
    fn older_than(&self, index: LogIndex) -> Result<Vec<SnapshotInfo>, SnapshotError> {
        let indexes = snapshot::list(&HostOs, &self.dir)?.into_iter().filter(|older| *older < index);
        let opened = indexes.filter_map(|older| self.file(older).ok());
        Ok(opened.map(|file| SnapshotInfo::from(&file)).collect())
    }

    fn file(&self, index: LogIndex) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        snapshot::open_at(&HostOs, &self.dir, index, self.cluster)
    }

    /// Opens the snapshot with this id. The handle stays readable even if the file is deleted.
    ///
    /// # Errors
    /// Fails if the snapshot was deleted, is unreadable, or has a different id.
    pub fn open_file(&self, id: SnapshotId) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        let file = self.file(id.index)?;
        if file.id() == id { Ok(file) } else { Err(file.corrupt("the snapshot has an unexpected checksum")) }
    }

    /// Verifies the local copy of a snapshot after a peer or client has failed to use it. Returns the error if the copy
    /// is corrupt. Blocks while it reads the whole file.
    pub fn find_corruption(&self, id: SnapshotId) -> Option<SnapshotError> {
        let verified = self.open_file(id).and_then(|file| lograft_node::verify(&file, 1));
        verified.err().filter(SnapshotError::is_permanent)
    }

    /// Writes a snapshot on a dedicated thread, which starts immediately, and gives up unless `is_wanted`. It ignores
    /// its rate limit while `is_urgent`, or while there are no `writes`. Returns the event for the node.
    pub fn write<W: Fn() -> bool + Send + 'static, U: Fn() -> bool + Send + 'static>(
        &self,
        order: SnapshotOrder,
        writes: Option<WriteActivity>,
        is_wanted: W,
        is_urgent: U,
    ) -> impl Future<Output = Event> + use<W, U> {
        let dir = Arc::clone(&self.dir);
        let (done, written) = oneshot::channel();
        // Ignore a send error: the actor may have stopped.
        threads::spawn_in_background("lograft-snapshot", move || {
            drop(done.send(write(&dir, order, writes, is_wanted, is_urgent)))
        });
        async {
            match written.await {
                Ok(Err(SnapshotError::WrongState(_))) => Event::StateCorrupt,
                Ok(written) => Event::SnapshotWritten(written.map_err(|error| error.to_string())),
                Err(_) => Event::SnapshotWritten(Err("the snapshot thread panicked".to_owned())),
            }
        }
    }

    /// Takes the corrupt snapshots out of use that a start from `state` has skipped. Returns why one of them is corrupt.
    pub fn quarantine_skipped(&self, state: &StartState) -> Option<SnapshotError> {
        let is_skipped = |index: &LogIndex| state.files.iter().all(|file| file.id.index != *index);
        let mut found = None;
        for index in snapshot::list(&HostOs, &self.dir).ok()?.into_iter().filter(is_skipped) {
            let verified = self.file(index).and_then(|file| lograft_node::verify(&file, load_threads()));
            let Some(corruption) = verified.err().filter(SnapshotError::is_corruption) else { continue };
            found = Some(corruption);
            if let Err(error) =
                Evidence::Snapshot.quarantine(&HostOs, &self.dir, &snapshot::snapshot_path(&self.dir, index))
            {
                warn!(%error, "cannot remove a corrupt snapshot");
            }
        }
        found
    }

    /// Writes the lines of a wrong state to a file, as evidence, if the disk has space to spare.
    pub(crate) fn dump(&self, store: &Store) -> io::Result<()> {
        let path =
            Evidence::State.path(&HostOs, &self.dir, store.size_bytes()).ok_or(io::ErrorKind::StorageFull)?;
        let mut file = HostOs.create(&path)?;
        let mut lines = store.lines();
        let mut part = Vec::new();
        // A corrupt key can make the lines repeat.
        let mut left_bytes = 2 * store.size_bytes();
        while left_bytes > 0 && lines.next(&mut part) > 0 {
            file.append(&part)?;
            left_bytes = left_bytes.saturating_sub(part.len() as u64);
            part.clear();
        }
        file.sync()
    }

    /// Loads an installed snapshot, and returns the event for the node; `None` unless it still `is_wanted`. Blocks while
    /// it reads the whole file.
    pub(crate) fn load(&self, id: SnapshotId, budget: Budget, is_wanted: impl Fn() -> bool) -> Option<Event> {
        let logged = Cell::new(Instant::now());
        let progress = |done: u64, total: u64| {
            if logged.get().elapsed() >= PROGRESS_INTERVAL {
                logged.set(Instant::now());
                info!(percent = 100 * done / total, "loading the installed snapshot");
            }
            if is_wanted() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let file = self.open_file(id).map_err(LoadError::Snapshot);
        let loaded = file.and_then(|file| load_store(&file, budget, &progress));
        if !is_wanted() {
            return None;
        }
        Some(match loaded {
            Ok(store) => Event::SnapshotLoaded { id, store: Ok(Box::new(store)) },
            Err(LoadError::Snapshot(error)) => Event::SnapshotLoaded { id, store: Err(error.to_string()) },
            Err(LoadError::OutOfMemory(error)) => Event::SnapshotTooLarge { id, error },
        })
    }

    /// Deletes old snapshots, keeping those at `indexes`. Newer snapshots are also kept, because they may have been
    /// received or written after the node chose `indexes`. A later call retries failed deletions.
    pub fn keep(&self, indexes: &[LogIndex]) {
        if let Err(error) = snapshot::prune(&HostOs, &self.dir, indexes) {
            warn!(%error, "cannot remove an old snapshot");
        }
    }

    /// The free space on the disk; `None` if it is unknown.
    pub fn free_bytes(&self) -> Option<u64> {
        HostOs.free_bytes(&self.dir).ok()
    }

    /// Returns the current size of the snapshot being written.
    pub(crate) fn unfinished_bytes(&self) -> u64 {
        snapshot::unfinished_bytes(&HostOs, &self.dir)
    }

    /// Returns the directory that holds the snapshots.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the cluster that the snapshots belong to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }
}

/// Returns the number of threads to use for loading a snapshot.
pub fn load_threads() -> usize {
    if lograft_os::host::is_simulated() {
        return 1;
    }
    thread::available_parallelism().map_or(1, usize::from).min(MAX_LOAD_THREADS)
}

fn load_store(
    file: &SnapshotFile<HostOs>,
    budget: Budget,
    progress: &dyn Fn(u64, u64) -> ControlFlow<()>,
) -> Result<Store, LoadError> {
    // With small pages, a third of the time would go to page faults.
    huge_pages::adapt(file.plain_bytes(), true);
    lograft_node::load_within(file, load_threads(), load_limit(budget), progress)
}

fn write(
    dir: &Path,
    order: SnapshotOrder,
    writes: Option<WriteActivity>,
    is_wanted: impl Fn() -> bool,
    is_urgent: impl Fn() -> bool,
) -> Result<SnapshotInfo, SnapshotError> {
    let SnapshotOrder { header, lines, bytes_per_second, priority } = order;
    let writer = lograft_node::snapshot_writer(HostOs, dir, header, lines).prioritizing(priority);
    let mut pace = Pace::new(bytes_per_second).beside_writes(writes);
    let file = drive(writer, |writer, bytes| {
        if !is_wanted() {
            let source = io::Error::from(io::ErrorKind::Interrupted);
            return Err(SnapshotError::Io { action: "write", path: dir.to_owned(), source });
        }
        let speedup = if writer.is_reading_back() { READ_BACK_SPEEDUP } else { 1 };
        if !is_urgent() {
            threads::sleep(pace.pause_after(bytes / speedup));
        }
        Ok(())
    })?;
    Ok(SnapshotInfo::from(&file))
}

/// Runs a snapshot writer to completion. Calls `stepped` after each step with the number of bytes processed; an error
/// from `stepped` aborts the write.
pub fn drive(
    mut writer: SnapshotWriter<HostOs>,
    mut stepped: impl FnMut(&SnapshotWriter<HostOs>, u64) -> Result<(), SnapshotError>,
) -> Result<SnapshotFile<HostOs>, SnapshotError> {
    let error = loop {
        let step = writer.step().and_then(|progress| match progress {
            Progress::More { bytes } => stepped(&writer, bytes).map(|()| None),
            Progress::Done(file) => Ok(Some(file)),
        });
        match step {
            Ok(None) => {}
            Ok(Some(file)) => return Ok(file),
            Err(error) => break error,
        }
    };
    // Report the original error, not a cleanup failure. The next startup or restore removes any leftovers.
    let _ = writer.abort();
    Err(error)
}

/// Lists the snapshots in `dir`, newest first, for inspecting a stopped node. Skips files that fail the checks made on
/// opening; the stored data is not verified.
///
/// # Errors
/// Fails if the directory is unreadable.
pub fn frames_in(dir: &Path, cluster: ClusterId) -> Result<Vec<SnapshotInfo>, SnapshotError> {
    SnapshotFiles::new(dir, cluster).older_than(LogIndex::new(u64::MAX))
}

#[cfg(test)]
mod tests {
    use lograft_storage::snapshot::Lines;

    use super::*;
    use crate::testing::{CLUSTER, snapshot_file};

    /// Rewrites a snapshot with `line` appended to its contents.
    fn add_line(dir: &Path, file: &SnapshotFile<HostOs>, line: &'static [u8]) {
        let mut rest = vec![line.to_vec(), file.read_block(0).unwrap().lines];
        let lines: Lines = Box::new(move |out| {
            out.extend(rest.pop().into_iter().flatten());
            Ok(())
        });
        let believe = Box::new(|_: &SnapshotFile<HostOs>, _| Ok(()));
        let contents = snapshot::SnapshotStream::new(file.header().clone(), lines);
        let writer = SnapshotWriter::new(HostOs, dir, contents, believe);
        drive(writer, |_, _| Ok(())).unwrap();
    }

    #[test]
    fn startup_skips_a_corrupt_snapshot_but_not_one_from_a_newer_version() {
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::new(dir.path(), CLUSTER);
        let older = snapshot_file(dir.path(), 3, 1);
        let newest = snapshot_file(dir.path(), 5, 1);
        assert_eq!(files.open(&[], Budget::default(), &|_, _| {}).unwrap().last(), newest.header().last);

        add_line(dir.path(), &newest, b"{\"forgotten\":1}\n");
        assert_eq!(
            files.open(&[], Budget::default(), &|_, _| {}).unwrap().last(),
            older.header().last,
            "a misplaced line makes the snapshot corrupt"
        );

        add_line(dir.path(), &newest, b"{\"quota\":7}\n");
        let error = files.open(&[], Budget::default(), &|_, _| {}).unwrap_err();
        assert!(matches!(error, LoadError::Snapshot(SnapshotError::Newer { .. })), "{error}");
        assert!(error.to_string().contains("use a newer lograft"), "{error}");
    }
}
