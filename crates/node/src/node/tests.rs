//! Tests of the node's event handling.

mod apply;
mod expiry;
mod handover;
mod history;
mod identity;
mod install;
mod leases;
mod log_history;
mod log_space;
mod memory;
mod peers;
mod reconfiguration;
mod rejoin;
mod replication;
mod snapshots;
mod stale_directory;
mod write_queue;

use bytes::Bytes;
use lograft_kv::Effect;
use lograft_raft as raft;
use lograft_raft::{AppendEntriesResponse, AppendResult, ReplyTo, RequestVoteResponse, Response};
use lograft_types::{ClusterId, Entry, EntryId, EntryKind, Revision, Term};

use super::testing::*;
use super::*;
use crate::*;

#[test]
fn a_node_alone_acknowledges_only_what_is_durable() {
    let mut bench = alone();
    let token = bench.ask(set("a", "1"));
    assert_eq!(bench.applied(token), None, "the entry was handed to the log, but is not durable yet");
    bench.persist();
    assert_eq!(bench.applied(token), Some(Revision::new(2)));
}

#[test]
fn linearizable_reads_of_a_turn_share_one_round() {
    let mut bench = three_nodes();
    bench.elect();
    bench.messages.clear();
    let tokens: Vec<_> = (0..4).map(|_| bench.token()).collect();
    let request = || get("k", Consistency::Linearizable);
    let events = tokens.iter().map(|token| Event::Client {
        token: *token,
        tenant: TenantId(0),
        request: request(),
        timeout_ms: 100,
    });
    bench.turn(events.collect::<Vec<_>>());
    let heartbeats =
        bench.messages.iter().filter(|(_, message)| matches!(message, PeerMessage::Heartbeat(_)));
    assert_eq!(heartbeats.count(), 2, "one to each peer");
    assert!(
        tokens.iter().all(|token| bench.response_to(*token).is_none()),
        "leadership is not confirmed yet"
    );
    bench.acknowledge(N3);
    assert!(tokens.iter().all(|token| bench.response_to(*token).is_some()));
}

#[test]
fn a_serializable_read_is_served_locally() {
    let mut bench = three_nodes();
    let token = bench.ask(get("k", Consistency::Serializable));
    assert!(matches!(
        bench.response_to(token),
        Some(Ok(ClientResponse { body: ResponseBody::Got(None), .. }))
    ));
    assert!(bench.messages.is_empty() && bench.forwards.is_empty());
}

#[test]
fn a_waiter_outlives_a_lost_leadership() {
    let mut bench = three_nodes();
    bench.elect();
    let term = bench.node.raft().term().get();
    let token = bench.ask(set("a", "1"));
    bench.persist();
    // n2 leads the next term with n1's entry in its log, and commits it.
    let next = vec![Entry { kind: EntryKind::NoOp, ..entry(term + 1, 3, Bytes::new()) }];
    assert_eq!(bench.peer(N2, append(N2, term + 1, (term, 2), next, 3)), None);
    bench.persist();
    assert_eq!(bench.applied(token), Some(Revision::new(2)), "the same entry was committed");
}

#[test]
fn a_write_in_the_log_that_times_out_has_an_unknown_outcome() {
    let mut bench = three_nodes();
    bench.elect();
    let token = bench.token();
    bench.turn([Event::Client { token, tenant: TenantId(0), request: set("a", "1"), timeout_ms: 200 }]);
    bench.ticks(20);
    assert!(matches!(bench.error(token), Some(RequestError::UnknownOutcome { .. })));
}

#[test]
fn a_node_that_was_busy_or_asleep_starts_no_election() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    bench.persist();
    for _ in 0..5 {
        bench.turn([Event::Ticks(1_000_000)]);
    }
    assert_eq!(bench.node.raft().leader(), Some(N2));
    // Without heartbeats from the leader, the node eventually campaigns.
    bench.ask_for_votes();
}

