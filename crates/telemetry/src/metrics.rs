//! A node's Prometheus metrics, and the latencies reported in its status.
//!
//! Counters and histograms are updated as events happen. Values from the node's status are read at scrape time. Metric
//! names and labels never contain client-controlled text.

pub mod etcd;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lograft_kv::KeyRange;
use lograft_node::{MemberStatus, Status};
use lograft_os::clock::unix_time_ms;
use lograft_os::process;
use lograft_storage::incidents::IncidentKind;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use crate::latency::Latencies;
pub use crate::latency::Summary;
use crate::slow_requests::RequestDetails;
use crate::traces::Traces;
use etcd::EtcdMetrics;
use lograft_admission::refusals::Refusals;
use lograft_runtime::rate_limited_log::RateLimitedLog;
use prometheus::{
    Counter, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, PullingGauge, Registry, TextEncoder,
};

/// Histogram buckets: upper bounds that double from 25 µs to 13 s.
const BUCKETS: (f64, f64, usize) = (0.000_025, 2.0, 20);

/// How many slow requests are kept for [`Metrics::slow_requests`].
const MAX_SLOW_REQUESTS: usize = 100;

/// A node's load between two calls of [`Metrics::end_interval`].
#[derive(Clone, Copy, Debug)]
pub struct Interval {
    /// The number of reads that the node completed for its own clients.
    pub reads: u64,
    /// The latencies of the writes that the node completed for its own clients.
    pub writes: Summary,
    /// The latencies of each stage, in the order of [`Stage::ALL`].
    pub stages: [Summary; Stage::ALL.len()],
}

/// A request that took longer than `--slow-request`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowRequest {
    /// When the request ended, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The name of the operation, such as `Set`.
    pub method: &'static str,
    /// How long the request took.
    pub total: Duration,
    /// The slowest stage.
    pub stage: &'static str,
    /// The members that this stage waited for, if known.
    pub member: Option<String>,
    /// The key or range, [abridged](KeyRange::abridged).
    pub keys: Option<KeyRange>,
    /// See [`RequestDetails::user`].
    pub user: Option<Arc<str>>,
    /// See [`RequestDetails::client`].
    pub client: Option<std::net::IpAddr>,
}

/// The stages of a client request on the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The request waits in the actor's mailbox.
    Mailbox,
    /// The request's entry is copied into the log.
    Append,
    /// The log is flushed.
    Flush,
    /// The entry is replicated. Measured from when the actor sends the entry until it is durable on a majority.
    Majority,
    /// The entry is applied to the store. Measured from when the entry is committed.
    Apply,
    /// The response travels from the actor to the request handler.
    Answer,
}

impl Stage {
    /// All stages, in order.
    pub const ALL: [Self; 6] =
        [Self::Mailbox, Self::Append, Self::Flush, Self::Majority, Self::Apply, Self::Answer];

    /// The label of the stage.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Mailbox => "mailbox",
            Self::Append => "append",
            Self::Flush => "flush",
            Self::Majority => "majority",
            Self::Apply => "apply",
            Self::Answer => "answer",
        }
    }
}

/// A gauge derived from the status: its name, help text and getter.
type StatusMetric = (&'static str, &'static str, fn(&Status) -> u64);

