//! A throttle for background work, so that it does not delay the writes of clients.

use std::sync::Arc;
use std::time::Duration;

use lograft_types::Revision;
use tokio::time::Instant;

use crate::change_feed::ChangeFeed;

/// Work that yields only to writes stays throttled for this long after each of them.
const AFTER_WRITE: Duration = Duration::from_millis(250);

/// Limits work to a number of bytes per second.
#[derive(Debug)]
pub struct Pace {
    begun: Instant,
    done_bytes: u64,
    bytes_per_second: u64,
    /// `None` if the limit always applies.
    writes: Option<Writes>,
}

/// Shows whether a node applies writes, and nothing about them.
#[derive(Clone, Debug)]
pub struct WriteActivity(Arc<ChangeFeed>);

impl WriteActivity {
    /// Follows the revision of `feed`.
    pub fn new(feed: &Arc<ChangeFeed>) -> Self {
        Self(Arc::clone(feed))
    }

    fn revision(&self) -> Revision {
        self.0.present().revision
    }
}

#[derive(Debug)]
struct Writes {
    activity: WriteActivity,
    revision: Revision,
    /// When the revision was last seen to change.
    changed: Option<Instant>,
}

impl Writes {
    fn are_recent(&mut self) -> bool {
        let revision = self.activity.revision();
        if revision != self.revision {
            self.revision = revision;
            self.changed = Some(Instant::now());
        }
        self.changed.is_some_and(|changed| changed.elapsed() < AFTER_WRITE)
    }
}

impl Pace {
    /// Creates a throttle for this rate. A rate of 0 is treated as 1.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { begun: Instant::now(), done_bytes: 0, bytes_per_second: bytes_per_second.max(1), writes: None }
    }

    /// With `activity`, applies the limit only while that shows writes.
    #[must_use]
    pub fn beside_writes(self, activity: Option<WriteActivity>) -> Self {
        Self {
            writes: activity.map(|activity| Writes {
                revision: activity.revision(),
                activity,
                changed: None,
            }),
            ..self
        }
    }

    /// Records `bytes` of completed work, and returns how long to pause to keep to the rate. Pauses under a millisecond
    /// are deferred until they add up.
    pub fn pause_after(&mut self, bytes: u64) -> Duration {
        if self.writes.as_mut().is_some_and(|writes| !writes.are_recent()) {
            self.begun = Instant::now();
            self.done_bytes = 0;
            return Duration::ZERO;
        }

        self.done_bytes += bytes;
        let due = Duration::from_secs_f64(self.done_bytes as f64 / self.bytes_per_second as f64);
        let pause = due.saturating_sub(self.begun.elapsed());
        if pause < Duration::from_millis(1) { Duration::ZERO } else { pause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::header;

    #[tokio::test(start_paused = true)]
    async fn work_beside_writes_is_throttled_only_shortly_after_one() {
        let feed = Arc::new(ChangeFeed::new(header(Revision::EMPTY_STORE), 1));
        let mut pace = Pace::new(1000).beside_writes(Some(WriteActivity::new(&feed)));
        assert_eq!(pace.pause_after(1 << 30), Duration::ZERO);

        feed.publish(header(Revision::new(7)), None, None);
        assert_eq!(pace.pause_after(100), Duration::from_millis(100));
        tokio::time::advance(AFTER_WRITE).await;
        assert_eq!(pace.pause_after(1 << 30), Duration::ZERO);
    }
}
