//! Tests of which peers a node asks to link with.

use lograft_types::{Member, level};

use super::*;

/// The bound that the documentation promises.
const MAX_NON_MEMBERS: usize = 16;

/// Nodes that are in no configuration here.
const N4: NodeId = NodeId::new(4);
const N5: NodeId = NodeId::new(5);

fn handshake_with_url(from: NodeId, url: &str) -> Event {
    let handshake_info = HandshakeInfo {
        name: format!("n{}", from.get()),
        peer_urls: vec![url.to_owned()],
        // Each URL stands for a different process.
        run_id: url.bytes().map(u64::from).sum(),
        ..HandshakeInfo::default()
    };
    Event::Handshake { from, handshake_info, watermark: DiskWatermark::default() }
}

/// Delivers a heartbeat from `leader`.
fn leads(bench: &mut Bench, leader: NodeId, term: u64) {
    assert_eq!(bench.peer(leader, append(leader, term, (0, 0), Vec::new(), 0)), None);
}

/// The ids of the peers, if the node has reported them since the last call.
fn reported_peers(bench: &mut Bench) -> Option<Vec<NodeId>> {
    bench.peers.take().map(|peers| peers.into_iter().map(|peer| peer.id).collect())
}

#[test]
fn the_first_turn_reports_the_peers_and_later_ones_do_not_repeat_them() {
    let mut bench = three_nodes();
    bench.turn([]);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3]));
    bench.ticks(10);
    bench.turn([handshake(N2, level::CURRENT)]);
    leads(&mut bench, N2, 1);
    leads(&mut bench, N3, 2);
    assert_eq!(reported_peers(&mut bench), None, "nothing has changed");

    let mut bench = Bench::new(&[N1]);
    bench.turn([]);
    assert_eq!(reported_peers(&mut bench), Some(Vec::new()), "a node alone has no peers");
}

#[test]
fn a_membership_change_is_reported_once() {
    let mut bench = three_nodes();
    bench.turn([]);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3]));
    let change = |bench: &mut Bench, change: &dyn Fn(&mut Vec<Member>)| {
        let mut members = bench.node.memberships.members().to_vec();
        change(&mut members);
        bench.set_members(&members);
        bench.ticks(2);
        let peers = bench.peers.take();
        bench.ticks(2);
        assert_eq!(bench.peers, None, "the change is reported once");
        peers
    };
    let peers = change(&mut bench, &|members| members[2].peer_urls = vec!["http://n3:9".to_owned()]);
    assert_eq!(peers.unwrap()[1].peer_urls, ["http://n3:9"]);
    let peers = change(&mut bench, &|members| members[1].name = "two".to_owned());
    assert_eq!(peers.unwrap()[0].name, "two");
    let peers = change(&mut bench, &|members| members.retain(|member| member.id != N2));
    assert_eq!(peers.unwrap().iter().map(|peer| peer.id).collect::<Vec<_>>(), [N3]);
    assert_eq!(change(&mut bench, &|members| members.reverse()), None, "the order does not matter");
}

#[test]
fn a_leader_that_the_configuration_lacks_is_linked_until_another_node_leads() {
    let mut bench = three_nodes();
    bench.turn([handshake_with_url(N4, "http://n4:1"), handshake_with_url(N5, "http://n5:1")]);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3]), "neither n4 nor n5 is known to be the leader");
    leads(&mut bench, N4, 1);
    let peers = bench.peers.take().expect("n4 leads");
    let n4 = Member { id: N4, name: "n4".to_owned(), peer_urls: vec!["http://n4:1".to_owned()] };
    assert_eq!((peers.len(), &peers[2]), (3, &n4));
    assert_eq!(view!(bench.node).name_of(N4), "n4");

    let token = bench.ask(set("a", "1"));
    assert_eq!(
        bench.forwards.pop().map(|forward| forward.to),
        Some(N4),
        "client requests are forwarded to n4"
    );
    assert_eq!(bench.response_to(token), None);
    bench.turn([Event::StreamLost { from: N4 }]);
    bench.ticks(160);
    assert_eq!(bench.node.raft().leader(), None);
    assert_eq!(reported_peers(&mut bench), None, "n4 may still answer what was forwarded");

    leads(&mut bench, N5, 7);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3, N5]));
    leads(&mut bench, N2, 8);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3]));
}

