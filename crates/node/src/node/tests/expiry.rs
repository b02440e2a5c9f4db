//! Tests of the expiry of tombstones and request records.

use bytes::Bytes;
use lograft_types::Revision;

use super::*;

fn delete(key: &'static str) -> ClientRequest {
    let key = Bytes::from_static(key.as_bytes());
    ClientRequest::Write(lograft_kv::Command::Delete { key, if_mod_revision: None })
}

fn limit_history(limit_bytes: u64) -> ClientRequest {
    ClientRequest::Write(lograft_kv::Command::LimitHistory { limit_bytes })
}

fn write(bench: &mut Bench, request: ClientRequest) {
    bench.ask(request);
    bench.persist();
}

/// Advances the clock by `ticks` of 10 ms, and commits whatever is proposed meanwhile.
fn pass(bench: &mut Bench, ticks: u32) {
    for _ in 0..ticks {
        bench.ticks(1);
        bench.persist();
    }
}

#[test]
fn tombstones_expire_after_the_retention_period() {
    let mut bench = alone_within(tuned(Tuning { tombstone_retention_ms: 6_400, ..Tuning::default() }));
    for key in ["a", "b"] {
        write(&mut bench, set(key, "value"));
    }
    write(&mut bench, limit_history(1));
    write(&mut bench, delete("a"));
    pass(&mut bench, 300);
    write(&mut bench, delete("b"));
    pass(&mut bench, 330);
    assert_eq!(bench.node.store().compacted_through(), Revision::new(0));
    pass(&mut bench, 30);
    assert_eq!(bench.node.store().compacted_through(), Revision::new(4), "b was deleted later");
    pass(&mut bench, 300);
    assert_eq!(bench.node.store().compacted_through(), Revision::new(5));
    let last = bench.node.raft().last();
    pass(&mut bench, 2_000);
    assert_eq!(bench.node.raft().last(), last, "no tombstones are left, so nothing is proposed");
}

#[test]
fn tombstones_do_not_expire_while_the_history_needs_them() {
    let mut bench = alone_within(tuned(Tuning { tombstone_retention_ms: 6_400, ..Tuning::default() }));
    write(&mut bench, set("a", "value"));
    write(&mut bench, delete("a"));
    let last = bench.node.raft().last();
    pass(&mut bench, 1_000);
    assert_eq!(bench.node.raft().last(), last, "nothing is proposed");
    write(&mut bench, limit_history(1));
    pass(&mut bench, 30);
    assert_eq!(bench.node.store().compacted_through(), Revision::new(3));
}

#[test]
fn request_records_expire_five_to_six_minutes_after_their_deadline() {
    const DEADLINE_S: u64 = 1_798_761_601;
    let mut bench = alone();
    bench.node.config.feature_level = lograft_types::level::CURRENT;
    let feature_level = lograft_types::level::CURRENT;
    write(&mut bench, ClientRequest::Write(lograft_kv::Command::Upgrade { feature_level }));
    for number in 0..100 {
        let id = lograft_types::request_id::with_deadline(DEADLINE_S, number << 48);
        let ClientRequest::Write(set) = set("a", "value") else { unreachable!() };
        let request_id = lograft_kv::RequestId { id, issued: None };
        write(&mut bench, ClientRequest::Write(lograft_kv::Command::Idempotent(request_id, Box::new(set))));
    }

    for (after_s, has_records) in [(0, true), (299, true), (360, false)] {
        bench.node.set_wall_clock((DEADLINE_S + after_s) * 1000);
        pass(&mut bench, 3);
        assert_eq!(bench.node.store().has_requests_until(u64::MAX), has_records, "after {after_s} s");
    }
    let last = bench.node.raft().last();
    pass(&mut bench, 100);
    assert_eq!(bench.node.raft().last(), last, "nothing is left to expire");
}
