//! The contents of `meta.json`.

use lograft_types::{
    Ancestor, ClusterId, ClusterIdentity, Identity, InitialMember, Instance, LogIndex, Member, NodeId,
};
use serde::{Deserialize, Serialize};

use super::format::FORMAT_VERSION;
use super::state::{DirectoryState, FirstState};

/// The contents of `meta.json`: the node's identity and bootstrap state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The version of the directory's format, which [rises with the feature level](Meta::requiring).
    pub format_version: u32,
    /// The release that introduced this format, for the error message of an older one. `None` until the format rises.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// The cluster's id; 0 while the node is joining.
    pub cluster_id: ClusterId,
    /// The node's id; 0 while the node is joining.
    pub node_id: NodeId,
    /// The node's name.
    pub name: String,
    /// A random, nonzero number that identifies this data directory, chosen at its creation.
    pub incarnation: u64,
    /// Where the directory is in its life.
    #[serde(flatten)]
    pub state: DirectoryState,
    /// The index of the configuration entry that added the node; 0 for an initial member.
    #[serde(default, skip_serializing_if = "lograft_types::is_default")]
    pub added_index: LogIndex,
    /// The members as configured at the first start. For a joined node: the other members, as reported when it joined.
    pub members: Vec<Member>,
    /// The other members when the node last ran, if they ever differed from `members`. Only a repair uses them, because
    /// the configuration may be among the lost entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peers: Option<Vec<Member>>,
    /// The initial members' identities, exchanged at bootstrap so that no other data directory can impersonate one of
    /// them. For a joined node: those of the other members, as reported when it joined.
    #[serde(rename = "founders", default, skip_serializing_if = "Vec::is_empty")]
    pub initial_members: Vec<InitialMember>,
    /// The clusters from whose data this one was restored or recovered. Read them through [`Self::cluster`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<Ancestor>,
    /// The peer URL that the node has advertised to its cluster since the first start, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_url: Option<String>,
    /// The URL at which peers have reached the node, if it ever differed from the one in the cluster's configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reached_at: Option<String>,
    /// The `--initial-cluster-token` with which the node became a member; `None` if it joined without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_token: Option<String>,
    /// The member's earlier id, if its files were [set aside](super::Directory::set_aside) in this directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_node_id: Option<NodeId>,
    /// Set by `restore --if-new`, whose result yields to a cluster that already exists: the time of the restore, in
    /// Unix seconds. A node that then bootstraps alone keeps the time of its bootstrap here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tentative_since_s: Option<u64>,
    /// Set by `restore --keep-ttls`, and by `recover`.
    #[serde(default, skip_serializing_if = "lograft_types::is_default")]
    pub keeps_ttls: bool,
    /// The secret with which the members authenticate each other; `None` until the node has served.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_secret: Option<PeerSecret>,
    /// A log index at which callers of the peer port must authenticate; 0 if they need not. It protects the files while
    /// the state has not reached that index, or is corrupt.
    #[serde(default, skip_serializing_if = "lograft_types::is_default")]
    pub auth_required_at: LogIndex,
}

/// A random key that the members of a cluster share. Secrets are ordered by their age, oldest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PeerSecret {
    /// When it was generated, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The key.
    pub key: [u8; 32],
}

impl std::fmt::Debug for PeerSecret {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("PeerSecret").field("created_ms", &self.created_ms).finish_non_exhaustive()
    }
}

impl Meta {
    /// Returns the metadata of a new directory, which belongs to no cluster yet.
    pub fn new(name: &str, incarnation: u64) -> Self {
        Self {
            format_version: FORMAT_VERSION,
            release: None,
            cluster_id: ClusterId::new(0),
            node_id: NodeId::new(0),
            name: name.to_owned(),
            incarnation,
            state: DirectoryState::Joining(FirstState::Empty),
            added_index: LogIndex::ZERO,
            members: Vec::new(),
            peers: None,
            initial_members: Vec::new(),
            ancestors: Vec::new(),
            peer_url: None,
            reached_at: None,
            cluster_token: None,
            former_node_id: None,
            tentative_since_s: None,
            keeps_ttls: false,
            peer_secret: None,
            auth_required_at: LogIndex::ZERO,
        }
    }

    /// Whether the node has given up its data, because its cluster has started or continued without it. It then joins
    /// like an empty node, but never bootstraps.
    pub fn is_late(&self) -> bool {
        self.state.is_joining() && (!self.members.is_empty() || self.former_node_id.is_some())
    }

    /// The identity of the node's cluster, without what only the log records.
    pub fn cluster(&self) -> ClusterIdentity {
        let own =
            Instance { node: self.node_id, added_index: self.added_index, ..Instance::new(self.cluster_id) };
        ClusterIdentity { instance: own.with_pins(&self.initial_members), ancestors: self.ancestors.clone() }
    }

    /// The node's identity.
    pub fn identity(&self) -> Identity {
        Identity { cluster: self.cluster_id, node: self.node_id }
    }
}
