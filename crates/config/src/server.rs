//! The validated configuration of a node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use humantime::format_duration;

use lograft_node::Tuning;
use lograft_node::config::limits::Limits;
use lograft_node::config::settings::NodeSettings;
use lograft_node::space::budget::Budget;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_storage::{Directory, LogOptions};
use lograft_types::api_settings::ApiSettings;
use lograft_types::uploads::BackupUrl;

use super::HttpUrl;
use super::behavior;
use super::cluster::InitialCluster;
use super::error::ConfigError;
use super::layers::{Layers, SettingSource};
use super::limits;
use super::listeners::{PortOptions, Purpose};
use super::network::{Network, VerbatimUrls};
use super::policies::Policies;
use super::tls_policy::TlsPolicy;
use lograft_types::check_name;

/// The validated settings that a node starts with.
///
/// # Invariants
/// - Every listening URL has an address to bind to ([`HttpUrl::socket_addr`]).
/// - An advertised URL that comes from a listen URL can have port 0 until [`Self::advertise_bound_ports`].
/// - The name is in the initial cluster, if there is one.
/// - The limits fit each other, and the election timeout is at least five heartbeats.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The node's name.
    pub name: String,
    /// The directory that holds the node's log and snapshots.
    pub data_dir: PathBuf,
    /// The listen URLs for client traffic.
    pub listen_client_urls: Vec<HttpUrl>,
    /// The TCP URLs advertised to clients. See also [`Self::published_client_urls`].
    pub advertise_client_urls: Vec<HttpUrl>,
    /// Additional names accepted in the HTTP `Host` header. A leading dot matches all subdomains.
    pub allowed_hosts: Vec<String>,
    /// The files for TLS; `None` if no URL in `listen_client_urls` is `https://`.
    pub client_tls: Option<PortTls>,
    /// Extra listen URLs for metrics and health checks, which need no client certificate. Empty by default.
    pub listen_metrics_urls: Vec<HttpUrl>,
    /// Further sockets for clients and metrics, and their restrictions.
    pub port_options: PortOptions,
    /// The listen URLs for peer traffic. A node without any accepts no peers.
    pub listen_peer_urls: Vec<HttpUrl>,
    /// The files for peer TLS; `None` if peer TLS is not configured.
    pub peer_tls: Option<PortTls>,
    /// The peer URL advertised on the first start. That of a member that starts alone need not be an [`HttpUrl`].
    pub peer_url: String,
    /// The heartbeat interval and election timeout.
    pub timings: Timings,
    /// The minimum level of logged events.
    pub log_level: LogLevel,
    /// The format of log output.
    pub log_format: LogFormat,
    /// Requests that take longer are logged.
    pub slow_request: Duration,
    /// The OpenTelemetry collector. `None` disables trace export.
    pub otlp_endpoint: Option<HttpUrl>,
    /// The path of the audit log. `None` disables audit logging.
    pub audit_log: Option<PathBuf>,
    /// Whether to reject operations that cannot be recorded in the audit log.
    pub audit_log_required: bool,
    /// Where the continuous backup goes. `None` disables it.
    pub backup_url: Option<BackupUrl>,
    /// The file with the keys of encrypted backups.
    pub backup_key_file: Option<PathBuf>,
    /// For how long every point of that backup stays restorable.
    pub backup_retention: Duration,
    /// Whether a restore yields to a cluster that the node finds when it starts.
    pub restores_tentatively: bool,
    /// Whether a restore gives keys the TTLs that they had left in the backup, however old that is.
    pub restore_keeps_ttls: bool,
    /// The file with a token that the user `root` gets once, when auth is enabled.
    pub root_token_file: Option<PathBuf>,
    /// The audience with which the node accepts the service account tokens of its own Kubernetes.
    pub kubernetes_audience: Option<String>,
    /// Whether to disable auth for the whole cluster, to recover from lost operator credentials.
    pub disable_auth: bool,
    /// Whether the node reports its status to systemd. A node inside another program must not speak for that program.
    pub notifies_systemd: bool,
    /// The version that etcd's API reports: three numbers, separated by dots.
    pub etcd_version: String,
    /// The behaviors that no flag selects.
    pub policies: Policies,
    /// Where etcd has kept its log, if not in its data directory.
    pub etcd_wal_dir: Option<PathBuf>,
    /// Whether to drop the other members before the start.
    pub force_new_cluster: bool,
    /// Whether etcd served its v2 API, so that its directory may hold v2 keys that are in use.
    pub etcd_v2: bool,
    /// Limits on sizes, queues and timeouts.
    pub limits: Limits,
    /// The settings of the node that are not limits.
    pub settings: NodeSettings,
    /// The settings of the client API that are not limits.
    pub api: ApiSettings,
    /// The constants that simulators change.
    pub tuning: Tuning,
    /// The lowest of `--memory-limit` and the limits of the cgroup and the machine. The server sets it when it starts.
    pub budget: Budget,
    /// The client connection limit. `None` derives it from the file descriptor limit.
    pub max_connections: Option<usize>,
    /// How many threads serve clients; 0: the node's own thread serves them. `None`: depends on the number of cores.
    pub client_threads: Option<usize>,
    /// The feature level that the node announces. No flag sets it: simulations lower it to test rolling upgrades.
    pub feature_level: u32,
    /// For how many milliseconds all members must have run this release before the upgrade is finalized automatically.
    /// `None` leaves that to the operator.
    pub auto_finalize_ms: Option<u64>,
    /// The initial members. `None` means a single-node cluster.
    pub(super) initial_cluster: Option<InitialCluster>,
    pub(super) token: String,
    pub(super) join_existing: bool,
    pub(super) is_token_given: bool,
    given_peer_url: Option<HttpUrl>,
    pub(super) verbatim: VerbatimUrls,
    /// The settings that do not come from a default.
    explicit: Vec<&'static str>,
}

