use bytes::Bytes;
use lograft_types::level;

use super::*;
use crate::command::annotation::Annotation;
use crate::{Attachment, Compare, CompareTarget, Op, Operand, Ordering, RequestId, Txn};

const UNCHECKED: Effect = Effect::Refused(Refusal::Unchecked);

fn set(key: &'static str, value: &'static str) -> Command {
    Command::Set { key: key.into(), value: value.into(), if_mod_revision: None }
}

fn set_schema(prefix: &str, overrides: &str, json: &str) -> Command {
    let schema = Schema { prefix: prefix.into(), overrides: overrides.into(), json: json.into() };
    Command::Txn(Txn::default()).annotated(Annotation { schemas: vec![schema], ..Annotation::default() })
}

fn checked(store: &Store, mut command: Command) -> Command {
    command.set_check(store.rehearse(None, &command).check);
    command
}

fn run(store: &mut Store, command: &Command) -> Effect {
    store.apply(store.applied.next(), &command.encode()).unwrap().effect
}

fn run_checked(store: &mut Store, command: Command) -> Effect {
    let command = checked(store, command);
    run(store, &command)
}

/// Returns a store with a schema for `app/`, whose overrides are in `canary/`.
fn store() -> Store {
    let mut store = Store::default();
    run(&mut store, &Command::Upgrade { feature_level: level::CURRENT });
    run_checked(&mut store, set_schema("app/", "canary/", "{}"));
    store
}

#[test]
fn every_kind_of_write_under_a_schema_needs_a_check() {
    let range = |start: &'static str| KeyRange { start: start.into(), end: None };
    let txn = |operation| Command::Txn(Txn { failure: vec![operation], ..Txn::default() });
    for command in [
        set("app/a", "1"),
        set("canary/x/a", "1"),
        Command::Delete { key: "app/a".into(), if_mod_revision: None },
        txn(Op::DeleteRange { range: range(""), prev_kv: false }),
        txn(Op::DeleteRange { range: range("canary/x"), prev_kv: false }),
        set_schema("other/", "", "{}"),
    ] {
        let mut store = store();
        assert_eq!(run(&mut store, &command), UNCHECKED, "{command:?}");
        assert!(!matches!(run_checked(&mut store, command), Effect::Refused(_)));
    }
    assert_ne!(run(&mut store(), &set("app", "1")), UNCHECKED);
}

#[test]
fn a_check_holds_until_a_key_the_schema_or_the_branch_changes() {
    let compare = Compare {
        keys: CompareTarget::Key("switch".into()),
        result: Ordering::Equal,
        operand: Operand::Version(0),
    };
    let write = Op::Set {
        key: "app/a".into(),
        value: Some(Bytes::new()),
        lease: Attachment::None,
        value_type: None,
        prev_kv: false,
    };
    let txn = Command::Txn(Txn { compare: vec![compare], failure: vec![write], ..Txn::default() });
    for (between, holds) in [
        (set("elsewhere", "1"), true),
        (set("app/b", "1"), false),
        (set("canary/x/b", "1"), false),
        (Command::Delete { key: "app/old".into(), if_mod_revision: None }, false),
        (set_schema("app/", "canary/", "true"), false),
        (set("switch", "1"), false),
    ] {
        let mut store = store();
        run_checked(&mut store, set("app/old", "1"));
        let command = checked(&store, txn.clone());
        run_checked(&mut store, between.clone());
        assert_eq!(run(&mut store, &command) != UNCHECKED, holds, "{between:?}");
    }
}

#[test]
fn a_retry_gets_its_recorded_result_with_any_check_or_none() {
    let mut store = store();
    let id = RequestId { id: "once".into(), issued: None };
    let command = Command::Idempotent(id, Box::new(set("app/a", "1")));
    assert_eq!(run(&mut store, &command), UNCHECKED);
    let effect = run_checked(&mut store, command.clone());
    let revision = store.revision();
    assert_eq!(run(&mut store, &command), effect);
    assert_eq!(run_checked(&mut store, command), effect);
    assert_eq!(store.revision(), revision);
}

#[test]
fn schemas_do_not_nest() {
    for (prefix, overrides) in
        [("app/db/", ""), ("a", ""), ("canary/x/", ""), ("b/", "app/x/"), ("b/", "b/c/")]
    {
        let effect = run_checked(&mut store(), set_schema(prefix, overrides, "{}"));
        assert_eq!(effect, Effect::Refused(Refusal::SchemasOverlap), "{prefix} {overrides}");
    }
}

#[test]
fn writes_that_have_lost_are_ahead_of_others_until_they_are_applied_or_given_up() {
    let mut store = store();
    let [first, second, other] = ["1", "2", "3"].map(|value| set("app/a", value));
    let losers = [&first, &second, &first].map(|command| checked(&store, command.clone()));
    run_checked(&mut store, set("canary/x/a", "0"));
    for loser in &losers {
        assert_eq!(run(&mut store, loser), UNCHECKED);
    }
    let losses = |store: &Store, command| -> Vec<_> {
        store.retries_ahead(command).iter().map(|retry| retry.losses).collect()
    };
    assert_eq!([&first, &second, &other].map(|command| losses(&store, command)), [&[][..], &[2], &[2, 1]]);
    assert!(store.retries_ahead(&set_schema("other/", "", "{}")).is_empty());

    let ahead = store.retries_ahead(&other);
    run_checked(&mut store, first.clone());
    assert!(!store.expects(&ahead[0]) && store.expects(&ahead[1]));
    assert_eq!(run(&mut store, &second), UNCHECKED);
    assert!(store.retries_ahead(&other).is_empty());
}
