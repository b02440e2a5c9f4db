//! The URLs that nodes listen on and advertise, and that clients connect to: `http://HOST:PORT`, or `https://`
//! with TLS.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// `http://HOST:PORT` or `https://HOST:PORT`: a host name or an address, and always a port.
///
/// URLs are normalized: lowercase host names, IP addresses in their short form, and no trailing slash.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpUrl {
    is_tls: bool,
    host: Host,
    port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Host {
    Name(String),
    Address(IpAddr),
}

impl HttpUrl {
    /// Parses `http://HOST:PORT` or `https://HOST:PORT`.
    ///
    /// # Errors
    /// Fails on any other form, with a message that explains how to correct the URL.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text.contains(['@', '?']) {
            // Either part may hold a password, so the URL is not quoted.
            return Err("a URL must not have a path, query or user: write http://HOST:PORT".to_owned());
        }
        let Some((scheme, rest)) = text.split_once("://") else {
            return Err(format!("{text:?} is not a URL: write http://HOST:PORT"));
        };
        let is_tls = match scheme.to_ascii_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => return Err(format!("{text:?}: unknown scheme {scheme:?}: write http://HOST:PORT")),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        if rest.contains(['/', '#']) {
            return Err(format!("{text:?} must not have a path, query or user: write http://HOST:PORT"));
        }
        let Some((host, port)) = split_port(rest) else {
            return Err(format!("{text:?} has no port: write http://HOST:PORT"));
        };
        let is_number = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        let port = port.parse().ok().filter(|_| is_number);
        // A list that is split at a comma in a password leaves the start of that password in place of the port.
        let port = port.ok_or_else(|| format!("{host:?}: the port is not a number between 0 and 65535"))?;
        if host.parse::<Ipv6Addr>().is_ok() {
            return Err(format!("{text:?}: an IPv6 address needs brackets: write [{host}]:{port}"));
        }
        let host = Host::parse(host)
            .ok_or_else(|| format!("{text:?}: {host:?} is not a host name or an address"))?;
        Ok(Self { is_tls, host, port })
    }

    /// Parses a client endpoint: a URL, or just HOST:PORT.
    ///
    /// # Errors
    /// Fails if [`Self::parse`] rejects the URL, or the port is 0.
    pub fn parse_endpoint(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let url =
            if text.contains("://") { Self::parse(text) } else { Self::parse(&format!("http://{text}")) }?;
        if url.port == 0 {
            return Err(format!("{text:?}: cannot connect to port 0"));
        }
        Ok(url)
    }

    /// Whether the host is a loopback address or `localhost`.
    pub fn is_loopback(&self) -> bool {
        self.socket_addr().is_some_and(|address| address.ip().is_loopback())
    }

    /// Whether the scheme is `https://`.
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// The host: a name, or an address without brackets.
    pub fn host(&self) -> String {
        match &self.host {
            Host::Address(address) => address.to_string(),
            Host::Name(name) => name.clone(),
        }
    }

    /// Returns the port; 0 in a listen URL means any free port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a copy of this URL with another port.
    pub fn with_port(&self, port: u16) -> Self {
        Self { port, ..self.clone() }
    }

    /// Returns a copy of this URL with the scheme `https` if `is_tls`, and `http` otherwise.
    pub fn with_tls(&self, is_tls: bool) -> Self {
        Self { is_tls, ..self.clone() }
    }

    /// Whether the URL has a wildcard address (0.0.0.0, \[::\]) or port 0: valid for listening, but not for connecting.
    pub fn is_unspecified(&self) -> bool {
        self.port == 0 || self.is_wildcard()
    }

    /// Whether the host is 0.0.0.0 or \[::\].
    pub fn is_wildcard(&self) -> bool {
        matches!(self.host, Host::Address(address) if address.is_unspecified())
    }

    /// Returns the socket address to bind. `None` for a host name other than localhost, which may not be this machine.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match &self.host {
            Host::Address(address) => Some(SocketAddr::new(*address, self.port)),
            Host::Name(name) if name == "localhost" => Some((Ipv4Addr::LOCALHOST, self.port).into()),
            Host::Name(_) => None,
        }
    }

    /// Formats the endpoint for display: HOST:PORT, or the whole URL if it uses TLS.
    pub fn endpoint(&self) -> String {
        if self.is_tls { self.to_string() } else { self.authority() }
    }

    /// Returns HOST:PORT, with an IPv6 address in brackets.
    pub fn authority(&self) -> String {
        match &self.host {
            Host::Address(IpAddr::V6(address)) => format!("[{address}]:{}", self.port),
            Host::Address(IpAddr::V4(address)) => format!("{address}:{}", self.port),
            Host::Name(name) => format!("{name}:{}", self.port),
        }
    }
}

/// Whether a normalized URL has the scheme `https`.
pub fn is_tls_url(url: &str) -> bool {
    url.starts_with("https://")
}

/// Whether `url` is plaintext, although a member's `configured` peer URLs all use TLS.
///
/// No node dials the member at such a URL, wherever it has learned of it. Only an operator can configure it.
pub fn is_downgrade(configured: &[String], url: &str) -> bool {
    !configured.is_empty() && configured.iter().all(|url| is_tls_url(url)) && !is_tls_url(url)
}

impl Host {
    fn parse(text: &str) -> Option<Self> {
        if let Some(inner) = text.strip_prefix('[') {
            let address: Ipv6Addr = inner.strip_suffix(']')?.parse().ok()?;
            return Some(Self::Address(address.into()));
        }
        // A host of only digits and dots must be a valid IPv4 address; it is never treated as a host name.
        if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
            return text.parse::<Ipv4Addr>().ok().map(|address| Self::Address(address.into()));
        }
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
        let good = (1..=253).contains(&text.len()) && text.bytes().all(fits) && !text.starts_with(['.', '-']);
        good.then(|| Self::Name(text.to_ascii_lowercase()))
    }
}

/// Splits HOST:PORT at the last colon. Returns `None` if there is no colon outside the brackets of an IPv6 address.
fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    (!port.contains(']')).then_some((host, port))
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.authority())
    }
}
