//! What the API adds to the metrics of a node.

use std::sync::Arc;

use lograft_kv::{Access, Resources, Store};
use lograft_node::Consistency;
use lograft_os::process;

use super::exposure::Exposure;
use super::{Api, ApiError};

/// The metrics tell the quotas of so many roles: each is several numbers.
const MEASURED_ROLES: usize = 100;

/// Their text has about half as many bytes.
const TEXT_BYTES: usize = 128 << 10;

impl Api {
    /// Everything that the node measures, in the text format of Prometheus.
    ///
    /// # Errors
    /// The caller is no observer, too many responses are not read, or the node has stopped.
    pub async fn metrics(&self) -> Result<String, ApiError> {
        self.observes()?;
        self.room_for(TEXT_BYTES, self.deadline(None)).await?;
        let status = self.handle.status().await?;
        let has_quota = |access: Arc<Access>| access.roles.values().any(|role| !role.quota.is_nothing());
        let store = if self.handle.feed().guard().is_some_and(has_quota) {
            // Without a state, they are missing.
            self.view(Consistency::Serializable, None).await.ok().map(|(_, store)| store)
        } else {
            None
        };
        self.measure_quotas(store.as_ref());
        Ok(self.handle.metrics().text(&status))
    }

    /// Brings the metrics of the roles with a quota up to date. `None`: there are no such roles.
    fn measure_quotas(&self, store: Option<&Store>) {
        let Some([used, quotas]) = self.quotas.get() else { return };
        used.reset();
        quotas.reset();
        let Some(store) = store else { return };
        let access = store.access();
        let roles = access.roles.iter().filter(|(_, role)| !role.quota.is_nothing());
        for (name, role) in roles.take(MEASURED_ROLES) {
            let held = Resources { watches: self.watches_of(access, name), ..store.resources_of(name) };
            for ((what, most), (_, held)) in role.quota.parts().into_iter().zip(held.parts()) {
                if most > 0 {
                    used.with_label_values(&[name.as_str(), what]).set(held as f64);
                    quotas.with_label_values(&[name.as_str(), what]).set(most as f64);
                }
            }
        }
    }

    /// Adds what this knows to the node's metrics.
    pub(crate) fn measure(&self) {
        let (metrics, feed, denials) =
            (self.handle.metrics(), Arc::clone(self.handle.feed()), Arc::clone(&self.denials));
        metrics.read("lograft_watches", "Watches that are open.", move || feed.watches() as f64);
        metrics.read("lograft_denials", "Requests that were refused for lack of a right.", move || {
            denials.total() as f64
        });
        let audit = self.audit.clone();
        metrics.read("lograft_audit_failures", "Lines that are missing in the audit log.", move || {
            audit.as_ref().map_or(0, |audit| audit.missing()) as f64
        });
        metrics.read("process_resident_memory_bytes", "Memory that is not on disk.", || {
            process::resident_bytes() as f64
        });
        metrics.read("process_open_fds", "Open file descriptors.", || process::open_descriptors() as f64);
        metrics.read("process_max_fds", "How many file descriptors may be open.", || {
            process::descriptor_limit() as f64
        });
        let labels = ["role", "resource"];
        let used =
            metrics.table("lograft_role_used", "How much there is of what a role has a quota of.", &labels);
        let quota = metrics.table("lograft_role_quota", "The quotas of the roles.", &labels);
        // Who measures twice measures the same.
        let _ = self.quotas.set([used, quota]);
        let info = metrics.table("lograft_info", "The version of the program.", &["version"]);
        info.with_label_values(&[self.version]).set(1.0);
        for (place, of) in ["clients", "peers"].into_iter().enumerate() {
            let port = move |exposure: &Exposure| exposure.ports().into_iter().nth(place).unwrap_or_default();
            let (tls, certificate) = (Arc::clone(&self.exposure), Arc::clone(&self.exposure));
            metrics.read(
                &format!("lograft_{of}_tls"),
                "Whether every address of the port needs TLS.",
                move || f64::from(u8::from(port(&tls).tls)),
            );
            let expires = format!("lograft_{of}_certificate_expires_seconds");
            metrics.read(
                &expires,
                "When the port's certificate expires, since 1970; 0 without TLS.",
                move || port(&certificate).certificate_expires as f64,
            );
            let ca = Arc::clone(&self.exposure);
            metrics.read(
                &format!("lograft_{of}_ca_expires_seconds"),
                "When the port's CA certificate expires, since 1970; 0 without a CA file.",
                move || port(&ca).ca_expires as f64,
            );
        }
    }
}
