//! What a member answers to a new data directory, and what the new one makes of it.

use super::*;
use lograft_types::level;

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
    membership.members[0].incarnation = 11;
    membership.members[1].incarnation = 12;
    membership.members[2].added_index = LogIndex::new(4);
    membership
}

fn asks(name: &str, incarnation: u64, would_found: u64) -> v1::JoinRequest {
    v1::JoinRequest {
        name: name.to_owned(),
        incarnation,
        cluster_id: would_found,
        feature_level: level::CURRENT,
        peer_urls: Vec::new(),
        is_restored: false,
    }
}

fn refusal(membership: &Membership, asks: &v1::JoinRequest) -> String {
    match judge(CLUSTER, membership, asks) {
        Verdict::Refused(reason) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn pitfall_89_an_empty_directory_under_a_members_name_is_refused_whatever_it_was_told() {
    for would_found in [0, CLUSTER.get(), 77] {
        let why = refusal(&membership(), &asks("n2", 99, would_found));
        assert!(
            why.contains("put that directory back") && why.contains("lograft member replace n2"),
            "{why}"
        );
        let why = refusal(&membership(), &asks("n4", 99, would_found));
        assert!(why.contains("lograft member add n4 URL"), "{why}");
    }
}

#[test]
fn whom_the_cluster_waits_for_joins_and_may_ask_again() {
    assert_eq!(judge(CLUSTER, &membership(), &asks("n3", 99, 0)), Verdict::Awaited);
    assert_eq!(
        judge(CLUSTER, &membership(), &asks("n3", 99, CLUSTER.get())),
        Verdict::Awaited,
        "whatever the flags say"
    );
    assert_eq!(judge(CLUSTER, &membership(), &asks("n2", 12, 0)), Verdict::Known);
    // While n3 is replaced, there are two of the name. The later one counts.
    let mut replaced = membership();
    let mut successor = replaced.members[2].clone();
    replaced.members[2].incarnation = 13;
    (successor.id, successor.added_index) = (NodeId::new(2), LogIndex::new(5));
    replaced.members.insert(2, successor);
    assert_eq!(judge(CLUSTER, &replaced, &asks("n3", 99, 0)), Verdict::Awaited);
}

#[test]
fn a_first_member_may_found_while_no_directory_is_known() {
    let new = Membership::first(&members());
    assert_eq!(judge(CLUSTER, &new, &asks("n2", 99, CLUSTER.get())), Verdict::MayFound);
    let why = refusal(&new, &asks("n2", 99, 77));
    assert!(why.contains("--initial-cluster-token"), "{why}");
}

fn newcomer(would_found: Option<ClusterId>) -> Newcomer {
    Newcomer {
        name: "n3".to_owned(),
        incarnation: 99,
        feature_level: level::CURRENT,
        would_found,
        others: Vec::new(),
        has_lasting_address: false,
        is_local: false,
        is_restored: false,
        dialer: Dialer::default(),
    }
}

#[test]
fn a_new_node_knows_the_others_answers_apart() {
    let joins = newcomer(None);
    let founds = newcomer(Some(CLUSTER));
    let answer = |answer: Answer, cluster_id: u64| v1::JoinResponse {
        answer: answer.into(),
        cluster_id,
        ..v1::JoinResponse::default()
    };
    let new = v1::JoinResponse { incarnation: 98, feature_level: 8, ..answer(Answer::New, CLUSTER.get()) };
    let own = FounderInfo { incarnation: 98, feature_level: 8 };
    assert_eq!(founds.understand(new), JoinAnswer::MayFound { own, known: BTreeMap::new() });
    let mut first = Membership::first(&members());
    first.members[1].incarnation = 12;
    let founded = v1::JoinResponse {
        membership: first.encode().unwrap().into(),
        ..answer(Answer::MayFound, CLUSTER.get())
    };
    let known = BTreeMap::from([("n2".to_owned(), FounderInfo { incarnation: 12, feature_level: 0 })]);
    assert_eq!(founds.understand(founded), JoinAnswer::MayFound { own: FounderInfo::default(), known });
    assert!(
        matches!(founds.understand(answer(Answer::New, 77)), JoinAnswer::Nothing(why) if why.contains("other first members"))
    );
    assert!(
        matches!(founds.understand(answer(Answer::New, 0)), JoinAnswer::Nothing(_)),
        "that one only joins"
    );
    assert!(matches!(joins.understand(answer(Answer::Unspecified, 0)), JoinAnswer::Nothing(_)));
    let refused = v1::JoinResponse { reason: "why".to_owned(), node_id: 3, ..answer(Answer::Refused, 0) };
    assert_eq!(founds.understand(refused), JoinAnswer::Refused("why".to_owned(), NodeId::new(3)));
    let mut of = membership();
    of.voters.pop();
    of.learners = vec![NodeId::new(3)];
    let joined = v1::JoinResponse {
        node_id: 3,
        added_index: 4,
        membership: of.encode().unwrap().into(),
        ..answer(Answer::Joined, CLUSTER.get())
    };
    let JoinAnswer::Joined(found) = joins.understand(joined.clone()) else { panic!() };
    assert_eq!(
        (found.identity, found.added_index),
        (Identity { cluster: CLUSTER, node: NodeId::new(3) }, LogIndex::new(4),)
    );
    assert_eq!(found.members, members()[..2], "the voters: it is no member that counts yet");
    let broken = v1::JoinResponse { membership: vec![b'{'].into(), ..joined };
    assert!(matches!(joins.understand(broken), JoinAnswer::Nothing(_)));
}

#[test]
fn a_node_that_has_not_restored_the_backup_is_told_apart_from_one_with_other_settings() {
    let restored = Newcomer { is_restored: true, ..newcomer(Some(CLUSTER)) };
    let empty = newcomer(Some(ClusterId::new(77)));
    let new = |cluster: u64, is_restored| v1::JoinResponse {
        answer: Answer::New.into(),
        cluster_id: cluster,
        is_restored,
        ..v1::JoinResponse::default()
    };
    let why = |newcomer: &Newcomer, response| match newcomer.understand(response) {
        JoinAnswer::Nothing(why) => why,
        other => panic!("{other:?}"),
    };
    assert!(why(&restored, new(77, false)).contains("restore the backup there, too"));
    assert!(why(&restored, new(78, true)).contains("another backup"));
    assert!(why(&empty, new(CLUSTER.get(), true)).contains("restore the backup here, too"));
    // The others may still run with what was restored from the same backup before, in a cluster of the same id.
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
fn whoever_restores_a_backup_beside_a_running_cluster_hears_the_harmless_advice_first() {
    let asks = |name: &str| v1::JoinRequest { is_restored: true, ..asks(name, 99, CLUSTER.get()) };
    let said = refusal(&membership(), &asks("n2"));
    let harmless = said.find("lograft member replace n2").expect("the advice");
    assert!(said.find("restore the backup there, too").is_some_and(|harmful| harmless < harmful), "{said}");
    // The cluster waits for n3, but must not count on a directory that n3 cannot use.
    let said = refusal(&membership(), &asks("n3"));
    assert!(said.contains("empty directory"), "{said}");
}

#[test]
fn who_lets_a_node_in_counts_more_than_a_member_that_lags() {
    let refused = ("n1".to_owned(), JoinAnswer::Refused("add it first".to_owned(), NodeId::new(0)));
    let silent = ("n2".to_owned(), JoinAnswer::Nothing("it does not answer".to_owned()));
    let joined = JoinedMember {
        identity: Identity { cluster: CLUSTER, node: NodeId::new(4) },
        added_index: LogIndex::new(9),
        members: members(),
        founders: Vec::new(),
    };
    let let_in = ("n3".to_owned(), JoinAnswer::Joined(joined.clone()));
    assert_eq!(settled(&[refused.clone(), silent.clone(), let_in]), Some(Ok(JoinResult::Joined(joined))));
    assert!(
        matches!(settled(&[silent.clone(), refused]), Some(Err(JoinRefusal { member, .. })) if member == "n1")
    );
    assert_eq!(settled(&[silent]), None);
}

#[tokio::test]
async fn a_founder_at_the_address_of_another_is_not_taken_for_that_one() {
    let (callers, _) = mpsc::channel(1);
    let would_found = Some(CLUSTER);
    let name = "n2".to_owned();
    let n2 = NewcomerService {
        name,
        would_found,
        incarnation: 12,
        feature_level: 8,
        is_restored: false,
        others: Vec::new(),
        callers,
        ignored: Arc::default(),
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = tonic::transport::Server::builder().add_service(v1::raft_server::RaftServer::new(n2));
    tokio::spawn(server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)));
    let others = vec![("n1".to_owned(), url.clone()), ("n2".to_owned(), url)];
    let answers = Newcomer { others, ..newcomer(would_found) }.ask_all().await;
    assert!(matches!(&answers[0].1, JoinAnswer::Nothing(why) if why.starts_with("n2 is at its address")));
    assert!(matches!(&answers[1].1, JoinAnswer::MayFound { own, .. } if own.incarnation == 12));
}

#[tokio::test]
async fn callers_that_settle_nothing_delay_the_bootstrap_but_cannot_block_it() {
    let node = Newcomer {
        name: "n1".to_owned(),
        incarnation: 1,
        feature_level: level::CURRENT,
        would_found: Some(CLUSTER),
        others: Vec::new(),
        has_lasting_address: true,
        is_local: true,
        is_restored: false,
        dialer: Dialer::new(None, None),
    };
    let (calls, mut callers) = mpsc::channel(MAX_CALLERS);
    tokio::spawn(async move {
        // Each call claims another name, and a URL that cannot be dialed.
        for number in 0.. {
            let (name, peer_urls) = (format!("n{number}"), vec!["no URL".to_owned()]);
            let caller = Caller { name, cluster: ClusterId::new(7), peer_urls, wants: NodeId::new(1) };
            let Ok(()) = calls.send(caller).await else { return };
        }
    });
    let started = Instant::now();
    let result =
        tokio::time::timeout(20 * CALLER_PERIOD, node.ask(&mut callers, &watch::Sender::default())).await;
    assert_eq!(result.expect("it is not blocked"), Ok(JoinResult::Founder(BTreeMap::new())));
    assert!(started.elapsed() >= CALLER_PERIOD);
}
