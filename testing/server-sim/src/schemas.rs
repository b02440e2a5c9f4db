//! Workload: writers at every member change single keys under a schema whose rule spans two of them, and an operator
//! replaces the schema. Each write is valid in some states, so only a check of the state that it meets can refuse it.
//!
//! Invariants: every revision fits the schema of its time. An acknowledged write is applied at its revision, and a
//! refused one never. A write is refused for its schema only if it does not fit some revision of its time. Once the
//! faults stop, every writer succeeds.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_client::{Client, Error, Outcome, Reason, v1};
use lograft_fuzz_helpers::chance::Chance;
use serde_json::json;

use crate::cluster::Cluster;
use crate::{Violation, get_request, require, retry, revision_of, sleep_ms};

const WRITERS: u64 = 6;
const FAULTS: usize = 8;

/// The responses that the writers received.
#[derive(Debug, Default)]
struct Results {
    /// The revision of each acknowledged value of `app/limit`, or `None` if it was refused.
    limits: BTreeMap<u64, Option<u64>>,
    violations: Vec<Refused>,
}

/// A write that was refused with `SCHEMA_VIOLATION`.
#[derive(Debug)]
struct Refused {
    key: &'static str,
    value: String,
    /// The revisions just before and after the request.
    during: RangeInclusive<u64>,
}

/// The values of one revision, by their keys.
type State = BTreeMap<String, String>;

/// The model of the schema that [`upgrade`] sets with this `version`.
fn fits(state: &State, version: &str) -> bool {
    let needs_even = state.get("app/mode").is_some_and(|mode| mode == "even");
    let is_even = state.get("app/limit").is_none_or(|limit| limit.ends_with(['0', '2', '4', '6', '8']));
    state["app/version"] == version && (is_even || !needs_even)
}

async fn present(client: &Client) -> u64 {
    revision_of(retry(|| client.raw().get(get_request("app/version"))).await.header)
}

/// Writes a key, and records a refusal by the schema.
async fn set(client: &Client, key: &'static str, value: String, results: &mut Results) -> Result<u64, Error> {
    let before = present(client).await;
    let result = client.set(key, value.clone()).await;
    if result.as_ref().is_err_and(|error| error.reason() == Some(Reason::SchemaViolation)) {
        results.violations.push(Refused { key, value, during: before..=present(client).await });
    }
    result
}

/// The key `version` must name the schema, and `limit` must be even while `mode` says so.
fn upgrade(version: u64) -> v1::ApplyRequest {
    let schema = json!({
        "properties": {"version": {"const": version}, "limit": {"type": "integer"}},
        "if": {"properties": {"mode": {"const": "even"}}, "required": ["mode"]},
        "then": {"properties": {"limit": {"multipleOf": 2}}},
    });
    let schema = v1::Schema { prefix: "app/".into(), json: schema.to_string(), overrides: String::new() };
    let change =
        v1::KeyChange { key: "app/version".into(), value: version.to_string(), ..Default::default() };
    v1::ApplyRequest { set_schema: Some(schema), changes: vec![change], ..Default::default() }
}

async fn operate(client: Client, is_ending: Arc<AtomicBool>) -> Results {
    let mut version = 0;
    while !is_ending.load(Ordering::Relaxed) {
        // The condition keeps an attempt whose outcome is unknown from overtaking a later one.
        let old = retry(|| client.get("app/version").into_future()).await;
        version += 1;
        let mut request = upgrade(version);
        request.changes[0].if_mod_revision = old.map(|old| old.revision());
        drop(client.raw().apply(request).await);
        sleep_ms(300).await;
    }
    Results::default()
}

