//! Opens a link's sessions: dials the peer's URLs with backoff, and checks in a handshake who has answered.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lograft_node::config::limits::MAX_PEER_MESSAGE_BYTES;
use lograft_node::{Envelope, Event, Refusal};
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;
use tonic::{Request, Status};
use tracing::{debug, warn};

use super::{Link, LinkError, Session, keep_alive, learn_of_dismissal, learn_of_removal};
use crate::peer::channel::PeerChannel;
use crate::peer::wire;

/// The initial and maximum backoff between connection attempts to a URL. The maximum must stay below the time for which
/// a new node listens for peers before it bootstraps ([`crate::peer::join`]).
pub(super) const BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(320));

/// How long a peer has to answer a handshake. HTTP/2 pings detect a dead connection sooner.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP/2 flow control window of each stream and connection. Fits all entries that the Raft core allows in flight.
const WINDOW_BYTES: u32 = 16 << 20;

impl Link {
    /// Dials the peer until it is connected, restarting whenever its URLs change.
    pub(super) async fn find(&self, has_warned: &mut bool) -> Session {
        let mut urls = self.urls.clone();
        loop {
            let known = urls.borrow_and_update().clone();
            tokio::select! {
                session = self.find_at(&known, has_warned) => return session,
                Ok(()) = urls.changed() => {}
            }
        }
    }

    /// Dials all URLs concurrently, with retries, until the peer responds at one. Any URL may be stale and lead to a
    /// server that accepts connections but never responds.
    async fn find_at(&self, urls: &[String], has_warned: &mut bool) -> Session {
        let mut attempts = FuturesUnordered::new();
        // Stagger the attempts, so that the first URL (the one in the cluster configuration) is dialed before the
        // fallback URLs.
        let delays = (0..).map(|index| BACKOFF.0 * index);
        attempts.extend(urls.iter().zip(delays).map(|(url, pause)| self.attempt(url, pause)));
        let mut failures = BTreeMap::new();
        while let Some((url, pause, connected)) = attempts.next().await {
            let broken = match connected {
                Ok(session) => return session,
                Err(broken) => broken,
            };
            if let LinkError::Status(status) = &broken {
                self.learn_of_empty_node(url, status).await;
                learn_of_removal(&self.actor, status).await;
                learn_of_dismissal(&self.actor, self.peer.id, url, status).await;
            }
            // A fallback URL may lead to any other node by now.
            if *url == urls[0] && broken.is_refusal() {
                self.handshake_info.contacts.refused(self.peer.id, format!("{url}: {broken}"));
            }
            debug!(peer = %self.peer.name, url, %broken, "no link to the peer");
            self.etcd_metrics.iter().for_each(|metrics| metrics.failures.inc());
            failures.insert(url, format!("{url}: {broken}"));
            if failures.len() == urls.len() && !std::mem::replace(has_warned, true) {
                let broken = failures.values().cloned().collect::<Vec<_>>().join("; ");
                warn!(peer = %self.peer.name, broken, "no link to the peer; retrying");
            }
            attempts.push(self.attempt(url, (pause * 2).clamp(BACKOFF.0, BACKOFF.1)));
        }
        // The peer has no known URL.
        std::future::pending().await
    }

    /// Notifies the actor if the error status from `url` is that of a node which waits to replace the peer.
    async fn learn_of_empty_node(&self, url: &str, status: &Status) {
        if let Some(node) = wire::identity::empty_node_in(status) {
            let event =
                Event::EmptyNodeReached { member: self.peer.id, url: url.to_owned(), node: Box::new(node) };
            // Ignore the error: the actor has already stopped.
            let _ = self.actor.report(event).await;
        }
    }

