//! The time of leases, tick by tick. A tick is 10 ms.

use bytes::Bytes;
use lograft_kv::{Attachment, Checkpoint, Command, Op, Outcome, Refusal, Txn};
use lograft_types::LeaseId;

use super::*;

const LEASE: LeaseId = LeaseId::new(7);

fn grant(ttl_ms: u64) -> ClientRequest {
    ClientRequest::Write(Command::Grant { lease: LEASE, ttl_ms, label: None })
}

fn keep_alive() -> ClientRequest {
    ClientRequest::Lease { lease: LEASE, keeps_alive: true }
}

fn time_left() -> ClientRequest {
    ClientRequest::Lease { lease: LEASE, keeps_alive: false }
}

fn exists(bench: &Bench) -> bool {
    bench.node.store().lease(LEASE).is_some()
}

/// A node alone that has granted a lease.
fn granted(ttl_ms: u64) -> Bench {
    let mut bench = alone();
    // It leads from now on.
    pass(&mut bench, 1);
    bench.ask(grant(ttl_ms));
    bench.persist();
    assert!(exists(&bench));
    bench
}

/// The leader of three nodes, which has granted a lease.
fn leader_of_three(ttl_ms: u64) -> Bench {
    let mut bench = of_three();
    bench.elect();
    // As a peer sends it: this cluster has no configuration, and so no feature level, yet.
    let request = ForwardRequest::Write(Command::Grant { lease: LEASE, ttl_ms, label: None }.encode());
    bench.turn([Event::Forwarded { token: ForwardToken(0), request, timeout_ms: 5000 }]);
    bench.persist();
    bench.acknowledge(N2);
    assert!(exists(&bench));
    bench.forward_responses.clear();
    bench
}

/// Ticks pass, and what is proposed meanwhile is committed.
fn pass(bench: &mut Bench, ticks: u32) {
    for _ in 0..ticks {
        bench.ticks(1);
        bench.persist();
    }
}

/// Asks for the lease, and waits for the response.
fn ask(bench: &mut Bench, request: ClientRequest) -> Option<LeaseTime> {
    let token = bench.ask(request);
    bench.persist();
    lease_time(bench, token).expect("a node alone needs no time")
}

fn lease_time(bench: &Bench, token: ClientToken) -> Option<Option<LeaseTime>> {
    match bench.response_to(token)? {
        Ok(ClientResponse { body: ResponseBody::Lease(time), .. }) => Some(*time),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_lease_ends_when_its_time_is_over_and_its_keys_with_it() {
    let mut bench = granted(1000);
    let attached = Op::Set {
        key: Bytes::from_static(b"k"),
        value: Some(Bytes::new()),
        lease: Attachment::To(LEASE),
        prev_kv: false,
    };
    bench.ask(ClientRequest::Write(Command::Txn(Txn { success: vec![attached], ..Txn::default() })));
    bench.persist();
    pass(&mut bench, 101);
    assert!(exists(&bench), "for 100 ticks by a clock that is 1 % slower");
    pass(&mut bench, 2);
    assert!(!exists(&bench), "the first tick may have come early");
    assert!(bench.node.store().get(b"k").is_none());
}

#[test]
fn a_keep_alive_gives_a_lease_its_whole_time_again() {
    let mut bench = granted(1000);
    for _ in 0..5 {
        pass(&mut bench, 40);
        let time = ask(&mut bench, time_left()).expect("it lives");
        assert!((600..=630).contains(&time.left_ms), "{time:?}");
        let whole = Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 });
        assert_eq!(ask(&mut bench, keep_alive()), whole);
    }
    pass(&mut bench, 103);
    assert!(!exists(&bench));
    assert_eq!(ask(&mut bench, keep_alive()), None, "it has ended");
}

/// The log was full for a while, so it does not say how much was left before.
#[test]
fn nobody_keeps_a_lease_alive_whose_end_is_in_the_log() {
    let mut bench = granted(1000);
    bench.room(0, true);
    bench.ticks(110);
    bench.room(1 << 20, false);
    bench.ticks(1);
    let token = bench.ask(keep_alive());
    assert_eq!(lease_time(&bench, token), Some(None));
    bench.persist();
    assert!(!exists(&bench));
}