const STATUS_METRICS: [StatusMetric; 19] = [
    ("lograft_has_leader", "Whether the node has a leader.", |status| status.leader.is_some().into()),
    ("lograft_is_leader", "Whether the node is the leader.", |status| {
        (status.leader == Some(status.header.node)).into()
    }),
    ("lograft_term", "The node's current Raft term.", |status| status.header.term.get()),
    ("lograft_revision", "The store's current revision.", |status| status.header.revision.get()),
    ("lograft_last_index", "The last index of the log.", |status| status.last_index.get()),
    ("lograft_persisted_index", "The last log index persisted on this node.", |status| {
        status.persisted_index.get()
    }),
    ("lograft_commit_index", "The last committed log index.", |status| status.commit_index.get()),
    ("lograft_applied_index", "The last applied log index.", |status| status.applied_index.get()),
    ("lograft_keys", "The number of keys.", |status| status.keys),
    ("lograft_leases", "The number of leases.", |status| status.leases),
    ("lograft_log_size_bytes", "The size of the log's files.", |status| status.log_size_bytes),
    ("lograft_snapshot_size_bytes", "The size of the newest snapshot.", |status| status.snapshot_size_bytes),
    ("lograft_pending_requests", "Requests awaiting a response.", |status| status.pending_requests),
    (
        "lograft_feature_level",
        "The cluster's feature level, which rises when an upgrade is finalized.",
        |status| status.feature_level.into(),
    ),
    ("lograft_disk_full", "Whether writes are refused for lack of space.", |status| status.disk_full.into()),
    ("lograft_memory_limit_bytes", "The node's memory limit.", |status| status.memory.budget.limit_bytes),
    ("lograft_memory_used_bytes", "The memory of the process, without pages of files.", |status| {
        status.memory.used_bytes
    }),
    (
        "lograft_memory_capacity_bytes",
        "What the cluster allows for data, history and records; 0 for no limit.",
        |status| status.memory.capacity.memory_bytes,
    ),
    (
        "lograft_memory_data_limit_bytes",
        "The memory of the data from which on it cannot grow; 0 for no limit.",
        |status| status.memory.capacity.data_limit_bytes().unwrap_or(0),
    ),
];

/// The metrics of one node.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    stages: [Histogram; Stage::ALL.len()],
    stage_latencies: [Latencies; Stage::ALL.len()],
    /// The latencies of the writes that this node has served.
    pub write_latencies: Latencies,
    /// The number of reads in the current interval.
    pub reads: AtomicU64,
    methods: BTreeMap<&'static str, Method>,
    requests: IntCounterVec,
    request_seconds: HistogramVec,
    round_trips: HistogramVec,
    /// How often this node has seen a new leader.
    pub leader_changes: IntCounter,
    /// How long snapshots have taken to write.
    pub snapshot_seconds: Histogram,
    /// Has no labels, and no series before the first measurement.
    pub disk_free: IntGaugeVec,
    status_gauges: Vec<IntGauge>,
    refused_messages: IntCounter,
    refusals: Refusals,
    lag: IntGaugeVec,
    data_loss: IntCounterVec,
    replacements: IntCounter,
    corruptions: IntCounterVec,
    repairs: IntCounterVec,
    cpu_seconds: Counter,
    /// The threshold above which a request is logged as slow.
    slow_request: Duration,
    /// The log rate limit for slow writes. It is separate, so that slow probes and reads cannot hide slow writes.
    slow_writes: RateLimitedLog,
    slow_others: RateLimitedLog,
    slow_requests: Mutex<VecDeque<SlowRequest>>,
    traces: Option<Traces>,
    etcd: Option<Arc<EtcdMetrics>>,
    /// Allows only one scrape at a time, because each scrape updates metrics from the node's status.
    scrape: Mutex<()>,
}

/// The metrics of one RPC method.
#[derive(Debug)]
struct Method {
    ok: IntCounter,
    seconds: Histogram,
}

/// A counter whose value is read at each scrape, like that of a [`PullingGauge`].
struct PullingCounter {
    desc: Desc,
    value: Box<dyn Fn() -> f64 + Send + Sync>,
}

impl Collector for PullingCounter {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.desc]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let counter =
            Counter::new(&self.desc.fq_name, &self.desc.help).expect("the metric name should be valid");
        counter.inc_by((self.value)());
        counter.collect()
    }
}

impl Default for Metrics {
    /// Creates metrics with the slow-request log disabled.
    fn default() -> Self {
        Self::new(Duration::MAX, [])
    }
}

fn registered<M: Collector + Clone + 'static>(registry: &Registry, made: prometheus::Result<M>) -> M {
    let metric = made.expect("the metric name and labels should be valid");
    registry.register(Box::new(metric.clone())).expect("metric names must be unique");
    metric
}

fn histogram(name: &str, help: &str) -> HistogramOpts {
    let (first, factor, count) = BUCKETS;
    let buckets =
        prometheus::exponential_buckets(first, factor, count).expect("the bucket bounds should increase");
    HistogramOpts::new(name, help).buckets(buckets)
}

