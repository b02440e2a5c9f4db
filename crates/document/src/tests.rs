//! Takes documents through [`flatten`], [`overlay`] and [`read`].

mod descriptions;
mod merging;
mod round_trips;
mod schemas;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::Value;

use crate::*;

const PREFIX: &str = "app/";

#[derive(Clone, Debug, PartialEq)]
struct Stored(Vec<u8>, ValueType);

impl Typed for Stored {
    fn value(&self) -> &[u8] {
        &self.0
    }

    fn value_type(&self) -> ValueType {
        self.1
    }

    fn set_value_type(&mut self, value_type: ValueType) {
        self.1 = value_type;
    }

    fn set_value(&mut self, value: &'static [u8]) {
        self.0 = value.into();
    }
}

type Keys = BTreeMap<Bytes, Stored>;

/// Returns the keys of a YAML file; `None` if two of its names give the same key.
fn try_import(text: &str, indexes_lists: bool) -> Option<Keys> {
    let root = yaml::parse(text).unwrap().remove(0).root;
    let mut keys = Keys::new();
    let mut is_distinct = true;
    let add = |leaf: Leaf<'_>| {
        is_distinct &= keys.insert(leaf.key.into(), Stored(leaf.value, leaf.value_type)).is_none();
        Ok(())
    };
    flatten(&root, PREFIX.as_bytes(), indexes_lists, add).unwrap();
    is_distinct.then_some(keys)
}

fn import(text: &str) -> Keys {
    try_import(text, false).unwrap()
}

/// Returns untyped keys, given as in `db/port=1;name=x`.
fn plain(pairs: &str) -> Keys {
    let pairs = pairs.split(';').map(|pair| pair.split_once('=').unwrap());
    pairs
        .map(|(name, value)| (format!("{PREFIX}{name}").into(), Stored(value.into(), ValueType::NONE)))
        .collect()
}

fn schema(json: &Value) -> [Arc<Schema>; 1] {
    [Arc::new(Schema::new(PREFIX, "canary/", &json.to_string()).unwrap())]
}

fn parts(keys: &Keys) -> impl Iterator<Item = (&[u8], &[u8], ValueType)> {
    keys.iter().map(|(key, stored)| (&key[..], &stored.0[..], stored.1))
}

fn document(keys: &Keys, schemas: &[Arc<Schema>]) -> Document {
    read(PREFIX.as_bytes(), parts(keys), schemas).unwrap()
}

/// Generates mappings whose names match a pattern.
fn documents(names: &'static str) -> impl Strategy<Value = Value> {
    let texts =
        r#"(?s)[ -~]{0,4}|.{0,3}|null|~|True|false|no|<<|\.inf|\{\}|\[1\]|0x1F|-?0?[1-9]{1,3}(\.10)?(e9)?"#;
    let scalars = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        (-99..99, -20..20).prop_map(|(digits, power)| format!("{digits}e{power}").parse().unwrap()),
        texts.prop_map(Value::from),
    ];
    let mapping = move |inner| prop::collection::btree_map(names, inner, 0..4).prop_map(Value::from_iter);
    let values = scalars.prop_recursive(4, 40, 4, move |inner| {
        prop_oneof![1 => prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from), 2 => mapping(inner)]
    });
    mapping(values.boxed())
}

fn runner() -> TestRunner {
    let config = Config { cases: 500, failure_persistence: None, ..Config::default() };
    TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha))
}