/// The TLS files of one listener, all in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortTls {
    /// The node's certificate chain, including intermediate certificates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CAs for verifying client certificates. See [`Self::requires_certificate`].
    pub trusted_ca: Option<PathBuf>,
    /// The certificate revocation lists, which may also be in DER format.
    pub crl: Option<PathBuf>,
    /// The certificate chain and the key for dialing peers, if those are not `cert` and `key`.
    pub outbound: Option<(PathBuf, PathBuf)>,
    /// Set if the node generates `cert` and `key`. It then verifies no certificate of others.
    pub auto: Option<AutoTls>,
    /// The allowed versions, cipher suites and names.
    pub policy: TlsPolicy,
}

/// The contents of a generated, self-signed certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoTls {
    /// The host names and addresses.
    pub hosts: BTreeSet<String>,
    /// The time until it expires.
    pub validity: Duration,
}

impl PortTls {
    /// Creates the settings of a port with only these files, and the default policy.
    pub fn new(cert: PathBuf, key: PathBuf, trusted_ca: Option<PathBuf>) -> Self {
        Self { cert, key, trusted_ca, crl: None, outbound: None, auto: None, policy: TlsPolicy::default() }
    }

    /// Whether callers must present a certificate.
    pub fn requires_certificate(&self) -> bool {
        self.trusted_ca.is_some() || self.policy.uses_system_cas
    }

    /// Returns the paths of all configured files.
    pub fn all(&self) -> impl Iterator<Item = &Path> {
        let outbound = self.outbound.iter().flat_map(|(cert, key)| [cert, key]);
        [&self.cert, &self.key]
            .into_iter()
            .chain(&self.trusted_ca)
            .chain(&self.crl)
            .chain(outbound)
            .map(PathBuf::as_path)
    }
}

/// The Raft heartbeat and election timings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// How often a leader sends heartbeats.
    pub heartbeat_interval_ms: u64,
    /// The base election timeout T. Nodes randomize their timeouts within [T, 1.5 T).
    pub election_timeout_ms: u64,
}

/// The verbosity of the diagnostic log. Each level includes the less verbose ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// Failures.
    Error,
    /// Conditions that may lead to a failure.
    Warn,
    /// Changes of role, leader and membership.
    Info,
    /// Every message.
    Debug,
    /// The most detailed tracing.
    Trace,
}

/// The format of the diagnostic log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Console,
    /// One JSON object per line.
    Json,
}

impl ServerConfig {
    /// Whether the operator has given this setting, which is named like its flag without the dashes.
    pub fn is_set(&self, setting: &str) -> bool {
        self.explicit.contains(&setting)
    }

    /// The sizes that follow from [`Self::budget`].
    pub fn buffer_sizes(&self) -> BufferSizes {
        BufferSizes::new(self.budget, &self.limits)
    }

