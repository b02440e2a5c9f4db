//! Tests the encoding of join responses, and a new node's requests and peer service.

use lograft_node::InitialMemberInfo;
use lograft_proto::v1::join_response::Answer;
use lograft_types::{ClusterIdentity, Identity, Instance, LogIndex, Member, Membership, level};
use tonic::Request;

use super::*;
use crate::peer::wire::{PROTOCOL, identity};

pub(super) const CLUSTER: ClusterId = ClusterId::new(9);
pub(super) const N3: Identity = Identity { cluster: CLUSTER, node: NodeId::new(3) };

pub(super) fn members() -> Vec<Member> {
    let member = |id: u64| Member {
        id: NodeId::new(id),
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:1")],
    };
    (1..=3).map(member).collect()
}

/// The configuration of entry 5: n1 and n2 are known, n3 is awaited.
pub(super) fn membership() -> Membership {
    let mut membership = Membership { index: LogIndex::new(5), ..Membership::first(&members()) };
    membership.feature_level = level::CURRENT;
    membership.members[0].incarnation = 11;
    membership.members[1].incarnation = 12;
    membership.members[2].added_index = LogIndex::new(4);
    membership
}

pub(super) fn joining_node(bootstrap_cluster: Option<ClusterId>) -> JoiningNode {
    JoiningNode {
        name: "n3".to_owned(),
        incarnation: 99,
        feature_level: level::CURRENT,
        bootstrap_cluster,
        waits_for_all: true,
        ..JoiningNode::default()
    }
}

/// The fields are those of release 0.4.
#[test]
fn each_answer_has_its_encoding() {
    let wire = |answer: Answer, node_id, reason: &str| v1::JoinResponse {
        answer: answer.into(),
        cluster_id: CLUSTER.get(),
        node_id,
        reason: reason.to_owned(),
        protocol: PROTOCOL,
        ..Default::default()
    };
    let with_membership =
        |response| v1::JoinResponse { membership: membership().encode().unwrap().into(), ..response };
    let info = InitialMemberInfo { incarnation: 98, feature_level: 8 };
    let new = v1::JoinResponse {
        name: "n1".to_owned(),
        incarnation: 98,
        feature_level: 8,
        ..wire(Answer::New, 0, "")
    };
    let origin = ClusterIdentity::from(Instance { node: NodeId::new(1), ..Instance::new(CLUSTER) });
    let cases = [
        (
            JoinAnswer::New { name: "n1".to_owned(), cluster: None, info, restored_crc32c: None },
            v1::JoinResponse { cluster_id: 0, ..new.clone() },
        ),
        (
            JoinAnswer::New { name: "n1".to_owned(), cluster: Some(CLUSTER), info, restored_crc32c: Some(0) },
            v1::JoinResponse { is_restored: true, restored_crc32c: Some(0), ..new },
        ),
        (
            JoinAnswer::MayBootstrap { cluster: CLUSTER, membership: membership(), restored_crc32c: Some(5) },
            v1::JoinResponse {
                restored_crc32c: Some(5),
                ..with_membership(wire(Answer::MayBootstrap, 0, ""))
            },
        ),
        (
            JoinAnswer::Joined {
                member: N3,
                added_index: LogIndex::new(4),
                membership: membership(),
                origin: origin.clone(),
            },
            v1::JoinResponse {
                added_index: 4,
                cluster_identity: identity::json(&origin),
                ..with_membership(wire(Answer::Joined, 3, ""))
            },
        ),
        (
            JoinAnswer::AwaitReplacement {
                member: N3,
                membership: membership(),
                has_quorum: true,
                reason: "why".to_owned(),
            },
            v1::JoinResponse {
                may_rejoin: true,
                has_quorum: true,
                ..with_membership(wire(Answer::Refused, 3, "why"))
            },
        ),
        (
            JoinAnswer::Late { member: N3, reason: "why".to_owned() },
            v1::JoinResponse { is_late: true, ..wire(Answer::Refused, 3, "why") },
        ),
        (
            JoinAnswer::Vacant { member: N3, reason: "why".to_owned() },
            v1::JoinResponse { is_vacant: true, ..wire(Answer::Refused, 3, "why") },
        ),
        (JoinAnswer::Refused { member: N3, reason: "why".to_owned() }, wire(Answer::Refused, 3, "why")),
    ];
    for (answer, response) in cases {
        assert_eq!(JoinAnswer::decode(&response).as_ref(), Ok(&answer));
        assert_eq!(answer.encode().unwrap(), response);
        assert!(JoinAnswer::decode(&v1::JoinResponse { protocol: PROTOCOL + 1, ..response }).is_err());
    }

    for answer in [Answer::Unspecified, Answer::MayBootstrap, Answer::Joined] {
        assert!(JoinAnswer::decode(&wire(answer, 3, "")).is_err(), "{answer:?} without a membership");
    }
    let hostile = JoinAnswer::decode(&wire(Answer::Refused, 3, "\x1b[2J"));
    assert!(matches!(hostile, Ok(JoinAnswer::Refused { reason, .. }) if !reason.contains('\x1b')));
}

