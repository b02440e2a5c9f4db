//! Tests of lease timing. A tick is 10 ms.

mod key_ttls;

use bytes::Bytes;
use lograft_kv::{AccessChange, Attachment, Command, Op, Outcome, Refusal, Role, Txn};
use lograft_types::{LeaseId, level};

use super::*;

const LEASE: LeaseId = LeaseId::new(7);

fn grant(ttl_ms: u64) -> ClientRequest {
    ClientRequest::Write(Command::Grant { lease: LEASE, ttl_ms, label: None })
}

fn keep_alive() -> ClientRequest {
    ClientRequest::Lease { lease: LEASE, action: LeaseAction::Renew }
}

fn time_left() -> ClientRequest {
    ClientRequest::Lease { lease: LEASE, action: LeaseAction::Query }
}

fn exists(bench: &Bench) -> bool {
    bench.node.store().lease(LEASE).is_some()
}

/// Starts a single-node cluster that has granted a lease.
fn granted(ttl_ms: u64) -> Bench {
    let mut bench = alone();
    // The first tick as leader starts the lease timers.
    pass(&mut bench, 1);
    bench.ask(grant(ttl_ms));
    bench.persist();
    assert!(exists(&bench));
    bench
}

/// The leader of three nodes, which has granted a lease.
fn leader_of_three(ttl_ms: u64) -> Bench {
    let mut bench = three_nodes();
    bench.elect();
    bench.ask(grant(ttl_ms));
    bench.persist();
    bench.acknowledge(N2);
    assert!(exists(&bench));
    bench
}

/// Advances the clock by `ticks`, and commits whatever is proposed meanwhile.
fn pass(bench: &mut Bench, ticks: u32) {
    for _ in 0..ticks {
        bench.ticks(1);
        bench.persist();
    }
}

/// Sends a lease request, and returns the response.
fn ask(bench: &mut Bench, request: ClientRequest) -> Option<LeaseTime> {
    let token = bench.ask(request);
    bench.persist();
    lease_time(bench, token).expect("a single node responds immediately")
}

fn lease_time(bench: &Bench, token: ClientToken) -> Option<Option<LeaseTime>> {
    match bench.response_to(token)? {
        Ok(ClientResponse { body: ResponseBody::Lease(time), .. }) => Some(*time),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_lease_expires_after_its_ttl_and_its_keys_are_deleted() {
    let mut bench = granted(1000);
    let attached = Op::Set {
        key: Bytes::from_static(b"k"),
        value: Some(Bytes::new()),
        lease: Attachment::To(LEASE),
        value_type: None,
        prev_kv: false,
    };
    bench.ask(ClientRequest::Write(Command::Txn(Txn { success: vec![attached], ..Txn::default() })));
    bench.persist();
    pass(&mut bench, 101);
    assert!(exists(&bench), "the lease lasts 100 ticks plus 1 % for clock drift");
    pass(&mut bench, 2);
    assert!(!exists(&bench), "the first tick may have come early");
    assert!(bench.node.store().get(b"k").is_none());
}

#[test]
fn a_keep_alive_restores_the_full_ttl() {
    let mut bench = granted(1000);
    for _ in 0..5 {
        pass(&mut bench, 40);
        let time = ask(&mut bench, time_left()).expect("the lease is alive");
        assert!((600..=630).contains(&time.left_ms), "{time:?}");
        let whole = Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 });
        assert_eq!(ask(&mut bench, keep_alive()), whole);
    }
    pass(&mut bench, 103);
    assert!(!exists(&bench));
    assert_eq!(ask(&mut bench, keep_alive()), None, "the lease has expired");
}

/// The log is full at first, so no deadline is checkpointed before the lease expires.
#[test]
fn a_lease_whose_revocation_is_in_the_log_cannot_be_kept_alive() {
    let mut bench = granted(1000);
    bench.report_credit(0, true);
    bench.ticks(110);
    bench.report_credit(1 << 20, false);
    bench.ticks(1);
    let token = bench.ask(keep_alive());
    assert_eq!(lease_time(&bench, token), Some(None));
    bench.persist();
    assert!(!exists(&bench));
}

