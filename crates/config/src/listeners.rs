//! The sockets that a node listens on, and what they serve.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use crate::{HttpUrl, ServerConfig};

/// One socket to listen on. It accepts TLS, plaintext or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// What the socket serves.
    pub purpose: Purpose,
    /// Where it listens.
    pub address: ListenAddress,
    /// Whether it accepts connections with TLS.
    pub accepts_tls: bool,
    /// Whether it accepts connections without TLS.
    pub accepts_plaintext: bool,
}

impl Listen {
    /// A socket that accepts either TLS or plaintext.
    pub(crate) fn new(purpose: Purpose, address: ListenAddress, is_tls: bool) -> Self {
        Self { purpose, address, accepts_tls: is_tls, accepts_plaintext: !is_tls }
    }
}

/// The address of a socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// One address. `0.0.0.0` stands for all of IPv4, and `[::]` for all that the machine has.
    Tcp(SocketAddr),
    /// This port on all addresses of both IP versions, which is what a wildcard address means in etcd.
    DualStack(u16),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "{address}"),
            Self::DualStack(port) => write!(f, "*:{port}"),
            Self::Unix(path) => write!(f, "{}", path.display()),
        }
    }
}

/// What a socket serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// gRPC for clients, and HTTP unless that has sockets of its own.
    Clients,
    /// Only HTTP for clients.
    HttpClients,
    /// The other members.
    Peers,
    /// Metrics and health checks.
    Metrics,
}

impl Purpose {
    /// The flag that lists such sockets.
    pub const fn flag(self) -> &'static str {
        match self {
            Self::Clients => "--listen-client-urls",
            Self::HttpClients => "--listen-client-http-urls",
            Self::Peers => "--listen-peer-urls",
            Self::Metrics => "--listen-metrics-urls",
        }
    }
}

/// Further sockets and restrictions of the client and metrics ports. The default changes nothing.
#[derive(Clone, Debug, Default)]
pub struct PortOptions {
    /// The listen URLs for [`Purpose::HttpClients`].
    pub http_urls: Vec<HttpUrl>,
    /// The Unix sockets of all purposes.
    pub unix_sockets: Vec<Listen>,
    /// Whether HTTP serves only health checks, the version and metrics.
    pub disables_gateway: bool,
    /// Unless empty, the only hosts that a plaintext HTTP request may name. `*` matches all.
    pub host_whitelist: Vec<String>,
    /// The origins of the web pages that may call the HTTP APIs. `*` matches all.
    pub cors_origins: Vec<String>,
    /// Whether those pages may call only the paths that etcd has.
    pub limits_cors_to_etcd_paths: bool,
    /// The limit of concurrent streams on a client's HTTP/2 connection, if one is set.
    pub max_streams: Option<u32>,
}

impl ServerConfig {
    /// Returns every socket to bind.
    pub fn listeners(&self) -> Vec<Listen> {
        let mut listed = self.port_options.unix_sockets.clone();
        for (purpose, urls) in [
            (Purpose::Clients, &self.listen_client_urls),
            (Purpose::HttpClients, &self.port_options.http_urls),
            (Purpose::Peers, &self.listen_peer_urls),
            (Purpose::Metrics, &self.listen_metrics_urls),
        ] {
            for url in urls {
                let address = url.socket_addr().expect("a validated listen URL should have a socket address");
                let address = if self.policies.binds_both_ip_versions && address.ip().is_unspecified() {
                    ListenAddress::DualStack(address.port())
                } else {
                    ListenAddress::Tcp(address)
                };
                listed.push(Listen::new(purpose, address, url.is_tls()));
            }
        }

        // The URLs of one address share a socket. Each port 0 becomes another address.
        let mut sockets: Vec<Listen> = Vec::new();
        for next in listed {
            let is_free_port = matches!(next.address, ListenAddress::Tcp(address) if address.port() == 0);
            let may_share = !is_free_port && next.purpose != Purpose::Peers;
            match sockets
                .iter_mut()
                .find(|known| known.purpose == next.purpose && known.address == next.address)
            {
                Some(known) if may_share => {
                    known.accepts_tls |= next.accepts_tls;
                    known.accepts_plaintext |= next.accepts_plaintext;
                }
                _ => sockets.push(next),
            }
        }
        sockets
    }

    /// Whether a socket has this purpose.
    pub fn listens_for(&self, purpose: Purpose) -> bool {
        self.listeners().iter().any(|socket| socket.purpose == purpose)
    }

    /// The listen URLs at which clients reach keys over the network.
    pub fn urls_with_keys(&self) -> Vec<HttpUrl> {
        let mut urls = self.listen_client_urls.clone();
        if !self.port_options.disables_gateway {
            urls.extend_from_slice(&self.port_options.http_urls);
        }
        urls
    }

    /// All URLs that are advertised to clients, including those of Unix sockets.
    pub fn published_client_urls(&self) -> Vec<String> {
        match &self.verbatim.client_urls {
            Some(urls) => urls.clone(),
            None => self.advertise_client_urls.iter().map(HttpUrl::to_string).collect(),
        }
    }
}
