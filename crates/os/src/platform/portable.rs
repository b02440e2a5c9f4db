//! Substitutes that work on both macOS and Linux. What has no portable form is omitted.
//!
//! Caveats: nothing bypasses or drops the page cache, so reading a file back does not check the disk. On a file system
//! that copies on write, such as APFS, a full disk may raise SIGBUS.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, io};

use memmap2::MmapMut;
use rustix::io::Errno;
use rustix::param::page_size;
use rustix::process::{Pid, getpid};
use rustix::time::ClockId;

use crate::job::Process;

/// On macOS, this clock counts a suspension.
pub(crate) const UPTIME_CLOCK: ClockId = ClockId::Monotonic;

pub(crate) const OWN_PROGRAM: Option<&str> = None;

pub(crate) const DESCRIPTORS_DIR: &str = "/dev/fd";

pub(crate) const UNREADABLE: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::NODATA, Errno::ILSEQ];

pub(crate) fn enable_direct_io(_: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn drop_cache(_: &File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn disable_read_ahead(_: &File) {}

pub(crate) fn start_writeback(_: &File) {}

pub(crate) fn prefetch(_: &File, _: u64, _: u64) {}

pub(crate) fn populate(_: &MmapMut, _: Range<usize>) -> io::Result<()> {
    Ok(())
}

/// Only `msync` is certain to write the mapped pages, and only the sync of the file empties the drive's cache.
pub(crate) fn sync_mapped(map: &MmapMut, file: &File) -> io::Result<()> {
    map.flush()?;
    file.sync_data()
}

pub(crate) fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    let found = fs::metadata(path)?;
    Ok((found.dev(), found.ino()))
}

pub(crate) fn overwrite_in_place(_: &Path) {}

pub(crate) fn may_be_open_elsewhere(_: &File) -> bool {
    true
}

pub(crate) fn anonymous_file() -> io::Result<File> {
    let random = RandomState::new().hash_one(std::process::id());
    let path = env::temp_dir().join(format!("lograft-{random:016x}"));
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

pub(crate) fn allows_huge_pages() -> bool {
    false
}

pub(crate) fn allow_huge_pages(_: bool) {}

pub(crate) fn descriptor_count() -> Option<usize> {
    None
}

#[expect(unsafe_code, reason = "rustix does not wrap `sysconf`")]
pub(crate) fn machine_memory_bytes() -> Option<u64> {
    // SAFETY: the call takes only an integer.
    let pages = unsafe { libc::sysconf(libc::_SC_PHYS_PAGES) };
    Some(u64::try_from(pages).ok()? * page_size() as u64)
}

pub(crate) fn terminate_on_parent_exit(_: &mut Command) {}

pub(crate) fn adopt_orphans() -> bool {
    false
}

/// Omits zombies, which no process may ever reap, and `ps` itself.
pub(crate) fn processes() -> Option<(i32, Vec<Process>)> {
    let mut ps = Command::new("/bin/ps");
    ps.args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "stat="]);
    let ps = ps.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let ps_pid = Pid::from_child(&ps);
    let output = ps.wait_with_output().ok()?;

    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let id = fields.next()?.parse().ok()?;
        let process = Process { id, parent: fields.next()?.parse().ok()?, pid: Pid::from_raw(id)? };
        (!fields.next()?.starts_with('Z') && process.pid != ps_pid).then_some(process)
    };
    let table = String::from_utf8_lossy(&output.stdout).lines().filter_map(parse).collect();
    Some((getpid().as_raw_nonzero().get(), table))
}