#[test]
fn a_busy_leader_measures_real_time() {
    let mut bench = granted(1000);
    for _ in 0..3 {
        bench.turn([Event::Ticks(30)]);
        bench.persist();
    }
    let time = ask(&mut bench, time_left()).expect("the lease is alive");
    assert!((100..=130).contains(&time.left_ms), "{time:?}");
    pass(&mut bench, 13);
    assert!(!exists(&bench));
}

/// The keep-alives that holders sent during the pause have not reached the node yet.
#[test]
fn a_paused_process_expires_no_lease_when_it_resumes() {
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
    let keep_alive = Event::Client { token, tenant: TenantId(0), request: keep_alive(), timeout_ms: 5000 };
    bench.turn([Event::Ticks(40), keep_alive]);
    bench.acknowledge_heartbeat(N2);
    bench.persist();
    bench.acknowledge_everything(N2);
    assert_eq!(lease_time(&bench, token), Some(Some(LeaseTime { ttl_ms: 300, left_ms: 300 })));
    assert!(exists(&bench));
}

#[test]
fn a_keep_alive_that_times_out_at_the_leader_protects_its_lease_for_one_ttl() {
    let mut bench = leader_of_three(500);
    let pass = |bench: &mut Bench, ticks| {
        for _ in 0..ticks {
            bench.ticks(1);
            bench.persist();
            bench.acknowledge_everything(N2);
        }
    };
    pass(&mut bench, 40);
    let token = bench.token();
    bench.turn([Event::Client { token, tenant: TenantId(0), request: keep_alive(), timeout_ms: 50 }]);
    bench.ticks(5);
    assert_eq!(bench.error(token), Some(&RequestError::ReadTimedOut { waited_ms: 50 }));

    pass(&mut bench, 44);
    assert!(exists(&bench));
    pass(&mut bench, 5);
    assert!(!exists(&bench));
}

#[test]
fn a_keep_alive_counts_only_after_a_majority_has_confirmed_the_leader() {
    let mut bench = leader_of_three(1000);
    bench.ticks(20);
    let token = bench.ask(keep_alive());
    assert_eq!(lease_time(&bench, token), None, "leadership is not confirmed yet");
    bench.acknowledge_heartbeat(N2);
    assert!(matches!(lease_time(&bench, token), Some(Some(_))));
}

#[test]
fn a_node_that_does_not_lead_neither_renews_nor_expires_leases() {
    let mut bench = leader_of_three(100);
    let term = bench.node.raft().term().get();
    let token = bench.ask(keep_alive());
    // n2 leads the next term.
    let last = bench.node.raft().last();
    bench.peer(N2, append(N2, term + 1, (last.term.get(), last.index.get()), Vec::new(), last.index.get()));
    bench.persist();
    assert_eq!(lease_time(&bench, token), None, "n1 has lost leadership");
    let writes = bench.writes.len();
    for _ in 0..30 {
        bench.ticks(1);
        bench.peer(N2, append(N2, term + 1, (last.term.get(), last.index.get()), Vec::new(), 0));
    }
    assert_eq!(bench.writes.len(), writes, "a follower proposes nothing");
    // As a follower, the node forwards the keep-alive, and retries if the response is lost.
    let forward = bench.forwards.pop().expect("the keep-alive is forwarded");
    assert_eq!(forward.request, ForwardRequest::Lease { lease: LEASE, action: LeaseAction::Renew });
    let lost = ForwardFailure::Lost { reason: "the link broke".to_owned() };
    bench.turn([Event::ForwardDone { id: forward.id, result: Err(lost) }]);
    bench.ticks(1);
    let forward = bench.forwards.pop().expect("the keep-alive is retried");
    let time = LeaseTime { ttl_ms: 100, left_ms: 100 };
    bench.turn([Event::ForwardDone { id: forward.id, result: Ok(ForwardResponse::Lease(Some(time))) }]);
    assert_eq!(lease_time(&bench, token), Some(Some(time)));
}

#[test]
fn a_keep_alive_from_a_node_that_has_missed_the_enabling_of_auth_renews_nothing() {
    let mut bench = at_level(level::CURRENT);
    bench.ask(grant(1000));
    let without_auth = || ClientRequest::Lease { lease: LEASE, action: LeaseAction::RenewWithoutAuth };
    pass(&mut bench, 10);
    assert_eq!(ask(&mut bench, without_auth()), Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 }));

    let name = || "root".to_owned();
    for change in [
        AccessChange::SetRole { name: name(), role: Role { operator: true, ..Role::default() } },
        AccessChange::SetUser { name: name(), roles: [name()].into() },
        AccessChange::Enable,
    ] {
        bench.ask(ClientRequest::Write(Command::Access(change)));
        bench.persist();
    }
    assert!(bench.node.store().enabled_access().is_some());

    pass(&mut bench, 90);
    let token = bench.ask(without_auth());
    assert!(matches!(bench.error(token), Some(RequestError::Refused(_))));
    pass(&mut bench, 30);
    assert!(!exists(&bench));
}

