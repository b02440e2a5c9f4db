//! A read-only view of the cluster, shared by the node's components.

use lograft_raft::Raft;
use lograft_storage::LogOutline;
use lograft_types::{ConfiguredMember, EntryId, LogIndex, Membership, NodeId};

use crate::config::NodeConfig;
use crate::membership::configurations::Memberships;
use crate::peers::handshakes::Peers;

/// Read-only access to the settings, the Raft core, the memberships and the peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterView<'a> {
    pub(crate) config: &'a NodeConfig,
    pub(crate) raft: &'a Raft,
    pub(crate) memberships: &'a Memberships,
    pub(crate) peers: &'a Peers,
    pub(crate) outline: &'a LogOutline,
    /// The last entry known to be committed.
    pub(crate) commit: LogIndex,
    /// Milliseconds since the node started.
    pub(crate) now_ms: u64,
}

impl<'a> ClusterView<'a> {
    /// The id of this node.
    pub(crate) const fn id(self) -> NodeId {
        self.config.identity.node
    }

    /// The id of the last entry known to be committed.
    pub(crate) fn last_committed(self) -> EntryId {
        let index = self.raft.commit();
        EntryId::new(self.raft.term_at(index).expect("the log must have the commit index"), index)
    }

    /// The latest membership, which is in effect whether or not it is committed.
    pub(crate) fn latest(self) -> &'a Membership {
        self.memberships.latest()
    }

    /// The membership as of the last entry known to be committed.
    pub(crate) fn committed(self) -> &'a Membership {
        self.memberships.at(self.commit)
    }

    /// The name of a node, or "?" if it is unknown.
    pub(crate) fn name_of(self, id: NodeId) -> &'a str {
        match self.memberships.members().iter().find(|member| member.id == id) {
            Some(member) => &member.name,
            None => self.peers.handshake_info(id).map_or("?", |handshake_info| &handshake_info.name),
        }
    }

    /// Whether this node has a connection to a peer, or has received a message from it within an election timeout.
    pub(crate) fn is_connected(self, id: NodeId) -> bool {
        let since_ms = self.now_ms.saturating_sub(self.config.election_timeout_ms());
        self.peers.live_processes(id, since_ms).next().is_some()
    }

    /// The feature level that a member supports, from its latest handshake or else from the configuration.
    pub(crate) fn level_of(self, member: &ConfiguredMember) -> u32 {
        if member.id == self.id() {
            return self.config.feature_level;
        }
        self.peers.handshake_info(member.id).map_or(member.feature_level, |announced| announced.feature_level)
    }
}
