//! Decides what a new node does about the answers to its join requests.
//!
//! [`interpret`] turns each answer into a [`Finding`]. One [`Conclusion`] among them settles that the cluster exists.
//! Without one, [`decide`] chooses between a bootstrap and another round of requests.

use std::collections::BTreeMap;

use lograft_node::{InitialMemberInfo, JoinedMember};
use lograft_types::{ClusterId, ConfiguredMember, level};

use super::{Caller, JoinAnswer, JoinRefusal, JoiningNode, RejoinWait};
use crate::peer::dialer::NoAnswer;
use crate::peer::majority::Attendance;

const OTHER_STATE: &str = "that member was restored with other data: restore the same backup on all members";
const NO_MEMBER_HAS_DATA: &str = "has not joined a cluster either; if no member has data, see \
                                  `lograft help troubleshooting`, \"All data directories are lost\"";

/// What one member's answer, or the lack of one, means for this node. A string explains why it has not agreed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Conclusive(Conclusion),
    /// The member agrees to the bootstrap. `recorded` has all initial members if it has already bootstrapped.
    Agrees {
        info: InitialMemberInfo,
        recorded: BTreeMap<String, InitialMemberInfo>,
    },
    /// The member is bootstrapping too, but not with this node.
    Disagrees(String),
    /// A process runs at the member's address, and it may belong to an existing cluster.
    Occupied(String),
    /// Nothing was received from the member's address.
    Silent(String),
}

/// How an existing cluster treats this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::peer) enum Conclusion {
    Joined(JoinedMember),
    AwaitReplacement(RejoinWait),
    /// See [`JoinResult::Late`](lograft_node::JoinResult::Late).
    Late,
    Refused(JoinRefusal),
}

/// Interprets the answer of the member that `node` knows as `from`.
pub(super) fn interpret(node: &JoiningNode, from: &str, answer: Result<JoinAnswer, NoAnswer>) -> Finding {
    let answer = match answer {
        Ok(answer) => answer,
        Err(NoAnswer { why, is_silent: true }) => return Finding::Silent(why),
        Err(NoAnswer { why, is_silent: false }) => return Finding::Occupied(why),
    };
    let has_other_state = |theirs: Option<u32>| node.restored_crc32c.zip(theirs).is_some_and(|(a, b)| a != b);

    match answer {
        JoinAnswer::New { name, cluster, info, restored_crc32c } => {
            if let Some(why) = disagreement(node, cluster, restored_crc32c.is_some()) {
                Finding::Disagrees(why.to_owned())
            } else if name != from {
                // The record of a data directory id is permanent, so it must not be made under the wrong name.
                Finding::Disagrees(format!(
                    "the peer URL leads to {name} instead: check the URLs in --initial-cluster"
                ))
            } else if level::is_outdated(info.feature_level) {
                // The cluster would start at that member's level.
                Finding::Disagrees(
                    "that member's release is too old: use the same release on all nodes".to_owned(),
                )
            } else if has_other_state(restored_crc32c) {
                Finding::Disagrees(OTHER_STATE.to_owned())
            } else {
                Finding::Agrees { info, recorded: BTreeMap::new() }
            }
        }
        // Two majorities can choose different states for one cluster id.
        JoinAnswer::MayBootstrap { restored_crc32c, .. } if has_other_state(restored_crc32c) => {
            Finding::Occupied(OTHER_STATE.to_owned())
        }
        JoinAnswer::MayBootstrap { membership, .. } => {
            let mut recorded = BTreeMap::new();
            for ConfiguredMember { name, incarnation, feature_level, .. } in membership.members {
                if incarnation != 0 {
                    recorded.insert(name, InitialMemberInfo { incarnation, feature_level });
                }
            }
            Finding::Agrees { info: InitialMemberInfo::default(), recorded }
        }
        JoinAnswer::Joined { member, added_index, membership, origin } => {
            let voters = membership.members.iter().filter(|member| membership.voters.contains(&member.id));
            Finding::Conclusive(Conclusion::Joined(JoinedMember {
                identity: member,
                added_index,
                members: voters.map(ConfiguredMember::contact).collect(),
                initial_members: membership.initial_members(),
                ancestors: origin.ancestors,
            }))
        }
        JoinAnswer::AwaitReplacement { member, membership, has_quorum, reason } if node.rejoin.is_some() => {
            Finding::Conclusive(Conclusion::AwaitReplacement(RejoinWait {
                replaces: member,
                members: membership.members.iter().map(ConfiguredMember::contact).collect(),
                is_dialed: false,
                has_quorum,
                leaders_reason: reason,
            }))
        }
        JoinAnswer::Late { member, .. }
            if node.is_restored() && node.bootstrap_cluster == Some(member.cluster) =>
        {
            Finding::Conclusive(Conclusion::Late)
        }
        JoinAnswer::AwaitReplacement { reason, .. }
        | JoinAnswer::Late { reason, .. }
        | JoinAnswer::Vacant { reason, .. }
        | JoinAnswer::Refused { reason, .. } => {
            if node.is_tentative {
                Finding::Conclusive(Conclusion::Late)
            } else if node.is_restored() {
                // Keep retrying. The refusing cluster may come from an earlier restore of the same backup, which gives
                // it the same cluster id. The operator may want both clusters to keep running.
                Finding::Occupied(reason)
            } else {
                Finding::Conclusive(refusal(from, reason))
            }
        }
    }
}

