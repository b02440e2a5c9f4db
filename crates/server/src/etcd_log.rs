//! The phrases of etcd's log that start scripts wait for. Only a node that was started as etcd logs them.
//!
//! Bitnami's script starts the server, and reads its log until a phrase shows whether it is still a member. After
//! [`REMOVED`], [`CLUSTER_MISMATCH`] or a line with the level `fatal`, it deletes the data directory.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lograft_actor::{NodeHandle, RequestOptions};
use lograft_node::{ClientRequest, Refusal};
use lograft_types::NodeId;
use tracing::info;

/// This node was removed from its cluster.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";
/// A peer has accepted this node as a member.
pub(crate) const CONNECTED: &str = "established TCP streaming connection with remote peer";
/// A majority belongs to another cluster. Scripts expect this in the field `error`.
pub(crate) const CLUSTER_MISMATCH: &str = "cluster ID mismatch";

const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Logs once that the node serves linearizable reads.
pub(crate) async fn announce_ready(node: NodeHandle) {
    while let Ok(status) = node.status().await {
        if status.leader.is_some()
            && node.request(ClientRequest::Barrier, RequestOptions::default()).await.is_ok()
        {
            info!("ready to serve client requests");
            return;
        }
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// Whether `peer` has refused a handshake because it belongs to another cluster, perhaps one with the same id.
pub(crate) fn is_cluster_mismatch(peer: &str, refusal: &str) -> bool {
    refusal.starts_with("refused: this node belongs to cluster ")
        || refusal == Refusal::OtherBootstrap.to_string()
        || refusal == Refusal::StaleIncarnation { name: peer.to_owned() }.to_string()
}

/// For each peer with a link, whether its latest answer was a cluster mismatch.
#[derive(Debug, Default)]
pub(crate) struct Mismatches(Mutex<BTreeMap<NodeId, bool>>);

impl Mismatches {
    /// Returns whether a majority of the members now refuses this node. Fewer may be the stale ones themselves.
    pub(crate) fn record(&self, peer: NodeId, is_mismatch: bool) -> bool {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        peers.insert(peer, is_mismatch);
        2 * peers.values().filter(|refuses| **refuses).count() > peers.len() + 1
    }

    pub(crate) fn forget(&self, peer: NodeId) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&peer);
    }
}
