//! Process control: file descriptor limits, priorities, resource usage and signals.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{env, fs, io};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpriority_process, getrlimit, kill_process, setpriority_process,
    setrlimit,
};
use rustix::time::{ClockId, clock_gettime};

use crate::{IS_LINUX, platform};

/// The most descriptors that every version of macOS grants, although it reports no hard limit. Linux always has one.
const OPEN_MAX: u64 = 10_240;

/// The nice value of background threads. On Linux, nice values are per thread.
const BACKGROUND_NICE: i32 = 10;

/// Raises this process's limit on open file descriptors to the hard limit, and returns it.
///
/// # Errors
/// Fails if the limit cannot be raised; it is then unchanged.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let limit = getrlimit(Resource::Nofile);
    let highest = limit.maximum.unwrap_or(OPEN_MAX);
    if limit.current.is_some_and(|current| current < highest) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(highest), maximum: limit.maximum })?;
    }
    Ok(descriptor_limit())
}

/// How many file descriptors this process may open.
pub fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.filter(|_| !crate::host::is_simulated()).unwrap_or(u64::MAX)
}

/// Permanently lowers the priority of the calling thread, for long work that is not urgent. On a busy core, the
/// thread still gets about a tenth of the time. Does nothing unless [`IS_LINUX`]: it would slow the whole process.
pub fn lower_thread_priority() {
    // Never raise the priority: the whole process may already have a lower one, and root is allowed to raise it.
    if IS_LINUX && getpriority_process(None).is_ok_and(|nice| nice < BACKGROUND_NICE) {
        // Lowering a priority needs no privilege. If it fails anyway, the thread keeps its priority.
        let _ = setpriority_process(None, BACKGROUND_NICE);
    }
}

/// Returns memory that has been free for a while to the operating system. The allocator does that by itself only while
/// the program keeps allocating.
#[cfg_attr(
    feature = "mimalloc",
    expect(unsafe_code, reason = "the mimalloc crate has no safe wrapper for this function")
)]
pub fn release_free_memory() {
    #[cfg(feature = "mimalloc")]
    // SAFETY: the function has no preconditions, and frees only memory that is not in use.
    unsafe {
        libmimalloc_sys::mi_collect(false)
    }
}

/// Like [`release_free_memory`], but also for memory that was just freed.
#[cfg_attr(
    feature = "mimalloc",
    expect(unsafe_code, reason = "the mimalloc crate has no safe wrapper for this function")
)]
pub fn release_all_free_memory() {
    #[cfg(feature = "mimalloc")]
    // SAFETY: the function has no preconditions, and frees only memory that is not in use.
    unsafe {
        libmimalloc_sys::mi_collect(true)
    }
}

/// Trades speed for memory: turns off transparent huge pages, and makes the allocator return free pages at once. Each
/// would waste tens of megabytes.
#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the mimalloc crate has no safe wrapper for this function")]
pub fn conserve_memory() {
    // SAFETY: the call only stores an integer.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_purge_delay, 0) };

    crate::huge_pages::disable();
}

/// Makes the allocator fill sparse pages in the order of their addresses, so that repacking empties the others.
/// Otherwise it takes turns among them, and pages that are more than half full never drain.
#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the mimalloc crate has no safe wrapper for this function")]
pub fn fill_pages_in_order() {
    // The option is how many sparse pages of one size class a thread keeps for itself.
    // SAFETY: the call only stores an integer.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_page_max_reclaim, 16) };
}

/// Lets the allocator return parts of a huge page. Otherwise one live object keeps 2 MiB.
#[cfg(feature = "mimalloc")]
#[expect(unsafe_code, reason = "the mimalloc crate has no safe wrapper for this function")]
pub fn release_in_small_pieces() {
    const PIECE_KIB: libc::c_long = 64;
    // SAFETY: the call only stores an integer.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_arena_purge_min_size, PIECE_KIB) };
}

/// The CPU time that this process has used; 0 on a simulated machine.
pub fn cpu_time() -> Duration {
    if crate::host::is_simulated() {
        return Duration::ZERO;
    }
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The resident set size of this process, in bytes; 0 on a simulated machine.
pub fn resident_bytes() -> u64 {
    resident_and_shared_bytes().0
}

/// The part of [`resident_bytes`] that no file backs, so that the kernel cannot reclaim it.
pub fn anonymous_bytes() -> u64 {
    let (resident_bytes, shared_bytes) = resident_and_shared_bytes();
    resident_bytes.saturating_sub(shared_bytes)
}

#[cfg(target_os = "macos")]
#[expect(unsafe_code, reason = "rustix does not wrap `proc_pid_rusage`")]
fn resident_and_shared_bytes() -> (u64, u64) {
    // SAFETY: the structure holds only integers, and is of the requested version. After a failure, they stay 0.
    let usage = unsafe {
        let mut usage: libc::rusage_info_v0 = std::mem::zeroed();
        libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V0, (&raw mut usage).cast());
        usage
    };
    (usage.ri_resident_size, usage.ri_resident_size.saturating_sub(usage.ri_phys_footprint))
}

