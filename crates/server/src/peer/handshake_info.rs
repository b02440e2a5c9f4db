//! The information that this node advertises in handshakes.
//!
//! A node's peer URL can be wrong in both its flags and the cluster configuration. Its outbound connections work, but
//! its peers cannot connect to it. Handshakes therefore also advertise the URL at which a peer last reached this node,
//! which is known to work.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lograft_actor::PeerHandle;
use lograft_node::HandshakeInfo;
use lograft_storage::Meta;
use lograft_types::{ClusterIdentity, MAX_URL_BYTES};
use tokio::sync::watch;

use lograft_config::HttpUrl;

use super::Contacts;

/// This node's handshake information, shared by all clones.
#[derive(Clone, Debug)]
pub struct LocalHandshakeInfo {
    fixed: HandshakeInfo,
    reached_at: watch::Sender<Option<String>>,
    /// Whether the node has checked its peer URL in the cluster configuration since it started.
    is_address_confirmed: Arc<AtomicBool>,
    /// What this node knew of its cluster when it became a member.
    first_identity: ClusterIdentity,
    /// The checksum of the state that this node was restored with.
    pub(super) restored_crc32c: Option<u32>,
    /// How the handshakes of this process have ended.
    pub(crate) contacts: Contacts,
}

impl LocalHandshakeInfo {
    /// Creates the information that this node advertises in peer handshakes. `fixed` holds the fields that never change
    /// while the process runs. `reached_at` is the URL at which a peer last reached the node in an earlier run.
    pub fn new(fixed: HandshakeInfo, reached_at: Option<String>) -> Self {
        Self {
            fixed,
            reached_at: watch::Sender::new(reached_at),
            is_address_confirmed: Arc::default(),
            first_identity: ClusterIdentity::default(),
            restored_crc32c: None,
            contacts: Contacts::default(),
        }
    }

    /// Adds what tells this node's cluster from others with the same id.
    pub(crate) fn with_origin(self, meta: &Meta) -> Self {
        let restored_crc32c = meta.state.first().snapshot().map(|id| id.crc32c);
        Self { first_identity: meta.cluster(), restored_crc32c, ..self }
    }

    /// Returns what the node knows of its cluster now.
    pub(super) fn cluster(&self, actor: &PeerHandle) -> ClusterIdentity {
        let mut cluster = self.first_identity.clone();
        cluster.instance.id = actor.identity().cluster;
        cluster.with_configuration(&actor.committed_members.borrow())
    }

    /// Returns the fields that are constant for the life of the process.
    pub(super) const fn fixed(&self) -> &HandshakeInfo {
        &self.fixed
    }

    /// Returns the information for a handshake.
    pub(super) fn with_log(&self, actor: &PeerHandle) -> HandshakeInfo {
        HandshakeInfo { log: actor.announced_log.borrow().clone(), ..self.current() }
    }

    /// Returns the information to advertise, including the URL at which a peer last reached this node.
    fn current(&self) -> HandshakeInfo {
        let mut handshake_info = self.fixed.clone();
        let reached_at = self.reached_at.borrow().clone();
        handshake_info.peer_urls.extend(reached_at.filter(|url| !self.fixed.peer_urls.contains(url)));
        handshake_info
    }

    /// Records that a peer reached this node at `url`. Ignores invalid URLs.
    pub(super) fn reached(&self, url: String) {
        let is_plain = url.len() <= MAX_URL_BYTES && !url.contains(char::is_control);
        if is_plain && HttpUrl::parse(&url).is_ok() {
            self.reached_at.send_replace(Some(url));
        }
    }

    /// Records that the cluster configuration has this member's current peer URL.
    pub(crate) fn confirm_address(&self) {
        self.is_address_confirmed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_address_confirmed(&self) -> bool {
        self.is_address_confirmed.load(Ordering::Relaxed)
    }

    /// Whether `url` is this member's peer URL in the cluster configuration.
    ///
    /// A recovered copy begins with the URL of its original. So the settings must agree until the address is confirmed.
    pub(super) fn is_own_url(&self, actor: &PeerHandle, url: &str) -> bool {
        let is_preferred = self.fixed.peer_urls.first().is_some_and(|preferred| preferred == url);
        if !is_preferred && !self.is_address_confirmed() {
            return false;
        }

        let committed = actor.committed_members.borrow();
        let own = committed.member(actor.identity().node);
        own.is_some_and(|own| own.peer_urls.iter().any(|configured| configured == url))
    }

    /// Subscribes to the URL at which a peer last reached this node. Each handshake updates it.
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