impl Metrics {
    /// Creates a node's metrics. Requests that take longer than `slow_request` are logged. `methods` lists the method
    /// labels for [`Self::record_request`]; their series are exported even before the first request.
    pub fn new(slow_request: Duration, methods: impl IntoIterator<Item = &'static str>) -> Self {
        let registry = Registry::new();
        let histograms =
            |name, help, label| registered(&registry, HistogramVec::new(histogram(name, help), &[label]));
        let counter = |name, help| registered(&registry, IntCounter::new(name, help));
        let gauge = |(name, help, _): StatusMetric| registered(&registry, IntGauge::new(name, help));
        let lag = Opts::new(
            "lograft_member_lag_entries",
            "On the leader: the number of entries by which a member lags.",
        );
        let data_loss = Opts::new(
            "lograft_member_data_loss_total",
            "On the leader: the number of times a member lost acknowledged entries.",
        );
        let refusals =
            Opts::new("lograft_refusals_total", "Connections, requests and watches refused at a limit.");
        let by_kind =
            |name, help| registered(&registry, IntCounterVec::new(Opts::new(name, help), &["kind"]));
        let stages = histograms(
            "lograft_stage_seconds",
            "Latency of each stage of client requests on the leader.",
            "stage",
        );
        let seconds = histograms(
            "lograft_request_seconds",
            "Request latency, until the response headers are sent.",
            "method",
        );
        let snapshots = histogram("lograft_snapshot_seconds", "Time taken to write a snapshot.");
        let cpu = Counter::new("process_cpu_seconds_total", "Total CPU time used by the process.");
        let requests = Opts::new("lograft_requests_total", "Requests by method and status code.");
        let requests = registered(&registry, IntCounterVec::new(requests, &["method", "code"]));
        let method = |name| {
            let ok = requests.with_label_values(&[name, "OK"]);
            (name, Method { ok, seconds: seconds.with_label_values(&[name]) })
        };
        let round_trips = histograms("lograft_peer_round_trip_seconds", "Heartbeat round-trip time.", "peer");
        Self {
            stages: Stage::ALL.map(|stage| stages.with_label_values(&[stage.as_str()])),
            stage_latencies: Default::default(),
            write_latencies: Latencies::default(),
            reads: AtomicU64::new(0),
            methods: methods.into_iter().map(method).collect(),
            round_trips,
            leader_changes: counter(
                "lograft_leader_changes_total",
                "The number of leader changes seen by the node.",
            ),
            snapshot_seconds: registered(&registry, Histogram::with_opts(snapshots)),
            disk_free: registered(
                &registry,
                IntGaugeVec::new(
                    Opts::new("lograft_disk_free_bytes", "Free space on the disk of the data directory."),
                    &[],
                ),
            ),
            status_gauges: STATUS_METRICS.map(gauge).into(),
            refused_messages: counter(
                "lograft_refused_messages_total",
                "Messages from peers that were refused.",
            ),
            refusals: Refusals::new(registered(&registry, IntCounterVec::new(refusals, &["kind", "limit"]))),
            lag: registered(&registry, IntGaugeVec::new(lag, &["member"])),
            data_loss: registered(&registry, IntCounterVec::new(data_loss, &["member"])),
            replacements: counter(
                "lograft_member_replacements_total",
                "Automatic replacements of other members that lost their data directory.",
            ),
            corruptions: by_kind(
                "lograft_corruptions_total",
                "Incidents of corruption that the node has detected. Kept across restarts.",
            ),
            repairs: by_kind(
                "lograft_repairs_total",
                "Incidents of corruption that were repaired. Kept across restarts.",
            ),
            cpu_seconds: registered(&registry, cpu),
            requests,
            request_seconds: seconds,
            registry,
            slow_request,
            slow_writes: RateLimitedLog::default(),
            slow_others: RateLimitedLog::default(),
            slow_requests: Mutex::default(),
            traces: None,
            etcd: None,
            scrape: Mutex::default(),
        }
    }

    /// Enables request tracing, if `traces` is given.
    pub fn with_traces(self, traces: Option<Traces>) -> Self {
        Self { traces, ..self }
    }

    /// Adds the series that etcd's alerts and dashboard use.
    pub fn with_etcd(self, quota_bytes: u64) -> Self {
        Self { etcd: Some(Arc::new(EtcdMetrics::new(&self.registry, quota_bytes))), ..self }
    }

    /// etcd's series, if they are exported.
    pub const fn etcd(&self) -> Option<&Arc<EtcdMetrics>> {
        self.etcd.as_ref()
    }

