//! Which documents a write is judged by.

use super::*;
use crate::schema::layers::Layers;
use crate::schema::validator::Validator;

fn ports() -> Value {
    json!({"additionalProperties": {"maximum": 9}})
}

#[test]
fn a_write_is_refused_only_for_a_violation_that_it_adds() {
    let mut bench = Bench::with_schema(&ports());
    bench.force(&txn("app/old=10;app/older=11;canary/a/own=12"));
    for harmless in ["app/new=1", "app/old=1", "app/old", "app/old=10", "canary/a/new=1", "canary/b/new=1"] {
        assert_eq!(bench.check(&txn(harmless)), Ok(()), "{harmless}");
    }
    for key in ["app/new", "app/old", "canary/a/new", "canary/a/own", "canary/b/old"] {
        let message = bench.check(&txn(&format!("{key}=99"))).unwrap_err();
        assert!(message.contains(key) && message.matches("rule:").count() == 1, "{message}");
    }

    let all = bench.check(&set_schema(&ports())).unwrap_err();
    assert!(["app/old\"", "app/older", "canary/a/own"].iter().all(|key| all.contains(key)), "{all}");
    assert_eq!(all.matches("rule:").count(), 3, "{all}");
}

#[test]
fn a_prefix_in_which_every_key_is_wrong_still_tells_a_new_violation() {
    let mut bench = Bench::with_schema(&ports());
    bench.force(&txn(&(0..9_999).map(|number| format!("app/k{number}=10;")).collect::<String>()));
    assert_eq!(bench.check(&txn("app/z=1")), Ok(()));
    assert!(bench.check(&txn("app/z=10")).unwrap_err().contains("app/z"));
}

#[test]
fn deleting_an_override_must_leave_its_folder_fitting_or_empty() {
    let mut bench = Bench::with_schema(&json!({"dependentRequired": {"a": ["b"]}}));
    bench.run(&txn("canary/x/a=1;canary/x/b=1")).unwrap();
    assert!(bench.check(&txn("canary/x/b")).is_err());
    assert_eq!(bench.check(&txn("canary/x/a;canary/x/b")), Ok(()));
}

#[test]
fn a_repeated_attempt_checks_only_what_others_have_changed() {
    let mut bench = Bench::with_schema(&json!({}));
    // Only a check that is repeated in full would find this.
    bench.force(&txn("app/a=1;canary/skipped/a=10"));
    bench.checked_at = Some(bench.store.revision());
    bench.force(&txn("canary/x/a=2"));
    assert_eq!(bench.check(&set_schema(&ports())), Ok(()));

    bench.force(&txn("canary/x/a=10"));
    let message = bench.check(&set_schema(&ports())).unwrap_err();
    assert!(message.contains("canary/x/a") && !message.contains("skipped"), "{message}");

    bench.force(&txn("app/a=2"));
    assert!(bench.check(&set_schema(&ports())).unwrap_err().contains("skipped"));
}

#[test]
fn a_repeated_write_is_checked_with_what_has_come_first() {
    let mut bench = Bench::with_schema(&json!({"maxProperties": 1}));
    bench.checked_at = Some(bench.store.revision());
    bench.force(&txn("canary/x/a=1"));
    assert!(bench.check(&txn("canary/x/b=1")).is_err());
    assert_eq!(bench.check(&txn("canary/y/b=1")), Ok(()));
}

#[test]
fn an_override_is_read_by_the_tag_of_the_prefix() {
    let case = |kind, id| json!({"properties": {"kind": {"const": kind}, "id": {"type": id}}});
    let union = json!({"oneOf": [case("named", "string"), case("counted", "integer")]});
    let mut bench = Bench::with_schema(&json!({"allOf": [{"$ref": "#/$defs/U"}], "$defs": {"U": union}}));
    bench.run(&txn("app/kind=named;app/id=a")).unwrap();
    assert_eq!(bench.check(&txn("canary/x/id=1")), Ok(()));
}

#[test]
fn swapping_members_in_finds_what_building_each_document_finds() {
    let node = json!({"anyOf": [{"type": "integer"}, {"$ref": "#"}]});
    let json = json!({"type": "object", "additionalProperties": node, "maxProperties": 2}).to_string();
    let schema = Schema { prefix: "app/".into(), overrides: "canary/".into(), json };
    let layers = [
        "",
        "a=1",
        "a=x",
        "a={}",
        "a/b=1",
        "a/b=x;a/c=1",
        "a.b=1;a/b/c=x",
        "b=1;c=1",
        "0=1",
        "a=1;b/a=x",
        "a/b@text:n=x",
        "a@null=",
        "a/b@null=",
        "a/0@number:l=1;a/1@text:l=x",
    ];
    let under = |prefix: &str, layer: &str| -> String {
        layer.split_terminator(';').map(|pair| format!("{prefix}{pair};")).collect()
    };
    for base in layers {
        let mut bench = Bench::new();
        bench.force(&txn(&under("app/", base)));
        let folders: Vec<_> = (0..layers.len()).map(|number| format!("canary/{number}/")).collect();
        for (folder, layer) in folders.iter().zip(layers) {
            bench.force(&txn(&under(folder, layer)));
        }

        let (effort, _interest) = bench.effort();
        let [swapped, built] = [true, false].map(|reads_members_alone| {
            let (mut validator, _memory) = Validator::new(&schema, &effort).unwrap();
            assert!(validator.reads_members_alone);
            validator.reads_members_alone = reads_members_alone;
            let mut documents = Layers::new(&bench.store, &schema, &validator, &effort);
            let found = folders.iter().map(|folder| documents.check(folder.as_bytes()).unwrap().violations);
            found.collect::<Vec<_>>()
        });
        assert_eq!(swapped, built, "{base}");
    }
}
