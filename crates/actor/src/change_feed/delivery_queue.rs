//! Fair scheduling of the watches of one tenant (a user or client address).
//!
//! One write may wake thousands of watches, each with a large response to build. The async runtime would run all of
//! them before it runs the actor, the peer connections or any other client's requests. So after a burst of responses,
//! the remaining watches queue up and yield to all other tasks. This is not a rate limit: on an idle node the next
//! burst follows immediately.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lograft_runtime::tasks::spawn;
use tokio::sync::{Mutex, oneshot};
use tokio::task::yield_now;

/// The response bytes that one client's watches may produce before they yield to other tasks. A single response may
/// exceed this limit.
///
/// Producing 256 KiB takes about a millisecond.
const BURST_BYTES: usize = 256 << 10;

/// The queue in which the watches of one user or client address wait to send responses. See the [module](self).
#[derive(Debug, Default)]
pub struct DeliveryQueue {
    /// The response bytes that the watches have produced since they last yielded to other tasks.
    spent_bytes: AtomicUsize,
    /// Waiting watches acquire this lock in FIFO order.
    line: Mutex<()>,
}

impl DeliveryQueue {
    /// Waits until the calling watch may send a response.
    pub async fn turn(self: &Arc<Self>) {
        let mut is_first = self.line.try_lock().is_ok();
        while !is_first || self.is_spent() {
            let queue = Arc::clone(self);
            let (call, called) = oneshot::channel();
            // Wait for the lock in a separate task. A watch is not polled while its client is not reading, so a watch
            // that acquired the lock itself could block all watches queued behind it.
            spawn(async move {
                let _first = queue.line.lock().await;
                if queue.is_spent() {
                    yield_now().await;
                    queue.spent_bytes.store(0, Ordering::Relaxed);
                }
                // Ignore the error: the watch may have been dropped.
                let _ = call.send(());
            });
            if called.await.is_err() {
                // The spawned task was dropped, which happens only when the runtime shuts down. Stop waiting.
                return;
            }
            is_first = true;
        }
    }

    /// Records that a watch has produced `bytes` of responses, or done an equivalent amount of work. Once the total
    /// reaches the burst limit, the watches of this queue must yield to other tasks.
    pub fn spend(&self, bytes: usize) {
        self.spent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn is_spent(&self) -> bool {
        self.spent_bytes.load(Ordering::Relaxed) >= BURST_BYTES
    }
}