#[test]
fn a_candidate_that_the_configuration_lacks_is_linked_while_no_node_leads() {
    let mut bench = three_nodes();
    bench.turn([handshake_with_url(N4, "http://n4:1"), handshake_with_url(N5, "http://n5:1")]);
    let campaign = |bench: &mut Bench, candidate: NodeId| {
        let last = EntryId::default();
        let vote = lograft_raft::RequestVote {
            term: Term::new(2),
            last,
            pre_vote: true,
            leadership_transfer: false,
        };
        assert_eq!(bench.peer(candidate, PeerRequest::Vote { candidate, vote }), None);
        reported_peers(bench)
    };
    assert_eq!(campaign(&mut bench, N4), Some(vec![N2, N3, N4]));
    assert_eq!(campaign(&mut bench, N5), Some(vec![N2, N3, N4, N5]));
    leads(&mut bench, N4, 1);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3, N4]));
    assert_eq!(campaign(&mut bench, N5), None);
}

/// Grants a pre-vote from n2. Returns whether n1 campaigns.
fn campaigns_after_a_pre_vote(bench: &mut Bench) -> bool {
    bench.ticks(160);
    let term = bench.node.raft().term().next();
    let pre_vote = lograft_raft::RequestVoteResponse { term, granted: true, pre_vote: true };
    bench.respond(N2, lograft_raft::Response::RequestVote(pre_vote));
    bench.node.raft().term() == term
}

#[test]
fn a_process_counts_no_votes_until_a_peer_has_dialed_it() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, level::CURRENT)]);
    assert!(!campaigns_after_a_pre_vote(&mut bench));
    bench.turn([Event::Dialed]);
    assert!(campaigns_after_a_pre_vote(&mut bench));
}

#[test]
fn the_link_to_a_leader_outside_the_configuration_follows_its_handshake() {
    let mut bench = three_nodes();
    bench.turn([handshake(N4, level::CURRENT)]);
    leads(&mut bench, N4, 1);
    assert_eq!(reported_peers(&mut bench), Some(vec![N2, N3]), "n4 has announced no URL");
    for url in ["http://n4:1", "http://n4:2"] {
        bench.turn([handshake_with_url(N4, url)]);
        assert_eq!(bench.peers.take().map(|peers| peers[2].peer_urls.clone()), Some(vec![url.to_owned()]));
        bench.turn([handshake_with_url(N4, url)]);
        assert_eq!(reported_peers(&mut bench), None, "the handshake is unchanged");
    }
    // n4 becomes a member, with configured URLs that differ from those it announces.
    let mut members = bench.node.memberships.members().to_vec();
    members.push(Member { id: N4, name: "n4".to_owned(), peer_urls: Vec::new() });
    bench.set_members(&members);
    bench.turn([]);
    assert_eq!(
        bench.peers.take().map(|peers| peers[2].peer_urls.clone()),
        None,
        "n4 is still dialed at its announced URL"
    );
}

#[test]
fn a_member_is_also_dialed_at_fallback_urls() {
    let mut bench = three_nodes();
    let urls_of_n2 = |bench: &mut Bench| bench.peers.take().map(|peers| peers[0].peer_urls.clone());
    let configure = |bench: &mut Bench, url: &str| {
        let mut members = bench.node.memberships.members().to_vec();
        members[1].peer_urls = vec![url.to_owned()];
        bench.set_members(&members);
        bench.turn([]);
    };
    bench.turn([handshake_with_url(N2, "http://n2:1")]);
    bench.peers = None;
    configure(&mut bench, "http://mistyped:1");
    assert_eq!(urls_of_n2(&mut bench).unwrap(), ["http://mistyped:1", "http://n2:1"]);
    configure(&mut bench, "https://n2:1");
    assert_eq!(urls_of_n2(&mut bench).unwrap(), ["https://n2:1"], "never without TLS again");
    bench.turn([handshake_with_url(N2, "https://n2:2")]);
    assert_eq!(urls_of_n2(&mut bench).unwrap(), ["https://n2:1", "https://n2:2"]);
}

#[test]
fn a_member_is_dialed_at_every_url_that_its_current_process_announced() {
    let mut bench = three_nodes();
    let mut urls_after = |run_id, url: &str| {
        let handshake_info =
            HandshakeInfo { peer_urls: vec![url.to_owned()], run_id, ..HandshakeInfo::default() };
        bench.turn([Event::Handshake { from: N2, handshake_info, watermark: DiskWatermark::default() }]);
        bench.node.peers.handshake_info(N2).unwrap().peer_urls.clone()
    };
    urls_after(1, "http://reached:1");
    assert_eq!(urls_after(1, "http://overtaken:1"), ["http://overtaken:1", "http://reached:1"]);
    assert_eq!(urls_after(2, "http://restarted:1"), ["http://restarted:1"]);
}

