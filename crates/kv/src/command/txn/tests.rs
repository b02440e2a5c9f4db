//! What transactions mean, example by example. `store/tests.rs` compares them with a plain model.

use lograft_types::LogIndex;

use super::*;
use crate::command::effect::Refusal;
use crate::store::Store;
use crate::{Command, Effect, OpEffect, Outcome, TxnEffect, VersionedValue};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn set(key: &str, value: &str) -> Op {
    Op::Set {
        key: bytes(key),
        value: Some(bytes(value)),
        lease: Attachment::None,
        value_type: None,
        prev_kv: false,
    }
}

fn set_returning_prev(key: &str, value: &str) -> Op {
    Op::Set {
        key: bytes(key),
        value: Some(bytes(value)),
        lease: Attachment::None,
        value_type: None,
        prev_kv: true,
    }
}

fn get(key: &str) -> Op {
    Op::Get { key: bytes(key) }
}

fn delete(key: &str) -> Op {
    Op::Delete { key: bytes(key), prev_kv: false }
}

fn delete_prefix(prefix: &str) -> Op {
    Op::DeleteRange { range: KeyRange::prefix(&bytes(prefix)), prev_kv: false }
}

fn is(key: &str, value: &str) -> Compare {
    Compare {
        keys: CompareTarget::Key(bytes(key)),
        result: Ordering::Equal,
        operand: Operand::Value(bytes(value)),
    }
}

fn run(store: &mut Store, txn: Txn) -> Outcome {
    store.apply_command(store.applied().next(), &Command::Txn(txn))
}

fn store() -> Store {
    let mut store = Store::new();
    let success = vec![set("a", "1"), set("b/1", "x"), set("b/2", "x")];
    run(&mut store, Txn { success, ..Txn::default() });
    assert_eq!((store.revision(), store.applied()), (Revision::new(2), LogIndex::new(1)));
    store
}

#[test]
fn all_changes_have_one_revision_and_later_operations_see_earlier_ones() {
    let mut store = store();
    let success = vec![get("a"), set_returning_prev("a", "2"), get("a"), delete_prefix("b/"), get("b/1")];
    let outcome = run(&mut store, Txn { compare: vec![is("a", "1")], success, ..Txn::default() });
    let stored = |value: &str, modified, version| {
        let create_revision = Revision::new(2);
        let mod_revision = Revision::new(modified);
        VersionedValue { value: bytes(value), create_revision, mod_revision, version, ..Default::default() }
            .with_key(&bytes("a"))
    };
    let effects = vec![
        OpEffect::Got(Some(stored("1", 2, 1))),
        OpEffect::Set { prev: Some(stored("1", 2, 1)) },
        OpEffect::Got(Some(stored("2", 3, 2))),
        OpEffect::RangeDeleted { deleted: 2, prev: Vec::new() },
        OpEffect::Got(None),
    ];
    let effect = Effect::Txn(TxnEffect { succeeded: true, effects });
    assert_eq!(outcome, Outcome { revision: Revision::new(3), effect });
}

#[test]
fn a_transaction_that_changes_nothing_takes_no_revision() {
    let mut store = store();
    let before = store.state_hash();
    let failure = vec![delete("c"), delete_prefix("c"), get("a")];
    let outcome = run(
        &mut store,
        Txn { compare: vec![is("a", "9")], success: vec![set("a", "2")], failure, ..Txn::default() },
    );
    let Effect::Txn(TxnEffect { succeeded, .. }) = outcome.effect else { panic!() };
    assert!(!succeeded);
    assert_eq!((outcome.revision, store.state_hash()), (Revision::new(2), before));
}

/// As in etcd, an operation's changes do not affect the comparisons of a later nested transaction.
#[test]
fn all_comparisons_are_evaluated_before_any_operation() {
    let mut store = store();
    let inner = Txn {
        compare: vec![is("a", "1")],
        success: vec![set("c", "yes")],
        failure: vec![set("c", "no")],
        if_lease: None,
        large_result_bytes: None,
    };
    run(&mut store, Txn { success: vec![set("a", "2"), Op::Txn(inner)], ..Txn::default() });
    assert_eq!(store.get(b"c").map(|stored| stored.value()), Some(&b"yes"[..]));
}

