//! The pauses between the attempts of a call.

use std::time::Duration;

use tokio::time::Instant;

use super::SLOW_AFTER;
use super::failure::Failure;

/// The initial and maximum backoff before retrying a temporarily rejected request. An election or a leader shutdown
/// takes at least tens of milliseconds.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(320));

/// How often a request is retried because its connection broke. Behind a load balancer, each new connection may reach
/// another node. The pauses add up to 1.3 s, which is how long it takes to report a rejected client certificate.
const MAX_RECONNECTS: u32 = 8;

/// Exponential backoff between the attempts of one call.
#[derive(Debug)]
pub(super) struct Backoff {
    next: Duration,
    /// The time that a node has asked to wait, which is added to the next pause.
    hint: Duration,
    pub(super) deadline: Instant,
    /// The minimum time that must remain for an attempt.
    attempt: Duration,
    reconnects: u32,
}

impl Backoff {
    pub(super) fn new(deadline: Instant) -> Self {
        // A node responds up to a fifth of the timeout early. Retrying in that margin would replace its error with a
        // timeout.
        let attempt = deadline.saturating_duration_since(Instant::now()) / 5;
        Self {
            next: BACKOFF_RANGE.0,
            hint: Duration::ZERO,
            deadline,
            attempt: attempt.min(SLOW_AFTER),
            reconnects: 0,
        }
    }

    /// Whether one of the failures is a broken connection, and the limit of reconnections allows another.
    pub(super) fn may_reconnect(&mut self, failures: &[(&str, Failure)]) -> bool {
        self.reconnects += 1;
        self.reconnects <= MAX_RECONNECTS && failures.iter().any(|(_, failure)| failure.is_interruption())
    }

    /// Extends the next pause, if the failure says how long to wait.
    pub(super) fn note_hint(&mut self, failure: &Failure) {
        self.hint = self.hint.max(failure.retry_delay().unwrap_or_default());
    }

    /// Whether there is time for another pause and an attempt after it.
    pub(super) fn has_time(&self) -> bool {
        let needed = self.hint.saturating_add(2 * self.next + self.attempt);
        needed < self.deadline.saturating_duration_since(Instant::now())
    }

    /// Sleeps for the next backoff and returns `true`, or returns `false` if no time remains for another attempt.
    pub(super) async fn next(&mut self) -> bool {
        let has_time = self.has_time();
        if has_time {
            tokio::time::sleep(self.hint + self.next).await;
            self.hint = Duration::ZERO;
            self.next = (2 * self.next).min(BACKOFF_RANGE.1);
        }
        has_time
    }
}
