//! Tests of which peers are rejected, and of a node's behavior after its removal.

use lograft_raft::RequestVote;
use lograft_types::{Entry, EntryId, EntryKind, Membership, Term, level};

use super::*;

const N4: NodeId = NodeId::new(4);

/// The configuration of entry 2, in which n2's directory is pinned.
fn pinned() -> Membership {
    let bench = three_nodes();
    let mut membership =
        Membership { index: LogIndex::new(2), ..Membership::first(bench.node.memberships.members()) };
    membership.members[1].incarnation = 22;
    membership
}

fn holding(index: u64, membership: &Membership) -> Entry {
    let id = EntryId::new(Term::new(1), LogIndex::new(index));
    Entry { id, kind: EntryKind::Configuration, payload: membership.encode().unwrap().into() }
}

/// Starts a node that has received `membership` from n3 as entry 2, with commit index `commit`.
fn with(membership: &Membership, commit: u64) -> Bench {
    let mut bench = three_nodes();
    bench.peer(N3, append(N3, 1, (0, 0), vec![nth(1), holding(2, membership)], commit));
    bench.persist();
    bench
}

fn vote_request(from: NodeId) -> PeerRequest {
    let last = EntryId::new(Term::new(1), LogIndex::new(9));
    let vote = RequestVote { term: Term::new(5), last, pre_vote: true, leadership_transfer: false };
    PeerRequest::Vote { candidate: from, vote }
}

fn from(from: NodeId, incarnation: u64) -> Envelope {
    Envelope { cluster: three_nodes().node.config.identity.cluster, from, to: N1, incarnation }
}

#[test]
fn another_directory_under_a_members_name_is_refused_once_its_pin_is_committed() {
    let mut bench = with(&pinned(), 1);
    assert_eq!(bench.peer_in(from(N2, 99), vote_request(N2)), None, "the pin is not committed");
    let mut bench = with(&pinned(), 2);
    for incarnation in [0, 99] {
        let refusal = bench.peer_in(from(N2, incarnation), vote_request(N2)).unwrap();
        assert_eq!(refusal, Refusal::OtherIncarnation { from: N2, incarnation });
        assert!(!refusal.to_string().contains("replace"), "the message may be written by hand");
    }
    let other = HandshakeInfo { incarnation: 99, ..HandshakeInfo::default() };
    let refusal = bench.node.check_handshake(N2, &other, &DiskWatermark::default()).unwrap_err();
    assert!(refusal.to_string().contains("lograft member replace n2"));
    assert_eq!(bench.peer_in(from(N2, 22), vote_request(N2)), None);
    assert_eq!(bench.peer_in(from(N3, 99), vote_request(N3)), None, "n3 is not pinned");
    let before = bench.node.status().refused_messages;
    let response = raft::Response::RequestVote(raft::RequestVoteResponse {
        term: Term::new(9),
        granted: false,
        pre_vote: false,
    });
    bench.turn([Event::PeerResponse { envelope: from(N2, 99), response }]);
    assert_eq!(bench.node.status().refused_messages, before + 1, "responses are checked like requests");
    assert_eq!(bench.node.raft().term(), Term::new(1));
}

#[test]
fn a_handshake_for_another_incarnation_is_refused_without_a_watermark() {
    let members = three_nodes().node.memberships.members()[..2].to_vec();
    let bench = with(&Membership { index: LogIndex::new(2), ..Membership::first(&members) }, 2);
    let check_handshake = |meant| {
        let watermark = DiskWatermark { incarnation: meant, ..DiskWatermark::default() };
        bench.node.check_handshake(N3, &HandshakeInfo::default(), &watermark).unwrap_err()
    };
    let own = bench.node.config.incarnation;
    for meant in [0, own] {
        assert!(matches!(check_handshake(meant), Refusal::Removed { .. }), "{meant}");
    }
    assert_eq!(check_handshake(own + 1), Refusal::StaleIncarnation { name: "n1".to_owned() });
    assert_eq!(with(&pinned(), 1).node.watermark_of(N2).incarnation, 0, "the pin is not committed");
    assert_eq!(with(&pinned(), 2).node.watermark_of(N2).incarnation, 22);
}

