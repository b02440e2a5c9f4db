//! Answers whether another node or data directory belongs to this cluster.
//!
//! The cluster id does not suffice, because the same flags yield the same id at every bootstrap. An [`Instance`] is one
//! bootstrap, restore or recovery, like PostgreSQL's system identifier. A cluster that began with another one's data
//! records where it branched off, like a timeline history file.
//!
//! Caveat: an unchanged copy of a data directory has the identity of its original.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ClusterId, EntryId, InitialMember, LogIndex, Membership, NodeId, Revision};

/// How many generations of predecessors a cluster remembers. Every handshake carries them.
const MAX_ANCESTORS: usize = 4;

/// How many pins a cluster keeps of each predecessor.
const MAX_ANCESTOR_PINS: usize = 9;

/// A cluster and its ancestry, as far as one node or directory knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The cluster itself.
    pub instance: Instance,
    /// The clusters from whose data it was restored or recovered, the latest first.
    pub ancestors: Vec<Ancestor>,
}

/// What another cluster is to this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It is this cluster.
    Same,
    /// This cluster began with its data, as of this point if that is known.
    Predecessor(Option<BranchPoint>),
    /// It began with this cluster's data.
    Successor,
    /// Neither descends from the other. Their ids may still be equal.
    Stranger,
}

/// The evidence that tells one bootstrap, restore or recovery from another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// The cluster id.
    pub id: ClusterId,
    /// See [`Membership::lineage`]; 0 if unknown.
    pub lineage: u64,
    /// The incarnation of each member, past or present, whose data directory is known.
    pub pins: BTreeMap<NodeId, u64>,
    /// The member that has this evidence; 0 for a backup.
    pub node: NodeId,
    /// The index of the entry that added that member; 0 for an initial member.
    pub added_index: LogIndex,
}

/// A cluster from whose data a later one was restored or recovered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// The earlier cluster.
    pub instance: Instance,
    /// How much of its log the later cluster has; `None` if that is not recorded.
    pub branch: Option<BranchPoint>,
}

/// The state of a cluster with which its successor began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchPoint {
    /// The last entry that the state includes.
    pub last: EntryId,
    /// The revision of the state.
    pub revision: Revision,
}

impl ClusterIdentity {
    /// Returns what `other` is to this cluster.
    pub fn relation(&self, other: &Self) -> Relation {
        if self.instance.is_same(&other.instance) {
            Relation::Same
        } else if let Some(ancestor) = self.find_ancestor(other) {
            Relation::Predecessor(ancestor.branch)
        } else if other.find_ancestor(self).is_some() {
            Relation::Successor
        } else {
            Relation::Stranger
        }
    }

    fn find_ancestor(&self, other: &Self) -> Option<&Ancestor> {
        self.ancestors.iter().find(|ancestor| ancestor.instance.is_same(&other.instance))
    }

    /// Adds what a committed configuration records.
    #[must_use]
    pub fn with_configuration(mut self, committed: &Membership) -> Self {
        self.instance.lineage = committed.lineage;
        self.instance = self.instance.with_pins(&committed.initial_members());
        self
    }

    /// Returns the ancestors of a cluster that begins with this one's data as of `branch`.
    pub fn branch_at(self, branch: BranchPoint) -> Vec<Ancestor> {
        let Self { mut instance, mut ancestors } = self;
        instance.pins = instance.pins.into_iter().take(MAX_ANCESTOR_PINS).collect();
        ancestors.insert(0, Ancestor { instance, branch: Some(branch) });
        ancestors.truncate(MAX_ANCESTORS);
        ancestors
    }
}

impl From<Instance> for ClusterIdentity {
    fn from(instance: Instance) -> Self {
        Self { instance, ancestors: Vec::new() }
    }
}

impl Instance {
    /// Returns an instance of which only the id is known.
    pub fn new(id: ClusterId) -> Self {
        Self { id, ..Self::default() }
    }

    /// Adds the incarnations of these members.
    #[must_use]
    pub fn with_pins(mut self, members: &[InitialMember]) -> Self {
        self.pins.extend(members.iter().map(|member| (member.id, member.incarnation)));
        self
    }

    /// The first case that applies decides:
    ///
    /// | Evidence | Same instance |
    /// |---|---|
    /// | The ids differ. | no |
    /// | The lineages are equal, or the two members have pinned each other. | yes |
    /// | Some members are pinned by both. | if all those pins are equal |
    /// | Otherwise | unless the lineages differ |
    ///
    /// Pins come before a different lineage, because the continuous backup can change the lineage of a running cluster.
    fn is_same(&self, other: &Self) -> bool {
        if self.id != other.id {
            return false;
        }
        let has_lineages = self.lineage != 0 && other.lineage != 0;
        if (has_lineages && self.lineage == other.lineage) || self.has_met(other) {
            return true;
        }

        let common: Vec<_> = self.pins.keys().filter(|id| other.pins.contains_key(id)).collect();
        if common.is_empty() {
            !has_lineages
        } else {
            common.iter().all(|id| self.pins[id] == other.pins[id])
        }
    }

