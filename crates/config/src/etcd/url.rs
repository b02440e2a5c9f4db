//! URLs in the forms that etcd accepts, and the defaults that it derives for them.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::PathBuf;

use crate::{ConfigError, HttpUrl, Layers};

/// A URL in one of etcd's settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Url {
    /// As it was given.
    pub(super) text: String,
    pub(super) address: Address,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Address {
    Tcp(HttpUrl),
    Unix { path: PathBuf, is_tls: bool },
}

impl Url {
    /// Reads a URL of `setting`. After `unix:` and `unixs:` the slashes are optional, and `HOST:PORT` is a relative
    /// path.
    pub(super) fn parse(setting: &str, text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once(':').unwrap_or_default();
        let path = rest.strip_prefix("//").unwrap_or(rest).into();
        let address = match scheme.to_ascii_lowercase().as_str() {
            "unix" => Address::Unix { path, is_tls: false },
            "unixs" => Address::Unix { path, is_tls: true },
            _ => Address::Tcp(parse_tcp(setting, text)?),
        };
        Ok(Self { text: text.to_owned(), address })
    }

    /// Reads the distinct URLs of a setting.
    pub(super) fn list(layers: &Layers, setting: &'static str) -> Result<Vec<Self>, ConfigError> {
        let mut urls: Vec<Self> = Vec::new();
        for text in layers.list(setting) {
            let url = Self::parse(setting, &text).map_err(|why| layers.invalid(setting, why))?;
            if urls.iter().all(|known| known.address != url.address) {
                urls.push(url);
            }
        }
        Ok(urls)
    }

    pub(super) const fn tcp(&self) -> Option<&HttpUrl> {
        match &self.address {
            Address::Tcp(url) => Some(url),
            Address::Unix { .. } => None,
        }
    }

    pub(super) fn is_tls(&self) -> bool {
        match &self.address {
            Address::Tcp(url) => url.is_tls(),
            Address::Unix { is_tls, .. } => *is_tls,
        }
    }
}

/// Also accepts an empty host or port, and an IPv4 address in brackets, as Go does.
fn parse_tcp(setting: &str, text: &str) -> Result<HttpUrl, String> {
    if text.ends_with(':') {
        // Go listens on any free port, and dials that of the scheme.
        let url = parse_tcp(setting, &format!("{text}0"))?;
        let default_port = if url.is_tls() { 443 } else { 80 };
        return Ok(if setting.starts_with("listen-") { url } else { url.with_port(default_port) });
    }
    let is_ipv4 = text.split(['[', ']']).nth(1).is_some_and(|host| host.parse::<Ipv4Addr>().is_ok());
    HttpUrl::parse(&if is_ipv4 { text.replace(['[', ']'], "") } else { text.replace("://:", "://0.0.0.0:") })
}

/// Leaves out the Unix sockets.
pub(super) fn tcp_urls(urls: &[Url]) -> Vec<HttpUrl> {
    urls.iter().filter_map(Url::tcp).cloned().collect()
}

/// Returns the URLs as etcd's member list shows them.
pub(super) fn sorted_texts(urls: &[Url]) -> Vec<String> {
    let mut texts: Vec<_> = urls.iter().map(|url| url.text.clone()).collect();
    texts.sort();
    texts
}

/// Returns the URLs that etcd advertises. It cannot tell an unset flag from one with the text `default`. In both cases
/// it names the machine instead of localhost, if its first listen URL is `0.0.0.0`.
pub(super) fn advertised(
    given: Vec<Url>,
    default: &str,
    listen: &[Url],
    machine: fn() -> Option<IpAddr>,
) -> Vec<Url> {
    if given.iter().any(|url| url.text != default) {
        return given;
    }
    let first = listen.iter().min_by_key(|url| &url.text);
    let wildcard = first.filter(|url| url.text.contains("://0.0.0.0:")).and_then(Url::tcp);
    let derived = wildcard.and_then(|url| Some(format!("http://{}:{}", machine()?, url.port())));
    let text = derived.unwrap_or_else(|| default.to_owned());
    let url = HttpUrl::parse(&text).expect("a default URL should be valid");
    vec![Url { text, address: Address::Tcp(url) }]
}

/// Returns the source address of the default IPv4 route. Like etcd, it looks for one only on Linux.
pub(super) fn machine_address() -> Option<IpAddr> {
    /// Reserved for documentation (RFC 5737), so only the default route leads there.
    const ELSEWHERE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
    if !cfg!(target_os = "linux") {
        return None;
    }
    // Connecting a UDP socket selects a route, and sends nothing.
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((ELSEWHERE, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_default_url_beside_a_wildcard_names_the_machine() {
        const DEFAULT: &str = "http://localhost:2379";
        let urls = |list: &str| -> Vec<_> {
            list.split_whitespace().map(|text| Url::parse("", text).unwrap()).collect()
        };
        for (given, listen, expected) in [
            ("", "http://0.0.0.0:7", "http://10.0.0.1:7"),
            (DEFAULT, "https://0.0.0.0:7", "http://10.0.0.1:7"),
            (DEFAULT, "http://127.0.0.1:8 http://0.0.0.0:7", "http://10.0.0.1:7"),
            (DEFAULT, "https://0.0.0.0:7 http://127.0.0.1:8", DEFAULT),
            ("", "http://10.0.0.2:7", DEFAULT),
            ("", "http://[::]:7", DEFAULT),
            ("http://127.0.0.1:2379", "http://0.0.0.0:2379", "http://127.0.0.1:2379"),
        ] {
            let found = advertised(urls(given), DEFAULT, &urls(listen), || Some([10, 0, 0, 1].into()));
            assert_eq!(found, urls(expected), "{given}, {listen}");
        }
        assert_eq!(advertised(Vec::new(), DEFAULT, &urls("http://0.0.0.0:7"), || None), urls(DEFAULT));
    }
}
