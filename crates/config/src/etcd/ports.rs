//! Reads the settings of the client and metrics ports, whose URLs may have forms that `lograft serve` refuses.

use std::collections::BTreeSet;

use super::{Translator, parse_url};
use crate::{ConfigError, EtcdPorts, HttpUrl, Listen, ListenAddress, Purpose};

/// The TCP URLs of the two ports, and the rest of their settings.
pub(super) struct ClientPorts {
    pub(super) clients: Vec<HttpUrl>,
    pub(super) metrics: Vec<HttpUrl>,
    pub(super) advertised: Vec<HttpUrl>,
    pub(super) rest: EtcdPorts,
}

impl Translator {
    /// Takes the URLs out of the settings, and leaves there what validation needs to see of them. The advertised URLs
    /// bypass validation: etcd advertises whatever it is given.
    pub(super) fn client_ports(&mut self) -> Result<ClientPorts, ConfigError> {
        const ADVERTISE: &str = "advertise-client-urls";
        let (clients, client_sockets) = self.split_urls("listen-client-urls", Purpose::Clients)?;
        let (http_urls, http_sockets) = self.split_urls("listen-client-http-urls", Purpose::HttpClients)?;
        let (metrics, metrics_sockets) = self.split_urls("listen-metrics-urls", Purpose::Metrics)?;
        let unix_sockets = [client_sockets, http_sockets, metrics_sockets].concat();
        let is_shared = |url: &&HttpUrl| {
            url.port() != 0 && clients.iter().any(|other| other.authority() == url.authority())
        };
        if let Some(url) = http_urls.iter().find(is_shared) {
            let why = format!("--listen-client-urls has the address of {url} too: use another port");
            return Err(self.layers.invalid("listen-client-http-urls", why));
        }

        let source = if self.list(ADVERTISE).is_empty() { "listen-client-urls" } else { ADVERTISE };
        let (mut advertised, _) = self.split_urls(source, Purpose::Clients)?;
        let mut advertised_verbatim = self.list(source);
        advertised_verbatim.retain(|url| url.ends_with(':') || unix_socket(url, Purpose::Clients).is_some());
        for verbatim in advertised_verbatim.iter().filter_map(|url| parse_url(source, url).ok()) {
            advertised.retain(|url| *url != verbatim);
        }
        if let Some(url) = advertised.iter().find(|url| url.is_unspecified()) {
            self.warnings.push(format!(
                "advertising {url}, which clients on other hosts cannot dial: set --{ADVERTISE}"
            ));
        }

        // Like a Unix socket, a free port conflicts with no other, and needs certificates if it has TLS.
        let free_port = HttpUrl::parse("http://localhost:0").expect("the URL should be valid");
        let stand_ins = unix_sockets.iter().map(|socket| free_port.with_tls(socket.accepts_tls));
        self.set_addresses(
            "listen-client-urls",
            clients.iter().chain(&http_urls).cloned().chain(stand_ins).collect(),
        );
        self.set_addresses("listen-metrics-urls", metrics.clone());
        self.set(ADVERTISE, "https://localhost:2379");

        self.default("cors", "*");
        self.default("max-concurrent-streams", "0");
        let max_streams: u32 = self.layers.number("max-concurrent-streams", 0, u32::MAX.into())?;
        let rest = EtcdPorts {
            http_urls,
            unix_sockets,
            advertised_verbatim,
            disables_gateway: self.layers.text("enable-grpc-gateway") == "false",
            host_whitelist: self.list("host-whitelist"),
            cors_origins: self.list("cors"),
            max_streams: (max_streams > 0).then_some(max_streams),
        };
        Ok(ClientPorts { clients, metrics, advertised, rest })
    }

    /// Returns the TCP URLs and the Unix sockets of a setting.
    fn split_urls(
        &self,
        name: &'static str,
        purpose: Purpose,
    ) -> Result<(Vec<HttpUrl>, Vec<Listen>), ConfigError> {
        let mut urls = Vec::new();
        let mut sockets = Vec::new();
        for text in self.list(name) {
            match unix_socket(&text, purpose) {
                Some(socket) => sockets.push(socket),
                None => urls.push(parse_url(name, &text).map_err(|why| self.layers.invalid(name, why))?),
            }
        }
        let mut seen = BTreeSet::new();
        urls.retain(|url| seen.insert(url.clone()));
        Ok((urls, sockets))
    }

    /// Sets one URL for each address: that with TLS, if there are two.
    fn set_addresses(&mut self, name: &'static str, mut urls: Vec<HttpUrl>) {
        urls.sort_by_key(|url| (url.authority(), !url.is_tls()));
        urls.dedup_by_key(|url| url.authority());
        if urls.is_empty() {
            self.layers.given.remove(name);
        } else {
            self.set(name, &urls.iter().map(HttpUrl::to_string).collect::<Vec<_>>().join(","));
        }
    }

    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let items = self.layers.text(name).split(',').map(str::trim);
        items.filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }
}

/// Reads `unix://PATH` or `unixs://PATH`. The slashes are optional, and `HOST:PORT` is a relative path like any other.
fn unix_socket(url: &str, purpose: Purpose) -> Option<Listen> {
    let (scheme, rest) = url.split_once(':')?;
    let accepts_tls = match scheme.to_ascii_lowercase().as_str() {
        "unix" => false,
        "unixs" => true,
        _ => return None,
    };
    let address = ListenAddress::Unix(rest.strip_prefix("//").unwrap_or(rest).into());
    Some(Listen { purpose, address, accepts_tls, accepts_plaintext: !accepts_tls })
}
