//! An in-memory disk that loses unflushed data in a crash, for tests and deterministic simulation.
//!
//! Killing a process does not test durability, because the page cache survives it. This disk models a power cut:
//! every 4 KiB page keeps all the versions written since its last flush, and a [`PowerCut`] chooses for each page
//! whether the disk holds the old version, a newer one, or a mixture of their 512-byte sectors. Each create, rename or
//! removal since the last directory sync survives or is lost independently of the others. A file that was appended to
//! keeps the length of its last sync or of any later append.
//!
//! The same seed and the same operations produce the same disk. Copies of a disk are copy-on-write.
//!
//! Caveats: a sector is never torn, and flushed data is never corrupted (use [`MemOs::flip_bit`] for that). A directory
//! exists exactly while it has files, and renaming it makes their names durable.
//! A removed file's space is freed once the removal is durable, even if the file is still open.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use lograft_os::threads::{Mutex, MutexGuard};
use lograft_os::{Lock, Os, Output, ReadFile, Segment};

mod contents;
mod power_cut;
mod recording;

use contents::Contents;
pub use power_cut::{PowerCut, SECTORS_IN_PAGE, Unflushed, UnflushedPage};
use recording::Change;
pub use recording::Recorded;

/// An in-memory disk. Clones are handles to the same disk.
#[derive(Clone, Debug, Default)]
pub struct MemOs {
    disk: Arc<Mutex<Disk>>,
}

/// How often each operation was called.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Writes into a segment.
    pub writes: u64,
    /// Flushes of a file.
    pub flushes: u64,
    /// Segments prepared.
    pub prepared: u64,
    /// Small files written.
    pub files_written: u64,
    /// Append-only files created.
    pub created: u64,
    /// Appends to append-only files.
    pub appends: u64,
    /// Renames and hard links.
    pub renames: u64,
    /// Files removed.
    pub removed: u64,
    /// Syncs of a directory.
    pub dir_syncs: u64,
    /// Files opened for reading.
    pub opens: u64,
    /// Reads of a file.
    pub reads: u64,
    /// Total bytes read from files.
    pub bytes_read: u64,
}

impl OpCounts {
    /// The number of operations that change the disk.
    pub const fn changes(&self) -> u64 {
        self.writes
            + self.flushes
            + self.prepared
            + self.files_written
            + self.created
            + self.appends
            + self.renames
            + self.removed
            + self.dir_syncs
    }
}

#[derive(Debug, Default)]
struct Disk {
    /// Files by inode number. Unlinked files stay here, but use no disk space.
    files: Vec<Contents>,
    /// The directory entries visible to processes.
    names: BTreeMap<PathBuf, usize>,
    /// The directory entries that are guaranteed to survive a crash.
    durable_names: BTreeMap<PathBuf, usize>,
    /// Directory entry changes since the last sync of their directory.
    pending: Vec<NameChange>,
    counts: OpCounts,
    failing_flush: Option<FailingFlush>,
    stop_at: Option<u64>,
    free_bytes: Option<u64>,
    /// The error number with which opening, mapping and preparing files fail.
    opening_fails: Option<i32>,
    /// Parts of files that cannot be read.
    bad: Vec<BadRange>,
    /// Whether reads that bypass the page cache fail.
    refuses_uncached_reads: bool,
    /// The files that a process has locked. No lock outlives its process.
    locked: BTreeSet<PathBuf>,
    /// The recorded changes, if changes are recorded.
    recording: Option<Vec<Recorded>>,
}

/// An unreadable byte range of a file (a bad sector).
#[derive(Clone, Debug)]
struct BadRange {
    file: usize,
    bytes: Range<u64>,
}

/// A flush that is going to fail.
#[derive(Clone, Copy, Debug)]
struct FailingFlush {
    /// How many flushes succeed first.
    after: u64,
    /// Bit n: the n-th unflushed page reaches the disk anyway.
    survivors: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum NameChange {
    Made { path: PathBuf, file: usize },
    Renamed { from: PathBuf, to: PathBuf, file: usize },
    RenamedDir { from: PathBuf, to: PathBuf },
    Removed { path: PathBuf },
}

impl MemOs {
    /// An empty disk with unlimited space.
    pub fn new() -> Self {
        Self::default()
    }

