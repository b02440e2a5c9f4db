//! Events that may come in floods: all are counted, and some are logged. And lines that would say the same again and again.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// One line in this time, however many events there are.
const QUIET: Duration = Duration::from_secs(1);

/// A kind of event. See the [module](self).
#[derive(Debug, Default)]
pub struct RateLimitedLog(Mutex<Events>);

#[derive(Debug, Default)]
struct Events {
    total: u64,
    told: u64,
    told_at: Option<Instant>,
}

impl RateLimitedLog {
    /// Counts an event. Calls `tell` if it is time for another line, with how many others there were since the last one.
    pub fn tell(&self, tell: impl FnOnce(u64)) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        events.total += 1;
        if events.told_at.is_none_or(|told_at| told_at.elapsed() >= QUIET) {
            tell(events.total - events.told - 1);
            (events.told, events.told_at) = (events.total, Some(Instant::now()));
        }
    }

    /// How many there were.
    pub fn total(&self) -> u64 {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).total
    }
}

/// The same line is news again after this time.
const REMINDER: Duration = Duration::from_secs(60);

/// More lines than this are not told apart: whoever sends ever new ones gets one in [`QUIET`].
const MAX_LINES: usize = 64;

/// What was logged lately, by its text.
#[derive(Debug, Default)]
pub struct RecentLines(Mutex<BTreeMap<String, Instant>>);

impl RecentLines {
    /// Whether nobody has said this lately.
    pub fn is_news(&self, line: String) -> bool {
        self.is_news_at(line, Instant::now())
    }

    fn is_news_at(&self, line: String, now: Instant) -> bool {
        let mut lines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lines.retain(|_, told_at| now.duration_since(*told_at) < REMINDER);
        let is_recent = |told_at: &Instant| now.duration_since(*told_at) < QUIET;
        let is_flood = lines.len() >= MAX_LINES && lines.values().any(is_recent);
        if is_flood || lines.contains_key(&line) {
            return false;
        }
        if lines.len() >= MAX_LINES
            && let Some(oldest) =
                lines.iter().min_by_key(|(_, told_at)| **told_at).map(|(line, _)| line.clone())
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
    fn a_flood_is_counted_and_told_in_one_line() {
        let (events, mut told) = (RateLimitedLog::default(), Vec::new());
        for _ in 0..100 {
            events.tell(|others| told.push(others));
        }
        assert_eq!((events.total(), told), (100, vec![0]));
    }

    #[test]
    fn a_line_is_told_again_only_after_a_while() {
        let (lines, begun) = (RecentLines::default(), Instant::now());
        let told = |line: &str, now| lines.is_news_at(line.to_owned(), now);
        assert_eq!([told("a", begun), told("b", begun), told("a", begun)], [true, true, false]);
        let later = begun + REMINDER;
        assert!(told("a", later));
        let flood = (0..1000).filter(|line| told(&line.to_string(), later)).count();
        assert!(flood < MAX_LINES, "{flood}");
        let next = (1000..2000).filter(|line| told(&line.to_string(), later + QUIET)).count();
        assert_eq!(next, 1, "whoever sends ever new lines gets one in a second");
    }
}
