//! The time and memory of a check.

use lograft_node::space::budget::{Budget, LimitSource};

use super::*;
use crate::offload::Slot;

/// Returns `length` definitions, each of which `link` makes of a reference to the next, and then `last`.
fn chain(length: usize, link: impl Fn(Value) -> Value, last: Value) -> Value {
    let links = (0..length).map(|at| (at.to_string(), link(json!({"$ref": format!("#/$defs/{}", at + 1)}))));
    let definitions: Value = links.chain([(length.to_string(), last)]).collect();
    json!({"$ref": "#/$defs/0", "$defs": definitions})
}

/// Runs on a thread with the stack of a real check.
async fn verdict(schema: Value, pairs: String) -> Result<(), String> {
    let slot = Slot::acquire(Tenant::default()).await;
    slot.run(move || Bench::with_schema(&schema).check(&txn(&pairs))).await
}

fn limit_memory(bench: &mut Bench, used_mib: u64) {
    let budget = Budget { limit_bytes: 128 << 20, source: LimitSource::Flag };
    bench.checks = Checks::new(&Arc::default(), &BufferSizes::new(budget, &Limits::default()));
    bench.checks.memory.measured(budget, used_mib << 20, 0);
}

async fn assert_doubling_ends(keyword: &str) {
    let doubling = chain(60, |next| json!({keyword: [next, next]}), json!({"required": ["a"]}));
    assert_eq!(verdict(doubling.clone(), "app/a=1".into()).await, Ok(()));
    assert!(verdict(doubling, "app/b=1".into()).await.unwrap_err().contains("does not fit"));
}

#[tokio::test]
async fn rules_that_multiply_end_in_a_verdict() {
    assert_doubling_ends("allOf").await;
}

#[tokio::test]
async fn alternatives_that_multiply_end_in_a_verdict() {
    assert_doubling_ends("anyOf").await;
}

#[tokio::test]
async fn a_cycle_of_references_ends_in_a_verdict() {
    let cycle = json!({"properties": {"a": {"$ref": "#/properties/a"}}});
    assert_eq!(verdict(cycle, "app/a=1".into()).await, Ok(()));
}

#[tokio::test]
async fn the_longest_chains_of_references_fit_the_stack() {
    let nested = chain(6_000, |next| json!({"items": next}), json!({"$ref": "#"}));
    assert_eq!(verdict(nested, "app/a=b".into()).await, Ok(()));

    let repeated = json!({"additionalProperties": {"$ref": "#"}, "items": {"$ref": "#"}, "maximum": 0});
    let in_place = chain(6_000, |next| json!({"allOf": [next]}), repeated);
    let deep = format!("app/{}a={}1{}", "a/".repeat(30), "[".repeat(60), "]".repeat(60));
    let message = verdict(in_place, deep).await.unwrap_err();
    assert!(message.contains("simplify the schema"), "{message}");
}

#[test]
fn a_pattern_that_backtracks_too_often_is_named() {
    let bench = Bench::with_schema(&json!({"properties": {"a": {"pattern": r"^(a|a)*\1(?=b)"}}}));
    let message = bench.check(&txn(&format!("app/a={}", "a".repeat(64)))).unwrap_err();
    assert!(message.contains("app/a") && message.contains("over 100000 steps"), "{message}");
}

#[test]
fn a_check_ends_with_its_request() {
    let bench = Bench::with_schema(&json!({"required": ["a"]}));
    let (effort, interest) = bench.effort();
    assert_eq!(bench.judge(&txn("app/a=1"), &effort), Ok(()));
    drop(interest);
    assert_eq!(bench.judge(&txn("app/a=1"), &effort), Err(effort::timed_out()));
}

#[test]
fn a_value_with_countless_violations_is_refused_within_the_free_memory() {
    let item = json!({"anyOf": [{"type": "string"}, {"type": "null"}]});
    let list = json!({"anyOf": [{"type": "array", "items": item}, {"type": "null"}]});
    let mut bench = Bench::with_schema(&json!({"properties": {"a": list}}));
    let wrong = txn(&format!("app/a=[{}0]", "0,".repeat(100_000)));
    for (used_mib, reason) in
        [(20, Reason::SchemaViolation), (80, Reason::SchemaViolation), (115, Reason::Overloaded)]
    {
        limit_memory(&mut bench, used_mib);
        let (effort, _interest) = bench.effort();
        let error = bench.judge(&wrong, &effort).unwrap_err();
        assert_eq!(error.reason, reason, "{error}");
        assert!(reason == Reason::Overloaded || error.message().contains("\"app/a\""), "{error}");
        assert_eq!(bench.checks.pool.used(), 0);
    }
    assert_eq!(bench.check(&txn("app/a=[]")), Ok(()), "a small check needs no free memory");
}

#[test]
fn the_kept_validators_take_a_part_of_the_memory_limit() {
    let mut bench = Bench::new();
    limit_memory(&mut bench, 20);
    let free_bytes = bench.checks.memory.bytes();
    let json = json!({"additionalProperties": {"pattern": "^.{1,200}/.{1,200}$"}}).to_string();
    for team in 0..20 {
        bench
            .run(&set(Schema { prefix: format!("{team}/"), overrides: String::new(), json: json.clone() }))
            .unwrap();
    }
    let kept_bytes = free_bytes - bench.checks.memory.bytes();
    assert!((4 * MIB..=8 * MIB).contains(&kept_bytes), "{kept_bytes}");
    assert!(bench.check(&txn("0/a=b")).is_err());
}
