//! Work that takes milliseconds, on threads apart from the one that sends heartbeats.
//!
//! If clients share threads with the actor and the links, each step of a request delays them all, and the runtime takes
//! dozens of steps between two checks of its timers. Hundreds of clients that list megabytes would hold up heartbeats
//! until followers elect another leader.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::FutureExt;
use lograft_os::host::is_simulated;
use rustix::process::nice;
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use lograft_actor::tasks::{boxed, done};
use lograft_actor::tenants::{Pool, Share, Tenant};

/// Larger pages are made on another thread. For smaller ones, handing over the work costs more than it saves.
const LARGE_BYTES: usize = 64 << 10;

/// Looking at a key costs as much as handling this many bytes.
pub(crate) const KEY_BYTES: usize = 64;

/// How many such jobs of one user run at a time. The others wait, and are forgotten if nobody waits for them any more.
pub(crate) const AT_A_TIME: usize = 2;

static PLACES: LazyLock<Arc<Pool>> = LazyLock::new(|| Pool::new(AT_A_TIME));

/// A year: who waits for it is gone by then.
const FOREVER: Duration = Duration::from_secs(365 * 24 * 3600);

/// The threads for such work. They share the cores with the one that sends heartbeats, and give way to it.
static THREADS: LazyLock<Runtime> = LazyLock::new(|| {
    let mut threads = Builder::new_multi_thread();
    threads.worker_threads(Pool::size(AT_A_TIME)).thread_name("lograft-offload").on_thread_start(|| {
        // Without it, other requests wait longer.
        let _ = nice(NICENESS);
    });
    threads.build().expect("threads can be started")
});

/// 10: beside a thread that serves, such a thread gets a tenth of the time.
const NICENESS: i32 = 10;

/// Whether work on so many bytes is done on another thread.
pub(crate) const fn is_large(bytes: usize) -> bool {
    bytes > LARGE_BYTES
}

/// Runs `work` for this user, which handles this many bytes. More than [`LARGE_BYTES`] are handled on another thread, where
/// each user gets a turn.
pub(crate) async fn offload<T: Send + 'static>(
    tenant: Tenant,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let place = Place::take(tenant, bytes, Instant::now() + FOREVER).await;
    place.expect("nobody waits for a year").run(work).await
}

/// The same, unless it cannot begin by `until`: then `None`.
pub(crate) async fn offload_by<T: Send + 'static>(
    tenant: Tenant,
    bytes: usize,
    until: Instant,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    Some(Place::take(tenant, bytes, until).await?.run(work).await)
}

/// A turn for such work: it may need a state that is as new as can be, and must not be kept while this one waits.
pub(crate) struct Place(Option<Share>);

impl Place {
    /// Waits for work on so many bytes. `None`: it cannot begin by `until`.
    async fn take(tenant: Tenant, bytes: usize, until: Instant) -> Option<Self> {
        if !is_large(bytes) || is_simulated() {
            return Some(Self(None));
        }
        PLACES.wait(tenant, 1, until).await.map(|place| Self(Some(place)))
    }

    /// For work that needs no turn.
    pub(crate) const fn for_little() -> Self {
        Self(None)
    }

    /// Waits for work on many bytes.
    pub(crate) async fn for_much(tenant: Tenant) -> Self {
        Self::take(tenant, usize::MAX, Instant::now() + FOREVER).await.expect("nobody waits for a year")
    }

    /// Does the work: on this thread if it is little.
    pub(crate) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(place) = self.0 else { return work() };
        let (work, result) = boxed(work);
        let work = async move {
            let _place = place;
            work();
        };
        done(THREADS.spawn(work.boxed())).await;
        result.await.expect("a panic there has ended the caller")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Mutex};
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn only_work_on_many_bytes_leaves_the_thread() {
        let here = thread::current().id();
        let other = Tenant::default();
        assert_eq!(offload(other, LARGE_BYTES, || thread::current().id()).await, here);
        assert_ne!(offload(other, LARGE_BYTES + 1, || thread::current().id()).await, here);
    }

    #[tokio::test]
    async fn work_that_nobody_waits_for_any_more_is_not_begun_and_a_busy_user_holds_up_no_other() {
        let (busy, other) = (Tenant::user("busy"), Tenant::user("other"));
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(Mutex::new(held));
        let occupy = || {
            let held = Arc::clone(&held);
            tokio::spawn(offload(busy, usize::MAX, move || held.lock().unwrap().recv().unwrap_err()))
        };
        let occupying = [occupy(), occupy()];
        tokio::task::yield_now().await;
        let begun = Arc::new(AtomicBool::new(false));
        let begins = Arc::clone(&begun);
        let given_up = tokio::spawn(offload(busy, usize::MAX, move || begins.store(true, Ordering::Relaxed)));
        tokio::task::yield_now().await;
        offload(other, usize::MAX, || ()).await;
        given_up.abort();
        assert!(given_up.await.unwrap_err().is_cancelled());
        drop(release);
        for occupied in occupying {
            occupied.await.unwrap();
        }
        // Whatever was begun before is over.
        for _ in 0..2 {
            offload(busy, usize::MAX, || ()).await;
        }
        assert!(!begun.load(Ordering::Relaxed));
    }

    #[tokio::test]
    #[should_panic(expected = "the page cannot be made")]
    async fn pitfall_54_a_panic_comes_back() {
        offload(Tenant::default(), LARGE_BYTES + 1, || panic!("the page cannot be made")).await
    }
}