#[test]
fn without_a_leader_a_write_waits_and_then_was_not_applied() {
    let mut bench = three_nodes();
    let token = bench.token();
    bench.turn([Event::Client { token, tenant: TenantId(0), request: set("a", "1"), timeout_ms: 200 }]);
    bench.ticks(19);
    assert_eq!(bench.response_to(token), None);
    bench.ticks(1);
    assert_eq!(bench.error(token), Some(&RequestError::NoLeader { waited_ms: 200 }));
    assert_eq!(bench.node.status().write_blockers, [WriteBlocker::NoLeader]);
    assert!(bench.node.unfinished().is_none());
}

#[test]
fn a_follower_forwards_and_answers_with_the_leaders_outcome_once_it_has_applied_it() {
    let mut bench = three_nodes();
    let token = bench.ask(set("a", "1"));
    assert!(bench.forwards.is_empty(), "there is no leader");
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let forward = bench.forwards.pop().expect("parked until a leader is known");
    assert_eq!((forward.to, forward.request), (N2, ForwardRequest::Write(payload("a", "1"))));
    let id = EntryId::new(Term::new(1), LogIndex::new(1));
    let outcome = lograft_kv::Outcome { revision: Revision::new(2), effect: Effect::Set { prev: None } };
    bench.turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::Applied { id, outcome }) }]);
    assert_eq!(bench.response_to(token), None, "the client could not read its write on this node yet");
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry(1, 1, payload("a", "1"))], 1));
    bench.persist();
    assert_eq!(bench.applied(token), Some(Revision::new(2)));
    assert!(bench.node.unfinished().is_none());
}

#[test]
fn requests_forwarded_to_a_silent_leader_are_taken_back_once_another_node_leads() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, lograft_types::level::CURRENT)]);
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let write = bench.ask(set("a", "1"));
    bench.ask(get("a", Consistency::Linearizable));
    bench.forwards.clear();
    bench.ticks(100);
    bench.peer(N3, append(N3, 2, (0, 0), Vec::new(), 0));
    assert!(matches!(bench.error(write), Some(RequestError::UnknownOutcome { .. })));
    bench.ticks(1);
    let sent_again: Vec<_> = bench.forwards.iter().map(|forward| (forward.to, &forward.request)).collect();
    assert_eq!(sent_again, [(N3, &ForwardRequest::ReadIndex)], "the write may have been applied");
}

#[test]
fn a_leader_that_has_handed_over_still_answers_forwarded_requests() {
    let mut bench = three_nodes();
    bench.turn([handshake(N2, lograft_types::level::CURRENT)]);
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let write = bench.ask(set("a", "1"));
    let forward = bench.forwards.pop().expect("a forward");
    bench.peer(N3, append(N3, 2, (0, 0), Vec::new(), 0));
    bench.ticks(60);
    bench.turn([Event::PeerActivity { from: N3 }]);
    bench.turn([Event::ForwardDone { id: forward.id, result: Err(ForwardFailure::NotTaken) }]);
    bench.ticks(1);
    assert_eq!(bench.response_to(write), None);
    assert_eq!(bench.forwards.pop().map(|forward| forward.to), Some(N3));
}

/// Sends a write through this follower. The leader n2 responds that it has applied the write as entry 9.
fn applied_by_the_leader_only(bench: &mut Bench, timeout_ms: u64) -> ClientToken {
    let token = bench.token();
    bench.turn([Event::Client { token, tenant: TenantId(0), request: set("a", "1"), timeout_ms }]);
    let forward = bench.forwards.pop().expect("a forward");
    let id = EntryId::new(Term::new(1), LogIndex::new(9));
    let outcome = lograft_kv::Outcome { revision: Revision::new(2), effect: Effect::Set { prev: None } };
    bench.turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::Applied { id, outcome }) }]);
    token
}

#[test]
fn a_write_that_the_leader_has_applied_never_fails_at_a_follower_that_lags() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let token = applied_by_the_leader_only(&mut bench, 200);
    bench.ticks(20);
    assert_eq!(bench.applied(token), Some(Revision::new(2)));
}

