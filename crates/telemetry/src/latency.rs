//! Latency distributions over short periods, for the status and the samples of a node.
//!
//! Prometheus histograms are cumulative and have few buckets, because each bucket is a time series. These have a
//! resolution of about 6 %.

use std::sync::Mutex;
use std::time::Duration;

use hdrhistogram::Histogram;
use lograft_os::sync::lock;

/// Longer latencies are recorded as this one: an hour.
const MAX_US: u64 = 3_600_000_000;

/// The sliding window of [`Latencies::recent_p99`] advances after this many intervals.
const WINDOW_INTERVALS: u32 = 6;

/// The latencies of one interval. All durations are zero if there were none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The number of latencies.
    pub count: u64,
    /// Their arithmetic mean.
    pub mean: Duration,
    /// Their median.
    pub p50: Duration,
    /// Their 99th percentile.
    pub p99: Duration,
}

/// Collects the latencies of one kind of operation.
#[derive(Debug)]
pub struct Latencies(Mutex<Periods>);

#[derive(Debug)]
struct Periods {
    current: Histogram<u64>,
    /// The two halves of the sliding window, older first.
    window: [Histogram<u64>; 2],
    ended_intervals: u32,
}

impl Default for Latencies {
    fn default() -> Self {
        let empty = Histogram::new_with_max(MAX_US, 1).expect("the histogram's bounds should be valid");
        Self(Mutex::new(Periods {
            window: [empty.clone(), empty.clone()],
            current: empty,
            ended_intervals: 0,
        }))
    }
}

impl Latencies {
    /// Adds one operation to the current interval.
    pub fn record(&self, time: Duration) {
        lock(&self.0).current.saturating_record(u64::try_from(time.as_micros()).unwrap_or(MAX_US));
    }

    /// Summarizes the current interval, and begins the next one.
    pub fn end_interval(&self) -> Summary {
        let Periods { current, window, ended_intervals } = &mut *lock(&self.0);
        let summary = Summary {
            count: current.len(),
            mean: Duration::from_micros(current.mean() as u64),
            p50: quantile(current, 0.5),
            p99: quantile(current, 0.99),
        };
        window[1] += &*current;
        current.reset();
        *ended_intervals = (*ended_intervals + 1) % WINDOW_INTERVALS;
        if *ended_intervals == 0 {
            window.swap(0, 1);
            window[1].reset();
        }
        summary
    }

    /// Returns the p99 of the last one to two times [`WINDOW_INTERVALS`] intervals.
    pub fn recent_p99(&self) -> Duration {
        let Periods { current, window: [older, newer], .. } = &*lock(&self.0);
        quantile(&(current.clone() + older + newer), 0.99)
    }
}

fn quantile(histogram: &Histogram<u64>, quantile: f64) -> Duration {
    if histogram.is_empty() {
        Duration::ZERO
    } else {
        Duration::from_micros(histogram.value_at_quantile(quantile))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_has_percentiles_within_seven_percent() {
        let latencies = Latencies::default();
        (1..=1000).for_each(|ms| latencies.record(Duration::from_millis(ms)));
        let Summary { count, mean, p50, p99 } = latencies.end_interval();
        assert_eq!(count, 1000);
        for (measured, exact_ms) in [(mean, 500.5), (p50, 500.0), (p99, 990.0)] {
            assert!((measured.as_secs_f64() * 1000.0 / exact_ms - 1.0).abs() < 0.07, "{measured:?}");
        }
        assert_eq!(latencies.end_interval(), Summary::default());
    }

    #[test]
    fn the_recent_p99_ignores_old_latencies() {
        let latencies = Latencies::default();
        latencies.record(Duration::from_secs(1));
        for _ in 0..2 * WINDOW_INTERVALS {
            assert!(latencies.recent_p99() >= Duration::from_secs(1));
            latencies.end_interval();
        }
        assert_eq!(latencies.recent_p99(), Duration::ZERO);
    }
}
