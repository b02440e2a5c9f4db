//! Adapters that give the service layer and the front ends access to TLS status, warnings and member status.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::peer::{LocalHandshakeInfo, Neighbours};
use crate::port::Audience;
use crate::tls::Tls;
use futures_util::future::{BoxFuture, FutureExt, TryFutureExt};
use lograft_api::{PeerStatus, node_samples, rate_limit_rows, status_response, top_rows};
use lograft_config::HttpUrl;
use lograft_node::{Header, MemberStatus, WriteBlocker};
use lograft_proto::v1;
use lograft_proto::v1::write_blocker::Reason;
use lograft_runtime::tasks::blocking;
use lograft_service::{
    Environment, KubernetesAccount, Leftovers, PortStatus, ProviderRequest, ProviderResponse, Reachability,
};
use lograft_storage::set_aside;
use lograft_types::uploads::BackupStatus;
use prost::Message;
use tokio::sync::watch;

/// A request to another member, which fails with a reason.
type Fetch<T> = BoxFuture<'static, Result<T, String>>;

/// The server's implementation of the service layer's `Environment`.
#[derive(Debug)]
pub(super) struct ServerEnvironment {
    pub(super) exposures: [Exposure; 2],
    /// Warnings about unsafe settings that were found at startup.
    pub(super) startup_warnings: Vec<String>,
    pub(super) neighbours: Neighbours,
    pub(super) handshake_info: LocalHandshakeInfo,
    /// See [`lograft_config::Policies::tolerates_unusable_certificates`].
    pub(super) tolerates_unusable_certificates: bool,
    pub(super) backup: Option<watch::Receiver<BackupStatus>>,
    pub(super) data_dir: PathBuf,
    pub(super) etcd_wal_dir: PathBuf,
    pub(super) kubernetes_audience: Option<String>,
}

impl Environment for ServerEnvironment {
    fn backup(&self) -> Option<BackupStatus> {
        self.backup.as_ref().map(|status| status.borrow().clone())
    }

    fn reachability(&self) -> Reachability {
        let mut reachability = self.handshake_info.contacts.reachability();
        if self.tolerates_unusable_certificates && self.handshake_info.is_address_confirmed() {
            reachability.unreached = None;
        }
        reachability
    }

    fn has_unusable_certificate(&self) -> bool {
        let [clients, peers] = &self.exposures;
        let needs_tls = clients.urls.iter().all(HttpUrl::is_tls);
        let refuses_clients =
            needs_tls && clients.tls.as_ref().is_some_and(|tls| tls.has_defects() || tls.has_expired());
        // The members that have not got the same list yet still accept this node.
        let is_revoked = peers.tls.as_deref().is_some_and(Tls::is_revoked);
        !self.tolerates_unusable_certificates && (refuses_clients || is_revoked)
    }

    fn call_provider(&self, request: ProviderRequest) -> Fetch<ProviderResponse> {
        super::providers::call(request).boxed()
    }

    fn kubernetes_audience(&self) -> Option<&str> {
        self.kubernetes_audience.as_deref()
    }

    fn kubernetes_account(&self) -> Result<KubernetesAccount, String> {
        super::providers::kubernetes_account()
    }

    fn ports(&self) -> Vec<PortStatus> {
        self.exposures.iter().map(Exposure::status).collect()
    }

    fn warnings(&self) -> Vec<String> {
        self.exposures.iter().flat_map(Exposure::warnings).chain(self.startup_warnings.clone()).collect()
    }

    fn own_leftovers(&self, state_bytes: u64) -> BoxFuture<'static, Leftovers> {
        let data_dir = self.data_dir.clone();
        let etcd_wal_dir = self.etcd_wal_dir.clone();
        let find = move || Leftovers {
            is_disk_full: lograft_os::file_system::free_bytes(&data_dir).is_some_and(|free| {
                free.saturating_add(lograft_storage::snapshot::unfinished_bytes(
                    &lograft_storage::HostOs,
                    &data_dir,
                )) < state_bytes
            }),
            set_aside: match set_aside::find(&data_dir, &etcd_wal_dir) {
                Ok(paths) => paths.iter().map(|path| path.display().to_string()).collect(),
                Err(error) => {
                    vec![format!("whatever is in {} (cannot list it: {error})", data_dir.display())]
                }
            },
        };
        blocking(find).boxed()
    }

    fn leftovers(&self, own: Header, member: MemberStatus) -> Fetch<Leftovers> {
        let wanted = v1::MemberStatusRequest { set_aside: true, ..Default::default() };
        let leftovers = |status: v1::StatusResponse| Leftovers {
            is_disk_full: status.disk_full,
            set_aside: status.set_aside,
        };
        self.neighbours.clone().fetch(own, member, wanted).map_ok(leftovers).boxed()
    }

    fn probe(&self, own: Header, member: MemberStatus) -> Fetch<Vec<WriteBlocker>> {
        let blockers = |status: v1::StatusResponse| {
            status
                .write_blockers
                .iter()
                .filter_map(|blocker| for_forwarded_writes(blocker.reason()))
                .collect()
        };
        PeerStatus::status(&self.neighbours, own, member).map_ok(blockers).boxed()
    }
}

