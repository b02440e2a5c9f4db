use bytes::Bytes;
use lograft_types::LogIndex;
use proptest::prelude::*;

use super::*;
use crate::leases::types::{Attachment, Checkpoint, RemainingTtl};
use crate::testing::history;
use crate::{
    Command, Compare, CompareTarget, Effect, LineError, Op, OpEffect, Operand, Ordering, Outcome, Refusal,
    Store, StoreBlock, Txn, TxnEffect,
};

const LEASE: LeaseId = LeaseId::new(7);

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn run(store: &mut Store, command: &Command) -> Outcome {
    store.apply(store.applied().next(), &command.encode()).expect("an encoded command can be applied")
}

/// Applies a command and returns its effect. Asserts that a refused command changes nothing.
fn effect(store: &mut Store, command: &Command) -> Effect {
    let before = store.state_hash();
    let outcome = run(store, command);
    if let Effect::Refused(_) = outcome.effect {
        assert_eq!(store.state_hash(), before, "a refused command changes nothing");
    }
    outcome.effect
}

fn grant(lease: LeaseId) -> Command {
    Command::Grant { lease, ttl_ms: 10_000, label: None }
}

fn revoke(lease: LeaseId) -> Command {
    Command::Revoke { lease, granted: None }
}

fn set(key: &str, value: Option<&str>, lease: Attachment) -> Command {
    let set = Op::Set { key: bytes(key), value: value.map(bytes), lease, value_type: None, prev_kv: false };
    Command::Txn(Txn { success: vec![set], ..Txn::default() })
}

fn plain_set(key: &str) -> Command {
    Command::Set { key: bytes(key), value: bytes("plain"), if_mod_revision: None }
}

fn stored(store: &Store, key: &str) -> (String, LeaseId) {
    let stored = store.get(key.as_bytes()).expect("the key exists");
    (String::from_utf8_lossy(stored.value()).into_owned(), stored.lease())
}

/// A store with a lease and two keys that are attached to it.
fn store() -> Store {
    let mut store = Store::new();
    run(&mut store, &grant(LEASE));
    run(&mut store, &set("a", Some("1"), Attachment::To(LEASE)));
    run(&mut store, &set("b", Some("1"), Attachment::To(LEASE)));
    run(&mut store, &plain_set("c"));
    store
}

fn attached(store: &Store) -> Vec<&[u8]> {
    store.attached_keys(LEASE).collect()
}

#[test]
fn revoking_a_lease_deletes_all_its_keys_in_one_revision() {
    let mut store = store();
    assert_eq!(attached(&store), [b"a", b"b"]);
    let revision = store.revision().next();
    let ended = Outcome { revision, effect: Effect::Revoked { lease: LEASE, deleted: 2 } };
    assert_eq!(run(&mut store, &revoke(LEASE)), ended);
    let changes = store.history().get(revision).expect("the revision has changes").records();
    assert!(changes.iter().all(|change| change.is_delete));
    assert_eq!((changes.len(), store.len(), store.lease(LEASE)), (2, 1, None));
    assert_eq!(effect(&mut store, &revoke(LEASE)), Effect::Refused(Refusal::NoLease(LEASE)));
}

#[test]
fn a_lease_without_keys_takes_no_revision() {
    let mut store = Store::new();
    assert_eq!(run(&mut store, &grant(LEASE)).revision, Revision::EMPTY_STORE);
    let ended = run(&mut store, &revoke(LEASE));
    assert_eq!(ended.revision, Revision::EMPTY_STORE);
    assert_eq!(ended.effect, Effect::Revoked { lease: LEASE, deleted: 0 });
}

