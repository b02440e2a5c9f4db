//! The real file system.
//!
//! Caveat: a file system frees a large removed file in one journal commit, and every flush waits for that commit: 130
//! ms for 350 MiB. So a removed file is truncated incrementally, unless it is still open elsewhere: an administrator's
//! copy in progress would be silently cut short.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::fs::{Access, FallocateFlags, access, fallocate, statvfs};
use rustix::io::Errno;

use crate::mmap::MappedFile;
use crate::platform::{self, may_be_open_elsewhere, overwrite_in_place};
use crate::{IS_LINUX, Lock, Os, Output, PAGE_BYTES, ReadFile, Segment};

/// A removed file is freed in pieces of this size.
const FREE_BURST_BYTES: u64 = 4 << 20;
/// The pause after each piece.
const FREE_PAUSE: Duration = Duration::from_millis(10);

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// The [`Os`] implementation for the real file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealOs;

/// A mapped segment.
#[derive(Debug)]
pub struct RealSegment {
    file: MappedFile,
    path: PathBuf,
    /// The file's device and inode numbers.
    id: (u64, u64),
}

/// A file open for reading.
#[derive(Debug)]
pub struct RealFile(File, Caching);

/// How reads treat the page cache.
#[derive(Clone, Copy, Debug)]
enum Caching {
    Cached,
    /// The file is open with `O_DIRECT`, so reads must be aligned.
    Direct,
}

/// An append-only file on the real file system.
#[derive(Debug)]
pub struct RealOutput(File);

impl Os for RealOs {
    type Segment = RealSegment;
    type File = RealFile;
    type Output = RealOutput;

    #[expect(clippy::disallowed_methods, reason = "this clock is used only for metrics")]
    fn clock(&self) -> Duration {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        START.elapsed()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for item in fs::read_dir(dir)? {
            // A name that is not UTF-8 is not one of ours.
            names.extend(item?.file_name().into_string().ok());
        }
        Ok(names)
    }

    fn exists(&self, path: &Path) -> bool {
        path.exists()
    }

