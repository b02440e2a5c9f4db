//! Auxiliary runtimes that the nodes of a process share, and whose threads do not outlive those nodes.

use std::future::pending;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::runtime::{Handle, Runtime};

use crate::tasks::{shut_down, spawn};

/// A runtime that starts on demand. It ends once the runtime of the task that started it has ended, and nobody holds
/// its [`RuntimeGuard`]. The next use starts it again.
#[derive(Debug)]
pub struct SharedRuntime {
    build: fn() -> io::Result<Runtime>,
    running: Mutex<Weak<RuntimeGuard>>,
}

impl SharedRuntime {
    /// Starts nothing yet.
    pub const fn new(build: fn() -> io::Result<Runtime>) -> Self {
        Self { build, running: Mutex::new(Weak::new()) }
    }

    /// Starts the runtime unless it runs. Call this from a task, and hold the guard while waiting for spawned work.
    ///
    /// # Errors
    /// Fails if the runtime cannot be built, for example for lack of file descriptors.
    pub fn acquire(&self) -> io::Result<Arc<RuntimeGuard>> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(guard) = running.upgrade() {
            return Ok(guard);
        }

        let guard = Arc::new(RuntimeGuard(Some((self.build)()?)));
        *running = Arc::downgrade(&guard);
        // This task keeps the threads between two uses.
        let kept = Arc::clone(&guard);
        spawn(async move {
            let _kept = kept;
            pending::<()>().await;
        });
        Ok(guard)
    }
}

/// Keeps a [`SharedRuntime`] running.
#[derive(Debug)]
pub struct RuntimeGuard(Option<Runtime>);

impl RuntimeGuard {
    /// The handle for spawning tasks.
    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("only a drop should take the runtime").handle()
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        // A task drops the last guard, and must not block.
        if let Some(runtime) = self.0.take() {
            shut_down(runtime);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use lograft_os::threads;
    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn the_scope_of_the_last_user_waits_for_the_threads() {
        static STOPPED: AtomicUsize = AtomicUsize::new(0);
        let shared = SharedRuntime::new(|| {
            let count = || {
                STOPPED.fetch_add(1, Ordering::SeqCst);
            };
            Builder::new_multi_thread().worker_threads(4).on_thread_stop(count).build()
        });
        threads::scope(|| {
            let node = Builder::new_current_thread().build().unwrap();
            node.block_on(async { drop(shared.acquire().unwrap()) });
        });
        assert_eq!(STOPPED.load(Ordering::SeqCst), 4);
    }

    #[test]
    fn a_shared_runtime_ends_with_its_last_user_and_starts_again() {
        let shared = SharedRuntime::new(|| Builder::new_current_thread().build());
        for outlives_node in [false, true] {
            let node = Builder::new_current_thread().build().unwrap();
            let guard = node.block_on(async { shared.acquire().unwrap() });
            let task = guard.handle().spawn(pending::<()>());
            if outlives_node {
                drop(node);
                assert!(!task.is_finished());
                drop(guard);
            } else {
                drop(guard);
                assert!(!task.is_finished());
                drop(node);
            }
            assert!(task.is_finished());
        }
    }
}
