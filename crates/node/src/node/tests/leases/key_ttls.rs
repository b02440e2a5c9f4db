//! Keys with a TTL of their own.

use super::*;

fn set_with(lease: Attachment) -> ClientRequest {
    let set = Op::Set { key: "k".into(), value: Some(Bytes::new()), lease, value_type: None, prev_kv: false };
    ClientRequest::Write(Command::Txn(Txn { success: vec![set], ..Txn::default() }))
}

#[test]
fn a_ttl_does_not_reach_the_log_below_its_feature_level() {
    let mut bench = alone();
    let last = bench.node.raft().last();
    let token = bench.ask(set_with(Attachment::Ttl { ttl_ms: 1000 }));
    assert!(bench.response_to(token).is_none(), "the write waits for the level");
    assert_eq!(bench.node.raft().last(), last);
}

#[test]
fn a_key_has_the_timer_of_its_last_ttl_and_no_other() {
    let mut bench = Bench::new(&[N1]);
    bench.node.config.feature_level = level::CURRENT;
    pass(&mut bench, 200);
    for lease in [
        Attachment::Ttl { ttl_ms: 60_000 },
        Attachment::Ttl { ttl_ms: 600 },
        Attachment::Ttl { ttl_ms: 1000 },
        Attachment::Kept,
    ] {
        bench.ask(set_with(lease));
        bench.persist();
        pass(&mut bench, 50);
        assert!(bench.node.store().get(b"k").is_some());
    }
    pass(&mut bench, 3);
    assert!(bench.node.store().get(b"k").is_none());
    assert_eq!(bench.node.lease_clock.next_due_in_ms(bench.node.store()), None);
}

/// Writes `count` keys with a TTL.
fn fill(bench: &mut Bench, count: usize, ttl_ms: u64) {
    let put = |number| {
        let key = Bytes::from(format!("{ttl_ms}/{number}"));
        Op::Set {
            key,
            value: Some(Bytes::new()),
            lease: Attachment::Ttl { ttl_ms },
            value_type: None,
            prev_kv: false,
        }
    };
    let token = bench.ask(ClientRequest::Write(Command::Txn(Txn {
        success: (0..count).map(put).collect(),
        ..Txn::default()
    })));
    bench.persist();
    if let Some(entry) = bench.long_entry.take() {
        bench.turn([Event::Applied(entry.apply())]);
    }
    assert!(bench.applied(token).is_some());
}

/// Makes the node forget its timers, as a new leader has none.
fn forget_timers(bench: &mut Bench) {
    bench.node.lease_clock = crate::leases::LeaseClock::default();
    bench.node.lease_clock.advance(bench.node.pending.now_ms(), &bench.node.config);
}

#[test]
fn a_handover_logs_no_deadline_of_a_key_and_extends_none() {
    let mut bench = at_level(level::CURRENT);
    pass(&mut bench, 300);
    fill(&mut bench, 3000, 1000);
    pass(&mut bench, 60);
    let mut effects = Effects::default();
    bench.node.checkpoint_before_handover(&mut effects);
    let entries = effects.writes.iter().flat_map(|write| &write.entries);
    assert!(entries.map(|entry| entry.payload.len()).sum::<usize>() < 100);
    bench.writes.extend(effects.writes);
    bench.persist();

    forget_timers(&mut bench);
    pass(&mut bench, 40);
    assert_eq!(bench.node.store().len(), 3000);
    pass(&mut bench, 15);
    assert_eq!(bench.node.store().len(), 0);
}

#[test]
fn a_handover_logs_a_bounded_number_of_deadlines() {
    let mut bench = at_level(level::Feature::TtlStartsAtWrite.level() - 1);
    fill(&mut bench, 30_000, 60_000);
    let last = bench.node.raft().last().index;
    bench.node.checkpoint_before_handover(&mut Effects::default());
    assert_eq!(bench.node.raft().last().index, last.plus(10));
}

