//! Translates etcd's settings into Lograft's, for `lograft etcd`.
//!
//! The result passes the same validation as the settings of `lograft serve`. Where that is stricter than etcd, the
//! translation repairs the input and warns. `LOGRAFT_*` variables supply the settings that etcd's leave open.

mod input;
mod log_outputs;
mod ports;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use lograft_storage::etcd_layout::Database;
use lograft_storage::{Directory, ETCD_SNAP_DIR, MEMBER_DIR};

use crate::cluster::ADVERTISE_PEER;
use crate::layers::SettingValue;
use crate::{ConfigError, HttpUrl, Layers, Origin, ServerConfig, parse_duration};
use input::Input;
pub use log_outputs::LogOutput;
use ports::ClientPorts;
use table::Flag;
pub use table::{Effect, Row, TABLE};
pub use values::member_name;

/// etcd's defaults, where Lograft's differ. The value 0 selects them too.
const DEFAULTS: [(&str, &str); 9] = [
    ("listen-client-urls", "http://localhost:2379"),
    ("listen-peer-urls", "http://localhost:2380"),
    ("initial-cluster-token", "etcd-cluster"),
    ("quota-backend-bytes", "2GiB"),
    ("max-request-bytes", "1536KiB"),
    ("snapshot-count", "100000"),
    ("watch-progress-notify-interval", "10m"),
    ("log-format", "json"),
    ("allowed-host", "*"),
];

/// A node's configuration, translated from etcd's settings.
#[derive(Debug)]
pub struct Translation {
    /// The validated configuration.
    pub config: ServerConfig,
    /// Where the diagnostic log goes; empty to discard it.
    pub log_outputs: BTreeSet<LogOutput>,
    /// The given settings that have no effect.
    pub ignored: Vec<&'static str>,
    /// Likely mistakes that etcd accepts too.
    pub warnings: Vec<String>,
}

/// Returns the variables in `env` that would configure etcd.
pub fn variables(env: &BTreeMap<String, String>) -> Vec<String> {
    Flag::all()
        .map(Flag::variable)
        .filter(|name| env.get(name).is_some_and(|value| !value.is_empty()))
        .collect()
}

/// Translates etcd's `arguments`, the variables in `env`, and the YAML file that one of the two names.
///
/// # Errors
/// Fails if a setting is unknown, unsupported or invalid.
pub fn translate(arguments: &[String], env: &BTreeMap<String, String>) -> Result<Translation, ConfigError> {
    let Input { given, warnings } = Input::read(arguments, env)?;
    let layers = Layers::load(&[], &|name| env.get(name).map(Into::into))?;
    let (mut translator, mut ignored) = (Translator { layers, warnings }, Vec::new());
    let mut first_start_only = Vec::new();
    for (flag, mut value) in given.into_values().filter(|(_, value)| !value.text.is_empty()) {
        let invalid =
            |message| ConfigError::Invalid { setting: flag.name, origin: value.origin.clone(), message };
        if flag.is_boolean {
            value.text = boolean(&value.text).map_err(invalid)?.to_string();
        }
        match flag.row.effect {
            Effect::Mapped => translator.map(flag.name.trim_start_matches("experimental-"), value),
            Effect::Ignored if flag.name == "feature-gates" && enables_lease_checkpoints(&value.text) => {
                translator.set("enable-lease-checkpoint", "true");
            }
            Effect::Ignored => ignored.push(flag.name),
            Effect::Unsupported(default) if value.text == default => {}
            Effect::Unsupported(_) => {
                let error = invalid(format!("not supported by Lograft: {}", flag.row.note));
                if !flag.is_for_first_start() {
                    return Err(error);
                }
                first_start_only.push(error);
                ignored.push(flag.name);
            }
        }
    }
    let config = translator.configure(first_start_only.pop())?;
    let log_outputs = translator.log_outputs()?;
    Ok(Translation { config, log_outputs, ignored, warnings: translator.warnings })
}

/// Holds the mapped settings, including those that only etcd has.
struct Translator {
    layers: Layers,
    warnings: Vec<String>,
}

