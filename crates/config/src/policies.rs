//! The behaviors that no flag selects, and in which `lograft etcd` differs from `lograft serve`.
//!
//! Each is named for its effect, and none implies another. Code outside this crate never asks which command has started
//! the node. The policies of lower layers are among [`lograft_node::config::settings`] and [`lograft_types::api_settings`].

/// Behaviors of a node that no flag selects. The default is that of `lograft serve`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Policies {
    /// Whether a majority of the initial members may bootstrap the cluster. Otherwise all must have responded.
    pub bootstraps_by_majority: bool,
    /// Whether the node takes over etcd's files, and keeps stubs at their paths for etcd's start scripts.
    pub replaces_etcd_files: bool,
    /// Whether a removed member exits with code 0, for a service manager that would restart it after any other code.
    pub exits_cleanly_if_removed: bool,
    /// Whether `/metrics` also has the series of etcd's alerts and dashboard.
    pub exports_etcd_metrics: bool,
    /// Whether `0.0.0.0` and `[::]` each listen on both IP versions.
    pub binds_both_ip_versions: bool,
    /// Whether the metrics port serves nothing but metrics and health checks, and needs the client port's certificates.
    pub restricts_metrics_port: bool,
    /// Whether only browsers need an allowed host name for the paths that etcd has.
    pub serves_programs_under_any_host: bool,
    /// Whether the node becomes ready with a certificate that fails verification, unless its peer URL is new. Clients
    /// may not verify it, and peers without TLS never see it.
    pub tolerates_unusable_certificates: bool,
    /// What the peer port serves to callers that are not members.
    pub peer_port_extras: PeerPortExtras,
}

/// What the peer port serves besides the protocol between members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerPortExtras {
    /// Only health checks.
    #[default]
    None,
    /// The documents `/version` and `/members`.
    Documents,
    /// Those documents, and etcd's gRPC API.
    DocumentsAndApi,
}