#[test]
fn an_unknown_leader_is_followed_but_a_removed_one_is_not() {
    let members = three_nodes().node.memberships.members()[..2].to_vec();
    let mut without_n3 = Membership { index: LogIndex::new(2), ..Membership::first(&members) };
    without_n3.members[0].added_index = LogIndex::new(1);
    let joins_later = |from, added_index| Event::Handshake {
        from,
        handshake_info: HandshakeInfo { added_index: LogIndex::new(added_index), ..HandshakeInfo::default() },
        watermark: DiskWatermark::default(),
    };
    // n2 is the sender, so that n3 is not the leader.
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), vec![nth(1), holding(2, &without_n3)], 1));
    bench.turn([joins_later(N3, 0)]);
    assert_eq!(bench.peer(N3, vote_request(N3)), None, "the removal is not committed");
    bench.peer(N2, append(N2, 1, (1, 2), Vec::new(), 2));
    let removed = Refusal::Removed { node: N3, index: LogIndex::new(2), is_replaced: false };
    assert_eq!(bench.peer(N3, vote_request(N3)), Some(removed));
    assert_eq!(bench.peer(N4, vote_request(N4)), None, "n4 has sent no handshake");
    bench.turn([joins_later(N4, 3)]);
    assert_eq!(bench.peer(N4, vote_request(N4)), None, "a later entry has added n4");
}

#[test]
fn a_removed_leader_is_followed_until_another_is_elected() {
    let members = three_nodes().node.memberships.members()[..2].to_vec();
    let without_n3 = Membership { index: LogIndex::new(2), ..Membership::first(&members) };
    let mut bench = three_nodes();
    bench.turn([handshake(N3, level::CURRENT)]);
    bench.peer(N3, append(N3, 1, (0, 0), vec![nth(1), holding(2, &without_n3)], 2));
    assert_eq!(bench.peer(N3, append(N3, 1, (1, 2), Vec::new(), 2)), None);
    bench.peer(N2, append(N2, 2, (1, 2), Vec::new(), 2));
    assert!(matches!(bench.peer(N3, append(N3, 1, (1, 2), Vec::new(), 2)), Some(Refusal::Removed { .. })));
}

#[test]
fn a_node_stops_once_it_learns_of_its_removal() {
    let members = three_nodes().node.memberships.members()[1..].to_vec();
    let without_n1 = Membership { index: LogIndex::new(2), ..Membership::first(&members) };
    let mut bench = with(&without_n1, 1);
    assert_eq!(bench.removed, None, "the removal is not committed");
    bench.peer(N3, append(N3, 1, (1, 2), Vec::new(), 2));
    assert_eq!(bench.removed, Some(LogIndex::new(2)));

    let mut bench = three_nodes();
    bench.turn([Event::Removed { index: LogIndex::new(7), is_replaced: false }]);
    assert_eq!(bench.removed, Some(LogIndex::new(7)), "a peer reported the removal");

    let mut bench = three_nodes();
    bench.node.config.added_index = LogIndex::new(3);
    bench.peer(N3, append(N3, 1, (0, 0), vec![nth(1), holding(2, &without_n1)], 2));
    assert_eq!(bench.removed, None, "the entry that added this node has not arrived yet");
}

/// The configuration of entry 2, in which a learner with a new id has the name of the member `old`.
fn replacing(old: NodeId, has_rejoined: bool) -> Membership {
    let mut membership = pinned();
    let member = membership.member_mut(old).unwrap();
    member.id = N4;
    member.added_index = LogIndex::new(2);
    if has_rejoined {
        member.rejoin_times_ms.push(1);
    }
    membership.members.sort_by_key(|member| member.id);
    membership.voters.retain(|voter| *voter != old);
    membership.learners.push(N4);
    membership
}

#[test]
fn a_peer_is_reported_as_replaced_only_if_its_name_has_rejoined() {
    for (name, has_rejoined, is_replaced) in [("n2", true, true), ("n2", false, false), ("n9", true, false)] {
        let bench = with(&replacing(N2, has_rejoined), 2);
        let old = HandshakeInfo { name: name.to_owned(), incarnation: 21, ..HandshakeInfo::default() };
        let refusal = bench.node.check_handshake(N2, &old, &DiskWatermark::default()).unwrap_err();
        assert_eq!(refusal, Refusal::Removed { node: N2, index: LogIndex::new(2), is_replaced });
    }
}

