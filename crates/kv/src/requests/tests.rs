use bytes::Bytes;

use super::*;
use crate::{Command, Op, OpEffect, Refusal, Store, StoreBlock, Txn, VersionedValue};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn set(key: &str, value: &str) -> Command {
    Command::Set { key: bytes(key), value: bytes(value), if_mod_revision: None }
}

fn delete(key: &str) -> Command {
    Command::Delete { key: bytes(key), if_mod_revision: None }
}

fn named(id: &str) -> RequestId {
    RequestId { id: id.to_owned(), issued: None }
}

fn with_request_id(id: &str, command: Command) -> Command {
    Command::Idempotent(named(id), Box::new(command))
}

fn run(store: &mut Store, command: &Command) -> Outcome {
    store.apply(store.applied().next(), &command.encode()).expect("an encoded command can be applied")
}

#[test]
fn a_retried_request_gets_the_first_response() {
    let mut store = Store::new();
    let first = run(&mut store, &with_request_id("a", set("k", "1")));
    assert_eq!(first, Outcome { revision: Revision::new(2), effect: Effect::Set { prev: None } });
    run(&mut store, &set("k", "2"));
    assert_eq!(run(&mut store, &with_request_id("a", set("k", "1"))), first);
    assert_eq!(store.get(b"k").map(|stored| stored.value()), Some(&b"2"[..]), "the retry was not applied");
    let gone = run(&mut store, &with_request_id("b", delete("k")));
    let again = run(&mut store, &with_request_id("b", delete("k")));
    assert_eq!((again.revision, again.effect.is_change()), (gone.revision, true), "one key was deleted");
    // A retried transaction also returns the values that it read the first time.
    let get = Op::Get { key: bytes("k") };
    let txn = || Txn {
        success: vec![get.clone(), Op::Delete { key: bytes("k"), prev_kv: true }],
        ..Txn::default()
    };
    run(&mut store, &set("k", "3"));
    let first = run(&mut store, &with_request_id("c", Command::Txn(txn())));
    assert!(
        matches!(&first.effect, Effect::Txn(effect) if matches!(effect.effects[0], OpEffect::Got(Some(_))))
    );
    assert_eq!(run(&mut store, &with_request_id("c", Command::Txn(txn()))), first);
}

#[test]
fn a_compaction_purges_the_responses_that_have_a_discarded_value() {
    let txn = |operation| Txn { success: vec![operation], ..Txn::default() };
    let delete_range = Op::DeleteRange { range: crate::KeyRange::prefix(&bytes("a")), prev_kv: true };
    let get = |key| Op::Get { key: bytes(key) };
    // Whether the compaction happens while the record's block is the newest, or an older one.
    for later_requests in [0, 2 * BLOCK_ENTRIES] {
        let mut store = Store::new();
        for (key, value) in [("a", "secret"), ("current", "1"), ("later", "1")] {
            run(&mut store, &set(key, value));
        }
        let requests = [
            ("read", txn(get("a")), true),
            ("current", txn(get("current")), false),
            ("nested", txn(Op::Txn(txn(delete_range.clone()))), true),
            ("later", txn(Op::Delete { key: bytes("later"), prev_kv: true }), false),
        ]
        .map(|(id, txn, is_purged)| {
            let command = with_request_id(id, Command::Txn(txn));
            (run(&mut store, &command), command, is_purged)
        });
        run(&mut store, &set("a", "new"));
        for id in 0..later_requests {
            run(&mut store, &with_request_id(&id.to_string(), set("k", "v")));
        }
        run(&mut store, &Command::Compact { revision: requests[2].0.revision, purge: false });
        assert_eq!(store.state_hash(), store.recompute_hash());
        for (first, command, is_purged) in requests {
            let purged = Effect::Refused(Refusal::TooOld { expired_through: first.revision });
            let effect = if is_purged { purged } else { first.effect };
            assert_eq!(run(&mut store, &command), Outcome { effect, ..first });
        }
        assert!(store.get(b"a").is_some(), "the deletion was not applied again");
    }
}

#[test]
fn a_failed_condition_still_fails_on_retry() {
    let mut store = Store::new();
    let only_if =
        |revision| Command::Delete { key: bytes("k"), if_mod_revision: Some(Revision::new(revision)) };
    let first = run(&mut store, &with_request_id("a", only_if(2)));
    assert_eq!(first.effect, Effect::ConditionFailed { found: Revision::new(0) });
    run(&mut store, &set("k", "1"));
    assert_eq!(run(&mut store, &with_request_id("a", only_if(2))), first);
}