/// Returns the blocker if a leader that rejects its own clients' writes for `reason` also rejects those of followers.
const fn for_forwarded_writes(reason: Reason) -> Option<WriteBlocker> {
    match reason {
        Reason::DiskFull => Some(WriteBlocker::DiskFull),
        Reason::QuorumDiskFull => Some(WriteBlocker::QuorumDiskFull { nodes: String::new() }),
        Reason::CommitStalled => Some(WriteBlocker::CommitStalled),
        Reason::Corrupt => Some(WriteBlocker::Corrupt),
        Reason::MemoryFull => Some(WriteBlocker::MemoryFull),
        Reason::QuotaExceeded => Some(WriteBlocker::QuotaExceeded),
        // A leader still accepts forwarded writes in these cases. If its disk is stuck, the followers can commit
        // without it. If its audit log fails, only its own clients are affected, because each node audits its own. If
        // it is shutting down, it transfers leadership first.
        Reason::DiskStuck
        | Reason::AuditLog
        | Reason::ShuttingDown
        | Reason::NoLeader
        | Reason::Unspecified => None,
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

/// Answers the requests of another member's [`Neighbours`].
#[derive(Debug)]
pub(super) struct OwnStatus(pub(super) lograft_service::Service);

impl crate::peer::service::StatusSource for OwnStatus {
    fn encoded(&self, wanted: v1::MemberStatusRequest) -> BoxFuture<'_, Result<Vec<u8>, String>> {
        let Self(service) = self;
        Box::pin(async move {
            if let Some(since_ms) = wanted.samples_since_ms {
                return Ok(node_samples(service.recording_for_peer(since_ms)).encode_to_vec());
            }
            if wanted.traffic {
                let keys = top_rows(service.traffic());
                return Ok(v1::TopResponse {
                    keys,
                    rate_limits: rate_limit_rows(service),
                    ..Default::default()
                }
                .encode_to_vec());
            }
            let status = service.status_for_peer().await.map_err(|error| error.message().to_owned())?;
            let mut status = status_response(status);
            if wanted.set_aside {
                let leftovers = service.own_leftovers().await.map_err(|error| error.message().to_owned())?;
                status.disk_full = leftovers.is_disk_full;
                status.set_aside = leftovers.set_aside;
            }
            Ok(status.encode_to_vec())
        })
    }
}

/// The listen URLs and TLS settings of one port, for status and security warnings.
#[derive(Debug)]
pub(super) struct Exposure {
    pub(super) audience: Audience,
    pub(super) urls: Vec<HttpUrl>,
    pub(super) tls: Option<Arc<Tls>>,
}

impl Exposure {
    fn status(&self) -> PortStatus {
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        PortStatus {
            audience: self.audience.as_str(),
            is_tls: self.urls.iter().all(HttpUrl::is_tls),
            certificate_expires_s: self.tls.as_deref().map(Tls::expires).map_or(0, seconds),
            ca_expires_s: self.tls.as_deref().and_then(Tls::ca_expires).map_or(0, seconds),
            ca_hash: self.tls.as_deref().and_then(Tls::ca_hash),
        }
    }

    /// Returns warnings about an exposed plaintext URL and about the TLS files, such as expiring certificates.
    pub(super) fn warnings(&self) -> Vec<String> {
        let audience = self.audience.as_str();
        let risk = if self.audience == Audience::Peers {
            "anyone who can intercept its traffic can read and modify all data, even with auth enabled"
        } else {
            "anyone who can intercept its traffic can read and modify all data, and without auth, anyone who can reach it"
        };
        let mut warnings = Vec::new();
        if let Some(url) = self.urls.iter().find(|url| !url.is_tls() && !url.is_loopback()) {
            warnings.push(format!("{url} for {audience} has no TLS: {risk}; use https://"));
        }

        let Some(tls) = &self.tls else { return warnings };
        warnings.extend(tls.warnings().iter().map(|warning| format!("TLS for {audience}: {warning}")));
        if self.audience == Audience::Peers
            && !tls.requires_certificate()
            && self.urls.iter().any(HttpUrl::is_tls)
        {
            warnings.push(format!(
                "TLS for {audience}: peers are not authenticated: {risk}; set --peer-cert-file, --peer-key-file and \
                 --peer-trusted-ca-file"
            ));
        }
        warnings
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
        let warnings =
            Exposure { audience: Audience::Peers, urls: config.listen_peer_urls, tls: tls.peers }.warnings();
        assert!(warnings.len() == 1 && warnings[0].contains("not authenticated"), "{warnings:?}");
    }

    #[test]
    fn only_a_plaintext_peer_port_beyond_loopback_is_a_risk_with_auth() {
        for (audience, url, warns) in [
            (Audience::Peers, "http://0.0.0.0:2380", true),
            (Audience::Peers, "http://127.0.0.1:2380", false),
            (Audience::Peers, "https://0.0.0.0:2380", false),
            (Audience::Clients, "http://0.0.0.0:2379", false),
        ] {
            let exposure = Exposure { audience, urls: vec![HttpUrl::parse(url).unwrap()], tls: None };
            let count = exposure.warnings().iter().filter(|warning| warning.contains("auth enabled")).count();
            assert_eq!(count, usize::from(warns), "{url}");
        }
    }
}
