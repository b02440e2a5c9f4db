//! Tests what a new node makes of each answer, and when it bootstraps.

use lograft_types::{Identity, LogIndex, Membership, NodeId};

use super::*;
use crate::peer::join::RejoinState;
use crate::peer::join::tests::{CLUSTER, N3, joining_node, members, membership, wait};

const OTHER: ClusterId = ClusterId::new(77);
const INFO: InitialMemberInfo = InitialMemberInfo { incarnation: 98, feature_level: level::CURRENT };

fn empty() -> JoiningNode {
    JoiningNode { rejoin: Some(RejoinState::default()), ..joining_node(Some(CLUSTER)) }
}

fn restored() -> JoiningNode {
    JoiningNode { restored_crc32c: Some(1), ..joining_node(Some(CLUSTER)) }
}

fn tentative() -> JoiningNode {
    JoiningNode { is_tentative: true, ..restored() }
}

fn new(cluster: Option<ClusterId>, restored_crc32c: Option<u32>) -> JoinAnswer {
    JoinAnswer::New { name: "n1".to_owned(), cluster, info: INFO, restored_crc32c }
}

fn new_with(name: &str, feature_level: u32) -> JoinAnswer {
    let info = InitialMemberInfo { feature_level, ..INFO };
    JoinAnswer::New { name: name.to_owned(), cluster: Some(CLUSTER), info, restored_crc32c: None }
}

fn bootstrapped(restored_crc32c: Option<u32>) -> JoinAnswer {
    let mut membership = Membership::first(&members());
    membership.members[1].incarnation = 12;
    JoinAnswer::MayBootstrap { cluster: CLUSTER, membership, restored_crc32c }
}

fn joined(member: Identity) -> JoinAnswer {
    let mut membership = membership();
    membership.learners.extend(membership.voters.pop());
    JoinAnswer::Joined { member, added_index: LogIndex::new(4), membership, origin: Default::default() }
}

fn awaited(member: Identity) -> JoinAnswer {
    JoinAnswer::AwaitReplacement {
        member,
        membership: membership(),
        has_quorum: true,
        reason: "why".to_owned(),
    }
}

fn late(member: Identity) -> JoinAnswer {
    JoinAnswer::Late { member, reason: "why".to_owned() }
}

fn refused(member: Identity) -> JoinAnswer {
    JoinAnswer::Refused { member, reason: "why".to_owned() }
}

#[test]
fn each_answer_has_its_finding() {
    let foreign = Identity { cluster: OTHER, ..N3 };
    let cases = [
        (empty(), new(Some(CLUSTER), None), "Agrees", "98"),
        (empty(), new_with("n1", level::PREVIOUS), "Agrees", "98"),
        (empty(), new_with("n1", level::PREVIOUS - 1), "Disagrees", "too old"),
        (empty(), new_with("n2", level::CURRENT), "Disagrees", "the peer URL leads to n2"),
        (empty(), new(Some(OTHER), None), "Disagrees", "different initial members"),
        (empty(), new(None, None), "Disagrees", "different initial members"),
        (empty(), new(Some(OTHER), Some(1)), "Disagrees", "restore the same backup here"),
        (empty(), bootstrapped(None), "Agrees", "\"n2\": InitialMemberInfo { incarnation: 12"),
        (empty(), joined(N3), "Conclusive(Joined", ""),
        (empty(), awaited(N3), "Conclusive(AwaitReplacement", "why"),
        (empty(), late(N3), "Conclusive(Refused", "why"),
        (empty(), refused(N3), "Conclusive(Refused", "why"),
        (joining_node(None), new(Some(CLUSTER), None), "Disagrees", "has not joined a cluster either"),
        (joining_node(None), new(None, None), "Disagrees", "has not joined a cluster either"),
        (joining_node(None), awaited(N3), "Conclusive(Refused", "why"),
        (restored(), new(Some(CLUSTER), Some(1)), "Agrees", "98"),
        (restored(), new(Some(CLUSTER), Some(2)), "Disagrees", "other data"),
        (restored(), new(Some(OTHER), Some(1)), "Disagrees", "another backup"),
        (restored(), new(Some(OTHER), None), "Disagrees", "restore the same backup on it"),
        (restored(), bootstrapped(Some(1)), "Agrees", ""),
        (restored(), bootstrapped(None), "Agrees", ""),
        (restored(), bootstrapped(Some(2)), "Occupied", "other data"),
        (restored(), late(N3), "Conclusive(Late", ""),
        (restored(), late(foreign), "Occupied", "why"),
        (restored(), refused(N3), "Occupied", "why"),
        (tentative(), refused(foreign), "Conclusive", "Late"),
        (tentative(), joined(N3), "Conclusive", "Joined"),
    ];
    for (node, answer, kind, phrase) in cases {
        let finding = format!("{:?}", interpret(&node, "n1", Ok(answer.clone())));
        assert!(finding.starts_with(kind) && finding.contains(phrase), "{finding} for {answer:?}");
    }

    let unanswered = |is_silent| interpret(&empty(), "n1", Err(NoAnswer { why: String::new(), is_silent }));
    assert_eq!(unanswered(true), Finding::Silent(String::new()));
    assert_eq!(unanswered(false), Finding::Occupied(String::new()));
}

