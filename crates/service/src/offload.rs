//! Runs CPU-heavy request work on a separate thread pool, so that it cannot delay Raft heartbeats.
//!
//! If that work shared threads with the actor and the peer connections, it would delay both, because the runtime polls
//! dozens of tasks between two checks of its timers. Hundreds of clients that list megabytes could then delay
//! heartbeats long enough to cause an election.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_admission::tenants::{Pool, PoolPermit, Tenant};
use lograft_os::host::is_simulated;
use lograft_runtime::shared_runtime::SharedRuntime;
use lograft_runtime::tasks::{Job, JobOutput, done, job};
use rustix::process::nice;
use tokio::runtime::Builder;
use tokio::time::Instant;

use crate::{Error, RequestContext};

/// Work on up to this many bytes runs inline, because handing it to another thread costs more than it saves.
const LARGE_BYTES: usize = 64 << 10;

/// The CPU cost of scanning one key. Costs are expressed as the number of bytes that take equally long to process.
pub(crate) const KEY_BYTES: usize = 64;

/// How many offloaded jobs of one user or client address run concurrently. Further jobs wait, and never start if their
/// request is dropped.
const JOBS_PER_TENANT: usize = 2;

/// The nice value of offload threads. At 10, a job that competes with a request thread gets a tenth of the CPU time.
const NICENESS: i32 = 10;

/// Compiling a schema recurses through its references. Only the pages that are used take memory.
const STACK_BYTES: usize = 64 << 20;

#[cfg(not(test))]
fn slots() -> Arc<Pool> {
    static SLOTS: std::sync::OnceLock<Arc<Pool>> = std::sync::OnceLock::new();
    Arc::clone(SLOTS.get_or_init(|| Pool::new(JOBS_PER_TENANT)))
}

/// Each test has its own slots. A paused clock would jump to the deadline while it waits for those of another test.
#[cfg(test)]
fn slots() -> Arc<Pool> {
    thread_local! {
        static SLOTS: Arc<Pool> = Pool::new(JOBS_PER_TENANT);
    }
    SLOTS.with(Arc::clone)
}

static THREADS: SharedRuntime = SharedRuntime::new(|| {
    let mut threads = Builder::new_multi_thread();
    threads
        .worker_threads(Pool::size(JOBS_PER_TENANT))
        .thread_name("lograft-offload")
        .thread_stack_size(STACK_BYTES)
        .on_thread_start(|| {
            // Ignore the error: if the thread's priority cannot be lowered, the only effect is higher latency for other
            // requests.
            if lograft_os::IS_LINUX {
                let _ = nice(NICENESS);
            }
        });
    threads.build()
});

/// Runs `work`, which processes `cost_bytes` bytes. Small jobs run inline. Large jobs run on a thread pool that is
/// shared fairly among users.
pub async fn offload<T: Send + 'static>(
    context: &RequestContext,
    cost_bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if !is_large(cost_bytes) {
        return work();
    }
    offload_job(context, job(work)).await.downcast()
}

fn offload_job(context: &RequestContext, job: Job) -> BoxFuture<'_, JobOutput> {
    Box::pin(async { Slot::acquire(context.reservation.tenant()).await.run_job(job).await })
}

/// Like [`offload`], but fails if the work cannot start before the request's deadline.
pub(crate) async fn search<T: Send + 'static>(
    context: &RequestContext,
    cost_bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    if !is_large(cost_bytes) {
        return Ok(work());
    }
    search_job(context, job(work)).await.map(JobOutput::downcast)
}

fn search_job(context: &RequestContext, job: Job) -> BoxFuture<'_, Result<JobOutput, Error>> {
    Box::pin(async {
        let slot = slots().wait(context.reservation.tenant(), 1, context.deadline).await;
        let overloaded = || Error::overloaded("the quota of concurrent scans per user", JOBS_PER_TENANT);
        Ok(Slot(slot.ok_or_else(overloaded)?).run_job(job).await)
    })
}

/// Runs short work of an unauthenticated client at low priority. It takes a `turn` of its own kind, and so none of the
/// slots for which users wait.
pub(crate) async fn run_aside<T: Send + 'static>(
    turn: PoolPermit,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_simulated() { work() } else { Slot(turn).run(work).await }
}

/// Whether work of this cost runs on another thread. Always false in simulation, which has no extra threads.
pub(crate) fn is_large(cost_bytes: usize) -> bool {
    cost_bytes > LARGE_BYTES && !is_simulated()
}

/// A permit to run one offloaded job. A caller can acquire it first, to avoid holding the job's input while it waits.
pub(crate) struct Slot(PoolPermit);

impl Slot {
    pub(crate) async fn acquire(tenant: Tenant) -> Self {
        loop {
            if let Some(permit) = slots().wait(tenant, 1, Instant::now() + Duration::from_secs(3600)).await {
                return Self(permit);
            }
        }
    }

    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.run_job(job(work)).await.downcast()
    }

    fn run_job(self, job: Job) -> BoxFuture<'static, JobOutput> {
        let task = async move {
            let _permit = self.0;
            job()
        };
        async move {
            let threads = THREADS.acquire().expect("the offload threads should start");
            done(threads.handle().spawn(task)).await
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;

    async fn run<T: Send + 'static>(user: &str, work: impl FnOnce() -> T + Send + 'static) -> T {
        Slot::acquire(Tenant::user(user)).await.run(work).await
    }

    #[tokio::test]
    async fn a_dropped_job_never_starts_and_a_busy_user_blocks_no_other() {
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(Mutex::new(held));
        let occupy = || {
            let held = Arc::clone(&held);
            tokio::spawn(run("busy", move || held.lock().unwrap().recv().unwrap_err()))
        };
        let occupying = [occupy(), occupy()];
        tokio::task::yield_now().await;
        let started = Arc::new(AtomicBool::new(false));
        let starts = Arc::clone(&started);
        let dropped = tokio::spawn(run("busy", move || starts.store(true, Ordering::Relaxed)));
        tokio::task::yield_now().await;
        assert_ne!(run("other", || thread::current().id()).await, thread::current().id());
        dropped.abort();
        assert!(dropped.await.unwrap_err().is_cancelled());
        drop(release);
        for occupied in occupying {
            occupied.await.unwrap();
        }
        // Once these two jobs have run, every earlier job has finished.
        for _ in 0..2 {
            run("busy", || ()).await;
        }
        assert!(!started.load(Ordering::Relaxed));
    }

    #[tokio::test]
    #[should_panic(expected = "the page cannot be made")]
    async fn a_panic_propagates_to_the_caller() {
        run("any", || panic!("the page cannot be made")).await
    }
}