impl Translator {
    /// Gives one setting Lograft's name and spelling.
    fn map(&mut self, name: &'static str, SettingValue { text, origin }: SettingValue) {
        let name = match name {
            "warning-apply-duration" => "slow-request",
            "log-output" => "log-outputs",
            name => name,
        };
        let text = self.fit_integer(name, text);
        let text = match (name, text.as_str()) {
            (_, "0" | "0s") if name == "slow-request" || DEFAULTS.iter().any(|(known, _)| *known == name) => {
                return;
            }
            ("quota-backend-bytes", _) if text.starts_with('-') => "0".to_owned(),
            ("log-level", "dpanic" | "panic" | "fatal") => "error".to_owned(),
            ("log-level", _) => text.to_ascii_lowercase(),
            // In YAML, a duration is a number of nanoseconds.
            ("slow-request" | "watch-progress-notify-interval", _) if text.parse::<i64>().is_ok() => {
                text + "ns"
            }
            _ => text,
        };
        self.layers.given.insert(name, SettingValue { text, origin });
    }

    /// Raises the defaults of the limits that etcd does not have.
    fn lift_limits(&mut self) {
        self.default("large-transactions", "true");
        self.default("max-watches", "1000000");
        self.default("max-leases", "1000000");
        // With a limit of its own, the longest value must fit into a request together with the longest key.
        if self.layers.given("max-value-bytes").is_none() {
            self.default("max-key-bytes", "1MiB");
        }
    }

    /// Fails with `first_start_error` unless the data directory already belongs to a member.
    fn configure(&mut self, first_start_error: Option<ConfigError>) -> Result<ServerConfig, ConfigError> {
        self.lift_limits();
        self.default("enable-lease-checkpoint", "false");
        for (name, default) in DEFAULTS {
            self.default(name, default);
        }
        self.auth_token()?;
        self.default("allow-plaintext-auth", "true");
        if self.layers.is_on("debug")? {
            self.set("log-level", "debug");
        }
        if self.layers.is_on("enable-distributed-tracing")? {
            self.default("distributed-tracing-address", "localhost:4317");
            self.set("otlp-endpoint", &format!("http://{}", self.layers.text("distributed-tracing-address")));
        }
        self.default("data-dir", &format!("{}.etcd", self.layers.text("name")));
        self.fit_name();
        self.fit_durations();
        let refuses_txns = self.layers.text("max-txn-ops") == "0";
        if refuses_txns {
            self.warnings.push("--max-txn-ops: as in etcd, 0 allows only empty transactions".to_owned());
            self.set("max-txn-ops", "1");
        }
        let dir = Path::new(self.layers.text("data-dir"));
        let member_dir = dir.join(MEMBER_DIR);
        let has_member_data =
            Directory::has_data(&member_dir) || Database::find(&member_dir) == Database::Etcd;
        if Directory::has_data(dir) && has_member_data {
            return Err(self.layers.invalid(
                "data-dir",
                "both it and its subdirectory `member` hold data: move the older files away",
            ));
        }
        let data_dir = if Directory::has_data(dir) { dir.to_owned() } else { member_dir };
        let ports = self.client_urls()?;
        let stored =
            Directory::open_for_inspection(&data_dir).ok().and_then(|directory| directory.meta().cloned());
        let stored = stored.filter(|meta| !meta.state.is_joining()).map(|meta| meta.name);
        // A takeover is a restart too.
        let has_etcd_run = data_dir.join(ETCD_SNAP_DIR).exists();
        if let Some(error) = first_start_error
            && stored.is_none()
            && !has_etcd_run
        {
            return Err(error);
        }
        self.peer_urls(stored.or_else(|| has_etcd_run.then(|| self.layers.text("name").to_owned())))?;
        let mut config = ServerConfig {
            data_dir,
            listen_client_urls: ports.clients,
            listen_metrics_urls: ports.metrics,
            advertise_client_urls: ports.advertised,
            etcd_ports: ports.rest,
            is_etcd: true,
            etcd_wal_dir: self.layers.given("wal-dir").map(|_| self.layers.text("wal-dir").into()),
            force_new_cluster: self.layers.is_on("force-new-cluster")?,
            etcd_v2: self.layers.is_on("enable-v2")?,
            ..ServerConfig::from_layers(&self.layers)?
        };
        if config.etcd_v2 {
            self.warnings.push("--enable-v2: the v2 API is not served, so clients must use v3".to_owned());
        }
        config.limits.etcd_rules = true;
        config.limits.refuses_etcd_txns = refuses_txns;
        config.limits.is_auth_token_ttl_fixed = self.layers.text("auth-token").starts_with("jwt,");
        // Installers count on a new voter as soon as it serves.
        config.limits.promote_after_ms = 0;
        self.complete_tls(&mut config)?;
        Ok(config)
    }

