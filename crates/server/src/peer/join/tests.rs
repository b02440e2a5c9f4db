//! Tests how members answer join requests, and how a joining node interprets the answers.

use std::sync::Arc;

use lograft_proto::v1::raft_server::Raft;
use lograft_types::level;
use tonic::Request;

use super::*;

const CLUSTER: ClusterId = ClusterId::new(9);

fn members() -> Vec<Member> {
    let member = |id: u64| Member {
        id: NodeId::new(id),
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:1")],
    };
    (1..=3).map(member).collect()
}

/// The configuration of entry 5: n1 and n2 are known, n3 is awaited.
fn membership() -> Membership {
    let mut membership = Membership { index: LogIndex::new(5), ..Membership::first(&members()) };
    membership.feature_level = level::CURRENT;
    membership.members[0].incarnation = 11;
    membership.members[1].incarnation = 12;
    membership.members[2].added_index = LogIndex::new(4);
    membership
}

fn asks(name: &str, incarnation: u64, bootstrap_cluster: u64) -> v1::JoinRequest {
    v1::JoinRequest {
        url: String::new(),
        name: name.to_owned(),
        incarnation,
        cluster_id: bootstrap_cluster,
        feature_level: level::CURRENT,
        peer_urls: Vec::new(),
        is_restored: false,
        protocol: PROTOCOL,
        wants_rejoin: false,
        cluster_token: None,
    }
}

