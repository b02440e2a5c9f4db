//! The identity of a node: made from the configuration at the first start, and compared with it at every later one.
//!
//! The cluster's id is a hash of the token and the sorted first members, so members with the same settings agree on it
//! without talking. A node's id is a hash of the cluster's id and the node's name. A node without other first members
//! draws its cluster's id at random, so that two lone nodes do not take each other for one cluster, nor two lives of one
//! node. The hash is XXH3 with 64 bits, the same on every machine and in every version. It guards against mistakes, not
//! against attackers.

use twox_hash::XxHash3_64;

use lograft_client::HttpUrl;
use lograft_storage::database::SnapshotId;
use lograft_types::{ClusterId, Identity, Member, NodeId};

use super::cluster::{ADVERTISE_PEER, InitialCluster};
use super::error::ConfigError;
use super::server::ServerConfig;

/// What a new data directory is stamped with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewIdentity {
    /// The cluster and this node.
    pub identity: Identity,
    /// The first members, by name; this node is one of them.
    pub members: Vec<Member>,
}

/// What a data directory says about itself.
#[derive(Clone, Copy, Debug)]
pub struct StoredIdentity<'a> {
    /// The cluster and the node.
    pub identity: Identity,
    /// The node's name.
    pub name: &'a str,
    /// The backup with which the cluster began.
    pub restored_from: Option<SnapshotId>,
    /// The node is one of the first members.
    pub is_first: bool,
    /// The first members, where they were then.
    pub members: &'a [Member],
}

impl ServerConfig {
    /// The identity of a new data directory of a new cluster. `random` is used only for the cluster's id of a lone
    /// node.
    ///
    /// # Errors
    /// If the members' names contradict each other.
    pub fn found(&self, random: u64) -> Result<NewIdentity, ConfigError> {
        self.founded(self.agreed_id(None).unwrap_or_else(|| ClusterId::new(random.max(1))))
    }

    /// Whether the node may found a cluster together with the initial members. Otherwise it only joins one.
    pub fn may_found(&self) -> bool {
        !self.join_existing
    }

    /// The other initial members by name, with their peer URLs. A node with a new data directory asks them first.
    pub fn others(&self) -> Vec<(String, String)> {
        let initial = self.initial_cluster.iter().flatten();
        let others = initial.filter(|(name, _)| **name != self.name);
        others.map(|(name, url)| (name.clone(), url.to_string())).collect()
    }

    /// The identity of a data directory for a new cluster that begins with this backup. All members with the same
    /// settings and the same backup get the same cluster id, which no other cluster has: nodes that did not restore it
    /// cannot join. `random`: as for [`Self::found`].
    ///
    /// # Errors
    /// If the members' names contradict each other.
    pub fn restored(&self, backup: SnapshotId, random: u64) -> Result<NewIdentity, ConfigError> {
        self.founded(self.agreed_id(Some(backup)).unwrap_or_else(|| ClusterId::new(random.max(1))))
    }

    /// The cluster's id, on which all first members agree. `None`: there are no others.
    fn agreed_id(&self, backup: Option<SnapshotId>) -> Option<ClusterId> {
        let initial = self.initial_cluster.as_ref().filter(|_| !self.others().is_empty());
        initial.map(|initial| self.cluster_id(initial, backup))
    }

    fn founded(&self, cluster: ClusterId) -> Result<NewIdentity, ConfigError> {
        let member = |name: &str, url: String| Member {
            id: node_id(cluster, name),
            name: name.to_owned(),
            peer_urls: vec![url],
        };
        let members: Vec<Member> = match &self.initial_cluster {
            Some(initial) => initial.iter().map(|(name, url)| member(name, url.to_string())).collect(),
            None => vec![member(&self.name, self.peer_url.to_string())],
        };
        let mut ids: Vec<NodeId> = members.iter().map(|member| member.id).collect();
        ids.sort();
        ids.dedup();
        if ids.len() < members.len() {
            return Err(ConfigError::Contradiction(
                "two members' names have the same hash: use another --initial-cluster-token".to_owned(),
            ));
        }
        Ok(NewIdentity { identity: Identity { cluster, node: node_id(cluster, &self.name) }, members })
    }

    /// Compares the configuration with what the data directory says about itself. Returns warnings about `initial-*`
    /// settings that contradict the first start. They are not errors, because a unit file or a compose file may set
    /// them at every start, and because members may have moved since.
    ///
    /// # Errors
    /// If the directory belongs to another node.
    pub fn reconcile(&self, existing: &StoredIdentity<'_>) -> Result<Vec<String>, ConfigError> {
        let dir = self.data_dir.display();
        let Identity { cluster, node } = existing.identity;
        if existing.name != self.name {
            return Err(ConfigError::OtherDirectory(format!(
                "{dir} belongs to node {}, not to {}: give --name {0}, or another --data-dir",
                existing.name, self.name
            )));
        }
        if !existing.is_first {
            // The node has joined a running cluster: the initial members only told it whom to ask.
            return Ok(Vec::new());
        }
        if node != node_id(cluster, &self.name) {
            return Err(ConfigError::OtherDirectory(format!(
                "{dir} says that it is node {node}, but {} of cluster {cluster} is {}: give another --data-dir",
                self.name,
                node_id(cluster, &self.name)
            )));
        }
        let is_alone = self.initial_cluster.is_some() && self.others().is_empty();
        // A member that starts at another address moves there.
        let ignored = self.initial_given.iter().filter(|name| **name != ADVERTISE_PEER);
        let flags: Vec<String> = ignored.map(|name| format!("--{name}")).collect();
        // The id of a cluster that began with one node says nothing about the settings.
        if flags.is_empty() || is_alone || self.agreed_id(existing.restored_from) == Some(cluster) {
            return Ok(Vec::new());
        }
        let at_first = |(name, url): (&String, &HttpUrl)| {
            let member = existing.members.iter().find(|member| member.name == *name);
            let known = member.and_then(|member| HttpUrl::parse(member.peer_urls.first()?).ok());
            (name.clone(), known.unwrap_or_else(|| url.clone()))
        };
        let at_first = self.initial_cluster.iter().flatten().map(at_first).collect();
        if self.cluster_id(&at_first, existing.restored_from) == cluster {
            // The members have moved since.
            return Ok(Vec::new());
        }
        Ok(vec![format!(
            "{dir} is node {} of cluster {cluster} already, which began with other settings: {} cannot change that, and only \
             tell where the members are now",
            self.name,
            flags.join(", ")
        )])
    }

    /// The id of the cluster of these first members, which begins with this backup or empty.
    fn cluster_id(&self, initial: &InitialCluster, restored_from: Option<SnapshotId>) -> ClusterId {
        let mut text = format!("lograft cluster 1\n{}\n", self.token);
        // A map by name: the order in which the members were written does not matter.
        for (name, url) in initial {
            text.push_str(&format!("{name}={url}\n"));
        }
        if let Some(backup) = restored_from {
            // Member names contain no spaces, so this line cannot be one of a member.
            text.push_str(&format!("restored {:016x} {:08x}\n", backup.index.get(), backup.crc32c));
        }
        ClusterId::new(XxHash3_64::oneshot(text.as_bytes()).max(1))
    }
}

fn node_id(cluster: ClusterId, name: &str) -> NodeId {
    // The hashed text must never change, even if ids are displayed in another way.
    let text = format!("lograft node 1\n{:016x}\n{name}", cluster.get());
    NodeId::new(XxHash3_64::oneshot(text.as_bytes()).max(1))
}
