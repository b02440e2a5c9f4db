//! The phrases of etcd's log that start scripts wait for.
//!
//! Bitnami's script starts the server, and reads its log until a phrase shows whether it is still a member. After
//! [`REMOVED`] or a line with the level `fatal`, it deletes the data directory. It does the same after etcd's phrase
//! for a peer of another cluster. Lograft never logs that one, because the member may have the last copy of the data.

/// This node was removed from its cluster.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";
/// A peer has accepted this node as a member.
pub(crate) const CONNECTED: &str = "established TCP streaming connection with remote peer";
/// This node is ready.
pub(crate) const READY: &str = "ready to serve client requests";
