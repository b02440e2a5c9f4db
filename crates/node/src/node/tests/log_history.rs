//! Tests of conflicting histories, and of the requests to stop.

use lograft_storage::LogOutline;
use lograft_types::{BranchPoint, InitialMember, Member};

use super::*;

fn entry_id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term::new(term), LogIndex::new(index))
}

/// n1 with three entries of term 1.
fn restarted() -> Bench {
    let entries: Vec<_> = (1..=3).map(nth).collect();
    let log = RecoveredLog { committed: LogIndex::new(3), replay: entries.clone(), ..recovered(1, &entries) };
    Bench::recovered(&[N1, N2, N3], log, default_config())
}

fn committed_through(last: EntryId) -> HandshakeInfo {
    let log = AnnouncedLog { outline: LogOutline::after(last), committed: last, term: last.term };
    HandshakeInfo { log: Some(Box::new(log)), ..HandshakeInfo::default() }
}

#[test]
fn a_leader_refuses_a_member_with_commits_that_it_lacks() {
    let mut bench = restarted();
    bench.elect_without_commit();
    // A later leader may have committed anything after this leader's commit index.
    for (term, index, conflicts) in
        [(1, 3, false), (1, 4, true), (2, 4, false), (2, 9, true), (3, 4, false), (3, 3, true)]
    {
        let theirs = committed_through(entry_id(term, index));
        let checked = bench.node.check_handshake(N3, &theirs, &DiskWatermark::default());
        assert_eq!(matches!(checked, Err(Refusal::OtherHistory { .. })), conflicts, "{term}, {index}");
    }
}

#[test]
fn a_candidate_yields_to_newer_data_for_a_while_and_then_keeps_that_member_out() {
    let mut bench = restarted();
    let handshake_info = committed_through(entry_id(1, 9));
    bench.turn([
        Event::Handshake { from: N3, handshake_info, watermark: DiskWatermark::default() },
        Event::Dialed,
    ]);
    bench.ticks(160);
    let pre_vote = RequestVoteResponse { term: Term::new(2), granted: true, pre_vote: true };
    bench.respond(N2, Response::RequestVote(pre_vote));
    assert_eq!(bench.node.raft().term(), Term::new(1));

    bench.ticks(5 * bench.node.config.raft.election_timeout_ticks);
    bench.elect();
    assert!(bench.messages.iter().all(|(to, _)| *to != N3), "{:?}", bench.messages);
    let vote = raft::RequestVote {
        term: Term::new(7),
        last: entry_id(1, 9),
        pre_vote: true,
        leadership_transfer: false,
    };
    let refusal = bench.peer(N3, PeerRequest::Vote { candidate: N3, vote });
    assert!(matches!(refusal, Some(Refusal::OtherHistory { .. })), "{refusal:?}");
}

/// Returns the message with which n1 stops, if it does. n2 has run, and n3 has never started.
fn dismiss(from: NodeId, url: &str, dismissal: Dismissal) -> Option<String> {
    let member =
        |id: NodeId| Member { id, name: format!("n{id}"), peer_urls: vec![format!("https://n{id}:1")] };
    let pin = InitialMember { id: N2, incarnation: 12, feature_level: 0 };
    let mut bench = restarted();
    bench.node.memberships =
        Memberships::new(Membership::first(&[N1, N2, N3].map(member)).with_initial_members(&[pin]), []);
    bench.turn([Event::Dismissed { from, url: url.to_owned(), dismissal: Box::new(dismissal) }]);
    bench.halt.map(|halt| halt.to_string())
}

fn superseded(name: &str, branch: Option<BranchPoint>) -> Dismissal {
    Dismissal::Superseded { name: name.to_owned(), successor: ClusterId::new(8), branch }
}

#[test]
fn only_a_member_at_its_configured_url_can_stop_a_node() {
    for dismissal in [superseded("n2", None), Dismissal::Outvoted] {
        assert!(dismiss(N2, "https://n2:1", dismissal.clone()).is_some());
        assert_eq!(dismiss(N2, "https://former:1", dismissal.clone()), None);
        assert_eq!(dismiss(N2, "http://n2:1", dismissal.clone()), None);
        assert_eq!(dismiss(NodeId::new(9), "https://n2:1", dismissal), None);
    }
    assert_eq!(dismiss(N2, "https://n2:1", superseded("rehearsal", None)), None);
    assert_eq!(dismiss(N3, "https://n3:1", superseded("n3", None)), None);
}

#[test]
fn a_superseded_member_denies_writes_of_its_own_only_with_proof() {
    let cases = [
        (1, 3, 4, "has no writes"),
        (2, 9, 9, "lacks, unless n2"),
        (1, 2, 3, "has writes"),
        (1, 2, 4, "may have writes"),
    ];
    for (term, index, revision, expected) in cases {
        let branch = BranchPoint { last: entry_id(term, index), revision: Revision::new(revision) };
        let message = dismiss(N2, "https://n2:1", superseded("n2", Some(branch))).unwrap();
        assert!(message.contains(expected), "{branch:?}: {message}");
    }
}

#[test]
fn a_removal_in_another_history_is_not_reported() {
    let mut bench = restarted();
    let members = Membership { index: LogIndex::new(2), ..bench.node.committed_members().clone() };
    bench.node.memberships = Memberships::new(members, []);
    let refusal = |last| bench.node.removal_of(NodeId::new(9), None, Some(&committed_through(last)));
    assert!(matches!(refusal(entry_id(1, 1)), Some(Refusal::Removed { .. })));
    assert!(matches!(refusal(entry_id(2, 2)), Some(Refusal::OtherHistory { .. })));
}

#[test]
fn a_sole_voter_with_another_history_stops_for_a_witness_of_its_later_state() {
    let mut in_majority = restarted();
    in_majority.elect();
    for (mut bench, stops) in [(alone(), true), (in_majority, false)] {
        let acknowledged = entry_id(1, 50);
        let watermark = DiskWatermark { incarnation: 11, term: acknowledged.term, acknowledged };
        let handshake_info = HandshakeInfo {
            added_index: LogIndex::new(9),
            feature_level: lograft_types::level::CURRENT,
            ..committed_through(acknowledged)
        };
        assert_eq!(bench.node.check_handshake(N3, &handshake_info, &watermark).is_ok(), stops);
        bench.turn([Event::Handshake { from: N3, handshake_info, watermark }]);
        assert_eq!(matches!(bench.halt, Some(HaltReason::Outdated { .. })), stops);
    }
}