#[test]
fn a_missing_key_compares_with_zero_revisions_and_no_value() {
    let store = store();
    let compare = |keys: &CompareTarget, result, operand: Operand| {
        let compare = Compare { keys: keys.clone(), result, operand };
        match store.read(None, &Txn { compare: vec![compare], ..Txn::default() }) {
            Effect::Txn(effect) => effect.succeeded,
            other => panic!("{other:?}"),
        }
    };
    let missing = [CompareTarget::Key(bytes("c")), CompareTarget::Range(KeyRange::prefix(&bytes("c")))];
    for keys in &missing {
        assert!(compare(keys, Ordering::Equal, Operand::Version(0)));
        assert!(compare(keys, Ordering::Equal, Operand::CreateRevision(Revision::new(0))));
        assert!(compare(keys, Ordering::Less, Operand::ModRevision(Revision::new(1))));
        assert!(!compare(keys, Ordering::Equal, Operand::Value(Bytes::new())));
        assert!(!compare(keys, Ordering::NotEqual, Operand::Value(bytes("x"))));
    }
    let all = CompareTarget::Range(KeyRange::prefix(&bytes("b/")));
    assert!(compare(&all, Ordering::Equal, Operand::Value(bytes("x"))), "every key is compared");
    assert!(!compare(
        &CompareTarget::Range(KeyRange::prefix(&Bytes::new())),
        Ordering::Equal,
        Operand::Value(bytes("x"))
    ));
}

#[test]
fn a_key_that_may_change_twice_is_found_in_either_branch() {
    let txn = |success: Vec<Op>, failure: Vec<Op>| Txn { success, failure, ..Txn::default() };
    let nested = |success, failure| Op::Txn(txn(success, failure));
    let allowed = [
        txn(vec![set("a", ""), set("b", "")], vec![set("a", "")]),
        txn(vec![delete("a"), delete_prefix("a")], vec![]),
        txn(vec![get("a"), set("a", ""), get("a")], vec![]),
        txn(vec![set("b", ""), delete_prefix("a")], vec![]),
        txn(vec![nested(vec![set("a", "")], vec![set("a", "")])], vec![]),
        txn(vec![nested(vec![set("a", "")], vec![delete_prefix("a")]), set("b", "")], vec![]),
    ];
    for txn in allowed {
        assert_eq!(txn.check(), Ok(()), "{txn:?}");
    }
    let refused = [
        txn(vec![set("a", ""), set("a", "")], vec![]),
        txn(vec![], vec![set("a", ""), delete("a")]),
        txn(vec![delete_prefix(""), set("a", "")], vec![]),
        txn(vec![set("a", ""), nested(vec![], vec![set("a", "")])], vec![]),
        txn(vec![nested(vec![set("a", "")], vec![]), nested(vec![], vec![delete("a")])], vec![]),
    ];
    for txn in refused {
        let twice = txn.check().expect_err("a key is changed twice");
        assert!(twice.0.is_empty() || twice.0 == "a", "{txn:?}: {twice}");
    }
}

#[test]
fn a_transaction_that_would_remove_too_many_keys_changes_nothing() {
    let mut store = store();
    let prefix = Op::DeleteRange { range: KeyRange::prefix(&bytes("n/")), prev_kv: false };
    let remove = || Txn { success: vec![set("a", "2"), prefix.clone()], ..Txn::default() };
    let number = |number: usize| Command::Set {
        key: bytes(&format!("n/{number}")),
        value: Bytes::new(),
        if_mod_revision: None,
    };
    (0..=MAX_TOUCHED_KEYS).for_each(|one| drop(store.apply_command(store.applied().next(), &number(one))));
    let before = store.state_hash();
    assert_eq!(run(&mut store, remove()).effect, Effect::Refused(Refusal::TooLarge));
    assert_eq!(store.state_hash(), before);
    let everywhere = |prefix: &&str| Compare {
        keys: CompareTarget::Range(KeyRange::prefix(&bytes(prefix))),
        result: Ordering::Equal,
        operand: Operand::Version(1),
    };
    let compare = |keys: &[&str]| Txn { compare: keys.iter().map(everywhere).collect(), ..Txn::default() };
    assert_eq!(store.read(None, &compare(&["n/"])), Effect::Refused(Refusal::TooLarge));
    assert!(matches!(store.read(None, &compare(&["n/1", "n/2"])), Effect::Txn(_)));
    run(&mut store, Txn { success: vec![delete("n/7")], ..Txn::default() });
    assert!(run(&mut store, remove()).effect.is_change());
    assert_eq!(store.len(), 3);
}

