//! Memory-mapped files.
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
    reason = "mapping a file is unsafe, because another process could change or shrink it"
)]

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use memmap2::{Advice, Mmap, MmapMut, UncheckedAdvice};

use crate::{PAGE_BYTES, platform};

/// A flush of at most this many bytes is small. For a larger one, writing each block twice costs more than the journal
/// commit that it saves.
const SMALL_FLUSH_BYTES: usize = 2 * PAGE_BYTES;

/// How many bytes a small flush writes ahead.
const WRITE_AHEAD_BYTES: usize = 16 * PAGE_BYTES;

/// Fewer pages are not worth two system calls.
const MIN_PREFAULT_BYTES: usize = 4 * PAGE_BYTES;

/// Flushed pages leave the mapping in steps of this size, a multiple of every page size.
const RELEASE_BYTES: usize = 1 << 20;

static ZEROS: [u8; 64 * PAGE_BYTES] = [0; _];

/// The contents of a file in the page cache, which the kernel can evict.
#[derive(Debug)]
pub struct FileView(Mmap);

impl FileView {
    pub(crate) fn new(file: &File) -> io::Result<Self> {
        // SAFETY: callers hold the lock on the data directory, and do not change the file while they have a view of it.
        unsafe { Mmap::map(file) }.map(Self)
    }
}

impl AsRef<[u8]> for FileView {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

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
    /// The offset up to which the pages have left the mapping.
    released_end: usize,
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
        Ok(Self { map, file, end: 0, unflushed_bytes: 0, written_end: 0, released_end: 0 })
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

    /// Zeroes and maps the whole pages of a range that is about to be written.
    ///
    /// A fault adds one small page to the cache, which the file system then tracks and writes by itself. A `pwrite`
    /// adds large folios. They lie within the range, so no later flush writes them again.
    pub(crate) fn prefault(&mut self, offset: u64, len: u64) {
        let [start, end] = [offset, offset.saturating_add(len)].map(|at| at.min(self.size_bytes()) as usize);
        let pages = start.next_multiple_of(PAGE_BYTES)..end / PAGE_BYTES * PAGE_BYTES;
        if pages.len() < MIN_PREFAULT_BYTES {
            return;
        }
        let zero = |at: usize| self.file.write_all_at(&ZEROS[..ZEROS.len().min(pages.end - at)], at as u64);
        // After a failure, as before Linux 5.14, the copy faults the pages in.
        let _ = pages
            .clone()
            .step_by(ZEROS.len())
            .try_for_each(zero)
            .and_then(|()| platform::populate(&self.map, pages.clone()));
    }

    /// Makes the copied bytes durable.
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
        platform::sync_mapped(&self.map, &self.file)?;
        self.release_flushed();
        Ok(())
    }

    /// Unmaps the pages that are not written again, so that they do not count as memory of this process.
    fn release_flushed(&mut self) {
        let end = self.end / RELEASE_BYTES * RELEASE_BYTES;
        if end > self.released_end {
            let start = std::mem::replace(&mut self.released_end, end);
            // SAFETY: the mapping is shared, so its pages keep their contents, and no reference to them exists.
            // After a failure, they stay mapped until the segment ends.
            let _ = unsafe { self.map.unchecked_advise_range(UncheckedAdvice::DontNeed, start, end - start) };
        }
    }

    /// Whether the file was unlinked.
    pub(crate) fn is_removed(&self) -> io::Result<bool> {
        Ok(self.file.metadata()?.nlink() == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefault_touches_only_whole_pages_of_its_range_and_never_grows_the_file() {
        let page = PAGE_BYTES as u64;
        for (offset, len, zeroed) in [(1, 70 * page, 1..70), (90 * page, u64::MAX, 90..100), (1, 1, 0..0)] {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(&vec![1; 100 * PAGE_BYTES], 0).unwrap();
            let mut mapped = MappedFile::new(file).unwrap();
            mapped.prefault(offset, len);
            assert!(
                mapped
                    .map
                    .iter()
                    .enumerate()
                    .all(|(at, byte)| (*byte == 0) == zeroed.contains(&(at / PAGE_BYTES)))
            );
            assert_eq!(mapped.file.metadata().unwrap().len(), 100 * page);
        }
    }
}
