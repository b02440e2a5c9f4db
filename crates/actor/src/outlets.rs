//! The peers with which this node is linked, and what goes out to each.
//!
//! The node says which peers it needs. For each of them the actor keeps an outbox, and the transfer that is wanted. A
//! link and a courier empty them in tasks of their own. When the actor closes the outlets of a peer, both end in order:
//! they report everything that was not delivered, as they do when a connection breaks.
//!
//! # Invariants
//! - A peer keeps its outlets, and its link, while it is looked for where the link has found it. If its name changes, its
//!   link keeps the old name.
//! - Nothing goes into closed outlets. A peer that comes back gets new ones.
//! - Outlets always get a link and a courier, even if they are closed before those begin: the courier must report a
//!   transfer that was requested meanwhile as failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_node::limits::Limits;
use lograft_node::{DiskWatermark, Forward, PeerMessage, Transfer};
use lograft_types::{Member, NodeId};
use tokio::sync::{mpsc, watch};

use super::outbox::Outbox;
use super::peers::KnownPeers;

/// What goes out to one peer, for its link and its courier.
#[derive(Debug)]
pub struct PeerOutlets {
    /// The peer.
    pub peer: Member,
    /// Where to look for it now, the likeliest URL first.
    pub urls: watch::Receiver<Vec<String>>,
    /// Messages and forwarded requests.
    pub outbox: Arc<Outbox>,
    /// The transfer of a database file that is wanted now. A new one replaces it. Closed with the outbox.
    pub transfers: watch::Receiver<Option<Transfer>>,
}

/// The outlets of all peers. See the [module](self).
#[derive(Debug)]
pub(super) struct Outlets {
    limits: Limits,
    peers: BTreeMap<NodeId, Outlet>,
    /// Unbounded, because the actor must not wait. Each new peer causes one message, and the receiver only spawns
    /// tasks.
    begun: mpsc::UnboundedSender<PeerOutlets>,
    known: KnownPeers,
}

/// The actor's end.
#[derive(Debug)]
struct Outlet {
    urls: watch::Sender<Vec<String>>,
    outbox: Arc<Outbox>,
    courier: watch::Sender<Option<Transfer>>,
}

impl Outlets {
    /// Creates outlets without peers. The receiver yields each peer that is added, so that it can be linked. `known` is
    /// told all of them.
    pub(super) fn new(limits: Limits, known: KnownPeers) -> (Self, mpsc::UnboundedReceiver<PeerOutlets>) {
        let (begun, begins) = mpsc::unbounded_channel();
        (Self { limits, peers: BTreeMap::new(), begun, known }, begins)
    }

    /// Replaces the set of peers.
    pub(super) fn set(&mut self, peers: Vec<Member>) {
        self.known.send_replace(Some(peers.as_slice().into()));
        let is_gone = |id: &NodeId, _: &mut Outlet| !peers.iter().any(|peer| peer.id == *id);
        for (_, gone) in self.peers.extract_if(.., is_gone) {
            gone.outbox.close();
        }
        for peer in peers {
            let Some(outlet) = self.peers.get(&peer.id) else {
                self.begin(peer);
                continue;
            };
            outlet.urls.send_if_modified(|urls| {
                let before = std::mem::replace(urls, peer.peer_urls);
                before != *urls
            });
        }
    }

    fn begin(&mut self, peer: Member) {
        let outbox = Arc::new(Outbox::new(&self.limits));
        let (courier, transfers) = watch::channel(None);
        let (sender, urls) = watch::channel(peer.peer_urls.clone());
        self.peers.insert(peer.id, Outlet { urls: sender, outbox: Arc::clone(&outbox), courier });
        // Without a receiver, nothing is linked.
        let _ = self.begun.send(PeerOutlets { peer, urls, outbox, transfers });
    }

    /// Puts a message into the outbox of `to`, if that is a peer.
    pub(super) fn push(&self, to: NodeId, message: PeerMessage) {
        if let Some(outlet) = self.peers.get(&to) {
            outlet.outbox.push(message);
        }
    }

