//! The rule for whatever lives long: it keeps trying until it is closed, and says when it is not current.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, sleep};
use tracing::Level;

use crate::{Error, RawClient, Reason};

/// The first and the longest pause between two attempts.
pub(crate) const PAUSE_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));

/// The pauses start over after this time without one. A success alone does not count, because it may not last.
const RESET_AFTER: Duration = Duration::from_secs(10);
// Otherwise the longest pause would itself start the pauses over.
const _: () = assert!(RESET_AFTER.as_millis() > PAUSE_RANGE.1.as_millis());

/// Why something that the client maintains in the background is not current, and since when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stale {
    /// What keeps it from being current.
    pub error: Error,
    /// When it was last known to be current.
    pub since: SystemTime,
}

/// Reads the clock for [`Stale::since`].
#[expect(clippy::disallowed_methods, reason = "the time is only reported")]
pub(crate) fn wall_clock() -> SystemTime {
    SystemTime::now()
}

type LogFn = dyn Fn(Level, &str) + Send + Sync;

/// Receives a client's log messages; see [`RawClient::with_logger`].
#[derive(Clone, Default)]
pub(crate) struct Logger(pub(crate) Option<Arc<LogFn>>);

impl Logger {
    pub(crate) fn log(&self, level: Level, message: &str) {
        match (&self.0, level) {
            (Some(log), _) => log(level, message),
            (None, Level::WARN) => tracing::warn!("{message}"),
            (None, Level::INFO) => tracing::info!("{message}"),
            (None, _) => tracing::debug!("{message}"),
        }
    }
}

impl fmt::Debug for Logger {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Logger").finish_non_exhaustive()
    }
}

/// Growing pauses. They are random, so that clients do not all return at once after an outage.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    /// When the last pause began, and its upper bound.
    last: Option<(Instant, Duration)>,
}

impl Pauses {
    pub(crate) async fn next(&mut self) {
        let bound = match self.last {
            Some((begun, bound)) if begun.elapsed() < RESET_AFTER => PAUSE_RANGE.1.min(2 * bound),
            Some(_) | None => PAUSE_RANGE.0,
        };
        self.last = Some((Instant::now(), bound));
        sleep(bound.mul_f64(rand::random_range(0.5..1.0))).await;
    }
}

/// The kinds of failures that a log tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Problem {
    Outage,
    Refusal(Option<Reason>),
}

/// Paces the attempts of one object, and logs when they begin to fail and when they succeed again.
#[derive(Debug)]
pub(crate) struct Retry {
    logger: Logger,
    subject: String,
    pauses: Pauses,
    logged: Option<Problem>,
}

impl Retry {
    /// `kind` and `key` name the object in the log.
    pub(crate) fn new(client: &RawClient, kind: &str, key: &[u8]) -> Self {
        let subject = format!("{kind} {:?}", String::from_utf8_lossy(key));
        Self { logger: client.logger.clone(), subject, pauses: Pauses::default(), logged: None }
    }

    pub(crate) fn warn(&self, message: &str) {
        self.logger.log(Level::WARN, &format!("{}: {message}", self.subject));
    }

    pub(crate) fn info(&self, message: &str) {
        self.logger.log(Level::INFO, &format!("{}: {message}", self.subject));
    }

    /// Logs the object's `state` and the error, unless the last attempt has failed in the same way.
    pub(crate) fn failed(&mut self, state: &str, error: &Error) {
        let problem = if error.is_refusal() { Problem::Refusal(error.reason()) } else { Problem::Outage };
        if self.logged != Some(problem) {
            self.logged = Some(problem);
            self.warn(&format!("{state}: {error}; trying again"));
        }
    }

    /// Logs the object's `state` if the last attempt has failed.
    pub(crate) fn succeeded(&mut self, state: &str) {
        if self.logged.take().is_some() {
            self.info(state);
        }
    }

    pub(crate) async fn pause(&mut self) {
        self.pauses.next().await;
    }
}
