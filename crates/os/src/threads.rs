//! The threads, channels and locks of a node: those of the standard library.
//!
//! On a simulated [host](crate::host), threads are the simulation's: one runs at a time, until it waits for something.
//! Whatever may wait there has to do it through this module.
//!
//! With `--cfg schedules` they are shuttle's. Shuttle runs one thread at a time and picks the next one at random at
//! each operation; `scripts/schedules` tests the log thread that way. Time does not pass there, so a timed wait may
//! expire at any moment.

use std::convert::Infallible;
use std::sync::mpsc::{RecvError, RecvTimeoutError, TryRecvError};
#[cfg(not(schedules))]
pub use std::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, mpsc};
#[cfg(not(schedules))]
pub use std::thread;
use std::time::Duration;

#[cfg(schedules)]
pub use shuttle::sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, mpsc};
#[cfg(schedules)]
pub use shuttle::thread;

use crate::host::simulated;

/// A thread that was started with [`spawn`]. Dropping it lets the thread run on.
#[derive(Debug)]
pub struct Thread(Kind);

#[derive(Debug)]
enum Kind {
    Own(thread::JoinHandle<()>),
    /// Nothing comes from it: it is closed when the thread has ended.
    Simulated(mpsc::Receiver<Infallible>),
}

impl Thread {
    /// Waits for its end. If it panicked, that was shown when it happened.
    pub fn join(self) {
        match self.0 {
            Kind::Own(thread) => drop(thread.join()),
            Kind::Simulated(ended) => drop(recv(&ended)),
        }
    }
}

/// Starts a thread.
///
/// # Panics
/// If the operating system cannot start one.
pub fn spawn(name: &'static str, work: impl FnOnce() + Send + 'static) -> Thread {
    spawn_boxed(name, Box::new(work))
}

/// Compiled once, and not for each kind of work.
fn spawn_boxed(name: &'static str, work: Box<dyn FnOnce() + Send>) -> Thread {
    let Some(host) = simulated() else {
        let thread = thread::Builder::new().name(name.to_owned()).spawn(work);
        return Thread(Kind::Own(thread.expect("the system can start a thread")));
    };
    let (running, ended) = mpsc::channel();
    let work = move || {
        let _running = running;
        work();
    };
    host.spawn(name, Box::new(work));
    Thread(Kind::Simulated(ended))
}

/// Starts a thread for long work that is not urgent: it has a lower priority than the others.
///
/// # Panics
/// If the operating system cannot start one.
pub fn spawn_in_background(name: &'static str, work: impl FnOnce() + Send + 'static) -> Thread {
    spawn(name, move || {
        if simulated().is_none() {
            crate::process::lower_thread_priority();
        }
        work();
    })
}

/// Suspends the calling thread.
pub fn sleep(duration: Duration) {
    let Some(host) = simulated() else {
        #[cfg(not(schedules))]
        thread::sleep(duration);
        return;
    };
    let until = host.now() + duration;
    while host.now() < until {
        host.yield_now();
    }
}

/// Waits for a message.
///
/// # Errors
/// [`RecvError`] if there is no sender any more.
pub fn recv<T>(receiver: &mpsc::Receiver<T>) -> Result<T, RecvError> {
    let Some(host) = simulated() else { return receiver.recv() };
    loop {
        match receiver.try_recv() {
            Ok(message) => return Ok(message),
            Err(TryRecvError::Disconnected) => return Err(RecvError),
            Err(TryRecvError::Empty) => host.yield_now(),
        }
    }
}

/// Waits for a message for at most `timeout`.
///
/// # Errors
/// [`RecvTimeoutError`]
#[cfg(not(schedules))]
pub fn recv_timeout<T>(receiver: &mpsc::Receiver<T>, timeout: Duration) -> Result<T, RecvTimeoutError> {
    let Some(host) = simulated() else { return receiver.recv_timeout(timeout) };
    let until = host.now() + timeout;
    loop {
        match receiver.try_recv() {
            Ok(message) => return Ok(message),
            Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
            Err(TryRecvError::Empty) if host.now() >= until => return Err(RecvTimeoutError::Timeout),
            Err(TryRecvError::Empty) => host.yield_now(),
        }
    }
}

/// The same, but the wait expires at random: a wait on shuttle's own channels would never time out.
#[cfg(schedules)]
pub fn recv_timeout<T>(receiver: &mpsc::Receiver<T>, _timeout: Duration) -> Result<T, RecvTimeoutError> {
    use shuttle::rand::{Rng, thread_rng};

    loop {
        match receiver.try_recv() {
            Ok(message) => return Ok(message),
            Err(TryRecvError::Disconnected) => return Err(RecvTimeoutError::Disconnected),
            Err(TryRecvError::Empty) if thread_rng().gen_ratio(1, 8) => {
                return Err(RecvTimeoutError::Timeout);
            }
            Err(TryRecvError::Empty) => thread::yield_now(),
        }
    }
}