    /// Clients cannot tell a JWT that the server has signed from a login's token, which is valid on every member too.
    fn auth_token(&mut self) -> Result<(), ConfigError> {
        let text = self.layers.text("auth-token").to_owned();
        let option =
            |name| text.strip_prefix("jwt,")?.split(',').find_map(|option| option.strip_prefix(name));
        if ["", "simple"].contains(&text.as_str()) || text.starts_with("simple,") {
            match self.layers.text("auth-token-ttl").parse::<u64>() {
                Ok(0) => self.set("auth-token-ttl", "300"),
                Ok(ttl_s) if ttl_s > u64::from(u32::MAX) => self.set("auth-token-ttl", &u32::MAX.to_string()),
                Ok(_) | Err(_) => {}
            }
            return Ok(());
        }
        if !option("priv-key=").is_some_and(|key| Path::new(key).is_file()) {
            let why =
                "tokens that others sign are not supported: use `simple`, or `jwt` with a priv-key file";
            return Err(self.layers.invalid("auth-token", why));
        }
        let ttl = option("ttl=").filter(|ttl| !["", "0"].contains(ttl)).unwrap_or("0s");
        let ttl = parse_duration(ttl, Duration::ZERO..=Duration::MAX)
            .map_err(|why| self.layers.invalid("auth-token", why))?;
        let ttl = if ttl.is_zero() { Duration::from_secs(300) } else { ttl };
        self.set("auth-token-ttl", &ttl.as_secs().clamp(1, u32::MAX.into()).to_string());
        self.warnings.push("--auth-token: tokens are not JWTs, and only the ttl applies".to_owned());
        Ok(())
    }

    fn client_urls(&mut self) -> Result<ClientPorts, ConfigError> {
        let ports = self.client_ports()?;
        let listen = [self.urls("listen-client-urls")?, self.urls("listen-metrics-urls")?].concat();
        self.client_tls(&listen)?;
        Ok(ports)
    }