/// Explains why `node` cannot bootstrap with a new member that would bootstrap `theirs`.
fn disagreement(node: &JoiningNode, theirs: Option<ClusterId>, is_restored: bool) -> Option<&'static str> {
    if node.bootstrap_cluster.is_none() {
        return Some(NO_MEMBER_HAS_DATA);
    }
    if node.bootstrap_cluster == theirs {
        return None;
    }
    Some(match (node.is_restored(), is_restored) {
        (true, false) => {
            "that member was not restored from this backup: stop it and restore the same backup on it"
        }
        (false, true) => {
            "that member was restored from a backup: stop this node and restore the same backup here"
        }
        (true, true) => {
            "that member was restored from another backup, with other initial members, or differs in --keep-ttls: use the \
             same backup and flags"
        }
        (false, false) => {
            "that member has different initial members: use the same --initial-cluster on all nodes"
        }
    })
}

/// Interprets the answer of a peer that has dialed `node`. `None` unless it concerns the member that the peer expects
/// here: a cluster that dials this address by mistake must not block the start.
pub(super) fn interpret_caller(
    node: &JoiningNode,
    caller: &Caller,
    answer: JoinAnswer,
) -> Option<Conclusion> {
    let member = match &answer {
        JoinAnswer::New { .. } | JoinAnswer::MayBootstrap { .. } => return None,
        JoinAnswer::Joined { member, .. }
        | JoinAnswer::AwaitReplacement { member, .. }
        | JoinAnswer::Late { member, .. }
        | JoinAnswer::Vacant { member, .. }
        | JoinAnswer::Refused { member, .. } => *member,
    };
    // The peer was authenticated only for the cluster in its handshake.
    if member.cluster != caller.cluster {
        return None;
    }
    let Finding::Conclusive(conclusion) = interpret(node, &caller.name, Ok(answer)) else { return None };

    let wants = caller.wants;
    let bootstraps_alone = node.others.is_empty() && node.bootstrap_cluster.is_some();
    match conclusion {
        Conclusion::Late if !node.is_tentative => None,
        _ if member.node == wants => Some(conclusion),
        // After a bootstrap, the clients of the expected member would connect to a new cluster.
        Conclusion::Refused(_) | Conclusion::AwaitReplacement(_) | Conclusion::Late if bootstraps_alone => {
            let reason = format!(
                "the existing cluster expects member {wants} at this address, but that member is not named {} like \
                 this node: start this node with the name that `lograft member list` shows for member {wants}, or \
                 remove member {wants}, or give this node another peer URL",
                node.name
            );
            Some(refusal(&caller.name, reason))
        }
        Conclusion::Joined(_)
        | Conclusion::Refused(_)
        | Conclusion::AwaitReplacement(_)
        | Conclusion::Late => None,
    }
}

