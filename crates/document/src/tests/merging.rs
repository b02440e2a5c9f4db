use serde_json::json;

use super::*;

/// The rule in its plainest form.
fn merge(below: &mut Value, later: &Value) {
    let (Value::Object(below), Value::Object(later)) = (&mut *below, later) else {
        return *below = later.clone();
    };
    for (name, value) in later {
        if value.is_null() && below.get(name).is_some_and(Value::is_object) {
            below.remove(name);
        } else {
            merge(below.entry(name).or_insert(Value::Null), value);
        }
    }
}

fn merged(mut below: Keys, later: Keys, schemas: &[Arc<Schema>]) -> Value {
    overlay(PREFIX.as_bytes(), &mut below, later, schemas);
    document(&below, schemas).to_value()
}

#[test]
fn imported_keys_merge_like_their_documents() {
    let layers = prop::collection::vec((documents("[a0]|a/x|a-"), any::<bool>()), 2..4);
    let compare = |layers: Vec<(Value, bool)>| {
        let mut expected = json!({});
        let mut keys = Keys::new();
        for (layer, indexes_lists) in &layers {
            merge(&mut expected, layer);
            let text = Document::Typed(Kind::Json, layer.to_string()).to_yaml();
            overlay(PREFIX.as_bytes(), &mut keys, try_import(&text, *indexes_lists).unwrap(), &[]);
        }
        assert_eq!(document(&keys, &[]).to_value(), expected);
        Ok(())
    };
    runner().run(&layers, compare).unwrap();
}

#[test]
fn a_plain_write_changes_only_its_key_and_takes_the_type_below() {
    let file = "{pin: '1', n: 1, on: true, none: null, labels: {}, x/y: a, list: [a, b]}";
    let original = document(&import(file), &[]).to_value();
    for (pair, name, expected) in [
        ("pin=22", "pin", json!("22")),
        ("n=0x10", "n", json!(16)),
        ("n=01234", "n", json!("01234")),
        ("n=inf", "n", json!("inf")),
        ("n=auto", "n", json!("auto")),
        ("on=False", "on", json!(false)),
        ("none=", "none", json!(null)),
        ("none=5", "none", json!(5)),
        ("none/a=b", "none", json!({"a": "b"})),
        ("labels/team=blue", "labels", json!({"team": "blue"})),
        ("x/y=1", "x/y", json!("1")),
        ("list/0=7", "list", json!(["7", "b"])),
        ("list/2=c", "list", json!(["a", "b", "c"])),
    ] {
        let mut whole = original.clone();
        whole[name] = expected;
        assert_eq!(merged(try_import(file, true).unwrap(), plain(pair), &[]), whole, "{pair}");
    }

    // Keys that are not settings may well be the folders of others.
    let mut keys = plain("web=1;db/a=1");
    overlay(PREFIX.as_bytes(), &mut keys, plain("web/meta=2;db=2"), &[]);
    assert_eq!(keys, plain("web=1;db/a=1;web/meta=2;db=2"));
}

#[test]
fn a_null_removes_a_mapping_unless_the_schema_names_null() {
    let over_mapping = |tls: Value| {
        merged(
            import("{a: 1, tls: {key: k}}"),
            import("tls: null"),
            &schema(&json!({"properties": {"tls": tls}})),
        )
    };
    assert_eq!(
        over_mapping(json!({"anyOf": [{"type": "object"}, {"type": "null"}]})),
        json!({"a": 1, "tls": null})
    );
    assert_eq!(over_mapping(json!({"type": "object"})), json!({"a": 1}));
    assert_eq!(over_mapping(json!({})), json!({"a": 1}));
}
