//! The metrics that the service adds to those of the node.

use std::sync::atomic::Ordering;

use lograft_node::{Consistency, Status};
use lograft_os::clock::unix_time_ms;
use lograft_telemetry::metrics::Scrape;
use lograft_types::uploads::BackupStatus;

use crate::access::authorizer::{Freshness, Permission};
use crate::{Error, PortStatus, RequestContext, Service};

/// The quotas of at most this many roles are exported.
const MAX_ROLES: usize = 100;

/// The memory reserved for a metrics response: about twice its usual size.
const TEXT_BYTES: usize = 128 << 10;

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

        let scrape = Scrape::default();
        if only_public {
            let text = self.handle().metrics().text(&status, scrape);
            let own = ["lograft_", "# HELP lograft_", "# TYPE lograft_"];
            let lines = text.split_inclusive('\n');
            return Ok(lines.filter(|line| !own.iter().any(|start| line.starts_with(start))).collect());
        }
        self.add_quotas(&scrape, context).await;
        self.add_rate_limits(&scrape);
        self.add_queued_clients(&scrape);
        self.add_memory(&scrape, &status);
        self.add_activity(&scrape);
        add_backup(&scrape, self.0.environment.backup().as_ref());
        add_ports(&scrape, &self.0.environment.ports());
        Ok(self.handle().metrics().text(&status, scrape))
    }

    async fn add_quotas(&self, scrape: &Scrape, context: &RequestContext) {
        if !self.0.node.auth().is_some_and(|auth| auth.roles.values().any(|role| !role.quota.is_zero())) {
            return;
        }
        let Ok(Ok(view)) = self.try_view(context, Permission::Observe, Consistency::Serializable).await
        else {
            return;
        };

        let labels = ["role", "resource"];
        let help = "A role's current usage of each resource that has a quota.";
        let usages = scrape.gauges("lograft_role_used", help, &labels);
        let quotas = scrape.gauges("lograft_role_quota", "A role's quota for each resource.", &labels);
        for (role, quota, used) in self.quota_usage(&view).take(MAX_ROLES) {
            for ((resource, quota), (_, used)) in quota.parts().into_iter().zip(used.parts()) {
                if quota > 0 {
                    let labels = [&role.replace(char::is_control, "?"), resource];
                    usages.with_label_values(&labels).set(used as f64);
                    quotas.with_label_values(&labels).set(quota as f64);
                }
            }
        }
    }

    fn add_rate_limits(&self, scrape: &Scrape) {
        let help = "A client's limit of requests or written bytes per second.";
        let rates = scrape.gauges("lograft_rate_limit", help, &["client", "resource"]);
        let help = "Requests that exceeded a client's rate limit.";
        let refusals = scrape.counters("lograft_rate_limited_total", help, &["client"]);
        for (limit, count) in self.rate_limiter().refusals() {
            let client = limit.client.to_string();
            refusals.with_label_values(&[client.as_str()]).inc_by(count);
            for (resource, rate) in [("requests", limit.requests_per_s), ("bytes", limit.bytes_per_s)] {
                if rate > 0 {
                    rates.with_label_values(&[client.as_str(), resource]).set(rate as f64);
                }
            }
        }
    }

    fn add_queued_clients(&self, scrape: &Scrape) {
        let help = "Writes of the last five minutes that waited for their turn, for the ten users or addresses with the most.";
        let queued = scrape.gauges("lograft_client_queued_writes", help, &["client"]);
        // A metric without any series is not exported.
        queued.with_label_values(&[""]).set(0.0);
        for (client, count) in self.0.traffic.most_queued() {
            queued.with_label_values(&[client.replace(char::is_control, "?")]).set(count as f64);
        }
    }

    fn add_memory(&self, scrape: &Scrape, status: &Status) {
        let help = "Estimated memory by purpose: data, history, records, buffers and other.";
        let memory = scrape.gauges("lograft_memory_bytes", help, &["purpose"]);
        let usage = self.memory_usage(status);
        for (purpose, bytes) in [
            ("data", status.memory.state.data_bytes),
            ("history", status.memory.state.history_bytes),
            ("records", status.memory.state.records_bytes),
            ("buffers", usage.buffers_bytes),
            ("other", usage.other_bytes),
        ] {
            memory.with_label_values(&[purpose]).set(bytes as f64);
        }

        let history = self.handle().feed().history();
        let help = "Estimated memory use of the history.";
        scrape.gauge("lograft_history_size_bytes", help, history.size_bytes);
        scrape.gauge("lograft_history_limit_bytes", "The current limit of the history.", history.limit_bytes);
        let help = "The time from which all values can be read, in Unix time; 0 before the first change.";
        scrape.gauge("lograft_history_oldest_timestamp_seconds", help, history.oldest_time_ms / 1000);
    }

    fn add_activity(&self, scrape: &Scrape) {
        let info = scrape.gauges("lograft_info", "The version of the program.", &["version"]);
        info.with_label_values(&[self.version()]).set(1.0);
        scrape.gauge("lograft_watches", "Open watches.", self.handle().feed().watches() as u64);
        let help = "When the scrubber last checked all files, in Unix time; 0 before the first pass.";
        let completed_s = self.0.scrubber.completed_s.load(Ordering::Relaxed);
        scrape.gauge("lograft_scrub_completed_timestamp_seconds", help, completed_s);
        let help = "Requests denied by authentication or authorization.";
        scrape.counter("lograft_denials_total", help, self.0.audit.denials());
        let help = "Lines that could not be written to the audit log.";
        scrape.counter("lograft_audit_failures_total", help, self.0.audit.failures());
    }
}

fn add_backup(scrape: &Scrape, backup: Option<&BackupStatus>) {
    let gauge = |name, help, read: fn(&BackupStatus) -> u64| scrape.gauge(name, help, backup.map_or(0, read));
    gauge("lograft_backup_enabled", "Whether this node has --backup-url.", |_| 1);
    let help = "How far the continuous backup lags; 0 unless this node uploads.";
    gauge("lograft_backup_lag_seconds", help, |status| status.lag_ms(unix_time_ms()) / 1000);
    let help = "The time of the newest write in the backup, in Unix time; 0 unless this node uploads.";
    gauge("lograft_backup_newest_write_timestamp_seconds", help, |status| status.newest_write_ms / 1000);
    let help = "Whether this node's last attempt to upload, check or expire the backup has failed.";
    gauge("lograft_backup_failing", help, |status| (!status.errors.is_empty()).into());
    let help = "When the cluster last found its backup restorable, in Unix time; 0 if never.";
    gauge("lograft_backup_checked_timestamp_seconds", help, |status| status.checked_ms / 1000);
}

fn add_ports(scrape: &Scrape, ports: &[PortStatus]) {
    for (index, audience) in ["clients", "peers"].into_iter().enumerate() {
        let port = ports.get(index).cloned().unwrap_or_default();
        let gauge = |name, help, value| scrape.gauge(&format!("lograft_{audience}_{name}"), help, value);
        gauge("tls", "Whether every address of the port requires TLS.", port.is_tls.into());
        let help = "When the port's certificate expires, in Unix time; 0 without TLS.";
        gauge("certificate_expires_seconds", help, port.certificate_expires_s);
        let help = "When the port's CA certificate expires, in Unix time; 0 without a CA file.";
        gauge("ca_expires_seconds", help, port.ca_expires_s);
    }
}
