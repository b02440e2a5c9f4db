//! Helpers for spawning tasks, and for running blocking work off the serving threads.
//!
//! Tasks are boxed so that they share one type, because tokio's task code is compiled four times for each task type.

use futures_util::FutureExt;
use lograft_os::host::is_simulated;
use lograft_os::threads;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};

/// Spawns a boxed task on the current runtime.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Runs `work` on a thread that may block. If it panics, so does the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (work, result) = boxed(work);
    if is_simulated() {
        threads::spawn("lograft-blocking", work);
    } else {
        done(tokio::task::spawn_blocking(work)).await;
    }
    result.await.expect("the blocking task should have sent a result")
}

/// Erases the type of `work`, and returns it with a receiver for its result. Thread and task code is then compiled only
/// once.
pub fn boxed<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Box<dyn FnOnce() + Send>, oneshot::Receiver<T>) {
    let (done, result) = oneshot::channel();
    // Ignore a send error: the caller may have been cancelled.
    (Box::new(move || drop(done.send(work()))), result)
}

/// Waits for a task and returns its result. If the task panicked, so does the caller.
pub async fn done<T>(task: JoinHandle<T>) -> T {
    match task.await {
        Ok(done) => done,
        Err(failed) => std::panic::resume_unwind(failed.into_panic()),
    }
}

/// Propagates a task's panic. Ignores a task that was aborted.
pub fn raise(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