#[test]
fn an_id_is_granted_once() {
    let mut store = store();
    assert_eq!(effect(&mut store, &grant(LEASE)), Effect::Refused(Refusal::LeaseExists(LEASE)));
    assert!(
        Command::decode(br#"{"command":"GRANT","lease":0,"ttl_ms":1}"#).is_err(),
        "0 stands for no lease"
    );
}

#[test]
fn a_key_has_the_lease_of_its_last_set() {
    let mut store = store();
    run(&mut store, &plain_set("a"));
    assert_eq!(
        (stored(&store, "a"), attached(&store)),
        (("plain".to_owned(), LeaseId::NONE), vec![&b"b"[..]])
    );
    run(&mut store, &set("b", Some("2"), Attachment::Kept));
    assert_eq!(stored(&store, "b"), ("2".to_owned(), LEASE));
    let other = LeaseId::new(8);
    run(&mut store, &grant(other));
    run(&mut store, &set("b", None, Attachment::To(other)));
    assert_eq!(stored(&store, "b"), ("2".to_owned(), other));
    run(&mut store, &revoke(LEASE));
    assert_eq!(store.len(), 3, "the revoked lease had no attached keys left");
}

#[test]
fn keeping_a_missing_value_or_attaching_a_missing_lease_is_refused() {
    let mut store = store();
    let gone = LeaseId::new(9);
    let no_key = Effect::Refused(Refusal::NoKey(bytes("new")));
    assert_eq!(effect(&mut store, &set("new", None, Attachment::None)), no_key);
    assert_eq!(effect(&mut store, &set("new", Some("1"), Attachment::Kept)), no_key);
    let no_lease = Effect::Refused(Refusal::NoLease(gone));
    assert_eq!(effect(&mut store, &set("a", Some("2"), Attachment::To(gone))), no_lease);
}

/// Once a lock's lease is revoked, the state machine refuses the former holder's fenced writes to other keys.
#[test]
fn a_late_write_is_refused_by_the_state_machine() {
    let mut store = store();
    let Command::Txn(txn) = set("c", Some("fenced"), Attachment::None) else { unreachable!() };
    let fenced = Command::Txn(Txn { if_lease: Some(LEASE), ..txn.clone() });
    assert!(effect(&mut store, &fenced).is_change());
    let holds = Compare {
        keys: CompareTarget::Key(bytes("a")),
        result: Ordering::Equal,
        operand: Operand::Lease(LEASE),
    };
    let compared = Command::Txn(Txn { compare: vec![holds], ..txn });
    assert!(effect(&mut store, &compared).is_change());
    run(&mut store, &revoke(LEASE));
    assert_eq!(effect(&mut store, &fenced), Effect::Refused(Refusal::NoLease(LEASE)));
    let failed = TxnEffect { succeeded: false, effects: Vec::<OpEffect>::new() };
    assert_eq!(effect(&mut store, &compared), Effect::Txn(failed));
}

fn checkpoint(granted: LogIndex) -> Command {
    let leases = vec![RemainingTtl { lease: LEASE, granted, left_ms: 5000 }];
    Command::Checkpoint(Checkpoint { clock_ms: 2000, leases })
}

#[test]
fn leader_commands_for_a_lease_do_not_affect_a_later_one_with_the_same_id() {
    let mut store = store();
    let granted = store.lease(LEASE).expect("the lease exists").granted;
    run(&mut store, &revoke(LEASE));
    run(&mut store, &grant(LEASE));
    let late = Command::Revoke { lease: LEASE, granted: Some(granted) };
    assert_eq!(effect(&mut store, &late), Effect::Refused(Refusal::NoLease(LEASE)));
    run(&mut store, &checkpoint(granted));
    let lease = store.lease(LEASE).expect("the lease exists").clone();
    assert_eq!((lease.ttl_ms, lease.is_checkpointed()), (10_000, false));
    run(&mut store, &checkpoint(lease.granted));
    assert_eq!(store.lease(LEASE), Some(&Lease { left_ms: 5000, measured_at_ms: 2000, ..lease }));
}

#[test]
fn a_renewal_clears_the_deadline_and_leaves_the_clock() {
    let mut store = store();
    let lease = store.lease(LEASE).expect("the lease exists").clone();
    run(&mut store, &checkpoint(lease.granted));
    run(&mut store, &Command::Checkpoint(Checkpoint::renewal(LEASE, lease.granted, lease.ttl_ms)));
    assert_eq!((store.lease(LEASE), store.lease_clock_ms()), (Some(&lease), 2000));
}

#[test]
fn the_number_of_keys_on_a_lease_is_limited() {
    let mut store = store();
    for number in 2..MAX_LEASE_KEYS {
        let command = set(&format!("k{number}"), Some(""), Attachment::To(LEASE));
        store.apply_command(store.applied().next(), &command);
    }
    let full = Effect::Refused(Refusal::LeaseFull(LEASE));
    assert_eq!(effect(&mut store, &set("one more", Some(""), Attachment::To(LEASE))), full);
    assert!(effect(&mut store, &set("a", Some("2"), Attachment::To(LEASE))).is_change());
    let ended = run(&mut store, &revoke(LEASE));
    assert_eq!(ended.effect, Effect::Revoked { lease: LEASE, deleted: MAX_LEASE_KEYS as u64 });
}

fn all_lines(store: &Store) -> String {
    let mut lines = store.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    String::from_utf8(out).expect("lines are JSON")
}

#[test]
fn lease_lines_come_between_tombstones_and_keys() {
    let mut store = store();
    run(&mut store, &Command::Delete { key: bytes("b"), if_mod_revision: None });
    run(&mut store, &checkpoint(LogIndex::new(1)));
    let expected = concat!(
        "{\"deleted\":\"b\",\"revision\":5}\n",
        "{\"lease_clock_ms\":2000}\n",
        "{\"lease\":7,\"granted\":1,\"granted_revision\":1,\"ttl_ms\":10000,\"left_ms\":5000,\"measured_at_ms\":2000}\n",
        "{\"change\":2,\"time_ms\":0,\"key\":\"a\",\"absent_since\":0}\n",
        "{\"change\":3,\"time_ms\":0,\"key\":\"b\",\"absent_since\":0}\n",
        "{\"change\":4,\"time_ms\":0,\"key\":\"c\",\"absent_since\":0}\n",
        "{\"change\":5,\"time_ms\":0,\"delete\":true,\"key\":\"b\",\"value\":\"1\",",
        "\"create_revision\":3,\"mod_revision\":3,\"version\":1,\"lease\":7}\n",
        "{\"key\":\"a\",\"value\":\"1\",\"create_revision\":2,\"mod_revision\":2,\"version\":1,\"lease\":7}\n",
        "{\"key\":\"c\",\"value\":\"plain\",\"create_revision\":4,\"mod_revision\":4,\"version\":1}\n",
    );
    assert_eq!(all_lines(&store), expected);
    let read = |lines: &str| {
        let block = StoreBlock::parse(lines.as_bytes())?;
        Store::assemble([block], store.applied(), store.revision())
    };
    assert_eq!(read(expected).map(|read| read.state_hash()), Ok(store.state_hash()));
    let without = expected.replace(
        "{\"lease\":7,\"granted\":1,\"granted_revision\":1,\"ttl_ms\":10000,\"left_ms\":5000,\"measured_at_ms\":2000}\n",
        "",
    );
    assert_eq!(read(&without), Err(LineError::NoLease { lease: LEASE }));
    for (from, to) in [
        (":5000", ":10001"),
        ("granted_revision\":1", "granted_revision\":0"),
        ("at_ms\":2000", "at_ms\":0"),
        ("clock_ms\":2000", "clock_ms\":0"),
        ("{\"lease\":7", "{\"lease\":0"),
    ] {
        assert!(matches!(read(&expected.replace(from, to)), Err(LineError::Malformed { .. })), "{to}");
    }
}

proptest! {
    /// A store with leases round-trips through its snapshot lines, and then behaves like the original.
    #[test]
    fn leases_round_trip_through_snapshot_lines(history in history(), later in history()) {
        let mut store = Store::new();
        for command in &history {
            run(&mut store, command);
        }
        let lines = all_lines(&store);
        prop_assert_eq!(store.size_bytes(), lines.len() as u64);
        let blocks = lines.split_inclusive('\n').map(|line| StoreBlock::parse(line.as_bytes()).expect("a store's own snapshot lines are valid"));
        let mut read = Store::assemble(blocks, store.applied(), store.revision()).expect("a store's own snapshot lines are valid");
        prop_assert_eq!(&read, &store);
        for command in &later {
            prop_assert_eq!(run(&mut read, command), run(&mut store, command));
        }
        prop_assert_eq!(all_lines(&read), all_lines(&store));
    }
}
