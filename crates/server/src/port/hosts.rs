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
//! etcd accepts every name, and its clients count on that. So a policy can exempt programs on etcd's paths. Those paths
//! reach keys only by POST or WebSocket, for which every browser sends `Origin`.
//!
//! Caveats: a read has no `Origin`, so a plaintext proxy that replaces `Host` or the protocol must check the name
//! itself. Names without a dot and private addresses are allowed, so an attacker within the browser's own network is
//! not stopped. With the exemption, a rebound page can read the version, the metrics and the member list.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::header::{ACCEPT_LANGUAGE, HOST, ORIGIN, PRAGMA, USER_AGENT};
use axum::http::{Request, Version};

use lograft_config::{HttpUrl, ServerConfig};
use lograft_etcd_api::is_etcd_path;
use lograft_service::{Error, Reason, quote};

/// The first path segments of the health checks. They are exempt from the `Host` header check, because their responses
/// reveal no data.
pub(super) const PROBES: [&str; 3] = ["livez", "readyz", "health"];

/// The first segments of etcd's paths, besides its health checks and its v3 API.
const ETCD_DOCUMENTS: [&str; 4] = ["version", "metrics", "members", "v2"];

/// A host name longer than this is not repeated in the error's suggestion.
const MAX_SUGGESTED_BYTES: usize = 100;

/// Top-level domains that no site on the internet can have. Kubernetes services use `svc`.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];

/// The host names under which a node may be reached.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hosts {
    /// The node's own public names: those it advertises, and those from `--allowed-host` and `--host-whitelist`. An
    /// entry with a leading dot matches all subdomains.
    names: Arc<BTreeSet<String>>,
    /// Whether programs may use any name on etcd's paths.
    exempts_programs: bool,
}

impl Hosts {
    pub(crate) fn from_config(config: &ServerConfig) -> Self {
        let peer_url = HttpUrl::parse(&config.peer_url).ok();
        let urls = config.advertise_client_urls.iter().chain(&peer_url);
        let listed = config.allowed_hosts.iter().chain(&config.port_options.host_whitelist);
        Self::new(
            urls.map(HttpUrl::host).chain(listed.cloned()),
            config.policies.serves_programs_under_any_host,
        )
    }

    fn new(names: impl IntoIterator<Item = String>, exempts_programs: bool) -> Self {
        Self { names: Arc::new(names.into_iter().map(|name| comparable(&name)).collect()), exempts_programs }
    }

    /// Checks the request's host name against DNS rebinding.
    ///
    /// # Errors
    /// [`Reason::ForbiddenOrigin`] if the host name is not allowed.
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Error> {
        let uri = request.uri();
        let is_probe = uri.path().split('/').nth(1).is_some_and(|first| PROBES.contains(&first))
            && uri.query().is_none();
        if request.version() >= Version::HTTP_2 || is_probe || self.is_exempt(request) {
            return Ok(());
        }
        let headers =
            request.headers().get_all(HOST).iter().map(|host| String::from_utf8_lossy(host.as_bytes()));
        let mut names = headers.chain(uri.authority().map(|authority| authority.as_str().into()));
        names.try_for_each(|host| self.check_name(&host))
    }

    /// Whether a program, and not a browser, asks for one of etcd's paths, and may therefore use any name.
    fn is_exempt<B>(&self, request: &Request<B>) -> bool {
        if !self.exempts_programs {
            return false;
        }
        let path = request.uri().path();
        let first = path.split('/').nth(1).unwrap_or_default();
        let is_from_page =
            request.headers().contains_key(ORIGIN) || request.headers().contains_key("sec-fetch-site");
        !is_from_page && (is_etcd_path(path) || ETCD_DOCUMENTS.contains(&first) || PROBES.contains(&first))
    }

    /// Removes `Origin` from a WebSocket handshake if a library has made it up, so that it counts as a program's.
    ///
    /// Libraries name the host that they dial, or `localhost`. A browser also sends headers that they do not, and a
    /// page has no say in the headers of a handshake.
    pub(super) fn remove_library_origin<B>(&self, handshake: &mut Request<B>) {
        let headers = handshake.headers_mut();
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let is_browser = text(USER_AGENT).starts_with("Mozilla/")
            || [ACCEPT_LANGUAGE, PRAGMA].iter().any(|name| headers.contains_key(name));
        let origin = text(ORIGIN);
        let site =
            without_port(origin.split_once("://").map_or(origin, |(_, site)| site).trim_end_matches('/'));
        if self.exempts_programs && !is_browser && [without_port(text(HOST)), "localhost"].contains(&site) {
            headers.remove(ORIGIN);
        }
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
        if host.is_none_or(|host| host != page) && is_public_address(&name) && !self.names.contains(&name) {
            return Err(self.forbidden(page));
        }
        self.check_name(page)
    }

    fn check_name(&self, host: &str) -> Result<(), Error> {
        if self.allows(host) { Ok(()) } else { Err(self.forbidden(host)) }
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
            || self.names.contains("*")
            || self.names.iter().any(|own| *own == host || (own.starts_with('.') && host.ends_with(own)))
    }

    fn forbidden(&self, host: &str) -> Error {
        let host = quote(without_port(host));
        // etcd's command line has no such flag.
        let setting = if self.exempts_programs { "LOGRAFT_ALLOWED_HOST=" } else { "--allowed-host " };
        let message = format!(
            "host name {host} is not allowed: use the node's IP address, or start the node with {setting}{}",
            if host.len() <= MAX_SUGGESTED_BYTES { host.trim_matches('"') } else { "NAME" }
        );
        Error::rejected(Reason::ForbiddenOrigin, message)
    }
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
        Hosts::new(["db.example.com", "rooted.example.", ".keys.example"].map(str::to_owned), false)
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

    #[test]
    fn only_a_program_on_the_paths_of_etcd_is_exempt() {
        let exempting = Hosts::new([], true);
        for path in ["/v3/kv/range", "/version"] {
            assert!(exempting.check(&request("evil.example", path)).is_ok(), "{path}");
            assert!(hosts().check(&request("evil.example", path)).is_err(), "{path}");
            for header in ["origin", "sec-fetch-site"] {
                let from_page = Request::post(path).header(HOST, "evil.example").header(header, "x");
                assert!(exempting.check(&from_page.body(()).unwrap()).is_err(), "{path} with {header}");
            }
        }
        for path in ["/v1/kv/k", "/ui/"] {
            assert!(exempting.check(&request("evil.example", path)).is_err(), "{path}");
        }
    }

    #[test]
    fn a_websocket_handshake_loses_only_an_origin_that_a_library_has_made_up() {
        for (origin, (name, value), is_removed) in [
            ("http://db.example:2379", (USER_AGENT, "Go-http-client/1.1"), true),
            ("http://localhost/", (USER_AGENT, "Go-http-client/1.1"), true),
            ("http://evil.example", (USER_AGENT, "Go-http-client/1.1"), false),
            ("http://db.example:2379", (USER_AGENT, "Mozilla/5.0"), false),
            ("http://localhost", (ACCEPT_LANGUAGE, "en"), false),
            ("http://localhost", (PRAGMA, "no-cache"), false),
        ] {
            let handshake = Request::get("/v3/watch").header(HOST, "db.example:2379").header(ORIGIN, origin);
            let mut handshake = handshake.header(name, value).body(()).unwrap();
            Hosts::new([], true).remove_library_origin(&mut handshake);
            assert_eq!(!handshake.headers().contains_key(ORIGIN), is_removed, "{origin} with {value}");
        }
    }
}