#[test]
fn a_removed_node_rejoins_only_if_it_was_replaced_and_the_setting_is_on() {
    for (is_replaced, auto_rejoin) in [(true, true), (true, false), (false, true)] {
        let mut by_peer = three_nodes();
        by_peer.node.config.settings.auto_rejoin = auto_rejoin;
        by_peer.turn([Event::Removed { index: LogIndex::new(2), is_replaced }]);

        let mut by_log = with(&replacing(N1, is_replaced), 1);
        by_log.node.config.settings.auto_rejoin = auto_rejoin;
        by_log.peer(N3, append(N3, 1, (1, 2), Vec::new(), 2));

        for bench in [&by_peer, &by_log] {
            assert_eq!(bench.removed, Some(LogIndex::new(2)));
            assert_eq!(bench.rejoins, is_replaced && auto_rejoin);
        }
    }
}

#[test]
fn a_removed_node_rejects_all_requests_except_writes_in_flight() {
    let members = three_nodes().node.memberships.members()[1..].to_vec();
    let without_n1 = Membership { index: LogIndex::new(2), ..Membership::first(&members) };
    let mut bench = with(&without_n1, 1);
    let write = bench.ask(set("k", "v"));
    let read = bench.ask(get("k", Consistency::Linearizable));
    let forward = bench.forwards.iter().find(|forward| matches!(forward.request, ForwardRequest::Write(_)));
    let id = forward.expect("the write was forwarded").id;
    bench.peer(N3, append(N3, 1, (1, 2), Vec::new(), 2));
    assert_eq!(bench.error(read), Some(&RequestError::ShuttingDown), "another node can serve the read");
    assert_eq!(bench.response_to(write), None, "the write is in flight to the leader");
    let outcome = lograft_kv::Outcome {
        revision: lograft_types::Revision::new(2),
        effect: lograft_kv::Effect::Set { prev: None },
    };
    let applied = ForwardResponse::Applied { id: EntryId::new(Term::new(1), LogIndex::new(3)), outcome };
    bench.turn([Event::ForwardDone { id, result: Ok(applied) }]);
    assert!(bench.applied(write).is_some());
}

#[test]
fn a_learner_that_never_received_its_own_addition_asks_whether_it_is_a_member() {
    // The node's snapshot predates the entry that added it, and the leader is silent: the node may have been removed.
    let others =
        [N2, N3].map(|id| lograft_types::Member { id, name: format!("n{id}"), peer_urls: Vec::new() });
    let membership = Membership { index: LogIndex::new(2), ..Membership::first(&others) };
    let state = StartState {
        outline: Default::default(),
        incidents: Incidents::default(),
        store: store_at(5),
        membership,
        files: vec![info(id(5))],
    };
    let log = RecoveredLog { log_start: id(5), committed: LogIndex::new(5), ..recovered(1, &[]) };
    let identity = lograft_types::Identity { cluster: CLUSTER, node: N1 };
    let config = NodeConfig { added_index: LogIndex::new(9), ..NodeConfig::new(identity, 11, "n1") };
    let mut node = Node::new(config, state, log, &LogReport { credit_bytes: PLENTY, ..LogReport::default() });
    let sent = (0..1000).flat_map(|_| node.turn([Event::Ticks(1)]).messages);
    let asked: Vec<_> =
        sent.filter(|(_, sent)| matches!(sent, PeerMessage::Vote(vote) if vote.pre_vote)).collect();
    assert!(!asked.is_empty(), "only a rejected pre-vote can report the removal");
}

#[test]
fn another_bootstrap_with_the_same_cluster_id_is_refused() {
    let bootstrap = |lineage| {
        let mut cluster = lograft_types::ClusterIdentity::default();
        cluster.instance.id = CLUSTER;
        cluster.instance.lineage = lineage;
        cluster
    };
    assert_eq!(crate::check_cluster(&bootstrap(1), &bootstrap(1)), Ok(()));
    assert_eq!(crate::check_cluster(&bootstrap(1), &bootstrap(2)), Err(Refusal::OtherBootstrap));
}

#[test]
fn a_restarted_member_has_no_data_if_it_was_still_copying_the_entries_before_its_pin() {
    for (incarnation, has_data) in [(0, false), (default_config().incarnation, true)] {
        let mut membership = pinned();
        membership.members[0].incarnation = incarnation;
        let entries = vec![nth(1), holding(2, &membership)];
        let log =
            RecoveredLog { committed: LogIndex::new(2), replay: entries.clone(), ..recovered(1, &entries) };
        let mut bench = Bench::recovered(&[N1, N2, N3], log, default_config());
        bench.turn([]);
        assert_eq!(bench.node.status().has_data, has_data);
    }
}
