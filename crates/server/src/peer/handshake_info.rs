//! What this node says about itself in handshakes.
//!
//! Its settings and its cluster's configuration can both be wrong about where it is, and it goes on leading all the same,
//! over the links that it has made itself. So it also says where a peer has reached it last: that is known to be true.

use lograft_node::HandshakeInfo;
use lograft_types::MAX_URL_BYTES;
use tokio::sync::watch;

use lograft_config::HttpUrl;

/// This node's introduction. All clones say the same.
#[derive(Clone, Debug)]
pub struct LocalHandshakeInfo {
    fixed: HandshakeInfo,
    reached_at: watch::Sender<Option<String>>,
}

impl LocalHandshakeInfo {
    /// `fixed`: what holds for as long as the process runs. `reached_at`: where a peer reached the node last before that.
    pub fn new(fixed: HandshakeInfo, reached_at: Option<String>) -> Self {
        Self { fixed, reached_at: watch::Sender::new(reached_at) }
    }

    /// What holds for as long as the process runs.
    pub(super) const fn fixed(&self) -> &HandshakeInfo {
        &self.fixed
    }

    /// What the node says now.
    pub(super) fn current(&self) -> HandshakeInfo {
        let mut handshake_info = self.fixed.clone();
        let reached_at = self.reached_at.borrow().clone();
        handshake_info.peer_urls.extend(reached_at.filter(|url| !self.fixed.peer_urls.contains(url)));
        handshake_info
    }

    /// A peer has reached the node at this URL.
    pub(super) fn reached(&self, url: String) {
        let is_plain = url.len() <= MAX_URL_BYTES && !url.contains(char::is_control);
        if is_plain && HttpUrl::parse(&url).is_ok() {
            self.reached_at.send_replace(Some(url));
        }
    }

    /// Where a peer has reached the node last. It changes with each handshake.
    pub(crate) fn reached_at(&self) -> watch::Receiver<Option<String>> {
        self.reached_at.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_advertises_where_it_was_last_reached_if_that_is_a_url() {
        let fixed = HandshakeInfo { peer_urls: vec!["http://a:1".to_owned()], ..HandshakeInfo::default() };
        let own = LocalHandshakeInfo::new(fixed, Some("http://b:1".to_owned()));
        let after = |url: &str| {
            own.clone().reached(url.to_owned());
            own.current().peer_urls
        };
        for no_url in ["", "c", "http://c:1\n", &format!("http://{}:1", "c".repeat(MAX_URL_BYTES))] {
            assert_eq!(after(no_url), ["http://a:1", "http://b:1"], "{no_url}");
        }
        assert_eq!(after("http://c:1"), ["http://a:1", "http://c:1"]);
        assert_eq!(after("http://a:1"), ["http://a:1"]);
    }
}