#[test]
fn a_write_that_the_leader_has_applied_does_not_wait_for_a_follower_whose_flush_is_stuck() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let early = applied_by_the_leader_only(&mut bench, 5000);
    while !bench.node.raft().is_stuck() {
        assert_eq!(bench.response_to(early), None, "the response waits while the flush may still finish");
        bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
        bench.ticks(1);
    }
    assert_eq!(bench.applied(early), Some(Revision::new(2)));
    let late = applied_by_the_leader_only(&mut bench, 5000);
    bench.ticks(1);
    assert_eq!(bench.applied(late), Some(Revision::new(2)));
}

#[test]
fn a_write_that_the_leader_has_applied_does_not_wait_for_a_follower_whose_disk_is_full() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    bench.persist();
    bench.turn([Event::Space { unfinished_bytes: 0, free_bytes: 0 }]);
    let token = applied_by_the_leader_only(&mut bench, 5000);
    bench.ticks(1);
    assert_eq!(bench.applied(token), Some(Revision::new(2)));
}

#[test]
fn a_forwarded_request_carries_its_remaining_timeout() {
    let mut bench = three_nodes();
    let token = bench.token();
    bench.turn([Event::Client { token, tenant: TenantId(0), request: set("a", "1"), timeout_ms: 500 }]);
    bench.ticks(30);
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    assert_eq!(bench.forwards.pop().expect("a forward").timeout_ms, 200);
}

#[test]
fn a_write_that_the_leader_did_not_take_is_sent_again_at_the_next_tick() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let token = bench.ask(set("a", "1"));
    let first = bench.forwards.pop().expect("a forward");
    bench.turn([Event::ForwardDone { id: first.id, result: Err(ForwardFailure::NotTaken) }]);
    assert!(bench.forwards.is_empty(), "not before the next tick");
    bench.ticks(1);
    let second = bench.forwards.pop().expect("the write is retried");
    assert_ne!(first.id, second.id, "an id is never used twice");
    let reason = "the connection broke".to_owned();
    bench.turn([Event::ForwardDone {
        id: second.id,
        result: Err(ForwardFailure::Lost { reason: reason.clone() }),
    }]);
    assert_eq!(
        bench.error(token),
        Some(&RequestError::UnknownOutcome { reason }),
        "a lost write is never retried"
    );
    bench.ticks(2);
    assert!(bench.forwards.is_empty());
}

#[test]
fn a_follower_reads_at_the_leaders_index_only_when_it_has_applied_it() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry(1, 1, payload("a", "1"))], 0));
    bench.persist();
    let token = bench.ask(get("a", Consistency::Linearizable));
    let forward = bench.forwards.pop().expect("the request is forwarded to the leader");
    assert_eq!(forward.request, ForwardRequest::ReadIndex);
    bench
        .turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::ReadAt(LogIndex::new(1))) }]);
    assert_eq!(bench.response_to(token), None, "index 1 is not applied here");
    bench.peer(N2, append(N2, 1, (1, 1), Vec::new(), 1));
    let Some(Ok(ClientResponse { body: ResponseBody::Got(Some(found)), .. })) = bench.response_to(token)
    else {
        panic!("{:?}", bench.client_responses)
    };
    assert_eq!(found.stored.value, "1");
}

#[test]
fn a_confirmed_read_that_times_out_reports_that_this_node_is_behind() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry(1, 1, payload("a", "1"))], 0));
    bench.persist();
    let token = bench.token();
    let request = get("a", Consistency::Linearizable);
    bench.turn([Event::Client { token, tenant: TenantId(0), request, timeout_ms: 200 }]);
    let forward = bench.forwards.pop().expect("the request is forwarded to the leader");
    bench
        .turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::ReadAt(LogIndex::new(1))) }]);
    bench.ticks(20);
    assert_eq!(
        bench.error(token),
        Some(&RequestError::ReadBehind { waited_ms: 200, applied: LogIndex::ZERO })
    );
}

