//! What a node has refused because of its limits, for its metrics and for the warnings in its status.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use prometheus::IntCounterVec;
use tokio::time::Instant;

/// A limit is reported until it has refused nothing for this long.
const REPORTED_FOR: Duration = Duration::from_secs(600);

/// What was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refused {
    /// A connection to the client or metrics port.
    Connection,
    /// A call, or an operation of a pipeline.
    Request,
    /// One watch of a stream.
    Watch,
}

impl Refused {
    const fn plural(self) -> &'static str {
        match self {
            Self::Connection => "connections",
            Self::Request => "requests",
            Self::Watch => "watches",
        }
    }
}

/// The refusals of one node, by what was refused and by the name of the limit.
#[derive(Debug)]
pub struct Refusals {
    totals: IntCounterVec,
    recent: Mutex<BTreeMap<(Refused, String), Series>>,
}

/// Refusals that were less than [`REPORTED_FOR`] apart.
#[derive(Debug)]
struct Series {
    count: u64,
    last: Instant,
}

impl Refusals {
    /// Counts into `totals`, whose labels are what was refused and the name of the limit.
    pub fn new(totals: IntCounterVec) -> Self {
        // A metric without any series is not exported.
        totals.with_label_values(&[Refused::Request.plural(), "max-pending-requests"]).reset();
        Self { totals, recent: Mutex::default() }
    }

    /// Counts a refusal. `limit` becomes a metric label, so it must not contain a client's input.
    #[cold]
    pub fn record(&self, refused: Refused, limit: &str) {
        self.totals.with_label_values(&[refused.plural(), limit]).inc();

        let now = Instant::now();
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let series = recent.entry((refused, limit.to_owned())).or_insert(Series { count: 0, last: now });
        if now - series.last >= REPORTED_FOR {
            series.count = 0;
        }
        series.count += 1;
        series.last = now;
    }

    /// Describes the recent refusals for an operator.
    pub fn warnings(&self) -> Vec<String> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|_, series| series.last.elapsed() < REPORTED_FOR);

        let mut warnings = Vec::new();
        for ((refused, limit), Series { count, last }) in recent.iter() {
            warnings.push(format!(
                "{} were refused because of {limit} ({count} so far, the last {} s ago): reduce the load, or see \
                 the other remedies (`lograft help troubleshooting`, \"Clients are refused\")",
                refused.plural(),
                last.elapsed().as_secs()
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_refusals_are_reported() {
        let totals =
            IntCounterVec::new(prometheus::Opts::new("refusals", "Refusals."), &["refused", "limit"]);
        let refusals = Refusals::new(totals.unwrap());
        refusals.record(Refused::Request, "max-pending-requests");
        refusals.record(Refused::Watch, "max-watches");
        assert_eq!(refusals.warnings().len(), 2);

        tokio::time::advance(REPORTED_FOR).await;
        refusals.record(Refused::Watch, "max-watches");
        refusals.record(Refused::Watch, "max-watches");
        let warnings = refusals.warnings().concat();
        assert!(warnings.starts_with("watches were refused because of max-watches (2 so far"), "{warnings}");
        assert_eq!(refusals.totals.with_label_values(&["watches", "max-watches"]).get(), 3);
    }
}
