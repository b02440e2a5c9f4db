//! The types of keys. The model tests cover them in transactions, the history and snapshots.

use lograft_types::ValueType;

use super::*;
use crate::{Annotation, Attachment, Capacity, Op, Publication, Refusal, StoreBlock, Txn};

fn write(key: &str, value: Option<&str>, value_type: Option<&str>) -> Command {
    let set = Op::Set {
        key: bytes(key),
        value: value.map(bytes),
        lease: Attachment::None,
        value_type: value_type.map(|text| text.parse().unwrap()),
        prev_kv: false,
    };
    Command::Txn(Txn { success: vec![set], ..Txn::default() })
}

fn store_at(feature_level: u32) -> Store {
    let mut store = Store::new();
    store.run(&Command::Upgrade { feature_level });
    store
}

fn snapshot(store: &Store) -> String {
    let mut text = Vec::new();
    store.lines().next(&mut text);
    String::from_utf8(text).unwrap()
}

#[test]
fn a_type_is_stated_inherited_kept_or_removed() {
    let mut store = store_at(7);
    for (command, expected, is_different) in [
        (set("k", "1"), "none", true),
        (write("k", Some("1"), Some("number:n")), "number:n", true),
        (write("k", None, None), "number:n", false),
        (set("k", "1"), "number?:n", false),
        (write("k", None, Some("text")), "text", true),
        (write("k", Some("1"), None), "text?", false),
        (write("k", Some("1"), Some("none")), "none", true),
    ] {
        let before = store.revision();
        store.run(&command);
        assert_eq!(store.get(b"k").unwrap().value_type().to_string(), expected);
        let diff = store.diff(&KeyRange::default(), before, store.revision()).unwrap().next().unwrap();
        assert_eq!(diff.unwrap().is_unchanged(), !is_different, "{expected}");
    }

    store.run(&write("k", Some("1"), Some("number")));
    store.run(&delete("k"));
    store.run(&set("k", "1"));
    assert_eq!(store.get(b"k").unwrap().value_type(), ValueType::NONE);
}

#[test]
fn a_stated_type_needs_level_7_in_any_wrapper() {
    let typed = write("k", Some("1"), Some("none"));
    let Command::Txn(txn) = typed.clone() else { unreachable!() };
    let nested = Command::Txn(Txn { failure: vec![Op::Txn(txn)], ..Txn::default() });
    let brief = typed.clone().annotated(Annotation { is_brief: true, ..Annotation::default() });
    for command in [typed, nested, brief] {
        assert_eq!(store_at(6).run(&command).effect, Effect::Refused(Refusal::UpgradeRequired));
        assert!(matches!(store_at(7).run(&command).effect, Effect::Txn(_)));
    }
}

#[test]
fn the_hash_covers_the_type_of_a_key_and_of_a_dropped_value() {
    let hashes = ["none", "text", "text?", "text:n"].map(|value_type| {
        let mut store = store_at(7);
        store.run(&write("k", Some("1"), Some(value_type)));
        let present = store.state_hash();
        store.run(&delete("k"));
        store.run(&Command::Compact { revision: store.revision(), purge: false });
        [present, store.state_hash()]
    });
    assert_eq!(hashes.as_flattened().iter().collect::<std::collections::BTreeSet<_>>().len(), 8);
}

#[test]
fn a_snapshot_has_a_type_only_in_its_canonical_form() {
    let mut store = store_at(7);
    store.run(&write("k", Some("1"), Some("text:n")));
    let text = snapshot(&store);
    assert!(text.ends_with("\"version\":1,\"type\":\"text:n\"}\n"), "{text}");
    let block = StoreBlock::parse(text.as_bytes()).unwrap();
    let restarted = Store::assemble([block], store.applied(), store.revision()).unwrap();
    assert_eq!((&restarted, restarted.memory()), (&store, store.memory()));
    for other in ["none", "", "text:fn", "date"] {
        assert!(StoreBlock::parse(text.replace("text:n", other).as_bytes()).is_err(), "{other}");
    }
}

#[test]
fn types_count_towards_the_data_limit() {
    let mut store = store_at(7);
    store.run(&set("a", "1"));
    store.run(&set("b", "1"));
    let untyped_bytes = store.memory().data_bytes;
    store.run(&write("a", None, Some("text")));
    assert_eq!(store.memory().data_bytes, untyped_bytes + 80);

    store.run(&Command::Publish(Publication { members: Vec::new(), capacity: Capacity::new(8) }));
    assert!(matches!(
        store.run(&write("b", None, Some("text"))).effect,
        Effect::Refused(Refusal::MemoryFull { .. })
    ));
    for value_type in ["number", "none"] {
        assert!(store.run(&write("a", None, Some(value_type))).effect.is_change());
    }
    assert_eq!(store.memory().data_bytes, untyped_bytes);
}