    fn is_dir(&self, path: &Path) -> bool {
        path.is_dir()
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        make_dir(path, |dir| self.sync_dir(dir))?;
        overwrite_in_place(path);
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn remove_tree(&self, path: &Path) -> io::Result<()> {
        if !path.exists() {
            return Ok(());
        }
        fs::remove_dir_all(path)?;
        std::path::absolute(path)?.parent().map_or(Ok(()), |parent| self.sync_dir(parent))
    }

    fn lock_file(&self, path: &Path, for_writing: bool) -> io::Result<Lock> {
        let mut options = OpenOptions::new();
        if for_writing {
            // The file may be writable in a directory that is not.
            access(path.parent().unwrap_or(path), Access::WRITE_OK | Access::EXEC_OK)?;
            options.write(true).create(true).truncate(false).mode(0o600);
        } else {
            options.read(true);
        }
        let file = options.open(path)?;
        file.try_lock()?;
        Ok(Box::new(FileLock(file)))
    }

    fn prepare(&self, path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()> {
        let prepared = allocate(path, header, size_bytes);
        if prepared.is_err() {
            // Free the allocated space, since the disk may be full. Report the original error, not one from the
            // cleanup.
            let _ = fs::remove_file(path);
        }
        prepared
    }

    fn map(&self, path: &Path) -> io::Result<RealSegment> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        hold(&file)?;
        let metadata = file.metadata()?;
        if metadata.blocks() * STAT_BLOCK_BYTES < metadata.len() {
            fill_holes(&file, metadata.len())?;
        }
        let id = (metadata.dev(), metadata.ino());
        Ok(RealSegment { file: MappedFile::new(file)?, path: path.to_owned(), id })
    }

    fn create(&self, path: &Path) -> io::Result<RealOutput> {
        // Do not truncate in place: open readers of the replaced file must be able to continue.
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        Ok(RealOutput(file))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let space = statvfs(dir)?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    }

    fn open(&self, path: &Path) -> io::Result<RealFile> {
        let file = File::open(path)?;
        hold(&file)?;
        Ok(RealFile(file, Caching::Cached))
    }

    fn open_uncached(&self, path: &Path) -> io::Result<RealFile> {
        let RealFile(file, _) = self.open(path)?;
        if platform::enable_direct_io(&file).is_ok() {
            return Ok(RealFile(file, Caching::Direct));
        }
        // Without direct I/O, evict what can be evicted: the pages that are clean and not mapped.
        platform::drop_cache(&file)?;
        Ok(RealFile(file, Caching::Cached))
    }

    fn write_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.write_all_at(bytes, 0)?;
        file.sync_all()
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn copy_owner(&self, from: &Path, to: &Path) -> io::Result<()> {
        let owner = fs::metadata(from)?;
        lchown(to, Some(owner.uid()), Some(owner.gid()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let file = OpenOptions::new().write(true).open(path);
        fs::remove_file(path)?;
        if let (Ok(file), Some(dir)) = (file, path.parent()) {
            // If this fails, the kernel frees the rest when the file is closed: it has no name any more.
            let _ = free(&file, dir);
        }
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// Creates a directory and its missing parents, syncing each new level before creating the next. Raft votes are stored
/// there, so no path component may be lost in a crash.
fn make_dir(path: &Path, sync: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    if path.exists() && !path.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let sync_name_of = |level: &Path| match fs::canonicalize(level)?.parent() {
        Some(parent) => sync(parent),
        None => Ok(()),
    };
    let absolute = std::path::absolute(path)?;
    let mut levels: Vec<&Path> = absolute.ancestors().collect();
    levels.reverse();
    let missing = levels.iter().position(|level| !level.is_dir()).unwrap_or(levels.len());
    // An interrupted startup may have created the deepest existing level without syncing it. Ignore errors: if another
    // program created that level, syncing it is unnecessary and may be impossible.
    let _ = levels[..missing].last().map(|level| sync_name_of(level));
    for level in &levels[missing..] {
        // `a/..` exists as soon as `a` does.
        if level.file_name().is_some() {
            // Another node starting concurrently may have created this level without syncing it yet.
            DirBuilder::new().mode(0o700).recursive(true).create(level)?;
            sync_name_of(level)?;
        }
    }
    Ok(())
}

/// An exclusive lock, which is released explicitly: closing the file is not enough while a forked child that has not
/// called `exec` yet holds a copy of the descriptor.
#[derive(Debug)]
struct FileLock(File);

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the file still releases the lock.
        let _ = self.0.unlock();
    }
}

/// Takes a shared lock for as long as the file is open, so that [`free`] does not truncate it.
fn hold(file: &File) -> io::Result<()> {
    match file.try_lock_shared() {
        // The file was removed after it was opened, and is being truncated.
        Err(TryLockError::WouldBlock) if file.metadata()?.nlink() == 0 => Err(io::ErrorKind::NotFound.into()),
        // Another process's lock also prevents truncation. Without lock support, no file is truncated early.
        Ok(()) | Err(TryLockError::WouldBlock | TryLockError::Error(_)) => Ok(()),
    }
}

/// Incrementally frees the space of a file that was removed from `dir`. Skips a file that is open elsewhere or has
/// another hard link.
fn free(file: &File, dir: &Path) -> io::Result<()> {
    let metadata = file.metadata()?;
    let mut size_bytes = metadata.len();
    if size_bytes <= FREE_BURST_BYTES || metadata.nlink() > 0 || file.try_lock().is_err() {
        return Ok(());
    }
    // Make the removal durable first, so that a crash cannot resurrect a truncated file.
    RealOs.sync_dir(dir)?;
    // The file can no longer be opened, but other programs may already have it open without a lock.
    if may_be_open_elsewhere(file) {
        return Ok(());
    }
    while size_bytes > FREE_BURST_BYTES {
        size_bytes -= FREE_BURST_BYTES;
        file.set_len(size_bytes)?;
        file.sync_data()?;
        thread::sleep(FREE_PAUSE);
    }
    Ok(())
}

/// Creates a file with all of its space allocated, so that a full disk cannot raise SIGBUS in the middle of an append.
fn allocate(path: &Path, header: &[u8], size_bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    match fallocate(&file, FallocateFlags::empty(), 0, size_bytes) {
        Ok(()) => {}
        Err(Errno::OPNOTSUPP) => write_zeros(&file, size_bytes)?,
        Err(error) => return Err(error.into()),
    }
    file.write_all_at(header, 0)?;
    file.sync_all()
}

/// Allocates the holes of a sparse file, such as a segment that was copied with `cp` or `rsync --sparse`.
fn fill_holes(file: &File, size_bytes: u64) -> io::Result<()> {
    // macOS allocates only at the end of a file.
    if IS_LINUX {
        match fallocate(file, FallocateFlags::empty(), 0, size_bytes) {
            Err(Errno::OPNOTSUPP) => {}
            allocated => return Ok(allocated?),
        }
    }
    let mut page = [0; PAGE_BYTES];
    for offset in (0..size_bytes).step_by(PAGE_BYTES) {
        let count = file.read_at(&mut page, offset)?;
        if page[..count].iter().all(|byte| *byte == 0) {
            file.write_all_at(&page[..count], offset)?;
        }
    }
    file.sync_all()
}

/// Allocates space on a file system that lacks `fallocate`. Pages are written one by one: with large folios in the page
/// cache, each small record flushed later would write up to 1 MiB.
fn write_zeros(file: &File, size_bytes: u64) -> io::Result<()> {
    let zeros = [0; PAGE_BYTES];
    for offset in (0..size_bytes).step_by(PAGE_BYTES) {
        let count = zeros.len().min(usize::try_from(size_bytes - offset).unwrap_or(usize::MAX));
        file.write_all_at(&zeros[..count], offset)?;
    }
    Ok(())
}

/// Fills `buffer` from a file that is open with `O_DIRECT`, through an aligned buffer of whole sectors.
fn read_direct(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    /// The largest sector that Linux supports. Smaller ones divide it.
    const SECTOR_BYTES: usize = 64 << 10;

    let skipped = (offset % SECTOR_BYTES as u64) as usize;
    let start = offset - skipped as u64;
    let needed = skipped + buffer.len();
    let mut memory = vec![0; needed.next_multiple_of(SECTOR_BYTES) + SECTOR_BYTES];
    let padding = memory.as_ptr().addr().wrapping_neg() % SECTOR_BYTES;
    let sectors = &mut memory[padding..][..needed.next_multiple_of(SECTOR_BYTES)];
    let mut filled = 0;
    while filled < needed {
        let count = file.read_at(&mut sectors[filled..], start + filled as u64)?;
        filled += count;
        // A short read of whole pages goes on. Only the end of the file falls within one.
        if filled < needed && (count == 0 || !count.is_multiple_of(PAGE_BYTES)) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    buffer.copy_from_slice(&sectors[skipped..needed]);
    Ok(())
}

impl RealSegment {
    /// Checks that a restart would find this segment: the data directory may have been removed or replaced. A directory
    /// that was only moved passes, because it still receives the writes and can be moved back.
    fn check_name(&self) -> io::Result<()> {
        let what = match platform::file_id(&self.path).map_err(|error| error.kind()) {
            Ok(there) if there != self.id => "the segment file was replaced by another file",
            Err(io::ErrorKind::NotFound) if self.file.is_removed()? => "the segment file was removed",
            Err(io::ErrorKind::NotFound) if self.path.parent().is_some_and(Path::exists) => {
                "the data directory was replaced by one without this segment file"
            }
            Ok(_) | Err(_) => return Ok(()),
        };
        Err(io::Error::new(io::ErrorKind::StaleNetworkFileHandle, what))
    }
}

impl Segment for RealSegment {
    fn size_bytes(&self) -> u64 {
        self.file.size_bytes()
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write(offset, bytes)
    }

    fn prefault(&mut self, offset: u64, len: u64) {
        self.file.prefault(offset, len);
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.check_name()
    }
}

impl Output for RealOutput {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }
}

impl ReadFile for RealFile {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self.1 {
            Caching::Cached => self.0.read_exact_at(buffer, offset),
            Caching::Direct => read_direct(&self.0, offset, buffer),
        }
    }

    fn sync_and_drop_cache(&self) -> io::Result<()> {
        self.0.sync_all()?;
        platform::drop_cache(&self.0)
    }

    fn read_into_cache(&self) -> io::Result<()> {
        // A hint would not do: Linux reads only the first few megabytes that it is asked for.
        let size_bytes = self.size_bytes()?;
        let mut buffer = vec![0; 256 << 10];
        for offset in (0..size_bytes).step_by(buffer.len()) {
            let count = (size_bytes - offset).min(buffer.len() as u64) as usize;
            self.read_at(offset, &mut buffer[..count])?;
        }
        Ok(())
    }

    fn disable_read_ahead(&self) {
        platform::disable_read_ahead(&self.0);
    }

    fn prefetch(&self, offset: u64, len: u64) {
        platform::prefetch(&self.0, offset, len);
    }

    fn view(&self) -> Option<crate::FileView> {
        // Through the mapping, a bad sector would end the process.
        self.read_into_cache().ok()?;
        crate::FileView::new(&self.0).ok()
    }
}

#[cfg(test)]
mod tests;
