//! The outbound queues of each peer that this node connects to.
//!
//! The node decides which peers to connect to. For each peer, the actor keeps an outbox and the currently requested
//! snapshot transfer. The peer's connection task (its link) consumes the outbox, and a snapshot sender task performs
//! the transfer. When the actor closes a peer's queues, both tasks exit gracefully and report everything undelivered,
//! as they do when a connection breaks.
//!
//! # Invariants
//! - A peer's queues exist for as long as the node needs that peer. The connection is kept for as long as its URL is
//!   one of the peer's URLs. A peer that takes its name gets new queues.
//! - Nothing is added to closed queues. A peer that is needed again gets new ones.
//! - The two tasks are started even if the queues were closed in the meantime, because the snapshot sender must report
//!   any requested transfer as failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_node::config::limits::Limits;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{DiskWatermark, Forward, PeerMessage, Transfer};
use lograft_storage::incidents::IndexedHash;
use lograft_types::{Member, NodeId, UNNAMED_PREFIX};
use tokio::sync::{mpsc, watch};

use super::outbox::Outbox;
use super::peers::KnownPeers;

/// The receiving end of one peer's outbound queues, for the tasks that send messages and snapshots to that peer.
#[derive(Debug)]
pub struct PeerQueueHandle {
    /// The member that the queues belong to.
    pub peer: Member,
    /// The peer's current URLs, starting with the one that is most likely to be reachable.
    pub urls: watch::Receiver<Vec<String>>,
    /// Raft messages and forwarded requests for the peer.
    pub outbox: Arc<Outbox>,
    /// The currently requested snapshot transfer; a new request supersedes it. The channel closes with the outbox.
    pub transfers: watch::Receiver<Option<Transfer>>,
}

/// The outbound queues of all peers. See the [module](self).
#[derive(Debug)]
pub(super) struct PeerQueues {
    limits: Limits,
    buffer_sizes: BufferSizes,
    peers: BTreeMap<NodeId, PeerQueue>,
    /// Passes each new peer's queues to the supervisor task, which spawns the tasks that connect to the peer. The
    /// channel is unbounded, because the actor must not wait. It stays short, because there is only one message per new
    /// peer.
    begun: mpsc::UnboundedSender<PeerQueueHandle>,
    known: KnownPeers,
}

/// The actor's end of one peer's queues.
#[derive(Debug)]
struct PeerQueue {
    name: String,
    urls: watch::Sender<Vec<String>>,
    outbox: Arc<Outbox>,
    snapshot_sender: watch::Sender<Option<Transfer>>,
}

impl PeerQueues {
    /// Creates an empty set of queues. The returned receiver yields the queues of each added peer, so that the caller
    /// can connect to that peer. The full peer list is published to `known`.
    pub(super) fn new(
        limits: Limits,
        buffer_sizes: BufferSizes,
        known: KnownPeers,
    ) -> (Self, mpsc::UnboundedReceiver<PeerQueueHandle>) {
        let (begun, begins) = mpsc::unbounded_channel();
        (Self { limits, buffer_sizes, peers: BTreeMap::new(), begun, known }, begins)
    }

    /// Replaces the set of peers.
    pub(super) fn set(&mut self, peers: Vec<Member>) {
        self.known.send_replace(Some(peers.as_slice().into()));
        let is_gone = |id: &NodeId, queue: &mut PeerQueue| {
            !peers.iter().any(|peer| {
                peer.id == *id && (peer.name == queue.name || !queue.name.starts_with(UNNAMED_PREFIX))
            })
        };
        for (_, gone) in self.peers.extract_if(.., is_gone) {
            gone.outbox.close();
        }
        for peer in peers {
            let Some(queue) = self.peers.get(&peer.id) else {
                self.begin(peer);
                continue;
            };
            queue.urls.send_if_modified(|urls| {
                let before = std::mem::replace(urls, peer.peer_urls);
                before != *urls
            });
        }
    }

    fn begin(&mut self, peer: Member) {
        let outbox = Arc::new(Outbox::new(&self.limits, &self.buffer_sizes));
        let (snapshot_sender, transfers) = watch::channel(None);
        let (sender, urls) = watch::channel(peer.peer_urls.clone());
        self.peers.insert(
            peer.id,
            PeerQueue { name: peer.name.clone(), urls: sender, outbox: Arc::clone(&outbox), snapshot_sender },
        );
        // Ignore the error: if no supervisor receives the queues, the peer is simply not connected.
        let _ = self.begun.send(PeerQueueHandle { peer, urls, outbox, transfers });
    }

    /// Puts a message into the outbox of `to`, if that is a peer.
    pub(super) fn push(&self, to: NodeId, message: PeerMessage) {
        if let Some(queue) = self.peers.get(&to) {
            queue.outbox.push(message);
        }
    }

    /// Queues this node's state hashes for every peer.
    pub(super) fn push_hashes(&self, hashes: &[IndexedHash], capacity_bytes: u64) {
        self.peers.values().for_each(|queue| queue.outbox.push_hashes(hashes.to_vec(), capacity_bytes));
    }