fn refusal(membership: &Membership, asks: &v1::JoinRequest) -> String {
    match evaluate_join(CLUSTER, membership, asks) {
        JoinVerdict::Refused(reason) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_empty_directory_under_a_members_name_is_refused_whatever_its_flags() {
    for bootstrap_cluster in [0, CLUSTER.get(), 77] {
        let why = refusal(&membership(), &asks("n2", 99, bootstrap_cluster));
        assert!(
            why.contains("put the original directory back") && why.contains("lograft member replace n2"),
            "{why}"
        );
        let why = refusal(&membership(), &asks("n4", 99, bootstrap_cluster));
        assert!(why.contains("lograft member add n4 URL"), "{why}");
    }
}

#[test]
fn an_awaited_node_joins_and_may_repeat_its_request() {
    assert_eq!(evaluate_join(CLUSTER, &membership(), &asks("n3", 99, 0)), JoinVerdict::Awaited);
    assert_eq!(
        evaluate_join(CLUSTER, &membership(), &asks("n3", 99, CLUSTER.get())),
        JoinVerdict::Awaited,
        "whatever the flags say"
    );
    assert_eq!(evaluate_join(CLUSTER, &membership(), &asks("n2", 12, 0)), JoinVerdict::Known);
    // While n3 is being replaced, two members have its name. The newer one takes precedence.
    let mut replaced = membership();
    let mut successor = replaced.members[2].clone();
    replaced.members[2].incarnation = 13;
    successor.id = NodeId::new(2);
    successor.added_index = LogIndex::new(5);
    replaced.members.insert(2, successor);
    assert_eq!(evaluate_join(CLUSTER, &replaced, &asks("n3", 99, 0)), JoinVerdict::Awaited);
}

#[test]
fn an_initial_member_may_bootstrap_while_no_incarnation_is_known() {
    let new = Membership::first(&members());
    assert_eq!(evaluate_join(CLUSTER, &new, &asks("n2", 99, CLUSTER.get())), JoinVerdict::MayBootstrap);
    let why = refusal(&new, &asks("n2", 99, 77));
    assert!(why.contains("--initial-cluster-token"), "{why}");
}

fn joining_node(bootstrap_cluster: Option<ClusterId>) -> JoiningNode {
    JoiningNode {
        name: "n3".to_owned(),
        url: String::new(),
        incarnation: 99,
        feature_level: level::CURRENT,
        bootstrap_cluster,
        cluster_token: None,
        others: Vec::new(),
        has_lasting_address: false,
        is_local: false,
        restored_crc32c: None,
        waits_for_all: true,
        calls: Default::default(),
        rejoin: None,
        dialer: Dialer::default(),
    }
}

#[test]
fn a_joining_node_distinguishes_the_join_responses() {
    let joins = joining_node(None);
    let bootstraps = joining_node(Some(CLUSTER));
    let answer = |answer: Answer, cluster_id: u64| v1::JoinResponse {
        answer: answer.into(),
        cluster_id,
        ..v1::JoinResponse::default()
    };
    let new = v1::JoinResponse { incarnation: 98, feature_level: 8, ..answer(Answer::New, CLUSTER.get()) };
    let own = InitialMemberInfo { incarnation: 98, feature_level: 8 };
    assert_eq!(bootstraps.interpret_response(new), JoinAnswer::MayBootstrap { own, known: BTreeMap::new() });
    let mut first = Membership::first(&members());
    first.members[1].incarnation = 12;
    let bootstrapped = v1::JoinResponse {
        membership: first.encode().unwrap().into(),
        ..answer(Answer::MayBootstrap, CLUSTER.get())
    };
    let known = BTreeMap::from([("n2".to_owned(), InitialMemberInfo { incarnation: 12, feature_level: 0 })]);
    assert_eq!(
        bootstraps.interpret_response(bootstrapped),
        JoinAnswer::MayBootstrap { own: InitialMemberInfo::default(), known }
    );
    assert!(
        matches!(bootstraps.interpret_response(answer(Answer::New, 77)), JoinAnswer::Nothing(why) if why.contains("different initial members"))
    );
    assert!(
        matches!(bootstraps.interpret_response(answer(Answer::New, 0)), JoinAnswer::Nothing(_)),
        "the responder may only join"
    );
    assert!(matches!(joins.interpret_response(answer(Answer::Unspecified, 0)), JoinAnswer::Nothing(_)));
    let refused = v1::JoinResponse { reason: "why".to_owned(), node_id: 3, ..answer(Answer::Refused, 0) };
    assert_eq!(bootstraps.interpret_response(refused), JoinAnswer::Refused("why".to_owned(), NodeId::new(3)));
    let mut configuration = membership();
    configuration.voters.pop();
    configuration.learners = vec![NodeId::new(3)];
    let joined = v1::JoinResponse {
        node_id: 3,
        added_index: 4,
        membership: configuration.encode().unwrap().into(),
        ..answer(Answer::Joined, CLUSTER.get())
    };
    let JoinAnswer::Joined(found) = joins.interpret_response(joined.clone()) else { panic!() };
    assert_eq!(
        (found.identity, found.added_index),
        (Identity { cluster: CLUSTER, node: NodeId::new(3) }, LogIndex::new(4),)
    );
    assert_eq!(found.members, members()[..2], "only voters are listed, and the joining node is a learner");
    let broken = v1::JoinResponse { membership: vec![b'{'].into(), ..joined };
    assert!(matches!(joins.interpret_response(broken), JoinAnswer::Nothing(_)));
}

#[test]
fn a_node_that_has_not_restored_the_backup_is_distinguished_from_one_with_other_settings() {
    let restored = JoiningNode { restored_crc32c: Some(1), ..joining_node(Some(CLUSTER)) };
    let empty = joining_node(Some(ClusterId::new(77)));
    let new = |cluster: u64, is_restored| v1::JoinResponse {
        answer: Answer::New.into(),
        cluster_id: cluster,
        is_restored,
        ..v1::JoinResponse::default()
    };
    let why = |joining_node: &JoiningNode, response| match joining_node.interpret_response(response) {
        JoinAnswer::Nothing(why) => why,
        other => panic!("{other:?}"),
    };
    assert!(why(&restored, new(77, false)).contains("restore the same backup on it"));
    assert!(why(&restored, new(78, true)).contains("another backup"));
    assert!(why(&empty, new(CLUSTER.get(), true)).contains("restore the same backup here"));
    // The other nodes may still run from an earlier restore of the same backup, with the same cluster id.
    for cluster in [CLUSTER.get(), 78] {
        let refused = v1::JoinResponse {
            answer: Answer::Refused.into(),
            cluster_id: cluster,
            reason: "its reason".to_owned(),
            ..v1::JoinResponse::default()
        };
        assert_eq!(why(&restored, refused), "its reason");
    }
}

#[test]
fn a_restore_beside_a_running_cluster_gets_the_harmless_advice_first() {
    let asks = |name: &str| v1::JoinRequest { is_restored: true, ..asks(name, 99, CLUSTER.get()) };
    let reason = refusal(&membership(), &asks("n2"));
    let harmless = reason.find("lograft member replace n2").expect("the advice");
    assert!(
        reason.find("restore the backup there, too").is_some_and(|harmful| harmless < harmful),
        "{reason}"
    );
    // The cluster waits for n3, but must not count on a directory that n3 cannot use.
    let reason = refusal(&membership(), &asks("n3"));
    assert!(reason.contains("empty directory"), "{reason}");
}

#[test]
fn an_admission_overrides_the_refusal_of_a_lagging_member() {
    let refused = ("n1".to_owned(), JoinAnswer::Refused("add it first".to_owned(), NodeId::new(0)));
    let silent = ("n2".to_owned(), JoinAnswer::Nothing("it does not answer".to_owned()));
    let joined = JoinedMember {
        ancestors: Vec::new(),
        identity: Identity { cluster: CLUSTER, node: NodeId::new(4) },
        added_index: LogIndex::new(9),
        members: members(),
        initial_members: Vec::new(),
    };
    let let_in = ("n3".to_owned(), JoinAnswer::Joined(joined.clone()));
    assert_eq!(
        decisive_result(&[refused.clone(), silent.clone(), let_in]),
        Some(Ok(JoinResult::Joined(joined)))
    );
    assert!(
        matches!(decisive_result(&[silent.clone(), refused]), Some(Err(JoinRefusal { member, .. })) if member == "n1")
    );
    assert_eq!(decisive_result(&[silent]), None);
}

#[tokio::test]
async fn an_initial_member_at_the_address_of_another_is_not_mistaken_for_it() {
    let (callers, _) = mpsc::channel(1);
    let bootstrap_cluster = Some(CLUSTER);
    let name = "n2".to_owned();
    let n2 = JoiningNodeService {
        name,
        bootstrap_cluster,
        incarnation: 12,
        feature_level: 8,
        restored_crc32c: None,
        others: Vec::new(),
        callers,
        ignored: Arc::default(),
        calls: Default::default(),
        rejoin: None,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_service(v1::raft_server::RaftServer::new(n2));
    tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)));
    let others = vec![("n1".to_owned(), url.clone()), ("n2".to_owned(), url)];
    let answers = JoiningNode { others, ..joining_node(bootstrap_cluster) }.ask_all().await;
    assert!(matches!(&answers[0].1, JoinAnswer::Nothing(why) if why.starts_with("the peer URL leads to n2")));
    assert!(matches!(&answers[1].1, JoinAnswer::MayBootstrap { own, .. } if own.incarnation == 12));
}

