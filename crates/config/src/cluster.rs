//! Parses `--initial-cluster`, and checks it against this node's other settings.

use lograft_types::{check_name, parse_advertised_url};
use std::collections::BTreeMap;

use super::HttpUrl;
use super::error::ConfigError;
use super::layers::Layers;

/// Maps each initial member's name to its peer URL.
pub(super) type InitialCluster = BTreeMap<String, HttpUrl>;

/// Parses `--initial-cluster`. `None` means a single-node cluster.
pub(super) fn initial_cluster(layers: &Layers) -> Result<Option<InitialCluster>, ConfigError> {
    const NAME: &str = "initial-cluster";
    let Some(given) = layers.given(NAME) else { return Ok(None) };
    parse_members(&given.text).map(Some).map_err(|message| layers.invalid(NAME, message))
}

/// Parses a list such as `n1=http://10.0.0.1:2380,n2=…`, and returns the peer URL of each name.
///
/// # Errors
/// Fails if a name or a URL is invalid, or is listed twice.
pub fn parse_members(text: &str) -> Result<BTreeMap<String, HttpUrl>, String> {
    let mut members = InitialCluster::new();
    for item in text.split(',').map(str::trim) {
        let Some((name, url)) = item.split_once('=') else {
            return Err(format!("{item:?} is not NAME=URL: write n1=http://10.0.0.1:2380,n2=…"));
        };
        check_name(name)?;
        add_member(&mut members, name, parse_advertised_url(url)?)?;
    }
    Ok(members)
}

/// Adds a member, unless its name or its URL is taken.
pub(super) fn add_member(members: &mut InitialCluster, name: &str, url: HttpUrl) -> Result<(), String> {
    if let Some((other, _)) = members.iter().find(|(_, known)| **known == url) {
        return Err(format!("{other} and {name} have the same URL {url}: each member needs its own"));
    }
    match members.insert(name.to_owned(), url) {
        Some(_) => Err(format!("{name} is listed twice: list each member once, with one URL")),
        None => Ok(()),
    }
}

/// Returns this node's entry in `--initial-cluster`.
pub(super) fn listed_url<'a, U>(cluster: &'a BTreeMap<String, U>, name: &str) -> Result<&'a U, ConfigError> {
    cluster.get(name).ok_or_else(|| {
        let names = cluster.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        ConfigError::Contradiction(format!(
            "--name {name} is not in --initial-cluster (which has {names}): add it, or give this node one of these names"
        ))
    })
}

/// The name of the setting for this node's advertised peer URL.
pub(super) const ADVERTISE_PEER: &str = "initial-advertise-peer-urls";

/// Determines this node's advertised peer URL, which must match its entry in `--initial-cluster`.
pub(super) fn peer_url(
    layers: &Layers,
    name: &str,
    listen: &[HttpUrl],
    cluster: Option<&InitialCluster>,
) -> Result<HttpUrl, ConfigError> {
    let own = match layers.given(ADVERTISE_PEER) {
        Some(given) if given.text.contains(',') => {
            return Err(layers.invalid(
                ADVERTISE_PEER,
                "several URLs are given, but a node has one peer URL: give just one",
            ));
        }
        Some(given) => {
            let url = parse_advertised_url(&given.text);
            Some(url.map_err(|message| layers.invalid(ADVERTISE_PEER, message))?)
        }
        None => None,
    };
    let listed = cluster.map(|cluster| listed_url(cluster, name)).transpose()?;
    match (own, listed) {
        (Some(own), Some(listed)) if own != *listed => Err(ConfigError::Contradiction(format!(
            "--initial-advertise-peer-urls is {own}, but --initial-cluster has {name}={listed}: make them equal"
        ))),
        (Some(own), _) => Ok(own),
        (None, Some(listed)) => Ok(listed.clone()),
        (None, None) => {
            match listen.iter().filter(|url| !url.is_wildcard()).min_by_key(|url| url.port() == 0) {
                Some(url) => Ok(url.clone()),
                None => Err(ConfigError::Contradiction(
                    "no peer URL to advertise: every URL in --listen-peer-urls uses 0.0.0.0 or [::], which \
                 peers cannot connect to; give --initial-advertise-peer-urls http://HOST:PORT"
                        .to_owned(),
                )),
            }
        }
    }
}
