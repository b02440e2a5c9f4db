//! For `testing/fuzz-targets`: any bytes as the configuration of a node.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use lograft_kv::Command;
use lograft_node::config::limits::{LARGEST_COMMAND_BYTES, Limits, MAX_PEER_MESSAGE_BYTES};

use super::settings::Kind;
use super::{ConfigError, HttpUrl, Layers, SETTINGS, ServerConfig, StoredIdentity, render};

const FILE: &str = "lograft.toml";

/// Fuzz target. The input is lines of `--name=value` and `NAME=value`, an empty line, and a configuration file.
///
/// The input must be accepted or rejected with a one-line error. An accepted configuration must satisfy the invariants
/// of [`ServerConfig`], and survive a round trip through its printed form.
pub fn config(bytes: &[u8]) -> &'static str {
    let at = bytes.windows(2).position(|window| window == b"\n\n");
    let (head, file) = at.map_or((bytes, None), |at| (&bytes[..at], Some(&bytes[at + 2..])));
    let Ok(file) = file.map(str::from_utf8).transpose() else { return "no layers" };
    let mut flags = Vec::new();
    let mut env = BTreeMap::new();
    for line in head.split(|byte| *byte == b'\n') {
        let at = line.iter().position(|byte| *byte == b'=').unwrap_or(line.len());
        let name = &line[..at];
        let value = line.get(at + 1..).unwrap_or_default();
        match (name.strip_prefix(b"--"), str::from_utf8(name), str::from_utf8(value)) {
            (Some(_), Ok(name), Ok(value)) => flags.push((name[2..].to_owned(), value.to_owned())),
            (None, Ok(name), _) => {
                let value = std::ffi::OsStr::from_bytes(value);
                env.insert(name.to_owned(), value.to_owned());
            }
            _ => {}
        }
    }
    let env = |name: &str| -> Option<OsString> { env.get(name).cloned() };
    match Layers::merge(&flags, &env, file.map(|text| (Path::new(FILE), text))) {
        Ok(layers) => check_layers(&layers),
        Err(error) => {
            assert_one_line(&error);
            "no layers"
        }
    }
}

fn assert_one_line(error: &ConfigError) {
    let message = error.to_string();
    assert!(!message.contains('\n'), "one line: {message:?}");
}

/// Checks the invariants of merged settings.
fn check_layers(layers: &Layers) -> &'static str {
    let configured = ServerConfig::from_layers(layers);
    let again = read_back(layers, configured.as_ref().ok());
    let config = match configured {
        Ok(config) => config,
        Err(error) => {
            assert_one_line(&error);
            return "refused";
        }
    };
    let printed = ServerConfig::from_layers(&again).expect("the printed configuration is valid");
    assert_eq!((printed.limits, printed.timings), (config.limits, config.timings));
    assert_eq!((printed.settings, printed.api), (config.settings, config.api));
    assert_eq!(printed.peer_url, config.peer_url);
    assert_invariants(&config);
    "configured"
}

/// Prints settings and reads them back: they must stay the same.
pub(super) fn read_back(layers: &Layers, config: Option<&ServerConfig>) -> Layers {
    let text = render(layers, config);
    let again = Layers::merge(&[], &|_| None, Some((Path::new(FILE), &text)));
    let again =
        again.unwrap_or_else(|error| panic!("cannot parse the printed configuration: {error}\n{text}"));
    for setting in SETTINGS {
        let original = layers.given(setting.name);
        let found = again.given(setting.name);
        let Some((original, found)) = original.zip(found) else {
            assert!(original.is_none(), "{} is lost", setting.name);
            continue;
        };
        let original = normalize(setting.kind, &original.text);
        let found = normalize(setting.kind, &found.text);
        assert_eq!(found, original, "{}", setting.name);
    }
    again
}

/// Removes differences that printing may introduce: spaces around list items, and leading zeros of numbers.
fn normalize(kind: Kind, text: &str) -> Vec<String> {
    match kind {
        Kind::Switch => vec![text.to_owned()],
        Kind::List => text.split(',').map(|item| item.trim().to_owned()).collect(),
        Kind::Number if text.bytes().all(|byte| byte.is_ascii_digit()) => {
            vec![text.trim_start_matches('0').to_owned()]
        }
        // 100 is printed as 100ms. A number that does not fit an i64 is printed as it is.
        Kind::Milliseconds => {
            let bare = text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse::<i64>().ok());
            let ms = bare.flatten().and_then(|ms| u64::try_from(ms).ok());
            let spelled = ms.map(|ms| humantime::format_duration(Duration::from_millis(ms)).to_string());
            vec![spelled.unwrap_or_else(|| text.to_owned())]
        }
        Kind::Number | Kind::Text | Kind::Duration => vec![text.to_owned()],
    }
}

/// A request fits into the queue of waiting requests, and entries fit into the messages between peers: the receiver
/// would refuse a larger message, and the sender would repeat it forever.
pub(super) fn assert_limits_fit(limits: &Limits) {
    let set = limits.max_key_bytes + limits.max_value_bytes;
    assert!(limits.max_value_bytes <= limits.max_request_bytes && set <= limits.max_pending_bytes);
    let entry = Command::max_encoded_bytes(limits.max_key_bytes, limits.max_value_bytes);
    assert!(entry <= LARGEST_COMMAND_BYTES && LARGEST_COMMAND_BYTES < MAX_PEER_MESSAGE_BYTES);
}

/// Checks the invariants of [`ServerConfig`], and the identity that follows from it.
fn assert_invariants(config: &ServerConfig) {
    assert!(config.timings.election_timeout_ms >= 5 * config.timings.heartbeat_interval_ms);
    for urls in [&config.listen_client_urls, &config.listen_peer_urls, &config.advertise_client_urls] {
        assert!(!urls.is_empty());
        for url in urls {
            assert_eq!(HttpUrl::parse(&url.to_string()).as_ref(), Ok(url), "a URL is spelled in one way");
        }
    }
    assert!(
        config
            .listen_client_urls
            .iter()
            .chain(&config.listen_peer_urls)
            .all(|url| url.socket_addr().is_some())
    );
    assert!(HttpUrl::parse(&config.peer_url).is_ok_and(|url| !url.is_wildcard()));
    assert_limits_fit(&config.limits);
    match config.bootstrap_identity(7) {
        Ok(bootstrapped) => {
            assert!(bootstrapped.members.iter().any(|member| member.id == bootstrapped.identity.node));
            let existing = StoredIdentity {
                identity: bootstrapped.identity,
                name: &config.name,
                cluster_token: Some(config.cluster_token()),
                is_first: true,
                members: &bootstrapped.members,
            };
            assert_eq!(
                config.reconcile(&existing).expect("the stored identity matches the configuration"),
                None
            );
        }
        Err(error) => assert_one_line(&error),
    }
}

#[cfg(test)]
#[test]
fn corpus() {
    lograft_fuzz_helpers::play("config", config, &["configured", "refused", "no layers"]);
}
