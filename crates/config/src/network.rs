//! Where a node listens and how it is reached, and how the flags of `lograft serve` state that.

use lograft_types::parse_advertised_url;

use crate::cluster::{ADVERTISE_PEER, InitialCluster, initial_cluster, peer_url};
use crate::server::file;
use crate::tls_policy::{CLIENTS, PEERS};
use crate::{ConfigError, HttpUrl, Layers, PortOptions, PortTls, TlsPolicy};

/// The fields of [`ServerConfig`](crate::ServerConfig) that each command derives by its own rules.
pub(super) struct Network {
    pub(super) listen_client_urls: Vec<HttpUrl>,
    pub(super) listen_metrics_urls: Vec<HttpUrl>,
    pub(super) listen_peer_urls: Vec<HttpUrl>,
    pub(super) port_options: PortOptions,
    pub(super) client_tls: Option<PortTls>,
    pub(super) peer_tls: Option<PortTls>,
    pub(super) advertise_client_urls: Vec<HttpUrl>,
    pub(super) peer_url: String,
    pub(super) given_peer_url: Option<HttpUrl>,
    pub(super) initial_cluster: Option<InitialCluster>,
    pub(super) verbatim: VerbatimUrls,
}

/// URLs that the member list shows exactly as they were given, even if they cannot be dialed.
#[derive(Clone, Debug, Default)]
pub(super) struct VerbatimUrls {
    pub(super) client_urls: Option<Vec<String>>,
    /// Only a member that starts alone has these.
    pub(super) peer_urls: Option<Vec<String>>,
}

impl Network {
    /// Reads the flags of `lograft serve` for the member `name`.
    pub(super) fn read(layers: &Layers, name: &str, will_serve: bool) -> Result<Self, ConfigError> {
        let listen_client_urls = listen_urls(layers, "listen-client-urls")?;
        let listen_metrics_urls = match layers.given("listen-metrics-urls") {
            Some(_) => listen_urls(layers, "listen-metrics-urls")?,
            None => Vec::new(),
        };
        let client_tls = client_tls(layers, listen_client_urls.iter().chain(&listen_metrics_urls))?;
        let listen_peer_urls = listen_urls(layers, "listen-peer-urls")?;
        no_shared_address([
            ("--listen-client-urls", &listen_client_urls),
            ("--listen-peer-urls", &listen_peer_urls),
            ("--listen-metrics-urls", &listen_metrics_urls),
        ])?;
        let advertise_client_urls = advertise_client_urls(layers, &listen_client_urls)?;
        same_scheme("--listen-client-urls", &listen_client_urls, &advertise_client_urls)?;

        let initial_cluster = initial_cluster(layers)?;
        let peer_url = peer_url(layers, name, &listen_peer_urls, initial_cluster.as_ref())?;
        same_scheme("--listen-peer-urls", &listen_peer_urls, std::slice::from_ref(&peer_url))?;
        if !will_serve && peer_url.port() == 0 {
            let why = "a restore records the peer URL, which cannot have port 0: choose a port";
            return Err(layers.invalid("listen-peer-urls", why));
        }
        let has_peers = initial_cluster.as_ref().is_some_and(|members| members.len() > 1);
        if will_serve && has_peers && listen_peer_urls.iter().all(|url| url.port() == 0) {
            let why =
                "--listen-peer-urls has port 0, where the other members cannot find this node: choose a port";
            return Err(ConfigError::Contradiction(why.to_owned()));
        }
        let members = initial_cluster.iter().flat_map(InitialCluster::values);
        let peer_urls = listen_peer_urls.iter().chain(members).filter(|_| will_serve);
        let peer_tls = peer_tls(layers, peer_urls)?;

        Ok(Self {
            listen_client_urls,
            listen_metrics_urls,
            listen_peer_urls,
            port_options: PortOptions { cors_origins: cors_origins(layers)?, ..PortOptions::default() },
            client_tls,
            peer_tls,
            advertise_client_urls,
            peer_url: peer_url.to_string(),
            given_peer_url: layers.given(ADVERTISE_PEER).and(Some(peer_url)),
            initial_cluster,
            verbatim: VerbatimUrls::default(),
        })
    }
}

/// Checks that a listen URL has an address to bind.
pub(super) fn check_bindable(url: &HttpUrl) -> Result<(), String> {
    match url.socket_addr() {
        Some(_) => Ok(()),
        None => Err(format!("cannot listen on a host name: use this machine's IP address instead of {url}")),
    }
}

fn cors_origins(layers: &Layers) -> Result<Vec<String>, ConfigError> {
    const NAME: &str = "cors";
    let mut origins = Vec::new();
    for text in layers.list(NAME) {
        let why = format!("{text:?} is not an origin: write one like https://app.example.com:8443, or *");
        origins.push(as_browsers_send(&text).ok_or_else(|| layers.invalid(NAME, why))?);
    }
    Ok(origins)
}

/// Spells an origin as in the `Origin` header (RFC 6454, section 6.2); `None` if it could never match one.
fn as_browsers_send(origin: &str) -> Option<String> {
    if origin == "*" {
        return Some(origin.to_owned());
    }
    let origin = origin.trim_end_matches('/').to_ascii_lowercase();
    let (scheme, authority) = origin.split_once("://")?;
    let default_port = match scheme {
        "http" => ":80",
        "https" => ":443",
        "" => return None,
        // Desktop and mobile apps have schemes of their own, whose hosts follow no rules.
        _ => return Some(origin),
    };
    let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
    HttpUrl::parse(&format!("{origin}{}", if has_port { "" } else { default_port })).ok()?;
    Some(origin.trim_end_matches(default_port).to_owned())
}

