//! The validated configuration of a node.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use humantime::format_duration;

use lograft_node::limits::Limits;
use lograft_storage::Directory;
use lograft_types::uploads::BackupUrl;

use super::HttpUrl;
use super::cluster::{ADVERTISE_PEER, InitialCluster, initial_cluster, peer_url};
use super::error::ConfigError;
use super::layers::Layers;
use super::limits;
use super::listeners::{EtcdPorts, Purpose};
use super::settings::SETTINGS;
use super::tls_policy::TlsPolicy;
use lograft_types::{check_name, parse_advertised_url};

/// The validated settings that a node starts with.
///
/// # Invariants
/// - Every listening URL has an address to bind to ([`HttpUrl::socket_addr`]).
/// - Unless `is_etcd`, no list of URLs is empty, and no advertised one is 0.0.0.0 or \[::\]. One that comes from a
///   listen URL can have port 0 until [`Self::advertise_bound_ports`].
/// - The name is in the initial cluster, if there is one, with `peer_url`.
/// - The limits fit each other, and the election timeout is at least five heartbeats.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// The node's name.
    pub name: String,
    /// The directory that holds the node's log and snapshots.
    pub data_dir: PathBuf,
    /// The listen URLs for client traffic.
    pub listen_client_urls: Vec<HttpUrl>,
    /// The URLs advertised to clients.
    pub advertise_client_urls: Vec<HttpUrl>,
    /// Additional names accepted in the HTTP `Host` header. A leading dot matches all subdomains.
    pub allowed_hosts: Vec<String>,
    /// The files for TLS; `None` if no URL in `listen_client_urls` is `https://`.
    pub client_tls: Option<PortTls>,
    /// Extra listen URLs for metrics and health checks, which need no client certificate. Empty by default.
    pub listen_metrics_urls: Vec<HttpUrl>,
    /// Further sockets for clients and metrics, and the restrictions that only etcd has.
    pub etcd_ports: EtcdPorts,
    /// The listen URLs for peer traffic.
    pub listen_peer_urls: Vec<HttpUrl>,
    /// The files for peer TLS, which include a CA unless `is_etcd`; `None` if peer TLS is not configured.
    pub peer_tls: Option<PortTls>,
    /// The peer URL advertised on the first start.
    pub peer_url: HttpUrl,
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
    /// Whether to disable auth for the whole cluster, to recover from lost operator credentials.
    pub disable_auth: bool,
    /// Whether the node reports its status to systemd. A node inside another program must not speak for that program.
    pub notifies_systemd: bool,
    /// The version that etcd's API reports: three numbers, separated by dots.
    pub etcd_version: String,
    /// Whether the node was started with [etcd's settings](crate::etcd).
    pub is_etcd: bool,
    /// Where etcd has kept its log, if not in its data directory.
    pub etcd_wal_dir: Option<PathBuf>,
    /// Whether to drop the other members before the start.
    pub force_new_cluster: bool,
    /// Whether etcd served its v2 API, so that its directory may hold v2 keys that are in use.
    pub etcd_v2: bool,
    /// Limits on sizes, queues and timeouts.
    pub limits: Limits,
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
    /// The `initial-*` settings that are set.
    pub(super) initial_given: Vec<&'static str>,
    /// The settings that do not come from a default.
    pub(super) explicit: Vec<&'static str>,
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

