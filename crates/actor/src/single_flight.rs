//! An answer that many wait for, and for which only one asks.

use std::sync::Arc;

use tokio::sync::{Mutex, oneshot};
use tokio::time::Instant;

use crate::tasks::{done, spawn};

/// The last answer, and when it was asked for.
#[derive(Clone, Debug)]
pub struct SingleFlight<T>(Arc<Mutex<Option<(Instant, T)>>>);

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone + Send + 'static> SingleFlight<T> {
    /// An answer that was asked for at `since` or later. If there is none, and nobody asks just now, this one asks.
    ///
    /// All that is in a task of its own: whoever waits may give up, or never go on because a client takes no more of a stream,
    /// and others must not wait for that.
    pub async fn since(&self, since: Instant, ask: impl Future<Output = T> + Send + 'static) -> T {
        let last = Arc::clone(&self.0);
        let (sender, answer) = oneshot::channel();
        done(spawn(async move {
            let mut last = last.lock().await;
            let (_, answer) = match last.take().filter(|(asked_at, _)| *asked_at >= since) {
                Some(known) => last.insert(known),
                None => last.insert((Instant::now(), ask.await)),
            };
            // Whoever asked may have given up.
            drop(sender.send(answer.clone()));
        }))
        .await;
        answer.await.expect("a panic there has ended the caller")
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
