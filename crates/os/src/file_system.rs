//! File system information for diagnostics, and hints. Not available on a simulated machine.

use std::fs;
use std::path::Path;

use rustix::fs::{statfs, statvfs};

use crate::host::is_simulated;

/// The magic numbers of tmpfs and ramfs, from `statfs(2)`.
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// How much of a file system is in use.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// The space used by all files on the file system.
    pub used_bytes: u64,
    /// The total size of the files directly in the directory.
    pub dir_bytes: u64,
}

/// Asks the kernel to begin writing a file's dirty pages, so that its sync does not block the disk for long.
pub fn start_writeback(file: &fs::File) {
    crate::platform::start_writeback(file);
}

/// Measures a directory and its file system; `None` if either cannot be read.
pub fn usage(dir: &Path) -> Option<Usage> {
    if is_simulated() {
        return None;
    }
    let space = statvfs(dir).ok()?;
    let sizes = fs::read_dir(dir).ok()?.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    let used_bytes = space.f_blocks.saturating_sub(space.f_bfree).saturating_mul(space.f_frsize);
    Some(Usage { used_bytes, dir_bytes: sizes.sum() })
}

/// The space that this process may still use on a directory's file system; `None` if it cannot be read.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    let space = if is_simulated() { None } else { statvfs(dir).ok() }?;
    Some(space.f_bavail.saturating_mul(space.f_frsize))
}

/// Whether the directory is on a file system that loses its contents when the machine restarts.
pub fn is_in_memory(dir: &Path) -> bool {
    // The width and signedness of `f_type` depend on the platform; the magic numbers have 32 bits.
    !is_simulated() && statfs(dir).is_ok_and(|found| IN_MEMORY.contains(&(found.f_type as u32)))
}
