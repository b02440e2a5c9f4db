//! Memory-mapped files, and a check whether a file is open elsewhere.
//!
//! Caveat: the kernel raises SIGBUS at a store into a page that it cannot provide: past the end of a file
//! that was shrunk, or in a hole when the disk is full. So segments are really allocated before they are
//! mapped, and never shrunk.
#![expect(
    unsafe_code,
    reason = "mapping a file is unsafe, because another process could change or shrink it; Linux file leases \
        (fcntl) have no safe wrapper"
)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use memmap2::{Advice, MmapMut};

/// The `fcntl` command that selects the signal for a lease break (`fcntl.h`). The crate `libc` lacks it.
const F_SETSIG: i32 = 10;

/// A file that is written through its mapping and flushed by its descriptor.
#[derive(Debug)]
pub(crate) struct MappedFile {
    map: MmapMut,
    file: File,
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
        Ok(Self { map, file })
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
        Ok(())
    }

    /// Makes the copied bytes durable: `fdatasync` of a mapped file covers the pages of its mapping.
    pub(crate) fn flush(&self) -> io::Result<()> {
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