#[test]
fn a_forwarded_keep_alive_is_answered_or_rejected() {
    let mut bench = leader_of_three(1000);
    let forward = |token| Event::Forwarded {
        token: ForwardToken(token),
        tenant: TenantId(0),
        request: ForwardRequest::Lease { lease: LEASE, action: LeaseAction::Renew },
        timeout_ms: 5000,
    };
    bench.turn([forward(1)]);
    bench.acknowledge_heartbeat(N2);
    let time = Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 });
    assert_eq!(bench.forward_responses, [(ForwardToken(1), Ok(ForwardResponse::Lease(time)))]);
    bench.turn([forward(2)]);
    let term = bench.node.raft().term().get();
    let last = bench.node.raft().last();
    bench.peer(N2, append(N2, term + 1, (last.term.get(), last.index.get()), Vec::new(), 0));
    bench.persist();
    assert!(matches!(bench.forward_responses[1], (ForwardToken(2), Err(RequestError::NotLeader { .. }))));
}

/// The time that the next leader would give the lease; `None`: a full TTL.
fn logged_left_ms(bench: &Bench) -> Option<u64> {
    let store = bench.node.store();
    let lease = store.lease(LEASE).expect("the lease exists");
    lease.is_checkpointed().then(|| lease.measured_at_ms + lease.left_ms - store.lease_clock_ms())
}

/// The node restarts from a snapshot of its state, and leads a new term. Uncommitted entries are lost.
fn restart(bench: &mut Bench) {
    restart_with(bench, bench.node.store().clone());
}

/// The node restarts from a snapshot of `store`, and leads a new term.
fn restart_with(bench: &mut Bench, store: Store) {
    let term = bench.node.raft().term();
    let membership = bench.node.memberships.latest().clone();
    let last = EntryId::new(term, store.applied());
    let log = RecoveredLog { log_start: last, committed: last.index, ..recovered(term.get(), &[]) };
    *bench = Bench::started(
        StartState {
            outline: Default::default(),
            incidents: Incidents::default(),
            store,
            membership,
            files: vec![info(last)],
        },
        log,
        default_config(),
    );
    while bench.node.applied() == last.index {
        pass(bench, 1);
    }
}

/// Restarts the node every `ticks` ticks until no lease is left. Returns the total time as leader, at most about
/// `max_ms`.
fn outlive_in_terms_of(bench: &mut Bench, ticks: u32, max_ms: u64) -> u64 {
    let mut led_ms = 0;
    while led_ms < max_ms {
        restart(bench);
        for _ in 0..ticks {
            pass(bench, 1);
            led_ms += 10;
            if bench.node.store().lease_count() == 0 {
                return led_ms;
            }
        }
    }
    led_ms
}

#[test]
fn an_abandoned_lease_expires_however_short_the_terms_are() {
    for (ttl_ms, ticks) in [(2_000, 10), (2_000, 30), (2_000, 90), (60_000, 30), (3_600_000, 6_000)] {
        let led_ms = outlive_in_terms_of(&mut granted(ttl_ms), ticks, 2 * ttl_ms);
        assert!((ttl_ms * 101 / 100..2 * ttl_ms).contains(&led_ms), "{ttl_ms} ms, {ticks} ticks: {led_ms}");
    }
}