    /// What the node has refused because of its limits.
    pub const fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// The tracer, if requests are traced.
    pub const fn traces(&self) -> Option<&Traces> {
        self.traces.as_ref()
    }

    /// Calls `log` if `time` exceeds the slow-request threshold, subject to a rate limit. `log` receives the number of
    /// slow requests that were suppressed since the last log line.
    pub fn if_slow(&self, time: Duration, is_write: bool, log: impl FnOnce(u64)) {
        if time >= self.slow_request {
            let limit = if is_write { &self.slow_writes } else { &self.slow_others };
            limit.record(log);
        }
    }

    /// Logs a slow request, and keeps it for [`Self::slow_requests`]. `stage` holds the name and duration of the slowest
    /// stage, and the members that it waited for. `others` is the number of slow requests that were not logged.
    pub fn log_slow(
        &self,
        method: &'static str,
        origin: Option<Arc<RequestDetails>>,
        total: Duration,
        (stage, took, member): (&'static str, Duration, Option<String>),
        others: u64,
    ) {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let RequestDetails { keys, user, client } = origin.as_deref().cloned().unwrap_or_default();
        let keys = keys.map(|keys| keys.range().abridged());
        // With auth, the log's readers may lack the permission for the key.
        let logged = keys.as_ref().filter(|_| user.is_none());
        let key = logged.map(|keys| String::from_utf8_lossy(&keys.start));
        let end = logged
            .filter(|keys| keys.key().is_none())
            .map(|keys| String::from_utf8_lossy(keys.end.as_deref().unwrap_or_default()));
        tracing::warn!(
            method,
            total_ms = ms(total),
            stage,
            stage_ms = ms(took),
            member,
            key = key.as_deref(),
            end = end.as_deref(),
            user = user.as_deref(),
            client = client.map(tracing::field::display),
            others,
            "slow request"
        );
        let mut requests = self.slow_requests.lock().unwrap_or_else(PoisonError::into_inner);
        if requests.len() == MAX_SLOW_REQUESTS {
            requests.pop_front();
        }
        requests.push_back(SlowRequest {
            time_ms: unix_time_ms(),
            method,
            total,
            stage,
            member,
            keys,
            user,
            client,
        });
    }

    /// Returns the most recently logged slow requests that ended after `since_ms` (Unix time), oldest first.
    pub fn slow_requests(&self, since_ms: u64) -> Vec<SlowRequest> {
        let requests = self.slow_requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.iter().filter(|request| request.time_ms > since_ms).cloned().collect()
    }

    /// Registers a counter that is read at each scrape. `name` must be unique and end in `_total`, and `value` must
    /// never decrease.
    pub fn register_counter(&self, name: &str, help: &str, value: impl Fn() -> f64 + Send + Sync + 'static) {
        debug_assert!(name.ends_with("_total"), "the counter {name} must end in _total");
        let desc = Desc::new(name.to_owned(), help.to_owned(), Vec::new(), [].into());
        let counter =
            PullingCounter { desc: desc.expect("the metric name should be valid"), value: Box::new(value) };
        self.registry.register(Box::new(counter)).expect("metric names must be unique");
    }

    /// Registers a gauge that is read at each scrape. `name` must be unique and must not end in `_total`.
    pub fn register_gauge(&self, name: &str, help: &str, value: impl Fn() -> f64 + Send + Sync + 'static) {
        debug_assert!(!name.ends_with("_total"), "the gauge {name} must not end in _total");
        let gauge = PullingGauge::new(name, help, Box::new(value)).expect("the metric name should be valid");
        self.registry.register(Box::new(gauge)).expect("metric names must be unique");
    }

    /// Registers metrics whose series are determined at each scrape.
    pub fn register_collector(&self, collector: Box<dyn Collector>) {
        self.registry.register(collector).expect("metric names must be unique");
    }

    /// Registers a labeled gauge whose values the caller sets.
    pub fn gauge_vec(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        debug_assert!(!name.ends_with("_total"), "the gauge {name} must not end in _total");
        registered(&self.registry, GaugeVec::new(Opts::new(name, help), labels))
    }

    /// Records how long a stage took.
    pub fn observe_stage(&self, stage: Stage, time: Duration) {
        self.stages[stage as usize].observe(time.as_secs_f64());
        self.stage_latencies[stage as usize].record(time);
        if let (Stage::Flush, Some(etcd)) = (stage, &self.etcd) {
            etcd.flushes.iter().for_each(|flushes| flushes.observe(time.as_secs_f64()));
        }
    }

    /// Records a completed request's status code and latency. Recording is slower for methods that were not passed to
    /// [`Self::new`].
    pub fn record_request(&self, name: &'static str, code: &str, time: Duration) {
        let Some(method) = self.methods.get(name) else {
            self.request_seconds.with_label_values(&[name]).observe(time.as_secs_f64());
            return self.requests.with_label_values(&[name, code]).inc();
        };
        method.seconds.observe(time.as_secs_f64());
        if code == "OK" {
            method.ok.inc();
        } else {
            self.requests.with_label_values(&[name, code]).inc();
        }
    }

    /// Counts the automatic replacement of a member.
    pub fn record_replacement(&self) {
        self.replacements.inc();
    }

    /// Returns the histogram of heartbeat round-trip times to `peer`.
    pub fn round_trips(&self, peer: &str) -> Histogram {
        self.round_trips.with_label_values(&[peer])
    }

    /// Returns a stage's p99 latency over the last 6 to 12 intervals, or 0 if the stage did not run.
    pub fn p99(&self, stage: Stage) -> Duration {
        self.stage_latencies[stage as usize].recent_p99()
    }

    /// Returns the load since the previous call.
    pub fn end_interval(&self) -> Interval {
        Interval {
            reads: self.reads.swap(0, Ordering::Relaxed),
            writes: self.write_latencies.end_interval(),
            stages: self.stage_latencies.each_ref().map(Latencies::end_interval),
        }
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn text(&self, status: &Status) -> String {
        let _scrape = self.scrape.lock().unwrap_or_else(PoisonError::into_inner);
        for (gauge, (.., value)) in self.status_gauges.iter().zip(&STATUS_METRICS) {
            gauge.set(value(status).cast_signed());
        }
        // The subtraction saturates, because a concurrent scrape may have advanced the counter from a newer status.
        self.refused_messages.inc_by(status.refused_messages.saturating_sub(self.refused_messages.get()));
        // Reset the per-member series, so that removed members disappear.
        self.lag.reset();
        self.data_loss.reset();
        for MemberStatus { name, match_index, losses, .. } in &status.members {
            if let Some(matched) = match_index {
                let lag = status.last_index.get().saturating_sub(matched.get());
                self.lag.with_label_values(&[name]).set(lag.cast_signed());
                self.data_loss.with_label_values(&[name]).inc_by(*losses);
            }
        }
        self.corruptions.reset();
        self.repairs.reset();
        for kind in IncidentKind::ALL {
            let count = status.incidents.latest(kind).map_or(0, |latest| latest.number);
            self.corruptions.with_label_values(&[kind.as_str()]).inc_by(count);
            self.repairs
                .with_label_values(&[kind.as_str()])
                .inc_by(count.saturating_sub(status.incidents.is_open(kind).into()));
        }
        if let Some(etcd) = &self.etcd {
            etcd.update(status, self.leader_changes.get());
        }
        let cpu_seconds = process::cpu_time().as_secs_f64();
        self.cpu_seconds.inc_by((cpu_seconds - self.cpu_seconds.get()).max(0.0));
        TextEncoder::new().encode_to_string(&self.registry.gather()).expect("metrics should encode as UTF-8")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `promtool check metrics` requires this. Metrics of other crates are checked when they are registered.
    #[test]
    fn counters_and_only_counters_end_in_total() {
        let metrics = Metrics::new(Duration::MAX, ["Kv/Get"]);
        metrics.register_counter("test_events_total", "A counter.", || 7.0);
        metrics.register_gauge("test_level", "A gauge.", || 3.0);
        // A metric with labels is exported only once it has a series.
        metrics.round_trips("n2").observe(0.001);
        metrics.lag.with_label_values(&["n2"]).set(1);
        metrics.data_loss.with_label_values(&["n2"]).inc();
        let text = TextEncoder::new().encode_to_string(&metrics.registry.gather()).unwrap();
        assert!(text.contains("# TYPE test_events_total counter\ntest_events_total 7\n"), "{text}");
        for (name, kind) in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
            assert_eq!(name.ends_with("_total"), kind == "counter", "{name} is a {kind}");
        }
    }
}
