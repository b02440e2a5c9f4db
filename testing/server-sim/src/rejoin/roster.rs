//! Follows the committed configuration, checks its changes, and decides which disks the cluster can lose.

use lograft_node::{MemberStatus, RoleName, Status};
use lograft_types::{LogIndex, NodeId};

use super::MAX_REJOINS;
use crate::cluster::Cluster;
use crate::{Violation, require};

/// The members, in the order of their nodes.
#[derive(Debug)]
pub(super) struct Roster {
    members: Vec<Member>,
    /// The index of the configuration that `members` reflects.
    index: LogIndex,
    /// The index of the newest committed configuration.
    newest_index: LogIndex,
    /// The commit index at which that configuration was first observed.
    newest_since: LogIndex,
}

#[derive(Debug)]
struct Member {
    name: String,
    peer_url: String,
    priority: u32,
    is_permanent_learner: bool,
    disk: DiskState,
    /// The member as the leader reports it.
    status: Option<MemberStatus>,
    replacements: usize,
}

/// How a node's disk relates to the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskState {
    /// It holds the directory of the member, which must therefore not be replaced.
    InPlace,
    /// It was empty, and has not served as the member yet.
    New,
    /// It has been away. The leader may already have decided to replace the member.
    Remounted,
}

impl Roster {
    /// Creates the roster of a cluster whose first nodes are the voters.
    pub(super) fn new(cluster: &Cluster, voters: usize, priorities: &[u32]) -> Self {
        let member = |node: usize| Member {
            name: cluster.nodes[node].name.clone(),
            peer_url: cluster.peer_url(node),
            priority: priorities[node],
            is_permanent_learner: node >= voters,
            disk: DiskState::InPlace,
            status: None,
            replacements: 0,
        };
        let members = cluster.all().into_iter().map(member).collect();
        Self { members, index: LogIndex::ZERO, newest_index: LogIndex::ZERO, newest_since: LogIndex::ZERO }
    }

    pub(super) fn nodes(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    pub(super) fn status(&self, node: usize) -> &MemberStatus {
        self.members[node].status.as_ref().expect("the cluster has been complete")
    }

    /// Reads the statuses of the nodes.
    pub(super) fn observe(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        for node in self.nodes() {
            let Some(status) = cluster.status(node) else { continue };
            // A status lists the latest configuration, so it counts only if the whole log is committed.
            if status.role == RoleName::Leader && status.commit_index == status.last_index {
                self.observe_leader(&status)?;
            }
            let member = &mut self.members[node];
            if member.disk == DiskState::New && member.id() == Some(status.header.node) {
                member.disk = DiskState::InPlace;
            }
        }
        Ok(())
    }

    fn observe_leader(&mut self, status: &Status) -> Result<(), Violation> {
        if status.configuration_index > self.newest_index {
            self.newest_index = status.configuration_index;
            self.newest_since = status.commit_index;
        }
        // A leader leaves a committed joint configuration at once, so one that outlasts a write is not joint.
        let is_final = status.configuration_index == self.newest_index
            && status.commit_index > self.newest_since
            && status.members.iter().all(|member| !member.leaving);
        if !is_final {
            return Ok(());
        }

        let names = status.members.iter().map(|member| &member.name);
        require!(
            names.eq(self.members.iter().map(|member| &member.name)),
            "the members have changed to {:?}",
            status.members
        );
        for (member, reported) in self.members.iter_mut().zip(&status.members) {
            member.update(reported)?;
        }
        self.index = status.configuration_index;
        Ok(())
    }

    /// Whether every node serves in its original role, and has the newest configuration.
    pub(super) fn is_complete(&self, cluster: &Cluster) -> bool {
        self.members.iter().enumerate().all(|(node, member)| {
            let is_current = cluster.status(node).is_some_and(|status| {
                member.id() == Some(status.header.node) && status.configuration_index == self.index
            });
            is_current && member.has_its_role()
        })
    }

    /// Whether a member has its original role, and is certain to keep it.
    pub(super) fn is_intact(&self, node: usize) -> bool {
        self.members[node].disk == DiskState::InPlace && self.members[node].has_its_role()
    }

    /// Whether a quorum keeps its disks if this node loses its own, whatever becomes of the pending replacements.
    ///
    /// Intact voters are in every configuration that can follow, and none of those has more voters than the first.
    pub(super) fn may_lose(&self, node: usize) -> bool {
        let voters = self.voters();
        let intact = voters.iter().filter(|voter| **voter != node && self.is_intact(**voter)).count();
        2 * intact > voters.len()
    }

    /// The nodes that vote in a complete cluster.
    pub(super) fn voters(&self) -> Vec<usize> {
        self.nodes().into_iter().filter(|node| !self.members[*node].is_permanent_learner).collect()
    }

    pub(super) fn set_disk(&mut self, node: usize, disk: DiskState) {
        self.members[node].disk = disk;
    }

    pub(super) fn has_remounted_disk(&self) -> bool {
        self.members.iter().any(|member| member.disk == DiskState::Remounted)
    }

    /// Records that the cluster is complete, and that no replacement is pending.
    pub(super) fn trust_remounted_disks(&mut self) {
        for member in &mut self.members {
            member.disk = DiskState::InPlace;
        }
    }
}

impl Member {
    fn id(&self) -> Option<NodeId> {
        self.status.as_ref().map(|status| status.id)
    }

    fn has_its_role(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.pinned && status.learner == self.is_permanent_learner)
    }

    fn update(&mut self, next: &MemberStatus) -> Result<(), Violation> {
        let name = &self.name;
        if let Some(before) = &self.status {
            if before.id == next.id {
                require!(
                    before.incarnation == next.incarnation,
                    "{name} has kept its id with another directory"
                );
            } else {
                require!(
                    self.disk != DiskState::InPlace,
                    "{name} was replaced, but its directory is in place"
                );
                self.replacements += 1;
            }
        }
        require!(self.replacements <= MAX_REJOINS, "{name} was replaced {} times", self.replacements);
        require!(next.rejoin_times_ms.len() >= self.replacements, "a rejoin is not recorded: {next:?}");
        require!(next.priority == self.priority, "{name} has lost its priority {}: {next:?}", self.priority);
        require!(next.peer_urls == [self.peer_url.as_str()], "{name} has moved: {next:?}");
        require!(next.no_auto_promote == self.is_permanent_learner, "{name} has another role: {next:?}");
        require!(next.learner || !self.is_permanent_learner, "the permanent learner {name} was promoted");
        self.status = Some(next.clone());
        Ok(())
    }
}