#[test]
fn only_the_clusters_release_and_the_next_one_may_join() {
    let with_level = |feature_level| v1::JoinRequest { feature_level, ..asks("n3", 13, 0) };
    for feature_level in [level::CURRENT, level::CURRENT + 1] {
        let verdict = evaluate_join(CLUSTER, &membership(), &with_level(feature_level));
        assert_eq!(verdict, lograft_node::JoinVerdict::Awaited);
    }
    for (feature_level, problem) in [(level::PREVIOUS, "too old"), (level::CURRENT + 2, "too new")] {
        let reason = refusal(&membership(), &with_level(feature_level));
        assert!(reason.contains(problem) && reason.ends_with("use lograft 0.5"), "{reason}");
    }
}

#[tokio::test]
async fn inconclusive_callers_delay_the_bootstrap_but_cannot_block_it() {
    let node = JoiningNode {
        name: "n1".to_owned(),
        url: String::new(),
        incarnation: 1,
        feature_level: level::CURRENT,
        bootstrap_cluster: Some(CLUSTER),
        cluster_token: None,
        others: Vec::new(),
        has_lasting_address: true,
        is_local: true,
        restored_crc32c: None,
        waits_for_all: true,
        calls: Default::default(),
        rejoin: None,
        dialer: Dialer::new(None, None),
    };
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
    let answers = JoiningNode { others, ..joining_node(None) }.ask_all().await;
    assert!(
        matches!(&answers[0].1, JoinAnswer::Nothing(why) if why.contains("`lograft restore`")),
        "{answers:?}"
    );

    let service = JoiningNodeService {
        name: "n3".to_owned(),
        bootstrap_cluster: Some(CLUSTER),
        incarnation: 12,
        feature_level: level::CURRENT,
        restored_crc32c: None,
        others: Vec::new(),
        callers: mpsc::channel(1).0,
        ignored: Arc::default(),
        calls: Default::default(),
        rejoin: None,
    };
    let request = v1::JoinRequest { protocol: 0, ..asks("n2", 99, CLUSTER.get()) };
    let status = service.join(Request::new(request)).await.unwrap_err();
    assert!(status.message().contains("`lograft restore`"), "{status}");
}

#[test]
fn members_with_one_cluster_id_and_different_restored_states_do_not_bootstrap_together() {
    let node = JoiningNode { restored_crc32c: Some(1), ..joining_node(Some(CLUSTER)) };
    for answer in [Answer::New, Answer::MayBootstrap] {
        for (restored_crc32c, agrees) in [(Some(1), true), (None, true), (Some(2), false)] {
            let response = v1::JoinResponse {
                answer: answer.into(),
                cluster_id: CLUSTER.get(),
                restored_crc32c,
                ..join_response()
            };
            assert_eq!(matches!(node.interpret_response(response), JoinAnswer::MayBootstrap { .. }), agrees);
        }
    }
}

