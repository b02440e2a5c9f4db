use v1::event::Type;

use super::*;

fn candidate(number: u64, lease: u64) -> v1::KeyValue {
    v1::KeyValue { key: format!("job/{number}"), lease, ..Default::default() }
}

fn response(kind: Type, kv: v1::KeyValue) -> v1::WatchResponse {
    let event = v1::Event { r#type: kind.into(), kv: Some(kv), ..Default::default() };
    v1::WatchResponse { events: vec![event], ..Default::default() }
}

#[test]
fn a_waiter_looks_again_as_soon_as_any_candidate_ahead_leaves() {
    let ahead = [3, 2, 1].map(|number| candidate(number, number));
    for number in 1..=3 {
        assert!(!all_stay(&ahead, &response(Type::Delete, candidate(number, number))));
        assert!(!all_stay(&ahead, &response(Type::Set, candidate(number, 0))), "it has left its lease");
        assert!(all_stay(&ahead, &response(Type::Set, candidate(number, number))));
    }
    assert!(all_stay(&ahead, &response(Type::Delete, candidate(9, 9))));
    assert!(!all_stay(&ahead, &v1::WatchResponse { restart: true, ..Default::default() }));
}
