//! The operating system abstraction: all disk operations that the log needs.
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
//!   pages may be lost, and the file may end at any append boundary. A lost page before that end reads as zeros.
//! - After a failed flush, the state of every unflushed page is unknown. The flush is never retried.
//! - A name (of a new file, or after a rename) is durable after a sync of its directory; so is a removal.
//!
//! Caveat: a disk that acknowledges a flush before the data is safe breaks every promise of the log; nothing
//! here detects that.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate wraps the OS calls that other crates must not make directly"
)]

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::time::Duration;

pub mod cgroup;
pub mod clock;
pub mod descriptors;
pub mod dns;
pub mod file_system;
pub mod host;
pub mod huge_pages;
pub mod job;
mod mmap;
mod platform;
pub mod process;
mod real;
pub mod sync;
pub mod threads;

pub use host::HostOs;
pub use mmap::FileView;
pub use real::{RealFile, RealOs, RealOutput, RealSegment};

/// Whether this build uses the calls that only Linux has. False on macOS, and with the feature `portable`.
pub const IS_LINUX: bool = cfg!(all(target_os = "linux", not(feature = "portable")));

/// The size of a page: the unit in which unflushed writes are lost.
pub const PAGE_BYTES: usize = 4096;

/// Whether the disk is full or this user's quota is used up.
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether creating a file needs operator intervention: the directory is missing, read-only or owned by another user.
pub fn is_forbidden(error: &io::Error) -> bool {
    use io::ErrorKind as Kind;
    matches!(
        error.kind(),
        Kind::PermissionDenied | Kind::NotFound | Kind::NotADirectory | Kind::ReadOnlyFilesystem
    )
}

/// Whether this process or the system has run out of file descriptors or memory. The file itself may be intact.
pub fn is_out_of_resources(error: &io::Error) -> bool {
    let found = rustix::io::Errno::from_io_error(error);
    found.is_some_and(|errno| {
        [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE, rustix::io::Errno::NOMEM].contains(&errno)
    })
}

/// Whether a read has failed because the data is lost: a sector is bad, a checksum of the file system does not match,
/// or the file is too short.
pub fn is_unreadable(error: &io::Error) -> bool {
    use rustix::io::Errno;
    error.kind() == io::ErrorKind::UnexpectedEof
        || Errno::from_io_error(error).is_some_and(|errno| platform::UNREADABLE.contains(&errno))
}

/// A guard that releases a file lock when dropped.
pub type Lock = Box<dyn Resource>;

/// An opaque resource that is released when dropped.
pub trait Resource: Debug + Send + Sync {}

impl<T: Debug + Send + Sync> Resource for T {}