#[test]
fn pitfall_122_a_busy_leader_measures_real_time() {
    let mut bench = granted(1000);
    for _ in 0..3 {
        bench.turn([Event::Ticks(30)]);
        bench.persist();
    }
    let time = ask(&mut bench, time_left()).expect("it lives");
    assert!((100..=130).contains(&time.left_ms), "{time:?}");
    pass(&mut bench, 13);
    assert!(!exists(&bench));
}

/// The keep-alives that its holders have sent in the meantime are still on their way to the node.
#[test]
fn a_process_that_was_stopped_ends_no_lease_when_it_wakes() {
    let mut bench = granted(1000);
    pass(&mut bench, 33);
    bench.turn([Event::Ticks(100_000)]);
    bench.persist();
    assert_eq!(ask(&mut bench, keep_alive()), Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 }));
}

#[test]
fn a_keep_alive_that_waits_for_a_busy_leader_saves_its_lease() {
    let mut bench = leader_of_three(300);
    let token = bench.token();
    let keep_alive = Event::Client { token, request: keep_alive(), timeout_ms: 5000 };
    let writes = bench.writes.len();
    bench.turn([Event::Ticks(40), keep_alive]);
    assert_eq!(bench.writes.len(), writes, "its end is not proposed");
    bench.acknowledge_heartbeat(N2);
    bench.persist();
    assert!(exists(&bench));
}

#[test]
fn pitfall_108_a_keep_alive_counts_only_after_a_majority_has_confirmed_the_leader() {
    let mut bench = leader_of_three(1000);
    bench.ticks(20);
    let token = bench.ask(keep_alive());
    assert_eq!(lease_time(&bench, token), None, "nobody has confirmed it");
    bench.acknowledge_heartbeat(N2);
    assert!(matches!(lease_time(&bench, token), Some(Some(_))));
}

#[test]
fn pitfall_57_a_node_that_does_not_lead_neither_renews_nor_ends_leases() {
    let mut bench = leader_of_three(100);
    let term = bench.node.raft().term().get();
    let token = bench.ask(keep_alive());
    // n2 leads the next term.
    let last = bench.node.raft().last();
    bench.peer(N2, append(N2, term + 1, (last.term.get(), last.index.get()), Vec::new(), last.index.get()));
    bench.persist();
    assert_eq!(lease_time(&bench, token), None, "its leadership was lost");
    let writes = bench.writes.len();
    for _ in 0..30 {
        bench.ticks(1);
        bench.peer(N2, append(N2, term + 1, (last.term.get(), last.index.get()), Vec::new(), 0));
    }
    assert_eq!(bench.writes.len(), writes, "it proposes nothing");
    // It asks the leader instead, again if the response is lost.
    let forward = bench.forwards.pop().expect("the keep-alive is forwarded");
    assert_eq!(forward.request, ForwardRequest::Lease { lease: LEASE, keeps_alive: true });
    let lost = ForwardFailure::Lost { reason: "the link broke".to_owned() };
    bench.turn([Event::ForwardDone { id: forward.id, result: Err(lost) }]);
    bench.ticks(1);
    let forward = bench.forwards.pop().expect("once more");
    let time = LeaseTime { ttl_ms: 100, left_ms: 100 };
    bench.turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::Lease(Some(time))) }]);
    assert_eq!(lease_time(&bench, token), Some(Some(time)));
}

#[test]
fn a_peers_keep_alive_is_answered_or_turned_away() {
    let mut bench = leader_of_three(1000);
    let forward = |token| Event::Forwarded {
        token: ForwardToken(token),
        request: ForwardRequest::Lease { lease: LEASE, keeps_alive: true },
        timeout_ms: 5000,
    };
    bench.turn([forward(1)]);
    bench.acknowledge_heartbeat(N2);
    let time = Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 });
    assert_eq!(bench.forward_responses, [(ForwardToken(1), Ok(ForwardResponse::Lease(time)))]);
    bench.turn([forward(2)]);
    let (term, last) = (bench.node.raft().term().get(), bench.node.raft().last());
    bench.peer(N2, append(N2, term + 1, (last.term.get(), last.index.get()), Vec::new(), 0));
    bench.persist();
    assert!(matches!(bench.forward_responses[1], (ForwardToken(2), Err(RequestError::NotLeader { .. }))));
}

