//! The settings of a node. They become flags of `lograft serve`, so that both are validated by the same code.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lograft_client::ClientBuilder;
use lograft_config::{HttpUrl, Layers, SETTINGS, ServerConfig};

use crate::thread::NodeThread;
use crate::{Error, Node};

const FREE_LOCAL_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// The settings of a durable node, from [`Node::builder`]. No `LOGRAFT_*` variable is read.
///
/// ```
/// # use lograft_embed as lograft;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let parent = tempfile::tempdir()?;
/// # let data_dir = parent.path().join("data");
/// let node = lograft::Node::builder(data_dir).name("app").flag("max-key-bytes", "1KiB").start().await?;
/// node.client().set("greeting", "hello").await?;
/// node.shutdown().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct NodeBuilder {
    client_address: SocketAddr,
    peer_address: Option<SocketAddr>,
    flags: BTreeMap<String, String>,
    client: ClientBuilder,
    /// A path that no flag can hold, because it is not UTF-8.
    invalid_path: Option<PathBuf>,
}

impl NodeBuilder {
    pub(crate) fn new(data_dir: PathBuf) -> Self {
        let builder = Self {
            client_address: FREE_LOCAL_PORT,
            peer_address: None,
            flags: BTreeMap::new(),
            client: ClientBuilder::default(),
            invalid_path: None,
        };
        // The machine's other cores belong to the application.
        builder.path("data-dir", data_dir).flag("client-threads", "0")
    }

    /// Sets the member's name, which is `default` otherwise.
    pub fn name(self, name: impl Into<String>) -> Self {
        self.flag("name", name)
    }

    /// Sets where the node listens for clients. Port 0 picks a free one. The default is `127.0.0.1:0`.
    pub fn client_address(mut self, address: SocketAddr) -> Self {
        self.client_address = address;
        self
    }

    /// Sets where the node listens for other members. By default it accepts none, and can only run alone.
    pub fn peer_address(mut self, address: SocketAddr) -> Self {
        self.peer_address = Some(address);
        self
    }

    /// Lists the name and peer URL of each member of a new cluster, including this one.
    pub fn initial_cluster(self, members: &[(impl AsRef<str>, impl AsRef<str>)]) -> Self {
        let each: Vec<_> =
            members.iter().map(|(name, url)| format!("{}={}", name.as_ref(), url.as_ref())).collect();
        self.flag("initial-cluster", each.join(","))
    }

    /// Like [`Self::initial_cluster`], for a running cluster to which this member was added.
    pub fn join(self, members: &[(impl AsRef<str>, impl AsRef<str>)]) -> Self {
        self.initial_cluster(members).flag("initial-cluster-state", "existing")
    }

    /// Serves clients over TLS, with these PEM files. See also [`Self::client_options`].
    pub fn client_tls(self, certificate: impl AsRef<Path>, key: impl AsRef<Path>) -> Self {
        self.path("cert-file", certificate).path("key-file", key)
    }

    /// Requires client certificates that are signed by a CA in this PEM file.
    pub fn client_ca(self, ca: impl AsRef<Path>) -> Self {
        self.path("trusted-ca-file", ca)
    }

    /// Uses mutual TLS between members, with these PEM files.
    pub fn peer_tls(
        self,
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        ca: impl AsRef<Path>,
    ) -> Self {
        self.path("peer-cert-file", certificate).path("peer-key-file", key).path("peer-trusted-ca-file", ca)
    }

    /// Sets the CA, credentials and timeouts of [`Node::client`]. Its endpoint is always [`Node::endpoint`].
    pub fn client_options(mut self, client: ClientBuilder) -> Self {
        self.client = client;
        self
    }

    /// Sets how often a leader sends heartbeats.
    pub fn heartbeat_interval(self, interval: Duration) -> Self {
        self.duration("heartbeat-interval", interval)
    }

    /// Sets how long a follower waits for its leader: at least five heartbeat intervals.
    pub fn election_timeout(self, timeout: Duration) -> Self {
        self.duration("election-timeout", timeout)
    }

    /// Sets how long the node works on a client's request.
    pub fn request_timeout(self, timeout: Duration) -> Self {
        self.duration("request-timeout", timeout)
    }