#[cfg(not(target_os = "macos"))]
fn resident_and_shared_bytes() -> (u64, u64) {
    if crate::host::is_simulated() {
        return (0, 0);
    }
    let text = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let bytes = |field| {
        let pages = text.split(' ').nth(field).and_then(|pages| pages.parse::<u64>().ok());
        pages.unwrap_or(0) * rustix::param::page_size() as u64
    };
    (bytes(1), bytes(2))
}

/// The physical memory of the machine; `None` if it is unknown, or the machine is simulated.
pub fn machine_memory_bytes() -> Option<u64> {
    if crate::host::is_simulated() {
        return None;
    }
    platform::machine_memory_bytes()
}

/// How many file descriptors this process has open; 0 on a simulated machine.
pub fn open_descriptors() -> usize {
    if crate::host::is_simulated() {
        return 0;
    }
    platform::descriptor_count()
        .unwrap_or_else(|| fs::read_dir(platform::DESCRIPTORS_DIR).map_or(0, Iterator::count))
}

/// Sends SIGTERM to a child process. The caller must not have reaped the child yet.
///
/// # Errors
/// Fails if the signal cannot be sent.
pub fn terminate(child: u32) -> io::Result<()> {
    Ok(kill_process(pid(child)?, Signal::TERM)?)
}

fn pid(child: u32) -> io::Result<Pid> {
    i32::try_from(child).ok().and_then(Pid::from_raw).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// A command that runs this program again.
pub fn own_program() -> Command {
    crate::huge_pages::resume();
    let name = env::args_os().next().unwrap_or_default();
    let path = platform::OWN_PROGRAM.map(PathBuf::from).filter(|path| path.exists());
    // Without /proc, the path of the program is unknown.
    let path = path.or_else(|| env::current_exe().ok()).unwrap_or_else(|| name.clone().into());
    let mut command = Command::new(path);
    command.arg0(name);
    command
}

/// Duplicates a descriptor that this process has inherited and never closes, and hides it from its own children.
///
/// # Errors
/// Fails if no such descriptor is open.
#[expect(unsafe_code, reason = "only its number identifies an inherited descriptor")]
pub fn inherited_descriptor(number: u32) -> io::Result<OwnedFd> {
    let number = i32::try_from(number).map_err(io::Error::other)?;
    // SAFETY: the number is not -1. The descriptor is only duplicated, so its owner, if any, is not affected.
    let inherited = unsafe { BorrowedFd::borrow_raw(number) };
    fcntl_setfd(inherited, FdFlags::CLOEXEC)?;
    inherited.try_clone_to_owned()
}

/// Arranges for the child to receive SIGTERM when the thread that spawns it exits, for any reason. Spawn it from the
/// main thread, which lives as long as the process.
///
/// Does nothing unless [`IS_LINUX`].
pub fn terminate_on_parent_exit(command: &mut Command) {
    platform::terminate_on_parent_exit(command);
}

/// Whether the process was started with SIGHUP ignored, as by `nohup`. Installing a handler would undo that.
#[expect(unsafe_code, reason = "rustix has no safe wrapper for `sigaction`")]
pub fn ignores_hangup() -> bool {
    // SAFETY: zeros are a valid `sigaction`. Without a new action, the call only fills in the current one.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(libc::SIGHUP, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

/// Whether a process has a handler for a signal; `true` if that is unknown.
pub fn expects_signal(pid: u32, signal: Signal) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigCgt:")?.trim(), 16).ok());
    mask.is_none_or(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg_attr(any(not(target_os = "linux"), feature = "portable"), ignore = "needs Linux")]
    fn lowering_the_priority_affects_only_the_calling_thread() {
        let nice = || getpriority_process(None).unwrap();
        let before = nice();
        let lowered = std::thread::spawn(move || {
            lower_thread_priority();
            nice()
        });
        assert_eq!((lowered.join().unwrap(), nice()), (BACKGROUND_NICE.max(before), before));
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn an_already_lower_priority_is_kept() {
        let lowered = std::thread::spawn(|| {
            setpriority_process(None, 19).unwrap();
            lower_thread_priority();
            getpriority_process(None).unwrap()
        });
        assert_eq!(lowered.join().unwrap(), 19);
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    fn the_descriptor_limit_is_raised_to_the_hard_limit() {
        let hard_limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        assert_eq!(raise_descriptor_limit().unwrap(), hard_limit);
        assert_eq!(descriptor_limit(), hard_limit);
    }
}
