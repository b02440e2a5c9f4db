//! Decides whether a node with a new data directory may join the cluster.
//!
//! A node may join only once a committed configuration lists it. But even an uncommitted configuration causes a
//! rejection if it records another data directory ID for the same member, because that other directory exists whether
//! or not the entry commits. A rejected node may retry.

use std::collections::BTreeMap;

use lograft_types::{Ancestor, ClusterId, Identity, InitialMember, LogIndex, Member, Membership};

/// The join request of a node with a new data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Joiner<'a> {
    /// The joining node's name.
    pub name: &'a str,
    /// The joining node's peer URL.
    pub peer_url: &'a str,
    /// The random ID of the joining node's data directory; never 0.
    pub incarnation: u64,
    /// The cluster ID derived from the node's list of initial members; `None` if the node does not bootstrap a cluster.
    pub bootstrap_cluster: Option<ClusterId>,
}

/// A member's decision on a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinVerdict {
    /// The node is an initial member of this cluster, which is still bootstrapping.
    MayBootstrap,
    /// The configuration already records the ID of this data directory for the member.
    Known,
    /// The node was added as a member, and the configuration records no data directory ID for it yet.
    Awaited,
    /// The node is rejected; the message gives the reason and a remedy.
    Refused(String),
}

/// How a new node becomes a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinResult {
    /// The node bootstraps a new cluster. Holds the other initial members' information, by name.
    Bootstrap(BTreeMap<String, InitialMemberInfo>),
    /// The node has joined an existing cluster.
    Joined(JoinedMember),
    /// The cluster was restored without this restored node, which must drop its state and ask again.
    Late,
}

/// The information that initial members exchange during bootstrap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InitialMemberInfo {
    /// The unique id of the member's data directory.
    pub incarnation: u64,
    /// The highest feature level that the member supports.
    pub feature_level: u32,
}

/// The identity and initial configuration of a node that joined an existing cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinedMember {
    /// The cluster id and the node's id.
    pub identity: Identity,
    /// The index of the entry that added the node.
    pub added_index: LogIndex,
    /// The cluster's voters when the node joined.
    pub members: Vec<Member>,
    /// The data directory id (incarnation) and feature level of each member.
    pub initial_members: Vec<InitialMember>,
    /// The clusters that the cluster descends from.
    pub ancestors: Vec<Ancestor>,
}

/// Decides on a join request, given the cluster's `members`.
pub fn check_join(cluster: ClusterId, members: &Membership, joiner: Joiner<'_>) -> JoinVerdict {
    let Joiner { name, peer_url, incarnation, bootstrap_cluster } = joiner;
    let Some(member) = members.find_joining(name, peer_url) else {
        return JoinVerdict::Refused(format!(
            "cluster {cluster} already exists and {name} is not a member: add it with `lograft member add {name} \
             URL` first"
        ));
    };
    match member.incarnation {
        known if known != 0 && known != incarnation => {
            let bootstrap_hint = if members.index == LogIndex::ZERO {
                "; if the cluster has never served requests, move the data directories of all its members away instead"
            } else {
                ""
            };
            let others = members.voters.iter().filter(|voter| **voter != member.id).count();
            let otherwise = if others > members.voters.len() / 2 || !members.voters.contains(&member.id) {
                format!("or replace the member with `lograft member replace {name}`")
            } else {
                "because the other voters have no quorum without this member; if the directory is lost, run \
                 `lograft backup --serializable` against the other voters and restore the backup as a new cluster"
                    .to_owned()
            };
            JoinVerdict::Refused(format!(
                "{name} is a member of cluster {cluster} with another data directory, and cannot rejoin with an \
                 empty one, which lacks its votes and log entries: put the original directory back, \
                 {otherwise}{bootstrap_hint} (`lograft help troubleshooting`, \"A data directory is lost\")"
            ))
        }
        _ if members.index == LogIndex::ZERO && bootstrap_cluster == Some(cluster) => {
            JoinVerdict::MayBootstrap
        }
        0 if members.index == LogIndex::ZERO => JoinVerdict::Refused(format!(
            "cluster {cluster} was bootstrapped with different settings: start {name} with the same \
             --initial-cluster and --initial-cluster-token as the other members"
        )),
        0 => JoinVerdict::Awaited,
        _ => JoinVerdict::Known,
    }
}

#[cfg(test)]
mod tests {
    use lograft_types::NodeId;

    use super::*;

    const CLUSTER: ClusterId = ClusterId::new(7);

    fn membership(index: u64, incarnation: u64) -> Membership {
        let member = Member { id: NodeId::new(1), name: "n1".to_owned(), peer_urls: Vec::new() };
        let mut membership = Membership::first(&[member]);
        membership.index = LogIndex::new(index);
        membership.members[0].incarnation = incarnation;
        membership
    }

    #[test]
    fn a_new_directory_joins_once_it_is_awaited_and_never_replaces_a_pinned_one() {
        let verdict_for = |index, pinned, name, bootstrap_cluster| {
            check_join(
                CLUSTER,
                &membership(index, pinned),
                Joiner { name, peer_url: "", incarnation: 5, bootstrap_cluster },
            )
        };
        assert_eq!(verdict_for(0, 0, "n1", Some(CLUSTER)), JoinVerdict::MayBootstrap);
        assert_eq!(verdict_for(0, 5, "n1", Some(CLUSTER)), JoinVerdict::MayBootstrap);
        assert!(
            matches!(verdict_for(0, 6, "n1", Some(CLUSTER)), JoinVerdict::Refused(_)),
            "another directory is bootstrapping this member"
        );
        assert!(matches!(verdict_for(0, 0, "n1", Some(ClusterId::new(8))), JoinVerdict::Refused(_)));
        assert!(matches!(verdict_for(0, 0, "n1", None), JoinVerdict::Refused(_)));
        assert_eq!(verdict_for(3, 0, "n1", None), JoinVerdict::Awaited);
        assert_eq!(verdict_for(3, 5, "n1", None), JoinVerdict::Known);
        assert!(matches!(verdict_for(3, 6, "n1", Some(CLUSTER)), JoinVerdict::Refused(_)));
        assert!(matches!(verdict_for(3, 0, "n2", None), JoinVerdict::Refused(_)));
    }

    #[test]
    fn a_refusal_does_not_suggest_replacing_a_member_that_the_majority_needs() {
        for (voters, is_replaceable) in [(1, false), (2, false), (3, true), (4, true)] {
            let member =
                |id: u64| Member { id: NodeId::new(id), name: format!("n{id}"), peer_urls: Vec::new() };
            let mut members = Membership::first(&(1..=voters).map(member).collect::<Vec<_>>());
            members.index = LogIndex::new(3);
            members.members[0].incarnation = 6;
            let joiner = Joiner { name: "n1", peer_url: "", incarnation: 5, bootstrap_cluster: None };
            let JoinVerdict::Refused(why) = check_join(CLUSTER, &members, joiner) else { panic!() };
            assert_eq!(why.contains("member replace"), is_replaceable, "{voters}: {why}");
            assert!(why.contains("put the original directory back"), "{why}");
        }
    }
}
