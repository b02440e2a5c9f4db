//! Translates etcd's TLS settings, which allow more than those of `lograft serve`.

use std::path::PathBuf;
use std::time::Duration;

use lograft_types::is_tls_url;

use super::Translator;
use super::members::Members;
use super::url::{Url, tcp_urls};
use crate::server::file;
use crate::tls_policy::{CLIENTS, Names, PEERS, SKIP_SOURCE, require_certificates};
use crate::{AutoTls, ConfigError, HttpUrl, PortTls, TlsPolicy};

const VALIDITY: &str = "self-signed-cert-validity";

/// Keeps the year of expiry within the four digits of X.509.
const MAX_VALIDITY_YEARS: u64 = 5000;

impl Translator<'_> {
    /// Reads the settings of the client port. A generated certificate names the hosts of `urls`.
    pub(super) fn client_tls(&mut self, is_used: bool, urls: &[Url]) -> Result<Option<PortTls>, ConfigError> {
        let Some(mut tls) = self.port_tls(&CLIENTS, is_used, &tcp_urls(urls))? else { return Ok(None) };
        tls.policy.names_users = tls.auto.is_none() && self.layers.is_on(CLIENTS.cert_auth)?;
        Ok(Some(tls))
    }

    /// Reads the settings of the peer port.
    pub(super) fn peer_tls(
        &mut self,
        listen: &[Url],
        members: &Members,
    ) -> Result<Option<PortTls>, ConfigError> {
        // A cluster moves to TLS one member at a time, so a member may need its files before it listens with them.
        let is_prepared =
            match [PEERS.cert, PEERS.key, PEERS.ca].map(|name| self.layers.given(name).is_some()) {
                [true, true, true] => true,
                [true, true, false] => members.initial_cluster.iter().flatten().any(|(_, url)| url.is_tls()),
                [false, false, _] => self.layers.is_on(PEERS.auto)?,
                _ => false,
            };
        let is_dialed_with_tls = members.lone_urls.is_none() && is_tls_url(&members.peer_url);
        let is_used = is_prepared || is_dialed_with_tls || listen.iter().any(Url::is_tls);
        let mut own_urls = tcp_urls(listen);
        own_urls.extend(HttpUrl::parse(&members.peer_url));
        let Some(mut tls) = self.port_tls(&PEERS, is_used, &own_urls)? else { return Ok(None) };
        if tls.auto.is_some() {
            return Ok(Some(tls));
        }

        tls.policy.checks_source = !self.layers.is_on(SKIP_SOURCE)?;
        tls.outbound = self.key_pair("peer-client-cert-file", "peer-client-key-file")?;
        Ok(Some(tls))
    }

    fn port_tls(
        &mut self,
        port: &Names,
        is_used: bool,
        urls: &[HttpUrl],
    ) -> Result<Option<PortTls>, ConfigError> {
        let layers = self.layers;
        let mut policy = TlsPolicy::read(layers)?;
        let mut checks = vec![port.ca, port.cert_auth, port.crl, port.allowed_cn, port.allowed_host];
        checks.extend_from_slice(port.others);
        if !is_used {
            let why = "protects nothing, because no URL of its port is https://";
            self.warn_if_set(&[port.auto, port.cert, port.key], why);
            self.warn_if_set(&checks, why);
            return Ok(None);
        }

        let key_pair = self.key_pair(port.cert, port.key)?;
        if key_pair.is_none() && layers.is_on(port.auto)? {
            self.warn_if_set(&checks, &format!("protects nothing beside --{}, as in etcd", port.auto));
            return Ok(Some(PortTls { policy, ..self.generated(port, urls)? }));
        }
        self.warn_if_set(&[port.auto], &format!("has no effect beside --{}", port.cert));
        require_certificates(layers, &[port.allowed_cn, port.allowed_host], port.ca, port.cert_auth)?;
        let Some((cert, key)) = key_pair else {
            let Names { folder, cert, key, auto, .. } = port;
            return Err(ConfigError::Contradiction(format!(
                "TLS on the {folder} port needs a certificate: give --{cert} and --{key}, or --{auto}"
            )));
        };

        let trusted_ca = file(layers, port.ca);
        policy.allowed_common_names = layers.list(port.allowed_cn);
        policy.allowed_hosts = layers.list(port.allowed_host);
        policy.uses_system_cas = trusted_ca.is_none() && layers.is_on(port.cert_auth)?;
        let mut tls = PortTls { policy, ..PortTls::new(cert, key, trusted_ca) };
        if tls.requires_certificate() {
            tls.crl = file(layers, port.crl);
        } else {
            self.warn_if_set(&[port.crl], &format!("protects nothing without --{}", port.ca));
        }
        Ok(Some(tls))
    }

    fn key_pair(&self, cert: &str, key: &str) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
        match (file(self.layers, cert), file(self.layers, key)) {
            (Some(cert), Some(key)) => Ok(Some((cert, key))),
            (None, None) => Ok(None),
            (Some(_), None) | (None, Some(_)) => Err(ConfigError::Contradiction(format!(
                "--{cert} and --{key} must be used together: give both"
            ))),
        }
    }

    /// Describes a self-signed certificate for the hosts of `urls`.
    fn generated(&self, port: &Names, urls: &[HttpUrl]) -> Result<PortTls, ConfigError> {
        let years: u64 = match self.layers.given(VALIDITY) {
            Some(_) => self.layers.number(VALIDITY, 0, u64::MAX)?,
            None => 1,
        };
        let validity = Duration::from_hours(years.clamp(1, MAX_VALIDITY_YEARS) * 365 * 24);
        let auto = Some(AutoTls { hosts: urls.iter().map(HttpUrl::host).collect(), validity });
        let dir = self.data_dir().join("fixtures").join(port.folder);
        Ok(PortTls { auto, ..PortTls::new(dir.join("cert.pem"), dir.join("key.pem"), None) })
    }

    pub(super) fn warn_of_unused_validity(&mut self, ports: [&Option<PortTls>; 2]) {
        if ports.into_iter().flatten().all(|tls| tls.auto.is_none()) {
            self.warn_if_set(&[VALIDITY], "has no effect, because no certificate is generated");
        }
    }

    /// Warns of settings that have no effect in etcd either.
    fn warn_if_set(&mut self, names: &[&str], why: &str) {
        for name in names {
            if self.layers.given(name).is_some_and(|value| value.text != "false") {
                self.warnings.push(format!("--{name} {why}"));
            }
        }
    }
}