    /// Dials `url` after `pause`. Returns `url` and `pause` with the result, so that the caller can schedule a retry.
    async fn attempt<'a>(
        &self,
        url: &'a String,
        pause: Duration,
    ) -> (&'a String, Duration, Result<Session, LinkError>) {
        tokio::time::sleep(pause).await;
        (url, pause, self.connect(url).await)
    }

    /// Completes when `url` is no longer one of the peer's URLs.
    async fn moved_from(&self, url: &str) {
        let mut urls = self.urls.clone();
        if urls.wait_for(|urls| !urls.iter().any(|known| known == url)).await.is_err() {
            // The actor no longer needs a link to this peer. Wait forever: the actor also closes the outbox, which
            // cancels this future.
            std::future::pending().await
        }
    }

    /// Opens the data and control connections to `url`, and checks that both reach the same process.
    pub(super) async fn connect(&self, url: &str) -> Result<Session, LinkError> {
        let ((data, other), (control, answer)) = tokio::try_join!(self.dial(url), self.dial(url))?;
        if (other.incarnation, other.run_id) != (answer.incarnation, answer.run_id) {
            return Err(LinkError::Peer("two different processes respond at the peer URL".to_owned()));
        }
        let watermark = wire::watermark_from_wire(answer.watermark);
        let handshake_info = wire::handshake_info!(answer);
        Ok(Session { url: url.to_owned(), data, control, handshake_info, watermark })
    }

    /// Opens one connection, and checks in a handshake that it leads to the peer.
    async fn dial(&self, url: &str) -> Result<(RaftClient<PeerChannel>, v1::HandshakeResponse), LinkError> {
        let settings = |endpoint| {
            keep_alive(self.silence)(endpoint)
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
        };
        let mut channel = self.dialer.connect_once(&self.peer.name, url, settings).await?;
        let peer_watermark = self.outbox.watermark();
        let hello = wire::handshake_to_wire(
            self.envelope(),
            self.handshake_info.with_log(&self.actor),
            peer_watermark,
        );
        let is_search = self.urls.borrow().first().is_none_or(|configured| configured != url);
        let cluster_identity = wire::identity::json(&self.handshake_info.cluster(&self.actor));
        let mut hello =
            Request::new(v1::HandshakeRequest { is_search, cluster_identity, url: url.to_owned(), ..hello });
        hello.set_timeout(self.silence.max(HANDSHAKE_TIMEOUT));
        let answer = RaftClient::new(channel.clone()).handshake(hello).await?.into_inner();
        if let Err(refusal) = self.check_answer(&answer, peer_watermark.incarnation) {
            self.actor.refused().await?;
            return Err(refusal);
        }

        // The peer may have been starting during the first attempt.
        self.dialer.authenticate(&mut channel, url).await;
        let client = RaftClient::new(channel)
            .max_decoding_message_size(MAX_PEER_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_PEER_MESSAGE_BYTES);
        Ok((client, answer))
    }

    /// Checks that a handshake was answered by the peer, with the data directory `incarnation` unless that is 0.
    fn check_answer(&self, answer: &v1::HandshakeResponse, incarnation: u64) -> Result<(), LinkError> {
        let refused = |refusal: Refusal| LinkError::Peer(refusal.to_string());
        let envelope: Envelope = wire::envelope!(answer);
        wire::check_protocol(answer.protocol).and(envelope.check(self.actor.identity())).map_err(refused)?;
        if envelope.from != self.peer.id {
            return Err(LinkError::OtherNode { node: envelope.from });
        }
        if incarnation != 0 && incarnation != answer.incarnation {
            let why = "the node at the peer URL has the expected name, but a different data directory \
                       (incarnation mismatch)";
            return Err(LinkError::Peer(why.to_owned()));
        }
        let needed = self.actor.committed_members.borrow().feature_level;
        Refusal::check_level(&self.peer.name, answer.feature_level, needed).map_err(refused)
    }

    /// Opens another connection to the `url` of a session. A session can outlast its URL, which is then no longer
    /// dialed.
    pub(in crate::peer) async fn connect_beside(&self, url: &str) -> io::Result<PeerChannel> {
        if !self.urls.borrow().iter().any(|current| current == url) {
            return Err(io::Error::other("the peer's URL has changed"));
        }
        self.dialer
            .connect_once(&self.peer.name, url, keep_alive(self.silence))
            .await
            .map_err(io::Error::other)
    }

    /// Waits until the connections to `url` should be replaced, because the peer has moved or must be authenticated
    /// again. Then opens new connections.
    pub(super) async fn replacement(&self, url: &str) -> Session {
        tokio::select! {
            () = self.moved_from(url) => {}
            () = self.dialer.outdated() => {}
        }
        self.find(&mut false).await
    }
}
