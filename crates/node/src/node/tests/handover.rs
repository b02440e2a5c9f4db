//! Tests of leadership handovers, and of writes during a handover.

use lograft_raft::{RequestVote, Response, TimeoutNow, TimeoutNowResponse};
use lograft_types::{EntryId, Revision, Term};

use super::*;

/// Starts three nodes with n1 as the leader and both followers up to date.
fn leading() -> Bench {
    let mut bench = three_nodes();
    bench.elect();
    bench.acknowledge(N3);
    bench.messages.clear();
    bench
}

fn hand_over(to: Option<NodeId>) -> ClientRequest {
    ClientRequest::HandOver { to }
}

/// The node to which n1 has sent TimeoutNow, if any.
fn timeout_now_target(bench: &Bench) -> Option<NodeId> {
    let mut sent = bench.messages.iter().filter(|(_, message)| matches!(message, PeerMessage::TimeoutNow(_)));
    let first = sent.next().map(|(to, _)| *to);
    assert!(sent.next().is_none(), "TimeoutNow is sent at most once between two heartbeats");
    first
}

/// Has `successor` campaign after a TimeoutNow from n1, and win the election.
fn take_over(bench: &mut Bench, successor: NodeId) {
    let term = bench.node.raft().term().next();
    let last = bench.node.raft().last();
    let vote = RequestVote { term, last, pre_vote: false, leadership_transfer: true };
    bench.peer(successor, PeerRequest::Vote { candidate: successor, vote });
    bench.persist();
    let prev = (last.term.get(), last.index.get());
    bench.peer(successor, append(successor, term.get(), prev, Vec::new(), 0));
    bench.persist();
}

