//! Memory-mapped files, and a check whether a file is open elsewhere.
//!
//! Caveat: the kernel raises SIGBUS at a store into a page that it cannot provide: past the end of a file
//! that was shrunk, or in a hole when the disk is full. So segments are really allocated before they are
//! mapped, and never shrunk.
//!
//! The first write to an allocated block also changes the file's extent map, so its flush costs a journal commit. That
//! matters only for a small flush, which therefore also writes the blocks that the next ones will use. Filling whole
//! segments with zeros in advance would double the bytes written, and stall a busy log.
#![expect(
    unsafe_code,
    reason = "mapping a file is unsafe, because another process could change or shrink it; Linux file leases \
        (fcntl) have no safe wrapper"
)]

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use memmap2::{Advice, MmapMut};

use crate::PAGE_BYTES;

/// The `fcntl` command that selects the signal for a lease break (`fcntl.h`). The crate `libc` lacks it.
const F_SETSIG: i32 = 10;

/// A flush of at most this many bytes is small. For a larger one, writing each block twice costs more than the journal
/// commit that it saves.
const SMALL_FLUSH_BYTES: usize = 2 * PAGE_BYTES;

/// How many bytes a small flush writes ahead.
const WRITE_AHEAD_BYTES: usize = 16 * PAGE_BYTES;

/// A file that is written through its mapping and flushed by its descriptor.
#[derive(Debug)]
pub(crate) struct MappedFile {
    map: MmapMut,
    file: File,
    /// The end of the last write.
    end: usize,
    /// The bytes copied since the last flush.
    unflushed_bytes: usize,
    /// The offset up to which earlier flushes have written the file's blocks; a multiple of the page size.
    written_end: usize,
}

impl MappedFile {
    /// Maps the whole file for reading and writing.
    pub(crate) fn new(file: File) -> io::Result<Self> {
        // SAFETY: nobody changes or shrinks the file while it is mapped. The data directory is locked for this process
        // (`Directory` holds its `LOCK` file as long as it lives), segments are made under another name and are never
        // shrunk, and within the process only this value writes: readers use `pread`.
        let map = unsafe { MmapMut::map_mut(&file)? };
        // Large folios in the page cache turn the flush of one small record into up to 1 MiB of writes: with this
        // advice pages are read one by one.
        map.advise(Advice::Random)?;
        Ok(Self { map, file, end: 0, unflushed_bytes: 0, written_end: 0 })
    }

    /// The mapping's size.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.map.len() as u64
    }

    /// Copies bytes into the mapping. Past its end it copies nothing and returns an error.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(|_| io::ErrorKind::InvalidInput)?;
        let end = start.checked_add(bytes.len()).ok_or(io::ErrorKind::InvalidInput)?;
        let target = self.map.get_mut(start..end).ok_or(io::ErrorKind::InvalidInput)?;
        target.copy_from_slice(bytes);
        self.end = end;
        self.unflushed_bytes += bytes.len();
        Ok(())
    }

    /// Makes the copied bytes durable: `fdatasync` of a mapped file covers the pages of its mapping.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        let is_small = std::mem::take(&mut self.unflushed_bytes) <= SMALL_FLUSH_BYTES;
        if self.end > self.written_end {
            let next_page = self.end.next_multiple_of(PAGE_BYTES);
            self.written_end = next_page + if is_small { WRITE_AHEAD_BYTES } else { 0 };
            for offset in (next_page..self.written_end.min(self.map.len())).step_by(PAGE_BYTES) {
                // Marks the page as dirty without changing it.
                self.map[offset] = black_box(self.map[offset]);
            }
        }
        self.file.sync_data()
    }

    /// Whether the file was unlinked.
    pub(crate) fn is_removed(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.nlink() == 0)
    }
}

/// Whether this file, which is open for writing, may also be open elsewhere, in this or another process. Always true on
/// file systems without leases.
pub(crate) fn may_be_open_elsewhere(file: &File) -> bool {
    let descriptor = file.as_raw_fd();
    // SAFETY: these calls take only numbers, and the descriptor is open as long as `file` lives.
    let call = |command, argument: i32| unsafe { libc::fcntl(descriptor, command, argument) } != -1;
    // The kernel grants a write lease only if the file is not open elsewhere. An open during the lease signals this
    // process, so select SIGURG, which is ignored, instead of SIGIO, which would kill it.
    let is_alone = call(F_SETSIG, libc::SIGURG) && call(libc::F_SETLEASE, libc::F_WRLCK);
    if is_alone {
        call(libc::F_SETLEASE, libc::F_UNLCK);
    }
    !is_alone
}
