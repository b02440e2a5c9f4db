//! What a schema tells people.

use serde_json::{Value, json};

use crate::{Schema, ValueType};

fn schema(json: &Value) -> Schema {
    Schema::new("app/", "canary/", &json.to_string()).unwrap()
}

#[test]
fn a_secret_is_found_wherever_it_could_apply() {
    let secret = json!({"type": "string", "writeOnly": true});
    let login = json!({"properties": {"user": {"type": "string"}, "password": secret}});
    let schema = schema(&json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "definitions": {"text": {"type": "string"}, "login": login, "node": {"properties": {
            "token": secret, "next": {"$ref": "#/definitions/node"}}}},
        "properties": {
            "limit": {"type": "integer", "writeOnly": false},
            "optional": {"anyOf": [secret, {"type": "null"}]},
            "beside": {"$ref": "#/definitions/text", "writeOnly": true},
            "vault": {"writeOnly": true},
            "keys": {"properties": {"public": {}}, "additionalProperties": secret},
            "tenants": {"additionalProperties": {"$ref": "#/definitions/login"}},
            "servers": {"items": {"$ref": "#/definitions/login"}},
            "pair": {"items": [{}, secret]},
            "some": {"contains": secret},
            "chain": {"$ref": "#/definitions/node"},
            "example.org/token": secret,
        },
        "patternProperties": {"_pin$": secret},
        "if": {"required": ["limit"]},
        "else": {"properties": {"conditional": secret}},
        "dependencies": {"limit": {"properties": {"dependent": secret}}},
    }));
    let secrets = "optional beside vault/a/b keys/private tenants/acme/password tenants/acme servers servers/3/password \
        pair/1 some some/0 chain/next/next/token door_pin conditional dependent";
    let others =
        "limit unknown keys/public tenants/acme/user servers/3/user pair/0 chain/next/name example.org/token";
    for (names, expected) in [(secrets, true), (others, false)] {
        for name in names.split(' ') {
            for folder in ["app/", "canary/api-1/"] {
                let key = format!("{folder}{name}");
                assert_eq!(schema.is_secret(key.as_bytes(), ValueType::NONE), expected, "{key}");
            }
        }
    }
    assert!(schema.is_secret(b"app/example.org/token", "text:n".parse().unwrap()));
    assert!(!schema.is_secret(b"other/optional", ValueType::NONE));
}

#[test]
fn a_setting_has_its_own_description_and_only_a_closed_list_of_choices() {
    let level = json!({"$ref": "#/$defs/level"});
    let schema = schema(&json!({
        "$defs": {"level": {"enum": ["info", "debug"], "type": "string", "description": "A level."}},
        "properties": {
            "plain": level,
            "own": {"$ref": "#/$defs/level", "description": "Its own.", "default": "info"},
            "optional": {"anyOf": [level, {"type": "null"}]},
            "open": {"anyOf": [{"const": "auto"}, {"type": "integer"}]},
            "variants": {"oneOf": [{"const": 1, "description": "One."}, {"const": 2, "description": "Two."}]},
            "narrowed": {"allOf": [level, {"enum": ["info", "warn"]}]},
            "ratio": {"type": "number"},
        },
    }));
    for (name, expected) in [
        ("plain", json!(["A level.", ["string"], ["info", "debug"], null])),
        ("own", json!(["Its own.", ["string"], ["info", "debug"], "info"])),
        ("optional", json!(["A level.", ["string", "null"], ["info", "debug", null], null])),
        ("open", json!([null, ["string", "integer"], [], null])),
        ("variants", json!([null, ["integer"], [1, 2], null])),
        ("narrowed", json!(["A level.", ["string"], ["info"], null])),
        ("ratio", json!([null, ["number"], [], null])),
        ("unknown", json!([null, [], [], null])),
    ] {
        let found = schema.describe(format!("app/{name}").as_bytes(), ValueType::NONE);
        assert_eq!(json!([found.text, found.types, found.choices, found.default]), expected, "{name}");
    }
}

#[test]
fn the_names_of_a_folder_end_at_values_recursion_and_the_limits() {
    let schema = schema(&json!({
        "$defs": {"db": {"type": "object", "properties": {"host": {}, "replica": {"$ref": "#/$defs/db"}}}},
        "properties": {
            "db": {"anyOf": [{"$ref": "#/$defs/db"}, {"type": "null"}]},
            "labels": {"type": "object"},
            "removed": false,
            "a/b": {},
        },
    }));
    let names = |folder: &str, max_names, max_bytes| {
        let names = schema.names(folder.as_bytes(), max_names, max_bytes);
        (names.keys.join(" "), names.is_cut)
    };
    assert_eq!(names("app/", 5, 100), ("db/host db/replica labels".to_owned(), false));
    assert_eq!(names("canary/api-1/db/", 5, 100), ("host replica".to_owned(), false));
    assert_eq!(names("other/", 5, 100), (String::new(), false));
    assert_eq!(names("app/", 2, 100), ("db/host".to_owned(), true));
    assert_eq!(names("app/", 5, 10), ("db/host".to_owned(), true));
}