#[test]
fn a_large_transaction_needs_its_feature_level_and_has_a_bounded_result() {
    let mut store = store();
    let value = "x".repeat(MAX_RETURNED_BYTES);
    run(&mut store, Txn { success: vec![set("n", &value)], ..Txn::default() });
    let large = |reads: usize| Txn {
        success: vec![get("n"); reads],
        large_result_bytes: Some(MAX_LARGE_RETURNED_BYTES),
        ..Txn::default()
    };
    assert_eq!(run(&mut store, large(2)).effect, Effect::Refused(Refusal::UpgradeRequired));
    store.apply_command(store.applied().next(), &Command::Upgrade { feature_level: 2 });
    assert!(matches!(run(&mut store, large(2)).effect, Effect::Txn(_)));
    let too_many = MAX_LARGE_RETURNED_BYTES / value.len() + 1;
    assert_eq!(run(&mut store, large(too_many)).effect, Effect::Refused(Refusal::TooLarge));

    // The budget ends within the range: only its small pairs fit.
    let range = KeyRange::default();
    for last in [Op::List(Selection::all(range.clone())), Op::DeleteRange { range, prev_kv: true }] {
        let mut txn = large(too_many - 1);
        txn.success.push(last);
        assert_eq!(run(&mut store, txn.clone()).effect, Effect::Refused(Refusal::TooLarge));
        txn.success.remove(0);
        assert!(matches!(run(&mut store, txn).effect, Effect::Txn(_)));
    }
}

#[test]
fn a_transaction_that_would_return_too_much_changes_nothing() {
    let mut store = store();
    let half = "x".repeat(MAX_RETURNED_BYTES / 2);
    let txn_over = |keys: &[&str], op: fn(&str) -> Op| Txn {
        success: keys.iter().map(|key| op(key)).collect(),
        ..Txn::default()
    };
    let both = ["n/1", "n/2"];
    run(&mut store, Txn { success: vec![set("n/1", &half), set("n/2", &half)], ..Txn::default() });
    let before = store.state_hash();
    let range = |prev_kv| Op::DeleteRange { range: KeyRange::prefix(&bytes("n/")), prev_kv };
    for too_much in [
        txn_over(&both, |key| Op::Delete { key: bytes(key), prev_kv: true }),
        txn_over(&both, |key| set_returning_prev(key, "")),
        Txn { success: vec![range(true)], ..Txn::default() },
        Txn { success: vec![set("a", &half), get("a"), get("n/1")], ..Txn::default() },
    ] {
        assert_eq!(run(&mut store, too_much).effect, Effect::Refused(Refusal::TooLarge));
        assert_eq!(store.state_hash(), before);
    }
    assert_eq!(store.read(None, &txn_over(&both, get)), Effect::Refused(Refusal::TooLarge));
    assert!(matches!(store.read(None, &txn_over(&both[..1], get)), Effect::Txn(_)));
    let larger = set("n/1", &half.repeat(3));
    run(&mut store, Txn { success: vec![larger], ..Txn::default() });
    assert!(
        matches!(store.read(None, &txn_over(&both[..1], get)), Effect::Txn(_)),
        "a value of any size can be read alone"
    );
    assert!(run(&mut store, Txn { success: vec![range(false)], ..Txn::default() }).effect.is_change());
}

