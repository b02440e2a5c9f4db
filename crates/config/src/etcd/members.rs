//! Reads the names and the peer URLs of the members.

use std::collections::BTreeMap;

use lograft_types::{MAX_URL_BYTES, check_name};
use twox_hash::XxHash3_64;

use super::Translator;
use super::url::{Url, advertised, machine_address, sorted_texts, tcp_urls};
use crate::cluster::{ADVERTISE_PEER, InitialCluster, add_member, listed_url};
use crate::network::same_scheme;
use crate::{ConfigError, HttpUrl};

const CLUSTER: &str = "initial-cluster";
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const NEEDS_TCP: &str = "only a member without peers can use a Unix socket: write http://HOST:PORT";

/// The peer URLs of each member. No list is empty.
type Listed = BTreeMap<String, Vec<Url>>;

/// The initial members.
pub(super) struct Members {
    /// This member's first peer URL.
    pub(super) peer_url: String,
    /// `None` if the member is alone, and cannot be dialed.
    pub(super) initial_cluster: Option<InitialCluster>,
    /// All peer URLs of a member that is alone.
    pub(super) lone_urls: Option<Vec<String>>,
}

impl Translator<'_> {
    /// Returns this member's name. On a restart, etcd does not take its identity from the flags.
    pub(super) fn name(&mut self, stored: Option<String>) -> String {
        let given = self.layers.text("name");
        let name = member_name(given);
        if name != given {
            self.warnings.push(format!("--name: {given:?} is not a valid name in Lograft, using {name}"));
        }
        let Some(stored) = stored else { return name };
        if stored != name {
            self.warnings.push(format!(
                "--name is {name}, but the data directory belongs to {stored}, which keeps its name"
            ));
        }
        stored
    }

    /// Reads the initial members, among which this one has the name `name` and the listen URLs `listen`.
    pub(super) fn members(
        &mut self,
        name: &str,
        listen: &[Url],
        is_restart: bool,
    ) -> Result<Members, ConfigError> {
        let listed = self.listed_with_own(name, listen, is_restart)?;
        let own = listed_url(&listed, name)?;
        if listed.len() == 1 {
            return self.lone_member(name, own);
        }

        let listen = tcp_urls(listen);
        if listen.is_empty() {
            return Err(self.layers.invalid("listen-peer-urls", NEEDS_TCP));
        }
        let mut cluster = InitialCluster::new();
        for (member, urls) in &listed {
            let url = self.dialed_url(urls).ok_or_else(|| self.layers.invalid(CLUSTER, NEEDS_TCP))?;
            add_member(&mut cluster, member, url).map_err(|why| self.layers.invalid(CLUSTER, why))?;
        }
        let peer_url = &cluster[name];
        if !is_restart {
            same_scheme("--listen-peer-urls", &listen, std::slice::from_ref(peer_url))?;
        }
        Ok(Members { peer_url: peer_url.to_string(), initial_cluster: Some(cluster), lone_urls: None })
    }

    /// No peer dials a member that is alone, so it may advertise anything.
    fn lone_member(&mut self, name: &str, urls: &[Url]) -> Result<Members, ConfigError> {
        let texts = sorted_texts(urls);
        if texts.iter().any(|text| text.len() > MAX_URL_BYTES || text.contains(char::is_control)) {
            return Err(self.layers.invalid(ADVERTISE_PEER, "a URL is too long or unprintable"));
        }
        let peer_url = self.dialed_url(urls).map_or_else(|| texts[0].clone(), |url| url.to_string());
        let reachable = tcp_urls(urls).into_iter().min().filter(|url| !url.is_unspecified());
        Ok(Members {
            peer_url,
            initial_cluster: reachable.map(|url| [(name.to_owned(), url)].into()),
            lone_urls: Some(texts),
        })
    }

    /// Returns the one URL at which peers dial a member. A wildcard address leads to their own machine.
    fn dialed_url(&mut self, urls: &[Url]) -> Option<HttpUrl> {
        let url = tcp_urls(urls).into_iter().min()?;
        if !url.is_unspecified() {
            return Some(url);
        }
        self.warnings
            .push(format!("members on other hosts cannot dial the peer URL {url}: set --{ADVERTISE_PEER}"));
        let local = HttpUrl::parse("http://127.0.0.1:2380").expect("the URL should be valid");
        let port = if url.port() == 0 { local.port() } else { url.port() };
        Some(local.with_tls(url.is_tls()).with_port(port))
    }

    /// Reads `--initial-cluster`. If it is unset, or no longer counts, this member's entry comes from its own flag.
    fn listed_with_own(
        &mut self,
        name: &str,
        listen: &[Url],
        is_restart: bool,
    ) -> Result<Listed, ConfigError> {
        let mut listed = self.listed()?;
        let given_name = member_name(self.layers.text("name"));
        let own = match (Url::list(self.layers, ADVERTISE_PEER)?, listed.get(&given_name)) {
            (given, Some(entry)) if given.is_empty() => entry.clone(),
            // The default is a plaintext URL, at which this member cannot have been listed.
            (given, None) if given.is_empty() && is_restart && listen.iter().any(Url::is_tls) => {
                listen.to_vec()
            }
            (given, _) => advertised(given, DEFAULT_PEER_URL, listen, machine_address),
        };
        let is_own = |url: &Url| own.iter().any(|other| other.address == url.address);
        if let Some(url) = listed.get(&given_name).into_iter().flatten().find(|url| !is_own(url)) {
            let own = sorted_texts(&own).join(",");
            self.warnings
                .push(format!("--{ADVERTISE_PEER} is {own}, but --{CLUSTER} has {given_name}={}", url.text));
        }

        if listed.is_empty() || is_restart {
            listed.retain(|member, urls| *member != given_name && !urls.iter().any(is_own));
            listed.insert(name.to_owned(), own);
        }
        Ok(listed)
    }

    fn listed(&self) -> Result<Listed, ConfigError> {
        let mut listed = Listed::new();
        // etcd cannot tell its default from an unset flag.
        if self.layers.text(CLUSTER).strip_prefix("default=") == Some(DEFAULT_PEER_URL) {
            return Ok(listed);
        }
        for item in self.layers.list(CLUSTER) {
            let Some((member, url)) = item.split_once('=') else {
                return Err(self.layers.invalid(CLUSTER, format!("{item:?} is not NAME=URL")));
            };
            // A member that has not started yet is listed without a name.
            if !member.is_empty() {
                let url = Url::parse(CLUSTER, url.trim()).map_err(|why| self.layers.invalid(CLUSTER, why))?;
                listed.entry(member_name(member)).or_default().push(url);
            }
        }
        Ok(listed)
    }
}

/// Returns the name that a member of etcd has here. A valid name stays. Any other gets a hash, so that names stay
/// distinct. Members derive each other's names, so the result must never change.
pub fn member_name(etcd_name: &str) -> String {
    if etcd_name.is_empty() || check_name(etcd_name).is_ok() {
        return etcd_name.to_owned();
    }
    let mut readable = etcd_name.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    readable.truncate(55);
    format!("{readable}-{:08x}", XxHash3_64::oneshot(etcd_name.as_bytes()) >> 32)
}