#[tokio::test]
async fn inconclusive_callers_delay_the_bootstrap_but_cannot_block_it() {
    let node = JoiningNode { has_lasting_address: true, is_local: true, ..joining_node(Some(CLUSTER)) };
    let (calls, mut callers) = mpsc::channel(MAX_CALLERS);
    tokio::spawn(async move {
        // Each call claims another name, and a URL that cannot be dialed.
        for number in 0.. {
            let name = format!("n{number}");
            let peer_urls = vec!["no URL".to_owned()];
            let caller = Caller { name, cluster: ClusterId::new(7), peer_urls, wants: NodeId::new(1) };
            let Ok(()) = calls.send(caller).await else { return };
        }
    });
    let started = Instant::now();
    let result =
        tokio::time::timeout(20 * CALLER_PERIOD, node.ask(&mut callers, &watch::Sender::default())).await;
    assert_eq!(
        result.expect("callers cannot block the bootstrap"),
        Ok(JoinResult::Bootstrap(BTreeMap::new()))
    );
    assert!(started.elapsed() >= CALLER_PERIOD);
}

#[tokio::test]
async fn a_new_node_neither_joins_nor_bootstraps_with_a_peer_of_another_protocol() {
    use crate::peer::testing::{self, PeerClaims};
    const PEER: NodeId = NodeId::new(2);
    let peer = testing::peer(PeerClaims { in_handshake: PEER, with_votes: PEER, protocol: 0 }).await;
    let others = vec![("n2".to_owned(), peer.url.clone())];
    let round = JoiningNode { others, ..joining_node(None) }.ask_all().await;
    assert!(round.occupied == 1 && round.missing[0].1.contains("`lograft restore`"), "{round:?}");

    let service = JoiningNodeService::new(joining_node(Some(CLUSTER)), mpsc::channel(1).0);
    let request = v1::JoinRequest { protocol: 0, ..joining_node(Some(CLUSTER)).request() };
    let status = service.join(&Request::new(request)).unwrap_err();
    assert!(status.message().contains("`lograft restore`"), "{status}");
}

pub(super) fn wait(has_quorum: bool, reason: &str) -> RejoinWait {
    let leaders_reason = reason.to_owned();
    RejoinWait { replaces: N3, members: Vec::new(), is_dialed: false, has_quorum, leaders_reason }
}

#[test]
fn a_waiting_node_reports_a_missing_quorum_before_the_leaders_reason() {
    assert_eq!(wait(true, "why").reason(), "why");
    assert!(wait(true, "").reason().contains("waiting for the leader"));
    assert!(wait(false, "why").reason().contains("no quorum"));
}

#[test]
fn a_waiting_node_identifies_itself_only_to_its_cluster_and_agrees_to_no_bootstrap() {
    let state = RejoinState::default();
    let node = JoiningNode { rejoin: Some(state.clone()), ..joining_node(Some(CLUSTER)) };
    let service = JoiningNodeService::new(node, mpsc::channel(1).0);
    let shown_to = |cluster_id: u64| {
        let hello = Request::new(v1::HandshakeRequest { cluster_id, ..Default::default() });
        identity::empty_node_in(&service.handshake(&hello).unwrap_err()).map(|node| node.incarnation)
    };
    assert_eq!(shown_to(CLUSTER.get()), None);

    state.send_replace(Some(wait(true, "")));
    assert_eq!(shown_to(CLUSTER.get()), Some(99));
    assert_eq!(shown_to(77), None);
    assert!(service.join(&Request::new(joining_node(Some(CLUSTER)).request())).is_err());
}

#[test]
fn only_a_dial_of_its_members_configured_url_binds_a_waiting_node_to_the_cluster() {
    let is_dialed_by = |hello: v1::HandshakeRequest| {
        let state = RejoinState::new(Some(wait(true, "")));
        rejoin::record_dial(&state, &hello);
        state.borrow().as_ref().unwrap().is_dialed
    };
    let hello = || v1::HandshakeRequest { cluster_id: CLUSTER.get(), to: 3, ..Default::default() };
    assert!(is_dialed_by(hello()));
    assert!(!is_dialed_by(v1::HandshakeRequest { cluster_id: 77, ..hello() }));
    assert!(!is_dialed_by(v1::HandshakeRequest { to: 2, ..hello() }));
    assert!(!is_dialed_by(v1::HandshakeRequest { is_search: true, ..hello() }));
}