#[test]
fn a_tls_leader_outside_the_configuration_is_never_dialed_without_tls() {
    let mut bench = three_nodes();
    let peer_urls = vec!["https://n4:1".to_owned(), "http://n4:1".to_owned()];
    let handshake_info = HandshakeInfo { peer_urls, ..HandshakeInfo::default() };
    bench.turn([Event::Handshake { from: N4, handshake_info, watermark: DiskWatermark::default() }]);
    leads(&mut bench, N4, 1);
    assert_eq!(bench.peers.take().unwrap().pop().unwrap().peer_urls, ["https://n4:1"]);
}

#[test]
fn handshakes_of_non_members_are_bounded_and_the_leaders_is_kept() {
    let mut bench = three_nodes();
    bench.turn([handshake_with_url(N2, "http://n2:1"), handshake_with_url(N4, "http://n4:1")]);
    leads(&mut bench, N4, 1);
    let non_member = |number: u64| NodeId::new(1000 - number);
    for number in 0..200 {
        bench.turn([handshake_with_url(non_member(number), "http://somewhere:1")]);
        bench.turn([handshake_with_url(non_member(0), "http://again:1")]);
    }
    let known = |bench: &Bench, id| bench.node.peers.handshake_info(id).is_some();
    assert!(known(&bench, N2) && known(&bench, N4), "the members and the leader are no part of the bound");
    let non_members: Vec<_> = (0..200).filter(|number| known(&bench, non_member(*number))).collect();
    let newest: Vec<_> = [0].into_iter().chain(200 - MAX_NON_MEMBERS as u64 + 1..200).collect();
    assert_eq!(non_members, newest, "the most recent handshakes are kept");

    // Removed members count as non-members from then on.
    let members = bench.node.memberships.members()[..1].to_vec();
    bench.set_members(&members);
    bench.turn([]);
    assert!(!known(&bench, N2), "the oldest handshake is evicted");
    assert_eq!(bench.node.status().members.len(), 1);
}

#[test]
fn an_oversized_or_malformed_handshake_is_refused_and_counted() {
    let mut bench = three_nodes();
    let refused = |bench: &Bench| bench.node.status().refused_messages;
    for (at, url) in ["u".repeat(MAX_HANDSHAKE_BYTES), "http://\u{1b}[2J:1".to_owned()].iter().enumerate() {
        bench.turn([handshake_with_url(N2, url)]);
        assert_eq!(refused(&bench), at as u64 + 1);
        assert_eq!(bench.node.peers.handshake_info(N2), None);
    }
    let handshake_info =
        HandshakeInfo { client_urls: vec![String::new(); MAX_HANDSHAKE_BYTES], ..HandshakeInfo::default() };
    bench.turn([Event::Handshake { from: N2, handshake_info, watermark: DiskWatermark::default() }]);
    assert_eq!(refused(&bench), 3);
    bench.turn([handshake_with_url(N2, &"u".repeat(MAX_HANDSHAKE_BYTES / 2))]);
    assert_eq!(refused(&bench), 3);
}

#[test]
fn the_status_has_the_client_urls_of_members_only() {
    let mut bench = three_nodes();
    for from in [N2, N4] {
        let handshake_info =
            HandshakeInfo { client_urls: vec![format!("http://{from}")], ..HandshakeInfo::default() };
        bench.turn([Event::Handshake { from, handshake_info, watermark: DiskWatermark::default() }]);
    }
    let members = bench.node.status().members;
    let urls: Vec<_> = members.iter().map(|member| (member.id, member.client_urls.clone())).collect();
    assert_eq!(urls, [(N1, vec![]), (N2, vec![format!("http://{N2}")]), (N3, vec![])]);
}

#[test]
fn a_node_with_certificates_also_dials_plaintext_peers_with_tls() {
    for (has_peer_tls, wanted) in [(true, &["http://n2:1", "https://n2:1"][..]), (false, &["http://n2:1"])] {
        let mut bench = three_nodes();
        bench.node.config.has_peer_tls = has_peer_tls;
        let mut members = bench.node.memberships.members().to_vec();
        members[1].peer_urls = vec!["http://n2:1".to_owned()];
        bench.set_members(&members);
        bench.ticks(2);
        let peers = bench.peers.take().expect("the peers have changed");
        assert_eq!(peers[0].peer_urls, wanted);
    }
}

