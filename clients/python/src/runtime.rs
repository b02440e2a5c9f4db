//! The background thread of this process, and the values that depend on it.
//!
//! A forked child lacks its parent's thread, and may have inherited that thread's mutexes in a locked state. It
//! therefore leaks what it has inherited, and starts its own thread. All request and lease ids are generated on that
//! thread, whose random number generator has a new seed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{mem, process, thread};

use pyo3::exceptions::PySystemExit;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;

use crate::error::invalid;
use crate::log::Log;

/// Locked only under the GIL.
static CURRENT: Mutex<Option<&'static Runtime>> = Mutex::new(None);

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub struct Runtime {
    pub handle: Handle,
    pub log: Log,
    process: u32,
    is_stopping: AtomicBool,
    stop: Notify,
    has_stopped: Mutex<bool>,
    stopped: Condvar,
}

impl Runtime {
    /// Returns the runtime of this process, and starts it if necessary.
    pub fn current(py: Python<'_>) -> PyResult<&'static Self> {
        if let Some(runtime) = Self::running(py) {
            return Ok(runtime);
        }
        let tokio = Builder::new_current_thread().enable_all().build()?;
        let runtime: &'static Self = Box::leak(Box::new(Self {
            handle: tokio.handle().clone(),
            log: Log::default(),
            process: process::id(),
            is_stopping: AtomicBool::new(false),
            stop: Notify::new(),
            has_stopped: Mutex::new(false),
            stopped: Condvar::new(),
        }));
        thread::Builder::new().name("lograft".to_owned()).spawn(move || {
            tokio.block_on(runtime.stop.notified());
            tokio.shutdown_background();
            *lock(&runtime.has_stopped) = true;
            runtime.stopped.notify_all();
        })?;
        *lock(&CURRENT) = Some(runtime);
        Ok(runtime)
    }

    pub fn running(_: Python<'_>) -> Option<&'static Self> {
        lock(&CURRENT).filter(|runtime| !runtime.is_inherited() && !runtime.is_stopping())
    }

    /// Drops all tasks, and waits for the revocation of their leases, which removes waiters from their queues.
    pub fn stop(&self, timeout: Duration) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.stop.notify_one();
        drop(self.stopped.wait_timeout_while(lock(&self.has_stopped), timeout, |stopped| !*stopped));
    }

    fn is_inherited(&self) -> bool {
        self.process != process::id()
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }
}

/// A value that can be used only while its runtime runs in this process.
pub struct Local<T> {
    pub runtime: &'static Runtime,
    /// `None` only during the drop.
    value: Option<T>,
}

impl<T> Local<T> {
    pub const fn new(runtime: &'static Runtime, value: T) -> Self {
        Self { runtime, value: Some(value) }
    }

    pub fn get(&self) -> PyResult<&T> {
        if self.runtime.is_inherited() {
            return Err(invalid(
                "this object belongs to the parent process: create a new one after the fork",
            ));
        }
        if self.runtime.is_stopping() {
            // This ends a daemon thread without a traceback.
            return Err(PySystemExit::new_err("the interpreter is exiting"));
        }
        Ok(self.value.as_ref().expect("only the drop takes the value"))
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if self.runtime.is_inherited() || self.runtime.is_stopping() {
            mem::forget(value);
        } else {
            // Outside a runtime, dropping a lease would block.
            let _entered = self.runtime.handle.enter();
            drop(value);
        }
    }
}
