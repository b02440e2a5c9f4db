//! What this node says about itself in handshakes.
//!
//! Its settings and its cluster's configuration can both be wrong about where it is, and it goes on leading all the same,
//! over the links that it has made itself. So it also says where a peer has reached it last: that is known to be true.

use lograft_node::Introduction;
use lograft_types::MAX_URL_BYTES;
use tokio::sync::watch;

use lograft_config::HttpUrl;

/// This node's introduction. All clones say the same.
#[derive(Clone, Debug)]
pub struct OwnIntroduction {
    settled: Introduction,
    reached_at: watch::Sender<Option<String>>,
}

impl OwnIntroduction {
    /// `settled`: what holds for as long as the process runs. `reached_at`: where a peer reached the node last before that.
    pub fn new(settled: Introduction, reached_at: Option<String>) -> Self {
        Self { settled, reached_at: watch::Sender::new(reached_at) }
    }

    /// What holds for as long as the process runs.
    pub(super) const fn settled(&self) -> &Introduction {
        &self.settled
    }

    /// What the node says now.
    pub(super) fn now(&self) -> Introduction {
        let mut introduction = self.settled.clone();
        let reached_at = self.reached_at.borrow().clone();
        introduction.peer_urls.extend(reached_at.filter(|url| !self.settled.peer_urls.contains(url)));
        introduction
    }

    /// A peer has reached the node at this URL. Older versions name none.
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
    fn a_node_says_where_it_was_reached_last_if_that_is_a_url() {
        let settled = Introduction { peer_urls: vec!["http://a:1".to_owned()], ..Introduction::default() };
        let own = OwnIntroduction::new(settled, Some("http://b:1".to_owned()));
        let after = |url: &str| {
            own.clone().reached(url.to_owned());
            own.now().peer_urls
        };
        for no_url in ["", "c", "http://c:1\n", &format!("http://{}:1", "c".repeat(MAX_URL_BYTES))] {
            assert_eq!(after(no_url), ["http://a:1", "http://b:1"], "{no_url}");
        }
        assert_eq!(after("http://c:1"), ["http://a:1", "http://c:1"]);
        assert_eq!(after("http://a:1"), ["http://a:1"]);
    }
}