    /// Advances every outbox by one tick.
    pub(super) fn tick(&self) {
        self.peers.values().for_each(|queue| queue.outbox.tick());
    }

    /// Whether any outbox holds a message back until the next tick.
    pub(super) fn awaits_tick(&self) -> bool {
        self.peers.values().any(|queue| queue.outbox.awaits_tick())
    }

    /// Stores the term and log entry that `peer` is known to have persisted. The next handshake sends them to that
    /// peer, so that it can detect whether its disk has lost data.
    pub(super) fn set_watermark(&self, peer: NodeId, watermark: DiskWatermark) {
        if let Some(queue) = self.peers.get(&peer) {
            queue.outbox.set_watermark(watermark);
        }
    }

    /// Queues a request to be forwarded to the leader.
    ///
    /// # Errors
    /// Returns the request, unsent, if there is no link to the leader or its queue is full.
    pub(super) fn push_forward(&self, forward: Forward) -> Result<(), Forward> {
        match self.peers.get(&forward.to) {
            Some(queue) => queue.outbox.push_forward(forward),
            None => Err(forward),
        }
    }

    /// Requests a snapshot transfer, superseding any running transfer to the same peer.
    ///
    /// # Errors
    /// Returns the transfer if its recipient is not a peer.
    pub(super) fn send_file(&self, transfer: Transfer) -> Result<(), Transfer> {
        let queue = self.peers.get(&transfer.to).ok_or(transfer)?;
        queue.snapshot_sender.send_replace(Some(transfer));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lograft_node::ForwardId;
    use lograft_node::ForwardRequest;

    use super::*;

    fn peer(id: u64, url: &str) -> Member {
        Member { id: NodeId::new(id), name: format!("n{id}"), peer_urls: vec![url.to_owned()] }
    }

    fn begun(begins: &mut mpsc::UnboundedReceiver<PeerQueueHandle>) -> Vec<PeerQueueHandle> {
        std::iter::from_fn(|| begins.try_recv().ok()).collect()
    }

    fn is_closed(peer_queues: &PeerQueueHandle) -> bool {
        let is_closed = peer_queues.outbox.closed().now_or_never().is_some();
        assert_eq!(
            peer_queues.transfers.has_changed().is_err(),
            is_closed,
            "the outbox and the transfer channel close together"
        );
        is_closed
    }

    #[test]
    fn new_peers_get_a_queue_and_removed_peers_lose_theirs() {
        let (mut peer_queues, mut begins) =
            PeerQueues::new(Limits::default(), BufferSizes::default(), KnownPeers::new(None));
        peer_queues.set(vec![peer(2, "a"), peer(3, "b")]);
        let first = begun(&mut begins);
        assert_eq!(first.iter().map(|handle| handle.peer.id.get()).collect::<Vec<_>>(), [2, 3]);
        peer_queues.set(vec![peer(2, "a"), peer(4, "c")]);
        let second = begun(&mut begins);
        assert_eq!(second.iter().map(|handle| handle.peer.id.get()).collect::<Vec<_>>(), [4]);
        assert_eq!(first.iter().map(is_closed).collect::<Vec<_>>(), [false, true]);

        // One peer has a new URL. It keeps its queues, and its link decides whether to reconnect.
        peer_queues.set(vec![peer(2, "d"), peer(4, "c")]);
        assert!(begun(&mut begins).is_empty());
        assert!(!is_closed(&first[0]) && !is_closed(&second[0]));
        assert_eq!(*first[0].urls.borrow(), ["d"]);
        assert!(first[0].urls.has_changed().unwrap() && !second[0].urls.has_changed().unwrap());

        for name in [UNNAMED_PREFIX, "five"] {
            peer_queues.set(vec![Member { name: name.to_owned(), ..peer(5, "e") }]);
            assert_eq!(begun(&mut begins)[0].peer.name, name);
        }
    }

    #[test]
    fn a_message_for_an_unknown_peer_is_returned() {
        let (mut peer_queues, mut begins) =
            PeerQueues::new(Limits::default(), BufferSizes::default(), KnownPeers::new(None));
        peer_queues.set(vec![peer(2, "a")]);
        let handle = begun(&mut begins).pop().unwrap();
        handle.outbox.link_up();
        let to = NodeId::new(2);
        let forward = |id| Forward::new(to, ForwardId(id), ForwardRequest::ReadIndex, 1000);
        let file =
            lograft_storage::snapshot::SnapshotId { index: lograft_types::LogIndex::new(1), crc32c: 2 };
        let transfer = Transfer { to, term: lograft_types::Term::new(3), id: file, bytes_per_second: 4 };
        assert_eq!(peer_queues.push_forward(forward(1)), Ok(()));
        assert_eq!(peer_queues.send_file(transfer), Ok(()));
        peer_queues.set(Vec::new());
        assert_eq!(peer_queues.push_forward(forward(2)), Err(forward(2)));
        assert_eq!(peer_queues.send_file(transfer), Err(transfer));
        let left = handle.outbox.link_down();
        assert_eq!(left, [forward(1)], "the link can return the unsent request");
        assert_eq!(*handle.transfers.borrow(), Some(transfer), "the sender can report the pending transfer");
    }
}