#[test]
fn many_abandoned_leases_expire_in_short_terms_with_one_checkpoint_each() {
    const LEASES: u64 = 100_000;
    let mut bench = alone();
    let mut store = bench.node.store().clone();
    for id in 1..=LEASES {
        let grant = Command::Grant { lease: LeaseId::new(id), ttl_ms: 3_000, label: None };
        store.apply(store.applied().next(), &grant.encode()).expect("a command");
    }
    restart_with(&mut bench, store);
    let mut terms = 0;
    let mut deadlines = 0;
    while bench.node.store().lease_count() > 0 {
        // 10 terms for the TTL, and 4 each to checkpoint and to revoke that many leases.
        assert!(terms < 24, "{} leases are left", bench.node.store().lease_count());
        restart(&mut bench);
        for _ in 0..30 {
            bench.report_credit(1 << 30, false);
            pass(&mut bench, 1);
        }
        terms += 1;
        for entry in bench.writes.iter().flat_map(|write| &write.entries) {
            if let Ok(Command::Checkpoint(checkpoint)) = Command::decode(&entry.payload) {
                deadlines += checkpoint.leases.len() as u64;
            }
        }
    }
    assert_eq!(deadlines, LEASES);
}

#[test]
fn a_keep_alive_in_a_short_term_is_good_for_a_full_ttl() {
    let mut bench = granted(2_000);
    for _ in 0..20 {
        restart(&mut bench);
        pass(&mut bench, 30);
        assert_eq!(ask(&mut bench, keep_alive()), Some(LeaseTime { ttl_ms: 2_000, left_ms: 2_000 }));
    }
    let led_ms = outlive_in_terms_of(&mut bench, 30, 4_000);
    assert!((2_020..4_000).contains(&led_ms), "{led_ms}");
}

#[test]
fn a_live_holder_costs_no_entries_after_its_first_keep_alive_in_a_term() {
    for ttl_ms in [2_000, 600_000] {
        let mut bench = granted(ttl_ms);
        restart(&mut bench);
        pass(&mut bench, 10);
        ask(&mut bench, keep_alive()).expect("the lease is alive");
        let last = bench.node.raft().last();
        for _ in 0..3 {
            bench.ticks(u32::try_from(ttl_ms / 3 / 10).expect("a small number"));
            ask(&mut bench, keep_alive()).expect("the lease is alive");
        }
        assert_eq!(bench.node.raft().last(), last, "{ttl_ms} ms");
    }
}

#[test]
fn a_crash_extends_a_long_lease_by_five_minutes_at_most() {
    const TTL_MS: u64 = 24 * 3_600_000;
    let mut bench = granted(TTL_MS);
    for minute in 1..=60 {
        for _ in 0..200 {
            bench.turn([Event::Ticks(30)]);
            bench.persist();
        }
        let lost_ms = (logged_left_ms(&bench).unwrap_or(TTL_MS) + minute * 60_000).saturating_sub(TTL_MS);
        assert!(lost_ms <= 305_000, "{lost_ms} ms after {minute} minutes");
    }
}

#[test]
fn a_checkpoint_without_a_clock_counts_from_the_start_of_the_clock() {
    for (left_ms, ticks) in [(0, 0), (400, 40)] {
        let mut bench = granted(1000);
        let mut store = bench.node.store().clone();
        let granted = store.lease(LEASE).expect("the lease exists").granted;
        let entry = format!(
            r#"{{"command":"CHECKPOINT","leases":[{{"lease":7,"granted":{granted},"left_ms":{left_ms}}}]}}"#
        );
        store.apply(store.applied().next(), &Bytes::from(entry)).expect("a command");
        restart_with(&mut bench, store);
        pass(&mut bench, ticks);
        assert!(exists(&bench));
        pass(&mut bench, 4);
        assert!(!exists(&bench));
    }
}

/// A new leader checkpoints every lease, so this concerns holders that were never late, too.
#[test]
fn a_checkpointed_lease_is_kept_alive_on_a_full_disk() {
    let mut bench = granted(1000);
    restart(&mut bench);
    pass(&mut bench, 5);
    assert!(logged_left_ms(&bench).is_some());
    bench.report_credit(100 << 10, true);
    let last = bench.node.raft().last();
    let token = bench.ask(keep_alive());
    assert_eq!(bench.node.raft().last().index, last.index.next(), "the renewal is in the log");
    bench.persist();
    assert_eq!(lease_time(&bench, token), Some(Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 })));
}

#[test]
fn clock_checkpoints_become_rare_as_a_term_ages() {
    let mut bench = at_level(level::CURRENT);
    bench.ask(grant(3_600_000));
    bench.persist();
    restart(&mut bench);
    let first = bench.node.applied();
    pass(&mut bench, 6_000);
    let entries = bench.node.applied().get() - first.get();
    assert!(entries <= 30, "{entries} entries in a minute");
}

