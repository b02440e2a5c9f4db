//! The clock and the randomness of the C library, replaced on threads that simulate.
//!
//! Everything in a process gets them from there in the end: the standard library, tokio with its timers, the seeds of hash
//! maps, random ids. So they need no seam in production code. Other threads of the process keep the real ones.

#![expect(unsafe_code, reason = "functions of the C library take pointers")]

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::time::Duration;

/// When each simulation begins, by the wall clock: 2026-01-01.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);

thread_local! {
    /// The true time since the beginning; `None` on a thread that does not simulate.
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The clock of the machine whose turn it is.
    static CLOCK: Cell<Clock> = const { Cell::new(Clock::TRUE) };
    /// The state of the generator; `None` on a thread that does not simulate.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
}

/// The clock of a machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// It counts so many milliseconds in a true second.
    pub(crate) speed_permille: u32,
}

impl Clock {
    const TRUE: Self = Self { speed_permille: 1000 };

    /// That of the machine whose turn it is.
    pub(crate) fn current() -> Self {
        CLOCK.get()
    }

    /// Does something by this clock.
    pub(crate) fn scope<T>(self, f: impl FnOnce() -> T) -> T {
        let before = CLOCK.replace(self);
        let done = f();
        CLOCK.set(before);
        done
    }
}

/// Makes this thread simulate, for as long as it lives.
///
/// # Panics
/// If the program was linked in a way that leaves the real functions in place.
pub(crate) fn simulate(seed: u64) {
    RANDOM.set(Some(seed));
    set_clock(Duration::ZERO);
    let before = RANDOM.get();
    // The keys of the first hash map of a thread are random.
    let _ = std::hash::RandomState::new();
    assert_ne!(before, RANDOM.get(), "getrandom is not replaced");
}

/// Sets the clock of this thread to this time after the beginning.
pub(crate) fn set_clock(now: Duration) {
    ELAPSED.set(Some(now));
}

/// Takes the place of `clock_gettime(3)`.
///
/// # Safety
/// `time` points to a `timespec`.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let Some(elapsed) = ELAPSED.get() else {
        // SAFETY: the arguments are those of the caller.
        let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        return c_int::try_from(result).unwrap_or(-1);
    };
    let now = EPOCH + elapsed * CLOCK.get().speed_permille / 1000;
    let now = libc::timespec { tv_sec: now.as_secs() as libc::time_t, tv_nsec: now.subsec_nanos().into() };
    // SAFETY: the caller hands over a place for it.
    unsafe { time.write(now) };
    0
}

/// Takes the place of `getrandom(2)`.
///
/// # Safety
/// `buffer` points to `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    let Some(mut state) = RANDOM.get() else {
        // SAFETY: the arguments are those of the caller.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };
    for at in 0..length {
        // SplitMix64, a byte of each number.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        // SAFETY: it is one of the caller's bytes.
        unsafe { buffer.cast::<u8>().add(at).write((mixed >> 56) as u8) };
    }
    RANDOM.set(Some(state));
    isize::try_from(length).unwrap_or(isize::MAX)
}