    /// The sizes of the log's segments. A small budget lowers them, unless the operator has set them.
    pub fn log_options(&self) -> LogOptions {
        let mut max_segment_bytes = self.settings.max_segment_bytes;
        if !self.is_set("max-segment-bytes") {
            max_segment_bytes = max_segment_bytes.min(self.buffer_sizes().segment_bytes);
        }

        let defaults = LogOptions::default();
        let min_segment_bytes = defaults.min_segment_bytes.min(max_segment_bytes);
        LogOptions { min_segment_bytes, max_segment_bytes, ..defaults }
    }

    /// The advertised peer URL, if `--initial-advertise-peer-urls` was set explicitly or port 0 was replaced.
    pub fn given_peer_url(&self) -> Option<&HttpUrl> {
        self.given_peer_url.as_ref()
    }

    /// Replaces port 0 in the advertised URLs. `clients` and `peers` are the addresses that the listen URLs were bound
    /// to, in their order.
    pub fn advertise_bound_ports(&mut self, clients: &[SocketAddr], peers: &[SocketAddr]) {
        for (url, bound) in self.advertise_client_urls.iter_mut().zip(clients) {
            if url.port() == 0 {
                *url = url.with_port(bound.port());
            }
        }
        for (url, bound) in self.listen_peer_urls.iter().zip(peers) {
            if url.port() == 0 && url.to_string() == self.peer_url && self.verbatim.peer_urls.is_none() {
                let url = url.with_port(bound.port());
                self.peer_url = url.to_string();
                // The port differs at each start, so the member must announce it like a move.
                self.given_peer_url = Some(url);
            }
        }
    }

    /// The TLS files for the metrics listener; `None` if it does not use TLS.
    pub fn observer_tls(&self) -> Option<PortTls> {
        if !self.listeners().iter().any(|socket| socket.purpose == Purpose::Metrics && socket.accepts_tls) {
            return None;
        }
        let mut files = self.client_tls.clone()?;
        if !self.policies.restricts_metrics_port {
            files.trusted_ca = None;
        }
        Some(files)
    }

    /// This node's peer URL as listed in `--initial-cluster`.
    pub fn listed_peer_url(&self) -> Option<&HttpUrl> {
        self.initial_cluster.as_ref()?.get(&self.name)
    }

    /// Checks the merged settings.
    ///
    /// # Errors
    /// Fails on the first invalid or contradictory setting.
    pub fn from_layers(layers: &Layers) -> Result<Self, ConfigError> {
        Self::read(layers, true)
    }

    /// Validates the merged settings for a restore, which makes no connections and so needs no peer certificates.
    ///
    /// # Errors
    /// Fails on the first invalid or contradictory setting.
    pub fn for_restore(layers: &Layers) -> Result<Self, ConfigError> {
        Self::read(layers, false)
    }

    fn read(layers: &Layers, will_serve: bool) -> Result<Self, ConfigError> {
        let name = layers.text("name").to_owned();
        check_name(&name).map_err(|message| layers.invalid("name", message))?;
        let data_dir = match layers.given("data-dir") {
            Some(given) if given.text.is_empty() => {
                return Err(layers.invalid("data-dir", "the path is empty"));
            }
            Some(given) => Directory::locate(given.text.clone().into()),
            None => PathBuf::from(format!("./{name}.lograft")),
        };
        if will_serve {
            check_image_data_dir(layers, &data_dir)?;
        }
        let network = Network::read(layers, &name, will_serve)?;
        Self::new(layers, name, data_dir, network)?.validated(layers)
    }

    /// Checks that the limits and the timings fit each other.
    pub(super) fn validated(mut self, layers: &Layers) -> Result<Self, ConfigError> {
        check_timings(self.timings)?;
        if self.disable_auth && self.root_token_file.is_some() {
            let why =
                "--root-token-file enables authentication, and --disable-auth disables it: give one of them";
            return Err(ConfigError::Contradiction(why.to_owned()));
        }
        self.limits = limits::complete(self.limits, layers)?;
        Ok(self)
    }