    /// The disk after its process was killed: nothing is lost, because the page cache survives. `self` is
    /// unchanged.
    #[must_use]
    pub fn kill(&self) -> Self {
        self.lock().survivor()
    }

    /// Makes the next flush of a segment fail. As in real kernels, its pages count as clean although they
    /// were never written.
    pub fn fail_next_flush(&self) {
        self.fail_flush(0, 0);
    }

    /// Lets `after` more flushes succeed, then makes one fail. Its n-th unflushed page reaches the disk if bit n of
    /// `survivors` is set; all its pages count as clean from then on.
    pub fn fail_flush(&self, after: u64, survivors: u64) {
        self.lock().failing_flush = Some(FailingFlush { after, survivors });
    }

    /// Cancels an injected flush failure. Returns whether one was still pending.
    pub fn heal_flushes(&self) -> bool {
        self.lock().failing_flush.take().is_some()
    }

    /// Limits how many more bytes can be prepared or written as files.
    pub fn set_free_bytes(&self, free_bytes: u64) {
        self.lock().free_bytes = Some(free_bytes);
    }

    /// Makes opening, mapping and preparing files fail with this errno; `None` clears the fault. Files that are already
    /// open are unaffected.
    pub fn fail_opening(&self, error: Option<i32>) {
        self.lock().opening_fails = error;
    }

    /// Makes reads that bypass the page cache fail, as on some FUSE file systems.
    pub fn refuse_uncached_reads(&self) {
        self.lock().refuses_uncached_reads = true;
    }

    /// Makes every read of these bytes of a file fail, as a bad sector does. Returns whether the file exists.
    pub fn fail_reading(&self, path: &Path, bytes: Range<u64>) -> bool {
        let mut disk = self.lock();
        let Some(&file) = disk.names.get(path) else { return false };
        disk.bad.push(BadRange { file, bytes });
        true
    }

    /// Stops the disk after `changes` more mutating operations, to simulate a crash: all later operations fail.
    pub fn stop_after(&self, changes: u64) {
        let mut disk = self.lock();
        disk.stop_at = Some(disk.counts.changes() + changes);
    }

    /// Cancels [`Self::stop_after`], unless the disk has already stopped.
    pub fn cancel_stop(&self) {
        if !self.has_stopped() {
            self.lock().stop_at = None;
        }
    }

    /// Whether the disk has stopped as scheduled by [`Self::stop_after`].
    pub fn has_stopped(&self) -> bool {
        let disk = self.lock();
        disk.stop_at.is_some_and(|stop_at| disk.counts.changes() >= stop_at)
    }

    /// How often each operation was called.
    pub fn counts(&self) -> OpCounts {
        self.lock().counts
    }

    /// Flips one bit of a file, in the cache and on the disk. Returns false past the file's end.
    pub fn flip_bit(&self, path: &Path, bit: u64) -> bool {
        self.corrupt(path, |bytes| flip(bytes, bit))
    }

    /// Flips one bit of a file on disk only. Reads see the flip once the cache is dropped, unless the page is rewritten
    /// first. Returns false if the bit is past the end of the durable contents.
    pub fn flip_bit_on_disk(&self, path: &Path, bit: u64) -> bool {
        let mut disk = self.lock();
        let Some(&file) = disk.names.get(path) else { return false };
        disk.files[file].corrupt_disk(|bytes| flip(bytes, bit))
    }

    /// Overwrites bytes of a file, in the cache and on the disk. Returns false past the file's end.
    pub fn overwrite(&self, path: &Path, offset: u64, new: &[u8]) -> bool {
        self.corrupt(path, |bytes| {
            let target = usize::try_from(offset)
                .ok()
                .and_then(|start| bytes.get_mut(start..start.checked_add(new.len())?));
            target.map(|target| target.copy_from_slice(new)).is_some()
        })
    }