async fn write(client: Client, number: u64, mut chance: Chance, is_ending: Arc<AtomicBool>) -> Results {
    let mut results = Results::default();
    for round in 0.. {
        sleep_ms(chance.below(200)).await;
        let is_last = is_ending.load(Ordering::Relaxed);
        if !is_last && chance.percent(40) {
            drop(set(&client, "app/mode", chance.pick(&["even", "any"]).to_owned(), &mut results).await);
        } else if !is_last && chance.percent(30) {
            let Ok(Some(version)) = client.get("app/version").await else { continue };
            drop(set(&client, "app/version", text(version.value()), &mut results).await);
        } else {
            let limit = 2 * (round * WRITERS + number) + chance.below(2);
            let revision = match set(&client, "app/limit", limit.to_string(), &mut results).await {
                Err(error) if error.outcome() == Outcome::Unknown => continue,
                result => result.ok(),
            };
            results.limits.insert(limit, revision);
            if is_last && revision.is_some() {
                break;
            }
        }
    }
    results
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Checks every revision after `first`. Returns their number.
async fn check(client: Client, first: u64, results: Vec<Results>) -> Result<u64, Violation> {
    let last = revision_of(retry(|| client.raw().history_status()).await.header);
    let mut written = BTreeMap::new();
    let mut states = BTreeMap::new();
    let mut newest_version = 0;
    for revision in first..=last {
        let entries = retry(|| client.list("app/").at_revision(revision).into_future()).await;
        let find = |key: &str| entries.iter().find(|entry| entry.key() == key.as_bytes());
        let number = |key| find(key).map_or(0, |entry| entry.json::<u64>().expect("a number"));
        let state: State = entries.iter().map(|entry| (text(entry.key()), text(entry.value()))).collect();
        require!(fits(&state, &state["app/version"]), "revision {revision} has an odd limit: {entries:?}");
        states.insert(revision, state);
        require!(number("app/version") >= newest_version, "revision {revision} fits only an earlier schema");
        newest_version = number("app/version");
        written.extend(find("app/limit").map(|limit| (number("app/limit"), limit.revision())));
    }
    for refused in results.iter().flat_map(|results| &results.violations) {
        let is_justified = states.range(refused.during.clone()).any(|(_, state)| {
            let mut after = state.clone();
            after.insert(refused.key.to_owned(), refused.value.clone());
            !fits(&after, &state["app/version"])
        });
        require!(is_justified, "a write was refused although it fits each revision of its time: {refused:?}");
    }
    for (limit, revision) in results.into_iter().flat_map(|results| results.limits) {
        let found = written.get(&limit).copied();
        require!(
            found == revision,
            "the limit {limit} was reported at {revision:?}, but written at {found:?}"
        );
    }
    let refusal = retry(|| async {
        let error = client.set("app/limit", "ten").await.err();
        if error.as_ref().is_none_or(|error| error.reason() == Some(Reason::SchemaViolation)) {
            Ok(error)
        } else {
            Err(())
        }
    });
    require!(refusal.await.is_some(), "an invalid limit was accepted");
    Ok(last - first)
}

/// Runs the workload for one seed. Returns the number of revisions.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    cluster.history_limit_bytes = None;
    let mut nodes = cluster.bootstrap(3);
    cluster.calm()?;
    let client = Client::from(cluster.client(&nodes));
    let raw = client.raw().clone();
    let first = cluster.wait("the schema is set", async move { retry(|| raw.apply(upgrade(0))).await })?;

    let is_ending = Arc::new(AtomicBool::new(false));
    let mut tasks = vec![cluster.spawn(operate(client.clone(), Arc::clone(&is_ending)))];
    for number in 0..WRITERS {
        nodes.rotate_left(1);
        let own = Chance::new(chance.below(u64::MAX), 0);
        let writer = write(cluster.client(&nodes).into(), number, own, Arc::clone(&is_ending));
        tasks.push(cluster.spawn(writer));
    }
    for _ in 0..FAULTS {
        cluster.run_for(Duration::from_millis(chance.below(2_000)))?;
        cluster.strike(chance);
    }
    cluster.calm()?;
    is_ending.store(true, Ordering::Relaxed);
    let results = cluster.join("every writer succeeds", tasks)?;
    cluster.wait("the revisions are read", check(client, revision_of(first.header), results))?
}