fn listen_urls(layers: &Layers, name: &'static str) -> Result<Vec<HttpUrl>, ConfigError> {
    let mut urls = Vec::new();
    for text in layers.text(name).split(',') {
        let url = HttpUrl::parse(text).map_err(|message| layers.invalid(name, message))?;
        check_bindable(&url).map_err(|message| layers.invalid(name, message))?;
        if urls.contains(&url.with_tls(!url.is_tls())) {
            return Err(
                layers.invalid(name, format!("{url}: TLS and plaintext each need a port of their own"))
            );
        }
        if urls.contains(&url) {
            return Err(layers.invalid(name, format!("{url} is listed twice")));
        }
        urls.push(url);
    }
    Ok(urls)
}

pub(super) fn no_shared_address(ports: [(&str, &[HttpUrl]); 3]) -> Result<(), ConfigError> {
    let clash = |one: &HttpUrl, other: &HttpUrl| {
        // Port 0 picks a free port, so it never conflicts. 0.0.0.0 includes every address.
        let same_port = one.port() == other.port() && one.port() != 0;
        same_port && (one.host() == other.host() || one.is_unspecified() || other.is_unspecified())
    };
    for (index, (flag, urls)) in ports.iter().enumerate() {
        for (other_flag, others) in &ports[index + 1..] {
            let shared = urls.iter().find(|url| others.iter().any(|other| clash(url, other)));
            if let Some(url) = shared {
                let port = url.port();
                let why = format!(
                    "{flag} and {other_flag} both use port {port}: give each of them a port of its own"
                );
                return Err(ConfigError::Contradiction(why));
            }
        }
    }
    Ok(())
}

fn advertise_client_urls(layers: &Layers, listen: &[HttpUrl]) -> Result<Vec<HttpUrl>, ConfigError> {
    const NAME: &str = "advertise-client-urls";
    if let Some(given) = layers.given(NAME) {
        let urls = given.text.split(',').map(parse_advertised_url);
        return urls.collect::<Result<_, _>>().map_err(|message| layers.invalid(NAME, message));
    }
    if let Some(url) = listen.iter().find(|url| url.is_wildcard()) {
        return Err(ConfigError::Contradiction(format!(
            "clients cannot connect to {url}, the wildcard address in --listen-client-urls: \
             give --advertise-client-urls http://HOST:PORT"
        )));
    }
    Ok(listen.to_vec())
}

/// Reads the client TLS files, which must be set if and only if a listen URL is `https://`.
fn client_tls<'a>(
    layers: &Layers,
    mut listen: impl Iterator<Item = &'a HttpUrl>,
) -> Result<Option<PortTls>, ConfigError> {
    let trusted_ca = file(layers, "trusted-ca-file");
    let requires_client_cert = layers.is_on("client-cert-auth")?;
    let policy = TlsPolicy::for_port(layers, &CLIENTS)?;
    let crl = file(layers, "client-crl-file");
    let uses_tls = listen.any(HttpUrl::is_tls);
    let wrong = match (file(layers, "cert-file"), file(layers, "key-file")) {
        (Some(_), Some(_)) if !uses_tls => {
            "--cert-file is given, but --listen-client-urls and --listen-metrics-urls have no https:// URL: add an \
             https://HOST:PORT URL to one of them"
        }
        (Some(_), Some(_)) if requires_client_cert && trusted_ca.is_none() => {
            "--client-cert-auth needs --trusted-ca-file: the CAs that verify client certificates"
        }
        (Some(cert), Some(key)) => {
            return Ok(Some(PortTls { crl, policy, ..PortTls::new(cert, key, trusted_ca) }));
        }
        (None, None) if uses_tls => {
            "a URL in --listen-client-urls or --listen-metrics-urls is https://, and TLS needs a certificate: give --cert-file and --key-file"
        }
        (None, None) if trusted_ca.is_some() || requires_client_cert => {
            "--trusted-ca-file and --client-cert-auth are for TLS: give --cert-file and --key-file, too"
        }
        (None, None) => return Ok(None),
        (Some(_), None) | (None, Some(_)) => "--cert-file and --key-file must be used together: give both",
    };
    Err(ConfigError::Contradiction(wrong.to_owned()))
}

/// Reads the peer TLS files. They may be set before any URL needs them, because a running cluster switches to
/// `https://` one node at a time.
fn peer_tls<'a>(
    layers: &Layers,
    mut urls: impl Iterator<Item = &'a HttpUrl>,
) -> Result<Option<PortTls>, ConfigError> {
    let needed = urls.any(HttpUrl::is_tls) || layers.is_on("peer-client-cert-auth")?;
    let files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"].map(|name| file(layers, name));
    let policy = TlsPolicy::for_port(layers, &PEERS)?;
    let crl = file(layers, "peer-crl-file");
    match files {
        [Some(cert), Some(key), trusted_ca @ Some(_)] => {
            Ok(Some(PortTls { crl, policy, ..PortTls::new(cert, key, trusted_ca) }))
        }
        [None, None, None] if !needed => Ok(None),
        _ => Err(ConfigError::Contradiction(
            "TLS between nodes (https://) needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file: give all \
             three"
                .to_owned(),
        )),
    }
}

/// Rejects advertising `http://` for a TLS-only listener. The reverse is allowed, because a proxy may terminate TLS.
pub(super) fn same_scheme(flag: &str, listen: &[HttpUrl], advertised: &[HttpUrl]) -> Result<(), ConfigError> {
    match advertised.iter().find(|url| !url.is_tls() && listen.iter().all(HttpUrl::is_tls)) {
        None => Ok(()),
        Some(url) => Err(ConfigError::Contradiction(format!(
            "{url} is advertised, but {flag} has only https:// URLs: advertise an https:// URL instead"
        ))),
    }
}