/// A switch that only the translation of etcd's settings sets: the system's CAs replace a missing CA file.
pub(super) const CA_IS_OPTIONAL: &str = "ca-is-optional";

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

    /// The advertised peer URL, if `--initial-advertise-peer-urls` was set explicitly or port 0 was replaced.
    pub fn given_peer_url(&self) -> Option<&HttpUrl> {
        self.initial_given.contains(&ADVERTISE_PEER).then_some(&self.peer_url)
    }

    /// Replaces port 0 in the advertised URLs. `clients` and `peers` are the addresses that the listen URLs were bound
    /// to, in their order.
    pub fn advertise_bound_ports(&mut self, clients: &[SocketAddr], peers: &[SocketAddr]) {
        // With etcd's settings, URLs share sockets, and are advertised as given.
        if self.is_etcd {
            return;
        }
        for (url, bound) in self.advertise_client_urls.iter_mut().zip(clients) {
            if url.port() == 0 {
                *url = url.with_port(bound.port());
            }
        }
        for (url, bound) in self.listen_peer_urls.iter().zip(peers) {
            if url.port() == 0 && *url == self.peer_url {
                self.peer_url = url.with_port(bound.port());
                // The port differs at each start, so the member must announce it like a move.
                self.initial_given.push(ADVERTISE_PEER);
            }
        }
    }

    /// The TLS files for the metrics listener; `None` if it does not use TLS. Only etcd's needs client certificates.
    pub fn observer_tls(&self) -> Option<PortTls> {
        if !self.listeners().iter().any(|socket| socket.purpose == Purpose::Metrics && socket.accepts_tls) {
            return None;
        }
        let files = self.client_tls.clone();
        files.map(|files| PortTls { trusted_ca: files.trusted_ca.filter(|_| self.is_etcd), ..files })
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
        let listen_client_urls = listen_urls(layers, "listen-client-urls")?;
        let listen_metrics_urls = match layers.given("listen-metrics-urls") {
            Some(_) => listen_urls(layers, "listen-metrics-urls")?,
            None => Vec::new(),
        };
        let client_tls = client_tls(layers, listen_client_urls.iter().chain(&listen_metrics_urls))?;
        let listen_peer_urls = listen_urls(layers, "listen-peer-urls")?;
        no_shared_address([
            ("--listen-client-urls", &listen_client_urls),
            ("--listen-peer-urls", &listen_peer_urls),
            ("--listen-metrics-urls", &listen_metrics_urls),
        ])?;
        let advertise_client_urls = advertise_client_urls(layers, &listen_client_urls)?;
        same_scheme("--listen-client-urls", &listen_client_urls, &advertise_client_urls)?;
        let initial_cluster = initial_cluster(layers)?;
        let peer_url = peer_url(layers, &name, &listen_peer_urls, initial_cluster.as_ref())?;
        same_scheme("--listen-peer-urls", &listen_peer_urls, std::slice::from_ref(&peer_url))?;
        if !will_serve && peer_url.port() == 0 {
            let why = "a restore records the peer URL, which cannot have port 0: choose a port";
            return Err(layers.invalid("listen-peer-urls", why));
        }
        let members = initial_cluster.iter().flat_map(InitialCluster::values);
        let peer_urls = listen_peer_urls.iter().chain(members).filter(|_| will_serve);
        let peer_tls = peer_tls(layers, peer_urls)?;
        let initial_given = SETTINGS.iter().map(|setting| setting.name);
        let initial_given = initial_given
            .filter(|name| name.starts_with("initial-") && layers.given(name).is_some())
            .collect();
        Ok(Self {
            name,
            data_dir,
            listen_client_urls,
            client_tls,
            advertise_client_urls,
            allowed_hosts: allowed_hosts(layers)?,
            listen_metrics_urls,
            etcd_ports: EtcdPorts::default(),
            listen_peer_urls,
            peer_tls,
            peer_url,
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
            disable_auth: layers.is_on("disable-auth")?,
            notifies_systemd: true,
            etcd_version: etcd_version(layers)?,
            is_etcd: false,
            etcd_wal_dir: None,
            force_new_cluster: false,
            etcd_v2: false,
            limits: limits::from_layers(layers)?,
            max_connections: limits::count_or_auto(layers, "max-connections", 1, 1 << 20)?,
            client_threads: limits::count_or_auto(layers, "client-threads", 0, 256)?,
            feature_level: lograft_types::level::CURRENT,
            auto_finalize_ms: auto_finalize_ms(layers)?,
            initial_cluster,
            token: layers.text("initial-cluster-token").to_owned(),
            join_existing: one_of(layers, "initial-cluster-state", &[("new", false), ("existing", true)])?,
            initial_given,
            explicit: layers.explicit(),
        })
    }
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