fn refusal(bench: &Bench, token: ClientToken) -> &str {
    match bench.error(token) {
        Some(RequestError::NotHandedOver(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_handover_request_is_answered_once_the_successor_leads() {
    let mut bench = leading();
    let token = bench.ask(hand_over(Some(N3)));
    assert_eq!(timeout_now_target(&bench), Some(N3));
    bench.ticks(1);
    assert_eq!(bench.response_to(token), None, "the successor has not taken over yet");
    take_over(&mut bench, N3);
    let Some(Ok(ClientResponse { body, .. })) = bench.response_to(token) else { panic!() };
    assert_eq!(*body, ResponseBody::HandedOver { leader: N3, term: bench.node.raft().term() });
    assert_eq!(bench.node.unfinished(), None);
}

#[test]
fn without_a_target_the_most_up_to_date_voter_takes_over() {
    let mut bench = leading();
    bench.ask(set("a", "1"));
    bench.persist();
    bench.acknowledge(N3);
    bench.messages.clear();
    bench.ask(hand_over(None));
    assert_eq!(timeout_now_target(&bench), Some(N3), "n2 lacks the last entry");
}

#[test]
fn writes_wait_while_leadership_is_handed_over_and_go_to_the_next_leader() {
    let mut bench = leading();
    bench.ask(hand_over(Some(N2)));
    let before = bench.writes.len();
    let own = bench.ask(set("a", "1"));
    let token = ForwardToken(bench.token().0);
    let request = ForwardRequest::Write(payload("a", "2"));
    bench.turn([Event::Forwarded { token, tenant: TenantId(0), request, timeout_ms: 1000 }]);
    assert_eq!(bench.writes.len(), before, "nothing enters the log");
    assert_eq!(bench.response_to(own), None);
    take_over(&mut bench, N2);
    let forward = bench.forwards.pop().expect("the client's write goes to the next leader");
    assert_eq!((forward.to, forward.request), (N2, ForwardRequest::Write(payload("a", "1"))));
    let peer_response = bench.forward_responses.iter().find(|(answered, _)| *answered == token);
    let refused =
        peer_response.map(|(_, response)| response.as_ref().expect_err("n1 is no longer the leader"));
    assert!(matches!(refused, Some(RequestError::NotLeader { leader: None | Some(N2), .. })), "{refused:?}");
}

#[test]
fn writes_in_the_log_get_their_outcome_from_the_next_leaders_commits() {
    let mut bench = leading();
    let token = bench.ask(set("a", "1"));
    bench.persist();
    bench.ask(hand_over(Some(N2)));
    assert_eq!(timeout_now_target(&bench), None, "n2 lacks the entry");
    bench.acknowledge(N2);
    assert_eq!(timeout_now_target(&bench), Some(N2), "n2 now has the entry");
    take_over(&mut bench, N2);
    assert_eq!(bench.applied(token), Some(Revision::new(2)));
}

#[test]
fn reads_continue_while_leadership_is_handed_over() {
    let mut bench = leading();
    bench.ask(hand_over(Some(N2)));
    let token = bench.ask(get("a", Consistency::Linearizable));
    bench.acknowledge_heartbeat(N3);
    assert!(matches!(bench.response_to(token), Some(Ok(_))));
}

#[test]
fn a_leader_keeps_leading_if_the_successor_does_not_take_over() {
    let mut bench = leading();
    let token = bench.ask(hand_over(Some(N2)));
    let write = bench.ask(set("a", "1"));
    for _ in 0..10 {
        bench.ticks(10);
        bench.acknowledge_heartbeat(N2);
        bench.acknowledge_heartbeat(N3);
    }
    assert_eq!(refusal(&bench, token), "n2 did not take over: n1 remains the leader");
    bench.persist();
    bench.acknowledge(N3);
    assert_eq!(bench.applied(write), Some(Revision::new(2)), "the parked write is appended to the log");
}

#[test]
fn another_node_than_the_successor_may_be_elected_during_a_handover() {
    let mut bench = leading();
    let token = bench.ask(hand_over(Some(N2)));
    take_over(&mut bench, N3);
    assert_eq!(refusal(&bench, token), "n3 was elected in the meantime, not n2");
}

#[test]
fn a_refused_handover_suggests_a_remedy() {
    let mut bench = leading();
    let refused = |bench: &mut Bench, to| {
        let token = bench.ask(hand_over(Some(to)));
        refusal(bench, token).to_owned()
    };
    let again = bench.ask(hand_over(Some(N1)));
    assert!(matches!(bench.response_to(again), Some(Ok(_))), "a handover to the current leader succeeds");
    assert!(refused(&mut bench, NodeId::new(9)).contains("is not a voter: choose one of the voters"));
    for _ in 0..11 {
        bench.ticks(10);
        bench.acknowledge_heartbeat(N2);
    }
    let silent = "n3 has not responded for an election timeout: check that it is running";
    assert_eq!(refused(&mut bench, N3), silent);
    bench.ask(hand_over(Some(N2)));
    let under_way = "a leadership handover to n2 is already in progress: try again later";
    assert_eq!(refused(&mut bench, N2), under_way);
}

#[test]
fn a_single_node_has_no_successor() {
    let mut bench = alone();
    let token = bench.ask(hand_over(None));
    assert!(refusal(&bench, token).starts_with("no other voter is running"), "{:?}", bench.error(token));
    bench.turn([Event::Leaving]);
    let write = bench.ask(set("a", "1"));
    bench.persist();
    assert!(bench.applied(write).is_some(), "the node serves writes until it stops");
}

#[test]
fn a_follower_asks_the_leader_to_hand_over() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let token = bench.ask(hand_over(Some(N1)));
    let forward = bench.forwards.pop().expect("the request is forwarded to the leader");
    assert_eq!((forward.to, &forward.request), (N2, &ForwardRequest::HandOver(Some(N1))));
    let response = ForwardResponse::HandedOver { leader: N1, term: Term::new(2) };
    bench.turn([Event::ForwardDone { id: forward.id, result: Ok(response) }]);
    let Some(Ok(ClientResponse { body, .. })) = bench.response_to(token) else { panic!() };
    assert_eq!(*body, ResponseBody::HandedOver { leader: N1, term: Term::new(2) });
}

#[test]
fn a_leader_that_hands_over_answers_the_follower_that_asked() {
    let mut bench = leading();
    let token = ForwardToken(bench.token().0);
    bench.turn([Event::Forwarded {
        token,
        tenant: TenantId(0),
        request: ForwardRequest::HandOver(Some(N2)),
        timeout_ms: 1000,
    }]);
    take_over(&mut bench, N2);
    let handed = ForwardResponse::HandedOver { leader: N2, term: bench.node.raft().term() };
    assert_eq!(bench.forward_responses, [(token, Ok(handed))]);
}

#[test]
fn a_leader_that_is_about_to_stop_hands_over() {
    let mut bench = leading();
    bench.turn([Event::Leaving]);
    assert!(timeout_now_target(&bench).is_some());
    assert!(bench.node.is_handing_over());
    take_over(&mut bench, N2);
    assert!(!bench.node.is_handing_over());
}

#[test]
fn a_successor_that_declines_or_is_down_does_not_delay_the_handover() {
    let mut bench = leading();
    let term = bench.node.raft().term();
    let first = bench.ask(hand_over(Some(N2)));
    bench.respond(N2, Response::TimeoutNow(TimeoutNowResponse { term }));
    assert_eq!(refusal(&bench, first), "n2 did not take over: n1 remains the leader");
    let second = bench.ask(hand_over(Some(N3)));
    bench.turn([Event::LinkLost { to: N3 }]);
    assert_eq!(refusal(&bench, second), "n3 did not take over: n1 remains the leader");
    let write = bench.ask(set("a", "1"));
    bench.persist();
    bench.acknowledge(N2);
    assert!(bench.applied(write).is_some());
}

#[test]
fn a_leader_that_is_about_to_stop_tries_each_successor_in_turn() {
    let mut bench = leading();
    let term = bench.node.raft().term();
    bench.turn([Event::Leaving]);
    assert_eq!(timeout_now_target(&bench), Some(N2));
    bench.messages.clear();
    bench.respond(N2, Response::TimeoutNow(TimeoutNowResponse { term }));
    assert_eq!(timeout_now_target(&bench), Some(N3));
    bench.turn([Event::LinkLost { to: N3 }]);
    assert!(!bench.node.is_handing_over(), "no successor is left");
}

#[test]
fn a_node_that_is_about_to_stop_does_not_take_over() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    bench.persist();
    bench.turn([Event::Leaving]);
    let request = TimeoutNow { term: Term::new(1), last: EntryId::ORIGIN };
    bench.peer(N2, PeerRequest::TimeoutNow { leader: N2, request });
    bench.persist();
    let answered = bench.peer_responses.last().expect("an answer");
    assert!(matches!(&answered.result, Ok((N2, Response::TimeoutNow(now))) if now.term == Term::new(1)));
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let answered = bench.peer_responses.last().expect("an answer");
    assert!(matches!(&answered.result, Ok((_, Response::AppendEntries(append))) if !append.can_lead));
}

#[test]
fn a_follower_campaigns_on_timeout_now_from_its_leader() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    bench.persist();
    let request = TimeoutNow { term: Term::new(1), last: EntryId::ORIGIN };
    assert_eq!(bench.peer(N2, PeerRequest::TimeoutNow { leader: N2, request }), None);
    bench.persist();
    let votes = bench.messages.iter().filter(|(_, message)| {
        matches!(message, PeerMessage::Vote(vote) if vote.leadership_transfer && !vote.pre_vote)
    });
    assert_eq!(votes.count(), 2);
    let answered = bench.peer_responses.last().expect("an answer");
    assert!(matches!(&answered.result, Ok((N2, Response::TimeoutNow(now))) if now.term == Term::new(2)));
}

#[test]
fn a_node_ignores_timeout_now_from_a_node_that_is_not_its_leader() {
    let mut bench = three_nodes();
    let request = TimeoutNow { term: Term::new(1), last: EntryId::ORIGIN };
    let refused = bench.peer(N2, PeerRequest::TimeoutNow { leader: N3, request });
    assert_eq!(refused, Some(Refusal::SenderMismatch { from: N2, named: N3 }));
    let request = TimeoutNow { term: Term::ZERO, last: EntryId::ORIGIN };
    assert_eq!(bench.peer(N2, PeerRequest::TimeoutNow { leader: N2, request }), Some(Refusal::TermZero));
    assert_eq!(bench.node.raft().role(), RoleName::Follower);
}

#[test]
fn a_leader_whose_disk_is_full_hands_over_and_refuses_nothing_meanwhile() {
    let mut bench = leading();
    bench.report_credit(0, true);
    assert!(timeout_now_target(&bench).is_some());
    let token = bench.ask(set("a", "1"));
    assert_eq!(bench.response_to(token), None, "the write waits for the next leader");
    take_over(&mut bench, N2);
    assert_eq!(bench.forwards.pop().map(|forward| forward.to), Some(N2));
}
