//! The database files of this node. Slow work on them runs here, on threads that serve nothing else.
//!
//! The node decides what to do (`crates/node/src/snapshots.rs`), and `crates/storage/src/snapshot` implements the
//! steps. This module drives them. It paces its writes, so that the log's flushes do not wait for them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use lograft_kv::Store;
use lograft_node::{RETAINED_SNAPSHOTS, SnapshotInfo, SnapshotOrder, StartState};
use lograft_os::{Os as _, threads};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{
    self, Newest, Progress, SnapshotError, SnapshotFile, SnapshotId, SnapshotWriter,
};
use lograft_types::{ClusterId, LogIndex, Member};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{info, warn};

/// A file is read back this many times faster than it is written, because reading syncs nothing that a flush of the log
/// would wait for.
const READ_BACK_SPEEDUP: u64 = 3;
/// The most threads that read a file, so that the other cores keep serving.
const MAX_LOAD_THREADS: usize = 4;

/// The database files in a data directory. Clones refer to the same files.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    dir: Arc<Path>,
    cluster: ClusterId,
    /// Once all clones of this are dropped, a file that is being written is given up.
    alive: Arc<()>,
}

impl SnapshotFiles {
    /// The files of this cluster in this directory, which is locked for this process.
    pub fn new(dir: &Path, cluster: ClusterId) -> Self {
        Self { dir: dir.into(), cluster, alive: Arc::new(()) }
    }

    /// Loads the state from the newest file that passes all checks. Removes the leftovers of interrupted work.
    ///
    /// # Errors
    /// If the directory cannot be read, or a newer version of the program wrote a file.
    pub fn open(&self, members: &[Member]) -> Result<StartState, SnapshotError> {
        snapshot::remove_leftovers(&HostOs, &self.dir)?;
        let begun = Instant::now();
        let newest = snapshot::open_newest(&HostOs, &self.dir, self.cluster, |file| {
            lograft_node::load(file, load_threads())
        })?;
        let Newest { found, refused } = newest;
        for error in refused {
            // A start must not ignore the file of a newer version by taking an older one.
            if matches!(error, SnapshotError::Newer { .. }) {
                return Err(error);
            }
            warn!(%error, "a database file cannot be used: taking the one before it, and the log from there on");
        }
        let Some((file, store)) = found else { return Ok(StartState::empty(members)) };
        let header = file.header();
        let ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        info!(index = header.last.index.get(), keys = header.keys, ms, "loaded the database file");
        let mut files = vec![SnapshotInfo::from(&file)];
        files.extend(self.older_than(header.last.index)?);
        files.truncate(RETAINED_SNAPSHOTS);
        Ok(StartState { store, membership: header.configuration.clone(), files })
    }

    /// The files before this index whose frame is whole, newest first.
    fn older_than(&self, index: LogIndex) -> Result<Vec<SnapshotInfo>, SnapshotError> {
        let indexes = snapshot::list(&HostOs, &self.dir)?.into_iter().filter(|older| *older < index);
        let opened = indexes.filter_map(|older| self.file(older).ok());
        Ok(opened.map(|file| SnapshotInfo::from(&file)).collect())
    }

    fn file(&self, index: LogIndex) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        snapshot::open_at(&HostOs, &self.dir, index, self.cluster)
    }

    /// Opens the file with this id. It can be read even after it was removed.
    ///
    /// # Errors
    /// If it is gone, cannot be read, or is another one.
    pub fn open_file(&self, id: SnapshotId) -> Result<SnapshotFile<HostOs>, SnapshotError> {
        let file = self.file(id.index)?;
        if file.id() == id { Ok(file) } else { Err(file.corrupt("it is another file than the one wanted")) }
    }

    /// Reads the whole file with this id, which a peer or a client could not use. Returns what is wrong with it, if this
    /// node's disk is to blame. Takes a while.
    pub fn find_corruption(&self, id: SnapshotId) -> Option<SnapshotError> {
        let verified = self.open_file(id).and_then(|file| lograft_node::verify(&file, 1));
        verified.err().filter(SnapshotError::is_permanent)
    }

    /// Writes a file on a thread of its own, which begins at once.
    pub fn write(&self, order: SnapshotOrder) -> impl Future<Output = Result<SnapshotInfo, String>> + use<> {
        let dir = Arc::clone(&self.dir);
        let alive = Arc::downgrade(&self.alive);
        let is_wanted = move || alive.strong_count() > 0;
        let (done, written) = oneshot::channel();
        threads::spawn_in_background("lograft-snapshot", move || {
            let written = write(&dir, order, is_wanted).map_err(|error| error.to_string());
            // The actor may be gone.
            drop(done.send(written));
        });
        async { written.await.unwrap_or_else(|_| Err("its thread panicked".to_owned())) }
    }

    /// Loads the map of a file. Takes a while.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub fn load(&self, id: SnapshotId) -> Result<Store, String> {
        let loaded = self.open_file(id).and_then(|file| lograft_node::load(&file, load_threads()));
        loaded.map_err(|error| error.to_string())
    }

    /// Removes all files except those of these indexes and newer ones. A newer file may have come from a peer, or from
    /// the thread that writes files, after the node decided which to keep. A later call removes what cannot be removed
    /// now.
    pub fn keep(&self, indexes: &[LogIndex]) {
        if let Err(error) = snapshot::prune(&HostOs, &self.dir, indexes) {
            warn!(%error, "cannot remove an old database file");
        }
    }

    /// The free space on the disk; `None` if it is unknown.
    pub fn free_bytes(&self) -> Option<u64> {
        HostOs.free_bytes(&self.dir).ok()
    }

    /// The bytes of a file that is being written.
    pub(crate) fn unfinished_bytes(&self) -> u64 {
        snapshot::unfinished_bytes(&HostOs, &self.dir)
    }

    /// The directory that they are in.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The cluster that they belong to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }
}

