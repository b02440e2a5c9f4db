//! Translates etcd's settings into Lograft's, for `lograft etcd`.
//!
//! etcd accepts more than `lograft serve` does, so addresses, TLS and numbers have their own readers here, which warn
//! of likely mistakes. The other settings have the same names and syntax. `LOGRAFT_*` variables supply what etcd's
//! settings leave open.

mod input;
mod log_outputs;
mod members;
mod ports;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod url;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use lograft_node::config::limits::MIB;
use lograft_node::config::settings::{AutoCompaction, PermissionRules};
use lograft_storage::etcd_layout::Database;
use lograft_storage::{Directory, ETCD_SNAP_DIR, MEMBER_DIR};

use crate::layers::SettingValue;
use crate::server::file;
use crate::{ConfigError, HttpUrl, Layers, PeerPortExtras, Policies, ServerConfig, SettingSource};
use input::Input;
pub use log_outputs::LogOutput;
pub use members::member_name;
use table::Flag;
pub use table::{Effect, Row, TABLE};
use values::Values;

/// etcd's defaults, where Lograft's differ.
const DEFAULTS: &[(&str, &str)] = &[
    ("listen-client-urls", "http://localhost:2379"),
    ("listen-peer-urls", "http://localhost:2380"),
    ("initial-cluster-token", "etcd-cluster"),
    ("quota-backend-bytes", "2GiB"),
    ("max-request-bytes", "1536KiB"),
    ("watch-progress-notify-interval", "10m"),
    ("log-format", "json"),
    ("log-outputs", "default"),
    ("allow-plaintext-auth", "true"),
    ("enable-lease-checkpoint", "false"),
    ("distributed-tracing-address", "localhost:4317"),
    // etcd has no such limits.
    ("max-watches", "1000000"),
    ("max-leases", "1000000"),
];

const FEATURE_GATES: &str = "feature-gates";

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
    let Input { given, mut warnings } = Input::read(arguments, env)?;
    let Classified { mut mapped, ignored, first_start_error } = classify(given.into_values())?;
    mapped.check_file_names()?;
    let values = Values::take(&mut mapped, &mut warnings)?;

    let mut layers = Layers::load(&[], &|name| env.get(name).map(Into::into))?;
    layers.given.extend(mapped.given);
    for (name, text) in DEFAULTS {
        let default = SettingValue { text: (*text).to_owned(), origin: SettingSource::Default };
        layers.given.entry(name).or_insert(default);
    }

    let mut translator = Translator { layers: &layers, warnings };
    let config = translator.configure(values, first_start_error)?;
    let log_outputs = translator.log_outputs()?;
    Ok(Translation { config, log_outputs, ignored, warnings: translator.warnings })
}

/// The given settings, by their effect.
#[derive(Default)]
struct Classified {
    /// The settings that have an effect, by Lograft's names.
    mapped: Layers,
    ignored: Vec<&'static str>,
    /// The error for an unsupported setting that etcd ignores once the member has data.
    first_start_error: Option<ConfigError>,
}

fn classify(given: impl Iterator<Item = (Flag, SettingValue)>) -> Result<Classified, ConfigError> {
    let mut classified = Classified::default();
    for (flag, mut value) in given.filter(|(_, value)| !value.text.is_empty()) {
        let invalid =
            |message| ConfigError::Invalid { setting: flag.name, origin: value.origin.clone(), message };
        if flag.is_boolean {
            value.text = boolean(&value.text).map_err(invalid)?.to_string();
        }
        let has_known_gate = flag.name == FEATURE_GATES && enables_lease_checkpoints(&value.text);
        match flag.row.effect {
            Effect::Ignored if !has_known_gate => classified.ignored.push(flag.name),
            Effect::Mapped | Effect::Ignored => {
                classified.mapped.given.insert(flag.setting(), value);
            }
            Effect::Unsupported(default) if value.text == default => {}
            Effect::Unsupported(_) => {
                let error = invalid(format!("not supported by Lograft: {}", flag.row.note));
                if !flag.is_for_first_start() {
                    return Err(error);
                }
                classified.first_start_error = Some(error);
                classified.ignored.push(flag.name);
            }
        }
    }
    Ok(classified)
}

/// Reads the merged settings, including those that only etcd has, and collects warnings.
struct Translator<'a> {
    layers: &'a Layers,
    warnings: Vec<String>,
}

