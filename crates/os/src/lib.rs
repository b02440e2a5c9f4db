//! The seam to the operating system: everything the log asks of a disk.
//!
//! It sits between the log's logic and the mapping, so that a simulated disk sees each write into a segment,
//! each flush, each rename and each sync of a directory. [`RealOs`] is the machine's own disk; `MemOs` (the
//! crate `lograft-mem-os`) is a disk in memory that loses unflushed data at a crash.
//!
//! The log relies on the following, so a simulated disk must provide it:
//!
//! - Readers see a write into a segment at once. It is durable once a later flush of the same segment has
//!   returned ok. Until then any subset of the touched 4 KiB pages may be lost, and a page may tear at
//!   512-byte boundaries.
//! - A file that grows ([`Output`]) keeps what its last sync covered. Of what was appended since, any subset of the
//!   pages may be lost, and the file may end at any place where an append ended. A page that was lost before that end
//!   reads as zeros.
//! - A failed flush says nothing about any page and is never retried.
//! - A name (of a new file, or after a rename) is durable after a sync of its directory; so is a removal.
//!
//! Caveat: a disk that acknowledges a flush before the data is safe breaks every promise of the log; nothing
//! here detects that.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this is the seam: the others come through here"
)]

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::time::Duration;

pub mod clock;
pub mod file_system;
pub mod host;
mod mmap;
pub mod process;
mod real;
pub mod threads;

pub use host::HostOs;
pub use real::{RealFile, RealOs, RealOutput, RealSegment};

/// The size of a page: the unit in which unflushed writes are lost.
pub const PAGE_BYTES: usize = 4096;

/// Whether the disk is full or this user's quota is used up.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a file cannot be made until somebody mends something: the directory is gone or read-only, or belongs to another
/// user.
pub fn is_forbidden(error: &io::Error) -> bool {
    use io::ErrorKind as Kind;
    matches!(
        error.kind(),
        Kind::PermissionDenied | Kind::NotFound | Kind::NotADirectory | Kind::ReadOnlyFilesystem
    )
}

/// Whether this process or the whole system has run out of file descriptors or memory. It says nothing about the file.
pub fn is_out_of_resources(error: &io::Error) -> bool {
    let found = rustix::io::Errno::from_io_error(error);
    found.is_some_and(|errno| {
        [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE, rustix::io::Errno::NOMEM].contains(&errno)
    })
}

/// Holds a lock as long as it lives.
pub type Lock = Box<dyn Resource>;

/// Something that is released when it is dropped.
pub trait Resource: Debug + Send + Sync {}

impl<T: Debug + Send + Sync> Resource for T {}

/// A disk.
pub trait Os: Clone + Debug + Send + Sync + 'static {
    /// A segment that is mapped for writing.
    type Segment: Segment;
    /// A file that is open for reading.
    type File: ReadFile;
    /// A file that grows at its end.
    type Output: Output;

    /// The names of the files in a directory, in no particular order.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Whether there is something at this path.
    fn exists(&self, path: &Path) -> bool;

    /// Makes a directory for data, and its missing parents. Each new level is durable when this returns.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotADirectory`] if the path is something else, and any I/O error.
    fn make_dir(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// Locks a file, so that no other process can. `for_writing`: makes the file if it is missing, in a directory that can
    /// be written.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if somebody else has locked it, and any I/O error.
    fn lock_file(&self, path: &Path, for_writing: bool) -> io::Result<Lock>;

    /// Creates a file of `size_bytes` that begins with `header` and is zero after it. The file is really
    /// allocated, and durable except for its name. It replaces any file of that name.
    ///
    /// # Errors
    /// Any I/O error ([`is_disk_full`] tells whether the disk is full); then no file is left under that name.
    fn prepare(&self, path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()>;

    /// Maps a prepared segment.
    ///
    /// # Errors
    /// Any I/O error.
    fn map(&self, path: &Path) -> io::Result<Self::Segment>;

    /// Creates an empty file that grows as it is written. It replaces any file of that name. Neither its name nor its
    /// contents are durable yet.
    ///
    /// # Errors
    /// Any I/O error.
    fn create(&self, path: &Path) -> io::Result<Self::Output>;

    /// How many bytes this process may still write to the file system of a directory.
    ///
    /// # Errors
    /// Any I/O error.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// A clock for measurements; nothing may depend on it. A simulated disk has none.
    fn clock(&self) -> Duration {
        Duration::ZERO
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Any I/O error.
    fn open(&self, path: &Path) -> io::Result<Self::File>;

    /// Writes a small file: its contents are durable on return, its name is not.
    ///
    /// # Errors
    /// Any I/O error.
    fn write_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Renames a file. It replaces any file that has the new name.
    ///
    /// # Errors
    /// Any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// Any I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Reads a small file. Of a larger one, it reads `max_bytes`.
    ///
    /// # Errors
    /// Any I/O error.
    fn read_file(&self, path: &Path, max_bytes: usize) -> io::Result<Vec<u8>> {
        let file = self.open(path)?;
        let size_bytes = usize::try_from(file.size_bytes()?).unwrap_or(usize::MAX);
        let mut bytes = vec![0; size_bytes.min(max_bytes)];
        file.read_at(0, &mut bytes)?;
        Ok(bytes)
    }

    /// Writes a small file atomically: after a crash it has its old contents or its new ones, whole. Durable
    /// on return.
    ///
    /// # Errors
    /// Any I/O error; [`io::ErrorKind::InvalidInput`] for a path without a directory and a name.
    fn write_file_atomically(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let (Some(dir), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let temporary = dir.join(format!("{name}.tmp"));
        self.write_file(&temporary, bytes)?;
        self.rename(&temporary, path)?;
        self.sync_dir(dir)
    }
}

/// A segment that is mapped for writing, owned by one thread at a time.
pub trait Segment: Debug + Send + 'static {
    /// Its size.
    fn size_bytes(&self) -> u64;

    /// Copies bytes into it.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidInput`] past its end; a simulated disk may inject other errors.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// Any I/O error. After one, nothing is known about any byte written since the last flush.
    /// [`io::ErrorKind::StaleNetworkFileHandle`]: the file was removed, or its path leads somewhere else now.
    fn flush(&mut self) -> io::Result<()>;
}

/// A file that grows at its end, owned by one thread at a time.
pub trait Output: Debug + Send + 'static {
    /// Adds bytes at the end of the file. Readers see them at once.
    ///
    /// # Errors
    /// Any I/O error ([`is_disk_full`] tells whether the disk is full). Then any part of the bytes may have been added.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes everything appended durable, the file's length too.
    ///
    /// # Errors
    /// Any I/O error. After one, nothing is known about any byte appended since the last sync.
    fn sync(&mut self) -> io::Result<()>;
}

/// A file that is open for reading, by any number of threads.
pub trait ReadFile: Debug + Send + Sync + 'static {
    /// Its size.
    ///
    /// # Errors
    /// Any I/O error.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] past the end, and any I/O error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Makes the file durable, then drops its cached pages, so that reads come from the disk.
    ///
    /// # Errors
    /// Any I/O error.
    fn sync_and_drop_cache(&self) -> io::Result<()>;

    /// Asks the kernel to start reading the whole file, so that later reads wait less. This is only a hint.
    fn read_ahead(&self);
}
