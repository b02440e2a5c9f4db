//! A node's identity: derived from the configuration on the first start, and checked against it on every later start.
//!
//! The cluster ID is a hash of the cluster token and the sorted initial members, so members with the same settings
//! agree on it without communicating. A node ID is a hash of the cluster ID and the node's name. A single-node cluster
//! gets a random ID, so that two unrelated nodes, or two bootstraps of one node, are never mistaken for one cluster.
//! The hash is 64-bit XXH3, which is stable across machines and versions. It guards against mistakes, not attackers.

use twox_hash::XxHash3_64;

use lograft_storage::snapshot::SnapshotId;
use lograft_types::{ClusterId, Identity, Member, NodeId};

use super::cluster::InitialCluster;
use super::error::ConfigError;
use super::server::ServerConfig;

/// The identity to store in a new data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewIdentity {
    /// The cluster ID and this node's ID.
    pub identity: Identity,
    /// The initial members, including this node, sorted by name.
    pub members: Vec<Member>,
}

/// The identity stored in an existing data directory.
#[derive(Clone, Copy, Debug)]
pub struct StoredIdentity<'a> {
    /// The cluster ID and the node ID.
    pub identity: Identity,
    /// The node's name.
    pub name: &'a str,
    /// The cluster token with which the node became a member, if it had one.
    pub cluster_token: Option<&'a str>,
    /// Whether the node is one of the initial members.
    pub is_first: bool,
    /// The initial members, with their peer URLs at bootstrap.
    pub members: &'a [Member],
}

impl ServerConfig {
    /// Derives the identity for bootstrapping a new cluster. `random` is used only as the ID of a single-node cluster.
    ///
    /// # Errors
    /// Fails if two member names hash to the same node ID.
    pub fn bootstrap_identity(&self, random: u64) -> Result<NewIdentity, ConfigError> {
        self.new_identity(None, random)
    }

    /// Whether the node may bootstrap a cluster with the other initial members. If not, it can only join an existing
    /// one.
    pub fn may_bootstrap(&self) -> bool {
        !self.join_existing
    }

    /// The names and peer URLs of the other initial members. A node with a new data directory contacts them first.
    pub fn others(&self) -> Vec<(String, String)> {
        let initial = self.initial_cluster.iter().flatten();
        let others = initial.filter(|(name, _)| **name != self.name);
        others.map(|(name, url)| (name.clone(), url.to_string())).collect()
    }

    /// Derives the identity for a new cluster restored from `backup`. Members with the same settings and backup get the
    /// same, unique cluster ID, so nodes that did not restore the backup cannot join. `random` is used only as the ID
    /// of a single-node cluster.
    ///
    /// # Errors
    /// Fails if two member names hash to the same node ID.
    pub fn restored(&self, backup: SnapshotId, random: u64) -> Result<NewIdentity, ConfigError> {
        self.new_identity(Some(backup), random)
    }

    fn new_identity(&self, backup: Option<SnapshotId>, random: u64) -> Result<NewIdentity, ConfigError> {
        let cluster = match &self.initial_cluster {
            Some(initial) if !self.others().is_empty() => self.cluster_id(initial, backup),
            _ => ClusterId::new(random.max(1)),
        };
        let member = |name: &str, peer_urls: Vec<String>| Member {
            id: node_id(cluster, name),
            name: name.to_owned(),
            peer_urls,
        };
        let members: Vec<Member> = match (&self.verbatim.peer_urls, &self.initial_cluster) {
            (Some(urls), _) => vec![member(&self.name, urls.clone())],
            (None, Some(initial)) => {
                initial.iter().map(|(name, url)| member(name, vec![url.to_string()])).collect()
            }
            (None, None) => vec![member(&self.name, vec![self.peer_url.clone()])],
        };
        let mut ids: Vec<NodeId> = members.iter().map(|member| member.id).collect();
        ids.sort();
        ids.dedup();
        if ids.len() < members.len() {
            return Err(ConfigError::Contradiction(
                "two members' names have the same hash, so they would get the same node ID: use another \
                 --initial-cluster-token to derive different IDs"
                    .to_owned(),
            ));
        }
        Ok(NewIdentity { identity: Identity { cluster, node: node_id(cluster, &self.name) }, members })
    }

    /// The cluster token, which is part of the id of a cluster that this node bootstraps.
    pub fn cluster_token(&self) -> &str {
        &self.token
    }

    /// The cluster token, if it was set explicitly.
    pub fn given_cluster_token(&self) -> Option<&str> {
        self.is_token_given.then_some(&self.token)
    }

    /// Compares the configuration with the data directory. Returns one warning that names every bootstrap flag which
    /// the directory overrides. That is not an error, because a unit file may set these flags at every start.
    ///
    /// # Errors
    /// Fails if the directory belongs to another node.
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
                "{dir} belongs to node ID {node}, but member {} of cluster {cluster} has ID {}: give another \
                 --data-dir",
                self.name,
                node_id(cluster, &self.name)
            )));
        }
        let overridden: Vec<_> =
            self.token_mismatch(existing).into_iter().chain(self.members_mismatch(existing)).collect();
        Ok((!overridden.is_empty()).then(|| {
            format!(
                "{dir} already belongs to cluster {cluster}, and its stored state overrides the bootstrap flags: {}",
                overridden.join("; ")
            )
        }))
    }

    fn token_mismatch(&self, existing: &StoredIdentity<'_>) -> Option<String> {
        // If --initial-cluster is set, even the default token is compared, because together they identify a cluster.
        let is_stated = self.given_cluster_token().is_some() || self.initial_cluster.is_some();
        let stored = existing.cluster_token.filter(|stored| is_stated && *stored != self.token)?;
        Some(format!(
            "--initial-cluster-token is {:?}, but the node was first started with {stored:?}",
            self.token
        ))
    }

    /// Compares only member names, because the listed URLs are still used to find members that have moved. Skipped for
    /// a node that joined later, whose list only named the peers to contact.
    fn members_mismatch(&self, existing: &StoredIdentity<'_>) -> Option<String> {
        let listed: Vec<_> = self.initial_cluster.as_ref()?.keys().map(String::as_str).collect();
        let mut stored: Vec<_> = existing.members.iter().map(|member| member.name.as_str()).collect();
        stored.sort_unstable();
        (existing.is_first && listed != stored).then(|| {
            format!(
                "--initial-cluster lists {}, but the cluster was bootstrapped with {} (use `lograft member` to \
                 change the membership)",
                listed.join(", "),
                stored.join(", ")
            )
        })
    }

    /// Derives the cluster ID from the cluster token, the initial members and the restored backup, if any.
    fn cluster_id(&self, initial: &InitialCluster, restored_from: Option<SnapshotId>) -> ClusterId {
        let mut text = format!("lograft cluster 1\n{}\n", self.token);
        // The map is sorted by name, so the order of members in the flag does not affect the ID.
        for (name, url) in initial {
            text.push_str(&format!("{name}={url}\n"));
        }
        if let Some(backup) = restored_from {
            // Member names contain no spaces, so this line cannot collide with a member's line.
            text.push_str(&format!("restored {:016x} {:08x}\n", backup.index.get(), backup.crc32c));
        }
        ClusterId::new(XxHash3_64::oneshot(text.as_bytes()).max(1))
    }
}

/// The id of the initial member `name`.
pub fn node_id(cluster: ClusterId, name: &str) -> NodeId {
    // The hashed text must never change, even if ids are displayed in another way.
    let text = format!("lograft node 1\n{:016x}\n{name}", cluster.get());
    NodeId::new(XxHash3_64::oneshot(text.as_bytes()).max(1))
}
