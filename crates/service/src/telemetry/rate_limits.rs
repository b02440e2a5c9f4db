//! The metrics of the rate limits.

use std::sync::Arc;

use lograft_admission::rate_limiter::RateLimiter;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, IntCounterVec, Opts};

/// Exports the current limits and their refusals.
pub(crate) struct RateLimitMetrics {
    limiter: Arc<RateLimiter>,
    descriptions: Vec<Desc>,
}

impl RateLimitMetrics {
    pub(crate) fn new(limiter: Arc<RateLimiter>) -> Self {
        let (rates, refusals) = Self::empty_families();
        let descriptions = rates.desc().into_iter().chain(refusals.desc()).cloned().collect();
        Self { limiter, descriptions }
    }

    fn empty_families() -> (GaugeVec, IntCounterVec) {
        let rates =
            Opts::new("lograft_rate_limit", "A client's limit of requests or written bytes per second.");
        let refusals =
            Opts::new("lograft_rate_limited_total", "Requests that exceeded a client's rate limit.");
        (
            GaugeVec::new(rates, &["client", "resource"]).expect("the names should be valid"),
            IntCounterVec::new(refusals, &["client"]).expect("the names should be valid"),
        )
    }
}

impl Collector for RateLimitMetrics {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let (rates, refusals) = Self::empty_families();
        for (limit, count) in self.limiter.refusals() {
            let client = limit.client.to_string();
            refusals.with_label_values(&[client.as_str()]).inc_by(count);
            for (resource, rate) in [("requests", limit.requests_per_s), ("bytes", limit.bytes_per_s)] {
                if rate > 0 {
                    rates.with_label_values(&[client.as_str(), resource]).set(rate as f64);
                }
            }
        }
        [rates.collect(), refusals.collect()].concat()
    }
}