#[test]
fn a_request_that_times_out_in_any_stage_leaks_no_state() {
    let mut bench = three_nodes();
    let ask = |bench: &mut Bench, request: ClientRequest| {
        let token = bench.token();
        bench.turn([Event::Client { token, tenant: TenantId(0), request, timeout_ms: 50 }]);
    };
    let read = || get("a", Consistency::Linearizable);
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry(1, 1, payload("a", "1"))], 0));
    bench.persist();

    // A read waits for an index that is never committed on this node.
    ask(&mut bench, read());
    let forward = bench.forwards.pop().expect("the request is forwarded to the leader");
    bench
        .turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::ReadAt(LogIndex::new(9))) }]);
    assert!(bench.node.unfinished().is_some());
    bench.ticks(5);
    assert!(bench.node.unfinished().is_none(), "a read that waits for an index");

    // Forwarded requests wait for a response that never arrives.
    ask(&mut bench, read());
    ask(&mut bench, set("a", "1"));
    bench.ticks(5);
    assert!(bench.node.unfinished().is_none(), "forwarded requests");
    assert_eq!(bench.client_responses.len(), 3);

    // A delayed write times out at the tick at which it would be retried.
    ask(&mut bench, set("a", "1"));
    bench.ticks(4);
    let id = bench.forwards.pop().expect("the request is forwarded to the leader").id;
    bench.turn([Event::ForwardDone { id, result: Err(ForwardFailure::NotTaken) }]);
    bench.ticks(1);
    assert!(bench.node.unfinished().is_none(), "a delayed request");

    // Reads wait for this leader's first entry, which no follower stores, although a majority answers heartbeats.
    bench.elect_without_commit();
    for _ in 0..5 {
        ask(&mut bench, read());
    }
    for _ in 0..5 {
        bench.acknowledge_heartbeat(N2);
        bench.ticks(1);
    }
    assert!(bench.node.raft().is_leader());
    assert_eq!(bench.node.status().pending_requests, 0);
    assert!(bench.node.unfinished().is_none(), "reads whose leader is not confirmed");
}

#[test]
fn a_leader_that_commits_nothing_bounds_its_confirmation_rounds() {
    let mut bench = three_nodes();
    bench.elect_without_commit();
    for _ in 0..1100 {
        bench.ask(get("a", Consistency::Linearizable));
    }
    assert_eq!(bench.node.raft().pending_reads(), 1024);
    // Once the leader's first entry is committed, every read is answered.
    bench.acknowledge_everything(N2);
    bench.acknowledge_heartbeat(N2);
    assert_eq!(bench.client_responses.iter().filter(|(_, response)| response.is_ok()).count(), 1100);
    assert!(bench.node.unfinished().is_none());
}

#[test]
fn a_node_that_does_not_lead_rejects_forwarded_requests() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let token = ForwardToken(1);
    let request = ForwardRequest::Write(payload("a", "1"));
    bench.turn([Event::Forwarded { token, tenant: TenantId(0), request, timeout_ms: 100 }]);
    let refused = RequestError::NotLeader { node: N1, leader: Some(N2) };
    assert_eq!(bench.forward_responses, [(token, Err(refused))]);
    assert!(bench.forwards.is_empty(), "one hop");
}

#[test]
fn forwarded_requests_are_rejected_if_leadership_is_lost_within_the_turn() {
    let mut bench = three_nodes();
    let term = bench.ask_for_votes();
    let elected = RequestVoteResponse { term, granted: true, pre_vote: false };
    let envelope = Envelope { cluster: CLUSTER, from: N2, to: N1, incarnation: 0 };
    let token = ForwardToken(1);
    bench.turn([
        Event::PeerResponse { envelope, response: Response::RequestVote(elected) },
        Event::Forwarded { token, tenant: TenantId(0), request: ForwardRequest::ReadIndex, timeout_ms: 100 },
        Event::PeerRequest {
            envelope: Envelope { from: N3, ..envelope },
            reply_to: ReplyTo(1),
            request: append(N3, term.get() + 1, (0, 0), Vec::new(), 0),
        },
    ]);
    let refused = RequestError::NotLeader { node: N1, leader: Some(N3) };
    assert_eq!(bench.forward_responses, [(token, Err(refused))]);
    assert!(bench.forwards.is_empty() && bench.node.unfinished().is_none());
}

