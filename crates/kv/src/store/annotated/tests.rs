use std::sync::Arc;

use bytes::Bytes;
use lograft_types::level;
use proptest::prelude::*;

use super::*;
use crate::{
    AccessChange, Attachment, Capacity, ChangePosition, Compare, CompareTarget, KeyPermission, KeyRange, Op,
    Operand, Ordering, Publication, Resources, Role, StoreBlock, Txn, UserRef,
};

fn schema(prefix: &str, json: &str) -> Schema {
    Schema { prefix: prefix.into(), overrides: String::new(), json: json.into() }
}

fn set(key: &str, value: &str) -> Op {
    Op::Set {
        key: key.to_owned().into(),
        value: Some(value.to_owned().into()),
        lease: Attachment::None,
        value_type: None,
        prev_kv: false,
    }
}

fn write(schemas: &[Schema], success: Vec<Op>) -> Command {
    let annotation = Annotation {
        schemas: schemas.to_vec(),
        message: "why".into(),
        is_brief: true,
        ..Annotation::default()
    };
    Command::Txn(Txn { success, ..Txn::default() }).annotated(annotation)
}

/// Applies a command with a check, and returns its refusal.
fn run(store: &mut Store, mut command: Command) -> Option<Refusal> {
    if command.annotation().is_some() {
        command.set_check(store.rehearse(None, &command).check);
    }
    match store.apply_command(store.applied().next(), &command).effect {
        Effect::Refused(refusal) => Some(refusal),
        _ => None,
    }
}

fn change(store: &mut Store, schemas: &[Schema]) -> Option<Refusal> {
    run(store, write(schemas, Vec::new()))
}

fn store_at(feature_level: u32) -> Store {
    let mut store = Store::new();
    run(&mut store, Command::Upgrade { feature_level });
    store
}

fn listed(store: &Store, prefix: &'static str) -> Vec<(Revision, SchemaChange)> {
    let end = ChangePosition { revision: store.revision(), op: u32::MAX };
    let range = KeyRange::prefix(&Bytes::from(prefix));
    let changes = store.schema_changes(&range, Revision::new(0), end);
    changes.map(|past| (past.position.revision, past.change)).collect()
}

fn snapshot(store: &Store) -> String {
    let mut lines = store.lines();
    let mut text = Vec::new();
    while lines.next(&mut text) > 0 {}
    String::from_utf8(text).unwrap()
}

#[test]
fn a_change_of_a_schema_takes_a_revision_from_level_7_on() {
    for (feature_level, revisions) in [(6, 0), (7, 2)] {
        let mut store = store_at(feature_level);
        for json in ["{}", "{}", ""] {
            assert_eq!(change(&mut store, &[schema("app/", json)]), None);
        }
        assert_eq!(store.revision().get(), 1 + revisions);
        assert_eq!(listed(&store, "app").len() as u64, revisions);
        assert_eq!(listed(&store, "app/db/"), []);
        assert_eq!(store.changed_keys(Revision::EMPTY_STORE).unwrap().count(), 0);
    }
}

#[test]
fn several_schemas_change_together_or_not_at_all() {
    let two = [schema("a/", "{}"), schema("b/", "{}")];
    assert_eq!(change(&mut store_at(6), &two), Some(Refusal::UpgradeRequired));

    let mut store = store_at(7);
    assert_eq!(change(&mut store, &two), None);
    let before = store.state_hash();
    for (second, refusal) in [
        (schema("b/c/", "{}"), Refusal::SchemasOverlap),
        (schema("a/", "true"), Refusal::SchemasOverlap),
        (schema("c/", ""), Refusal::NoSchema),
    ] {
        assert_eq!(change(&mut store, &[schema("a/", ""), second]), Some(refusal));
    }
    let mut failing = write(&[schema("a/", "")], Vec::new());
    let keys = CompareTarget::Key("k".into());
    let compare = Compare { keys, result: Ordering::Equal, operand: Operand::Version(1) };
    failing.txn_mut().unwrap().compare.push(compare);
    assert_eq!(run(&mut store, failing), None);
    assert_eq!(store.state_hash(), before);

    assert_eq!(change(&mut store, &[schema("a/inner/", "{}"), schema("a/", "")]), None);
    assert_eq!(store.revision(), Revision::new(3));
}

