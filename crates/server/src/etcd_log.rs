//! The phrases of etcd's log that start scripts wait for.
//!
//! Bitnami's script starts the server, and reads its log until a phrase shows whether it is still a member. After
//! [`REMOVED`] or a line with the level `fatal`, it deletes the data directory. It does the same after etcd's phrase
//! for a peer of another cluster. Lograft never logs that one, because the member may have the last copy of the data.

use std::time::Duration;

use lograft_actor::{NodeHandle, RequestOptions};
use lograft_node::ClientRequest;
use tracing::info;

/// This node was removed from its cluster.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";
/// A peer has accepted this node as a member.
pub(crate) const CONNECTED: &str = "established TCP streaming connection with remote peer";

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
