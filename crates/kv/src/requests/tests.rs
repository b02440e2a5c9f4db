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

fn named(id: &str) -> Once {
    Once { id: id.to_owned(), issued: None }
}

fn once(id: &str, command: Command) -> Command {
    Command::Once(named(id), Box::new(command))
}

fn run(store: &mut Store, command: &Command) -> Outcome {
    store.apply(store.applied().next(), &command.encode()).expect("an encoded command can be applied")
}

#[test]
fn pitfall_52_a_request_that_comes_again_gets_the_first_response() {
    let mut store = Store::new();
    let first = run(&mut store, &once("a", set("k", "1")));
    assert_eq!(first, Outcome { revision: Revision::new(2), effect: Effect::Set { prev: None } });
    run(&mut store, &set("k", "2"));
    assert_eq!(run(&mut store, &once("a", set("k", "1"))), first);
    assert_eq!(store.get(b"k").map(|stored| &stored.value[..]), Some(&b"2"[..]), "it was not applied again");
    let gone = run(&mut store, &once("b", delete("k")));
    let again = run(&mut store, &once("b", delete("k")));
    assert_eq!((again.revision, again.effect.is_change()), (gone.revision, true), "one key was deleted");
    // What a transaction returns is a part of its response.
    let get = Op::Get { key: bytes("k") };
    let txn = || Txn {
        success: vec![get.clone(), Op::Delete { key: bytes("k"), prev_kv: true }],
        ..Txn::default()
    };
    run(&mut store, &set("k", "3"));
    let first = run(&mut store, &once("c", Command::Txn(txn())));
    assert!(
        matches!(&first.effect, Effect::Txn(effect) if matches!(effect.effects[0], OpEffect::Got(Some(_))))
    );
    assert_eq!(run(&mut store, &once("c", Command::Txn(txn()))), first);
}

#[test]
fn a_condition_that_did_not_hold_still_does_not() {
    let mut store = Store::new();
    let only_if =
        |revision| Command::Delete { key: bytes("k"), if_mod_revision: Some(Revision::new(revision)) };
    let first = run(&mut store, &once("a", only_if(2)));
    assert_eq!(first.effect, Effect::ConditionFailed { found: Revision::new(0) });
    run(&mut store, &set("k", "1"));
    assert_eq!(run(&mut store, &once("a", only_if(2))), first);
}

#[test]
fn an_id_belongs_to_one_request() {
    let mut store = Store::new();
    run(&mut store, &once("a", set("k", "1")));
    for other in [set("k", "2"), set("l", "1"), delete("k")] {
        assert_eq!(run(&mut store, &once("a", other)).effect, Effect::Refused(Refusal::OtherRequest));
    }
    assert_eq!(store.revision(), Revision::new(2));
}

#[test]
fn pitfall_109_what_is_remembered_survives_the_lines_of_the_store() {
    let mut store = Store::new();
    run(&mut store, &once("a \"quoted\" id", set("k", "1")));
    let txn = Txn { success: vec![Op::Delete { key: bytes("k"), prev_kv: true }], ..Txn::default() };
    run(&mut store, &once("b", Command::Txn(txn.clone())));
    let (mut lines, mut out) = (store.lines(), Vec::new());
    while lines.next(&mut out) > 0 {}
    assert_eq!(out.len() as u64, store.size_bytes());
    let block = StoreBlock::parse(&out).expect("its own lines");
    let mut read = Store::assemble([block], store.applied(), store.revision()).expect("its own lines");
    assert_eq!(read.state_hash(), store.state_hash());
    let again = once("b", Command::Txn(txn));
    assert_eq!(run(&mut read, &again), run(&mut store, &again));
    let twice = [&out[..], &String::from_utf8_lossy(&out).replace("\"index\":", "\"index\":1").into_bytes()];
    let block = StoreBlock::parse(&twice.concat()).expect("they rise");
    assert!(Store::assemble([block], store.applied(), store.revision()).is_err(), "an id is there once");
}

#[test]
fn pitfall_109_a_request_is_refused_if_the_memory_does_not_reach_back() {
    let mut requests = Requests::default();
    let outcome =
        |revision| Outcome { revision: Revision::new(revision), effect: Effect::Set { prev: None } };
    for number in 1..=MAX_REQUESTS as u64 + 1 {
        requests.remember(&number.to_string(), LogIndex::new(number), 0, &outcome(number + 1));
    }
    // The first block begins at index 0, which no entry has.
    let forgotten = BLOCK_ENTRIES - 1;
    assert_eq!(requests.len, MAX_REQUESTS + 1 - forgotten as usize);
    assert_eq!(requests.forgotten_for("any"), Revision::new(forgotten + 1));
    assert!(requests.get(&forgotten.to_string(), 0).is_none());
    assert!(requests.get(&(forgotten + 1).to_string(), 0).is_some());
    let mut store = Store::new();
    store.forget_requests(Revision::new(3));
    let issued_at = |revision| {
        let once = Once { id: "new".to_owned(), issued: Some(Revision::new(revision)) };
        Command::Once(once, Box::new(set("k", "1")))
    };
    let forgotten = Revision::new(3);
    assert_eq!(run(&mut store, &issued_at(3)).effect, Effect::Refused(Refusal::TooOld { forgotten }));
    assert!(run(&mut store, &issued_at(4)).effect.is_change(), "it cannot have been applied before");
}

