//! Schemas in the history, in an undo, and in a deletion that takes several revisions.

use lograft_types::MAX_APPLIED_KEYS;
use v1::undo_key::Action;

use super::*;

/// No part of a document with the keys `a` and `z` fits.
const BOTH: &str = r#"{"type":"object","required":["a","z"]}"#;

/// Only a document without the key `z` fits.
const ONLY_A: &str = r#"{"type":"object","required":["a"],"not":{"required":["z"]}}"#;

/// No part of an override with the keys `b` and `y` fits, nor an override without its prefix.
const PAIRED: &str = r#"{"type":"object","required":["a","z"],"dependentRequired":{"b":["y"],"y":["b"]}}"#;

fn schema(prefix: &str, json: &str) -> v1::Schema {
    v1::Schema { prefix: prefix.into(), json: json.into(), overrides: String::new() }
}

/// Sets some keys and schemas. A name that begins with `-` is deleted, as is a schema without JSON.
async fn try_write(api: &Client, keys: &[impl AsRef<str>], schemas: &[v1::Schema]) -> Result<u64, Error> {
    let change = |name: &str| match name.strip_prefix('-') {
        Some(key) => v1::KeyChange { key: key.into(), delete: true, ..Default::default() },
        None => v1::KeyChange { key: name.into(), value: "v".into(), ..Default::default() },
    };
    let (deleted, set_schemas): (Vec<_>, _) =
        schemas.iter().cloned().partition(|schema| schema.json.is_empty());
    let request = v1::ApplyRequest {
        changes: keys.iter().map(|key| change(key.as_ref())).collect(),
        set_schemas,
        delete_schemas: deleted.into_iter().map(|schema| schema.prefix).collect(),
        message: "why".into(),
        ..Default::default()
    };
    Ok(api.call(false).await?.apply(request).await?.header.unwrap().revision)
}

async fn write(api: &Client, keys: &[&str], schemas: &[v1::Schema]) -> u64 {
    try_write(api, keys, schemas).await.unwrap()
}

async fn fill(api: &Client, prefix: &str, count: usize) {
    let keys: Vec<_> = (0..count).map(|number| format!("{prefix}{number}")).collect();
    for keys in keys.chunks(MAX_APPLIED_KEYS) {
        try_write(api, keys, &[]).await.unwrap();
    }
}

/// The number of keys, and all schemas.
async fn state(api: &Client) -> (u64, Vec<v1::Schema>) {
    let listed = api.list(v1::ListRequest { count_only: true, ..Default::default() }).await.unwrap();
    (listed.count.unwrap(), api.call(false).await.unwrap().schemas(Default::default()).await.unwrap().schemas)
}

fn period(from_revision: u64, to_revision: u64) -> v1::UndoRequest {
    v1::UndoRequest { start: "\0".into(), from_revision, to_revision, ..Default::default() }
}

fn only(revision: u64) -> v1::UndoRequest {
    period(revision - 1, revision)
}

/// Returns the keys of each response that has any.
async fn undo(api: &Client, request: v1::UndoRequest) -> Result<Vec<Vec<v1::UndoKey>>, Error> {
    let mut responses = api.undo(request).await?;
    let total_keys = next(&mut responses).await?.total_keys;
    let mut batches = Vec::new();
    while let Some(response) = responses.next().await {
        batches.push(response?.keys);
    }
    assert_eq!(batches.concat().len() as u64, total_keys);
    Ok(batches)
}

fn schema_actions(batches: &[Vec<v1::UndoKey>]) -> Vec<(&str, Action)> {
    batches.iter().flatten().filter(|key| key.schema).map(|key| (&*key.key, key.action())).collect()
}

/// Lists all pages, each change as its revision and its key or schema.
async fn changes(api: &Client, mut request: v1::ChangesRequest) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let page = api.changes(request.clone()).await.unwrap();
        all.extend(page.changes.iter().map(|change| match &change.schema {
            Some(schema) => format!("{} schema {}", change.revision, schema.prefix),
            None => format!("{} {}", change.revision, change.key),
        }));
        if page.next_page_token.is_empty() {
            return all;
        }
        request.page_token = page.next_page_token;
    }
}