    /// Reads the settings that both commands share. The result must still be [validated](Self::validated).
    pub(super) fn new(
        layers: &Layers,
        name: String,
        data_dir: PathBuf,
        network: Network,
    ) -> Result<Self, ConfigError> {
        Ok(Self {
            name,
            data_dir,
            listen_client_urls: network.listen_client_urls,
            listen_metrics_urls: network.listen_metrics_urls,
            listen_peer_urls: network.listen_peer_urls,
            port_options: network.port_options,
            client_tls: network.client_tls,
            peer_tls: network.peer_tls,
            advertise_client_urls: network.advertise_client_urls,
            peer_url: network.peer_url,
            given_peer_url: network.given_peer_url,
            initial_cluster: network.initial_cluster,
            verbatim: network.verbatim,
            allowed_hosts: allowed_hosts(layers)?,
            timings: timings(layers)?,
            log_level: one_of(layers, "log-level", &LEVELS)?,
            log_format: one_of(layers, "log-format", &FORMATS)?,
            slow_request: Duration::from_millis(
                layers.milliseconds("slow-request", Duration::from_millis(1)..=Duration::from_secs(3600))?,
            ),
            otlp_endpoint: otlp_endpoint(layers)?,
            audit_log: file(layers, "audit-log"),
            audit_log_required: audit_log_required(layers)?,
            backup_url: Some(layers.text("backup-url"))
                .filter(|url| !url.is_empty())
                .map(BackupUrl::parse)
                .transpose()
                .map_err(|why| layers.invalid("backup-url", why))?,
            backup_key_file: file(layers, "backup-key-file"),
            backup_retention: Duration::from_millis(layers.milliseconds(
                "backup-retention",
                Duration::from_secs(1)..=Duration::from_hours(100 * 8766),
            )?),
            restores_tentatively: false,
            restore_keeps_ttls: false,
            root_token_file: file(layers, "root-token-file"),
            kubernetes_audience: Some(layers.text("kubernetes-audience").to_owned())
                .filter(|text| !text.is_empty()),
            disable_auth: layers.is_on("disable-auth")?,
            notifies_systemd: true,
            etcd_version: etcd_version(layers)?,
            policies: Policies::default(),
            etcd_wal_dir: None,
            force_new_cluster: false,
            etcd_v2: false,
            limits: limits::from_layers(layers)?,
            settings: behavior::node(layers)?,
            api: behavior::api(layers)?,
            tuning: Tuning::default(),
            budget: Budget::default(),
            max_connections: limits::count_or_auto(layers, "max-connections", 1, 1 << 20)?,
            client_threads: limits::count_or_auto(layers, "client-threads", 0, 256)?,
            feature_level: lograft_types::level::CURRENT,
            auto_finalize_ms: auto_finalize_ms(layers)?,
            token: layers.text("initial-cluster-token").to_owned(),
            join_existing: one_of(layers, "initial-cluster-state", &[("new", false), ("existing", true)])?,
            is_token_given: layers.given("initial-cluster-token").is_some(),
            explicit: layers.explicit().map(|(setting, _)| setting.name).collect(),
        })
    }
}

/// Refuses to start empty in the directory of the configuration file while the image's directory has data. The image of
/// an earlier release ignored the file's, so that is where the node's data is.
fn check_image_data_dir(layers: &Layers, data_dir: &Path) -> Result<(), ConfigError> {
    let is_from_file =
        layers.given("data-dir").is_some_and(|given| matches!(given.origin, SettingSource::File { .. }));
    let Some(of_image) = layers.image_data_dir.clone().map(Directory::locate) else { return Ok(()) };
    if !is_from_file || Directory::has_data(data_dir) || !Directory::has_data(&of_image) {
        return Ok(());
    }
    let empty = data_dir.display();
    let used = of_image.display();
    let why = format!(
        "{empty} is empty, but the image's directory {used} has a node's data: move the data to {empty}, or \
         remove data-dir from the file; to start empty, give --data-dir {empty}"
    );
    Err(layers.invalid("data-dir", why))
}

/// Parses `--auto-finalize-after`. It rejects 0, which could mean "never" as well as "at once".
fn auto_finalize_ms(layers: &Layers) -> Result<Option<u64>, ConfigError> {
    const NAME: &str = "auto-finalize-after";
    let text = layers.text(NAME);
    // YAML, as in the values of a Helm chart, turns an unquoted `off` into `false`.
    if ["off", "false"].contains(&text) {
        return Ok(None);
    }
    match layers.milliseconds(NAME, Duration::from_secs(1)..=Duration::from_hours(8766)) {
        Ok(delay_ms) => Ok(Some(delay_ms)),
        Err(_) => Err(layers
            .invalid(NAME, format!("{text:?} is neither off nor a duration from 1s to 1year, such as 24h"))),
    }
}

