//! How long a failed request is repeated. The library does the repeating.
//!
//! A node soon gives up, because its next round tries again. A command goes on for minutes, and says so. A server that
//! has never answered is probably the wrong one, so it gets only a second attempt.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use object_store::{BackoffConfig, RetryConfig};
use tokio::time::Instant;

use super::http::SILENCE;

const COMMAND_MINUTES: u64 = 5;

/// The longest pause before an attempt, and the shortest between two messages.
const PAUSE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Retries {
    /// Prints a message; `None` in a node.
    report: Option<fn(&str)>,
    has_answered: AtomicBool,
    has_failed: AtomicBool,
    reported: Mutex<Option<Instant>>,
}

impl Retries {
    pub(super) const fn new(report: Option<fn(&str)>) -> Self {
        Self {
            report,
            has_answered: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            reported: Mutex::new(None),
        }
    }

    pub(super) fn config(&self) -> RetryConfig {
        let (max_retries, retry_timeout) = match self.report {
            Some(_) => (usize::MAX, Duration::from_mins(COMMAND_MINUTES)),
            None => (2, SILENCE),
        };
        RetryConfig {
            max_retries,
            retry_timeout,
            backoff: BackoffConfig { max_backoff: PAUSE, ..Default::default() },
        }
    }

    /// Notes a response of the S3 server.
    pub(super) fn answered(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
    }

    /// Decides about a request without a response.
    pub(super) fn allows_retry(&self, cause: &str) -> bool {
        if !self.has_answered.load(Ordering::Relaxed) {
            return !self.has_failed.swap(true, Ordering::Relaxed);
        }
        self.announce(cause);
        true
    }

    /// Says that a request will be repeated.
    pub(super) fn announce(&self, cause: &str) {
        let Some(report) = self.report else { return };
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.is_none_or(|at| at.elapsed() >= PAUSE) {
            *reported = Some(Instant::now());
            report(&format!("S3: {}; retrying for up to {COMMAND_MINUTES} minutes", cause.trim_end()));
        }
    }
}
