use lograft_types::Member;

use super::NotReady::*;
use super::Quorum::{Confirmed, Lost};
use super::Vote::*;
use super::*;

const READY: Facts = Facts {
    is_stopping: false,
    has_data: true,
    is_caught_up: true,
    quorum: Confirmed,
    vote: Voter,
    awaits_first_configuration: false,
    is_refused: false,
    is_unreached: false,
    has_unusable_certificate: false,
};
const RESTARTED: Facts = Facts { is_caught_up: false, quorum: Quorum::Unconfirmed, ..READY };
const NEW: Facts = Facts { has_data: false, vote: Awaited, ..RESTARTED };

#[test]
fn each_case_has_its_readiness_and_only_two_end_a_start() {
    #[rustfmt::skip]
    let cases = [
        ("a voter", READY, Ok(()), true),
        ("a learner that stays one", Facts { vote: PermanentLearner, ..READY }, Ok(()), true),
        ("a new member whose first read has succeeded", Facts { has_data: false, ..READY }, Ok(()), true),
        ("a stopping voter", Facts { is_stopping: true, ..READY }, Err(Stopping), false),
        ("a voter during an election", Facts { quorum: Quorum::Unconfirmed, ..READY }, Err(Unconfirmed), false),
        ("a voter that was cut off", Facts { quorum: Lost, ..READY }, Err(NoQuorum), true),
        ("a lagging voter", Facts { is_caught_up: false, ..READY }, Err(CatchingUp), false),
        ("a new cluster", Facts { awaits_first_configuration: true, ..READY }, Err(Bootstrapping), false),

        ("a restarted voter", RESTARTED, Err(CatchingUp), false),
        ("a restarted voter, alone", Facts { quorum: Lost, ..RESTARTED }, Err(NoQuorum), true),
        ("a permanent learner, alone", Facts { quorum: Lost, vote: PermanentLearner, ..RESTARTED }, Err(NoQuorum), true),
        ("a promoted learner, alone", Facts { quorum: Lost, vote: BeingPromoted, ..RESTARTED }, Err(NoQuorum), true),
        ("a learner, alone", Facts { quorum: Lost, vote: Awaited, ..RESTARTED }, Err(IsolatedLearner), false),

        ("a refused voter", Facts { quorum: Lost, is_refused: true, ..RESTARTED }, Err(Refused), false),
        ("a voter that some peers have yet to dial", Facts { is_refused: true, ..READY }, Ok(()), true),
        ("a voter behind tunnels", Facts { is_unreached: true, ..READY }, Err(Unreached), false),
        ("one whose leader has TLS", Facts { quorum: Lost, is_unreached: true, ..RESTARTED }, Err(Unreached), false),
        ("an expired certificate", Facts { has_unusable_certificate: true, ..READY }, Err(UnusableCertificate), false),

        ("a new member", NEW, Err(Empty), false),
        ("a new member, alone", Facts { quorum: Lost, ..NEW }, Err(Empty), false),
        ("an empty initial member, alone", Facts { quorum: Lost, vote: Voter, ..NEW }, Err(Empty), false),
        ("a new member that has caught up", Facts { vote: Awaited, ..READY }, Err(AwaitsVote), false),
        ("a new member during its promotion", Facts { vote: BeingPromoted, ..READY }, Err(AwaitsVote), false),
    ];
    for (case, facts, readiness, has_started) in cases {
        assert_eq!(decide(facts), readiness, "{case}");
        assert_eq!(ends_start(readiness), has_started, "{case}");
        let has_data = matches!(readiness, Err(IsolatedLearner | Refused | Unreached | UnusableCertificate));
        assert_eq!(accepts_clients(readiness), has_started || has_data, "{case}");
    }
}

#[test]
fn a_learner_votes_once_its_whole_promotion_is_committed() {
    let ids = [1, 2, 3].map(NodeId::new);
    let members = ids.map(|id| Member { id, name: format!("n{id}"), peer_urls: Vec::new() });
    let without = Membership::first(&members[..2]);
    let promoted = Membership::first(&members);
    let joint = Membership { outgoing: ids[..2].to_vec(), ..promoted.clone() };
    let learning = Membership { voters: ids[..2].to_vec(), learners: vec![ids[2]], ..promoted.clone() };
    let mut permanent = learning.clone();
    permanent.members[2].no_auto_promote = true;

    for (committed, latest, vote) in [
        (&without, &learning, Awaited),
        (&learning, &learning, Awaited),
        (&learning, &joint, BeingPromoted),
        (&joint, &promoted, BeingPromoted),
        (&promoted, &promoted, Voter),
        (&permanent, &permanent, PermanentLearner),
        (&permanent, &joint, BeingPromoted),
    ] {
        assert_eq!(Vote::new(ids[2], committed, latest), vote);
    }
    assert_eq!(Vote::new(ids[0], &joint, &promoted), Voter);
}