    /// Returns a file's contents as a read would see them, or `None` if the file does not exist.
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        let disk = self.lock();
        let file = *disk.names.get(path)?;
        Some(disk.files[file].cached.to_vec())
    }

    /// Puts a file at this path, durable and with a durable name. It replaces any file of that name.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        let mut disk = self.lock();
        let file = disk.files.len();
        disk.files.push(Contents::durable(bytes));
        disk.names.insert(path.to_owned(), file);
        disk.durable_names.insert(path.to_owned(), file);
    }

    fn corrupt(&self, path: &Path, change: impl Fn(&mut [u8]) -> bool) -> bool {
        let mut disk = self.lock();
        let Some(&file) = disk.names.get(path) else { return false };
        disk.files[file].corrupt(change)
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_below(path: &Path, dir: &Path) -> bool {
    path != dir && path.starts_with(dir)
}

fn flip(bytes: &mut [u8], bit: u64) -> bool {
    let byte = usize::try_from(bit / 8).ok().and_then(|index| bytes.get_mut(index));
    byte.map(|byte| *byte ^= 1 << (bit % 8)).is_some()
}

impl Disk {
    /// Counts an operation, and fails it once the disk has stopped.
    fn count(&mut self, counter: impl FnOnce(&mut OpCounts) -> &mut u64) -> io::Result<()> {
        if self.stop_at.is_some_and(|stop| self.counts.changes() >= stop) {
            return Err(io::Error::other("the simulated disk has stopped"));
        }
        *counter(&mut self.counts) += 1;
        Ok(())
    }

    fn check_opening(&self) -> io::Result<()> {
        self.opening_fails.map_or(Ok(()), |error| Err(io::Error::from_raw_os_error(error)))
    }

    /// Returns a copy of this disk for the next process: the same contents, without the scheduled failures.
    fn survivor(&self) -> MemOs {
        let disk = Self {
            files: self.files.clone(),
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            pending: self.pending.clone(),
            free_bytes: self.free_bytes,
            bad: self.bad.clone(),
            ..Self::default()
        };
        MemOs { disk: Arc::new(Mutex::new(disk)) }
    }

    fn flush(&mut self, file: usize) -> io::Result<()> {
        let fails = match &mut self.failing_flush {
            Some(FailingFlush { after: 0, survivors }) => Some(*survivors),
            Some(failing) => {
                failing.after -= 1;
                None
            }
            None => None,
        };
        if fails.is_some() {
            self.failing_flush = None;
        }
        let flushed = self.files[file].flush(fails);
        self.record(|| Change::Flushed { file, failed: fails.is_some() });
        flushed
    }

    fn allocate_space(&mut self, bytes: u64) -> io::Result<()> {
        if let Some(free) = &mut self.free_bytes {
            *free = free.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }

    fn make(&mut self, path: &Path, bytes: Vec<u8>) -> usize {
        let file = self.files.len();
        self.files.push(Contents::durable(bytes));
        self.names.insert(path.to_owned(), file);
        self.pending.push(NameChange::Made { path: path.to_owned(), file });
        file
    }

    /// Frees the space of unlinked files that no power cut can restore.
    fn reclaim_space(&mut self) {
        let pending = self.pending.iter().filter_map(|change| match change {
            NameChange::Made { file, .. } | NameChange::Renamed { file, .. } => Some(file),
            NameChange::RenamedDir { .. } | NameChange::Removed { .. } => None,
        });
        let named: BTreeSet<usize> =
            self.names.values().chain(self.durable_names.values()).chain(pending).copied().collect();
        for (file, contents) in self.files.iter_mut().enumerate() {
            if contents.allocated_bytes > 0 && !named.contains(&file) {
                let allocated_bytes = std::mem::take(&mut contents.allocated_bytes);
                self.free_bytes = self.free_bytes.map(|free| free.saturating_add(allocated_bytes));
            }
        }
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending.push(change.clone());
        self.record(|| Change::Name(change));
    }

    /// Makes the pending changes of some names durable.
    fn sync_names(&mut self, is_synced: impl Fn(&Path) -> bool) {
        for change in self.pending.extract_if(.., |change| is_synced(change.path())) {
            change.apply(&mut self.durable_names);
        }
        self.reclaim_space();
    }

    fn find(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Self::Made { path, file } => {
                names.insert(path.clone(), *file);
            }
            Self::Renamed { from, to, file } => {
                if names.get(from) == Some(file) {
                    names.remove(from);
                }
                names.insert(to.clone(), *file);
            }
            Self::RenamedDir { from, to } => {
                for (path, file) in std::mem::take(names) {
                    let moved = path.strip_prefix(from).map(|rest| to.join(rest));
                    names.insert(moved.unwrap_or(path), file);
                }
            }
            Self::Removed { path } => {
                names.remove(path);
            }
        }
    }

    fn path(&self) -> &Path {
        let (Self::Made { path, .. }
        | Self::Renamed { to: path, .. }
        | Self::RenamedDir { to: path, .. }
        | Self::Removed { path }) = self;
        path
    }
}

impl Os for MemOs {
    type Segment = MemSegment;
    type File = MemFile;
    type Output = MemOutput;

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.reads)?;
        let below = disk.names.keys().filter_map(|path| path.strip_prefix(dir).ok());
        let names: BTreeSet<_> = below.filter_map(|rest| rest.iter().next()?.to_str()).collect();
        Ok(names.into_iter().map(str::to_owned).collect())
    }

    fn exists(&self, path: &Path) -> bool {
        self.lock().names.keys().any(|name| name.starts_with(path))
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.lock().names.keys().any(|name| is_below(name, path))
    }

    fn make_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        let files: Vec<_> = self.lock().names.keys().filter(|name| is_below(name, path)).cloned().collect();
        for file in files {
            self.remove(&file)?;
        }
        self.lock().sync_names(|name| is_below(name, path));
        Ok(())
    }

    fn lock_file(&self, path: &Path, for_writing: bool) -> io::Result<Lock> {
        if !self.exists(path) {
            if !for_writing {
                return Err(io::ErrorKind::NotFound.into());
            }
            self.write_file(path, &[])?;
        }
        if !self.lock().locked.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemLock { os: self.clone(), path: path.to_owned() }))
    }

    fn prepare(&self, path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.prepared)?;
        disk.check_opening()?;
        disk.allocate_space(size_bytes)?;
        let mut bytes = vec![0; usize::try_from(size_bytes).map_err(|_| io::ErrorKind::StorageFull)?];
        bytes.get_mut(..header.len()).ok_or(io::ErrorKind::InvalidInput)?.copy_from_slice(header);
        disk.make(path, bytes);
        disk.record(|| Change::Prepared { path: path.to_owned() });
        Ok(())
    }

    fn map(&self, path: &Path) -> io::Result<MemSegment> {
        let disk = self.lock();
        disk.check_opening()?;
        let file = disk.find(path)?;
        let size_bytes = disk.files[file].cached.len() as u64;
        drop(disk);
        Ok(MemSegment { os: self.clone(), file, size_bytes })
    }

    fn create(&self, path: &Path) -> io::Result<MemOutput> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.created)?;
        disk.check_opening()?;
        let file = disk.make(path, Vec::new());
        disk.record(|| Change::Created { path: path.to_owned() });
        drop(disk);
        Ok(MemOutput { os: self.clone(), file })
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.lock().free_bytes.unwrap_or(u64::MAX))
    }

    fn open(&self, path: &Path) -> io::Result<MemFile> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.opens)?;
        disk.check_opening()?;
        let file = disk.find(path)?;
        drop(disk);
        Ok(MemFile { os: self.clone(), file, is_cached: true })
    }

    fn open_uncached(&self, path: &Path) -> io::Result<MemFile> {
        Ok(MemFile { is_cached: false, ..self.open(path)? })
    }

    fn write_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.files_written)?;
        disk.allocate_space(bytes.len() as u64)?;
        disk.make(path, bytes.to_vec());
        disk.record(|| Change::WroteFile { path: path.to_owned() });
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.renames)?;
        if disk.names.keys().any(|name| is_below(name, from)) {
            if disk.names.keys().any(|name| name.starts_with(to)) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            disk.sync_names(|name| is_below(name, from));
            disk.change_name(NameChange::RenamedDir { from: from.to_owned(), to: to.to_owned() });
            return Ok(());
        }
        let file = disk.find(from)?;
        disk.change_name(NameChange::Renamed { from: from.to_owned(), to: to.to_owned(), file });
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.renames)?;
        let file = disk.find(from)?;
        if disk.names.contains_key(to) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        disk.change_name(NameChange::Made { path: to.to_owned(), file });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.removed)?;
        disk.find(path)?;
        disk.change_name(NameChange::Removed { path: path.to_owned() });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.lock();
        disk.count(|counts| &mut counts.dir_syncs)?;
        disk.sync_names(|name| name.parent() == Some(dir));
        disk.record(|| Change::SyncedDirectory);
        Ok(())
    }
}