#[test]
fn a_key_can_be_renewed_and_then_expires_at_either_level() {
    for feature_level in [level::Feature::TtlStartsAtWrite.level() - 1, level::CURRENT] {
        let mut bench = at_level(feature_level);
        fill(&mut bench, 1, 3000);
        let lease = bench.node.store().get(b"3000/0").unwrap().lease();
        pass(&mut bench, 200);
        let left_ms =
            ask(&mut bench, ClientRequest::Lease { lease, action: LeaseAction::Query }).unwrap().left_ms;
        assert!((1000..1050).contains(&left_ms), "{left_ms}");
        assert_eq!(
            ask(&mut bench, ClientRequest::Lease { lease, action: LeaseAction::Renew }).unwrap().left_ms,
            3000
        );

        pass(&mut bench, 300);
        assert_eq!(bench.node.store().len(), 1);
        pass(&mut bench, 6);
        assert_eq!(bench.node.store().len(), 0);
    }
}

#[test]
fn a_short_ttl_does_not_wait_for_the_drift_margin_of_a_long_one() {
    let mut bench = at_level(level::CURRENT);
    fill(&mut bench, 1, 60_000);
    pass(&mut bench, 6001);
    fill(&mut bench, 1, 100);
    pass(&mut bench, 13);
    assert!(bench.node.store().get(b"60000/0").is_some() && bench.node.store().get(b"100/0").is_none());
}

#[test]
fn expiring_keys_take_turns_and_a_granted_lease_expires_first() {
    let mut bench = at_level(level::CURRENT);
    fill(&mut bench, 4000, 100);
    bench.ask(grant(200));
    bench.persist();
    let applied = bench.node.applied();
    bench.ticks(25);
    let quiet = bench.ask_as(TenantId(1), set("quiet", "v"));
    assert!(bench.node.raft().last().index < applied.plus(1000));

    bench.persist();
    assert!(bench.applied(quiet).is_some() && !exists(&bench) && bench.node.store().len() > 3000);
    pass(&mut bench, 20);
    assert_eq!(bench.node.store().len(), 1);
}

#[test]
fn keys_that_expire_together_hold_up_no_later_key() {
    let mut bench = at_level(level::CURRENT);
    fill(&mut bench, 40_000, 100);
    fill(&mut bench, 1, 200);
    pass(&mut bench, 25);
    assert!(bench.node.store().get(b"200/0").is_none() && bench.node.store().len() > 20_000);
}

#[test]
fn keys_expire_faster_than_busy_tenants_can_write_them() {
    let mut bench = at_level(level::CURRENT);
    fill(&mut bench, 20_000, 10);
    bench.ticks(25);
    let mut keys = 0..;
    for tenant in 0..20 {
        for _ in 0..50 {
            let put = |number| Op::Set {
                key: Bytes::from(format!("{number}")),
                value: Some(Bytes::new()),
                lease: Attachment::Ttl { ttl_ms: 60_000 },
                value_type: None,
                prev_kv: false,
            };
            let txn = Txn { success: keys.by_ref().take(10).map(put).collect(), ..Txn::default() };
            bench.ask_as(TenantId(tenant), ClientRequest::Write(Command::Txn(txn)));
        }
    }
    for _ in 0..30 {
        bench.persist();
    }
    assert!(bench.node.store().get(b"0").is_some() && bench.node.status().queued_writes > 0);
    assert!(bench.node.store().len() < 19_000, "{}", bench.node.store().len());
}

#[test]
fn granted_leases_with_many_keys_expire_within_the_window() {
    let mut bench = at_level(level::CURRENT);
    for lease in (1..=20).map(LeaseId::new) {
        bench.ask(ClientRequest::Write(Command::Grant { lease, ttl_ms: 100, label: None }));
        let put = |number| Op::Set {
            key: Bytes::from(format!("{lease}/{number}")),
            value: Some(Bytes::new()),
            lease: Attachment::To(lease),
            value_type: None,
            prev_kv: false,
        };
        bench.ask(ClientRequest::Write(Command::Txn(Txn {
            success: (0..2100).map(put).collect(),
            ..Txn::default()
        })));
        bench.persist();
    }
    bench.ticks(15);
    bench.persist();
    assert_eq!(bench.node.store().lease_count(), 18);
    pass(&mut bench, 10);
    assert_eq!(bench.node.store().len(), 0);
}
