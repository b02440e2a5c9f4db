//! Tasks, and work that waits for the disk or takes long, off the threads that serve.
//!
//! The runtime is compiled four times for each type of task. So tasks are boxed, and are all of one type.

use futures_util::FutureExt;
use lograft_os::host::is_simulated;
use lograft_os::threads;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};

/// Runs a task beside the others of this runtime.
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
    result.await.expect("a panic there has ended the caller, or the simulation")
}

/// Work of one type, whatever it returns, and its result: threads and tasks are compiled once for it, not for each kind.
pub fn boxed<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Box<dyn FnOnce() + Send>, oneshot::Receiver<T>) {
    let (done, result) = oneshot::channel();
    // The caller may be gone.
    (Box::new(move || drop(done.send(work()))), result)
}

/// What a task has returned. If it panicked, so does the caller.
pub async fn done<T>(task: JoinHandle<T>) -> T {
    match task.await {
        Ok(done) => done,
        Err(failed) => std::panic::resume_unwind(failed.into_panic()),
    }
}

/// Panics if the task has panicked. A task that was aborted is no failure.
pub fn raise(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        std::panic::resume_unwind(error.into_panic());
    }
}
