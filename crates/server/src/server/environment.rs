//! Adapters that give the service layer and the front ends access to TLS status, warnings and member status.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::peer::Neighbours;
use crate::port::Audience;
use crate::tls::Tls;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use lograft_api::PeerStatus;
use lograft_config::HttpUrl;
use lograft_node::{Header, MemberStatus};
use lograft_proto::v1;
use lograft_proto::v1::write_blocker::Reason;
use lograft_service::{Environment, PortStatus};
use lograft_types::uploads::BackupStatus;
use tokio::sync::watch;

/// A request to another member, which fails with a reason.
type Fetch<T> = BoxFuture<'static, Result<T, String>>;

/// The server's implementation of the service layer's `Environment`.
#[derive(Debug)]
pub(super) struct ServerEnvironment {
    pub(super) exposure: Exposure,
    /// Warnings about unsafe settings that were found at startup.
    pub(super) startup_warnings: Vec<String>,
    pub(super) neighbours: Neighbours,
    pub(super) backup: Option<watch::Receiver<BackupStatus>>,
}

impl Environment for ServerEnvironment {
    fn backup(&self) -> Option<BackupStatus> {
        self.backup.as_ref().map(|status| status.borrow().clone())
    }

    fn ports(&self) -> Vec<PortStatus> {
        self.exposure.ports()
    }

    fn warnings(&self) -> Vec<String> {
        [self.exposure.warnings(), self.startup_warnings.clone()].concat()
    }

    fn probe(&self, own: Header, member: MemberStatus) -> Fetch<Vec<String>> {
        let blockers = |status: v1::StatusResponse| {
            let blockers = status.write_blockers.into_iter();
            blockers
                .filter(|blocker| rejects_forwarded_writes(blocker.reason()))
                .map(|blocker| blocker.message)
                .collect()
        };
        PeerStatus::status(&self.neighbours, own, member).map_ok(blockers).boxed()
    }
}

/// Whether a leader that rejects its own clients' writes for `reason` also rejects writes forwarded by followers.
const fn rejects_forwarded_writes(reason: Reason) -> bool {
    match reason {
        Reason::DiskFull
        | Reason::QuorumDiskFull
        | Reason::CommitStalled
        | Reason::Corrupt
        | Reason::MemoryFull
        | Reason::QuotaExceeded => true,
        // A leader still accepts forwarded writes in these cases. If its disk is stuck, the followers can commit
        // without it. If its audit log fails, only its own clients are affected, because each node audits its own. If
        // it is shutting down, it transfers leadership first.
        Reason::DiskStuck
        | Reason::AuditLog
        | Reason::ShuttingDown
        | Reason::NoLeader
        | Reason::Unspecified => false,
    }
}

impl PeerStatus for Neighbours {
    fn status(&self, own: Header, member: MemberStatus) -> Fetch<v1::StatusResponse> {
        self.clone().fetch(own, member, v1::MemberStatusRequest::default()).boxed()
    }

    fn samples(&self, own: Header, member: MemberStatus, since_ms: u64) -> Fetch<v1::NodeSamples> {
        self.clone().recording(own, member, since_ms).map(Ok).boxed()
    }

    fn traffic(&self, own: Header, member: MemberStatus) -> Fetch<v1::TopResponse> {
        self.clone()
            .fetch(own, member, v1::MemberStatusRequest { traffic: true, ..Default::default() })
            .boxed()
    }
}

/// The listen URLs and TLS settings of a node's ports, for status and security warnings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exposure {
    ports: Vec<AddressGroup>,
}

/// The listen URLs and TLS settings of one port.
#[derive(Clone, Debug)]
struct AddressGroup {
    /// The port's name: `clients` or `peers`.
    audience: &'static str,
    urls: Vec<HttpUrl>,
    tls: Option<Arc<Tls>>,
}

impl Exposure {
    /// Adds a port.
    pub(crate) fn with(mut self, audience: &'static str, urls: &[HttpUrl], tls: Option<Arc<Tls>>) -> Self {
        self.ports.push(AddressGroup { audience, urls: urls.to_vec(), tls });
        self
    }

    fn ports(&self) -> Vec<PortStatus> {
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let status = |port: &AddressGroup| PortStatus {
            audience: port.audience,
            is_tls: port.urls.iter().all(HttpUrl::is_tls),
            certificate_expires_s: port.tls.as_deref().map(Tls::expires).map_or(0, seconds),
            ca_expires_s: port.tls.as_deref().and_then(Tls::ca_expires).map_or(0, seconds),
            ca_hash: port.tls.as_deref().and_then(Tls::ca_hash),
        };
        self.ports.iter().map(status).collect()
    }

    /// Returns warnings about exposed plaintext ports and about TLS files, such as expiring certificates.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let port_warnings = |port: &AddressGroup| {
            let audience = port.audience;
            let despite = if audience == Audience::Peers.as_str() { ", even with auth enabled" } else { "" };
            let open = port.urls.iter().find(|url| !url.is_tls() && !url.is_loopback()).map(|url| {
                format!(
                    "{url} for {audience} has no TLS: anyone who can reach the port can read and modify all \
                     data{despite}; use https://"
                )
            });
            let mut file_warnings = port.tls.as_ref().map(|tls| tls.warnings()).unwrap_or_default();
            let is_open = port.tls.as_ref().is_some_and(|tls| !tls.requires_certificate());
            if is_open && audience == Audience::Peers.as_str() && port.urls.iter().any(HttpUrl::is_tls) {
                file_warnings.push(format!(
                    "peers are not authenticated: anyone who can reach the port can read and modify all \
                     data{despite}; set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
                ));
            }
            open.into_iter()
                .chain(file_warnings.into_iter().map(move |warning| format!("TLS for {audience}: {warning}")))
        };
        self.ports.iter().flat_map(port_warnings).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_with_generated_certificates_are_reported_as_unauthenticated() {
        let flags = ["--listen-peer-urls=https://127.0.0.1:2380", "--peer-auto-tls"].map(str::to_owned);
        let config = lograft_config::etcd::translate(&flags, &Default::default()).unwrap().config;
        let tls = crate::server::ports::PortsTls::open(&config).unwrap();
        let warnings = Exposure::default().with("peers", &config.listen_peer_urls, tls.peers).warnings();
        assert!(warnings.len() == 1 && warnings[0].contains("not authenticated"), "{warnings:?}");
    }

    #[test]
    fn only_a_plaintext_peer_port_beyond_loopback_bypasses_auth() {
        for (audience, url, warns) in [
            (Audience::Peers, "http://0.0.0.0:2380", true),
            (Audience::Peers, "http://127.0.0.1:2380", false),
            (Audience::Peers, "https://0.0.0.0:2380", false),
            (Audience::Clients, "http://0.0.0.0:2379", false),
        ] {
            let exposure = Exposure::default().with(audience.as_str(), &[HttpUrl::parse(url).unwrap()], None);
            let count = exposure.warnings().iter().filter(|warning| warning.contains("auth enabled")).count();
            assert_eq!(count, usize::from(warns), "{url}");
        }
    }
}
