use serde_json::json;

use super::*;

fn member(part: &Value) -> [Arc<Schema>; 1] {
    schema(&json!({"properties": {"key": {"$ref": "#/$defs/A%20B"}}, "$defs": {"A B": part}}))
}

fn typed(kind: Kind, text: &str) -> Document {
    Document::Typed(kind, text.to_owned())
}

#[test]
fn untyped_text_is_read_as_the_schema_asks() {
    let decimal = json!({"anyOf": [{"type": "number"}, {"type": "string", "pattern": r"^(?!-)[\d.]*$"}]});
    let auto = json!({"oneOf": [{"type": "number"}, {"const": "auto"}]});
    for (part, text, kind) in [
        (json!({"type": "string"}), "10", Some(Kind::Text)),
        (json!({"type": "string"}), "[1]", Some(Kind::Text)),
        (json!({"type": "string"}), "[1, 2]", Some(Kind::Text)),
        (json!({"type": "integer"}), "10", Some(Kind::Number)),
        (json!({"type": "integer"}), "10.0", Some(Kind::Text)),
        (json!({"type": "integer"}), "010", None),
        (json!({"type": "number"}), "0.50", Some(Kind::Number)),
        (json!({"type": ["boolean", "string"]}), "false", Some(Kind::Boolean)),
        (json!({"type": ["integer", "null"]}), "null", None),
        (json!({"type": "array"}), "[1,2]", Some(Kind::Json)),
        (json!({"type": "object"}), r#"{"a":1}"#, Some(Kind::Json)),
        (json!({"type": ["object", "string"]}), r#"{"a":1}"#, Some(Kind::Text)),
        (json!({"enum": [1, "2"]}), "1", Some(Kind::Number)),
        (json!({"enum": [1, "2"]}), "2", Some(Kind::Text)),
        (json!({"enum": [0.5, 1.0]}), "1", Some(Kind::Number)),
        (json!({"const": 1}), "1.0", Some(Kind::Number)),
        (json!({"maximum": 9}), "10.50", Some(Kind::Number)),
        (json!({"maxLength": 1}), "10", Some(Kind::Text)),
        (json!({"allOf": [{"type": ["string", "integer"]}, {"type": "string"}]}), "10", Some(Kind::Text)),
        (decimal.clone(), "19.9", Some(Kind::Number)),
        (decimal.clone(), "19.90", Some(Kind::Text)),
        (decimal, "-19.90", Some(Kind::Number)),
        (auto, "1.50", Some(Kind::Number)),
        (json!({}), "10", None),
    ] {
        let expected = kind.map_or(Document::Value(text.to_owned()), |kind| typed(kind, text));
        let read = document(&plain(&format!("key={text}")), &member(&part));
        assert_eq!(read.get("key"), Some(&expected), "{text} for {part}");
    }
}

#[test]
fn an_inherited_type_gives_way_to_the_schema_and_a_stated_one_does_not() {
    let auto = member(&json!({"anyOf": [{"type": "integer"}, {"const": "auto"}]}));
    let either = member(&json!({"type": ["integer", "string"]}));
    let after = |file: &str, pair: &str, schemas: &[Arc<Schema>]| {
        let mut keys = import(file);
        overlay(PREFIX.as_bytes(), &mut keys, plain(pair), schemas);
        document(&keys, schemas).to_value()["key"].take()
    };
    assert_eq!(after("key: auto", "key=4", &auto), json!(4));
    assert_eq!(after("key: auto", "key=4", &either), json!("4"));
    assert_eq!(after("key: 1", "key=4.5", &either), json!("4.5"));
    assert_eq!(after("key: null", "key=", &either), json!(""));
    assert_eq!(after("key: '4'", "other=1", &auto), json!("4"));
}

#[test]
fn an_untyped_key_among_imported_ones_is_read_by_the_schema() {
    let schemas = member(&json!({"additionalProperties": {"type": "string"}}));
    for name in ["first", "middle", "the_last"] {
        let mut keys = import("key: {host: a, site: b}");
        keys.extend(plain(&format!("key/{name}=1")));
        assert_eq!(document(&keys, &schemas).to_value()["key"][name], json!("1"), "{name}");
    }
}

#[test]
fn the_other_keys_and_the_name_select_the_part_that_applies() {
    let store = |kind: &str, id: &str| json!({"properties": {"kind": {"const": kind}, "id": {"type": id}}});
    let id = |id: &str| json!({"properties": {"id": {"type": id}}});
    let needs = |name: &str, id: &str| json!({"required": [name], "properties": {"id": {"type": id}}});
    let tagged = json!({"oneOf": [store("disk", "integer"), store("s3", "string")]});
    let conditional = json!({"if": store("disk", "integer"), "then": id("integer"), "else": id("string")});
    let by_name = json!({"anyOf": [needs("disk", "integer"), needs("s3", "string")]});
    let dependent = json!({"dependentSchemas": {"s3": id("string")}});
    for (part, as_number, as_text) in [
        (tagged, "kind=disk", "kind=s3"),
        (conditional, "kind=disk", "kind=s3"),
        (by_name, "disk=a", "s3=a"),
        (dependent, "disk=a", "s3=a"),
    ] {
        for (pair, expected) in [(as_number, json!(7)), (as_text, json!("7"))] {
            let nested = document(&plain(&format!("key/id=7;key/{pair}")), &member(&part));
            let top = document(&plain(&format!("id=7;{pair}")), &schema(&part));
            assert_eq!(
                [&nested.to_value()["key"]["id"], &top.to_value()["id"]],
                [&expected; 2],
                "{pair} for {part}"
            );
        }
    }

    let names = json!({
        "properties": {"pin": {"type": "string"}},
        "patternProperties": {"^(?!x).*_ms$": {"type": "integer"}},
        "additionalProperties": {"type": "string"},
    });
    let read = document(&plain("pin=1;wait_ms=2;x_ms=3"), &schema(&names));
    assert_eq!(read.to_value(), json!({"pin": "1", "wait_ms": 2, "x_ms": "3"}));
}

#[test]
fn indexes_form_a_list_where_the_schema_has_one() {
    let keys = plain("key/0=1;key/1=2");
    let text = json!({"type": "string"});
    let number = json!({"type": "integer"});
    for (part, expected) in [
        (json!({"type": "array", "items": text}), json!(["1", "2"])),
        (json!({"prefixItems": [number], "items": text}), json!([1, "2"])),
        (json!({"items": [text], "additionalItems": number}), json!(["1", 2])),
        (json!({"type": ["array", "object"]}), json!({"0": 1, "1": 2})),
    ] {
        assert_eq!(document(&keys, &member(&part)).to_value()["key"], expected, "{part}");
    }
    let indexed = |part| read_indexed(PREFIX.as_bytes(), parts(&keys), &member(&part)).unwrap().to_value();
    assert_eq!(indexed(json!({}))["key"], json!([1, 2]));
    assert_eq!(indexed(json!({"type": "object"}))["key"], json!({"0": 1, "1": 2}));
}

#[test]
fn a_schema_applies_wherever_the_prefix_of_the_document_lies() {
    let hosts = json!({"type": "array", "items": {"properties": {"pin": {"type": "string"}, "port": {"type": "integer"}}}});
    let schemas = schema(&json!({"properties": {"hosts": hosts}}));
    for (key, prefix, pointer, expected) in [
        ("app/hosts/0/pin", "", "/app/hosts/0/pin", json!("1")),
        ("app/hosts/0/pin", "app/hosts/", "/0/pin", json!("1")),
        ("app/hosts/0/pin", "app/hosts/0/", "/pin", json!("1")),
        ("app/hosts/0/port", "app/hosts/0/", "/port", json!(1)),
        ("canary/a/hosts/0/port", "canary/a/hosts/0/", "/port", json!(1)),
        ("canary/a/hosts/0/pin", "canary/", "/a/hosts/0/pin", json!("1")),
        ("canary/a/hosts/0/pin", "canary/a/", "/hosts/0/pin", json!("1")),
        ("apple/hosts/0/pin", "", "/apple/hosts/0/pin", json!(1)),
    ] {
        let read = read(prefix.as_bytes(), [(key.as_bytes(), &b"1"[..], ValueType::NONE)], &schemas).unwrap();
        assert_eq!(read.to_value().pointer(pointer), Some(&expected), "{key} from {prefix:?}");
    }
}

#[test]
fn a_null_that_the_schema_refuses_is_no_key() {
    let schemas = schema(&json!({"properties": {
        "named": {"type": ["integer", "null"]},
        "db": {"type": "object", "properties": {"a/b": {"enum": [1]}}},
        "list": {"items": {"type": "integer"}},
    }}));
    let keys = try_import("{named: null, other: null, db: {a/b: null, c: 1}, list: [null]}", true).unwrap();
    let expected = json!({"named": null, "other": null, "db": {"c": 1}, "list": [null]});
    assert_eq!(document(&keys, &schemas).to_value(), expected);

    let null = "null".parse().unwrap();
    let rules =
        ["app/named", "app/other", "canary/a/db", "db"].map(|key| schemas[0].null_at(key.as_bytes(), null));
    assert_eq!(
        rules,
        [NullRule::Named, NullRule::Allowed, NullRule::Refused { is_mapping: true }, NullRule::Allowed]
    );
    let overrides = read(b"canary/a/", [(&b"canary/a/db"[..], &b""[..], null)], &schemas).unwrap();
    assert_eq!(overrides.to_value(), json!({"db": null}));
}

#[test]
fn references_are_resolved_within_the_schema_and_never_loaded() {
    let db = json!({"$id": "db.json", "properties": {"pin": {"$ref": "#pin"}}, "$defs": {"a": {"$anchor": "pin", "type": "string"}}});
    let bundle = json!({"$id": "https://example.org/app.json", "properties": {"db": {"$ref": "db.json"}}, "$defs": {"db": db}});
    let inline = json!({"$id": "https://example.org/app.json", "properties": {"db": db}});
    for root in [bundle, inline] {
        assert_eq!(
            document(&plain("db/pin=1"), &schema(&root)).to_value(),
            json!({"db": {"pin": "1"}}),
            "{root}"
        );
    }

    let unknown = json!({"$schema": "https://example.org/meta", "additionalProperties": {"type": "string"}});
    assert_eq!(document(&plain("a=1"), &schema(&unknown)).to_value(), json!({"a": "1"}));
    assert!(Schema::new(PREFIX, "", r#"{"$ref": "file:///schema.json"}"#).is_err());
}

#[test]
fn references_that_loop_or_multiply_end_the_reading() {
    let doubling = (0..60).map(|at| {
        let next = json!({"$ref": format!("#/$defs/{}", (at + 1) % 60)});
        (at.to_string(), json!({"allOf": [next, next], "additionalProperties": next}))
    });
    let schemas = schema(&json!({"$ref": "#/$defs/0", "$defs": doubling.collect::<Value>()}));
    assert_eq!(document(&plain("a/b/c=1"), &schemas).to_value(), json!({"a": {"b": {"c": 1}}}));
}
