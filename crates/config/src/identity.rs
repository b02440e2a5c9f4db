//! The identity of a node: made from the configuration at the first start, and compared with it at every later one.
//!
//! The cluster's id is a hash of the token and the sorted first members, so members with the same settings agree on it
//! without talking. A node's id is a hash of the cluster's id and the node's name. A node without other first members
//! draws its cluster's id at random, so that two lone nodes do not take each other for one cluster, nor two lives of one
//! node. The hash is XXH3 with 64 bits, the same on every machine and in every version. It guards against mistakes, not
//! against attackers.

use twox_hash::XxHash3_64;

use lograft_storage::snapshot::SnapshotId;
use lograft_types::{ClusterId, Identity, Member, NodeId};

use super::cluster::InitialCluster;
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
    /// The cluster token with which the node became a member, if it had one.
    pub cluster_token: Option<&'a str>,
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
    pub fn bootstrap_identity(&self, random: u64) -> Result<NewIdentity, ConfigError> {
        self.new_identity(None, random)
    }

    /// Whether the node may found a cluster together with the initial members. Otherwise it only joins one.
    pub fn may_bootstrap(&self) -> bool {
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
    /// cannot join. `random`: as for [`Self::bootstrap_identity`].
    ///
    /// # Errors
    /// If the members' names contradict each other.
    pub fn restored(&self, backup: SnapshotId, random: u64) -> Result<NewIdentity, ConfigError> {
        self.new_identity(Some(backup), random)
    }

    fn new_identity(&self, backup: Option<SnapshotId>, random: u64) -> Result<NewIdentity, ConfigError> {
        let cluster = match &self.initial_cluster {
            Some(initial) if !self.others().is_empty() => self.cluster_id(initial, backup),
            _ => ClusterId::new(random.max(1)),
        };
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

    /// The cluster token, which is part of the id of a cluster that this node bootstraps.
    pub fn cluster_token(&self) -> &str {
        &self.token
    }

    /// The cluster token, unless it is only the default.
    pub fn given_cluster_token(&self) -> Option<&str> {
        self.initial_given.contains(&"initial-cluster-token").then_some(&self.token)
    }

    /// Compares the configuration with the data directory. Returns one warning that names every bootstrap flag which the
    /// directory overrides. That is not an error, because a unit file may set these flags at every start.
    ///
    /// # Errors
    /// If the directory belongs to another node.
    pub fn reconcile(&self, existing: &StoredIdentity<'_>) -> Result<Option<String>, ConfigError> {
        let dir = self.data_dir.display();
        let Identity { cluster, node } = existing.identity;
        if existing.name != self.name {
            return Err(ConfigError::OtherDirectory(format!(
                "{dir} belongs to node {}, not to {}: give --name {0}, or another --data-dir",
                existing.name, self.name
            )));
        }
        if existing.is_first && node != node_id(cluster, &self.name) {
            return Err(ConfigError::OtherDirectory(format!(
                "{dir} says that it is node {node}, but {} of cluster {cluster} is {}: give another --data-dir",
                self.name,
                node_id(cluster, &self.name)
            )));
        }
        let overridden: Vec<_> =
            self.token_mismatch(existing).into_iter().chain(self.members_mismatch(existing)).collect();
        Ok((!overridden.is_empty()).then(|| {
            format!(
                "{dir} already belongs to cluster {cluster} and overrides the bootstrap flags: {}",
                overridden.join("; ")
            )
        }))
    }

    fn token_mismatch(&self, existing: &StoredIdentity<'_>) -> Option<String> {
        // Together with a list of members, even the default token describes a cluster.
        let is_stated = self.given_cluster_token().is_some() || self.initial_cluster.is_some();
        let stored = existing.cluster_token.filter(|stored| is_stated && *stored != self.token)?;
        Some(format!(
            "--initial-cluster-token is {:?}, but the node was first started with {stored:?}",
            self.token
        ))
    }

    /// Compares only names, because the URLs in the list are still used to find members that have moved. For a node that
    /// has joined, the list only said whom to ask.
    fn members_mismatch(&self, existing: &StoredIdentity<'_>) -> Option<String> {
        let listed: Vec<_> = self.initial_cluster.as_ref()?.keys().map(String::as_str).collect();
        let mut stored: Vec<_> = existing.members.iter().map(|member| member.name.as_str()).collect();
        stored.sort_unstable();
        (existing.is_first && listed != stored).then(|| {
            format!(
                "--initial-cluster lists {}, but the cluster was bootstrapped with {}, and only `lograft member` changes its \
                 members",
                listed.join(", "),
                stored.join(", ")
            )
        })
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
