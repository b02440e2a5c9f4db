//! How a node is reached, and what an operator should know about that.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::port::Audience;
use crate::tls::Tls;
use lograft_config::HttpUrl;
use lograft_proto::v1;

/// The ports of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Exposure {
    ports: Vec<AddressGroup>,
}

/// The addresses for clients, or those for peers.
#[derive(Clone, Debug)]
struct AddressGroup {
    /// Clients or peers.
    of: &'static str,
    urls: Vec<HttpUrl>,
    tls: Option<Arc<Tls>>,
}

impl Exposure {
    /// Adds a port.
    pub(crate) fn with(mut self, of: &'static str, urls: &[HttpUrl], tls: Option<Arc<Tls>>) -> Self {
        self.ports.push(AddressGroup { of, urls: urls.to_vec(), tls });
        self
    }

    pub(super) fn ports(&self) -> Vec<v1::PortStatus> {
        let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let status = |port: &AddressGroup| v1::PortStatus {
            of: port.of.to_owned(),
            tls: port.urls.iter().all(HttpUrl::is_tls),
            certificate_expires: port.tls.as_deref().map(Tls::expires).map_or(0, seconds),
            ca_expires: port.tls.as_deref().and_then(Tls::ca_expires).map_or(0, seconds),
        };
        self.ports.iter().map(status).collect()
    }

    /// What is unsafe, or will soon not work any more.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let of_port = |port: &AddressGroup| {
            let of = port.of;
            let despite = if of == Audience::Peers.as_str() { ", even with auth enabled" } else { "" };
            let open = port.urls.iter().find(|url| !url.is_tls() && !url.is_loopback()).map(|url| {
                format!(
                    "{url} for {of} has no TLS: whoever reaches that port can read and change everything{despite}; use https://"
                )
            });
            let of_files = port.tls.as_ref().map(|tls| tls.warnings()).unwrap_or_default();
            open.into_iter()
                .chain(of_files.into_iter().map(move |warning| format!("TLS for {of}: {warning}")))
        };
        self.ports.iter().flat_map(of_port).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plaintext_peer_port_beyond_loopback_bypasses_auth() {
        for (of, url, warns) in [
            (Audience::Peers, "http://0.0.0.0:2380", true),
            (Audience::Peers, "http://127.0.0.1:2380", false),
            (Audience::Peers, "https://0.0.0.0:2380", false),
            (Audience::Clients, "http://0.0.0.0:2379", false),
        ] {
            let exposure = Exposure::default().with(of.as_str(), &[HttpUrl::parse(url).unwrap()], None);
            let count = exposure.warnings().iter().filter(|warning| warning.contains("auth enabled")).count();
            assert_eq!(count, usize::from(warns), "{url}");
        }
    }
}
