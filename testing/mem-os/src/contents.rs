//! The contents of one file: in the page cache, on disk, and every unflushed version in between.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use lograft_os::PAGE_BYTES;

/// How many versions of an unflushed page are kept; each further one replaces the newest.
const MAX_VERSIONS: usize = 16;

/// A file's bytes. Clones share them until one is changed.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    /// The contents in the page cache, which reads return.
    pub(super) cached: Arc<Vec<u8>>,
    /// The contents on disk.
    pub(super) durable: Arc<Vec<u8>>,
    /// By page number: every version since the last flush.
    pub(super) dirty: BTreeMap<usize, Vec<Arc<[u8]>>>,
    /// Every length that the file had since the last flush, if it grew.
    pub(super) lengths: Vec<usize>,
    /// The disk space allocated to the file; 0 once reclaimed.
    pub(super) allocated_bytes: u64,
}

impl Contents {
    /// A file whose bytes are all on the disk.
    pub(super) fn durable(bytes: Vec<u8>) -> Self {
        let allocated_bytes = bytes.len() as u64;
        let bytes = Arc::new(bytes);
        Self { cached: Arc::clone(&bytes), durable: bytes, allocated_bytes, ..Self::default() }
    }

    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput)?;
        let end = start.checked_add(bytes.len()).ok_or(io::ErrorKind::InvalidInput)?;
        if end > self.cached.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        Arc::make_mut(&mut self.cached)[start..end].copy_from_slice(bytes);
        self.changed(start, end);
        Ok(())
    }

    /// Adds bytes at the end.
    pub(super) fn append(&mut self, bytes: &[u8]) {
        let start = self.cached.len();
        Arc::make_mut(&mut self.cached).extend_from_slice(bytes);
        let end = self.cached.len();
        self.allocated_bytes += bytes.len() as u64;
        if self.lengths.len() == MAX_VERSIONS {
            self.lengths.pop();
        }
        self.lengths.push(end);
        self.changed(start, end);
    }

    /// Records a new version of each page in this byte range.
    fn changed(&mut self, start: usize, end: usize) {
        for page in start / PAGE_BYTES..end.div_ceil(PAGE_BYTES) {
            let version = Arc::from(page_bytes(&self.cached, page));
            let versions = self.dirty.entry(page).or_default();
            if versions.len() == MAX_VERSIONS {
                versions.pop();
            }
            versions.push(version);
        }
    }

    /// Writes the dirty pages to disk. A failing flush (`fails` is `Some`) writes the n-th dirty page only if bit n is
    /// set, but marks all pages clean; the durable file then ends with the last page that reached the disk.
    pub(super) fn flush(&mut self, fails: Option<u64>) -> io::Result<()> {
        let reaches =
            |position: usize| fails.is_none_or(|survivors| position < 64 && survivors >> position & 1 == 1);
        for (position, page) in std::mem::take(&mut self.dirty).into_keys().enumerate() {
            if reaches(position) {
                put(&mut self.durable, page * PAGE_BYTES, page_bytes(&self.cached, page));
            }
        }
        self.lengths.clear();
        match fails {
            Some(_) => Err(io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error())),
            None => Ok(()),
        }
    }

    /// Drops the page cache, so that reads return the durable contents.
    pub(super) fn drop_cache(&mut self) {
        self.cached = Arc::clone(&self.durable);
    }

    /// Changes the bytes in the cache and on the disk. Returns what `change` returned.
    pub(super) fn corrupt(&mut self, change: impl Fn(&mut [u8]) -> bool) -> bool {
        if Arc::ptr_eq(&self.cached, &self.durable) {
            self.cached = Arc::default();
            let changed = change(Arc::make_mut(&mut self.durable).as_mut_slice());
            self.drop_cache();
            return changed;
        }
        change(Arc::make_mut(&mut self.cached).as_mut_slice()) && self.corrupt_disk(change)
    }

    /// Changes the bytes on the disk. Returns what `change` returned.
    pub(super) fn corrupt_disk(&mut self, change: impl Fn(&mut [u8]) -> bool) -> bool {
        change(Arc::make_mut(&mut self.durable).as_mut_slice())
    }
}

/// Writes bytes into a file, extending it with zeros if necessary.
pub(super) fn put(file: &mut Arc<Vec<u8>>, start: usize, bytes: &[u8]) {
    let file = Arc::make_mut(file);
    let end = start + bytes.len();
    if file.len() < end {
        file.resize(end, 0);
    }
    file[start..end].copy_from_slice(bytes);
}

/// The bytes of a page; fewer at the end of the file, none past it.
pub(super) fn page_bytes(bytes: &[u8], page: usize) -> &[u8] {
    let start = bytes.len().min(page * PAGE_BYTES);
    &bytes[start..bytes.len().min(start + PAGE_BYTES)]
}
