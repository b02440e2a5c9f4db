//! Tests of writes and entries that wait for log space, or are rejected for lack of it.

use super::*;
use crate::space::log_credit;

#[test]
fn a_full_disk_rejects_only_writes_and_reports_why() {
    let mut bench = alone();
    bench.report_credit(0, true);
    let write = bench.ask(set("a", "1"));
    assert_eq!(bench.error(write), Some(&RequestError::DiskFull { node: "n1".to_owned() }));
    assert!(bench.node.status().write_blockers.contains(&WriteBlocker::DiskFull));
    let read = bench.ask(get("a", Consistency::Linearizable));
    assert!(bench.response_to(read).is_some(), "reads continue");
    bench.report_credit(PLENTY, false);
    let write = bench.ask(set("a", "1"));
    bench.persist();
    assert_eq!(bench.applied(write), Some(Revision::new(2)), "writes resume when there is space again");
}

#[test]
fn a_write_waits_while_the_log_allocates_space() {
    let mut bench = alone();
    bench.report_credit(10, false);
    let token = bench.ask(set("a", "1"));
    assert_eq!(bench.response_to(token), None);
    bench.report_credit(PLENTY, false);
    bench.persist();
    assert_eq!(bench.applied(token), Some(Revision::new(2)));
}

/// The log credit that a Set of `key` to `value` consumes.
fn cost_of(key: &str, value: &str) -> u64 {
    log_credit::cost(EntryKind::Normal, &payload(key, value))
}

#[test]
fn a_write_that_needs_a_larger_segment_holds_up_no_other_tenant() {
    let mut bench = alone();
    let large = "x".repeat(1000);
    bench.report_credit(2 * cost_of("b", "2"), false);
    let waits = bench.ask(set("a", &large));
    assert_eq!(bench.wanted_credit_bytes.take(), Some(cost_of("a", &large)));
    let small = bench.ask_as(TenantId(1), set("b", "2"));
    bench.persist();
    assert_eq!(bench.applied(small), Some(Revision::new(2)));
    assert_eq!(bench.wanted_credit_bytes, None, "the log is asked once");

    bench.report_credit(PLENTY, false);
    bench.persist();
    assert_eq!(bench.applied(waits), Some(Revision::new(3)));
}

#[test]
fn a_write_for_which_the_disk_has_no_larger_segment_is_refused_and_the_next_one_asks_again() {
    let mut bench = alone();
    let large = "x".repeat(1000);
    bench.report_credit(2 * cost_of("b", "2"), false);
    for denials in 1..=2 {
        let refused = bench.ask(set("a", &large));
        assert_eq!(bench.response_to(refused), None);
        assert_eq!(bench.wanted_credit_bytes.take(), Some(cost_of("a", &large)));
        bench.report.denials = denials;
        bench.persist();
        assert_eq!(bench.error(refused), Some(&RequestError::DiskFull { node: "n1".to_owned() }));
    }
    let small = bench.ask(set("b", "2"));
    bench.persist();
    assert_eq!(bench.applied(small), Some(Revision::new(2)));
}

#[test]
fn small_writes_do_not_starve_a_large_one() {
    let mut bench = alone();
    let large = "x".repeat(1000);
    bench.report_credit(cost_of("a", &large), false);
    let first = bench.ask(set("b", "1"));
    let large = bench.ask(set("a", &large));
    let last = bench.ask(set("b", "2"));
    assert_eq!(
        bench.writes.last().map(|write| write.entries.len()),
        Some(1),
        "the others wait for the report"
    );
    bench.report_credit(PLENTY, false);
    bench.persist();
    let revisions = [first, large, last].map(|token| bench.applied(token).map(Revision::get));
    assert_eq!(revisions, [Some(2), Some(3), Some(4)]);
}

#[test]
fn a_follower_asks_its_log_for_a_segment_that_the_leaders_entry_needs() {
    let mut bench = three_nodes();
    let large = entry(1, 1, payload("a", &"x".repeat(1000)));
    bench.report_credit(100, false);
    let request = append(N2, 1, (0, 0), vec![large.clone()], 0);
    bench.peer(N2, request.clone());
    bench.persist();
    let busy = bench.peer_responses.pop().expect("a response").result.expect("not refused");
    assert!(
        matches!(busy.1, Response::AppendEntries(response)
            if response.result == AppendResult::Busy { match_index: LogIndex::ZERO }),
        "{busy:?}"
    );
    assert_eq!(bench.wanted_credit_bytes.take(), Some(log_credit::cost(large.kind, &large.payload)));
    bench.report_credit(PLENTY, false);
    bench.peer(N2, request);
    assert_eq!(bench.node.raft().last(), large.id);
}