    /// Sets the memory that the whole process may use, including the application.
    pub fn memory_limit_bytes(self, bytes: u64) -> Self {
        self.flag("memory-limit", bytes.to_string())
    }

    /// Sets any flag of `lograft serve`, named without the leading dashes. A later value replaces an earlier one.
    pub fn flag(mut self, name: &str, value: impl Into<String>) -> Self {
        self.flags.insert(name.to_owned(), value.into());
        self
    }

    /// Starts the node, and returns when it serves requests, which may be before there is a leader.
    ///
    /// The members of a new cluster wait for each other, so start them concurrently. Cancelling stops the node.
    ///
    /// # Errors
    /// Fails if a setting is invalid or the node cannot start. Nothing is left running.
    pub async fn start(self) -> Result<Node, Error> {
        let config = self.config()?;
        let is_tls = config.listen_client_urls.first().is_some_and(HttpUrl::is_tls);
        let peer_port = config.listen_peer_urls.first().map_or(0, HttpUrl::port);
        crate::wait::for_ports([self.client_address.port(), peer_port]).await;
        let (thread, addresses) = NodeThread::start(config).await?;

        let mut address =
            *addresses.first().ok_or_else(|| Error::config("the node has no client address"))?;
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        let endpoint = url(address, is_tls);
        let client = self.client.endpoints(&endpoint).build().map_err(Error::config)?;
        Ok(Node::new(thread, endpoint, client))
    }

    pub(crate) fn config(&self) -> Result<ServerConfig, Error> {
        if let Some(path) = &self.invalid_path {
            return Err(Error::Config(format!("the path {} is not UTF-8", path.display())));
        }
        for name in self.flags.keys() {
            if !SETTINGS.iter().any(|setting| setting.name == name.as_str()) {
                return Err(Error::Config(format!("`lograft serve` has no flag --{name}")));
            }
        }

        let mut flags = self.flags.clone();
        let client_url = url(self.client_address, flags.contains_key("cert-file"));
        let peer_url =
            url(self.peer_address.unwrap_or(FREE_LOCAL_PORT), flags.contains_key("peer-cert-file"));
        flags.entry("listen-client-urls".to_owned()).or_insert(client_url);
        flags.entry("listen-peer-urls".to_owned()).or_insert(peer_url);

        let flags: Vec<_> = flags.into_iter().collect();
        let layers = Layers::load(&flags, &|_| None).map_err(Error::config)?;
        let mut config = ServerConfig::from_layers(&layers).map_err(Error::config)?;
        if self.peer_address.is_none() && !self.flags.contains_key("listen-peer-urls") {
            // Any local process could use a peer port without TLS to bypass the client port's TLS and authentication.
            config.listen_peer_urls.clear();
        }
        Ok(config)
    }

    fn duration(self, name: &str, duration: Duration) -> Self {
        self.flag(name, format!("{}ms", duration.as_millis()))
    }

    fn path(self, name: &str, path: impl AsRef<Path>) -> Self {
        let path = path.as_ref();
        match path.to_str() {
            Some(text) => self.flag(name, text),
            None => Self { invalid_path: Some(path.to_owned()), ..self },
        }
    }
}

fn url(address: SocketAddr, is_tls: bool) -> String {
    let scheme = if is_tls { "https" } else { "http" };
    format!("{scheme}://{address}")
}

#[cfg(test)]
mod tests {
    use lograft_config::Purpose;

    use super::*;

    #[test]
    fn only_a_node_with_a_peer_address_accepts_peers() {
        let accepts_peers = |builder: NodeBuilder| builder.config().unwrap().listens_for(Purpose::Peers);
        let single = Node::builder("data");
        assert!(!accepts_peers(single.clone()));
        assert!(accepts_peers(single.clone().peer_address(FREE_LOCAL_PORT)));
        assert!(accepts_peers(single.clone().flag("listen-peer-urls", "http://127.0.0.1:0")));
        assert!(single.initial_cluster(&[("default", "http://a:1"), ("b", "http://b:1")]).config().is_err());
    }
}