#[test]
fn an_id_belongs_to_one_request() {
    let mut store = Store::new();
    run(&mut store, &with_request_id("a", set("k", "1")));
    for other in [set("k", "2"), set("l", "1"), delete("k")] {
        assert_eq!(
            run(&mut store, &with_request_id("a", other)).effect,
            Effect::Refused(Refusal::OtherRequest)
        );
    }
    assert_eq!(store.revision(), Revision::new(2));
}

#[test]
fn request_records_round_trip_through_snapshot_lines() {
    let mut store = Store::new();
    run(&mut store, &with_request_id("a \"quoted\" id", set("k", "1")));
    let txn = Txn { success: vec![Op::Delete { key: bytes("k"), prev_kv: true }], ..Txn::default() };
    run(&mut store, &with_request_id("b", Command::Txn(txn.clone())));
    let mut lines = store.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    assert_eq!(out.len() as u64, store.size_bytes());
    let block = StoreBlock::parse(&out).expect("a store's own snapshot lines are valid");
    let mut read = Store::assemble([block], store.applied(), store.revision())
        .expect("a store's own snapshot lines are valid");
    assert_eq!(read.state_hash(), store.state_hash());
    let again = with_request_id("b", Command::Txn(txn));
    assert_eq!(run(&mut read, &again), run(&mut store, &again));
    let lines = String::from_utf8(out).expect("lines are JSON");
    let records: String =
        lines.split_inclusive('\n').filter(|line| line.starts_with("{\"request\"")).collect();
    let twice = records.clone() + &records.replace("\"index\":", "\"index\":1");
    let block = StoreBlock::parse(twice.as_bytes()).expect("the lines are ascending");
    assert!(
        Store::assemble([block], store.applied(), store.revision()).is_err(),
        "duplicate request ids are rejected"
    );
}

#[test]
fn a_request_is_refused_if_its_record_may_have_expired() {
    let mut requests = Requests::default();
    let outcome =
        |revision| Outcome { revision: Revision::new(revision), effect: Effect::Set { prev: None } };
    for number in 1..=MAX_REQUESTS as u64 + 1 {
        requests.record_outcome(&number.to_string(), LogIndex::new(number), 0, &outcome(number + 1));
    }
    // The first block begins at index 0, which no entry has.
    let expired_through = BLOCK_ENTRIES - 1;
    assert_eq!(requests.len, MAX_REQUESTS + 1 - expired_through as usize);
    assert_eq!(requests.expired_through_for("any"), Revision::new(expired_through + 1));
    assert!(requests.get(&expired_through.to_string(), 0).is_none());
    assert!(requests.get(&(expired_through + 1).to_string(), 0).is_some());
    let mut store = Store::new();
    store.expire_requests(Revision::new(3));
    let issued_at = |revision| {
        let request_id = RequestId { id: "new".to_owned(), issued: Some(Revision::new(revision)) };
        Command::Idempotent(request_id, Box::new(set("k", "1")))
    };
    let expired_through = Revision::new(3);
    assert_eq!(run(&mut store, &issued_at(3)).effect, Effect::Refused(Refusal::TooOld { expired_through }));
    assert!(
        run(&mut store, &issued_at(4)).effect.is_change(),
        "a request issued after the expired revision is applied"
    );
}

#[test]
fn large_responses_make_records_expire_sooner() {
    let mut requests = Requests::default();
    let value = Bytes::from(vec![b'x'; 3 << 20]);
    let got =
        OpEffect::Got(Some(VersionedValue { value, ..VersionedValue::default() }.with_key(&bytes("k"))));
    let effect = Effect::Txn(crate::TxnEffect { succeeded: true, effects: vec![got] });
    for number in 1..=100 {
        let outcome = Outcome { revision: Revision::new(number), effect: effect.clone() };
        requests.record_outcome(&number.to_string(), LogIndex::new(number), 0, &outcome);
    }
    assert!(requests.len < 70 && requests.totals().size_bytes <= MAX_REQUESTS_BYTES);
    assert_eq!(requests.expired_through_for("any"), Revision::new(100 - requests.len as u64));
}

#[test]
fn a_retry_that_adds_an_issued_revision_is_the_same_request() {
    let mut store = Store::new();
    let first = run(&mut store, &with_request_id("a", set("k", "1")));
    let issued = RequestId { issued: Some(Revision::new(1)), ..named("a") };
    assert_eq!(run(&mut store, &Command::Idempotent(issued, Box::new(set("k", "1")))), first);
}

