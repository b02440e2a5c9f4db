//! Replaces libc's clock and random source on simulation threads.
//!
//! The standard library, tokio's timers, hash map seeds and random ids all go through libc, so production code needs no
//! hooks for them. Other threads keep the real clock and random source.

#![cfg_attr(target_os = "linux", expect(unsafe_code, reason = "functions of the C library take pointers"))]
#![cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "the functions are replaced only on Linux"))]

use std::cell::Cell;
#[cfg(target_os = "linux")]
use std::ffi::{c_int, c_uint, c_void};
use std::time::Duration;

/// The wall-clock time at which every simulation starts: 2027-01-01.
const EPOCH: Duration = Duration::from_secs(1_798_761_600);

thread_local! {
    /// Simulated time since the start, without drift; `None` outside a simulation thread.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The clock of the machine that is currently running.
    static CLOCK: Cell<Clock> = const { Cell::new(Clock::TRUE) };
    /// The state of the random generator; `None` outside a simulation thread.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// The clock of a machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The clock's rate: milliseconds counted per simulated second.
    pub(crate) speed_permille: u32,
    /// The error of the wall clock, in seconds. The monotonic clock has none.
    pub(crate) error_s: i64,
}

impl Clock {
    pub(crate) const TRUE: Self = Self { speed_permille: 1000, error_s: 0 };

    /// The clock of the machine that is currently running.
    pub(crate) fn current() -> Self {
        CLOCK.get()
    }

    /// Runs `f` with this clock as the current one.
    pub(crate) fn scope<T>(self, f: impl FnOnce() -> T) -> T {
        let before = CLOCK.replace(self);
        let done = f();
        CLOCK.set(before);
        done
    }
}

/// Switches the calling thread permanently to the simulated clock and random source.
///
/// # Panics
/// If the program was linked in a way that leaves the real functions in place.
pub(crate) fn simulate(seed: u64) {
    RANDOM.set(Some(seed));
    set_clock(Duration::ZERO);
    let before = RANDOM.get();
    // The keys of the first hash map of a thread are random.
    let _ = std::hash::RandomState::new();
    assert_ne!(before, RANDOM.get(), "getrandom is not replaced, which is possible only on Linux");
}

/// Sets the calling thread's simulated time, measured from the start of the simulation.
pub(crate) fn set_clock(now: Duration) {
    ELAPSED.set(Some(now));
}

/// Overrides libc's `clock_gettime(3)`.
///
/// # Safety
/// `time` points to a `timespec`.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(elapsed) = ELAPSED.get() else {
        // SAFETY: the caller's arguments are passed through unchanged.
        let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        return c_int::try_from(result).unwrap_or(-1);
    };
    let now = EPOCH + elapsed * CLOCK.get().speed_permille / 1000;
    let error_s = if clock == libc::CLOCK_REALTIME { CLOCK.get().error_s } else { 0 };
    let now = libc::timespec {
        tv_sec: now.as_secs() as libc::time_t + error_s,
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: the caller guarantees that `time` points to a writable `timespec`.
    unsafe { time.write(now) };
    0
}

/// Overrides libc's `getrandom(2)`.
///
/// # Safety
/// `buffer` points to `length` bytes.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    let Some(mut state) = RANDOM.get() else {
        // SAFETY: the caller's arguments are passed through unchanged.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };
    for at in 0..length {
        // SplitMix64, using one byte of each output.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        // SAFETY: `at` is below `length`, so the byte is within the caller's buffer.
        unsafe { buffer.cast::<u8>().add(at).write((mixed >> 56) as u8) };
    }
    RANDOM.set(Some(state));
    isize::try_from(length).unwrap_or(isize::MAX)
}
