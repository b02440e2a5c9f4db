//! The metrics that the service adds to those of the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use lograft_kv::HistoryStatus;
use lograft_node::Consistency;
use lograft_os::clock::unix_time_ms;
use lograft_os::process;
use lograft_telemetry::metrics::Metrics;
use lograft_types::uploads::BackupStatus;
use prometheus::GaugeVec;

use super::rate_limits::RateLimitMetrics;
use crate::access::authorizer::{Freshness, Permission};
use crate::{Error, Parts, PortStatus, RequestContext, Service};

/// The quotas of at most this many roles are exported.
const MAX_ROLES: usize = 100;

/// The memory reserved for a metrics response: about twice its usual size.
const TEXT_BYTES: usize = 128 << 10;

#[derive(Debug)]
pub(crate) struct QuotaGauges {
    used: GaugeVec,
    quota: GaugeVec,
}

impl QuotaGauges {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let labels = ["role", "resource"];
        Self {
            used: metrics.gauge_vec(
                "lograft_role_used",
                "A role's current usage of each resource that has a quota.",
                &labels,
            ),
            quota: metrics.gauge_vec("lograft_role_quota", "A role's quota for each resource.", &labels),
        }
    }
}

pub(crate) fn memory_gauges(metrics: &Metrics) -> GaugeVec {
    let help = "Estimated memory by purpose: data, history, records, buffers and other.";
    metrics.gauge_vec("lograft_memory_bytes", help, &["purpose"])
}

impl Service {
    /// All metrics, in the text format of Prometheus.
    ///
    /// If the node has public metrics, a caller without permission gets all but Lograft's own series, which name roles.
    ///
    /// # Errors
    /// Fails if the principal lacks the observe permission, the node has stopped, or response memory is exhausted
    /// because clients are not reading their responses.
    pub async fn metrics(&self, context: &RequestContext) -> Result<String, Error> {
        let only_public = self.settings().has_public_metrics
            && Permission::Observe.check(context, self.0.node.auth().as_ref()).is_err();
        if !only_public {
            self.0.authorizer.authorize(context, Permission::Observe, Freshness::Local).await?;
        }
        context.reserve_response(TEXT_BYTES).await?;
        let status = self.handle().status().await?;
        if only_public {
            let text = self.handle().metrics().text(&status);
            let own = ["lograft_", "# HELP lograft_", "# TYPE lograft_"];
            let lines = text.split_inclusive('\n');
            return Ok(lines.filter(|line| !own.iter().any(|start| line.starts_with(start))).collect());
        }

        let usage = self.memory_usage(&status);
        for (purpose, bytes) in [
            ("data", status.memory.state.data_bytes),
            ("history", status.memory.state.history_bytes),
            ("records", status.memory.state.records_bytes),
            ("buffers", usage.buffers_bytes),
            ("other", usage.other_bytes),
        ] {
            self.0.memory_gauges.with_label_values(&[purpose]).set(bytes as f64);
        }

        let has_quotas =
            self.0.node.auth().is_some_and(|auth| auth.roles.values().any(|role| !role.quota.is_zero()));
        let view =
            if has_quotas { self.0.node.view(context, Consistency::Serializable).await.ok() } else { None };
        let gauges = &self.0.quota_gauges;
        gauges.used.reset();
        gauges.quota.reset();
        for (role, quota, used) in view.iter().flat_map(|(_, store)| self.quota_usage(store)).take(MAX_ROLES)
        {
            for ((resource, quota), (_, used)) in quota.parts().into_iter().zip(used.parts()) {
                if quota > 0 {
                    let labels = [&role.replace(char::is_control, "?"), resource];
                    gauges.used.with_label_values(&labels).set(used as f64);
                    gauges.quota.with_label_values(&labels).set(quota as f64);
                }
            }
        }
        Ok(self.handle().metrics().text(&status))
    }

