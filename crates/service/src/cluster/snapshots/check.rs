//! The check of a backup's state, which runs beside the transfer.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lograft_kv::Store;
use lograft_node::rehash;
use lograft_os::threads;
use tokio::sync::oneshot;

use crate::Error;

/// A thread of low priority that hashes a store again. Dropping this ends the check.
pub(super) struct Check {
    is_intact: oneshot::Receiver<bool>,
    is_awaited: Arc<AtomicBool>,
}

impl Check {
    /// Starts the thread, which keeps `held` until it has released the store. `pace` gets the size of each part, and
    /// may block.
    pub(super) fn start(
        store: Store,
        held: impl Send + 'static,
        mut pace: impl FnMut(u64) + Send + 'static,
    ) -> Self {
        let (done, is_intact) = oneshot::channel();
        let check = Self { is_intact, is_awaited: Arc::default() };
        let is_awaited = Arc::clone(&check.is_awaited);
        threads::spawn_in_background("lograft-backup", move || {
            let mut has_given_up = false;
            let is_intact = rehash(store, &mut |bytes| {
                if !is_awaited.load(Ordering::Relaxed) {
                    pace(bytes);
                }
                has_given_up = done.is_closed();
                if has_given_up { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            // The client may start its next backup as soon as this one has ended.
            drop(held);
            if !has_given_up {
                // The backup may have been aborted.
                let _ = done.send(is_intact);
            }
        });
        check
    }

    /// Stops pacing the check, and waits for its result. A backup in etcd's format omits the history, which the check
    /// includes, so a paced check could continue long after the transfer and exceed the client's timeout.
    pub(super) async fn is_intact(&mut self) -> Result<bool, Error> {
        self.is_awaited.store(true, Ordering::Relaxed);
        (&mut self.is_intact).await.map_err(|_| Error::unexpected_response())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use lograft_actor::testing::store;

    use super::*;

    #[tokio::test]
    async fn a_check_is_paced_only_until_the_transfer_waits_for_it() {
        let (paused, pauses) = mpsc::channel();
        let (resume, resumed) = mpsc::channel::<()>();
        let mut check = Check::start(store(1000, 4 << 10), (), move |_| {
            paused.send(()).unwrap();
            // Only the first pause blocks.
            let _ = resumed.recv();
        });
        pauses.recv().unwrap();

        assert!(check.is_intact().now_or_never().is_none());
        drop(resume);
        assert!(check.is_intact().await.unwrap());
        assert_eq!(pauses.try_iter().count(), 0);
    }
}
