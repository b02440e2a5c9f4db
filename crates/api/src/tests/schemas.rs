//! Writes under a schema, and `Kv.Apply`.

use super::*;
use crate::testing;

/// Requires an integer `port`, and allows one more key. The key `x` needs the key `hidden`.
const SCHEMA: &str = r#"{
    "type": "object",
    "properties": { "port": { "type": "integer", "maximum": 9999 } },
    "required": ["port"],
    "dependentRequired": { "x": ["hidden"] },
    "maxProperties": 2
}"#;

fn changes(pairs: &[(&str, &str)]) -> v1::ApplyRequest {
    let change = |(key, value): &(&str, &str)| v1::KeyChange {
        key: (*key).to_owned(),
        value: (*value).to_owned(),
        ..Default::default()
    };
    v1::ApplyRequest { changes: pairs.iter().map(change).collect(), ..Default::default() }
}

/// Sets [`SCHEMA`] for `app/` and its overrides in `hosts/`, together with some keys.
fn set_schema(pairs: &[(&str, &str)]) -> v1::ApplyRequest {
    let schema =
        v1::Schema { prefix: "app/".to_owned(), json: SCHEMA.to_owned(), overrides: "hosts/".to_owned() };
    v1::ApplyRequest { set_schema: Some(schema), ..changes(pairs) }
}

fn put(key: &str, value: &str) -> v1::SetRequest {
    v1::SetRequest { value: value.to_owned(), ..set(key) }
}

async fn apply(api: &Client, request: v1::ApplyRequest) -> Result<v1::ApplyResponse, Error> {
    api.call(false).await?.apply(request).await
}

async fn schema_count(api: &Client) -> usize {
    api.call(false).await.unwrap().schemas(Default::default()).await.unwrap().schemas.len()
}

/// All keys, each as `key=value@mod_revision`.
async fn contents(api: &Client) -> Vec<String> {
    let kvs = api.list(Default::default()).await.unwrap().kvs;
    kvs.iter().map(|kv| format!("{}={}@{}", kv.key, kv.value, kv.mod_revision)).collect()
}

async fn with_schema() -> Client {
    let api = Client::new();
    apply(&api, set_schema(&[("app/port", "80")])).await.unwrap();
    api
}

/// A client of a member that has the same state, but has not checked any write yet.
fn other_member(api: &Client) -> Client {
    Client { front_end: testing::front_end(testing::config(api.handle.clone())), ..api.clone() }
}

#[tokio::test]
async fn an_apply_makes_all_its_changes_in_one_revision_or_none() {
    let api = Client::new();
    api.set(put("b", "old")).await.unwrap();
    for (expected_revision, dry_run, succeeded) in [(0, false, false), (2, true, true), (2, false, true)] {
        assert_eq!(contents(&api).await, ["b=old@2"]);
        let mut request = v1::ApplyRequest { dry_run, ..changes(&[("a", "1"), ("b", "2")]) };
        request.changes[1].if_mod_revision = Some(expected_revision);
        assert_eq!(apply(&api, request).await.unwrap().succeeded, succeeded);
    }
    assert_eq!(contents(&api).await, ["a=1@3", "b=2@3"]);
}

#[tokio::test]
async fn a_schema_is_set_only_if_the_existing_keys_fit() {
    let api = Client::new();
    api.set(put("app/port", "eighty")).await.unwrap();
    assert_eq!(reason(apply(&api, set_schema(&[])).await), Reason::SchemaViolation);
    assert_eq!(schema_count(&api).await, 0);

    apply(&api, set_schema(&[("app/port", "80")])).await.unwrap();
    assert_eq!(schema_count(&api).await, 1);
    let undo = v1::UndoRequest { key: "app/port".to_owned(), revision: 3, ..Default::default() };
    let mut responses = api.undo(undo).await.unwrap();
    next(&mut responses).await.unwrap();
    assert_eq!(reason(next(&mut responses).await), Reason::SchemaViolation);
}