#[test]
fn an_idle_lease_is_checkpointed_and_a_keep_alive_clears_its_deadline_first() {
    let mut bench = granted(1000);
    pass(&mut bench, 49);
    assert_eq!(logged_left_ms(&bench), None);
    pass(&mut bench, 3);
    assert_eq!(logged_left_ms(&bench), Some(515));
    let tokens = [bench.ask(keep_alive()), bench.ask(keep_alive())];
    assert_eq!(tokens.map(|token| lease_time(&bench, token)), [None; 2]);
    bench.persist();
    let full = Some(Some(LeaseTime { ttl_ms: 1000, left_ms: 1000 }));
    assert_eq!(tokens.map(|token| lease_time(&bench, token)), [full; 2]);
    assert_eq!(logged_left_ms(&bench), None);
}

#[test]
fn the_remaining_ttl_survives_a_graceful_handover() {
    let orders = [
        Event::Client {
            token: ClientToken(1000),
            tenant: TenantId(0),
            request: ClientRequest::HandOver { to: Some(N2) },
            timeout_ms: 5000,
        },
        Event::Leaving,
    ];
    for order in orders {
        let mut bench = leader_of_three(1000);
        bench.ticks(40);
        bench.turn([order]);
        assert!(bench.node.is_handing_over());
        bench.persist();
        bench.acknowledge_everything(N2);
        assert!(matches!(logged_left_ms(&bench), Some(610..=630)), "{:?}", logged_left_ms(&bench));
    }
}

#[test]
fn a_new_leader_resumes_a_lease_from_its_checkpointed_ttl() {
    for (idle_ticks, left_ticks) in [(40, 102), (55, 54)] {
        let mut bench = granted(1000);
        pass(&mut bench, idle_ticks);
        restart(&mut bench);
        pass(&mut bench, left_ticks);
        assert!(exists(&bench));
        pass(&mut bench, 2);
        assert!(!exists(&bench));
    }
}

#[test]
fn a_lease_granted_again_under_the_same_id_gets_a_new_timer() {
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
fn on_a_full_disk_lease_revocations_wait_for_space() {
    let mut bench = granted(1000);
    bench.report_credit(0, true);
    bench.ticks(200);
    assert!(exists(&bench));
    bench.report_credit(PLENTY, false);
    pass(&mut bench, 1);
    assert!(!exists(&bench));
}

#[test]
fn a_leader_that_skips_its_idle_ticks_expires_a_lease_at_the_same_time() {
    let expiry = |step: fn(&Bench) -> u32| {
        let mut bench = granted(2030);
        let mut ticks = 0;
        let mut turns = 0;
        while exists(&bench) {
            let count = step(&bench);
            bench.ticks(count);
            bench.persist();
            ticks += count;
            turns += 1;
        }
        (ticks, turns)
    };
    let (exact_ticks, _) = expiry(|_| 1);
    let (ticks, turns) = expiry(|bench| bench.node.idle_ticks().unwrap());
    assert_eq!(ticks, exact_ticks);
    assert!(turns < ticks / 4, "{turns} turns for {ticks} ticks");
}

#[test]
fn a_node_with_requests_or_without_a_leader_skips_no_ticks() {
    assert_eq!(three_nodes().node.idle_ticks(), None);
    let mut bench = leader_of_three(60_000);
    assert!(bench.node.idle_ticks().is_some());
    bench.ask(keep_alive());
    assert_eq!(bench.node.idle_ticks(), None);
}

#[test]
fn a_leader_that_skips_its_idle_ticks_logs_a_deadline_at_the_same_time() {
    let checkpoint = |step: fn(&Bench) -> u32| {
        let mut bench = granted(2070);
        let mut ticks = 0;
        let grant = bench.node.raft().last();
        while bench.node.raft().last() == grant {
            let count = step(&bench);
            bench.ticks(count);
            ticks += count;
        }
        ticks
    };
    assert_eq!(checkpoint(|bench| bench.node.idle_ticks().unwrap()), checkpoint(|_| 1));
}

/// A single node at `feature_level`, with a write window of the usual size.
fn at_level(feature_level: u32) -> Bench {
    let mut bench = Bench::recovered(&[N1], recovered(0, &[]), tuned(Tuning::default()));
    bench.node.config.feature_level = feature_level;
    pass(&mut bench, 200);
    bench.report_credit(1 << 30, false);
    bench
}