#[test]
fn a_follower_appends_the_entries_that_fit_and_reports_busy() {
    let mut bench = three_nodes();
    let entries: Vec<_> = (1..=3).map(|index| entry(1, index, payload("k", "v"))).collect();
    let cost = log_credit::cost(EntryKind::Normal, &entries[0].payload);
    bench.report_credit(2 * cost, true);
    bench.peer(N2, append(N2, 1, (0, 0), entries, 0));
    bench.persist();
    let answer = bench.peer_responses.pop().expect("a response").result.expect("not refused");
    let Response::AppendEntries(response) = answer.1 else { panic!("{answer:?}") };
    assert_eq!(response.result, AppendResult::Busy { match_index: LogIndex::new(2) });
    assert!(bench.node.unfinished().is_none());
}

#[test]
fn a_new_leaders_first_entry_needs_no_credit() {
    let mut bench = three_nodes();
    let known = entry(1, 1, payload("k", "v"));
    bench.report_credit(log_credit::cost(EntryKind::Normal, &known.payload), true);
    bench.peer(N2, append(N2, 1, (0, 0), vec![known], 0));
    bench.persist();
    bench.report_credit(0, true);
    let own = Entry { kind: EntryKind::NoOp, ..entry(2, 2, Bytes::new()) };
    let more = entry(2, 3, payload("k", "v"));
    bench.peer(N3, append(N3, 2, (1, 1), vec![own, more], 0));
    bench.persist();
    assert_eq!(bench.node.raft().last(), EntryId::new(Term::new(2), LogIndex::new(2)));
    let answer = bench.peer_responses.pop().expect("a response").result.expect("not refused");
    let Response::AppendEntries(response) = answer.1 else { panic!("{answer:?}") };
    let taken = AppendResult::Busy { match_index: LogIndex::new(2) };
    assert_eq!(response.result, taken, "the leader's own entry, and no command");
}

#[test]
fn each_clipped_append_is_answered_as_busy_whatever_its_id() {
    let mut bench = three_nodes();
    let any = |term, index| entry(term, index, payload("k", "v"));
    bench.report_credit(log_credit::cost(EntryKind::Normal, &any(1, 1).payload), true);
    // One leader uses one stream in two terms: a leader of another version may restart its request IDs.
    let reply_to = ReplyTo(1);
    let envelope = Envelope { cluster: CLUSTER, from: N2, to: N1, incarnation: 0 };
    let ask = |request| Event::PeerRequest { envelope, reply_to, request };
    bench.turn([ask(append(N2, 1, (0, 0), vec![any(1, 1), any(1, 2)], 0))]);
    bench.turn([ask(append(N2, 2, (1, 1), vec![any(1, 2), any(2, 3)], 0))]);
    bench.persist();
    let results: Vec<_> = bench
        .peer_responses
        .drain(..)
        .map(|response| match response.result {
            Ok((_, Response::AppendEntries(response))) => response.result,
            other => panic!("{other:?}"),
        })
        .collect();
    let refused = AppendResult::Conflict { conflict: EntryId::new(Term::ZERO, LogIndex::new(1)) };
    assert!(results.contains(&refused), "the first append, from the old term, is rejected: {results:?}");
    let busy = |index| AppendResult::Busy { match_index: LogIndex::new(index) };
    assert!(
        results.contains(&busy(0)) || results.contains(&busy(1)),
        "the second append is answered as busy: {results:?}"
    );
}

#[test]
fn a_follower_with_a_full_disk_lags_until_it_has_applied_the_leaders_commits() {
    let mut bench = three_nodes();
    let entries = vec![entry(1, 1, payload("k", "v"))];
    let follow_for_5_s = |bench: &mut Bench, entries: &[Entry], commit| {
        for _ in 0..5000 / bench.node.config.tick_ms {
            bench.peer(N2, append(N2, 1, (0, 0), entries.to_vec(), commit));
            bench.persist();
            bench.ticks(1);
        }
        bench.node.is_lagging()
    };
    bench.report_credit(0, true);
    assert!(!follow_for_5_s(&mut bench, &entries, 0), "nothing is committed");
    assert!(follow_for_5_s(&mut bench, &[], 1));
    bench.report_credit(PLENTY, false);
    assert!(!follow_for_5_s(&mut bench, &entries, 1));
}

#[test]
fn a_lagging_follower_lets_no_read_wait_until_its_timeout() {
    let mut bench = three_nodes();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 9));
    bench.persist();
    let token = bench.token();
    bench.turn([Event::Client {
        token,
        tenant: TenantId(0),
        request: get("k", Consistency::Linearizable),
        timeout_ms: 60_000,
    }]);
    let forward = bench.forwards.pop().expect("the request is forwarded to the leader");
    let result = Ok(ForwardResponse::ReadAt(LogIndex::new(9)));
    bench.turn([Event::ForwardDone { id: forward.id, result }]);

    while !bench.node.is_lagging() {
        assert_eq!(bench.response_to(token), None);
        bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 9));
        bench.ticks(1);
    }
    assert!(matches!(bench.error(token), Some(RequestError::ReadBehind { .. })));
}