    /// Whether the two members have bootstrapped together, or one has joined the other. They can still disagree about a
    /// third member, if that lost its directory during the bootstrap.
    fn has_met(&self, other: &Self) -> bool {
        let is_shared = |id| self.pins.contains_key(id) && self.pins.get(id) == other.pins.get(id);
        if self.added_index.max(other.added_index) > LogIndex::ZERO {
            is_shared(&self.node) || is_shared(&other.node)
        } else {
            is_shared(&self.node) && is_shared(&other.node)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `pins` has one letter for the directory of each member.
    fn identity(id: u64, node: u64, pins: &str, lineage: u64) -> ClusterIdentity {
        let all = (1..).map(NodeId::new).zip(pins.bytes().map(u64::from));
        let pins = all.filter(|(_, letter)| *letter != u64::from(b'-')).collect();
        let added_index = LogIndex::new(if node > 3 { 9 } else { 0 });
        Instance { id: ClusterId::new(id), lineage, pins, node: NodeId::new(node), added_index }.into()
    }

    fn branch(revision: u64) -> BranchPoint {
        BranchPoint { revision: Revision::new(revision), ..BranchPoint::default() }
    }

    #[test]
    fn pins_and_lineages_tell_apart_the_instances_of_one_id() {
        let cases = [
            (("ab-", 0), (3, "-bc", 0), Relation::Same),
            (("ab-", 0), (3, "-Xc", 0), Relation::Stranger),
            (("abc", 0), (3, "aXc", 0), Relation::Same),
            (("aXc", 0), (4, "abcd", 0), Relation::Same),
            (("abc", 0), (3, "-Xc", 0), Relation::Stranger),
            (("abc", 1), (3, "-XY", 2), Relation::Stranger),
            (("a--", 1), (3, "--c", 0), Relation::Same),
            // The continuous backup has changed the lineage.
            (("ab-", 1), (3, "-bc", 2), Relation::Same),
            // All initial members were replaced.
            (("abc", 1), (4, "---def", 1), Relation::Same),
            (("XYZ", 2), (4, "---def", 1), Relation::Stranger),
        ];
        for ((own_pins, own_lineage), (node, pins, lineage), expected) in cases {
            let own = identity(7, 1, own_pins, own_lineage);
            let other = identity(7, node, pins, lineage);
            assert_eq!(own.relation(&other), expected, "{own_pins}, {pins}");
            assert_eq!(other.relation(&own), expected, "{pins}, {own_pins}");
            assert_eq!(own.relation(&identity(8, node, pins, lineage)), Relation::Stranger);
        }
    }

    #[test]
    fn a_cluster_succeeds_only_the_instances_that_its_data_comes_from() {
        let old = identity(7, 2, "abc", 1);
        let ancestors = identity(7, 1, "abc", 1).branch_at(branch(5));
        let child = ClusterIdentity { ancestors: ancestors.clone(), ..identity(8, 1, "d", 2) };
        let sibling = ClusterIdentity { ancestors, ..identity(9, 1, "e", 3) };
        let grandchild =
            ClusterIdentity { ancestors: child.clone().branch_at(branch(6)), ..identity(10, 1, "f", 4) };

        for later in [&child, &grandchild] {
            assert_eq!(old.relation(later), Relation::Successor);
            assert_eq!(later.relation(&old), Relation::Predecessor(Some(branch(5))));
            assert_eq!(later.relation(&sibling), Relation::Stranger);
            assert_eq!(later.relation(&identity(7, 2, "-XY", 5)), Relation::Stranger);
        }
        assert_eq!(grandchild.relation(&child), Relation::Predecessor(Some(branch(6))));
    }

    #[test]
    fn the_ancestry_is_bounded() {
        let mut cluster = identity(7, 1, &"a".repeat(64), 1);
        for revision in 0..9 {
            cluster.ancestors = cluster.clone().branch_at(branch(revision));
        }
        assert_eq!(cluster.ancestors.len(), MAX_ANCESTORS);
        assert_eq!(cluster.ancestors[0].branch, Some(branch(8)));
        assert_eq!(cluster.ancestors[0].instance.pins.len(), MAX_ANCESTOR_PINS);
    }
}
