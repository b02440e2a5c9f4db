//! Polls the status of every node, and checks the invariants that hold across nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft_actor::NodeHandle;
use lograft_node::{RoleName, Status};
use lograft_types::{ClusterId, LogIndex, NodeId, Term};

use super::{Cluster, DISK_STOPPED};
use crate::{Verdict, Violation, locked};

/// Interval between polls of each node's status.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The observed status of all nodes, for checking invariants across them.
#[derive(Debug, Default)]
pub(super) struct Seen {
    leaders: BTreeMap<(ClusterId, Term), NodeId>,
    hashes: BTreeMap<(ClusterId, LogIndex), u128>,
    pub(super) statuses: BTreeMap<String, Status>,
    /// The names of the nodes whose files were corrupted.
    pub(super) corrupted: BTreeSet<String>,
    /// The names of the nodes that form a second cluster with the same id.
    second_cluster: BTreeSet<String>,
    /// The names of the nodes that a peer may dismiss.
    pub(super) dismissible: BTreeSet<String>,
    /// Whether the members of one cluster may have different histories.
    is_forked: bool,
    pub(super) verdict: Verdict,
}

impl Seen {
    pub(super) fn new(verdict: Verdict) -> Self {
        Self { verdict, ..Self::default() }
    }

    fn forget_history(&mut self) {
        self.leaders.clear();
        self.hashes.clear();
    }

    fn note(&mut self, status: Status) {
        let mut cluster = status.header.cluster;
        let term = status.header.term;
        let node = status.header.node;
        if self.second_cluster.contains(&status.name) {
            cluster = ClusterId::new(!cluster.get());
        }
        if self.is_forked {
            self.forget_history();
        }
        if status.role == RoleName::Leader {
            let leader = *self.leaders.entry((cluster, term)).or_insert(node);
            if leader != node {
                self.verdict
                    .violate(format!("{leader} and {node} both lead term {term} of cluster {cluster}"));
            }
        }
        if let Some(incident) =
            status.incidents.all().iter().find(|incident| !incident.detail.contains(DISK_STOPPED))
            && !self.corrupted.contains(&status.name)
        {
            self.verdict
                .violate(format!("{} reports corruption, but there is none: {incident:?}", status.name));
        }
        let hash = *self.hashes.entry((cluster, status.applied_index)).or_insert(status.state_hash);
        if hash != status.state_hash {
            let name = &status.name;
            let index = status.applied_index;
            self.verdict.violate(format!(
                "{name}'s state hash differs from other nodes' at entry {index} of cluster {cluster}"
            ));
        }
        self.statuses.insert(status.name.clone(), status);
    }
}

/// Polls a node's status while it runs, and checks invariants.
pub(super) async fn look(name: String, node: NodeHandle, feature_level: u32, seen: Arc<Mutex<Seen>>) {
    while let Ok(status) = node.status().await {
        if status.feature_level > feature_level {
            let what = format!(
                "{} supports feature level {feature_level}, but its cluster uses {}",
                status.name, status.feature_level
            );
            locked(&seen).verdict.violate(what);
        }
        // A clone reports the name of its original.
        locked(&seen).note(Status { name: name.clone(), ..status });
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Cluster {
    /// A node's last polled status, if it is serving.
    pub fn status(&self, node: usize) -> Option<Status> {
        locked(&self.seen).statuses.get(&self.nodes[node].name).cloned()
    }

    /// Advances the simulation until a node's status is polled again, and returns it.
    ///
    /// # Errors
    /// Fails if the recovery timeout expires or an invariant was violated.
    pub fn next_status(&mut self, node: usize) -> Result<Status, Violation> {
        locked(&self.seen).statuses.remove(&self.nodes[node].name);
        self.until("a node reports its status", |cluster| cluster.status(node))
    }

    /// A node whose last polled status says that it is the leader.
    pub fn leader(&self) -> Option<usize> {
        self.all()
            .into_iter()
            .find(|node| self.status(*node).is_some_and(|status| status.role == RoleName::Leader))
    }

    /// Requires every node that is observed at applied index `index` to have this state hash.
    pub fn expect_state(&self, cluster: ClusterId, index: LogIndex, hash: u128) {
        locked(&self.seen).hashes.insert((cluster, index), hash);
    }

    /// Checks the invariants of `nodes` apart from those of the others, although all have one cluster id.
    pub fn expect_other_cluster(&self, nodes: &[usize]) {
        locked(&self.seen).second_cluster = nodes.iter().map(|node| self.nodes[*node].name.clone()).collect();
    }

    /// Allows peers to dismiss `nodes`, and no others, from now on.
    pub fn allow_dismissal(&self, nodes: &[usize]) {
        locked(&self.seen).dismissible = nodes.iter().map(|node| self.nodes[*node].name.clone()).collect();
    }

    /// Suspends or resumes the comparison of leaders and state hashes between nodes.
    pub fn set_forked(&self, is_forked: bool) {
        let mut seen = locked(&self.seen);
        seen.is_forked = is_forked;
        seen.forget_history();
    }

    /// Allows a node to report corruption from now on.
    pub fn expect_corruption(&self, node: usize) {
        locked(&self.seen).corrupted.insert(self.nodes[node].name.clone());
    }
}