const LEVELS: [(&str, LogLevel); 5] = [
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

fn listen_urls(layers: &Layers, name: &'static str) -> Result<Vec<HttpUrl>, ConfigError> {
    let mut urls = Vec::new();
    for text in layers.text(name).split(',') {
        let url = HttpUrl::parse(text).map_err(|message| layers.invalid(name, message))?;
        if url.socket_addr().is_none() {
            let message =
                format!("cannot listen on a host name: use this machine's IP address instead of {url}");
            return Err(layers.invalid(name, message));
        }
        if urls.contains(&url.with_tls(!url.is_tls())) {
            return Err(
                layers.invalid(name, format!("{url}: TLS and plaintext each need a port of their own"))
            );
        }
        if urls.contains(&url) {
            return Err(layers.invalid(name, format!("{url} is listed twice")));
        }
        urls.push(url);
    }
    Ok(urls)
}

fn no_shared_address(ports: [(&str, &[HttpUrl]); 3]) -> Result<(), ConfigError> {
    let clash = |one: &HttpUrl, other: &HttpUrl| {
        // Port 0 picks a free port, so it never conflicts. 0.0.0.0 includes every address.
        let same_port = one.port() == other.port() && one.port() != 0;
        same_port && (one.host() == other.host() || one.is_unspecified() || other.is_unspecified())
    };
    for (index, (flag, urls)) in ports.iter().enumerate() {
        for (other_flag, others) in &ports[index + 1..] {
            let shared = urls.iter().find(|url| others.iter().any(|other| clash(url, other)));
            if let Some(url) = shared {
                let port = url.port();
                let why = format!(
                    "{flag} and {other_flag} both use port {port}: give each of them a port of its own"
                );
                return Err(ConfigError::Contradiction(why));
            }
        }
    }
    Ok(())
}

fn advertise_client_urls(layers: &Layers, listen: &[HttpUrl]) -> Result<Vec<HttpUrl>, ConfigError> {
    const NAME: &str = "advertise-client-urls";
    if let Some(given) = layers.given(NAME) {
        let urls = given.text.split(',').map(parse_advertised_url);
        return urls.collect::<Result<_, _>>().map_err(|message| layers.invalid(NAME, message));
    }
    if let Some(url) = listen.iter().find(|url| url.is_wildcard()) {
        return Err(ConfigError::Contradiction(format!(
            "clients cannot connect to {url}, the wildcard address in --listen-client-urls: \
             give --advertise-client-urls http://HOST:PORT"
        )));
    }
    Ok(listen.to_vec())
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

/// Reads the client TLS files, which must be set if and only if a listen URL is `https://`.
fn client_tls<'a>(
    layers: &Layers,
    mut listen: impl Iterator<Item = &'a HttpUrl>,
) -> Result<Option<PortTls>, ConfigError> {
    let trusted_ca = file(layers, "trusted-ca-file");
    let requires_client_cert = layers.is_on("client-cert-auth")?;
    let policy = TlsPolicy::for_clients(layers)?;
    let crl = file(layers, "client-crl-file");
    let needs_ca = !layers.is_on(CA_IS_OPTIONAL)?;
    let uses_tls = listen.any(HttpUrl::is_tls);
    let wrong = match (file(layers, "cert-file"), file(layers, "key-file")) {
        (Some(_), Some(_)) if !uses_tls => {
            "--cert-file is given, but --listen-client-urls and --listen-metrics-urls have no https:// URL: add an \
             https://HOST:PORT URL to one of them"
        }
        (Some(_), Some(_)) if needs_ca && requires_client_cert && trusted_ca.is_none() => {
            "--client-cert-auth needs --trusted-ca-file: the CAs that verify client certificates"
        }
        (Some(cert), Some(key)) => {
            return Ok(Some(PortTls { crl, policy, ..PortTls::new(cert, key, trusted_ca) }));
        }
        (None, None) if uses_tls => {
            "a URL in --listen-client-urls or --listen-metrics-urls is https://, and TLS needs a certificate: give --cert-file and --key-file"
        }
        (None, None) if trusted_ca.is_some() || requires_client_cert => {
            "--trusted-ca-file and --client-cert-auth are for TLS: give --cert-file and --key-file, too"
        }
        (None, None) => return Ok(None),
        (Some(_), None) | (None, Some(_)) => "--cert-file and --key-file must be used together: give both",
    };
    Err(ConfigError::Contradiction(wrong.to_owned()))
}

/// Reads the peer TLS files. They may be set before any URL needs them, because a running cluster switches to
/// `https://` one node at a time.
fn peer_tls<'a>(
    layers: &Layers,
    mut urls: impl Iterator<Item = &'a HttpUrl>,
) -> Result<Option<PortTls>, ConfigError> {
    let needed = urls.any(HttpUrl::is_tls) || layers.is_on("peer-client-cert-auth")?;
    let files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"].map(|name| file(layers, name));
    let policy = TlsPolicy::for_peers(layers)?;
    let crl = file(layers, "peer-crl-file");
    let needs_ca = !layers.is_on(CA_IS_OPTIONAL)?;
    match files {
        [Some(cert), Some(key), trusted_ca] if trusted_ca.is_some() || !needs_ca => {
            Ok(Some(PortTls { crl, policy, ..PortTls::new(cert, key, trusted_ca) }))
        }
        [None, None, None] if !needed => Ok(None),
        _ => Err(ConfigError::Contradiction(
            "TLS between nodes (https://) needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file: give all \
             three"
                .to_owned(),
        )),
    }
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

/// Rejects advertising `http://` for a TLS-only listener. The reverse is allowed, because a proxy may terminate TLS.
fn same_scheme(flag: &str, listen: &[HttpUrl], advertised: &[HttpUrl]) -> Result<(), ConfigError> {
    match advertised.iter().find(|url| !url.is_tls() && listen.iter().all(HttpUrl::is_tls)) {
        None => Ok(()),
        Some(url) => Err(ConfigError::Contradiction(format!(
            "{url} is advertised, but {flag} has only https:// URLs: advertise an https:// URL instead"
        ))),
    }
}

fn timings(layers: &Layers) -> Result<Timings, ConfigError> {
    let ms = Duration::from_millis;
    let heartbeat_interval_ms = layers.milliseconds("heartbeat-interval", ms(10)..=ms(10_000))?;
    let election_timeout_ms = layers.milliseconds("election-timeout", ms(50)..=ms(50_000))?;
    if election_timeout_ms < 5 * heartbeat_interval_ms {
        return Err(ConfigError::Contradiction(format!(
            "--election-timeout {} is less than five times --heartbeat-interval {}: one late heartbeat could trigger an election; use at least {}",
            format_duration(ms(election_timeout_ms)),
            format_duration(ms(heartbeat_interval_ms)),
            format_duration(ms(5 * heartbeat_interval_ms))
        )));
    }
    Ok(Timings { heartbeat_interval_ms, election_timeout_ms })
}