    /// A tick has passed.
    pub(super) fn tick(&self) {
        self.peers.values().for_each(|outlet| outlet.outbox.tick());
    }

    /// Keeps what is known of a peer's disk. The next handshake tells the peer.
    pub(super) fn remember(&self, peer: NodeId, heard: DiskWatermark) {
        if let Some(outlet) = self.peers.get(&peer) {
            outlet.outbox.remember(heard);
        }
    }

    /// Delivers a request for the leader.
    ///
    /// # Errors
    /// Hands it back if it was not taken.
    pub(super) fn push_forward(&self, forward: Forward) -> Result<(), Forward> {
        match self.peers.get(&forward.to) {
            Some(outlet) => outlet.outbox.push_forward(forward),
            None => Err(forward),
        }
    }

    /// Sends a database file. This replaces a transfer to the same peer that is still running.
    ///
    /// # Errors
    /// Hands the transfer back if it does not go to a peer.
    pub(super) fn send_file(&self, transfer: Transfer) -> Result<(), Transfer> {
        let outlet = self.peers.get(&transfer.to).ok_or(transfer)?;
        outlet.courier.send_replace(Some(transfer));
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

    fn begun(begins: &mut mpsc::UnboundedReceiver<PeerOutlets>) -> Vec<PeerOutlets> {
        std::iter::from_fn(|| begins.try_recv().ok()).collect()
    }

    fn is_closed(outlets: &PeerOutlets) -> bool {
        let is_closed = outlets.outbox.closed().now_or_never().is_some();
        assert_eq!(outlets.transfers.has_changed().is_err(), is_closed, "both end together");
        is_closed
    }

    #[test]
    fn peers_that_are_new_begin_those_that_are_gone_are_closed_and_the_others_stay() {
        let (mut outlets, mut begins) = Outlets::new(Limits::default(), KnownPeers::new(None));
        outlets.set(vec![peer(2, "a"), peer(3, "b")]);
        let first = begun(&mut begins);
        assert_eq!(first.iter().map(|of| of.peer.id.get()).collect::<Vec<_>>(), [2, 3]);
        outlets.set(vec![Member { name: "two".to_owned(), ..peer(2, "a") }, peer(4, "c")]);
        let second = begun(&mut begins);
        assert_eq!(second.iter().map(|of| of.peer.id.get()).collect::<Vec<_>>(), [4]);
        assert_eq!(first.iter().map(is_closed).collect::<Vec<_>>(), [false, true]);

        // One peer has a new URL: its link decides whether it has to move.
        outlets.set(vec![peer(2, "d"), peer(4, "c")]);
        assert!(begun(&mut begins).is_empty());
        assert!(!is_closed(&first[0]) && !is_closed(&second[0]));
        assert_eq!(*first[0].urls.borrow(), ["d"]);
        assert!(first[0].urls.has_changed().unwrap() && !second[0].urls.has_changed().unwrap());
    }

    #[test]
    fn what_goes_to_nobody_is_handed_back() {
        let (mut outlets, mut begins) = Outlets::new(Limits::default(), KnownPeers::new(None));
        outlets.set(vec![peer(2, "a")]);
        let of_peer = begun(&mut begins).pop().unwrap();
        of_peer.outbox.link_up();
        let to = NodeId::new(2);
        let forward = |id| Forward::new(to, ForwardId(id), ForwardRequest::ReadIndex, 1000);
        let file =
            lograft_storage::database::SnapshotId { index: lograft_types::LogIndex::new(1), crc32c: 2 };
        let transfer = Transfer { to, term: lograft_types::Term::new(3), id: file, bytes_per_second: 4 };
        assert_eq!(outlets.push_forward(forward(1)), Ok(()));
        assert_eq!(outlets.send_file(transfer), Ok(()));
        outlets.set(Vec::new());
        assert_eq!(outlets.push_forward(forward(2)), Err(forward(2)));
        assert_eq!(outlets.send_file(transfer), Err(transfer));
        let left = of_peer.outbox.link_down();
        assert_eq!(left, [forward(1)], "the link hands back what it had");
        assert_eq!(*of_peer.transfers.borrow(), Some(transfer), "and so does the courier");
    }
}
