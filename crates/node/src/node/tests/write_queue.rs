//! Tests of writes that wait for their turn.

use lograft_kv::{Command, KeyRange, Op, Txn};
use lograft_types::LeaseId;

use super::*;

const HEAVY: TenantId = TenantId(1);
const QUIET: TenantId = TenantId(2);

/// A write that fills the window alone.
fn large() -> ClientRequest {
    set("large", &"v".repeat(1_100_000))
}

fn send(bench: &mut Bench, tenant: TenantId, request: ClientRequest) -> ClientToken {
    let token = bench.token();
    bench.turn([Event::Client { token, tenant, request, timeout_ms: 500 }]);
    token
}

fn one_of_three() -> Bench {
    let mut bench = Bench::recovered(&[N1, N2, N3], recovered(0, &[]), tuned(Tuning::default()));
    bench.report_credit(64 << 20, false);
    bench
}

fn unapplied(bench: &Bench) -> u64 {
    bench.node.raft().last().index.get() - bench.node.applied().get()
}

/// A single node with one large write in its log, and the two that wait behind it.
fn backlogged() -> (Bench, [ClientToken; 2]) {
    let mut bench = alone_within(tuned(Tuning::default()));
    bench.report_credit(64 << 20, false);
    let [_, waiting @ ..] = [(); 3].map(|()| send(&mut bench, HEAVY, large()));
    assert_eq!((unapplied(&bench), bench.node.status().queued_writes), (1, 2));
    (bench, waiting)
}

#[test]
fn a_backlog_stays_out_of_the_log_and_is_overtaken() {
    let (mut bench, [second, third]) = backlogged();
    let own = send(&mut bench, HEAVY, set("own", "v"));
    let quiet = send(&mut bench, QUIET, set("quiet", "v"));
    let revoke = ClientRequest::Write(Command::Revoke { lease: LeaseId::new(7), granted: None });
    let revoke = send(&mut bench, HEAVY, revoke);
    bench.ticks(2);
    bench.persist();
    bench.turn([]);
    assert!(bench.applied(quiet).is_some() && bench.applied(revoke).is_some());
    assert_eq!(bench.applied(own), None);

    for _ in 0..2 {
        bench.persist();
        assert!(bench.unfinished, "the next write needs no further event");
        bench.turn([]);
    }
    bench.persist();
    assert!(bench.applied(second) < bench.applied(third) && bench.applied(third) < bench.applied(own));
    let was_queued = |token| bench.response_to(token).unwrap().as_ref().unwrap().was_queued;
    assert_eq!([quiet, second].map(was_queued), [false, true]);
}

#[test]
fn a_write_that_times_out_in_the_queue_is_not_applied_and_the_window_stays_full() {
    let (mut bench, waiting) = backlogged();
    bench.ticks(50);
    for token in waiting {
        assert_eq!(bench.error(token), Some(&RequestError::QueuedTooLong { timeout_ms: 500 }));
    }
    send(&mut bench, HEAVY, large());
    assert_eq!(unapplied(&bench), 1, "the first write has timed out too, but its entry remains");
}

#[test]
fn a_write_whose_turn_comes_just_before_its_deadline_is_not_applied() {
    let (mut bench, waiting) = backlogged();
    bench.ticks(46);
    bench.persist();
    bench.turn([]);
    assert!(
        waiting.iter().all(|token| matches!(bench.error(*token), Some(RequestError::QueuedTooLong { .. })))
    );
    assert_eq!(unapplied(&bench), 0);
}

#[test]
fn a_queued_write_is_dropped_when_its_client_has_gone() {
    let (mut bench, [second, third]) = backlogged();
    let proposed = ClientToken(second.0 - 1);
    bench.turn([Event::Abandoned([second, proposed].map(RequestSource::Client).into())]);
    assert!(bench.error(second).is_some());
    assert!(bench.response_to(proposed).is_none() && bench.response_to(third).is_none());
}

#[test]
fn a_range_that_grows_while_its_writes_wait_is_charged_as_it_is() {
    let (mut bench, _) = backlogged();
    let txn = |success| ClientRequest::Write(Command::Txn(Txn { success, ..Txn::default() }));
    let put = |number| {
        let key = Bytes::from(format!("range/{number}"));
        Op::Set {
            key,
            value: Some(Bytes::new()),
            lease: Default::default(),
            value_type: None,
            prev_kv: false,
        }
    };
    let fill = send(&mut bench, HEAVY, txn((0..4500).map(put).collect()));
    for _ in 0..5 {
        let range = KeyRange::prefix(&"range/".into());
        send(&mut bench, HEAVY, txn(vec![Op::DeleteRange { range, prev_kv: false }]));
    }
    while bench.applied(fill).is_none() {
        bench.persist();
        bench.turn([]);
    }
    assert_eq!(unapplied(&bench), 1);
}

#[test]
fn a_follower_keeps_its_backlog_until_it_has_applied_the_earlier_writes() {
    let mut bench = one_of_three();
    bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
    for request in [large(), large()] {
        send(&mut bench, HEAVY, request);
    }
    let quiet = send(&mut bench, QUIET, set("quiet", "v"));
    let forwarded = |bench: &Bench| bench.forwards.iter().map(|forward| forward.client).collect::<Vec<_>>();
    assert_eq!(forwarded(&bench), [Some(ClientToken(1)), Some(quiet)]);

    let outcome = lograft_kv::Outcome { revision: Revision::new(2), effect: Effect::Set { prev: None } };
    let result = Ok(ForwardResponse::Applied { id: id(1), outcome });
    bench.turn([Event::ForwardDone { id: bench.forwards[0].id, result }]);
    assert_eq!(bench.forwards.len(), 2);
    bench.peer(N2, append(N2, 1, (0, 0), vec![nth(1)], 1));
    bench.persist();
    assert_eq!(forwarded(&bench)[2], Some(ClientToken(2)));
}

#[test]
fn a_write_that_was_forwarded_in_an_earlier_term_holds_up_no_other() {
    for leader in [N2, N3] {
        let mut bench = one_of_three();
        bench.peer(N2, append(N2, 1, (0, 0), Vec::new(), 0));
        let [unanswered, waiting] = [(); 2].map(|()| send(&mut bench, HEAVY, large()));
        assert_eq!(bench.forwards.len(), 1);

        bench.peer(leader, append(leader, 2, (0, 0), Vec::new(), 0));
        assert_eq!(bench.forwards.last().and_then(|forward| forward.client), Some(waiting));
        assert!(bench.response_to(unanswered).is_none());
    }
}

#[test]
fn a_former_leader_forwards_its_backlog() {
    let mut bench = one_of_three();
    bench.elect();
    let [_, waiting] = [(); 2].map(|()| send(&mut bench, HEAVY, large()));
    bench.peer(N2, append(N2, 5, (0, 0), Vec::new(), 0));
    assert_eq!(bench.forwards.last().and_then(|forward| forward.client), Some(waiting));
}

#[test]
fn a_forwarded_write_that_cannot_be_applied_is_refused() {
    let mut bench = alone_within(tuned(Tuning::default()));
    let request = ForwardRequest::Write(Bytes::from_static(b"{\"command\":\"NEWER\"}"));
    bench.turn([Event::Forwarded { token: ForwardToken(1), tenant: QUIET, request, timeout_ms: 500 }]);
    assert!(matches!(bench.forward_responses[..], [(_, Err(RequestError::Refused(_)))]));
    assert_eq!(unapplied(&bench), 0);
}