#[tokio::test]
async fn no_kind_of_write_can_break_a_schema() {
    let api = with_schema().await;
    api.set(put("app/name", "n")).await.unwrap();
    let txn = lograft_proto::json::parse_txn(r#"{"success":[{"set":{"key":"app/port","value":"x"}}]}"#);
    let delete = v1::DeleteRequest { key: "app/port".to_owned(), ..Default::default() };
    let delete_range = v1::DeleteRangeRequest { prefix: "app/p".to_owned(), ..Default::default() };
    let errors = [
        error(api.set(put("app/port", "x")).await),
        error(other_member(&api).set(put("app/port", "x")).await),
        error(api.set(v1::SetRequest { ttl_ms: Some(60_000), ..put("app/port", "81") }).await),
        error(api.delete(delete).await),
        error(api.delete_range(delete_range).await),
        error(api.txn(txn.unwrap()).await),
        error(apply(&api, changes(&[("app/port", "x"), ("other", "1")])).await),
        error(apply(&api, v1::ApplyRequest { dry_run: true, ..changes(&[("app/port", "x")]) }).await),
    ];
    assert_eq!(errors.map(|error| error.reason), [Reason::SchemaViolation; 8]);
    assert_eq!(contents(&api).await, ["app/name=n@3", "app/port=80@2"]);

    other_member(&api).set(put("app/port", "81")).await.unwrap();
}

#[tokio::test]
async fn each_folder_of_overrides_must_fit_on_top_of_the_prefix() {
    let api = with_schema().await;
    api.set(v1::SetRequest { ttl_ms: Some(60_000), ..put("hosts/a/name", "n") }).await.unwrap();
    // The last one would be the third key of its document.
    for (key, value) in [("hosts/b/port", "x"), ("hosts/port", "81"), ("hosts/a/color", "red")] {
        assert_eq!(reason(api.set(put(key, value)).await), Reason::SchemaViolation, "{key}");
    }
}

#[tokio::test]
async fn of_two_concurrent_writes_that_fit_only_alone_one_is_refused() {
    let api = with_schema().await;
    let other = other_member(&api);
    // A member learns of the schema with its first write under it.
    for member in [&api, &other] {
        member.set(put("app/port", "81")).await.unwrap();
    }
    api.script.clear_seen();
    api.script.hold_writes();
    let release = async {
        eventually(async || api.writes().len() == 2).await;
        let is_checked =
            |write: &Command| write.annotation().is_some_and(|annotation| annotation.check.is_some());
        assert!(api.writes().iter().all(is_checked));
        api.script.release();
    };
    let (first, second, ()) = tokio::join!(api.set(put("app/a", "1")), other.set(put("app/b", "1")), release);
    let reasons: Vec<_> =
        [first, second].into_iter().filter_map(Result::err).map(|error| error.reason).collect();
    assert_eq!(reasons, [Reason::SchemaViolation]);
}

#[tokio::test]
async fn a_schema_reveals_nothing_to_a_user_who_may_not_read_its_prefix() {
    let api = with_schema().await.with_auth().await;
    let keys =
        vec![KeyPermission::for_prefix("app/", false, true), KeyPermission::for_prefix("app/x", true, true)];
    api.apply_as_root(AccessChange::SetRole {
        name: "ann".to_owned(),
        role: Role { keys, ..Role::default() },
    })
    .await;
    let root = api.user("root");
    let ann = api.user("ann");
    assert_eq!((schema_count(&root).await, schema_count(&ann).await), (1, 0));
    let dry_run = v1::ApplyRequest { dry_run: true, ..changes(&[("app/x", "1")]) };
    assert_eq!(reason(apply(&ann, dry_run).await), Reason::PermissionDenied);

    let too_large = put("app/port", "10000");
    assert!(error(root.set(too_large.clone()).await).message().contains("9999"));
    let refused = error(ann.set(too_large).await);
    assert!(refused.message().contains("app/port") && !refused.message().contains("9999"), "{refused}");

    assert!(error(root.set(put("app/x", "1")).await).message().contains("hidden"));
    let refused = error(ann.set(put("app/x", "1")).await);
    assert!(refused.reason == Reason::SchemaViolation && !refused.message().contains("hidden"), "{refused}");
}
