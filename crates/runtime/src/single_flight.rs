//! Request coalescing: concurrent callers share the result of one query.

use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use crate::tasks::{done, spawn};

/// Caches the latest result of a query, and the time at which that query started.
#[derive(Clone, Debug)]
pub struct SingleFlight<T>(Arc<Mutex<Option<(Instant, T)>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone + Send + 'static> SingleFlight<T> {
    /// Returns the result of a query started at or after `since`. Runs `ask` if there is no such result and none is in
    /// flight.
    ///
    /// The query runs in its own task, so that a caller that is cancelled, or stalled by a client that stops reading a
    /// stream, does not block other callers.
    pub async fn since(&self, since: Instant, ask: impl Future<Output = T> + Send + 'static) -> T {
        let last = Arc::clone(&self.0);
        let (sender, answer) = oneshot::channel();
        done(spawn(async move {
            let mut last = last.lock().await;
            let (_, answer) = match last.take().filter(|(asked_at, _)| *asked_at >= since) {
                Some(known) => last.insert(known),
                None => last.insert((Instant::now(), ask.await)),
            };
            // Ignore the error: the caller may have been cancelled.
            drop(sender.send(answer.clone()));
        }))
        .await;
        answer.await.expect("the query task should have sent a result")
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_result_is_shared_only_with_earlier_callers() {
        let shared = SingleFlight::default();
        let before = Instant::now();
        assert_eq!(shared.since(before, ready(1)).await, 1);
        assert_eq!(shared.since(before, pending()).await, 1);
        assert_eq!(shared.since(Instant::now(), ready(2)).await, 2);
    }

    #[tokio::test]
    async fn a_stalled_caller_blocks_no_other() {
        let shared = SingleFlight::default();
        let before = Instant::now();
        let (answer, answered) = oneshot::channel();
        let mut frozen = Box::pin(shared.since(before, answered));
        assert_eq!(frozen.as_mut().now_or_never(), None);
        answer.send(1).unwrap();
        assert_eq!(shared.since(before, pending()).await, Ok(1));
    }
}
