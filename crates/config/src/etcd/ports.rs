//! Reads the listen URLs and the client URLs, which may have forms that `lograft serve` refuses.

use super::Translator;
use super::url::{Address, Url, advertised, machine_address, sorted_texts, tcp_urls};
use crate::network::{Network, VerbatimUrls, check_bindable, no_shared_address};
use crate::{ConfigError, Listen, ListenAddress, PortOptions, Purpose, SettingSource};

impl Translator<'_> {
    /// Reads the addresses and TLS settings of the member `name`.
    pub(super) fn network(&mut self, name: &str, is_restart: bool) -> Result<Network, ConfigError> {
        let clients = self.listen_urls(Purpose::Clients)?;
        let http = self.listen_urls(Purpose::HttpClients)?;
        let metrics = self.listen_urls(Purpose::Metrics)?;
        let peers = self.listen_urls(Purpose::Peers)?;
        let all_clients = [clients.as_slice(), &http].concat();
        no_shared_address([
            (Purpose::Clients.flag(), &tcp_urls(&all_clients)),
            (Purpose::Peers.flag(), &tcp_urls(&peers)),
            (Purpose::Metrics.flag(), &tcp_urls(&metrics)),
        ])?;

        let client_urls = self.client_urls(&clients)?;
        let members = self.members(name, &peers, is_restart)?;

        let has_https = all_clients.iter().chain(&metrics).any(Url::is_tls);
        let client_tls = self.client_tls(has_https, &[all_clients.as_slice(), &client_urls].concat())?;
        let peer_tls = self.peer_tls(&peers, &members)?;
        self.warn_of_unused_validity([&client_tls, &peer_tls]);

        Ok(Network {
            listen_client_urls: tcp_urls(&clients),
            listen_metrics_urls: tcp_urls(&metrics),
            listen_peer_urls: tcp_urls(&peers),
            port_options: self.port_options(&clients, &http, &metrics)?,
            client_tls,
            peer_tls,
            advertise_client_urls: tcp_urls(&client_urls),
            peer_url: members.peer_url,
            // As in etcd, the flag does not overrule a MemberUpdate at the next start.
            given_peer_url: None,
            initial_cluster: members.initial_cluster,
            verbatim: VerbatimUrls {
                client_urls: Some(sorted_texts(&client_urls)),
                peer_urls: members.lone_urls,
            },
        })
    }

    fn listen_urls(&self, purpose: Purpose) -> Result<Vec<Url>, ConfigError> {
        let setting = purpose.flag().trim_start_matches('-');
        let urls = Url::list(self.layers, setting)?;
        for url in tcp_urls(&urls) {
            check_bindable(&url).map_err(|why| self.layers.invalid(setting, why))?;
        }
        if urls.is_empty() && purpose == Purpose::Clients {
            return Err(self.layers.invalid(setting, "the list has no URL"));
        }
        Ok(urls)
    }

    /// Returns the URLs that are advertised to clients.
    fn client_urls(&mut self, listen: &[Url]) -> Result<Vec<Url>, ConfigError> {
        const ADVERTISE: &str = "advertise-client-urls";
        let mut given = Url::list(self.layers, ADVERTISE)?;
        let origin = self.layers.given("listen-client-urls").map(|value| &value.origin);
        if given.is_empty() && !matches!(origin, Some(SettingSource::Yaml(_))) {
            // Outside its file, etcd has no default for a listen URL that was changed.
            given = listen.to_vec();
        }

        let urls = advertised(given, "http://localhost:2379", listen, machine_address);
        if let Some(url) = tcp_urls(&urls).iter().find(|url| url.is_unspecified()) {
            self.warnings.push(format!(
                "advertising {url}, which clients on other hosts cannot dial: set --{ADVERTISE}"
            ));
        }
        Ok(urls)
    }

    fn port_options(
        &self,
        clients: &[Url],
        http: &[Url],
        metrics: &[Url],
    ) -> Result<PortOptions, ConfigError> {
        let http_urls = tcp_urls(http);
        for url in tcp_urls(clients) {
            if url.port() != 0 && http_urls.iter().any(|other| other.authority() == url.authority()) {
                let why = format!("--listen-client-urls has the address of {url} too: use another port");
                return Err(self.layers.invalid("listen-client-http-urls", why));
            }
        }

        let mut unix_sockets = Vec::new();
        for (purpose, urls) in
            [(Purpose::Clients, clients), (Purpose::HttpClients, http), (Purpose::Metrics, metrics)]
        {
            for url in urls {
                if let Address::Unix { path, is_tls } = url.address.clone() {
                    unix_sockets.push(Listen::new(purpose, ListenAddress::Unix(path), is_tls));
                }
            }
        }

        Ok(PortOptions {
            http_urls,
            unix_sockets,
            disables_gateway: self.layers.text("enable-grpc-gateway") == "false",
            host_whitelist: self.layers.list("host-whitelist"),
            cors_origins: self.layers.list("cors"),
            // The origins were chosen for etcd, which has no other paths.
            limits_cors_to_etcd_paths: true,
            ..PortOptions::default()
        })
    }
}
