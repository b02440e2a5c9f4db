//! Log rate limiting: counts frequent events while logging only some, and suppresses repeated lines.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// The minimum interval between two log lines for the same kind of event.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Counts one kind of event and rate-limits its log lines. See the [module](self).
#[derive(Debug, Default)]
pub struct RateLimitedLog(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    total: u64,
    logged: u64,
    logged_at: Option<Instant>,
}

impl RateLimitedLog {
    /// Counts an event. If the rate limit allows, calls `log` with the number of events suppressed since the last line.
    pub fn record(&self, log: impl FnOnce(u64)) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.total += 1;
        if events.logged_at.is_none_or(|logged_at| logged_at.elapsed() >= MIN_INTERVAL) {
            log(events.total - events.logged - 1);
            events.logged = events.total;
            events.logged_at = Some(Instant::now());
        }
    }

    /// Returns the total number of events, logged or not.
    pub fn total(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).total
    }
}

/// An identical line may be logged again after this interval.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of distinct log lines tracked. At this limit, one new line is allowed per [`MIN_INTERVAL`].
const MAX_LINES: usize = 64;

/// Recently logged lines, for suppressing duplicates.
#[derive(Debug, Default)]
pub struct RecentLines(Mutex<BTreeMap<String, Instant>>);

impl RecentLines {
    /// Whether to log `line`: false if it was logged recently, or during a flood of distinct lines.
    pub fn should_log(&self, line: String) -> bool {
        self.should_log_at(line, Instant::now())
    }

    fn should_log_at(&self, line: String, now: Instant) -> bool {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.retain(|_, logged_at| now.duration_since(*logged_at) < REPEAT_INTERVAL);
        let is_recent = |logged_at: &Instant| now.duration_since(*logged_at) < MIN_INTERVAL;
        let is_flood = lines.len() >= MAX_LINES && lines.values().any(is_recent);
        if is_flood || lines.contains_key(&line) {
            return false;
        }
        if lines.len() >= MAX_LINES
            && let Some(oldest) =
                lines.iter().min_by_key(|(_, logged_at)| **logged_at).map(|(line, _)| line.clone())
        {
            lines.remove(&oldest);
        }
        lines.insert(line, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_logged_once() {
        let events = RateLimitedLog::default();
        let mut logged = Vec::new();
        for _ in 0..100 {
            events.record(|others| logged.push(others));
        }
        assert_eq!((events.total(), logged), (100, vec![0]));
    }

    #[test]
    fn a_line_is_repeated_only_after_an_interval() {
        let lines = RecentLines::default();
        let begun = Instant::now();
        let logged = |line: &str, now| lines.should_log_at(line.to_owned(), now);
        assert_eq!([logged("a", begun), logged("b", begun), logged("a", begun)], [true, true, false]);
        let later = begun + REPEAT_INTERVAL;
        assert!(logged("a", later));
        let flood = (0..1000).filter(|line| logged(&line.to_string(), later)).count();
        assert!(flood < MAX_LINES, "{flood}");
        let next = (1000..2000).filter(|line| logged(&line.to_string(), later + MIN_INTERVAL)).count();
        assert_eq!(next, 1, "a flood of distinct lines is limited to one per second");
    }
}
