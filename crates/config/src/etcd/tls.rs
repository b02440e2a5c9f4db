//! Translates etcd's TLS settings, which allow more than those of `lograft serve`.

use std::path::Path;
use std::time::Duration;

use super::Translator;
use crate::server::{CA_IS_OPTIONAL, file};
use crate::{AutoTls, ConfigError, HttpUrl, ServerConfig};

const VALIDITY: &str = "self-signed-cert-validity";
const SKIP_SOURCE: &str = "peer-skip-client-san-verification";

/// Keeps the year of expiry within the four digits of X.509.
const MAX_VALIDITY_YEARS: u64 = 5000;

/// The names of one port's settings.
struct Names {
    /// The subdirectory of `fixtures` for a generated certificate.
    folder: &'static str,
    auto: &'static str,
    cert: &'static str,
    key: &'static str,
    ca: &'static str,
    cert_auth: &'static str,
    crl: &'static str,
    others: &'static [&'static str],
}

const CLIENTS: Names = Names {
    folder: "client",
    auto: "auto-tls",
    cert: "cert-file",
    key: "key-file",
    ca: "trusted-ca-file",
    cert_auth: "client-cert-auth",
    crl: "client-crl-file",
    others: &["client-cert-allowed-cn", "client-cert-allowed-hostname"],
};

const PEERS: Names = Names {
    folder: "peer",
    auto: "peer-auto-tls",
    cert: "peer-cert-file",
    key: "peer-key-file",
    ca: "peer-trusted-ca-file",
    cert_auth: "peer-client-cert-auth",
    crl: "peer-crl-file",
    others: &[
        "peer-cert-allowed-cn",
        "peer-cert-allowed-hostname",
        "peer-client-cert-file",
        "peer-client-key-file",
        SKIP_SOURCE,
    ],
};

impl Translator {
    /// Prepares the settings of the client port for validation.
    pub(super) fn client_tls(&mut self, urls: &[HttpUrl]) -> Result<(), ConfigError> {
        self.port_tls(&CLIENTS, urls.iter().any(HttpUrl::is_tls))
    }

    /// Prepares the settings of the peer port for validation.
    pub(super) fn peer_tls(&mut self, urls: &[HttpUrl]) -> Result<(), ConfigError> {
        // Complete settings stay, because a cluster moves to TLS one member at a time.
        let is_complete =
            match [PEERS.cert, PEERS.key, PEERS.ca].map(|name| self.layers.given(name).is_some()) {
                [true, true, true] => true,
                [false, false, _] => self.layers.is_on(PEERS.auto)?,
                _ => false,
            };
        self.port_tls(&PEERS, is_complete || urls.iter().any(HttpUrl::is_tls))
    }

    fn port_tls(&mut self, port: &Names, is_used: bool) -> Result<(), ConfigError> {
        self.set(CA_IS_OPTIONAL, "true");
        let mut checks = vec![port.ca, port.cert_auth, port.crl];
        checks.extend_from_slice(port.others);

        if !is_used {
            let why = "protects nothing, because no URL of its port is https://";
            self.discard_tls(&[port.auto, port.cert, port.key], why);
            self.discard_tls(&checks, why);
        } else if self.layers.given(port.cert).is_some() || self.layers.given(port.key).is_some() {
            self.discard_tls(&[port.auto], &format!("has no effect beside --{}", port.cert));
        } else if self.layers.is_on(port.auto)? {
            self.discard_tls(&checks, &format!("protects nothing beside --{}, as in etcd", port.auto));
            let dir = Path::new(self.layers.text("data-dir")).join("fixtures").join(port.folder);
            self.set(port.cert, &dir.join("cert.pem").to_string_lossy());
            self.set(port.key, &dir.join("key.pem").to_string_lossy());
        }
        if self.layers.given(port.ca).is_none() && !self.layers.is_on(port.cert_auth)? {
            self.discard_tls(&[port.crl], &format!("protects nothing without --{}", port.ca));
        }
        Ok(())
    }

    /// Adds what no setting of `lograft serve` expresses.
    pub(super) fn complete_tls(&mut self, config: &mut ServerConfig) -> Result<(), ConfigError> {
        if let Some(tls) = &mut config.client_tls {
            let urls = config.listen_client_urls.iter().chain(&config.advertise_client_urls);
            tls.auto = self.auto_tls(&CLIENTS, urls.chain(&config.etcd_ports.http_urls))?;
            tls.policy.names_users = self.layers.is_on(CLIENTS.cert_auth)?;
            tls.policy.uses_system_cas = tls.trusted_ca.is_none() && tls.policy.names_users;
        }
        if let Some(tls) = &mut config.peer_tls {
            tls.auto = self.auto_tls(&PEERS, [&config.peer_url].into_iter())?;
            tls.policy.uses_system_cas = tls.trusted_ca.is_none() && self.layers.is_on(PEERS.cert_auth)?;
            tls.policy.checks_source = !self.layers.is_on(SKIP_SOURCE)?;
            let cert = file(&self.layers, "peer-client-cert-file");
            let key = file(&self.layers, "peer-client-key-file");
            if cert.is_some() != key.is_some() {
                let why =
                    "--peer-client-cert-file and --peer-client-key-file must be used together: give both";
                return Err(ConfigError::Contradiction(why.to_owned()));
            }
            tls.outbound = cert.zip(key);
        }
        if !self.layers.is_on(CLIENTS.auto)? && !self.layers.is_on(PEERS.auto)? {
            self.discard_tls(&[VALIDITY], "has no effect, because no certificate is generated");
        }
        Ok(())
    }

    fn auto_tls<'a>(
        &self,
        port: &Names,
        urls: impl Iterator<Item = &'a HttpUrl>,
    ) -> Result<Option<AutoTls>, ConfigError> {
        if !self.layers.is_on(port.auto)? {
            return Ok(None);
        }
        let years: u64 = match self.layers.given(VALIDITY) {
            Some(_) => self.layers.number(VALIDITY, 0, u64::MAX)?,
            None => 1,
        };
        let validity = Duration::from_hours(years.clamp(1, MAX_VALIDITY_YEARS) * 365 * 24);
        Ok(Some(AutoTls { hosts: urls.map(HttpUrl::host).collect(), validity }))
    }

    /// Removes settings that have no effect in etcd either, with a warning.
    fn discard_tls(&mut self, names: &[&str], why: &str) {
        for name in names {
            let removed = self.layers.given.remove(*name);
            if removed.is_some_and(|value| value.text != "false") {
                self.warnings.push(format!("--{name} {why}"));
            }
        }
    }
}