#[test]
fn an_admitted_node_starts_with_the_voters() {
    let Finding::Conclusive(Conclusion::Joined(found)) = interpret(&empty(), "n1", Ok(joined(N3))) else {
        panic!()
    };
    assert_eq!((found.identity, found.added_index), (N3, LogIndex::new(4)));
    assert_eq!(found.members, members()[..2]);
}

#[test]
fn a_callers_answer_counts_only_for_the_member_that_it_expects() {
    let caller = Caller { name: "n1".to_owned(), cluster: CLUSTER, peer_urls: Vec::new(), wants: N3.node };
    let listing = || JoiningNode { others: vec![("n1".to_owned(), String::new())], ..empty() };
    let namesake = Identity { node: NodeId::new(4), ..N3 };
    let cases = [
        (empty(), joined(N3), "Some(Joined"),
        (empty(), awaited(N3), "Some(AwaitReplacement"),
        (empty(), refused(N3), "why"),
        (empty(), refused(Identity { cluster: OTHER, ..N3 }), "None"),
        (empty(), new(Some(CLUSTER), None), "None"),
        (empty(), joined(namesake), "None"),
        (empty(), refused(namesake), "is not named n3"),
        (empty(), awaited(namesake), "is not named n3"),
        (listing(), refused(namesake), "None"),
        (joining_node(None), refused(namesake), "None"),
        (restored(), late(N3), "None"),
        (restored(), refused(N3), "None"),
        (tentative(), refused(N3), "Some(Late"),
        (tentative(), refused(namesake), "is not named n3"),
    ];
    for (node, answer, phrase) in cases {
        let conclusion = format!("{:?}", interpret_caller(&node, &caller, answer.clone()));
        assert!(conclusion.contains(phrase), "{conclusion} for {answer:?}");
    }
}

#[test]
fn the_best_informed_member_decides_in_any_order() {
    let Finding::Conclusive(admitted) = interpret(&empty(), "n1", Ok(joined(N3))) else { panic!() };
    let ascending = [
        refusal("n1", "add it first".to_owned()),
        Conclusion::AwaitReplacement(wait(false, "")),
        Conclusion::AwaitReplacement(wait(false, "why")),
        Conclusion::AwaitReplacement(wait(true, "")),
        Conclusion::AwaitReplacement(wait(true, "why")),
        admitted,
    ];
    for pair in ascending.windows(2) {
        for order in [[0, 1], [1, 0]] {
            let findings = order.map(|at| (String::new(), Finding::Conclusive(pair[at].clone())));
            assert_eq!(Round::tally(findings).conclusion.as_ref(), Some(&pair[1]));
        }
    }
}

#[test]
fn a_round_prefers_recorded_directories_and_counts_the_absent() {
    let recorded = BTreeMap::from([("n2".to_owned(), INFO)]);
    let findings = [
        ("n1", Finding::Agrees { info: INFO, recorded }),
        ("n2", Finding::Agrees { info: InitialMemberInfo::default(), recorded: BTreeMap::new() }),
        ("n4", Finding::Silent(String::new())),
        ("n5", Finding::Occupied(String::new())),
        ("n6", Finding::Disagrees(String::new())),
    ];
    let round = Round::tally(findings.map(|(name, finding)| (name.to_owned(), finding)));
    assert_eq!((&round.conclusion, round.initial_members["n2"]), (&None, INFO));
    assert_eq!((round.missing.len(), round.occupied), (3, 2));

    for (node, absent) in [(empty(), 1), (restored(), 3)] {
        let attendance = round.attendance(&JoiningNode { others: vec![Default::default(); 5], ..node });
        assert_eq!((attendance.members, attendance.ready, attendance.absent), (6, 3, absent));
    }
}

#[test]
fn a_node_bootstraps_or_reports_no_cluster_only_if_nothing_speaks_against_it() {
    let alone = Facts {
        may_bootstrap: true,
        has_listened: true,
        all_agree: false,
        waits_for_all: true,
        has_majority: false,
        is_pinned: false,
        is_called: false,
        was_called: false,
        is_any_occupied: false,
    };
    let by_majority = Facts { waits_for_all: false, ..alone };
    let cases = [
        (alone, Decision::AwaitInitialMembers),
        (by_majority, Decision::AwaitInitialMembers),
        (Facts { has_majority: true, ..alone }, Decision::AwaitInitialMembers),
        (Facts { is_pinned: true, ..alone }, Decision::AwaitInitialMembers),
        (Facts { was_called: true, ..alone }, Decision::Retry),
        (Facts { is_any_occupied: true, ..alone }, Decision::Retry),
        (Facts { all_agree: true, ..alone }, Decision::Bootstrap),
        (Facts { all_agree: true, was_called: true, ..alone }, Decision::Bootstrap),
        (Facts { has_majority: true, ..by_majority }, Decision::Bootstrap),
        (Facts { is_pinned: true, is_any_occupied: true, ..by_majority }, Decision::Bootstrap),
    ];
    for (facts, expected) in cases {
        assert_eq!(decide(facts), expected, "{facts:?}");
        assert_eq!(decide(Facts { may_bootstrap: false, ..facts }), Decision::Retry);
        assert_eq!(decide(Facts { has_listened: false, ..facts }), Decision::Retry);
        assert_eq!(decide(Facts { is_called: true, ..facts }), Decision::Retry);
    }
}
