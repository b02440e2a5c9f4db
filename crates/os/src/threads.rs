//! Threads, channels and locks for a node. In production, these are the standard library's.
//!
//! On a simulated [host](crate::host), threads are cooperative: one runs at a time, until it blocks. Code that runs in
//! the simulation must block only through this module.
//!
//! With `--cfg schedules` they are shuttle's. Shuttle runs one thread at a time and picks the next one at random at
//! each operation; `scripts/soak-parts/schedules` tests the log thread that way. Time does not pass there, so a timed
//! wait may expire at any moment.

use std::cell::RefCell;
use std::convert::Infallible;
use std::sync::mpsc::{RecvError, RecvTimeoutError, TryRecvError};
use std::sync::{Arc, Weak};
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

/// A handle to a thread started with [`spawn`]. Dropping the handle detaches the thread.
#[derive(Debug)]
pub struct Thread(Kind);

#[derive(Debug)]
enum Kind {
    Own(thread::JoinHandle<()>),
    /// A channel that carries no messages and closes when the simulated thread exits.
    Simulated(mpsc::Receiver<Infallible>),
}

impl Thread {
    /// Waits for the thread to exit. Ignores a panic, which was already printed when it occurred.
    pub fn join(self) {
        match self.0 {
            Kind::Own(thread) => drop(thread.join()),
            Kind::Simulated(ended) => drop(recv(&ended)),
        }
    }
}

std::thread_local! {
    /// Keeps the [`scope`] of this thread waiting, until the thread exits.
    static SCOPE: RefCell<Option<Arc<std::sync::mpsc::Sender<Infallible>>>> = const { RefCell::new(None) };
}

/// Runs `work`, and then waits for the threads that it has started with [`spawn`], and for those that they have
/// started.
pub fn scope<T>(work: impl FnOnce() -> T) -> T {
    let (running, ended) = std::sync::mpsc::channel();
    let outer = SCOPE.replace(Some(Arc::new(running)));
    let result = work();
    SCOPE.set(outer);
    // The channel carries no messages, and closes with its last sender.
    let _ = ended.recv();
    result
}

/// Refers to a [`scope`], for threads that [`spawn`] does not start. It does not keep the scope waiting.
#[derive(Debug)]
pub struct Scope(Weak<std::sync::mpsc::Sender<Infallible>>);

impl Scope {
    /// Returns the scope of the calling thread, if it has one.
    pub fn current() -> Option<Self> {
        SCOPE.with_borrow(|scope| scope.as_ref().map(Arc::downgrade)).map(Self)
    }

    /// Makes the scope wait for the calling thread, and for the threads that it starts.
    pub fn enter(&self) {
        SCOPE.set(self.0.upgrade());
    }
}

/// Starts a thread.
///
/// # Panics
/// Panics if the operating system cannot start a thread.
pub fn spawn(name: &'static str, work: impl FnOnce() + Send + 'static) -> Thread {
    spawn_boxed(name, Box::new(work))
}

/// The non-generic part of [`spawn`], so that it is compiled only once.
fn spawn_boxed(name: &'static str, work: Box<dyn FnOnce() + Send>) -> Thread {
    let Some(host) = simulated() else {
        let scope = SCOPE.with_borrow(Clone::clone);
        let thread = thread::Builder::new().name(name.to_owned()).spawn(move || {
            SCOPE.set(scope);
            work();
        });
        return Thread(Kind::Own(thread.expect("the operating system should be able to start a thread")));
    };
    let (running, ended) = mpsc::channel();
    let work = move || {
        let _running = running;
        work();
    };
    host.spawn(name, Box::new(work));
    Thread(Kind::Simulated(ended))
}

/// Starts a low-priority thread for long-running background work.
///
/// # Panics
/// Panics if the operating system cannot start a thread.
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
/// Fails with [`RecvError`] if all senders were dropped.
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
/// Fails with [`RecvTimeoutError`] if the timeout expires or all senders were dropped.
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

/// Waits for a message under shuttle, timing out at random: shuttle's own channels never time out.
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