/// A locked file of a [`MemOs`].
#[derive(Debug)]
struct MemLock {
    os: MemOs,
    path: PathBuf,
}

impl Drop for MemLock {
    fn drop(&mut self) {
        self.os.lock().locked.remove(&self.path);
    }
}

/// A segment of a [`MemOs`].
#[derive(Debug)]
pub struct MemSegment {
    os: MemOs,
    file: usize,
    size_bytes: u64,
}

impl Segment for MemSegment {
    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.os.lock();
        disk.count(|counts| &mut counts.writes)?;
        disk.files[self.file].write(offset, bytes)?;
        disk.record(|| Change::Wrote { file: self.file, offset, len: bytes.len() });
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut disk = self.os.lock();
        disk.count(|counts| &mut counts.flushes)?;
        disk.flush(self.file)
    }
}

/// An append-only file of a [`MemOs`].
#[derive(Debug)]
pub struct MemOutput {
    os: MemOs,
    file: usize,
}

impl Output for MemOutput {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.os.lock();
        disk.count(|counts| &mut counts.appends)?;
        // On a full disk, the append is partial: only the bytes that fit are written.
        let fits = disk.free_bytes.map_or(bytes.len(), |free| usize::try_from(free).unwrap_or(usize::MAX));
        let taken = &bytes[..bytes.len().min(fits)];
        disk.allocate_space(taken.len() as u64)?;
        let offset = disk.files[self.file].cached.len() as u64;
        disk.files[self.file].append(taken);
        disk.record(|| Change::Appended { file: self.file, offset, len: taken.len() });
        if taken.len() < bytes.len() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut disk = self.os.lock();
        disk.count(|counts| &mut counts.flushes)?;
        disk.flush(self.file)
    }
}

