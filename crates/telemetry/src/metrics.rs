//! A node's Prometheus metrics, and the latencies reported in its status.
//!
//! Counters and histograms are updated as events happen. All other values are read into a new [`Scrape`] for each
//! request. Metric names and labels never contain client-controlled text.

pub mod etcd;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_kv::KeyRange;
use lograft_node::{MemberStatus, Status};
use lograft_os::clock::unix_time_ms;
use lograft_os::process;
use lograft_os::sync::lock;
use lograft_storage::incidents::IncidentKind;
use lograft_types::level;
use prometheus::core::Collector;

use crate::latency::Latencies;
pub use crate::latency::Summary;
use crate::slow_requests::RequestDetails;
use crate::traces::Traces;
use etcd::EtcdMetrics;
use lograft_admission::refusals::Refusals;
use lograft_runtime::rate_limited_log::RateLimitedLog;
use prometheus::{
    Counter, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec,
    Opts, Registry, TextEncoder,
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

/// The metrics whose values are read for one request. A series that is not added again disappears.
///
/// Names must be unique. Those of counters end in `_total`, and their values never decrease.
#[derive(Debug, Default)]
pub struct Scrape(Registry);

impl Scrape {
    /// Adds a gauge.
    pub fn gauge(&self, name: &str, help: &str, value: u64) {
        debug_assert!(name.starts_with("etcd_") || !name.ends_with("_total"), "{name} is not a counter");
        registered(&self.0, Gauge::new(name, help)).set(value as f64);
    }

    /// Adds a counter.
    pub fn counter(&self, name: &str, help: &str, value: u64) {
        debug_assert!(name.ends_with("_total"), "the counter {name} must end in _total");
        registered(&self.0, IntCounter::new(name, help)).inc_by(value);
    }

    /// Adds a gauge with labels, whose series the caller sets.
    pub fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        debug_assert!(!name.ends_with("_total"), "{name} is not a counter");
        registered(&self.0, GaugeVec::new(Opts::new(name, help), labels))
    }

    /// Adds a counter with labels, whose series the caller raises from 0.
    pub fn counters(&self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        debug_assert!(name.ends_with("_total"), "the counter {name} must end in _total");
        registered(&self.0, IntCounterVec::new(Opts::new(name, help), labels))
    }
}

/// A function that adds metrics to each scrape.
type Source = Box<dyn Fn(&Scrape) + Send>;

/// The metrics of one node.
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
    refusals: Refusals,
    replacements: IntCounter,
    /// The threshold above which a request is logged as slow.
    slow_request: Duration,
    /// The log rate limit for slow writes. It is separate, so that slow probes and reads cannot hide slow writes.
    slow_writes: RateLimitedLog,
    slow_others: RateLimitedLog,
    slow_requests: Mutex<VecDeque<SlowRequest>>,
    traces: Option<Traces>,
    etcd: Option<Arc<EtcdMetrics>>,
    sources: Mutex<Vec<Source>>,
}

/// The metrics of one RPC method.
#[derive(Debug)]
struct Method {
    ok: IntCounter,
    seconds: Histogram,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Metrics").finish_non_exhaustive()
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
        let refusals =
            Opts::new("lograft_refusals_total", "Connections, requests and watches refused at a limit.");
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
        let disk_free = Opts::new("lograft_disk_free_bytes", "Free space on the disk of the data directory.");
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
            disk_free: registered(&registry, IntGaugeVec::new(disk_free, &[])),
            refusals: Refusals::new(registered(&registry, IntCounterVec::new(refusals, &["kind", "limit"]))),
            replacements: counter(
                "lograft_member_replacements_total",
                "Automatic replacements of other members that lost their data directory.",
            ),
            requests,
            request_seconds: seconds,
            registry,
            slow_request,
            slow_writes: RateLimitedLog::default(),
            slow_others: RateLimitedLog::default(),
            slow_requests: Mutex::default(),
            traces: None,
            etcd: None,
            sources: Mutex::default(),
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
        let mut requests = lock(&self.slow_requests);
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
        let requests = lock(&self.slow_requests);
        requests.iter().filter(|request| request.time_ms > since_ms).cloned().collect()
    }

    /// Calls `source` for each scrape, to add metrics that the caller of [`Self::text`] does not know.
    pub fn add_source(&self, source: impl Fn(&Scrape) + Send + 'static) {
        lock(&self.sources).push(Box::new(source));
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

    /// Renders all metrics, including those in `scrape`, in the Prometheus text format.
    pub fn text(&self, status: &Status, scrape: Scrape) -> String {
        add_status(&scrape, status);
        add_members(&scrape, status);
        add_incidents(&scrape, status);
        add_process(&scrape);
        if let Some(etcd) = &self.etcd {
            etcd.add_status(&scrape, status, self.leader_changes.get());
        }
        for source in lock(&self.sources).iter() {
            source(&scrape);
        }

        let mut families = self.registry.gather();
        families.extend(scrape.0.gather());
        families.sort_by(|one, other| one.name().cmp(other.name()));
        TextEncoder::new().encode_to_string(&families).expect("metrics should encode as UTF-8")
    }
}

