//! Process control: file descriptor limits, priorities, resource usage and signals.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use rustix::param::page_size;
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpid, getppid, getpriority_process, getrlimit, kill_process,
    kill_process_group, set_parent_process_death_signal, setpriority_process, setrlimit,
    test_kill_process_group,
};
use rustix::time::{ClockId, clock_gettime};

/// The nice value of background threads. On Linux, nice values are per thread.
const BACKGROUND_NICE: i32 = 10;

/// Raises this process's limit on open file descriptors to the hard limit, and returns it.
///
/// # Errors
/// Fails if the limit cannot be raised; it is then unchanged.
pub fn raise_descriptor_limit() -> io::Result<u64> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum })?;
    }
    Ok(descriptor_limit())
}

/// How many file descriptors this process may open.
pub fn descriptor_limit() -> u64 {
    getrlimit(Resource::Nofile).current.filter(|_| !crate::host::is_simulated()).unwrap_or(u64::MAX)
}

/// Permanently lowers the priority of the calling thread, for long work that is not urgent. On a busy core, the
/// thread still gets about a tenth of the time.
pub fn lower_thread_priority() {
    // Never raise the priority: the whole process may already have a lower one, and root is allowed to raise it.
    if getpriority_process(None).is_ok_and(|nice| nice < BACKGROUND_NICE) {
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
#[expect(unsafe_code, reason = "neither call has a safe wrapper")]
pub fn conserve_memory() {
    /// `mi_option_purge_delay`, which the bindings lack.
    const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
    // SAFETY: the call only stores an integer.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, 0) };

    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: this operation takes only integers. If it fails, huge pages stay in use.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, on, unused, unused, unused) };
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

fn resident_and_shared_bytes() -> (u64, u64) {
    if crate::host::is_simulated() {
        return (0, 0);
    }
    let text = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let bytes = |field| {
        let pages = text.split(' ').nth(field).and_then(|pages| pages.parse::<u64>().ok());
        pages.unwrap_or(0) * page_size() as u64
    };
    (bytes(1), bytes(2))
}

/// The physical memory of the machine; `None` if it is unknown, or the machine is simulated.
pub fn machine_memory_bytes() -> Option<u64> {
    if crate::host::is_simulated() {
        return None;
    }
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// How many file descriptors this process has open; 0 on a simulated machine.
pub fn open_descriptors() -> usize {
    if crate::host::is_simulated() {
        return 0;
    }
    fs::read_dir("/proc/self/fd").map_or(0, Iterator::count)
}

/// Sends SIGTERM to a child process. The caller must not have reaped the child yet.
///
/// # Errors
/// Fails if the signal cannot be sent.
pub fn terminate(child: u32) -> io::Result<()> {
    Ok(kill_process(pid(child)?, Signal::TERM)?)
}

/// Sends SIGTERM to a child's process group, which includes the processes that the child has started.
///
/// # Errors
/// Fails if the signal cannot be sent.
pub fn terminate_group(child: u32) -> io::Result<()> {
    Ok(kill_process_group(pid(child)?, Signal::TERM)?)
}

/// Sends SIGKILL to a child's process group.
///
/// # Errors
/// Fails if the signal cannot be sent.
pub fn kill_group(child: u32) -> io::Result<()> {
    Ok(kill_process_group(pid(child)?, Signal::KILL)?)
}

fn pid(child: u32) -> io::Result<Pid> {
    i32::try_from(child).ok().and_then(Pid::from_raw).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Whether any process remains in a child's process group. The child itself counts until it is reaped.
pub fn has_group(child: u32) -> bool {
    pid(child).is_ok_and(|pid| test_kill_process_group(pid).is_ok())
}

/// Arranges for the child to receive SIGTERM when the thread that spawns it exits, for any reason. Spawn it from the
/// main thread, which lives as long as the process.
#[expect(unsafe_code, reason = "`pre_exec` is unsafe: its closure runs between fork and exec")]
pub fn terminate_on_parent_exit(command: &mut Command) {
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

/// Whether the process was started with SIGHUP ignored, as by `nohup`. Installing a handler would undo that.
pub fn ignores_hangup() -> bool {
    // In the mask, the lowest bit stands for signal 1: SIGHUP.
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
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
    fn an_already_lower_priority_is_kept() {
        let lowered = std::thread::spawn(|| {
            setpriority_process(None, 19).unwrap();
            lower_thread_priority();
            getpriority_process(None).unwrap()
        });
        assert_eq!(lowered.join().unwrap(), 19);
    }

    #[test]
    fn the_descriptor_limit_is_raised_to_the_hard_limit() {
        let hard_limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        assert_eq!(raise_descriptor_limit().unwrap(), hard_limit);
        assert_eq!(descriptor_limit(), hard_limit);
    }
}