#[test]
fn a_clone_has_the_same_request_records() {
    let mut store = Store::new();
    // Enough requests to span several blocks.
    let sets = (0..100).map(|number| with_request_id(&number.to_string(), set("k", "1")));
    let outcomes: Vec<_> = sets.clone().map(|set| run(&mut store, &set)).collect();
    let mut clone = store.clone();
    for (set, outcome) in sets.zip(outcomes) {
        assert_eq!(run(&mut clone, &set).revision, outcome.revision);
    }
    run(&mut clone, &with_request_id("new", set("k", "2")));
    assert_ne!(clone.state_hash(), store.state_hash());
}

#[test]
fn a_long_response_is_not_remembered() {
    let mut store = Store::new();
    run(&mut store, &set("long", &"x".repeat(5000)));
    let keep = Op::Set {
        key: bytes("long"),
        value: None,
        lease: crate::Attachment::None,
        value_type: None,
        prev_kv: true,
    };
    let swap = Command::Txn(Txn { success: vec![keep], ..Txn::default() });
    let size_bytes = |store: &Store| store.size_bytes() - store.history_line_bytes();
    let before = size_bytes(&store);
    let first = run(&mut store, &with_request_id("b", swap.clone()));
    assert!(first.effect.size_bytes() > 5000, "the first response is complete");
    // The retry is refused: a response without the previous value would imply that there was none.
    let effect = Effect::Refused(Refusal::TooOld { expired_through: first.revision });
    assert_eq!(
        run(&mut store, &with_request_id("b", swap)),
        Outcome { effect, ..first },
        "the retry is not applied"
    );
    assert!(size_bytes(&store) < before + 200, "{} bytes after {before}", size_bytes(&store));
}

#[test]
fn a_request_has_the_same_digest_in_every_version() {
    // The first attempt and the retry may reach members that run different versions.
    let spelled = br#"{"command":"SET","key":"k","value":"1","request_id":"a""#;
    assert_eq!(
        named("a").digest(
            None,
            &set("k", "1"),
            &crate::command::json::Parts::new(&with_request_id("a", set("k", "1")).encode())
        ),
        XxHash3_64::oneshot(spelled)
    );
}

#[test]
fn a_user_cannot_evict_records_within_another_users_reservation() {
    let send = |requests: &mut Requests, numbers: std::ops::Range<u64>| {
        for number in numbers {
            let user = if number % 1000 == 1 { "ann" } else { "eve" };
            let outcome = Outcome { revision: Revision::new(number), effect: Effect::Set { prev: None } };
            requests.record_outcome(&format!("{user}\0{number}"), LogIndex::new(number), 0, &outcome);
        }
    };
    let mut requests = Requests::default();
    let full = MAX_REQUESTS as u64;
    send(&mut requests, 1..full + 3000);
    assert!(requests.get("ann\x001", 0).is_some() && requests.get("eve\x002000", 0).is_none());
    assert!(requests.len() <= MAX_REQUESTS && requests.expired_through_for("any") >= Revision::new(2000));
    // A node restored from a snapshot expires the same records.
    let mut loaded = Requests::default();
    requests.expired_through().for_each(|(user, through)| loaded.set_expired_through(user, through));
    assert!(requests.after(LogIndex::ZERO).all(|done| loaded.add(done.clone())));
    for requests in [&mut requests, &mut loaded] {
        send(requests, full + 3000..full + 6000);
    }
    assert_eq!(loaded.totals().hash_sum, requests.totals().hash_sum);
    // One user's traffic does not cause another user's requests to be refused as too old.
    assert_eq!(requests.expired_through_for("ann\0new"), NEVER);
    assert!(requests.expired_through_for("eve\0new") >= Revision::new(5000));
    assert_eq!(requests.expired_through_for("without a user"), requests.expired_through_for("eve\0new"));
}

#[test]
fn the_expired_revision_of_each_user_is_in_the_snapshot_lines() {
    let text = "{\"forgotten_requests\":1}\n{\"forgotten_requests\":3,\"user\":7}\n{\"forgotten_requests\":2,\"user\":9}\n";
    let block = StoreBlock::parse(text.as_bytes()).unwrap();
    let store = Store::assemble([block], LogIndex::new(9), Revision::new(3)).unwrap();
    let mut written = Vec::new();
    store.lines().next(&mut written);
    assert_eq!(written, text.as_bytes());
}
