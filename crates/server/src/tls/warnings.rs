//! Warnings about a port's TLS files.

use std::path::Path;
use std::time::{Duration, SystemTime};

use lograft_net::tls::EXPIRED;
use lograft_os::clock::system_time;
use lograft_os::sync::lock;
use tracing::warn;

use super::certificate::date;
use super::credentials::earliest_expiry;
use super::{Credentials, Tls};

/// The node warns about a certificate that expires within this time.
pub(super) const WARNING: Duration = Duration::from_secs(30 * DAY.as_secs());

/// How often the warning about an expiring certificate is repeated.
pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

impl Tls {
    /// Returns warnings about the TLS files: a rejected reload, expiry, defects, and a world-readable key.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let loaded = self.loaded();
        let cert = self.files.cert.display();
        let key = self.files.key.display();
        let mut warnings: Vec<_> = lock(&self.current).rejection.iter().cloned().collect();
        warnings.extend(expiry_warning(&format!("{cert}: the"), earliest_expiry(&loaded.parsed)));
        warnings.extend(loaded.revoked.check(&loaded.chain).err().map(|why| format!("{cert}: {why}")));
        if let Some((cert, _)) = &self.files.outbound {
            let cert = cert.display();
            warnings.extend(expiry_warning(&format!("{cert}: the"), earliest_expiry(&loaded.outbound)));
            warnings.extend(
                loaded.revoked.check(&loaded.outbound_chain).err().map(|why| format!("{cert}: {why}")),
            );
        }
        warnings.extend(
            lock(&self.current)
                .defects
                .iter()
                .map(|defect| format!("the certificate {cert} will be refused: {defect}")),
        );
        warnings.extend(self.files.trusted_ca.iter().flat_map(|file| loaded.ca_warnings(file)));
        if loaded.is_key_public {
            warnings.push(format!(
                "the private key {key} is world-readable: restrict its permissions (chmod o-r; for a secret in \
                 Kubernetes, defaultMode: 0440)"
            ));
        }
        warnings
    }

    pub(super) fn log_warnings(&self) {
        for warning in self.warnings() {
            warn!("{warning}");
        }
    }
}

impl Credentials {
    /// Warns of CAs that have expired or will soon.
    fn ca_warnings(&self, file: &Path) -> impl Iterator<Item = String> {
        let file = file.display();
        let main = self.cas.first();
        // Also warn about the first of the file's other CAs to expire. The node cannot tell whether that CA is left
        // over from a rotation or still issues client or peer certificates, so the warning covers both cases.
        let other = self.cas.iter().skip(1).min_by_key(|ca| ca.expires());
        let other = other.filter(|ca| ca.expires() <= system_time() + WARNING).map(|ca| {
            let tense = if ca.expires() < system_time() { "expired" } else { "expires" };
            format!(
                "{file}: the CA {ca} {tense} on {}: renew it, or remove it if it is no longer used",
                date(ca.expires())
            )
        });
        main.and_then(|ca| expiry_warning(&format!("{file}: the CA"), ca.expires())).into_iter().chain(other)
    }
}

/// Returns a warning if a certificate has expired or expires soon. `which` is the start of the message, and identifies
/// the certificate.
pub(super) fn expiry_warning(which: &str, expires: SystemTime) -> Option<String> {
    match expires.duration_since(system_time()) {
        Ok(left) if left > WARNING => None,
        Ok(left) => {
            let days = left.as_secs() / DAY.as_secs();
            Some(format!("{which} certificate expires in {days} days: replace its file"))
        }
        Err(_) => Some(format!("{which} {EXPIRED}: replace its file")),
    }
}
