use lograft_types::nested::Document;
use serde_json::{Value, json};

use super::documents::Violation;
use super::validator::Validator;

/// Checks the keys of `pairs`, as in `db/port=1;name=x`.
fn check(schema: &Value, pairs: &str) -> Result<(), Violation> {
    let mut document = Document::default();
    for (name, value) in pairs.split(';').map(|pair| pair.split_once('=').unwrap()) {
        document.add(name.as_bytes(), value.as_bytes()).unwrap();
    }
    Validator::new(&schema.to_string()).unwrap().check(&document)
}

#[test]
fn a_value_is_read_as_the_type_that_the_schema_asks_for() {
    for (schema, valid, invalid) in [
        (
            json!({"type": "integer"}),
            &["10", "-3"][..],
            &["ten", "10.0", "1e1", "", " 10", "010", "null"][..],
        ),
        (json!({"type": "string", "maxLength": 4}), &["10", "true", "[1]", "", "{}"], &["10000"]),
        (json!({"type": "number"}), &["10", "0.50", "1e3"], &[".5", "NaN"]),
        (json!({"type": "boolean"}), &["true"], &["yes", "True", "1"]),
        (
            json!({"type": ["integer", "null"], "format": "uint32"}),
            &["4294967295"],
            &["4294967296", "-1", "null"],
        ),
        (json!({"enum": [1, "2", true]}), &["1", "true"], &["3", "\"2\""]),
        (json!({"enum": ["1", "2"]}), &["1"], &["3"]),
        (
            json!({"type": "array", "items": {"type": "integer"}}),
            &["[]", "[1, 2]"],
            &["[1.0]", "[\"1\"]", "1"],
        ),
        (json!({"type": "object"}), &["{}"], &["{\"a\":1}"]),
        (json!({"type": "string", "format": "date-time"}), &["2027-01-05T10:00:00Z"], &["tomorrow"]),
        (
            json!({"type": "string", "format": "duration"}),
            &["PT0.5S", "P1Y35D", "PT1H30S"],
            &["P", "P1DT", "5m"],
        ),
        (json!({"type": "string", "format": "time"}), &["03:00:00", "03:00:00Z"], &["24:00:00", "3"]),
        (json!({"type": "string", "format": "ip"}), &["::1"], &["localhost"]),
    ] {
        let whole = json!({"properties": {"key": {"$ref": "#/$defs/A%20B"}}, "$defs": {"A B": schema}});
        for value in valid.iter().chain(invalid) {
            assert_eq!(
                check(&whole, &format!("key={value}")).is_ok(),
                valid.contains(value),
                "{value} for {schema}"
            );
        }
    }
}

#[test]
fn a_violation_names_the_key_and_the_rule_but_no_value() {
    let closed = json!({"type": "object", "additionalProperties": false});
    let db = json!({
        "type": "object",
        "properties": {"port": {"type": "integer", "maximum": 9}, "hosts": {"type": "array", "items": closed}},
        "required": ["port"],
        "additionalProperties": false,
    });
    let schema = json!({"properties": {"db": {"anyOf": [db, {"type": "null"}]}}});
    for (pairs, name, rule) in [
        ("db/port=secret", "db/port", "type"),
        ("db/port=777", "db/port", "maximum"),
        ("db/hosts=[]", "db/port", "required"),
        ("db/port=1;db/prot=secret", "db/prot", "additionalProperties"),
        ("db/hosts=[{\"secret\":777}];db/port=1", "db/hosts", "additionalProperties"),
        ("db/hosts/0=secret;db/port=1", "db/hosts/0", "type"),
        ("db=secret", "db", "type"),
    ] {
        let violation = check(&schema, pairs).unwrap_err();
        assert_eq!((&*violation.name, violation.rule), (name.as_bytes(), format!("rule: {rule}")), "{pairs}");
        assert!(
            !violation.demand.contains("secret") && !violation.demand.contains("777"),
            "{}",
            violation.demand
        );
    }
}

#[test]
fn a_violation_in_a_tagged_union_or_a_list_says_where() {
    let store = |kind| json!({"properties": {"kind": {"const": kind}}, "required": [kind]});
    let ports = json!({"type": "array", "items": {"type": "integer"}});
    let schema = json!({"properties": {"store": {"oneOf": [store("disk"), store("s3")]}, "ports": ports}});
    assert_eq!(check(&schema, "store/kind=s3").unwrap_err().name, b"store/s3");
    assert_eq!(check(&schema, "store/kind=tape").unwrap_err().name, b"store");
    assert!(check(&schema, "ports=[1,true]").unwrap_err().demand.starts_with("within item 1, "));
}

#[test]
fn a_schema_that_would_load_a_reference_or_take_long_is_refused() {
    let doubling = (0..40).map(|at| {
        let next = json!({"$ref": format!("#/$defs/{}", at + 1)});
        (at.to_string(), json!({"allOf": [next, next]}))
    });
    let doubling: Value = doubling.chain([("40".to_owned(), json!({}))]).collect();
    for (schema, why) in [
        (json!({"$ref": "file:///schema.json"}), "none is loaded"),
        (json!({"properties": {"a": {"$ref": "#/properties/a"}}}), "simplify"),
        (json!({"$defs": doubling}), "simplify"),
        (json!({"pattern": "(a)\\1"}), "regex"),
        (json!({"type": "integr"}), "#/type"),
    ] {
        let error = Validator::new(&schema.to_string()).err().unwrap();
        assert!(error.contains(why), "{error}");
    }
}

#[tokio::test]
async fn the_longest_chain_of_references_fits_the_stack() {
    let link =
        |at: usize| (at.to_string(), json!({"items": {"$ref": format!("#/$defs/{}", (at + 1) % 2040)}}));
    let schema = json!({"$ref": "#/$defs/0", "$defs": (0..2040).map(link).collect::<Value>()});
    let slot = crate::offload::Slot::acquire(Default::default()).await;
    slot.run(move || check(&schema, "a=b")).await.unwrap();
}