#[test]
fn a_write_can_require_that_a_schema_is_unchanged() {
    let mut store = store_at(7);
    change(&mut store, &[schema("a/", "{}")]);
    for (json, refusal) in [("true", Some(Refusal::SchemasChanged)), ("{}", None)] {
        let if_schemas = Some(Schema::digest([Some(&Arc::new(schema("a/", json)))].into_iter()));
        let annotation = Annotation { schemas: vec![schema("a/", "")], if_schemas, ..Annotation::default() };
        assert_eq!(run(&mut store, Command::Txn(Txn::default()).annotated(annotation)), refusal);
    }
}

#[test]
fn a_compaction_discards_the_text_of_a_replaced_schema() {
    let mut store = store_at(7);
    change(&mut store, &[schema("a/", "secret")]);
    change(&mut store, &[schema("a/", "{}")]);
    assert!(snapshot(&store).contains("secret"));
    let revision = store.revision();
    run(&mut store, Command::Compact { revision, purge: true });
    assert!(!snapshot(&store).contains("secret"));
}

#[test]
fn a_revert_is_blocked_by_a_later_change_or_by_a_schema_in_its_way() {
    let mut store = store_at(7);
    change(&mut store, &[schema("a/", "1"), schema("b/", "1"), schema("c/", "1"), schema("d/", "1")]);
    change(&mut store, &[schema("a/", "2"), schema("b/", "2"), schema("c/", ""), schema("d/", "2")]);
    change(&mut store, &[schema("b/", "3"), schema("c/inner/", "3"), schema("d/", "1")]);
    let reverts = |to| {
        let reverts =
            store.schema_reverts(&KeyRange::default(), Revision::new(2), Revision::new(to)).unwrap();
        let show = |revert: &crate::SchemaRevert| format!("{} {}", revert.change.prefix(), revert.is_blocked);
        reverts.iter().map(show).collect::<Vec<_>>()
    };
    assert_eq!(reverts(3), ["a/ false", "b/ true", "c/ true"]);
    assert_eq!(reverts(4), ["a/ false", "b/ false", "c/ false", "c/inner/ false"]);
}

#[test]
fn at_the_data_limit_a_schema_can_only_shrink() {
    let large = "x".repeat(100_000);
    for feature_level in [6, 7] {
        let mut store = store_at(feature_level);
        let capacity = Capacity::new(8 << 20);
        run(&mut store, Command::Publish(Publication { members: Vec::new(), capacity }));
        for number in 0..30 {
            change(&mut store, &[schema(&format!("{number}/"), &large)]);
        }
        assert!(store.is_memory_full());
        assert_eq!(store.schemas().iter().count(), if feature_level == 6 { 30 } else { 19 });

        for (wanted, is_growth) in [
            (schema("new/", "{}"), true),
            (schema("0/", &large.repeat(2)), true),
            (schema("0/", &large[1..]), false),
            (schema("0/", ""), false),
        ] {
            let is_refused = matches!(change(&mut store, &[wanted]), Some(Refusal::MemoryFull { .. }));
            assert_eq!(is_refused, is_growth && feature_level == 7);
        }
    }
}