#[test]
fn a_complete_list_is_limited_by_the_size_that_it_has_after_the_earlier_operations() {
    let half = "x".repeat(MAX_RETURNED_BYTES / 2);
    let mut store = store();
    for (key, value) in [("n/1", ""), ("n/2", ""), ("n/3", &*half), ("n/4", &*half)] {
        run(&mut store, Txn { success: vec![set(key, value)], ..Txn::default() });
    }
    let is_refused = |changes: &[Op], list: Selection| {
        let success = [changes, &[Op::List(list)]].concat();
        run(&mut store.clone(), Txn { success, ..Txn::default() }).effect
            == Effect::Refused(Refusal::TooLarge)
    };
    let all = Selection::all(KeyRange::prefix(&bytes("n/")));
    let two = Selection { limit: 2, ..all.clone() };
    let sets = [set("n/1", ""), set("n/2", "")];
    assert!(is_refused(&sets, all.clone()));
    assert!(!is_refused(&sets[..1], two.clone()));
    assert!(is_refused(&[delete("n/1"), delete("n/2")], two.clone()));
    assert!(is_refused(&sets, Selection { sort: crate::Sort::ModRevision, ..two.clone() }));
    let modified = crate::Revisions { min: None, max: Some(store.revision()) };
    assert!(is_refused(&sets, Selection { modified, ..two }));
    assert!(!is_refused(&[set("n/3", "")], all.clone()), "an overwritten value is not returned");
    assert!(!is_refused(&[set("n/1", &half), set("n/2", &half)], Selection { keys_only: true, ..all }));
}

#[test]
fn a_prefix_is_a_range() {
    let end = |prefix: &[u8]| KeyRange::prefix(&Bytes::copy_from_slice(prefix)).end;
    assert_eq!(end(b"a/"), Some(Bytes::from_static(b"a0")));
    assert_eq!(end(b"a\xff\xff"), Some(Bytes::from_static(b"b")));
    assert_eq!(end(b"\xff"), None);
    assert_eq!(end(b""), None);
}

#[test]
fn a_large_transaction_scans_the_store_a_bounded_number_of_times() {
    let mut store = store();
    store.apply_command(store.applied().next(), &Command::Upgrade { feature_level: 2 });
    let success = (0..2000).map(|key| set(&format!("n/{key}"), "")).collect();
    run(&mut store, Txn { success, ..Txn::default() });
    let is_refused = |compare, success| {
        let txn =
            Txn { compare, success, large_result_bytes: Some(MAX_LARGE_RETURNED_BYTES), ..Txn::default() };
        run(&mut store.clone(), txn).effect == Effect::Refused(Refusal::TooLarge)
    };

    let keys = CompareTarget::Range(KeyRange::prefix(&bytes("n/")));
    let compare = Compare { keys, result: Ordering::Equal, operand: Operand::Version(1) };
    assert!(!is_refused(vec![compare.clone(); 100], vec![delete_prefix("n/")]));
    assert!(is_refused(vec![compare; 600], Vec::new()));

    let first = Selection { limit: 1, ..Selection::all(KeyRange::default()) };
    let oldest = Selection { sort: crate::Sort::CreateRevision, ..first.clone() };
    assert!(!is_refused(Vec::new(), vec![Op::List(first); 600]));
    assert!(is_refused(Vec::new(), vec![Op::List(oldest); 600]));
}

#[test]
fn a_page_after_a_write_is_cut_short_and_not_refused_at_any_level() {
    for feature_level in [3, 4] {
        let mut store = Store::new();
        let mut run = |command: Command| store.apply_command(store.applied().next(), &command).effect;
        run(Command::Upgrade { feature_level });
        let sets = (0..100).map(|key| set(&format!("k/{key}"), &"x".repeat(1000))).collect();
        run(Command::Txn(Txn { success: sets, ..Txn::default() }));

        let range = KeyRange::prefix(&"k/".into());
        let list = Op::List(Selection { range, limit: 100, max_bytes: 5000, ..Selection::default() });
        let mut write_and_list = |lists: usize| {
            let mut success = vec![set("other", "")];
            success.resize(1 + lists, list.clone());
            // Release 0.4 has proposed such a transaction without a limit.
            let large_result_bytes = if feature_level == 4 { Some(20_000) } else { None };
            run(Command::Txn(Txn { success, large_result_bytes, ..Txn::default() }))
        };
        let Effect::Txn(effect) = write_and_list(1) else { panic!("refused at level {feature_level}") };
        assert!(matches!(&effect.effects[1], OpEffect::Listed(page) if page.more && page.items.len() == 4));
        let is_refused = write_and_list(2) == Effect::Refused(Refusal::TooLarge);
        assert_eq!(is_refused, feature_level == 4, "the pairs of pages count towards the limit");
    }
}
