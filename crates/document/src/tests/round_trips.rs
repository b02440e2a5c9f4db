use serde::Deserialize;
use serde_json::json;

use super::*;

/// JSON is YAML too, apart from a few characters.
fn as_yaml(value: &Value) -> String {
    Document::Typed(Kind::Json, value.to_string()).to_yaml()
}

#[test]
fn any_document_comes_out_as_it_went_in() {
    let cases = (documents(r"(?s)[ab/]{0,3}|[012]|.{0,2}|<<|true"), any::<bool>());
    let round_trip = |(original, indexes_lists): (Value, bool)| {
        let Some(keys) = try_import(&as_yaml(&original), indexes_lists) else { return Ok(()) };
        let exported = document(&keys, &[]);
        assert_eq!(exported.to_value(), original);
        assert_eq!(exported.to_json().parse::<Value>().unwrap(), original);
        assert_eq!(Value::deserialize(&exported).unwrap(), original);
        assert_eq!(try_import(&exported.to_yaml(), indexes_lists).as_ref(), Some(&keys));

        // Neither a flag nor a schema changes what an import has stated.
        assert_eq!(read_indexed(PREFIX.as_bytes(), parts(&keys), &[]).unwrap(), exported);
        let other = json!({"additionalProperties": {"minItems": 1, "minimum": 1, "additionalProperties": {"$ref": "#"}}});
        assert_eq!(document(&keys, &schema(&other)), exported);
        Ok(())
    };
    runner().run(&cases, round_trip).unwrap();
}

#[test]
fn untyped_keys_come_back_from_an_export_byte_for_byte() {
    let text = r#"(?s)[ -~]{0,4}|.{0,3}|null|True|no|<<|inf|\{\}|-?0?[1-9]{1,22}(\.10)?(e999)?|\[1, ?\{"[^"]":null\}\]"#;
    let round_trip = |pairs: BTreeMap<String, String>| {
        let stored = |(name, value): (String, String)| {
            (format!("{PREFIX}{name}").into(), Stored(value.into(), ValueType::NONE))
        };
        let keys: Keys = pairs.into_iter().map(stored).collect();
        let imported = import(&document(&keys, &[]).to_yaml());
        assert!(
            parts(&imported)
                .map(|(key, value, _)| (key, value))
                .eq(parts(&keys).map(|(key, value, _)| (key, value)))
        );
        Ok(())
    };
    runner().run(&prop::collection::btree_map("([ab]/){0,2}[c-z.:]{1,3}", text, 0..20), round_trip).unwrap();
}

#[test]
fn a_value_keeps_its_spelling_in_the_store_and_its_meaning_in_each_format() {
    for (written, json, yaml) in [
        ("True", "true", "True"),
        ("FALSE", "false", "FALSE"),
        ("1.10", "1.10", "1.10"),
        ("0xFF", "255", "0xFF"),
        ("0o17", "15", "15"),
        ("0644", "644", "0644"),
        ("089", "89", "89"),
        ("+7", "7", "7"),
        ("-.5", "-0.5", "-0.5"),
        ("5.", "5.0", "5.0"),
        ("1e-7", "1e-7", "1.0e-7"),
        ("2.5E3", "2.5E3", "2.5e+3"),
        ("+1E3", "1E3", "1.0e+3"),
        (".5e-3", "0.5e-3", "0.5e-3"),
        ("5.E3", "5.0E3", "5.0e+3"),
        (
            "123456789012345678901234567890",
            "123456789012345678901234567890",
            "123456789012345678901234567890",
        ),
        ("-.Inf", "\"-.Inf\"", "-.inf"),
        ("yes", "\"yes\"", "\"yes\""),
    ] {
        let keys = import(&format!("a: {written}\nb: [{written}]"));
        assert_eq!(keys[&b"app/a"[..]].0, written.as_bytes());
        let exported = document(&keys, &[]);
        assert_eq!(exported.to_json(), format!("{{\n  \"a\": {json},\n  \"b\": [{json}]\n}}"));
        assert!(exported.to_yaml().starts_with(&format!("a: {yaml}\n")), "{}", exported.to_yaml());
    }
    assert_eq!(document(&import("a: [1e3, '1e3']"), &[]).to_yaml(), "a: [1.0e+3,\"1e3\"]\n");
    for text in
        ["", "-", ".", "e1", "1e", "--1", "+-1", "0x", "0x+1", "1_000", " 1", "1 ", "1.2.3", "infinity"]
    {
        assert_eq!(Number::parse(text), None, "{text:?}");
    }
}

#[test]
fn a_validator_gets_the_nearest_number_for_an_infinity_and_text_for_nan() {
    let checked = document(&import("{high: .inf, low: -.inf, neither: .nan}"), &[]).to_value();
    assert_eq!(checked, json!({"high": f64::MAX, "low": f64::MIN, "neither": ".nan"}));
}

#[test]
fn what_is_too_deep_for_keys_becomes_one_value() {
    let nest = |name: &str, levels| (0..levels).fold(json!(1), |inner, _| json!({name: inner}));
    let long_name = "n".repeat(2000);
    for original in
        [nest("a", 50), nest("a/b/c", 20), json!({"a": {"/".repeat(30): 1}}), json!({long_name: {"a": 1}})]
    {
        let keys = import(&original.to_string());
        let exported = document(&keys, &[]);
        assert_eq!(exported.to_value(), original);
        assert_eq!(import(&exported.to_yaml()), keys);
    }
    assert_eq!(import(&nest("a", 32).to_string()).into_values().next().unwrap().0, b"1");
}

#[test]
fn a_reader_gets_the_type_that_it_asks_for() {
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Store {
        Disk { path: String },
    }
    #[derive(Debug, PartialEq, Deserialize)]
    struct Settings {
        version: String,
        port: u16,
        mask: u8,
        whole: u8,
        limit: f64,
        debug: bool,
        proxy: Option<String>,
        suffix: Option<String>,
        store: Store,
    }
    let file = "{version: 1.10, port: '80', mask: 0xFF, whole: 3.0, limit: .inf, debug: True, proxy: null, suffix: '', \
                store: {disk: {path: 7}}}";
    let expected = Settings {
        version: "1.10".into(),
        port: 80,
        mask: 255,
        whole: 3,
        limit: f64::INFINITY,
        debug: true,
        proxy: None,
        suffix: Some(String::new()),
        store: Store::Disk { path: "7".into() },
    };
    assert_eq!(Settings::deserialize(&document(&import(file), &[])).unwrap(), expected);
    assert!(BTreeMap::<String, u8>::deserialize(&document(&import("a: 1.5"), &[])).is_err());
}

#[test]
fn a_key_without_a_place_in_a_document_is_named() {
    let deep = format!("{}a=1", "a/".repeat(32));
    for (pairs, why) in [("a=1;a/b=2", "also a key"), ("a//b=1", "empty name"), (&deep, "too deep")] {
        let keys = plain(pairs);
        let error = read(PREFIX.as_bytes(), parts(&keys), &[]).unwrap_err();
        assert!(error.why.contains(why) && error.key == keys.last_key_value().unwrap().0[..], "{error:?}");
    }
    assert_eq!(document(&plain("labels={};labels/team=a"), &[]).to_value(), json!({"labels": {"team": "a"}}));
    let mut keys = import("labels: '{}'");
    keys.extend(plain("labels/team=a"));
    assert!(read(PREFIX.as_bytes(), parts(&keys), &[]).is_err());
}