/// How many threads read a file.
pub fn load_threads() -> usize {
    if lograft_os::host::is_simulated() {
        return 1;
    }
    thread::available_parallelism().map_or(1, usize::from).min(MAX_LOAD_THREADS)
}

fn write(
    dir: &Path,
    order: SnapshotOrder,
    is_wanted: impl Fn() -> bool,
) -> Result<SnapshotInfo, SnapshotError> {
    let SnapshotOrder { header, lines, bytes_per_second } = order;
    let writer = lograft_node::snapshot_writer(HostOs, dir, header, lograft_node::snapshot_lines(lines));
    let mut pace = Pace::new(bytes_per_second);
    let file = drive(writer, |writer, bytes| {
        if !is_wanted() {
            let source = io::Error::from(io::ErrorKind::Interrupted);
            return Err(SnapshotError::Io { action: "write", path: dir.to_owned(), source });
        }
        let speedup = if writer.is_reading_back() { READ_BACK_SPEEDUP } else { 1 };
        threads::sleep(pace.pause_after(bytes / speedup));
        Ok(())
    })?;
    Ok(SnapshotInfo::from(&file))
}

/// Writes a whole file. Calls `stepped` after each step with the number of bytes it took; an error from `stepped` ends
/// the work.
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
    // The first error is the one to report. The next start or restore removes what is left.
    let _ = writer.abort();
    Err(error)
}

/// Limits the rate of work.
#[derive(Debug)]
pub struct Pace {
    begun: Instant,
    done_bytes: u64,
    bytes_per_second: u64,
}

impl Pace {
    /// Limits the rate to this many bytes per second.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { begun: Instant::now(), done_bytes: 0, bytes_per_second: bytes_per_second.max(1) }
    }

    /// Counts finished bytes. Returns how long to pause so that the rate is kept; pauses of less than a millisecond are
    /// saved up.
    pub fn pause_after(&mut self, bytes: u64) -> Duration {
        self.done_bytes += bytes;
        let due = Duration::from_secs_f64(self.done_bytes as f64 / self.bytes_per_second as f64);
        let pause = due.saturating_sub(self.begun.elapsed());
        if pause < Duration::from_millis(1) { Duration::ZERO } else { pause }
    }
}

/// The database files in this directory whose frame is whole, newest first. For inspecting a stopped node.
///
/// # Errors
/// If the directory cannot be read.
pub fn frames_in(dir: &Path, cluster: ClusterId) -> Result<Vec<SnapshotInfo>, SnapshotError> {
    SnapshotFiles::new(dir, cluster).older_than(LogIndex::new(u64::MAX))
}

#[cfg(test)]
mod tests {
    use lograft_storage::snapshot::Lines;

    use super::*;
    use crate::testing::{CLUSTER, snapshot_file};

    /// Replaces a file by one with another line at its end.
    fn add_line(dir: &Path, file: &SnapshotFile<HostOs>, line: &'static [u8]) {
        let mut rest = vec![line.to_vec(), file.read_block(0).unwrap().lines];
        let lines: Lines = Box::new(move |out| {
            out.extend(rest.pop().into_iter().flatten());
            Ok(())
        });
        let believe = Box::new(|_: &SnapshotFile<HostOs>, _| Ok(()));
        let writer = SnapshotWriter::new(HostOs, dir, file.header().clone(), lines, believe);
        drive(writer, |_, _| Ok(())).unwrap();
    }

    #[test]
    fn startup_skips_a_corrupt_snapshot_but_not_one_from_a_newer_version() {
        let dir = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::new(dir.path(), CLUSTER);
        let older = snapshot_file(dir.path(), 3, 1);
        let newest = snapshot_file(dir.path(), 5, 1);
        assert_eq!(files.open(&[]).unwrap().last(), newest.header().last);

        add_line(dir.path(), &newest, b"{\"forgotten\":1}\n");
        assert_eq!(files.open(&[]).unwrap().last(), older.header().last, "it is not in its place");

        add_line(dir.path(), &newest, b"{\"quota\":7}\n");
        let error = files.open(&[]).unwrap_err();
        assert!(matches!(error, SnapshotError::Newer { .. }), "{error}");
        assert!(error.to_string().contains("use a newer lograft"), "{error}");
    }
}
