//! The cluster's configuration and its quorum calculations.
//!
//! While the members change, two sets of voters are in force and a majority of each must agree (joint consensus,
//! Raft §6).

use std::collections::BTreeSet;

use lograft_types::NodeId;

/// The ids of the cluster's voters and learners.
///
/// # Invariants
/// There is at least one voter. The set of outgoing voters, if present, is not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configuration {
    voters: BTreeSet<NodeId>,
    outgoing: Option<BTreeSet<NodeId>>,
    learners: BTreeSet<NodeId>,
}

/// The outcome of an election so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteResult {
    /// A quorum granted its vote.
    Won,
    /// Too many voters refused for the rest to form a quorum.
    Lost,
    /// The result depends on voters that have not answered yet.
    Pending,
}

impl Configuration {
    /// A configuration with voters only.
    ///
    /// # Panics
    /// Panics if `voters` is empty.
    pub fn new(voters: impl IntoIterator<Item = NodeId>) -> Self {
        let voters: BTreeSet<_> = voters.into_iter().collect();
        assert!(!voters.is_empty(), "a cluster must have at least one voter");
        Self { voters, outgoing: None, learners: BTreeSet::new() }
    }

    /// Makes the configuration joint: a majority of the `outgoing` voters must agree too.
    ///
    /// # Panics
    /// Panics if `outgoing` is empty.
    #[must_use]
    pub fn with_outgoing(self, outgoing: impl IntoIterator<Item = NodeId>) -> Self {
        let outgoing: BTreeSet<_> = outgoing.into_iter().collect();
        assert!(!outgoing.is_empty(), "a joint configuration must have at least one outgoing voter");
        Self { outgoing: Some(outgoing), ..self }
    }

    /// Sets the learners: members that receive the log but do not vote.
    #[must_use]
    pub fn with_learners(self, learners: impl IntoIterator<Item = NodeId>) -> Self {
        Self { learners: learners.into_iter().collect(), ..self }
    }

    /// Whether two sets of voters are in force.
    pub fn is_joint(&self) -> bool {
        self.outgoing.is_some()
    }

    /// The voters whose majority must agree too, if this configuration is joint.
    pub fn outgoing(&self) -> Option<&BTreeSet<NodeId>> {
        self.outgoing.as_ref()
    }

    /// The new set of voters; all voters if this configuration is not joint.
    pub fn incoming(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    /// The members that receive the log but do not vote.
    pub fn learners(&self) -> &BTreeSet<NodeId> {
        &self.learners
    }

    /// Returns the final configuration that follows this joint configuration.
    #[must_use]
    pub fn without_outgoing(&self) -> Self {
        Self { outgoing: None, ..self.clone() }
    }

    /// All nodes that receive the log, in order.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voter_sets().flatten().chain(&self.learners).copied().collect()
    }

    /// All voters of either set, in order.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.voter_sets().flatten().copied().collect()
    }

    /// Whether the node votes.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voter_sets().any(|set| set.contains(&node))
    }

    /// Whether the node is a member, voting or not.
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Tallies an election. `vote_of` returns `None` for a voter that has not responded.
    pub fn vote_result(&self, vote_of: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        let results = self.voter_sets().map(|set| majority_vote(set, &vote_of));
        results.fold(VoteResult::Won, |joint, result| match (joint, result) {
            (VoteResult::Lost, _) | (_, VoteResult::Lost) => VoteResult::Lost,
            (VoteResult::Pending, _) | (_, VoteResult::Pending) => VoteResult::Pending,
            (VoteResult::Won, VoteResult::Won) => VoteResult::Won,
        })
    }

    /// Returns the highest value (such as a match index) that a majority of each voter set has reached.
    pub fn reached<T: Ord + Copy>(&self, value_of: impl Fn(NodeId) -> T) -> T {
        let reached = self.voter_sets().map(|set| majority_reached(set, &value_of));
        reached.min().expect("a configuration must have at least one set of voters")
    }

    fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        [Some(&self.voters), self.outgoing.as_ref()].into_iter().flatten()
    }
}

fn majority_vote(voters: &BTreeSet<NodeId>, vote_of: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
    let count = |wanted| voters.iter().filter(|&&voter| vote_of(voter) == wanted).count();
    let majority = voters.len() / 2 + 1;
    let yes = count(Some(true));
    if yes >= majority {
        VoteResult::Won
    } else if yes + count(None) >= majority {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

fn majority_reached<T: Ord + Copy>(voters: &BTreeSet<NodeId>, value_of: impl Fn(NodeId) -> T) -> T {
    let mut values: Vec<T> = voters.iter().map(|&voter| value_of(voter)).collect();
    values.sort_unstable();
    // A majority of n is n/2 + 1 nodes, and exactly that many values are at this position or after it.
    values[(values.len() - 1) / 2]
}

#[cfg(test)]
mod tests;
