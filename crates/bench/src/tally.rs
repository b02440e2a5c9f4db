//! Latency and error statistics.

use std::time::Duration;

use hdrhistogram::Histogram;

use lograft_client::{Error, Outcome};

/// The measurements of one benchmark phase, excluding the warm-up.
#[derive(Clone, Debug)]
pub struct Part {
    /// The duration of the phase, up to the end of its last operation.
    pub elapsed: Duration,
    /// The reads.
    pub reads: Tally,
    /// The writes.
    pub writes: Tally,
    /// In an open loop: operations that were due but not sent, because no client was free before the end.
    pub unsent: u64,
}

/// The statistics for one kind of operation (reads or writes).
#[derive(Clone, Debug)]
pub struct Tally {
    latencies_us: Histogram<u64>,
    /// Writes that were certainly not applied.
    pub not_applied: u64,
    /// Writes that may or may not have been applied.
    pub unknown: u64,
    /// Reads that failed.
    pub other: u64,
    /// The first error.
    pub first_error: Option<String>,
}

/// The latencies at some quantiles, in microseconds, with three significant digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Latencies {
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    #[serde(rename = "p99.9")]
    pub p99_9: u64,
    /// The slowest operation.
    pub max: u64,
}

impl Default for Tally {
    fn default() -> Self {
        let latencies_us = Histogram::new(3).expect("the histogram should support three significant digits");
        Self { latencies_us, not_applied: 0, unknown: 0, other: 0, first_error: None }
    }
}

impl Tally {
    /// The operations that succeeded.
    pub fn succeeded(&self) -> u64 {
        self.latencies_us.len()
    }

    /// The operations that failed.
    pub fn failed(&self) -> u64 {
        self.not_applied + self.unknown + self.other
    }

    /// Returns the latencies of the successful operations; `None` if there were none.
    pub fn latencies(&self) -> Option<Latencies> {
        let at = |quantile| self.latencies_us.value_at_quantile(quantile);
        (self.succeeded() > 0).then(|| Latencies {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p99_9: at(0.999),
            max: self.latencies_us.max(),
        })
    }

    pub(super) fn succeed(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        // 64 KiB cover latencies up to a tenth of a second; each doubling takes 8 KiB more.
        self.latencies_us.record(us).expect("the histogram should resize to fit any latency");
    }

    pub(super) fn fail_write(&mut self, error: &Error) {
        match error.outcome() {
            Outcome::Unknown => self.unknown += 1,
            Outcome::NotApplied => self.not_applied += 1,
        }
        self.first_error.get_or_insert_with(|| error.to_string());
    }

    pub(super) fn fail_read(&mut self, error: &Error) {
        self.other += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_have_three_significant_digits_and_no_upper_bound() {
        let mut tally = Tally::default();
        assert_eq!(tally.latencies(), None);
        for us in 1..=1000 {
            tally.succeed(Duration::from_micros(us));
        }
        let expected = Latencies { p50: 500, p90: 900, p99: 990, p99_9: 999, max: 1000 };
        assert_eq!(tally.latencies(), Some(expected));
        tally.succeed(Duration::from_secs(3600));
        let max = tally.latencies().unwrap().max;
        assert!(max.abs_diff(3_600_000_000) <= 3_600_000, "{max}");
        tally.succeed(Duration::MAX);
        assert_eq!(tally.succeeded(), 1002);
    }

    #[test]
    fn errors_count_by_their_outcome() {
        let mut tally = Tally::default();
        tally.fail_write(&Error::Failed("no leader".into()));
        tally.fail_write(&Error::BadConnection("refused".into()));
        tally.fail_write(&Error::UnknownOutcome("lost".into()));
        tally.fail_read(&Error::Failed("slow".into()));
        assert_eq!((tally.not_applied, tally.unknown, tally.other), (2, 1, 1));
        assert_eq!((tally.succeeded(), tally.failed()), (0, 4));
        assert_eq!(tally.first_error.as_deref(), Some("no leader"));
    }
}
