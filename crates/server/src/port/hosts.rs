//! By which names a node may be reached: the check against DNS rebinding.
//!
//! A web page can make its own name lead to the address of a node. To the browser, the node is then a part of the page's
//! site, and the page may read and change what anybody may there. Only the header `Host` gives it away: it holds the
//! page's name, and no page can change it.
//!
//! So a request must name the node by something that no site on the internet can have: an address, a name that nobody can
//! register, or one of the node's own. Browsers speak HTTP/2 only over TLS, and over TLS the certificate proves the name.
//! So only HTTP/1.1 without TLS is checked, and gRPC clients may use any name.
//!
//! Caveat: whoever answers the DNS queries of the browser's own network can give out names without a dot, too.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::header::HOST;
use axum::http::{Request, Version};

use lograft_config::{HttpUrl, ServerConfig};
use lograft_service::{Error, Reason, quote};

/// What balancers and kubelets ask, by whatever name they have. The response is a word or two.
const PROBES: [&str; 3] = ["/livez", "/readyz", "/health"];

/// A longer name is not quoted a second time in the advice.
const MAX_SUGGESTED_BYTES: usize = 100;

/// Top-level domains that no site on the internet can have. The last one is that of services in Kubernetes.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];

/// The names of a node that a site on the internet could have, too: those that it advertises, and those that it was told
/// (`--allowed-host`). One that begins with a dot stands for all names below it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hosts(Arc<BTreeSet<String>>);

impl Hosts {
    pub(crate) fn from_config(config: &ServerConfig) -> Self {
        let urls = config.advertise_client_urls.iter().chain([&config.peer_url]);
        Self::new(urls.map(HttpUrl::host).chain(config.allowed_hosts.iter().cloned()))
    }

    fn new(names: impl IntoIterator<Item = String>) -> Self {
        Self(Arc::new(names.into_iter().map(|name| comparable(&name)).collect()))
    }

    /// Checks that no web page has sent this request by its own name.
    ///
    /// # Errors
    /// The name that it uses is none of the node's.
    pub(super) fn check<B>(&self, request: &Request<B>) -> Result<(), Error> {
        let uri = request.uri();
        let is_probe = PROBES.contains(&uri.path()) && uri.query().is_none();
        if request.version() >= Version::HTTP_2 || is_probe {
            return Ok(());
        }
        let headers =
            request.headers().get_all(HOST).iter().map(|host| String::from_utf8_lossy(host.as_bytes()));
        let mut names = headers.chain(uri.authority().map(|authority| authority.as_str().into()));
        match names.find(|host| !self.allows(host)) {
            Some(host) => {
                let host = quote(without_port(&host));
                let message = format!(
                    "this node is not known as {host}: use its address, or start it with --allowed-host {} if it may be \
                     reached by that name",
                    if host.len() <= MAX_SUGGESTED_BYTES { host.trim_matches('"') } else { "NAME" }
                );
                Err(Error::rejected(Reason::ForbiddenOrigin, message))
            }
            None => Ok(()),
        }
    }

    /// Whether `host`, which may have a port, is the node and no site.
    fn allows(&self, host: &str) -> bool {
        let host = comparable(without_port(host));
        let Some((_, domain)) = host.rsplit_once('.').filter(|_| !host.starts_with('[')) else {
            return true;
        };
        // No domain is a number: this is an address.
        domain.bytes().all(|byte| byte.is_ascii_digit())
            || PRIVATE_DOMAINS.contains(&domain)
            || self.0.iter().any(|own| *own == host || (own.starts_with('.') && host.ends_with(own)))
    }
}

/// A name as it is compared: neither capitals nor a dot at its end make another one.
fn comparable(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

fn without_port(host: &str) -> &str {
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
            assert!(hosts().check(&request(host, "/readyz")).is_ok(), "a balancer may use any name");
        }
    }

    #[test]
    fn clients_of_grpc_may_use_any_name() {
        let mut request = request("evil.example", "/lograft.v1.Kv/Set");
        *request.version_mut() = Version::HTTP_2;
        assert!(hosts().check(&request).is_ok(), "no browser speaks HTTP/2 without TLS");
    }
}