#[test]
fn a_leaders_entry_may_be_larger_than_what_clients_of_this_node_may_send() {
    let limits = Limits { max_key_bytes: 4, max_value_bytes: 4, ..Limits::default() };
    let mut bench =
        Bench::recovered(&[N1, N2, N3], recovered(0, &[]), NodeConfig { limits, ..default_config() });
    bench.report_credit(16 << 20, false);
    let entry = entry(1, 1, payload("longer", &"x".repeat(3 << 20)));
    assert_eq!(bench.peer(N2, append(N2, 1, (0, 0), vec![entry.clone()], 0)), None);
    assert_eq!(bench.node.raft().last(), entry.id);
}

#[test]
fn a_member_that_lost_what_it_had_acknowledged_is_counted_in_the_status() {
    let mut bench = three_nodes();
    bench.elect();
    let losses =
        |bench: &Bench| bench.node.status().members.iter().map(|member| member.losses).collect::<Vec<_>>();
    assert_eq!(losses(&bench), [0, 0, 0]);
    // n2 reconnects with an empty log.
    bench.turn([Event::LinkLost { to: N2 }]);
    bench.ticks(20);
    bench.conflict(N2, EntryId::ORIGIN);
    assert_eq!(losses(&bench), [0, 1, 0]);
    bench.acknowledge_everything(N2);
    let write = bench.ask(set("a", "1"));
    bench.persist();
    bench.acknowledge_everything(N2);
    assert_eq!(bench.applied(write), Some(Revision::new(2)), "n2 counts towards the quorum again");
}

#[test]
fn a_leader_that_rejects_forwards_is_probed_with_one_write_per_tick() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    let tokens: Vec<_> = (0..20).map(|number| bench.ask(set("a", &number.to_string()))).collect();
    assert_eq!(bench.forwards.len(), 20, "writes are forwarded immediately");
    let hand_back = |bench: &mut Bench| {
        let handed_back = bench.forwards.drain(..).map(|forward| forward.id);
        let done = handed_back.map(|id| Event::ForwardDone { id, result: Err(ForwardFailure::NotTaken) });
        let done: Vec<_> = done.collect();
        bench.turn(done);
    };
    hand_back(&mut bench);
    for _ in 0..3 {
        assert!(bench.forwards.is_empty(), "not before the next tick");
        bench.ticks(1);
        assert_eq!(bench.forwards.len(), 1);
        hand_back(&mut bench);
    }
    // The leader accepts one write, so the others are forwarded immediately.
    bench.ticks(1);
    let id = bench.forwards.pop().expect("one write is sent").id;
    let applied = EntryId::new(Term::new(1), LogIndex::new(1));
    let outcome = lograft_kv::Outcome { revision: Revision::new(2), effect: Effect::Set { prev: None } };
    bench.turn([Event::ForwardDone { id, result: Ok(ForwardResponse::Applied { id: applied, outcome }) }]);
    assert_eq!(bench.forwards.len(), 19);
    bench.peer(N2, append(N2, 1, (0, 0), vec![entry(1, 1, payload("a", "0"))], 1));
    hand_back(&mut bench);
    bench.ticks(1);
    assert_eq!(bench.forwards.len(), 1);
    // Writes are also forwarded to a new leader immediately.
    bench.peer(N3, append(N3, 2, (0, 0), Vec::new(), 0));
    assert_eq!(bench.forwards.len(), 1 + 18);
    assert_eq!(tokens.iter().filter(|token| bench.response_to(**token).is_some()).count(), 1);
}

#[test]
fn messages_that_are_not_for_this_node_change_nothing_and_are_counted() {
    let mut bench = three_nodes();
    let ours = Envelope { cluster: CLUSTER, from: N2, to: N1, incarnation: 0 };
    let request = append(N2, 9, (0, 0), Vec::new(), 0);
    let elsewhere = Envelope { cluster: ClusterId::new(1), ..ours };
    let refusal = bench.peer_in(elsewhere, request.clone());
    assert_eq!(refusal, Some(Refusal::OtherCluster { ours: CLUSTER, theirs: ClusterId::new(1) }));
    let refusal = bench.peer_in(Envelope { to: N3, ..ours }, request.clone());
    assert_eq!(refusal, Some(Refusal::OtherRecipient { ours: N1, theirs: N3 }));
    let refusal = bench.peer_in(Envelope { from: N1, ..ours }, request);
    assert_eq!(refusal, Some(Refusal::ImpossibleSender(N1)));
    assert_eq!(bench.node.raft().term(), Term::ZERO, "the term of a rejected message is ignored");
    assert_eq!(bench.node.status().refused_messages, 3);
    assert!(bench.writes.is_empty());
}