/// The file system operations of a real or simulated disk.
pub trait Os: Clone + Debug + Send + Sync + 'static {
    /// A segment that is mapped for writing.
    type Segment: Segment;
    /// A file that is open for reading.
    type File: ReadFile;
    /// An append-only file.
    type Output: Output;

    /// The names of the files in a directory, in no particular order.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Whether a file or directory exists at this path.
    fn exists(&self, path: &Path) -> bool;

    /// Whether a directory exists at this path.
    fn is_dir(&self, path: &Path) -> bool;

    /// Creates a data directory and its missing parents. Each new level is durable on return.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::NotADirectory`] if the path exists but is not a directory, or on any I/O error.
    fn make_dir(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory with all that it contains, if it exists. Durable on return, but not atomic.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn remove_tree(&self, path: &Path) -> io::Result<()>;

    /// Locks a file exclusively. With `for_writing`, requires a writable directory and creates the file if it is
    /// missing.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::WouldBlock`] if the file is already locked, or on any I/O error.
    fn lock_file(&self, path: &Path, for_writing: bool) -> io::Result<Lock>;

    /// Creates a file of `size_bytes` that begins with `header` and is zero after it. The file is really
    /// allocated, and durable except for its name. It replaces any file of that name.
    ///
    /// # Errors
    /// Fails on any I/O error (see [`is_disk_full`]), and then leaves no file under that name.
    fn prepare(&self, path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()>;

    /// Maps a prepared segment. Allocates its space first, if it is a sparse copy.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn map(&self, path: &Path) -> io::Result<Self::Segment>;

    /// Creates an empty append-only file, replacing any file of that name. Neither its name nor its contents are
    /// durable yet.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn create(&self, path: &Path) -> io::Result<Self::Output>;

    /// How many bytes this process may still write to the file system of a directory.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// A monotonic clock for metrics only; no behavior may depend on it. Always zero on a simulated disk.
    fn clock(&self) -> Duration {
        Duration::ZERO
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn open(&self, path: &Path) -> io::Result<Self::File>;

    /// Opens a file for reads that bypass the page cache, and so show what the disk holds. Only flushed bytes are
    /// certain to be there.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn open_uncached(&self, path: &Path) -> io::Result<Self::File>;

    /// Writes a small file: its contents are durable on return, its name is not.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn write_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()>;

    /// Renames a file or a directory. It replaces any file that has the new name.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives a file a second name, which is not durable yet.
    ///
    /// # Errors
    /// Fails if the name exists, or on any I/O error.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives `to` the owner and the group of `from`. A simulated disk has no owners.
    ///
    /// # Errors
    /// Fails without the privilege, or on any I/O error.
    fn copy_owner(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Removes a file.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Syncs a directory, making file creations, renames and removals in it durable.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Reads a small file into memory, up to `max_bytes`.
    ///
    /// # Errors
    /// Fails on any I/O error.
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
    /// Fails on any I/O error; [`io::ErrorKind::InvalidInput`] for a path without a directory and a name.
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
    /// Returns the size of the segment file.
    fn size_bytes(&self) -> u64;

    /// Copies bytes into the segment at `offset`. They are durable only after a flush.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::InvalidInput`] past the end of the segment. A simulated disk may inject other
    /// errors.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Announces writes to the `len` bytes at `offset`, to make them cheaper. May set these bytes to zero.
    fn prefault(&mut self, _offset: u64, _len: u64) {}

    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// Fails on any I/O error; all bytes written since the last flush are then in an unknown state. Fails with
    /// [`io::ErrorKind::StaleNetworkFileHandle`] if the file was removed, or if the file or its directory was replaced.
    fn flush(&mut self) -> io::Result<()>;
}

/// An append-only file, owned by one thread at a time.
pub trait Output: Debug + Send + 'static {
    /// Adds bytes at the end of the file. Readers see them at once.
    ///
    /// # Errors
    /// Fails on any I/O error (see [`is_disk_full`]). The bytes may then have been partly appended.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Makes everything appended durable, the file's length too.
    ///
    /// # Errors
    /// Fails on any I/O error; all bytes appended since the last sync are then in an unknown state.
    fn sync(&mut self) -> io::Result<()>;
}

/// A file that is open for reading, by any number of threads.
pub trait ReadFile: Debug + Send + Sync + 'static {
    /// Returns the current size of the file.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn size_bytes(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes from `offset` on.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::UnexpectedEof`] past the end of the file, or on any I/O error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Makes the file durable, then drops its cached pages, so that reads come from the disk.
    ///
    /// # Errors
    /// Fails on any I/O error.
    fn sync_and_drop_cache(&self) -> io::Result<()>;

    /// Reads the whole file into the page cache, if there is one, so that later reads do not wait for the disk.
    ///
    /// # Errors
    /// Fails if a part of the file cannot be read.
    fn read_into_cache(&self) -> io::Result<()> {
        Ok(())
    }

    /// Stops the kernel from reading ahead by itself. It does so in large folios, and the flush of a small write to one
    /// of them writes the whole folio. This is only a hint.
    fn disable_read_ahead(&self) {}

    /// Asks the kernel to start reading the `len` bytes at `offset`, in single pages. This is only a hint.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Maps the file, which must not change meanwhile. `None` if it cannot be mapped, or a part of it cannot be read.
    ///
    /// Caveat: a page that is evicted and only then becomes unreadable raises SIGBUS.
    fn view(&self) -> Option<FileView> {
        None
    }
}
