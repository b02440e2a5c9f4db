//! Runs the HTTP/2 streams of a connection, and resets one whose client does not read.
//!
//! The HTTP library does not poll a response body while its flow-control window is full, so the body cannot time out by
//! itself. Ending the stream's task makes the library send `RST_STREAM` and drop what it has buffered.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::Duration;

use lograft_service::Reservation;
use tokio::time::sleep;
use tracing::debug;

use super::usage::ConnectionUsage;

/// How often a stream with unread bytes checks whether its caller has lost permission.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The executor of one connection's streams.
#[derive(Clone, Debug)]
pub(super) struct StreamExecutor {
    pub(super) usage: Arc<ConnectionUsage>,
    /// A stream is reset after its response has been unread for one to one and a half times this long.
    pub(super) unread_timeout: Duration,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        // The library starts a stream's task right after it has passed the stream's request to the service.
        let request = self.usage.last_request();
        let period = self.unread_timeout / 2;
        let interval = period.min(CHECK_INTERVAL);
        let mut waited = Duration::ZERO;
        let mut stream = Box::pin(stream);
        let mut timer = None;
        let mut was_revoked = false;
        self.usage.port.unstarted.fetch_add(1, Ordering::Relaxed);
        let mut counted_in = Some(Arc::clone(&self.usage.port));
        tokio::spawn(poll_fn(move |context| {
            if let Some(port) = counted_in.take() {
                port.unstarted.fetch_sub(1, Ordering::Relaxed);
            }
            if stream.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
            // Most streams never wait with unread bytes, and so never need the timer.
            while let Some(request) = request.as_ref().filter(|request| request.unread.total() > 0) {
                ready!(timer.get_or_insert_with(|| Box::pin(sleep(interval))).as_mut().poll(context));
                timer = None;
                waited += interval;
                let is_stale = waited >= period && {
                    waited = Duration::ZERO;
                    request.unread.next_period() == 2
                };
                // A client that reads gets one interval to receive the denial.
                let is_revoked = request.reservation.get().is_some_and(Reservation::is_revoked);
                if std::mem::replace(&mut was_revoked, is_revoked) || is_stale {
                    debug!("resetting stream: the client is not reading its response");
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        }));
    }
}