#[test]
fn large_responses_make_the_memory_shorter() {
    let mut requests = Requests::default();
    let value = Bytes::from(vec![b'x'; 3 << 20]);
    let got = OpEffect::Got(Some(VersionedValue { value, ..VersionedValue::default() }.of(&bytes("k"))));
    let effect = Effect::Txn(crate::TxnEffect { succeeded: true, effects: vec![got] });
    for number in 1..=100 {
        let outcome = Outcome { revision: Revision::new(number), effect: effect.clone() };
        requests.remember(&number.to_string(), LogIndex::new(number), 0, &outcome);
    }
    assert!(requests.len < 70 && requests.size_bytes() <= MAX_REQUESTS_BYTES);
    assert_eq!(requests.forgotten_for("any"), Revision::new(100 - requests.len as u64));
}

#[test]
fn a_request_that_says_how_old_it_is_only_the_second_time_is_the_same() {
    let mut store = Store::new();
    let first = run(&mut store, &once("a", set("k", "1")));
    let issued = Once { issued: Some(Revision::new(1)), ..named("a") };
    assert_eq!(run(&mut store, &Command::Once(issued, Box::new(set("k", "1")))), first);
}

#[test]
fn a_clone_remembers_the_same() {
    let mut store = Store::new();
    // In several blocks.
    let sets = (0..100).map(|number| once(&number.to_string(), set("k", "1")));
    let outcomes: Vec<_> = sets.clone().map(|set| run(&mut store, &set)).collect();
    let mut clone = store.clone();
    for (set, outcome) in sets.zip(outcomes) {
        assert_eq!(run(&mut clone, &set).revision, outcome.revision);
    }
    run(&mut clone, &once("new", set("k", "2")));
    assert_ne!(clone.state_hash(), store.state_hash());
}

#[test]
fn pitfall_127_a_long_response_is_not_remembered() {
    let mut store = Store::new();
    run(&mut store, &set("long", &"x".repeat(5000)));
    let keep = Op::Set { key: bytes("long"), value: None, lease: crate::Attachment::None, prev_kv: true };
    let swap = Command::Txn(Txn { success: vec![keep], ..Txn::default() });
    let before = store.size_bytes();
    let first = run(&mut store, &once("b", swap.clone()));
    assert!(first.effect.size_bytes() > 5000, "the first response is whole");
    // A response without the value would say that there was none.
    let effect = Effect::Refused(Refusal::TooOld { forgotten: first.revision });
    assert_eq!(run(&mut store, &once("b", swap)), Outcome { effect, ..first }, "it is not applied again");
    assert!(store.size_bytes() < before + 200, "{} bytes after {before}", store.size_bytes());
}

#[test]
fn a_request_has_the_same_digest_in_every_version() {
    // Members of two versions may get the first attempt and the second.
    let spelled = br#"{"command":"SET","key":"k","value":"1","request_id":"a""#;
    assert_eq!(named("a").digest(None, &once("a", set("k", "1")).encode()), XxHash3_64::oneshot(spelled));
}

#[test]
fn nobody_pushes_out_the_share_of_another_user() {
    let send = |requests: &mut Requests, numbers: std::ops::Range<u64>| {
        for number in numbers {
            let user = if number % 1000 == 1 { "ann" } else { "eve" };
            let outcome = Outcome { revision: Revision::new(number), effect: Effect::Set { prev: None } };
            requests.remember(&format!("{user}\0{number}"), LogIndex::new(number), 0, &outcome);
        }
    };
    let (mut requests, full) = (Requests::default(), MAX_REQUESTS as u64);
    send(&mut requests, 1..full + 3000);
    assert!(requests.get("ann\x001", 0).is_some() && requests.get("eve\x002000", 0).is_none());
    assert!(requests.len() <= MAX_REQUESTS && requests.forgotten_for("any") >= Revision::new(2000));
    // A node that begins with a database file forgets the same.
    let mut loaded = Requests::default();
    requests.forgotten().for_each(|(user, through)| loaded.set_forgotten(user, through));
    assert!(requests.after(LogIndex::ZERO).all(|done| loaded.add(done.clone())));
    for requests in [&mut requests, &mut loaded] {
        send(requests, full + 3000..full + 6000);
    }
    assert_eq!(loaded.hash_sum(), requests.hash_sum());
    // Nor does anybody make the requests of another user look too old.
    assert_eq!(requests.forgotten_for("ann\0new"), NEVER);
    assert!(requests.forgotten_for("eve\0new") >= Revision::new(5000));
    assert_eq!(requests.forgotten_for("without a user"), requests.forgotten_for("eve\0new"));
}

#[test]
fn what_is_forgotten_of_each_user_is_in_the_lines_of_a_store() {
    let text = "{\"forgotten_requests\":1}\n{\"forgotten_requests\":3,\"user\":7}\n{\"forgotten_requests\":2,\"user\":9}\n";
    let block = StoreBlock::parse(text.as_bytes()).unwrap();
    let store = Store::assemble([block], LogIndex::new(9), Revision::new(3)).unwrap();
    let mut written = Vec::new();
    store.lines().next(&mut written);
    assert_eq!(written, text.as_bytes());
}
