//! The series that etcd's standard alerts and dashboard use. Each help text says what is measured here.

use std::collections::BTreeMap;
use std::sync::Mutex;

use lograft_node::Status;
use lograft_os::sync::lock;
use lograft_types::NodeId;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, Opts, Registry};

use super::{Scrape, histogram, registered};

/// See the [module](self).
#[derive(Debug)]
pub struct EtcdMetrics {
    /// The gRPC calls of etcd's API.
    pub grpc: GrpcMetrics,
    /// The writes that have failed.
    pub failed_proposals: IntCounter,
    pub(super) flushes: [Histogram; 2],
    quota_bytes: u64,
    peer_round_trips: HistogramVec,
    peer_failures: IntCounterVec,
    peer_sent: IntCounterVec,
    peer_received: IntCounterVec,
    /// The series of `peer_received`. Only known peers have one, because the sender of a message chooses its id.
    received: Mutex<BTreeMap<NodeId, IntCounter>>,
}

/// The series of gRPC calls. Their labels are the call's type, service and method.
#[derive(Debug)]
pub struct GrpcMetrics {
    /// Calls that have started.
    pub started: IntCounterVec,
    /// Calls that have ended, with the status code as a fourth label.
    pub handled: IntCounterVec,
    /// The duration of calls.
    pub seconds: HistogramVec,
    /// The size of requests.
    pub received_bytes: IntCounter,
    /// The size of responses.
    pub sent_bytes: IntCounter,
}

/// The series of the link to one peer.
#[derive(Clone, Debug)]
pub struct LinkMetrics {
    /// Round trips that involve no disk, in seconds.
    pub round_trips: Histogram,
    /// Failed attempts to connect.
    pub failures: IntCounter,
    /// The size of AppendEntries requests.
    pub sent_bytes: IntCounter,
}