#[tokio::test]
async fn schemas_are_listed_on_request_in_pages_of_any_size() {
    let api = Client::new();
    write(&api, &["p/a", "p/z"], &[schema("p/", BOTH), schema("q/", BOTH)]).await;
    write(&api, &[], &[schema("p/", "")]).await;
    write(&api, &["p/b"], &[]).await;

    let expected = ["4 p/b", "3 schema p/", "2 schema q/", "2 schema p/", "2 p/z", "2 p/a"];
    for limit in 0..7 {
        assert_eq!(
            changes(&api, v1::ChangesRequest { schemas: true, limit, ..Default::default() }).await,
            expected
        );
    }
    assert_eq!(changes(&api, Default::default()).await, ["4 p/b", "2 p/z", "2 p/a"]);
    for (prefix, expected) in [("q/", "2 schema q/"), ("p/a", "2 p/a")] {
        let request = v1::ChangesRequest { schemas: true, prefix: prefix.into(), ..Default::default() };
        assert_eq!(changes(&api, request).await, [expected]);
    }
}

#[tokio::test]
async fn the_change_of_a_schema_has_its_author_and_needs_the_permission_to_read_the_prefix() {
    let api = Client::new().with_auth().await;
    let root = api.user("root");
    write(&root, &[], &[schema("a/", BOTH), schema("b/", BOTH)]).await;
    write(&root, &[], &[schema("a/", "")]).await;

    let ann = api.user("ann");
    let request =
        |prefix: &str| v1::ChangesRequest { prefix: prefix.into(), schemas: true, ..Default::default() };
    for (values, json) in [(false, ""), (true, BOTH)] {
        let change =
            ann.changes(v1::ChangesRequest { values, ..request("a/") }).await.unwrap().changes.remove(0);
        assert_eq!((&*change.user, &*change.message, &*change.key), ("root", "why", ""));
        let change = change.schema.unwrap();
        assert_eq!((change.before, change.after), (Some(schema("a/", json)), None));
    }
    assert!(changes(&ann, v1::ChangesRequest { user: "ann".into(), ..request("a/") }).await.is_empty());
    assert_eq!(reason(ann.changes(request("b/")).await), Reason::PermissionDenied);
}

#[tokio::test]
async fn an_undo_takes_back_keys_and_schemas_in_one_revision() {
    let api = Client::new();
    write(&api, &["p/a"], &[schema("p/", ONLY_A)]).await;
    let before = state(&api).await;
    for (keys, schemas, expected) in [
        (&["p/z"][..], vec![schema("p/", BOTH)], vec![("p/", Action::Restore)]),
        (&[], vec![schema("p/", "")], vec![("p/", Action::Create)]),
        (&["q/a"], vec![schema("q/", ONLY_A)], vec![("q/", Action::Delete)]),
        (
            &["-p/a", "p/in/a"],
            vec![schema("p/", ""), schema("p/in/", ONLY_A)],
            vec![("p/", Action::Create), ("p/in/", Action::Delete)],
        ),
    ] {
        let revision = write(&api, keys, &schemas).await;
        let after = state(&api).await;
        undo(&api, v1::UndoRequest { dry_run: true, ..only(revision) }).await.unwrap();
        for (revision, expected_state) in
            [(revision, &before), (revision + 1, &after), (revision + 2, &before)]
        {
            let batches = undo(&api, only(revision)).await.unwrap();
            assert_eq!((batches.len(), &state(&api).await), (1, expected_state));
            if expected_state == &before {
                assert_eq!(schema_actions(&batches), expected);
            }
        }
    }
}