impl Translator<'_> {
    /// Fails with `first_start_error` unless the data directory already belongs to a member.
    fn configure(
        &mut self,
        values: Values,
        first_start_error: Option<ConfigError>,
    ) -> Result<ServerConfig, ConfigError> {
        let layers = self.layers;
        let data_dir = self.member_dir()?;
        let stored =
            Directory::open_for_inspection(&data_dir).ok().and_then(|directory| directory.meta().cloned());
        let stored_name = stored.filter(|meta| !meta.state.is_joining()).map(|meta| meta.name);
        // A takeover is a restart too.
        let is_restart = stored_name.is_some() || data_dir.join(ETCD_SNAP_DIR).exists();
        if let (Some(error), false) = (first_start_error, is_restart) {
            return Err(error);
        }

        let name = self.name(stored_name);
        let network = self.network(&name, is_restart)?;
        let mut config = ServerConfig::new(layers, name, data_dir, network)?;
        config.etcd_wal_dir = file(layers, "wal-dir");
        config.force_new_cluster = layers.is_on("force-new-cluster")?;
        config.etcd_v2 = layers.is_on("enable-v2")?;
        if config.etcd_v2 {
            self.warnings.push("--enable-v2: the v2 API is not served, so clients must use v3".to_owned());
        }
        if layers.is_on("enable-distributed-tracing")? {
            const ADDRESS: &str = "distributed-tracing-address";
            let collector = HttpUrl::parse(&format!("http://{}", layers.text(ADDRESS)));
            config.otlp_endpoint = Some(collector.map_err(|why| layers.invalid(ADDRESS, why))?);
        }
        config.settings.keeps_lease_deadlines |= enables_lease_checkpoints(layers.text(FEATURE_GATES));
        // With a limit of its own, the longest value must fit into a request together with the longest key.
        if !config.is_set("max-key-bytes") && !config.is_set("max-value-bytes") {
            config.limits.max_key_bytes = MIB;
        }

        let has_retention = values.has_retention || config.is_set("auto-compaction-retention");
        values.apply(&mut config);
        choose_policies(&mut config, has_retention);
        config.validated(layers)
    }

    /// etcd's data directory.
    fn data_dir(&self) -> PathBuf {
        let default = || format!("{}.etcd", self.layers.text("name")).into();
        file(self.layers, "data-dir").unwrap_or_else(default)
    }

    /// The directory of Lograft's files: the subdirectory `member`, unless `lograft serve` has used the directory.
    fn member_dir(&self) -> Result<PathBuf, ConfigError> {
        let dir = self.data_dir();
        let member_dir = dir.join(MEMBER_DIR);
        if !Directory::has_data(&dir) {
            return Ok(member_dir);
        }
        if Directory::has_data(&member_dir) || Database::find(&member_dir) == Database::Etcd {
            let why = "both it and its subdirectory `member` hold data: move the older files away";
            return Err(self.layers.invalid("data-dir", why));
        }
        Ok(dir)
    }
}

/// Selects the behaviors that etcd's clients, installers and monitors count on.
fn choose_policies(config: &mut ServerConfig, has_retention: bool) {
    config.policies = Policies {
        bootstraps_by_majority: true,
        replaces_etcd_files: true,
        exits_cleanly_if_removed: true,
        exports_etcd_metrics: true,
        binds_both_ip_versions: true,
        restricts_metrics_port: true,
        serves_programs_under_any_host: true,
        tolerates_unusable_certificates: true,
        peer_port_extras: peer_port_extras(config),
    };
    config.settings.initial_permission_rules = PermissionRules::Etcd;
    config.api.has_public_metrics = true;
    config.api.has_strict_readiness = true;
    // etcd keeps a history that no client compacts on its disk. Here it would fill the memory.
    if !has_retention {
        config.settings.auto_compaction = Some(AutoCompaction::AtLeast(24 * 3_600_000));
    }
}

/// Milvus's start script runs etcdctl with the peer URLs. That must not bypass the TLS of either port, nor expose a
/// store that only local clients can reach.
fn peer_port_extras(config: &ServerConfig) -> PeerPortExtras {
    let has_tls = config.client_tls.is_some() || config.peer_tls.is_some();
    let is_local = |urls: &[HttpUrl]| urls.iter().all(HttpUrl::is_loopback);
    let would_expose = is_local(&config.listen_client_urls) && !is_local(&config.listen_peer_urls);
    if has_tls || would_expose { PeerPortExtras::Documents } else { PeerPortExtras::DocumentsAndApi }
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