/// Parses `--etcd-version`. Clients read it as three integers, so it may not have a suffix.
fn etcd_version(layers: &Layers) -> Result<String, ConfigError> {
    let text = layers.text("etcd-version");
    let is_number =
        |part: &str| (1..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    if text.split('.').count() != 3 || !text.split('.').all(is_number) {
        return Err(layers.invalid(
            "etcd-version",
            format!("{text:?} is not a version: write three numbers, as in 3.6.0"),
        ));
    }
    Ok(text.to_owned())
}

pub(super) const LEVELS: [(&str, LogLevel); 5] = [
    ("error", LogLevel::Error),
    ("warn", LogLevel::Warn),
    ("info", LogLevel::Info),
    ("debug", LogLevel::Debug),
    ("trace", LogLevel::Trace),
];

const FORMATS: [(&str, LogFormat); 2] = [("console", LogFormat::Console), ("json", LogFormat::Json)];

pub(super) fn one_of<T: Copy>(
    layers: &Layers,
    name: &'static str,
    choices: &[(&str, T)],
) -> Result<T, ConfigError> {
    let text = layers.text(name);
    let found = choices.iter().find(|(word, _)| *word == text);
    found.map(|(_, choice)| *choice).ok_or_else(|| {
        let names = choices.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(", ");
        layers.invalid(name, format!("{text:?} is not one of {names}"))
    })
}

fn allowed_hosts(layers: &Layers) -> Result<Vec<String>, ConfigError> {
    const NAME: &str = "allowed-host";
    let Some(given) = layers.given(NAME) else { return Ok(Vec::new()) };
    let host = |text: &str| {
        let text = text.trim();
        if text == "*" {
            return Ok(text.to_owned());
        }
        let (dot, name) = text.strip_prefix('.').map_or(("", text), |name| (".", name));
        let read = HttpUrl::parse(&format!("http://{name}:1"));
        let invalid =
            |_| layers.invalid(NAME, format!("{text:?} is not a host name: write it without a port"));
        Ok(format!("{dot}{}", read.map_err(invalid)?.host()))
    };
    given.text.split(',').map(host).collect()
}

fn otlp_endpoint(layers: &Layers) -> Result<Option<HttpUrl>, ConfigError> {
    const NAME: &str = "otlp-endpoint";
    let Some(given) = layers.given(NAME) else { return Ok(None) };
    let url = HttpUrl::parse(&given.text).map_err(|message| layers.invalid(NAME, message))?;
    if url.is_tls() {
        let message = "trace export does not support TLS: use an http:// collector on this machine to forward the traces";
        return Err(layers.invalid(NAME, message.to_owned()));
    }
    Ok(Some(url))
}

fn audit_log_required(layers: &Layers) -> Result<bool, ConfigError> {
    let is_required = layers.is_on("audit-log-required")?;
    if is_required && layers.given("audit-log").is_none() {
        let wrong = "--audit-log-required needs an audit log: also give --audit-log FILE";
        return Err(ConfigError::Contradiction(wrong.to_owned()));
    }
    Ok(is_required)
}

pub(super) fn file(layers: &Layers, name: &str) -> Option<PathBuf> {
    layers.given(name).map(|given| PathBuf::from(&given.text))
}

fn timings(layers: &Layers) -> Result<Timings, ConfigError> {
    let ms = Duration::from_millis;
    let heartbeat_interval_ms = layers.milliseconds("heartbeat-interval", ms(10)..=ms(10_000))?;
    let election_timeout_ms = layers.milliseconds("election-timeout", ms(50)..=ms(50_000))?;
    Ok(Timings { heartbeat_interval_ms, election_timeout_ms })
}

fn check_timings(timings: Timings) -> Result<(), ConfigError> {
    let Timings { heartbeat_interval_ms, election_timeout_ms } = timings;
    let ms = Duration::from_millis;
    if election_timeout_ms < 5 * heartbeat_interval_ms {
        return Err(ConfigError::Contradiction(format!(
            "--election-timeout {} is less than five times --heartbeat-interval {}: one late heartbeat could trigger an election; use at least {}",
            format_duration(ms(election_timeout_ms)),
            format_duration(ms(heartbeat_interval_ms)),
            format_duration(ms(5 * heartbeat_interval_ms))
        )));
    }
    Ok(())
}
