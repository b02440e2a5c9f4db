//! Validates the `Host` header, to prevent DNS rebinding.
//!
//! An attacker's web page can make its own host name resolve to a node's address. The browser then treats the node as
//! same-origin, and the page has the access of any unauthenticated client. Only the `Host` header reveals the attack:
//! it holds the page's host name, and a page cannot change it.
//!
//! So `Host` must be something that no public site can have: an IP address, an unregistrable name, or one of the node's
//! own names. Browsers use HTTP/2 only over TLS, and with TLS the certificate proves the name. So only plaintext
//! HTTP/1.1 is checked, and gRPC clients may use any name.
//!
//! A proxy may replace `Host` or the protocol. A browser's write still has the page's host name in `Origin`, so that is
//! checked too, on every connection.
//!
//! Caveats: a read has no `Origin`, so a plaintext proxy that replaces `Host` or the protocol must check the name
//! itself. Names without a dot and private addresses are allowed, so an attacker within the browser's own network is
//! not stopped.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::header::{HOST, ORIGIN};
use axum::http::{Request, Version};

use lograft_config::{HttpUrl, ServerConfig};
use lograft_service::{Error, Reason, quote};

/// The first path segments of the health checks. They are exempt from the `Host` header check, because their responses
/// reveal no data.
pub(super) const PROBES: [&str; 3] = ["livez", "readyz", "health"];

/// A host name longer than this is not repeated in the error's `--allowed-host` suggestion.
const MAX_SUGGESTED_BYTES: usize = 100;

/// Top-level domains that no site on the internet can have. Kubernetes services use `svc`.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];

/// The node's own public host names: those it advertises, and those from `--allowed-host`. An entry with a leading dot
/// matches all subdomains.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hosts(Arc<BTreeSet<String>>);

impl Hosts {
    pub(crate) fn from_config(config: &ServerConfig) -> Self {
        let peer_url = HttpUrl::parse(&config.peer_url).ok();
        let urls = config.advertise_client_urls.iter().chain(&peer_url);
        Self::new(urls.map(HttpUrl::host).chain(config.allowed_hosts.iter().cloned()))
    }

    fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self(Arc::new(names.into_iter().map(|name| comparable(&name)).collect()))
    }

    /// Checks the request's host name against DNS rebinding.
    ///
    /// # Errors
    /// [`Reason::ForbiddenOrigin`] if the host name is not allowed.
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Error> {
        let uri = request.uri();
        let is_probe = uri.path().split('/').nth(1).is_some_and(|first| PROBES.contains(&first))
            && uri.query().is_none();
        if request.version() >= Version::HTTP_2 || is_probe {
            return Ok(());
        }
        let headers =
            request.headers().get_all(HOST).iter().map(|host| String::from_utf8_lossy(host.as_bytes()));
        let mut names = headers.chain(uri.authority().map(|authority| authority.as_str().into()));
        names.try_for_each(|host| self.check_name(&host))
    }

    /// Checks the host name of the page that sent a same-origin request, unless the page was loaded over TLS.
    ///
    /// # Errors
    /// [`Reason::ForbiddenOrigin`] if the host name is not allowed.
    pub(super) fn check_origin<B>(&self, request: &Request<B>) -> Result<(), Error> {
        let header =
            |name| request.headers().get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let Some(origin) = header(ORIGIN) else { return Ok(()) };
        let Some(page) = origin.strip_prefix("http://") else { return Ok(()) };
        // A page at an attacker's own address can have a preflight cached by a name that it then rebinds to a proxy.
        let host = header(HOST).or_else(|| request.uri().authority().map(|host| host.as_str().into()));
        let name = comparable(without_port(page));
        if host.is_none_or(|host| host != page) && is_public_address(&name) && !self.0.contains(&name) {
            return Err(forbidden(page));
        }
        self.check_name(page)
    }

    fn check_name(&self, host: &str) -> Result<(), Error> {
        if self.allows(host) { Ok(()) } else { Err(forbidden(host)) }
    }

    /// Whether `host`, which may include a port, is an IP address, a private name or one of the node's own names.
    fn allows(&self, host: &str) -> bool {
        let host = comparable(without_port(host));
        let Some((_, domain)) = host.rsplit_once('.').filter(|_| !host.starts_with('[')) else {
            return true;
        };
        // No top-level domain is numeric, so a numeric last label means an IPv4 address.
        domain.bytes().all(|byte| byte.is_ascii_digit())
            || PRIVATE_DOMAINS.contains(&domain)
            || self.0.contains("*")
            || self.0.iter().any(|own| *own == host || (own.starts_with('.') && host.ends_with(own)))
    }
}

fn forbidden(host: &str) -> Error {
    let host = quote(without_port(host));
    let message = format!(
        "host name {host} is not allowed: use the node's IP address, or start the node with --allowed-host {}",
        if host.len() <= MAX_SUGGESTED_BYTES { host.trim_matches('"') } else { "NAME" }
    );
    Error::rejected(Reason::ForbiddenOrigin, message)
}

/// Whether `host` is an IP address that a site on the internet can have.
fn is_public_address(host: &str) -> bool {
    match host.trim_matches(['[', ']']).parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(IpAddr::V4(address)) => !(address.is_loopback() || address.is_private()),
        Ok(IpAddr::V6(address)) => !(address.is_loopback() || address.is_unique_local()),
        Err(_) => false,
    }
}

/// Normalizes a host name for comparison: lowercase, without a trailing dot.
fn comparable(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

pub(super) fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> Hosts {
        Hosts::new(["db.example.com", "rooted.example.", ".keys.example"].map(str::to_owned))
    }

    fn request(host: &str, path: &str) -> Request<()> {
        Request::get(path).header(HOST, host).body(()).unwrap()
    }

    #[test]
    fn addresses_own_names_and_private_domains_are_allowed_hosts() {
        for host in [
            "127.0.0.1:2379",
            "127.0.0.1",
            "[::1]:2379",
            "[::ffff:10.0.0.1]",
            "10.9.8.7:80",
            "localhost:2379",
            "LocalHost",
            "node.localhost:1",
            "n1:2379",
            "",
            "lograft.default.svc:2379",
            "lograft-0.lograft-nodes.default.svc.cluster.local.:2379",
            "db.example.com:2379",
            "DB.example.com.",
            "rooted.example:2379",
            "rooted.example.:2379",
            "a.keys.example",
        ] {
            assert!(hosts().check(&request(host, "/v1/kv/k")).is_ok(), "{host}");
        }
        for host in [
            "evil.example:2379",
            "evil.example",
            "127.0.0.1.evil.example",
            "localhost.evil.example:2379",
            "x.db.example.com",
            "keys.example",
            "notkeys.example",
            "local.evil.example.",
        ] {
            for path in ["/v1/kv/k", "/metrics", "/ui/", "/readyz?verbose", "/lograft.v1.Kv/Set"] {
                let refused = hosts().check(&request(host, path)).expect_err(host);
                assert!(refused.message().contains("--allowed-host"), "{refused}");
            }
            for path in ["/readyz", "/livez/serializable_read"] {
                assert!(hosts().check(&request(host, path)).is_ok(), "a balancer may use any name");
            }
        }
    }

    #[test]
    fn clients_of_grpc_may_use_any_name() {
        let mut request = request("evil.example", "/lograft.v1.Kv/Set");
        *request.version_mut() = Version::HTTP_2;
        assert!(hosts().check(&request).is_ok(), "no browser speaks HTTP/2 without TLS");
    }
}