fn refusal(from: &str, reason: String) -> Conclusion {
    Conclusion::Refused(JoinRefusal { member: from.to_owned(), reason, may_be_known: false })
}

/// The findings of one round of join requests.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The best-informed conclusion, if there is any.
    pub(super) conclusion: Option<Conclusion>,
    /// The members that agree to a bootstrap, and all that one of them has recorded.
    pub(super) initial_members: BTreeMap<String, InitialMemberInfo>,
    /// The members that have neither agreed nor given a conclusive answer, with the reasons.
    pub(super) missing: Vec<(String, String)>,
    pub(super) occupied: usize,
    silent: usize,
}

impl Round {
    pub(super) fn tally(findings: impl IntoIterator<Item = (String, Finding)>) -> Self {
        let mut round = Self::default();
        let mut all_recorded = BTreeMap::new();
        for (member, finding) in findings {
            round.occupied += usize::from(matches!(finding, Finding::Occupied(_) | Finding::Disagrees(_)));
            round.silent += usize::from(matches!(finding, Finding::Silent(_)));
            match finding {
                Finding::Conclusive(new) => {
                    if round.conclusion.as_ref().is_none_or(|best| rank(&new) > rank(best)) {
                        round.conclusion = Some(new);
                    }
                }
                Finding::Agrees { info, recorded } => {
                    round.initial_members.insert(member, info);
                    all_recorded.extend(recorded);
                }
                Finding::Disagrees(why) | Finding::Occupied(why) | Finding::Silent(why) => {
                    round.missing.push((member, why));
                }
            }
        }
        // What a bootstrap has recorded takes precedence, because a member's directory may have been replaced since.
        round.initial_members.extend(all_recorded);
        round
    }

    pub(super) fn attendance(&self, node: &JoiningNode) -> Attendance {
        let members = node.others.len() + 1;
        let absent = if node.is_restored() { self.missing.len() } else { self.silent };
        Attendance { members, ready: members - self.missing.len(), absent }
    }
}

/// Orders conclusions by how much their sender knows. A member that refuses may not know yet that the node was added.
fn rank(conclusion: &Conclusion) -> u8 {
    match conclusion {
        Conclusion::Refused(_) | Conclusion::Late => 0,
        Conclusion::AwaitReplacement(wait) => {
            1 + 2 * u8::from(wait.has_quorum) + u8::from(!wait.leaders_reason.is_empty())
        }
        Conclusion::Joined(_) => u8::MAX,
    }
}

/// Everything that [`decide`] depends on, after a round without a [`Conclusion`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) may_bootstrap: bool,
    /// Whether the members of an existing cluster have had the time to call this node.
    pub(super) has_listened: bool,
    pub(super) all_agree: bool,
    pub(super) waits_for_all: bool,
    /// Whether a majority agrees, and all others have been [absent](crate::peer::majority::Absence) for long enough.
    pub(super) has_majority: bool,
    /// Whether a member has bootstrapped with this node. It then needs this node, whatever the others do now.
    pub(super) is_pinned: bool,
    /// Whether a member with data is [calling](super::Calls) this node.
    pub(super) is_called: bool,
    /// Whether one has done so at any time since the start.
    pub(super) was_called: bool,
    /// Whether any finding was [`Finding::Occupied`] or [`Finding::Disagrees`].
    pub(super) is_any_occupied: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Bootstrap,
    /// Ask again. There is no sign of a cluster, and the node lacks only the other initial members.
    AwaitInitialMembers,
    /// Ask again. The cluster may exist, or the settings of a running member prevent the bootstrap.
    Retry,
}

pub(super) fn decide(facts: Facts) -> Decision {
    if !facts.may_bootstrap || !facts.has_listened || facts.is_called {
        return Decision::Retry;
    }
    if facts.all_agree || (!facts.waits_for_all && (facts.has_majority || facts.is_pinned)) {
        return Decision::Bootstrap;
    }
    if facts.was_called || facts.is_any_occupied {
        return Decision::Retry;
    }
    Decision::AwaitInitialMembers
}

#[cfg(test)]
mod tests;