#[test]
fn entries_out_of_sequence_are_refused() {
    let mut bench = three_nodes();
    let any = |term, index| entry(term, index, payload("k", "v"));
    let gap = vec![any(1, 1), any(1, 3)];
    let back = vec![any(2, 1), any(1, 2)];
    let above = vec![any(4, 1)];
    for entries in [gap, back, above] {
        let refusal = bench.peer(N2, append(N2, 3, (0, 0), entries, 0));
        assert!(matches!(refusal, Some(Refusal::OutOfSequence { .. })), "{refusal:?}");
    }
    let half_an_origin = bench.peer(N2, append(N2, 3, (1, 0), Vec::new(), 0));
    assert!(matches!(half_an_origin, Some(Refusal::OutOfSequence { .. })));
    assert_eq!(bench.node.raft().last(), EntryId::ORIGIN);
    assert_eq!(bench.node.raft().term(), Term::ZERO);
}

#[test]
fn implausibly_large_terms_and_indexes_are_refused() {
    let mut bench = three_nodes();
    let refusal = bench.peer(N2, append(N2, u64::MAX, (0, 0), Vec::new(), 0));
    assert!(matches!(refusal, Some(Refusal::ImplausibleNumber { what: "term", .. })));
    let refusal = bench.peer(N2, append(N2, 3, (1, u64::MAX), Vec::new(), 0));
    assert!(matches!(refusal, Some(Refusal::ImplausibleNumber { what: "prev_log_index", .. })));
    let vote = raft::RequestVote {
        term: Term::new(u64::MAX),
        last: EntryId::ORIGIN,
        pre_vote: false,
        leadership_transfer: false,
    };
    let refusal = bench.peer(N2, PeerRequest::Vote { candidate: N2, vote });
    assert!(matches!(refusal, Some(Refusal::ImplausibleNumber { what: "term", .. })));
}

#[test]
fn a_response_with_an_implausibly_large_term_is_refused() {
    let mut bench = three_nodes();
    bench.elect();
    let term = Term::new(u64::MAX);
    let vote = RequestVoteResponse { term, granted: false, pre_vote: false };
    let result = AppendResult::Matched { match_index: LogIndex::ZERO };
    let append = AppendEntriesResponse {
        term,
        request_id: 1,
        read_round: 0,
        can_lead: true,
        disk_full: false,
        result,
    };
    bench.respond(N2, Response::RequestVote(vote));
    bench.respond(N2, Response::AppendEntries(append));
    assert!(bench.node.raft().is_leader(), "the term of a rejected message is ignored");
    assert_eq!(bench.node.status().refused_messages, 2);
}

#[test]
fn a_shutdown_answers_every_waiter_with_its_known_outcome() {
    let mut bench = three_nodes();
    bench.elect();
    let proposed = bench.ask(set("a", "1"));
    let read = bench.ask(get("a", Consistency::Linearizable));
    bench.report_credit(10, false);
    let parked = bench.ask(set("b", "2"));
    bench.client_responses = bench.node.shut_down().client_responses;
    assert!(matches!(bench.error(proposed), Some(RequestError::UnknownOutcome { .. })));
    assert_eq!(bench.error(parked), Some(&RequestError::ShuttingDown));
    assert_eq!(bench.error(read), Some(&RequestError::ShuttingDown));
}

#[test]
fn a_failed_log_stops_the_node_before_it_sends_anything() {
    let mut bench = alone();
    let token = bench.ask(set("a", "1"));
    bench.report.failed =
        Some(lograft_storage::LogFailure::Broken("fdatasync: input/output error".to_owned()));
    bench.persist();
    assert!(matches!(bench.halt, Some(HaltReason::LogFailed(_))));
    assert_eq!(bench.response_to(token), None);
}