#[test]
fn an_unreachable_leader_is_suspected_until_it_is_linked() {
    let mut bench = three_nodes();
    let timeout = bench.node.config.raft.election_timeout_ticks;
    let follows_after = |bench: &mut Bench, ticks| {
        for _ in 0..ticks {
            bench.turn([Event::Ticks(1)]);
            leads(bench, N2, 1);
        }
        bench.node.raft().leader() == Some(N2)
    };
    leads(&mut bench, N2, 1);
    bench.persist();
    bench.turn([Event::Unreachable { to: N2 }]);
    assert!(follows_after(&mut bench, timeout), "the leader may have just started");
    assert!(!follows_after(&mut bench, timeout));
    bench.turn([Event::Linked { to: N2, process: HandshakeInfo::default().process() }]);
    assert!(follows_after(&mut bench, 1));
}

/// Advances the clock tick by tick, with activity from `active_peers` in each tick.
fn pass(bench: &mut Bench, ticks: u32, active_peers: &[NodeId]) {
    for _ in 0..ticks {
        bench.turn(active_peers.iter().map(|&from| Event::PeerActivity { from }).chain([Event::Ticks(1)]));
    }
}

#[test]
fn a_leader_is_suspected_while_nothing_at_all_arrives_from_it() {
    let mut bench = three_nodes();
    let timeout = bench.node.config.leader_timeout_ticks();
    leads(&mut bench, N2, 1);
    bench.persist();
    pass(&mut bench, timeout + 1, &[N2]);
    pass(&mut bench, timeout - 2, &[N3]);
    assert_eq!(bench.node.raft().leader(), Some(N2));
    pass(&mut bench, 1, &[N3]);
    assert_eq!(bench.node.raft().leader(), None);
    pass(&mut bench, 1, &[N2]);
    assert_eq!(bench.node.raft().leader(), Some(N2));
}

#[test]
fn a_follower_that_skips_its_idle_ticks_suspects_a_silent_leader_at_the_same_time() {
    let mut bench = three_nodes();
    leads(&mut bench, N2, 1);
    bench.persist();
    assert_eq!(bench.node.idle_ticks(), Some(3));

    let mut ticks = 0;
    while bench.node.raft().leader().is_some() {
        let count = bench.node.idle_ticks().unwrap_or(1);
        bench.turn([Event::Ticks(count)]);
        ticks += count;
    }
    assert_eq!(ticks, bench.node.config.leader_timeout_ticks());
    assert_eq!(bench.node.idle_ticks(), None);

    leads(&mut bench, N2, 1);
    assert_eq!(bench.node.idle_ticks(), Some(3));
    bench.ask(set("k", "v"));
    assert_eq!(bench.node.idle_ticks(), None);
}

#[test]
fn a_leader_whose_stream_broke_is_suspected_until_data_arrives() {
    let mut bench = three_nodes();
    leads(&mut bench, N2, 1);
    bench.turn([Event::StreamLost { from: N3 }]);
    assert_eq!(bench.node.raft().leader(), Some(N2));
    bench.turn([Event::StreamLost { from: N2 }]);
    assert_eq!(bench.node.raft().leader(), None);
    leads(&mut bench, N2, 1);
    assert_eq!(bench.node.raft().leader(), Some(N2));
}

#[test]
fn a_paused_follower_does_not_suspect_its_leader() {
    let mut bench = three_nodes();
    leads(&mut bench, N2, 1);
    bench.turn([Event::Ticks(1_000)]);
    assert_eq!(bench.node.raft().leader(), Some(N2));
}

#[test]
fn forwarded_requests_are_taken_back_only_if_the_leader_failed_and_was_replaced() {
    let timeout = three_nodes().node.config.leader_timeout_ticks();
    for (silent_ticks, has_failed) in [(1, false), (timeout - 1, true), (timeout, true)] {
        let mut bench = three_nodes();
        leads(&mut bench, N2, 1);
        bench.persist();
        let earlier = bench.ask(set("k", "v"));
        pass(&mut bench, silent_ticks, &[]);
        assert!(bench.response_to(earlier).is_none(), "the leader may recover");
        leads(&mut bench, N3, 2);
        let later = bench.ask(set("k", "v"));
        pass(&mut bench, timeout, &[N3]);
        let is_unknown = matches!(bench.error(earlier), Some(RequestError::UnknownOutcome { .. }));
        assert_eq!(is_unknown, has_failed, "{silent_ticks}");
        assert!(bench.response_to(later).is_none());
    }
}