impl EtcdMetrics {
    pub(super) fn new(registry: &Registry, quota_bytes: u64) -> Self {
        let counter = |name, help| registered(registry, IntCounter::new(name, help));
        let counters = |name, help, labels: &[&str]| {
            registered(registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let histograms = |name, help, labels: &[&str]| {
            registered(registry, HistogramVec::new(histogram(name, help), labels))
        };
        let labels = ["grpc_type", "grpc_service", "grpc_method", "grpc_code"];
        let flushes = [
            ("etcd_disk_wal_fsync_duration_seconds", "Flushes of the log."),
            (
                "etcd_disk_backend_commit_duration_seconds",
                "Log flush latency; there is no separate backend commit.",
            ),
        ];
        Self {
            grpc: GrpcMetrics {
                started: counters(
                    "grpc_server_started_total",
                    "gRPC calls of etcd's API that have started.",
                    &labels[..3],
                ),
                handled: counters(
                    "grpc_server_handled_total",
                    "gRPC calls of etcd's API that have ended.",
                    &labels,
                ),
                seconds: histograms(
                    "grpc_server_handling_seconds",
                    "The duration of gRPC calls of etcd's API.",
                    &labels[..3],
                ),
                received_bytes: counter(
                    "etcd_network_client_grpc_received_bytes_total",
                    "gRPC requests of etcd's API.",
                ),
                sent_bytes: counter(
                    "etcd_network_client_grpc_sent_bytes_total",
                    "gRPC responses of etcd's API.",
                ),
            },
            failed_proposals: counter(
                "etcd_server_proposals_failed_total",
                "Writes that the leader refused, or did not commit in time.",
            ),
            flushes: flushes
                .map(|(name, help)| registered(registry, Histogram::with_opts(histogram(name, help)))),
            // Alerts divide by the quota.
            quota_bytes: if quota_bytes == 0 { i64::MAX.cast_unsigned() } else { quota_bytes },
            peer_round_trips: histograms(
                "etcd_network_peer_round_trip_time_seconds",
                "Round trips to a peer, one per second.",
                &["To"],
            ),
            peer_failures: counters(
                "etcd_network_peer_sent_failures_total",
                "Failed attempts to connect to a peer.",
                &["To"],
            ),
            peer_sent: counters(
                "etcd_network_peer_sent_bytes_total",
                "Entries and heartbeats sent to a peer.",
                &["To"],
            ),
            peer_received: counters(
                "etcd_network_peer_received_bytes_total",
                "Entries and heartbeats received from a peer.",
                &["From"],
            ),
            received: Mutex::default(),
        }
    }

    /// Creates the series of a peer.
    pub fn link(&self, peer: NodeId) -> LinkMetrics {
        let labels = peer_labels(peer);
        lock(&self.received).insert(peer, self.peer_received.with_label_values(&labels));
        LinkMetrics {
            round_trips: self.peer_round_trips.with_label_values(&labels),
            failures: self.peer_failures.with_label_values(&labels),
            sent_bytes: self.peer_sent.with_label_values(&labels),
        }
    }

    /// Removes the series of all nodes except `peers`. Each replacement of a member has a new id.
    pub fn retain_peers(&self, peers: &[NodeId]) {
        let mut received = lock(&self.received);
        for (removed, _) in received.extract_if(.., |id, _| !peers.contains(id)) {
            let labels = peer_labels(removed);
            // Ignore the errors: they only report that a series does not exist.
            let _ = self.peer_round_trips.remove_label_values(&labels);
            for counters in [&self.peer_failures, &self.peer_sent, &self.peer_received] {
                let _ = counters.remove_label_values(&labels);
            }
        }
    }

    /// Counts an AppendEntries request, if it is from a known peer.
    pub fn received(&self, peer: NodeId, bytes: usize) {
        if let Some(received) = lock(&self.received).get(&peer) {
            received.inc_by(bytes as u64);
        }
    }

    pub(super) fn add_status(&self, scrape: &Scrape, status: &Status, leader_changes: u64) {
        let Status { header, leader, used_bytes, .. } = *status;
        scrape.gauge("etcd_server_has_leader", "Whether the node has a leader.", leader.is_some().into());
        let is_leader = leader == Some(header.node);
        scrape.gauge("etcd_server_is_leader", "Whether the node is the leader.", is_leader.into());
        let help = "The number of leader changes seen by the node.";
        scrape.counter("etcd_server_leader_changes_seen_total", help, leader_changes);

        let committed = status.commit_index.get();
        scrape.gauge("etcd_server_proposals_committed_total", "The last committed log index.", committed);
        let applied = status.applied_index.get();
        scrape.gauge("etcd_server_proposals_applied_total", "The last applied log index.", applied);
        let pending = status.last_index.get().saturating_sub(committed);
        scrape.gauge("etcd_server_proposals_pending", "Log entries that are not committed yet.", pending);

        scrape.gauge("etcd_debugging_mvcc_keys_total", "The number of keys.", status.keys);
        let help = "The data and the history, as the quota counts them.";
        scrape.gauge("etcd_mvcc_db_total_size_in_bytes", help, used_bytes);
        let help = "Always equal to the total size.";
        scrape.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", help, used_bytes);
        let help = "The space quota, or the total size plus the memory left for data if that is less.";
        let quota_bytes = status.memory.effective_quota_bytes(self.quota_bytes, used_bytes);
        scrape.gauge("etcd_server_quota_backend_bytes", help, quota_bytes);
    }
}

fn peer_labels(peer: NodeId) -> [String; 1] {
    [format!("{:x}", peer.get())]
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;

    use super::*;

    #[test]
    fn a_removed_peer_leaves_no_series() {
        let registry = Registry::new();
        let metrics = EtcdMetrics::new(&registry, 0);
        let text = || TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        let kept = NodeId::new(2);
        metrics.link(kept).failures.inc();
        let before = text();

        metrics.link(NodeId::new(0xab)).failures.inc();
        assert_ne!(text(), before);

        metrics.retain_peers(&[kept]);
        assert_eq!(text(), before);
    }
}