    pub(crate) fn register_metrics(&self) {
        let metrics = self.handle().metrics();
        let gauge = |name: &str, help: &str, read: Box<dyn Fn(&Parts) -> u64 + Send + Sync>| {
            // A weak reference avoids a cycle, because the service owns the metrics.
            let parts = Arc::downgrade(&self.0);
            metrics
                .register_gauge(name, help, move || parts.upgrade().map_or(0, |parts| read(&parts)) as f64);
        };
        let counter = |name: &str, help: &str, read: fn(&Parts) -> u64| {
            let parts = Arc::downgrade(&self.0);
            metrics
                .register_counter(name, help, move || parts.upgrade().map_or(0, |parts| read(&parts)) as f64);
        };
        let watches = Box::new(|parts: &Parts| parts.node.handle().feed().watches() as u64);
        gauge("lograft_watches", "Open watches.", watches);
        let history = |read: fn(HistoryStatus) -> u64| {
            Box::new(move |parts: &Parts| read(parts.node.handle().feed().history()))
        };
        gauge(
            "lograft_history_size_bytes",
            "Estimated memory use of the history.",
            history(|status| status.size_bytes),
        );
        gauge(
            "lograft_history_limit_bytes",
            "The current limit of the history.",
            history(|status| status.limit_bytes),
        );
        let help = "The time from which all values can be read, in Unix time; 0 before the first change.";
        gauge(
            "lograft_history_oldest_timestamp_seconds",
            help,
            history(|status| status.oldest_time_ms / 1000),
        );
        let help = "When the scrubber last checked all files, in Unix time; 0 before the first pass.";
        gauge(
            "lograft_scrub_completed_timestamp_seconds",
            help,
            Box::new(|parts| parts.scrubber.completed_s.load(Ordering::Relaxed)),
        );
        let backup = |read: fn(BackupStatus) -> u64| {
            Box::new(move |parts: &Parts| parts.environment.backup().map_or(0, read))
        };
        gauge("lograft_backup_enabled", "Whether this node has --backup-url.", backup(|_| 1));
        let help =
            "For how long writes may have waited for the continuous backup; 0 unless this node uploads.";
        gauge("lograft_backup_lag_seconds", help, backup(|status| status.lag_ms(unix_time_ms()) / 1000));
        let help = "The time of the newest write in the backup, in Unix time; 0 unless this node uploads.";
        gauge(
            "lograft_backup_newest_write_timestamp_seconds",
            help,
            backup(|status| status.newest_write_ms / 1000),
        );
        let help = "Whether this node's last attempt to upload, check or expire the backup has failed.";
        gauge("lograft_backup_failing", help, backup(|status| (!status.errors.is_empty()).into()));
        let help = "When the cluster last found its backup restorable, in Unix time; 0 if never.";
        gauge("lograft_backup_checked_timestamp_seconds", help, backup(|status| status.checked_ms / 1000));
        metrics.register_collector(Box::new(RateLimitMetrics::new(Arc::clone(self.rate_limiter()))));
        let denials = |parts: &Parts| parts.audit.denials();
        counter("lograft_denials_total", "Requests denied by authentication or authorization.", denials);
        let failures = |parts: &Parts| parts.audit.failures();
        counter(
            "lograft_audit_failures_total",
            "Lines that could not be written to the audit log.",
            failures,
        );
        metrics.register_gauge("process_resident_memory_bytes", "Resident memory.", || {
            process::resident_bytes() as f64
        });
        metrics.register_gauge("process_open_fds", "Open file descriptors.", || {
            process::open_descriptors() as f64
        });
        metrics.register_gauge("process_max_fds", "The limit of open file descriptors.", || {
            process::descriptor_limit() as f64
        });
        let info = metrics.gauge_vec("lograft_info", "The version of the program.", &["version"]);
        info.with_label_values(&[self.version()]).set(1.0);
        for (index, audience) in ["clients", "peers"].into_iter().enumerate() {
            let port_gauge = |name: &str, help, read: fn(&PortStatus) -> u64| {
                let read = move |parts: &Parts| parts.environment.ports().get(index).map_or(0, read);
                gauge(&format!("lograft_{audience}_{name}"), help, Box::new(read));
            };
            port_gauge("tls", "Whether every address of the port requires TLS.", |port| port.is_tls.into());
            let help = "When the port's certificate expires, in Unix time; 0 without TLS.";
            port_gauge("certificate_expires_seconds", help, |port| port.certificate_expires_s);
            let help = "When the port's CA certificate expires, in Unix time; 0 without a CA file.";
            port_gauge("ca_expires_seconds", help, |port| port.ca_expires_s);
        }
    }
}
