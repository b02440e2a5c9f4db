//! The merged configuration as TOML, for `lograft config`.

use std::time::Duration;

use humantime::format_duration;
use lograft_types::secret;

use super::layers::Layers;
use super::server::ServerConfig;
use super::settings::{Kind, SETTINGS, Setting};

/// Renders the merged configuration as a valid TOML configuration file, with each value's source in a comment. If
/// `config` is given, defaults derived from other settings are shown as comments too.
pub fn render(layers: &Layers, config: Option<&ServerConfig>) -> String {
    let group = |settings: &[Setting]| {
        let lines: Vec<_> = settings.iter().map(|setting| line(layers, config, setting)).collect();
        format!("# {}\n{}\n", settings[0].group, lines.join("\n"))
    };
    SETTINGS.chunk_by(|one, next| one.group == next.group).map(group).collect::<Vec<_>>().join("\n")
}

fn line(layers: &Layers, config: Option<&ServerConfig>, setting: &Setting) -> String {
    let name = setting.name;
    if let Some(given) = layers.given(name) {
        // Only an invalid setting can hold a secret, such as a URL with a password.
        let text = if config.is_some() { given.text.clone() } else { secret::redact(&given.text) };
        return format!("{name} = {}  # {}", value(setting.kind, &text), given.origin);
    }
    match (config.and_then(|config| derived(layers, config, name)), setting.default) {
        (Some(text), _) => {
            format!("# {name} = {}  # default, derived from other settings", value(setting.kind, &text))
        }
        (None, Some(default)) => format!("{name} = {}  # default", value(setting.kind, default)),
        (None, None) => format!("# {name} is not set"),
    }
}

/// The value of a setting whose default depends on other settings.
fn derived(layers: &Layers, config: &ServerConfig, name: &str) -> Option<String> {
    let from_request_limit = |bytes: usize| layers.given("max-request-bytes").map(|_| bytes.to_string());
    match name {
        "max-value-bytes" => from_request_limit(config.limits.max_value_bytes),
        "max-pending-bytes" => from_request_limit(config.limits.max_pending_bytes),
        "data-dir" => Some(config.data_dir.display().to_string()),
        "advertise-client-urls" => {
            let urls: Vec<String> = config.advertise_client_urls.iter().map(ToString::to_string).collect();
            Some(urls.join(","))
        }
        "initial-advertise-peer-urls" => Some(config.peer_url.clone()),
        "initial-cluster" => Some(format!("{}={}", config.name, config.peer_url)),
        _ => None,
    }
}

fn value(kind: Kind, text: &str) -> String {
    let quote = |text: &str| toml::Value::String(text.to_owned()).to_string();
    match kind {
        Kind::Number => integer(text).map_or_else(|| quote(text), |number| number.to_string()),
        Kind::Switch if matches!(text, "true" | "false") => text.to_owned(),
        Kind::Text | Kind::Duration | Kind::Switch => quote(text),
        Kind::Milliseconds => integer(text)
            .and_then(|ms| u64::try_from(ms).ok())
            .map_or_else(|| quote(text), |ms| quote(&format_duration(Duration::from_millis(ms)).to_string())),
        Kind::List => {
            let items: Vec<String> = text.split(',').map(|item| quote(item.trim())).collect();
            format!("[{}]", items.join(", "))
        }
    }
}

/// Parses `text` as a TOML integer (an i64). Returns `None` for a size such as 1MiB, which stays a string.
fn integer(text: &str) -> Option<i64> {
    text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?
}
