//! What the operating system allows this process: file descriptors, priorities, and whether a hangup reaches it.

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

/// The nice value of threads that are not urgent. On Linux, it belongs to the thread that sets it.
const BACKGROUND_NICE: i32 = 10;

/// Raises this process's limit on open file descriptors to the hard limit, and returns it.
///
/// # Errors
/// The limit cannot be raised: it stays as it was.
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
        // Anybody may lower a priority. If it fails anyway, the thread keeps the one it has.
        let _ = setpriority_process(None, BACKGROUND_NICE);
    }
}

/// The processor time that this process has used.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The memory of this process that is not on disk, in bytes.
pub fn resident_bytes() -> u64 {
    let pages = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = pages.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.unwrap_or(0) * page_size() as u64
}

/// How many file descriptors this process has open.
pub fn open_descriptors() -> usize {
    fs::read_dir("/proc/self/fd").map_or(0, Iterator::count)
}

/// Asks a child process to end: sends it SIGTERM. The caller must not have waited for its end yet.
///
/// # Errors
/// It cannot be sent.
pub fn terminate(child: u32) -> io::Result<()> {
    Ok(kill_process(pid(child)?, Signal::TERM)?)
}

/// The same for all processes of a child's own group: what a script has started goes with it.
///
/// # Errors
/// It cannot be sent.
pub fn terminate_group(child: u32) -> io::Result<()> {
    Ok(kill_process_group(pid(child)?, Signal::TERM)?)
}

/// Ends all processes of a child's own group at once.
///
/// # Errors
/// It cannot be sent.
pub fn kill_group(child: u32) -> io::Result<()> {
    Ok(kill_process_group(pid(child)?, Signal::KILL)?)
}

fn pid(child: u32) -> io::Result<Pid> {
    i32::try_from(child).ok().and_then(Pid::from_raw).ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

/// Whether any process of a child's own group is left. The child counts until somebody has waited for its end.
pub fn has_group(child: u32) -> bool {
    pid(child).is_ok_and(|pid| test_kill_process_group(pid).is_ok())
}

/// Makes a command end when the thread that starts it ends, however that happens: it then gets SIGTERM. The caller starts it
/// from its main thread, which lives as long as the process.
#[expect(unsafe_code, reason = "what runs between fork and exec has no safe interface")]
pub fn terminate_on_parent_exit(command: &mut Command) {
    let parent = getpid();
    let ask = move || {
        set_parent_process_death_signal(Some(Signal::TERM))?;
        // The parent may have ended before that.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: the closure makes two system calls. It takes no lock and no memory, which another thread might have held
    // when this process was forked.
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
