//! Validation of member names and peer URLs, shared by settings and API requests.

use crate::HttpUrl;

/// Checks a node's name.
pub fn check_name(name: &str) -> Result<(), String> {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    let good = (1..=64).contains(&name.len()) && name.bytes().all(fits) && !name.starts_with(['.', '-']);
    if good {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a valid name: use 1 to 64 letters, digits, '-', '_' and '.', not beginning with '-' or '.'"
    ))
}

/// Parses an advertised URL, rejecting wildcard addresses and port 0.
pub fn parse_advertised_url(text: &str) -> Result<HttpUrl, String> {
    let url = HttpUrl::parse(text)?;
    if url.is_unspecified() {
        return Err(format!("cannot advertise {url}: use a reachable host and a non-zero port"));
    }
    Ok(url)
}

/// The maximum number of peer URLs per member. Peers try the URLs in order.
pub const MAX_PEER_URLS: usize = 4;

/// Validates a member's peer URLs as advertised URLs, and returns them in normalized form.
///
/// # Errors
/// Fails if the list is empty or too long, or a URL is invalid or duplicated.
pub fn check_peer_urls(member: &str, urls: &[String]) -> Result<Vec<String>, String> {
    if urls.is_empty() {
        let message = format!(
            "{member} has no peer URL: give the http://HOST:PORT at which the other members can reach it"
        );
        return Err(message);
    }
    if urls.len() > MAX_PEER_URLS {
        let message = format!("{member} has {} peer URLs, the limit is {MAX_PEER_URLS}", urls.len());
        return Err(message);
    }
    let mut normalized: Vec<String> = Vec::new();
    for url in urls {
        let url = parse_advertised_url(url)?.to_string();
        if normalized.contains(&url) {
            return Err(format!("{url} is given twice for {member}"));
        }
        normalized.push(url);
    }
    Ok(normalized)
}