    /// Moves this node's peer URL into `--initial-cluster`. From there it does not overrule a MemberUpdate at the next
    /// start, as `serve`'s own flag would.
    fn peer_urls(&mut self, stored_name: Option<String>) -> Result<(), ConfigError> {
        const CLUSTER: &str = "initial-cluster";
        let (name, mut used) = (self.layers.text("name").to_owned(), self.listen("listen-peer-urls")?);
        let mut members = BTreeMap::new();
        // A member that has not started yet is listed without a name.
        for item in self
            .layers
            .text(CLUSTER)
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty() && !item.starts_with('='))
        {
            let (member, url) = item
                .split_once('=')
                .ok_or_else(|| self.layers.invalid(CLUSTER, format!("{item:?} is not NAME=URL")))?;
            let url = parse_url(CLUSTER, url).map_err(|message| self.layers.invalid(CLUSTER, message))?;
            let member = member_name(member);
            let first = members.remove(&member).into_iter().fold(url, HttpUrl::min);
            members.insert(member, first);
        }
        let advertised = self.urls(ADVERTISE_PEER)?.into_iter().min();
        self.layers.given.remove(ADVERTISE_PEER);
        if let Some((own, listed)) =
            advertised.as_ref().zip(members.get(&name)).filter(|(own, listed)| own != listed)
        {
            self.warnings.push(format!("--{ADVERTISE_PEER} is {own}, but --{CLUSTER} has {name}={listed}"));
        }
        // On a restart, etcd takes neither the members nor its own identity from the flags.
        if (members.is_empty() || stored_name.is_some())
            && let Some(own) = advertised.or(members.remove(&name)).or_else(|| used.first().cloned())
        {
            if let Some(stored) = stored_name.filter(|stored| *stored != name) {
                self.warnings.push(format!(
                    "--name is {name}, but the data directory belongs to {stored}, which keeps its name"
                ));
                self.set("name", &stored);
            }
            members.retain(|_, url| *url != own);
            members.insert(self.layers.text("name").to_owned(), own);
        }
        for url in members.values_mut().filter(|url| url.is_unspecified()) {
            self.warnings.push(format!(
                "members on other hosts cannot dial the peer URL {url}: set --{ADVERTISE_PEER}"
            ));
            let local = HttpUrl::parse("http://127.0.0.1:2380")
                .expect("the URL should be valid")
                .with_tls(url.is_tls());
            *url = if url.port() == 0 { local } else { local.with_port(url.port()) };
        }
        self.set(
            CLUSTER,
            &members.iter().map(|(name, url)| format!("{name}={url}")).collect::<Vec<_>>().join(","),
        );
        used.extend(members.into_values());
        self.peer_tls(&used)
    }

    /// Normalizes a list of listen URLs, and returns it.
    fn listen(&mut self, name: &'static str) -> Result<Vec<HttpUrl>, ConfigError> {
        let mut urls = self.urls(name)?;
        let mut seen = BTreeSet::new();
        urls.retain(|url| seen.insert(url.clone()));
        if !urls.is_empty() {
            self.set(name, &urls.iter().map(HttpUrl::to_string).collect::<Vec<_>>().join(","));
        }
        Ok(urls)
    }

    fn urls(&self, name: &'static str) -> Result<Vec<HttpUrl>, ConfigError> {
        let urls = self.layers.text(name).split(',').filter(|url| !url.trim().is_empty());
        urls.map(|url| parse_url(name, url).map_err(|message| self.layers.invalid(name, message))).collect()
    }

    fn default(&mut self, name: &'static str, text: &str) -> &mut SettingValue {
        self.layers
            .given
            .entry(name)
            .or_insert_with(|| SettingValue { text: text.to_owned(), origin: Origin::Default })
    }

    /// Replaces a value, but not its origin, so that errors name what the operator has written.
    fn set(&mut self, name: &'static str, text: &str) {
        text.clone_into(&mut self.default(name, "").text);
    }
}

/// Reads a URL of `setting`. Also accepts an empty host or port, and an IPv4 address in brackets, as Go does.
fn parse_url(setting: &str, text: &str) -> Result<HttpUrl, String> {
    if text.ends_with(':') {
        // Go listens on any free port, and dials that of the scheme.
        let url = parse_url(setting, &format!("{text}0"))?;
        let default_port = if url.is_tls() { 443 } else { 80 };
        return Ok(if setting.starts_with("listen-") { url } else { url.with_port(default_port) });
    }
    let is_ipv4 = text.split(['[', ']']).nth(1).is_some_and(|host| host.parse::<Ipv4Addr>().is_ok());
    HttpUrl::parse(&if is_ipv4 { text.replace(['[', ']'], "") } else { text.replace("://:", "://0.0.0.0:") })
}

fn enables_lease_checkpoints(feature_gates: &str) -> bool {
    let mut gates = feature_gates.split(',').filter_map(|gate| gate.split_once('='));
    gates.any(|(name, value)| name.trim() == "LeaseCheckpoint" && boolean(value.trim()) == Ok(true))
}

/// Reads the spellings of Go and of YAML 1.1.
fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Ok(true),
        "0" | "f" | "false" | "n" | "no" | "off" => Ok(false),
        _ => Err(format!("{text:?} is neither true nor false")),
    }
}
