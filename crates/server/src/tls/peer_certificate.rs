//! The certificate of a connection's remote side, and the wait until it is no longer valid.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lograft_os::clock::system_time;
use tokio::time::sleep;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::{Certificate, Credentials, Tls};

/// The longest sleep while waiting for a certificate to expire, because the wall clock may be adjusted.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The time over which the re-verification of open connections is spread at random. Many connections need it at once
/// when the trusted CAs change, or when a certificate that they share expires.
///
/// 2 s: verifying ten thousand connections takes about 0.7 s.
pub(super) const VERIFIED_WITHIN: Duration = Duration::from_secs(2);

/// The certificate that the remote side presented, with the chain and the CAs that it was verified against.
pub(crate) struct PeerCertificate {
    pub(crate) certificate: Arc<Certificate>,
    /// The leaf certificate, followed by its intermediates.
    chain: Vec<CertificateDer<'static>>,
    /// The expiry times of the chain's certificates, and the next one of a trusted CA. When one passes, the chain is
    /// verified again instead of being rejected outright, because it may not need the expired certificate.
    ends: BTreeSet<SystemTime>,
    verified_with: Arc<Credentials>,
}

impl PeerCertificate {
    pub(super) fn read(
        chain: &[CertificateDer<'static>],
        verified_with: Arc<Credentials>,
        handshake_begun: SystemTime,
    ) -> Result<Option<Self>, String> {
        let read = chain.iter().map(|der| Certificate::read(der)).collect::<Result<Vec<_>, _>>()?;
        // `notAfter` has a resolution of one second, and is inclusive.
        let ends = read.iter().map(|certificate| certificate.expires() + Duration::from_secs(1));
        let ends = ends.chain(verified_with.next_ca_expiry(handshake_begun)).collect();
        let certificate = read.into_iter().next().map(Arc::new);
        Ok(certificate.map(|certificate| Self { certificate, chain: chain.to_vec(), ends, verified_with }))
    }
}

impl Tls {
    /// Waits until a certificate is no longer valid: its chain has expired, is revoked or is no longer trusted.
    pub(crate) async fn wait_until_invalid(self: Arc<Self>, shown: PeerCertificate) {
        let PeerCertificate { chain, mut ends, mut verified_with, .. } = shown;
        let mut replaced = self.replaced.subscribe();
        loop {
            let has_one_ended = ends.first().is_some_and(|end| *end < system_time());
            if has_one_ended || !self.loaded().accepts_same(&verified_with) {
                // Add jitter: verifying thousands of connections at once would stall all other work.
                sleep(VERIFIED_WITHIN.mul_f64(rand::random_range(0.0..1.0))).await;
                verified_with = self.loaded();
                let now = system_time();
                ends = ends.split_off(&now);
                ends.extend(verified_with.next_ca_expiry(now));
                if !verified_with.accepts(&chain) {
                    return;
                }
            }
            let left =
                ends.first().and_then(|end| end.duration_since(system_time()).ok()).unwrap_or_default();
            // Wake up regularly, because the clock may be adjusted. Sleep at least 1 ms, to get past the expiry time.
            let left = left.clamp(Duration::from_millis(1), CLOCK_CHECK_INTERVAL);
            tokio::select! {
                () = sleep(left) => {}
                _ = replaced.changed() => {}
            }
        }
    }
}
