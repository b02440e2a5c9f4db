//! Decides which protocols, hosts and web origins one socket serves.
//!
//! A restriction also covers Lograft's own API and its console, which reach the same keys. A permission for other web
//! origins never covers gRPC or the console.

use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, HOST, ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Request, Version};
use lograft_api::grpc::is_grpc;
use lograft_config::{PortOptions, Purpose, ServerConfig};
use lograft_service::{Error, Reason, quote};

use super::hosts::{PROBES, without_port};

/// The filter of one socket. The default has no effect.
#[derive(Debug, Default)]
pub(crate) struct RequestFilter {
    settings: PortOptions,
    protocols: Protocols,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Protocols {
    #[default]
    Both,
    Grpc,
    Http,
    /// gRPC needs HTTP/2, which no browser speaks without TLS.
    Peers,
    /// As in etcd, only health checks and metrics are served, and for any host.
    Metrics,
}

impl RequestFilter {
    pub(crate) fn new(config: &ServerConfig, purpose: Purpose) -> Self {
        let protocols = match purpose {
            Purpose::Clients if config.listens_for(Purpose::HttpClients) => Protocols::Grpc,
            Purpose::Clients => Protocols::Both,
            Purpose::HttpClients => Protocols::Http,
            Purpose::Peers => return Self { protocols: Protocols::Peers, ..Self::default() },
            Purpose::Metrics if config.policies.restricts_metrics_port => {
                return Self { protocols: Protocols::Metrics, ..Self::default() };
            }
            Purpose::Metrics => return Self::default(),
        };
        Self { settings: config.port_options.clone(), protocols }
    }

    pub(super) fn max_streams(&self) -> u32 {
        self.settings.max_streams.unwrap_or(u32::MAX)
    }

    /// Rejects a request that this socket does not serve.
    pub(super) fn check<B>(&self, request: &Request<B>, has_tls: bool) -> Result<(), Error> {
        if self.protocols == Protocols::Metrics && !is_for_metrics_port(first_segment(request)) {
            let message = "this URL serves only health checks and /metrics: use one of --listen-client-urls";
            return Err(Error::rejected(Reason::NotFound, message));
        }
        if is_grpc(request) {
            if self.protocols == Protocols::Http {
                let message = "this URL serves only HTTP: use one of --listen-client-urls";
                return Err(Error::rejected(Reason::UnknownMethod, message));
            }
            // Over HTTP/1.1, the content type must not be a way around the rules for HTTP.
            if request.version() >= Version::HTTP_2 {
                return Ok(());
            }
            if self.protocols == Protocols::Peers {
                return Err(Error::rejected(Reason::UnknownMethod, "gRPC on the peer port needs HTTP/2"));
            }
        }
        if !has_tls {
            self.check_host(request)?;
        }

        let segment = first_segment(request);
        let message = if self.protocols == Protocols::Grpc && !PROBES.contains(&segment) {
            "this URL serves only gRPC: use one of --listen-client-http-urls"
        } else if self.settings.disables_gateway && !is_monitoring(segment) {
            "with --enable-grpc-gateway=false, HTTP serves only health checks, /version and /metrics"
        } else {
            return Ok(());
        };
        Err(Error::rejected(Reason::NotFound, message))
    }

    fn check_host<B>(&self, request: &Request<B>) -> Result<(), Error> {
        let whitelist = &self.settings.host_whitelist;
        if whitelist.is_empty() {
            return Ok(());
        }
        let authority = match request.uri().authority() {
            Some(authority) => authority.as_str(),
            None => request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default(),
        };
        let host = without_port(authority).trim_matches(['[', ']']);
        if is_listed(whitelist, host) {
            return Ok(());
        }
        let message = format!("host {} is not allowed: use TLS, or add it to --host-whitelist", quote(host));
        Err(Error::rejected(Reason::ForbiddenOrigin, message))
    }

    /// If `--cors` allows a web page's request, removes the headers for which it would be rejected as cross-origin,
    /// and returns the origin for [`allow_origin`].
    pub(super) fn take_allowed_origin<B>(&self, request: &mut Request<B>) -> Option<HeaderValue> {
        let origins = &self.settings.cors_origins;
        let origin = request.headers().get(ORIGIN)?.to_str().ok()?;
        let segment = first_segment(request);
        let is_covered = match segment {
            "v1" => !self.settings.limits_cors_to_etcd_paths,
            "v3" | "v3beta" => true,
            other => is_monitoring(other),
        };
        if !is_covered || !is_listed(origins, origin) {
            return None;
        }
        request.headers_mut().remove("sec-fetch-site");
        let origin = request.headers_mut().remove(ORIGIN);
        if is_listed(origins, "*") { Some(HeaderValue::from_static("*")) } else { origin }
    }
}

/// Adds the headers that let the pages of `origin` read a response.
pub(super) fn allow_origin(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("GET, POST, PUT, DELETE"));
    // The wildcard does not include `Authorization`.
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("authorization, *"));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
    headers.append(VARY, HeaderValue::from_static("origin"));
}

fn first_segment<B>(request: &Request<B>) -> &str {
    request.uri().path().split('/').nth(1).unwrap_or_default()
}

fn is_for_metrics_port(segment: &str) -> bool {
    PROBES.contains(&segment) || segment == "metrics"
}

fn is_monitoring(segment: &str) -> bool {
    is_for_metrics_port(segment) || segment == "version"
}

fn is_listed(list: &[String], name: &str) -> bool {
    list.iter().any(|listed| listed == "*" || listed == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rebound_page_reaches_no_api_on_the_peer_or_metrics_port() {
        let request = |path: &str| Request::post(path).header(HOST, "evil.example");
        let peers = RequestFilter { protocols: Protocols::Peers, ..RequestFilter::default() };
        for (version, is_served) in [(Version::HTTP_11, false), (Version::HTTP_2, true)] {
            let call = request("/etcdserverpb.KV/Put").header("content-type", "application/grpc");
            assert_eq!(peers.check(&call.version(version).body(()).unwrap(), false).is_ok(), is_served);
        }

        let metrics = RequestFilter { protocols: Protocols::Metrics, ..RequestFilter::default() };
        for (path, is_served) in [("/v1/status", false), ("/metrics", true)] {
            assert_eq!(metrics.check(&request(path).body(()).unwrap(), false).is_ok(), is_served);
        }
    }
}