/// A file of a [`MemOs`], opened for reading.
#[derive(Debug)]
pub struct MemFile {
    os: MemOs,
    file: usize,
    is_cached: bool,
}

impl ReadFile for MemFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.os.lock().files[self.file].cached.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut disk = self.os.lock();
        disk.count(|counts| &mut counts.reads)?;
        if !self.is_cached && disk.refuses_uncached_reads {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let Contents { cached, durable, .. } = &disk.files[self.file];
        let bytes = if self.is_cached { cached } else { durable };
        let source = usize::try_from(offset)
            .ok()
            .and_then(|start| bytes.get(start..start.checked_add(buffer.len())?))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let end = offset + buffer.len() as u64;
        let is_bad =
            |bad: &BadRange| bad.file == self.file && bad.bytes.start < end && offset < bad.bytes.end;
        if disk.bad.iter().any(is_bad) {
            return Err(io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error()));
        }
        buffer.copy_from_slice(source);
        disk.counts.bytes_read += buffer.len() as u64;
        Ok(())
    }

    fn sync_and_drop_cache(&self) -> io::Result<()> {
        let mut disk = self.os.lock();
        disk.count(|counts| &mut counts.flushes)?;
        disk.flush(self.file)?;
        disk.files[self.file].drop_cache();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
