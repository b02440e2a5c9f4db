//! The watches of a tenant take turns.
//!
//! One write may wake thousands of watches, and each may have a long response to make. The runtime would run them all before
//! it comes back to the actor, the links, or any other client. So after a burst of responses the remaining watches wait in
//! line, and everything else goes first. That limits no rate: if nothing else is to be done, the next burst follows at once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{Mutex, oneshot};
use tokio::task::yield_now;

use crate::tasks::spawn;

/// The watches of a tenant do as much work in one go as it is to send so many bytes, and one response more.
///
/// 256 KiB: about a millisecond.
const BURST_BYTES: usize = 256 << 10;

/// See the [module](self).
#[derive(Debug, Default)]
pub struct DeliveryQueue {
    /// The work of the present burst.
    spent_bytes: AtomicUsize,
    /// Those who wait get it in the order of their arrival.
    line: Mutex<()>,
}

impl DeliveryQueue {
    /// Waits until a watch may go on.
    pub async fn turn(self: &Arc<Self>) {
        let mut is_first = self.line.try_lock().is_ok();
        while !is_first || self.is_spent() {
            let (queue, (call, called)) = (Arc::clone(self), oneshot::channel());
            // A task stands in line for the watch, which nobody polls while its client reads nothing.
            spawn(async move {
                let _first = queue.line.lock().await;
                if queue.is_spent() {
                    yield_now().await;
                    queue.spent_bytes.store(0, Ordering::Relaxed);
                }
                // The watch may have ended.
                let _ = call.send(());
            });
            if called.await.is_err() {
                // The runtime is shutting down.
                return;
            }
            is_first = true;
        }
    }

    /// A watch does as much work as it is to send so many bytes.
    pub fn spend(&self, bytes: usize) {
        self.spent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn is_spent(&self) -> bool {
        self.spent_bytes.load(Ordering::Relaxed) >= BURST_BYTES
    }
}
