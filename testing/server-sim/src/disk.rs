//! Simulated disks: one per data directory, identified by the first component of its path.
//!
//! Flushes take simulated time, so that a power cut can hit data that is not yet durable.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use lograft_fuzz_helpers::chance::Chance;
use lograft_mem_os::{MemFile, MemOs, MemOutput, MemSegment};
use lograft_os::{Lock, Os, Output, ReadFile, Segment, threads};

use crate::threads::is_running;

/// Maximum duration of a normal flush, in microseconds.
const FLUSH_US: u64 = 3_000;
/// Maximum duration of a slow flush (one in a hundred), in microseconds.
const SLOW_FLUSH_US: u64 = 100_000;

/// The disks of all simulated machines.
#[derive(Clone, Debug)]
pub(crate) struct Disks(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    disks: BTreeMap<PathBuf, MemOs>,
    chance: Chance,
}

impl Disks {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State { disks: BTreeMap::new(), chance: Chance::new(seed, 1) })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The disk that holds `path`.
    pub(crate) fn for_path(&self, path: &Path) -> MemOs {
        self.state().disks.entry(root(path)).or_default().clone()
    }

    /// The disk's contents if its process died now. Without power, any part of the unflushed data may be lost.
    pub(crate) fn after_end(&self, path: &Path, has_power: bool) -> MemOs {
        let disk = self.for_path(path);
        if has_power { disk.kill() } else { disk.crash(self.state().chance.seed()) }
    }

    /// Replaces the disk that holds `path`, and returns the old disk.
    pub(crate) fn replace(&self, path: &Path, by: MemOs) -> MemOs {
        self.state().disks.insert(root(path), by).unwrap_or_default()
    }

    fn wait_for_flush(&self) {
        // Flushes during startup run outside a simulated thread, so they cannot wait.
        if !is_running() {
            return;
        }
        let us = {
            let chance = &mut self.state().chance;
            if chance.percent(1) { chance.below(SLOW_FLUSH_US) } else { chance.below(FLUSH_US) }
        };
        threads::sleep(Duration::from_micros(us));
    }

    fn slow<T>(&self, file: T) -> Slow<T> {
        Slow { file, disks: self.clone() }
    }
}

/// `/n1/0000000000000001.log` is on the disk `/n1`.
fn root(path: &Path) -> PathBuf {
    path.components().take(2).collect()
}

/// A wrapper that makes flushes take simulated time.
#[derive(Debug)]
pub(crate) struct Slow<T> {
    file: T,
    disks: Disks,
}

impl Segment for Slow<MemSegment> {
    fn size_bytes(&self) -> u64 {
        self.file.size_bytes()
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write(offset, bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.disks.wait_for_flush();
        self.file.flush()
    }
}

impl Output for Slow<MemOutput> {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.disks.wait_for_flush();
        self.file.sync()
    }
}

impl ReadFile for Slow<MemFile> {
    fn size_bytes(&self) -> io::Result<u64> {
        self.file.size_bytes()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn sync_and_drop_cache(&self) -> io::Result<()> {
        self.disks.wait_for_flush();
        self.file.sync_and_drop_cache()
    }
}

impl Os for Disks {
    type Segment = Slow<MemSegment>;
    type File = Slow<MemFile>;
    type Output = Slow<MemOutput>;

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.for_path(dir).list(dir)
    }

    fn exists(&self, path: &Path) -> bool {
        self.for_path(path).exists(path)
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.for_path(path).is_dir(path)
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        self.for_path(path).make_dir(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.for_path(path).remove_dir(path)
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        self.for_path(path).remove_tree(path)
    }

    fn lock_file(&self, path: &Path, for_writing: bool) -> io::Result<Lock> {
        self.for_path(path).lock_file(path, for_writing)
    }

    fn prepare(&self, path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()> {
        self.wait_for_flush();
        self.for_path(path).prepare(path, header, size_bytes)
    }

    fn map(&self, path: &Path) -> io::Result<Self::Segment> {
        Ok(self.slow(self.for_path(path).map(path)?))
    }

    fn create(&self, path: &Path) -> io::Result<Self::Output> {
        Ok(self.slow(self.for_path(path).create(path)?))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.for_path(dir).free_bytes(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Self::File> {
        Ok(self.slow(self.for_path(path).open(path)?))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<Self::File> {
        Ok(self.slow(self.for_path(path).open_uncached(path)?))
    }

    fn write_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        self.wait_for_flush();
        self.for_path(path).write_file(path, bytes)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.for_path(from).rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.for_path(from).hard_link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.for_path(path).remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.wait_for_flush();
        self.for_path(dir).sync_dir(dir)
    }
}
