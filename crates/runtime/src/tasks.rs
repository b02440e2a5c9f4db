//! Helpers for spawning tasks, and for running blocking work off the serving threads.
//!
//! Tasks are boxed so that they share one type, because tokio's task code is compiled four times for each task type.

use std::any::Any;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_os::host::is_simulated;
use lograft_os::threads;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};

/// Spawns a boxed task on the current runtime.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}

/// Shuts a runtime down without blocking, so a task may call it. The caller's [`threads::scope`], if any, waits until
/// the runtime's threads have been joined.
pub fn shut_down(runtime: Runtime) {
    if threads::Scope::current().is_some() {
        threads::spawn("lograft-join", move || drop(runtime));
    } else {
        runtime.shutdown_background();
    }
}

/// Runs `work` on a thread that may block. If it panics, so does the caller.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> impl Future<Output = T> {
    run_blocking(job(work)).map(JobOutput::downcast)
}

fn run_blocking(job: Job) -> BoxFuture<'static, JobOutput> {
    Box::pin(async {
        if !is_simulated() {
            return done(tokio::task::spawn_blocking(job)).await;
        }
        let (sender, output) = oneshot::channel();
        // Ignore a send error: the caller may have been cancelled.
        threads::spawn("lograft-blocking", move || drop(sender.send(job())));
        output.await.expect("the blocking task should have sent a result")
    })
}

/// Work for another thread. Its type is erased, so that the code that schedules it is compiled only once.
pub type Job = Box<dyn FnOnce() -> JobOutput + Send>;

/// What a [`Job`] has returned.
#[derive(Debug)]
pub struct JobOutput(Box<dyn Any + Send>);

/// Turns `work` into a job.
pub fn job<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Job {
    Box::new(|| JobOutput(Box::new(work())))
}

impl JobOutput {
    /// Returns the value. Panics unless `T` is the type that was given to [`job`].
    pub fn downcast<T: 'static>(self) -> T {
        *self.0.downcast().expect("the output should have the type of its job")
    }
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