#[test]
fn pitfall_57_what_is_left_of_a_lease_that_nobody_keeps_alive_survives_its_leader() {
    let mut bench = granted(1000);
    pass(&mut bench, 49);
    let left_ms = |bench: &Bench| bench.node.store().lease(LEASE).expect("it exists").left_ms;
    assert_eq!(left_ms(&bench), 1000);
    pass(&mut bench, 3);
    let noted_ms = left_ms(&bench);
    assert!((500..=520).contains(&noted_ms), "{noted_ms}");
    // Before it is kept alive again, the log says so.
    let token = bench.ask(keep_alive());
    assert_eq!(lease_time(&bench, token), None);
    bench.persist();
    assert_eq!(lease_time(&bench, token), Some(Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 })));
    assert_eq!(left_ms(&bench), 1000);
}

#[test]
fn what_is_left_of_a_lease_survives_an_ordered_handover() {
    let left_ms = |bench: &Bench| bench.node.store().lease(LEASE).expect("it exists").left_ms;
    let orders = [
        Event::Client {
            token: ClientToken(1000),
            request: ClientRequest::HandOver { to: Some(N2) },
            timeout_ms: 5000,
        },
        Event::Leaving,
    ];
    for order in orders {
        let mut bench = leader_of_three(1000);
        bench.ticks(5);
        bench.turn([order.clone()]);
        assert!(bench.node.is_handing_over());
        bench.persist();
        bench.acknowledge_everything(N2);
        assert_eq!(left_ms(&bench), 1000, "a holder that lives costs no entry");

        let mut bench = leader_of_three(1000);
        bench.ticks(40);
        bench.turn([order]);
        assert!(bench.node.is_handing_over());
        bench.persist();
        bench.acknowledge_everything(N2);
        assert!((600..=620).contains(&left_ms(&bench)), "{}", left_ms(&bench));
    }
}

#[test]
fn a_new_leader_gives_a_lease_what_the_log_says_is_left() {
    for (noted_ms, lives) in [(None, 101), (Some(400), 40)] {
        let mut bench = granted(1000);
        let granted = bench.node.store().lease(LEASE).expect("it exists").granted;
        if let Some(left_ms) = noted_ms {
            let checkpoint = Checkpoint { lease: LEASE, granted, left_ms };
            bench.ask(ClientRequest::Write(Command::Checkpoint(vec![checkpoint])));
            bench.persist();
        }
        // As at the beginning of another term.
        bench.node.lease_clock = LeaseClock::default();
        bench.node.lease_clock.advance(bench.node.pending.now_ms());
        pass(&mut bench, lives);
        assert!(exists(&bench));
        pass(&mut bench, 4);
        assert!(!exists(&bench));
    }
}

#[test]
fn a_lease_granted_again_under_the_same_id_has_its_own_time() {
    let mut bench = granted(1000);
    pass(&mut bench, 80);
    bench.ask(ClientRequest::Write(Command::Revoke { lease: LEASE, granted: None }));
    bench.persist();
    bench.ask(grant(1000));
    bench.persist();
    pass(&mut bench, 95);
    assert!(exists(&bench));
    let again = bench.ask(grant(1000));
    bench.persist();
    let refused = Effect::Refused(Refusal::LeaseExists(LEASE));
    assert!(matches!(
        bench.response_to(again),
        Some(Ok(ClientResponse { body: ResponseBody::Applied(Outcome { effect, .. }), .. })) if *effect == refused
    ));
}

#[test]
fn on_a_full_disk_leases_wait_for_their_end() {
    let mut bench = granted(1000);
    bench.room(0, true);
    bench.ticks(200);
    assert!(exists(&bench));
    bench.room(PLENTY, false);
    pass(&mut bench, 1);
    assert!(!exists(&bench));
}
