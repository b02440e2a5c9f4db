//! The calls for production.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use memmap2::MmapMut;
use rustix::fs::{
    Advice, AtFlags, CWD, IFlags, MemfdFlags, OFlags, StatxFlags, fadvise, fcntl_setfl, ioctl_getflags,
    ioctl_setflags, makedev, memfd_create, statx,
};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpid, getppid, set_child_subreaper, set_parent_process_death_signal};
use rustix::time::ClockId;

use crate::job::Process;

/// The clock that keeps running while the machine is suspended.
pub(crate) const UPTIME_CLOCK: ClockId = ClockId::Boottime;

/// The running program, even if its file has been replaced or deleted since.
pub(crate) const OWN_PROGRAM: Option<&str> = Some("/proc/self/exe");

/// The directory that lists this process's file descriptors.
pub(crate) const DESCRIPTORS_DIR: &str = "/proc/self/fd";

/// The errors with which a read reports lost data.
pub(crate) const UNREADABLE: &[Errno] =
    &[Errno::IO, Errno::BADMSG, Errno::NODATA, Errno::ILSEQ, Errno::UCLEAN];

/// The `fcntl` command that selects the signal for a lease break (`fcntl.h`). The crate `libc` lacks it.
const F_SETSIG: i32 = 10;

/// Makes reads bypass the page cache. They must then be aligned.
pub(crate) fn enable_direct_io(file: &File) -> io::Result<()> {
    Ok(fcntl_setfl(file, OFlags::DIRECT)?)
}

/// Evicts the pages that are clean and not mapped.
pub(crate) fn drop_cache(file: &File) -> io::Result<()> {
    Ok(fadvise(file, 0, None, Advice::DontNeed)?)
}

#[expect(unsafe_code, reason = "the call has no safe wrapper")]
pub(crate) fn start_writeback(file: &File) {
    // SAFETY: the call takes only integers, and the descriptor is open. A later sync reports any failed write.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

pub(crate) fn disable_read_ahead(file: &File) {
    let _ = fadvise(file, 0, None, Advice::Random);
}

pub(crate) fn prefetch(file: &File, offset: u64, len: u64) {
    if let Some(len) = NonZeroU64::new(len) {
        let _ = fadvise(file, offset, Some(len), Advice::WillNeed);
    }
}

/// Maps pages for writing.
pub(crate) fn populate(map: &MmapMut, pages: Range<usize>) -> io::Result<()> {
    map.advise_range(memmap2::Advice::PopulateWrite, pages.start, pages.len())
}

/// `fdatasync` of a mapped file covers the pages of its mapping.
pub(crate) fn sync_mapped(_: &MmapMut, file: &File) -> io::Result<()> {
    file.sync_data()
}

/// The device and inode numbers of a file.
pub(crate) fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    // Request only the inode: querying timestamps makes the kernel track them precisely, which slows each write.
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::INO)?;
    Ok((makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

/// Disables copy-on-write for new files in this directory on btrfs. Otherwise even writes to a preallocated segment
/// need new blocks, and a full disk kills the process with SIGBUS.
pub(crate) fn overwrite_in_place(path: &Path) {
    // File systems without copy-on-write reject the flag.
    let _ = File::open(path).map(|dir| ioctl_setflags(&dir, ioctl_getflags(&dir)? | IFlags::NOCOW));
}

/// Whether this file, which is open for writing, may also be open elsewhere, in this or another process. Always true on
/// file systems without leases.
#[expect(unsafe_code, reason = "file leases have no safe wrapper")]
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

pub(crate) fn anonymous_file() -> io::Result<File> {
    Ok(memfd_create("lograft", MemfdFlags::CLOEXEC)?.into())
}

pub(crate) fn allows_huge_pages() -> bool {
    prctl(libc::PR_GET_THP_DISABLE, 0) == 0
}

/// If this fails, the setting stays as it is.
pub(crate) fn allow_huge_pages(is_allowed: bool) {
    prctl(libc::PR_SET_THP_DISABLE, (!is_allowed).into());
}

#[expect(unsafe_code, reason = "the call has no safe wrapper")]
fn prctl(operation: libc::c_int, value: libc::c_ulong) -> libc::c_int {
    let unused: libc::c_ulong = 0;
    // SAFETY: the operations on huge pages take only integers.
    unsafe { libc::prctl(operation, value, unused, unused, unused) }
}

/// Since Linux 6.2, this is the size of the directory, which is much quicker to get than its entries.
pub(crate) fn descriptor_count() -> Option<usize> {
    usize::try_from(fs::metadata(DESCRIPTORS_DIR).ok()?.len()).ok().filter(|count| *count > 0)
}

/// A sandbox may hide `/proc/meminfo`, but in an LXC container only that file has the container's share.
#[expect(unsafe_code, reason = "the `sysinfo` of rustix panics where a sandbox forbids the call")]
pub(crate) fn machine_memory_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
    let listed = total.and_then(|kibibytes| kibibytes.parse::<u64>().ok()).map(|kibibytes| kibibytes << 10);
    // SAFETY: the call takes only an integer. It makes the system call `sysinfo`.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    let asked = u64::try_from(pages).ok().map(|pages| pages * rustix::param::page_size() as u64);
    listed.into_iter().chain(asked).filter(|bytes| *bytes > 0).min()
}

#[expect(unsafe_code, reason = "`pre_exec` is unsafe: its closure runs between fork and exec")]
pub(crate) fn terminate_on_parent_exit(command: &mut Command) {
    let parent = getpid();
    let ask = move || {
        set_parent_process_death_signal(Some(Signal::TERM))?;
        // The parent may have exited before the death signal was set.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: the closure only makes two system calls. It neither locks nor allocates, so it cannot block on a lock
    // that another thread held at the fork.
    unsafe { command.pre_exec(ask) };
}

/// Makes this process the parent of its descendants whose own parent exits. Returns whether that has succeeded.
pub(crate) fn adopt_orphans() -> bool {
    set_child_subreaper(Some(getpid())).is_ok()
}

/// Returns this process's id in the process table, and that table.
///
/// A container may see the `/proc` of an outer PID namespace, whose ids would signal the wrong processes.
pub(crate) fn processes() -> Option<(i32, Vec<Process>)> {
    let (_, own_ids) = parent_and_ids(Path::new("/proc/self"))?;
    let mut table = Vec::new();
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        if entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit)
            && let Some((parent, ids)) = parent_and_ids(&entry.path())
            && let Some(pid) = ids.get(own_ids.len() - 1).copied().and_then(Pid::from_raw)
        {
            table.push(Process { id: ids[0], parent, pid });
        }
    }
    Some((own_ids[0], table))
}

/// Reads the parent of a process, and its id in each PID namespace from that of `/proc` inwards, at least one.
fn parent_and_ids(directory: &Path) -> Option<(i32, Vec<i32>)> {
    // The name of the process need not be UTF-8.
    let status = fs::read(directory.join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |name| {
        let numbers = status.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace();
        let numbers: Vec<i32> = numbers.map_while(|number| number.parse().ok()).collect();
        (!numbers.is_empty()).then_some(numbers)
    };
    Some((field("PPid:")?[0], field("NSpid:").or_else(|| field("Pid:"))?))
}
