//! The verdicts on writes to a store, without a node.

mod bounds;
mod writes;

use lograft_admission::tenants::Tenant;
use lograft_kv::{Annotation, Attachment};
use lograft_types::level;
use serde_json::{Value, json};

use super::*;

/// A store, and the checks of its node.
struct Bench {
    store: Store,
    checks: Checks,
    may_read: bool,
    checked_at: Option<Revision>,
}

/// Writes the keys of `pairs`, as in `app/db/port=1;app/zip@text=1;app/name`. A key without a value is deleted.
fn txn(pairs: &str) -> Command {
    let operation = |pair: &str| {
        let Some((key, value)) = pair.split_once('=') else {
            return Op::Delete { key: pair.to_owned().into(), prev_kv: false };
        };
        let (key, value_type) = key.split_once('@').map_or((key, None), |(key, name)| (key, Some(name)));
        Op::Set {
            key: key.to_owned().into(),
            value: Some(value.to_owned().into()),
            lease: Attachment::None,
            value_type: value_type.map(|name| name.parse().unwrap()),
            prev_kv: false,
        }
    };
    Command::Txn(Txn { success: pairs.split_terminator(';').map(operation).collect(), ..Txn::default() })
}

/// Sets the schema of `app/`, whose overrides are in `canary/`.
fn set_schema(json: &Value) -> Command {
    set(Schema { prefix: "app/".into(), overrides: "canary/".into(), json: json.to_string() })
}

fn set(schema: Schema) -> Command {
    txn("").annotated(Annotation { schemas: vec![schema], ..Annotation::default() })
}

impl Bench {
    fn new() -> Self {
        let mut store = Store::default();
        store.apply_command(store.applied().next(), &Command::Upgrade { feature_level: level::CURRENT });
        let sizes = BufferSizes::new(Default::default(), &Limits::default());
        Self { store, checks: Checks::new(&Arc::default(), &sizes), may_read: true, checked_at: None }
    }

    fn with_schema(json: &Value) -> Self {
        let mut bench = Self::new();
        bench.run(&set_schema(json)).unwrap();
        bench
    }

    fn effort(&self) -> (Effort, effort::Interest) {
        Effort::new(&self.checks.memory, &self.checks.pool, Tenant::default())
    }

    fn judge(&self, command: &Command, effort: &Effort) -> Result<(), Error> {
        let Rehearsal { store, effect, .. } = self.store.rehearse(None, command);
        assert!(!matches!(effect, Effect::Refused(_)), "{effect:?}");
        let write = Write {
            command,
            before: &self.store,
            after: &store,
            may_read: &|_| self.may_read,
            checked_at: self.checked_at,
            max_bytes: Limits::default().max_request_bytes,
            effort,
        };
        documents::check(&write, &self.checks.validators)
    }

    /// Returns the message of a refusal.
    fn check(&self, command: &Command) -> Result<(), String> {
        let (effort, _interest) = self.effort();
        self.judge(command, &effort).map_err(|error| error.message().to_owned())
    }

    /// Applies a command, as a node would that has found no violation.
    fn force(&mut self, command: &Command) {
        self.store = self.store.rehearse(None, command).store;
    }

    fn run(&mut self, command: &Command) -> Result<(), String> {
        self.check(command)?;
        self.force(command);
        Ok(())
    }
}