#[test]
fn a_node_bootstraps_with_the_previous_release_but_no_older_one() {
    for (feature_level, agrees) in [(level::PREVIOUS, true), (level::PREVIOUS - 1, false)] {
        let response = v1::JoinResponse {
            answer: Answer::New.into(),
            cluster_id: CLUSTER.get(),
            feature_level,
            ..join_response()
        };
        let answer = joining_node(Some(CLUSTER)).interpret_response(response);
        assert_eq!(matches!(answer, JoinAnswer::MayBootstrap { .. }), agrees);
    }
}

#[test]
fn only_an_empty_node_that_wants_to_rejoin_a_finalized_cluster_may_wait() {
    let current = membership();
    let n2 = &current.members[1];
    let wants = |incarnation| v1::JoinRequest { wants_rejoin: true, ..asks("n2", incarnation, 0) };
    assert!(may_rejoin(&current, n2, &wants(99)));
    assert!(!may_rejoin(&current, n2, &wants(12)), "it is the member");
    assert!(!may_rejoin(&current, &current.members[2], &wants(99)), "it is awaited");
    assert!(!may_rejoin(&current, n2, &asks("n2", 99, 0)));
    assert!(!may_rejoin(&current, n2, &v1::JoinRequest { is_restored: true, ..wants(99) }));
    assert!(!may_rejoin(&Membership { feature_level: 0, ..membership() }, n2, &wants(99)));
}

fn wait(has_quorum: bool, reason: &str) -> RejoinWait {
    let reason = reason.to_owned();
    RejoinWait::from_response(v1::JoinResponse {
        cluster_id: CLUSTER.get(),
        has_quorum,
        reason,
        ..join_response()
    })
}

#[test]
fn a_waiting_node_ignores_a_lagging_member_and_prefers_the_leaders_reason() {
    let answers = [
        JoinAnswer::Wait(wait(true, "why")),
        JoinAnswer::Wait(wait(true, "")),
        JoinAnswer::Wait(wait(false, "")),
        JoinAnswer::Refused("add it first".to_owned(), NodeId::new(0)),
    ];
    let answers = answers.map(|answer| (String::new(), answer));
    assert_eq!(decisive_result(&answers), None);
    assert_eq!(best_wait(&answers).unwrap().reason(), "why");
    assert!(best_wait(&answers[2..]).unwrap().reason().contains("no quorum"));
}

#[tokio::test]
async fn a_waiting_node_identifies_itself_only_to_its_cluster_and_agrees_to_no_bootstrap() {
    let state = RejoinState::default();
    let service = JoiningNodeService {
        name: "n2".to_owned(),
        bootstrap_cluster: Some(CLUSTER),
        incarnation: 99,
        feature_level: level::CURRENT,
        restored_crc32c: None,
        others: Vec::new(),
        callers: mpsc::channel(1).0,
        ignored: Arc::default(),
        calls: Default::default(),
        rejoin: Some(state.clone()),
    };
    let shown_to = async |cluster_id: u64| {
        let hello = Request::new(v1::HandshakeRequest { cluster_id, ..Default::default() });
        identity::empty_node_in(&service.handshake(hello).await.unwrap_err()).map(|node| node.incarnation)
    };
    assert_eq!(shown_to(CLUSTER.get()).await, None);

    state.send_replace(Some(wait(true, "")));
    assert_eq!(shown_to(CLUSTER.get()).await, Some(99));
    assert_eq!(shown_to(77).await, None);
    assert!(service.join(Request::new(asks("n3", 98, CLUSTER.get()))).await.is_err());
}

#[test]
fn only_a_dial_of_its_members_configured_url_binds_a_waiting_node_to_the_cluster() {
    let is_dialed_by = |hello: v1::HandshakeRequest| {
        let state = RejoinState::new(Some(wait(true, "")));
        rejoin::record_dial(&state, &hello);
        current_wait(Some(&state)).unwrap().is_dialed
    };
    let hello = || v1::HandshakeRequest { cluster_id: CLUSTER.get(), ..Default::default() };
    assert!(is_dialed_by(hello()));
    assert!(!is_dialed_by(v1::HandshakeRequest { cluster_id: 77, ..hello() }));
    assert!(!is_dialed_by(v1::HandshakeRequest { to: 3, ..hello() }));
    assert!(!is_dialed_by(v1::HandshakeRequest { is_search: true, ..hello() }));
}