fn add_status(scrape: &Scrape, status: &Status) {
    let Status { header, leader, memory, .. } = status;
    scrape.gauge("lograft_has_leader", "Whether the node has a leader.", leader.is_some().into());
    let is_leader = *leader == Some(header.node);
    scrape.gauge("lograft_is_leader", "Whether the node is the leader.", is_leader.into());
    scrape.gauge("lograft_term", "The node's current Raft term.", header.term.get());
    scrape.gauge("lograft_revision", "The store's current revision.", header.revision.get());
    scrape.gauge("lograft_last_index", "The last index of the log.", status.last_index.get());
    let help = "The last log index persisted on this node.";
    scrape.gauge("lograft_persisted_index", help, status.persisted_index.get());
    scrape.gauge("lograft_commit_index", "The last committed log index.", status.commit_index.get());
    scrape.gauge("lograft_applied_index", "The last applied log index.", status.applied_index.get());
    scrape.gauge("lograft_keys", "The number of keys.", status.keys);
    scrape.gauge("lograft_leases", "The number of leases, without those of keys with a TTL.", status.leases);
    scrape.gauge("lograft_log_size_bytes", "The size of the log's files.", status.log_size_bytes);
    let help = "The size of a snapshot of the current state before compression. That much disk space must stay free.";
    scrape.gauge("lograft_state_size_bytes", help, status.state_bytes);
    let help = "The size of the newest snapshot on disk.";
    scrape.gauge("lograft_snapshot_size_bytes", help, status.snapshot_size_bytes);
    scrape.gauge("lograft_pending_requests", "Requests awaiting a response.", status.pending_requests);
    scrape.gauge(
        "lograft_queued_writes",
        "Writes that wait for their turn, or for a leader.",
        status.queued_writes,
    );
    let help = "Messages from peers that were refused.";
    scrape.counter("lograft_refused_messages_total", help, status.refused_messages);
    let help = "The cluster's feature level, which rises when an upgrade is finalized.";
    scrape.gauge("lograft_feature_level", help, status.feature_level.into());
    let help = "Whether writes are refused for lack of space.";
    scrape.gauge("lograft_disk_full", help, status.disk_full.into());

    scrape.gauge("lograft_memory_limit_bytes", "The node's memory limit.", memory.budget.limit_bytes);
    let help = "Memory used by the process, excluding file-backed pages.";
    scrape.gauge("lograft_memory_used_bytes", help, memory.used_bytes);
    let help = "What the cluster allows for data, history and records; 0 for no limit.";
    scrape.gauge("lograft_memory_capacity_bytes", help, memory.capacity.memory_bytes);
    let help = "The memory limit for data; 0 for no limit.";
    scrape.gauge(
        "lograft_memory_data_limit_bytes",
        help,
        memory.capacity.data_limit_bytes(level::CURRENT).unwrap_or(0),
    );
}

fn add_members(scrape: &Scrape, status: &Status) {
    let help = "On the leader: the number of entries by which a member lags.";
    let lag = scrape.gauges("lograft_member_lag_entries", help, &["member"]);
    let help = "On the leader: the number of times a member lost acknowledged entries.";
    let data_loss = scrape.counters("lograft_member_data_loss_total", help, &["member"]);
    for MemberStatus { name, match_index, losses, .. } in &status.members {
        if let Some(matched) = match_index {
            lag.with_label_values(&[name]).set(status.last_index.get().saturating_sub(matched.get()) as f64);
            data_loss.with_label_values(&[name]).inc_by(*losses);
        }
    }
}

fn add_incidents(scrape: &Scrape, status: &Status) {
    let help = "Incidents of corruption that the node has detected. Kept across restarts.";
    let corruptions = scrape.counters("lograft_corruptions_total", help, &["kind"]);
    let help = "Incidents of corruption that were repaired. Kept across restarts.";
    let repairs = scrape.counters("lograft_repairs_total", help, &["kind"]);
    for kind in IncidentKind::ALL {
        let detected = status.incidents.latest(kind).map_or(0, |latest| latest.number);
        let repaired = detected.saturating_sub(status.incidents.is_open(kind).into());
        corruptions.with_label_values(&[kind.as_str()]).inc_by(detected);
        repairs.with_label_values(&[kind.as_str()]).inc_by(repaired);
    }
}

fn add_process(scrape: &Scrape) {
    let cpu = Counter::new("process_cpu_seconds_total", "Total CPU time used by the process.");
    registered(&scrape.0, cpu).inc_by(process::cpu_time().as_secs_f64());
    scrape.gauge("process_resident_memory_bytes", "Resident memory.", process::resident_bytes());
    scrape.gauge("process_open_fds", "Open file descriptors.", process::open_descriptors() as u64);
    scrape.gauge("process_max_fds", "The limit of open file descriptors.", process::descriptor_limit());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `promtool check metrics` requires this. The metrics of a scrape are checked when they are added.
    #[test]
    fn counters_and_only_counters_end_in_total() {
        let metrics = Metrics::new(Duration::MAX, ["Kv/Get"]);
        // A metric with labels is exported only once it has a series.
        metrics.round_trips("n2").observe(0.001);
        let text = TextEncoder::new().encode_to_string(&metrics.registry.gather()).unwrap();
        assert!(text.contains("# TYPE lograft_requests_total counter\n"), "{text}");
        for (name, kind) in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')) {
            assert_eq!(name.ends_with("_total"), kind == "counter", "{name} is a {kind}");
        }
    }
}