#[test]
fn untyped_text_is_checked_as_what_the_schema_asks_for() {
    let decimal = json!({"type": "string", "pattern": r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$"});
    let format = |name| json!({"type": "string", "format": name});
    for (schema, valid, invalid) in [
        (json!({"type": "integer"}), &["10", "-3"][..], &["ten", "1.5", "", " 10", "010", "null"][..]),
        (json!({"type": "string", "maxLength": 4}), &["10", "true", "[1]", "", "{}"], &["10000"]),
        (json!({"type": "number"}), &["10", "0.50", "1e3"], &[".5", "NaN"]),
        (json!({"minimum": 1, "maximum": 65535}), &["8080"], &["99999"]),
        (json!({"type": "boolean"}), &["true"], &["yes", "1"]),
        (json!({"type": "integer", "format": "uint32"}), &["4294967295"], &["4294967296", "-1"]),
        (json!({"enum": [1, "2", true]}), &["1", "2", "true"], &["3", "\"2\""]),
        (json!({"type": "array", "items": {"type": "integer"}}), &["[]", "[1, 2]"], &["[\"1\"]", "1"]),
        (json!({"type": "string", "pattern": "^https://.{1,200}$"}), &["https://a"], &["https://"]),
        (json!({"type": "string", "pattern": "^[^@]{1,64}@[^@]{1,255}$"}), &["a@b"], &["a@b@c"]),
        (json!({"type": "string", "pattern": r"^(a|b)\1$"}), &["aa"], &["ab"]),
        (decimal, &["19.90", "1"], &["+.", "x"]),
        (format("date-time"), &["2027-01-05T10:00:00Z", "2027-01-05T10:00:00.5"], &["2027-13-05T10:00:00"]),
        (format("duration"), &["PT0.5S", "P1Y35D", "PT1H30S"], &["P", "P1DT", "P1W2D", "5m"]),
        (format("time"), &["03:00:00", "03:00:00Z"], &["24:00:00", "3"]),
        (format("regex"), &["(?i)(?P<name>a)"], &["("]),
        (format("email"), &["jörg@müller.example"], &["jörg", ""]),
        (format("idn-hostname"), &["müller.example", "例え。jp"], &["-müller.example", "。jp"]),
        (format("ip"), &["::1"], &["localhost"]),
    ] {
        let whole = json!({"properties": {"key": {"$ref": "#/$defs/A%20B"}}, "$defs": {"A B": schema}});
        let bench = Bench::with_schema(&whole);
        for value in valid.iter().chain(invalid) {
            let verdict = bench.check(&txn(&format!("app/key={value}")));
            assert_eq!(verdict.is_ok(), valid.contains(value), "{value} for {schema}: {verdict:?}");
        }
    }
}

#[test]
fn a_stated_type_is_checked_as_it_is() {
    let strings = json!({"additionalProperties": {"type": "string"}});
    let list = json!({"type": "array", "maxItems": 1});
    let schema = json!({"properties": {"port": {"type": "integer"}, "labels": strings, "list": list}});
    let mut bench = Bench::with_schema(&schema);
    assert_eq!(bench.check(&txn("app/port@number=0x50;app/labels/example.org/team@text:n=1")), Ok(()));
    for (pairs, key) in [
        ("app/port@text=80", "app/port"),
        ("app/labels/example.org/team@number:n=1", "app/labels/example.org/team"),
    ] {
        let message = bench.check(&txn(pairs)).unwrap_err();
        assert!(
            message.contains(&format!("\"{key}\" does not fit")) && !message.contains("folder"),
            "{message}"
        );
    }

    // An imported list replaces the one below.
    bench.run(&txn("app/list/0@text:l=a")).unwrap();
    assert!(
        bench
            .check(&txn("canary/x/list/0@text:l=c;canary/x/list/1@text:l=d"))
            .unwrap_err()
            .contains("maxItems")
    );
    bench.force(&txn("app/list/1@text:l=b"));
    bench.force(&txn("canary/x/list/0@text:l=c"));
    assert!(!bench.check(&set_schema(&schema)).unwrap_err().contains("canary"));
}

#[test]
fn references_are_resolved_in_every_draft() {
    let port = json!({"type": "integer", "maximum": 65535});
    let bundle = |draft: &str, id: &str, definitions: &str| {
        let db = json!({
            id: "https://example.org/db.json",
            "properties": {"port": {"$ref": format!("#/{definitions}/port")}},
            definitions: {"port": port},
        });
        json!({
            "$schema": format!("http://json-schema.org/{draft}/schema#"),
            id: "https://example.org/app.json",
            "properties": {"db": {"$ref": "db.json"}},
            definitions: {"db": db},
        })
    };
    let dynamic =
        json!({"$dynamicAnchor": "node", "properties": {"db": {"$dynamicRef": "#node"}, "port": port}});
    for schema in [
        bundle("draft-04", "id", "definitions"),
        bundle("draft-06", "$id", "definitions"),
        bundle("draft-07", "$id", "definitions"),
        bundle("draft/2019-09", "$id", "$defs"),
        bundle("draft/2020-12", "$id", "$defs"),
        dynamic,
    ] {
        let bench = Bench::with_schema(&schema);
        assert_eq!(bench.check(&txn("app/db/port=5432")), Ok(()), "{schema}");
        assert!(bench.check(&txn("app/db/port=70000")).unwrap_err().contains("rule: maximum"), "{schema}");
    }
}

#[test]
fn a_violation_names_the_key_the_rule_and_the_choices_but_no_value() {
    let closed = json!({"type": "object", "additionalProperties": false});
    let db = json!({
        "type": "object",
        "properties": {"port": {"type": "integer", "maximum": 9}, "hosts": {"type": "array", "items": closed}},
        "required": ["port"],
        "additionalProperties": false,
    });
    let store = |kind| json!({"type": "object", "properties": {"kind": {"const": kind}}, "required": [kind]});
    let optional = |schema| json!({"anyOf": [schema, {"type": "null"}]});
    let constant = |text| json!({"type": "string", "const": text});
    let bench = Bench::with_schema(&json!({"properties": {
        "db": optional(db),
        "store": optional(json!({"oneOf": [store("disk"), store("s3")]})),
        "level": optional(json!({"type": "string", "enum": ["debug", "info", "warn", "error"]})),
        "mode": {"oneOf": [constant("fast"), constant("safe")]},
        "labels": {"additionalProperties": {"type": "string"}, "propertyNames": {"maxLength": 11}},
        "list": {"items": {"propertyNames": {"maxLength": 1}}},
    }}));
    for (pairs, key, demand) in [
        ("app/db/port=secret", "db/port", "the value must be of type integer (rule: type)"),
        ("app/db/port=777", "db/port", "maximum of 9 (rule: maximum)"),
        ("app/db/hosts=[]", "db/port", "it is missing (rule: required)"),
        ("app/db/port=1;app/db/prot=secret", "db/prot", "there is no such setting"),
        (
            "app/db/hosts=[{},{\"secret\":777}];app/db/port=1",
            "db/hosts",
            "within item 1, it has an unknown field",
        ),
        ("app/db/hosts/0=secret;app/db/port=1", "db/hosts/0", "of type object"),
        ("app/db=secret", "db", "must be of type object or of type null"),
        ("app/store/kind=s3", "store/s3", "it is missing"),
        ("app/store/kind=secret", "store", r#"its "kind" must be "disk" or "s3""#),
        ("app/level=secret", "level", r#"must be "debug", "info", "warn", "error" or of type null"#),
        ("app/mode=secret", "mode", r#"must be "fast" or "safe""#),
        ("app/labels/example.org/team=secret", "labels/example.org/team", "its slash makes a folder"),
        ("app/list=[{\"secret\":777}]", "list", "a name in it is not allowed"),
    ] {
        let message = bench.check(&txn(pairs)).unwrap_err();
        assert!(message.starts_with(&format!("not applied: \"app/{key}\" does not fit")), "{message}");
        assert!(message.contains(demand), "{message}");
        assert!(!message.contains("secret") && !message.contains("777"), "{message}");
    }
}

#[test]
fn a_refusal_lists_the_violations_up_to_a_limit() {
    let choices: Vec<_> = (0..500).map(|number| format!("choice{number}")).collect();
    let schema =
        json!({"properties": {"long": {"enum": choices}}, "additionalProperties": {"type": "integer"}});
    let mut bench = Bench::with_schema(&schema);
    let wrong = |count| txn(&(0..count).map(|number| format!("app/k{number}=x;")).collect::<String>());

    let all = bench.check(&wrong(10)).unwrap_err();
    assert!(all.matches("rule: type").count() == 10 && !all.contains("more"), "{all}");
    let some = bench.check(&wrong(11)).unwrap_err();
    assert!(some.ends_with("and more: a refusal lists at most 10 violations in 900 bytes"), "{some}");
    let long = bench.check(&txn("app/long=x")).unwrap_err();
    assert!(long.ends_with("more (rule: enum)"), "{long}");

    bench.may_read = false;
    let own = bench.check(&txn("app/a=x;app/long=x")).unwrap_err();
    assert!(own.contains("app/a") && own.contains("app/long") && !own.contains("choice"), "{own}");
}

#[test]
fn the_refusal_of_a_schema_names_its_cause() {
    for (schema, why) in [
        (json!({"$ref": "file:///schema.json"}), "none is loaded"),
        (json!({"$ref": "#/$defs/gone"}), "/$defs/gone"),
        (json!({"$schema": "https://example.org/own", "properties": {}}), "example.org/own"),
        (json!({"properties": {"a": {"pattern": "(a"}}}), "\"(a\" is not a regular expression"),
        (json!({"properties": {"a": {"pattern": "^(.{1,1000}x){1,1000}$"}}}), "too large"),
        (
            json!({"properties": {"a": {"type": "integr"}}}),
            "#/properties/a/type\": the value must be \"array\"",
        ),
        (json!({"properties": {"a": {"required": true}}}), "#/properties/a/required"),
    ] {
        let message = Bench::new().check(&set_schema(&schema)).unwrap_err();
        assert!(message.contains(why), "{message}");
    }
}

#[test]
fn a_schema_that_checks_nothing_by_mistake_cannot_be_set_but_stays_usable() {
    let draft = "http://json-schema.org/draft-07/schema#";
    for mistake in [
        json!({"limit": 10, "db": {"host": "db.prod"}}),
        json!({"$schema": "./settings.schema.json", "limit": 10}),
        json!({"$schema": draft, "limit": 10}),
        json!({"title": "Shop", "description": "The shop"}),
        json!({"format": "json", "maximum": 10}),
        json!({"required": true, "limit": 10}),
        json!({"type": "object", "limit": {"type": "integer"}}),
    ] {
        let message = Bench::new().check(&set_schema(&mistake)).unwrap_err();
        assert!(message.contains("would check nothing"), "{mistake}: {message}");
    }
    for schema in [
        json!({}),
        json!(true),
        json!({"type": "object", "title": "Any"}),
        json!({"$schema": draft, "description": "Any"}),
        json!({"required": ["limit"], "markdownDescription": "Settings"}),
    ] {
        assert_eq!(Bench::new().check(&set_schema(&schema)), Ok(()), "{schema}");
    }

    for (prefix, overrides) in [("teams/*/", ""), ("app/", "canary/*/")] {
        let mut bench = Bench::new();
        let stored = set(Schema { prefix: prefix.into(), overrides: overrides.into(), json: "{}".into() });
        assert!(bench.check(&stored).unwrap_err().contains("not a wildcard"));
        bench.force(&stored);
        assert_eq!(bench.check(&txn(&format!("{prefix}a=1"))), Ok(()));
        assert_eq!(bench.check(&set(Schema { prefix: prefix.into(), ..Schema::default() })), Ok(()));
    }
    let mut bench = Bench::new();
    bench.force(&set_schema(&json!({"limit": 10})));
    assert_eq!(bench.check(&txn("app/limit=ten")), Ok(()));
}