#[test]
fn a_schema_counts_towards_a_quota_like_a_key() {
    let mut store = store_at(7);
    let role = |quota| {
        let keys = vec![KeyPermission::for_prefix("a/", true, true)];
        let role = Role { keys, operator: true, quota, ..Role::default() };
        AccessChange::SetRole { name: "team".into(), role }
    };
    let as_ann = |command| Command::Authenticated(UserRef::User("ann".into()), Box::new(command));
    let user = AccessChange::SetUser { name: "ann".into(), roles: ["team".to_owned()].into() };
    for change in [role(Resources { keys: 2, bytes: 20, ..Resources::default() }), user, AccessChange::Enable]
    {
        assert_eq!(run(&mut store, Command::Access(change)), None);
    }
    let exceeded =
        |store: &mut Store, schemas: &[Schema], keys| match run(store, as_ann(write(schemas, keys))) {
            Some(Refusal::OverQuota { resource, .. }) => resource,
            other => other.map_or_else(String::new, |refusal| panic!("{refusal:?}")),
        };

    assert_eq!(exceeded(&mut store, &[schema("a/1/", "0123456789")], vec![]), "");
    assert_eq!(store.resources_of("team"), Resources { keys: 1, bytes: 14, ..Resources::default() });
    assert_eq!(exceeded(&mut store, &[schema("a/2/", "012")], vec![]), "bytes");
    assert_eq!(exceeded(&mut store, &[], vec![set("a/k", "0123")]), "bytes");
    assert_eq!(
        exceeded(&mut store, &[schema("a/1/", "0"), schema("a/2/", "0")], vec![set("a/k", "")]),
        "keys"
    );

    run(&mut store, as_ann(Command::Access(role(Resources { bytes: 1, ..Resources::default() }))));
    for json in ["01234", ""] {
        assert!(store.only_shrinks_schemas(&write(&[schema("a/1/", json)], vec![])));
        assert_eq!(exceeded(&mut store, &[schema("a/1/", json)], vec![]), "");
    }
    assert!(!store.only_shrinks_schemas(&write(&[schema("a/1/", "0")], vec![])));
}

fn commands() -> impl Strategy<Value = Command> {
    let prefix = || prop::sample::select(vec!["a/", "a/b/", "c/", "d/\"é/"]);
    let json = prop_oneof![Just(String::new()), "[a\"\n]{1,3}", "x{2000}"];
    let schemas =
        (prefix(), prop::sample::select(vec!["", "", "o/"]), json).prop_map(|(prefix, overrides, json)| {
            Schema { overrides: overrides.into(), ..schema(prefix, &json) }
        });
    let keys = prop::collection::vec(prefix().prop_map(|prefix| set(&format!("{prefix}k"), "v")), 0..3);
    let revision = || (1..30_u64).prop_map(Revision::new);
    prop_oneof![
        12 => (prop::collection::vec(schemas, 0..3), keys).prop_map(|(schemas, keys)| write(&schemas, keys)),
        1 => prop::sample::select(vec![0, 1500, 8000]).prop_map(|limit_bytes| Command::LimitHistory { limit_bytes }),
        1 => revision().prop_map(|revision| Command::Compact { revision, purge: false }),
        1 => revision().prop_map(|through| Command::EvictHistory { through }),
        1 => revision().prop_map(|revision| Command::Bump { revision, ages_keys: false }),
    ]
}

proptest! {
    #[test]
    fn the_history_of_schemas_is_bounded_true_and_survives_a_restart(commands in prop::collection::vec(commands(), 0..60)) {
        let mut store = store_at(level::CURRENT);
        let mut restarted = store.clone();
        let mut states = std::collections::BTreeMap::from([(store.revision(), store.schemas().clone())]);
        for command in commands {
            run(&mut store, command.clone());
            run(&mut restarted, command);
            states.entry(store.revision()).or_insert_with(|| store.schemas().clone());
            prop_assert_eq!(&restarted, &store);

            let text = snapshot(&store);
            prop_assert_eq!(text.len() as u64, store.size_bytes());
            let block = StoreBlock::parse(text.as_bytes()).unwrap();
            restarted = Store::assemble([block], store.applied(), store.revision()).unwrap();
            prop_assert_eq!((&restarted, restarted.memory()), (&store, store.memory()));
            prop_assert_eq!(restarted.history_status(), store.history_status());
            prop_assert!(store.history_status().size_bytes <= store.history_status().limit_bytes);

            let mut expected = Vec::new();
            for ((_, before), (revision, after)) in states.iter().zip(states.iter().skip(1)) {
                for prefix in ["a/", "a/b/", "c/", "d/\"é/"] {
                    let change = SchemaChange { before: before.get(prefix).cloned(), after: after.get(prefix).cloned() };
                    if change.before != change.after {
                        expected.push((*revision, change));
                    }
                }
            }
            let found = listed(&store, "");
            let is_logged = |(revision, _): &&(Revision, _)| *revision > store.history_status().floor;
            prop_assert_eq!(found.iter().filter(is_logged).count(), expected.iter().filter(is_logged).count());
            for item in found.iter().filter(|(_, change)| !change.is_dropped()) {
                prop_assert!(expected.contains(item));
            }
        }
    }
}
