//! Events that may come in floods: all are counted, and some are logged. And lines that would say the same again and again.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// One line in this time, however many events there are.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// A kind of event. See the [module](self).
#[derive(Debug, Default)]
pub struct RateLimitedLog(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    total: u64,
    logged: u64,
    logged_at: Option<Instant>,
}

impl RateLimitedLog {
    /// Counts an event. Calls `log` if it is time for another line, with how many others there were since the last one.
    pub fn record(&self, log: impl FnOnce(u64)) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.total += 1;
        if events.logged_at.is_none_or(|logged_at| logged_at.elapsed() >= MIN_INTERVAL) {
            log(events.total - events.logged - 1);
            (events.logged, events.logged_at) = (events.total, Some(Instant::now()));
        }
    }

    /// How many there were.
    pub fn total(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).total
    }
}

/// The same line is news again after this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// More lines than this are not told apart: whoever sends ever new ones gets one in [`MIN_INTERVAL`].
const MAX_LINES: usize = 64;

/// What was logged lately, by its text.
#[derive(Debug, Default)]
pub struct RecentLines(Mutex<BTreeMap<String, Instant>>);

impl RecentLines {
    /// Whether nobody has said this lately.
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
        let (events, mut logged) = (RateLimitedLog::default(), Vec::new());
        for _ in 0..100 {
            events.record(|others| logged.push(others));
        }
        assert_eq!((events.total(), logged), (100, vec![0]));
    }

    #[test]
    fn a_line_is_repeated_only_after_an_interval() {
        let (lines, begun) = (RecentLines::default(), Instant::now());
        let logged = |line: &str, now| lines.should_log_at(line.to_owned(), now);
        assert_eq!([logged("a", begun), logged("b", begun), logged("a", begun)], [true, true, false]);
        let later = begun + REPEAT_INTERVAL;
        assert!(logged("a", later));
        let flood = (0..1000).filter(|line| logged(&line.to_string(), later)).count();
        assert!(flood < MAX_LINES, "{flood}");
        let next = (1000..2000).filter(|line| logged(&line.to_string(), later + MIN_INTERVAL)).count();
        assert_eq!(next, 1, "whoever sends ever new lines gets one in a second");
    }
}