#[tokio::test]
async fn an_undo_leaves_a_schema_alone_that_is_not_selected_or_has_changed_since() {
    let api = Client::new();
    let revision = write(&api, &["p/a", "p/b", "p/c"], &[schema("p/", ONLY_A)]).await;
    let batches = undo(&api, v1::UndoRequest { prefix: "p/c".into(), ..only(revision) }).await.unwrap();
    assert_eq!(schema_actions(&batches), []);

    // The first change comes after the plan, and the second undo plans with it.
    let mut responses = api.undo(only(revision)).await.unwrap();
    next(&mut responses).await.unwrap();
    let later = schema("p/", r#"{"maxProperties":5}"#);
    write(&api, &[], std::slice::from_ref(&later)).await;
    let during = vec![next(&mut responses).await.unwrap().keys];
    for batches in [during, undo(&api, only(revision)).await.unwrap()] {
        assert_eq!(schema_actions(&batches), [("p/", Action::SkipChanged)]);
    }
    assert_eq!(state(&api).await, (0, vec![later]));
}

#[tokio::test]
async fn an_undo_of_a_schema_needs_the_permissions_to_set_it() {
    let api = Client::new().with_auth().await;
    let root = api.user("root");
    write(&root, &[], &[v1::Schema { overrides: "o/".into(), ..schema("p/", BOTH) }]).await;
    let revision = write(&root, &["p/k"], &[schema("p/", "")]).await;
    for (read, write) in [(true, false), (false, true), (true, true)] {
        let keys =
            vec![KeyPermission::for_prefix("p/", true, true), KeyPermission::for_prefix("o/", read, write)];
        api.apply_as_root(AccessChange::SetRole {
            name: "ann".into(),
            role: Role { keys, ..Role::default() },
        })
        .await;
        let request = v1::UndoRequest { prefix: "p/".into(), dry_run: true, ..only(revision) };
        let denial = undo(&api.user("ann"), request).await.err().map(|error| error.reason);
        assert_eq!(denial, (!(read && write)).then_some(Reason::PermissionDenied));
    }
}

/// Writes 20 documents of three keys under `m/`, with an override each on either side of their prefixes.
async fn write_services(api: &Client) {
    for number in 0..20 {
        let prefix = format!("m/{number}/");
        let overrides = format!("{}/{number}/", if number % 2 == 0 { "c" } else { "x" });
        let keys = ["a", "k", "z"].map(|name| format!("{prefix}{name}"));
        let keys =
            [&keys[..], &["1/b", "1/y", "2/b", "2/y"].map(|name| format!("{overrides}{name}"))].concat();
        try_write(api, &keys, &[v1::Schema { overrides, ..schema(&prefix, PAIRED) }]).await.unwrap();
    }
}

#[tokio::test]
async fn a_deletion_divides_no_document_that_fits_its_limit() {
    for limit in [3, 4, 5, 8] {
        let api = Client::new();
        write_services(&api).await;
        fill(&api, "d/", 7).await;
        let request = v1::DeleteRangeRequest { start: "\0".into(), limit, ..Default::default() };
        loop {
            let batch = api.delete_range(request.clone()).await.unwrap();
            assert!((1..=limit).contains(&(batch.deleted as u32)), "{batch:?}");
            if !batch.more {
                break;
            }
        }
        assert_eq!(state(&api).await.0, 0);
    }
}

#[tokio::test]
async fn a_deletion_never_exceeds_its_limit() {
    let api = Client::new();
    write(&api, &["p/a", "p/b", "p/c"], &[schema("p/", "{}")]).await;
    let request = v1::DeleteRangeRequest { prefix: "p/".into(), limit: 1, ..Default::default() };
    assert_eq!(api.delete_range(request).await.unwrap().deleted, 1);
}

#[tokio::test]
async fn an_undo_divides_the_keys_from_a_time_without_the_schema() {
    let api = Client::new();
    fill(&api, "p/k", 2 * MAX_APPLIED_KEYS + 1).await;
    let many = state(&api).await;
    let all = v1::DeleteRangeRequest { prefix: "p/".into(), ..Default::default() };
    let from = api.delete_range(all).await.unwrap().header.unwrap().revision - 1;
    let to = write(&api, &["p/a", "p/z"], &[schema("p/", BOTH)]).await;
    let checked = state(&api).await;

    // The schema goes first, and returns last.
    let batches = undo(&api, period(from, to)).await.unwrap();
    assert_eq!((batches.len(), state(&api).await), (2, many));
    let batches = undo(&api, period(to, to + 2)).await.unwrap();
    assert_eq!((batches.len(), state(&api).await), (2, checked));
}

#[tokio::test]
async fn a_large_undo_divides_no_document() {
    let api = Client::new();
    // A transaction of 1,000 keys would end within the overrides.
    fill(&api, "a/", 997).await;
    fill(&api, "d/", MAX_APPLIED_KEYS).await;
    write_services(&api).await;
    let from = write(&api, &["s/a", "t/a"], &[schema("s/", ONLY_A), schema("t/", ONLY_A)]).await;
    let before = state(&api).await;

    api.delete_range(v1::DeleteRangeRequest { end: "z".into(), ..Default::default() }).await.unwrap();
    // Deleting these first, or restoring the others without the schemas, would fit no schema.
    write(
        &api,
        &["s/a", "s/z", "t/in/a", "t/in/z"],
        &[schema("s/", BOTH), schema("t/", ""), schema("t/in/", BOTH)],
    )
    .await;
    let to = write(&api, &["m/3/a", "m/3/b", "m/3/y", "m/3/z", "new"], &[]).await;
    let batches = undo(&api, period(from, to)).await.unwrap();
    assert!(batches.len() > 10);
    assert!(batches.iter().flatten().all(|key| key.action() != Action::SkipChanged));
    assert_eq!(state(&api).await, before);
}

#[tokio::test]
async fn overrides_that_exceed_a_transaction_follow_their_prefix_in_whole_folders() {
    let api = Client::new();
    write(&api, &["p/a", "p/z"], &[v1::Schema { overrides: "o/".into(), ..schema("p/", PAIRED) }]).await;
    for folder in 0..3 {
        write(&api, &[&format!("o/{folder}/b"), &format!("o/{folder}/y")], &[]).await;
        fill(&api, &format!("o/{folder}/k"), 4000).await;
    }
    let before = state(&api).await;
    let deleted =
        api.delete_range(v1::DeleteRangeRequest { end: "z".into(), ..Default::default() }).await.unwrap();

    let batches = undo(&api, only(deleted.header.unwrap().revision)).await.unwrap();
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [2 + 2 * 4002, 4002]);
    assert_eq!(state(&api).await, before);
}

#[tokio::test]
async fn a_request_changes_each_schema_once_and_not_too_many() {
    let api = Client::new();
    let twice = error(try_write(&api, &["k"], &[schema("p/", BOTH), schema("p/", "")]).await);
    assert!(twice.message().contains("twice"), "{twice}");
    let many: Vec<_> = (0..1001).map(|number| schema(&format!("{number}/"), BOTH)).collect();
    assert_eq!(reason(try_write(&api, &["k"], &many).await), Reason::TooManyOperations);
    let violation = try_write(&api, &["p/a", "p/z", "q/a"], &[schema("p/", BOTH), schema("q/", BOTH)]).await;
    assert_eq!((reason(violation), state(&api).await), (Reason::SchemaViolation, (0, vec![])));
}

#[tokio::test]
async fn a_condition_on_schemas_holds_in_any_order_and_must_name_the_changed_prefixes() {
    let api = Client::new();
    write(&api, &[], &[schema("a/", "{}")]).await;
    let with_overrides = v1::Schema { overrides: "canary/".into(), ..schema("a/", "{}") };
    for (if_schemas, reason) in [
        (vec![schema("a/", "{}")], Some(Reason::InvalidRequest)),
        (vec![schema("a/", "{}"), schema("c/", "")], Some(Reason::InvalidRequest)),
        (vec![schema("a/", "{}"), schema("b/", ""), schema("c/", "")], Some(Reason::InvalidRequest)),
        (vec![schema("a/", "{}"), schema("b/", "{}")], Some(Reason::ConditionFailed)),
        (vec![with_overrides, schema("b/", "")], Some(Reason::ConditionFailed)),
        (vec![schema("a/", "{}"), schema("b/", "")], None),
    ] {
        for dry_run in [true, false] {
            let request = v1::ApplyRequest {
                set_schemas: vec![schema("b/", "{}")],
                delete_schemas: vec!["a/".into()],
                if_schemas: if_schemas.clone(),
                dry_run,
                ..Default::default()
            };
            let result = api.call(false).await.unwrap().apply(request).await;
            assert_eq!(result.err().map(|error| error.reason), reason, "{if_schemas:?}");
        }
    }
}
