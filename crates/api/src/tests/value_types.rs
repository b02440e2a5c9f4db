//! The types of keys in requests, responses and an undo.

use super::*;

async fn write(api: &Client, value: &str, value_type: &str) -> Result<u64, Error> {
    let change = v1::KeyChange {
        key: "k".into(),
        value: value.into(),
        r#type: value_type.into(),
        ..Default::default()
    };
    let request = v1::ApplyRequest { changes: vec![change], ..Default::default() };
    Ok(api.call(false).await?.apply(request).await?.header.unwrap().revision)
}

async fn type_at(api: &Client, revision: u64) -> Option<String> {
    Some(api.get(v1::GetRequest { revision, ..get("k") }).await.unwrap().kv?.r#type)
}

async fn undo(api: &Client, revision: u64) {
    let mut responses = api.undo(v1::UndoRequest { revision, ..Default::default() }).await.unwrap();
    while let Some(response) = responses.next().await {
        response.unwrap();
    }
}

#[tokio::test]
async fn every_read_has_the_type() {
    let api = Client::new();
    let first = write(&api, "1", "text").await.unwrap();
    write(&api, "1", "number").await.unwrap();

    assert_eq!(
        (type_at(&api, first).await.unwrap(), type_at(&api, 0).await.unwrap()),
        ("text".into(), "number".into())
    );
    for keys_only in [false, true] {
        let listed = api.list(v1::ListRequest { keys_only, ..Default::default() }).await.unwrap();
        assert_eq!(listed.kvs[0].r#type, "number");
    }
    let change = api.changes(Default::default()).await.unwrap().changes.remove(0);
    let diff = api
        .diff(v1::DiffRequest { from_revision: first, ..Default::default() })
        .await
        .unwrap()
        .diffs
        .remove(0);
    for sides in [[change.before, change.after], [diff.before, diff.after]] {
        assert_eq!(sides.map(|side| side.unwrap().r#type), ["text", "number"]);
    }

    let mut events =
        api.watch(v1::WatchRequest { from_revision: first + 1, prev_kv: true, ..watch("k") }).await.unwrap();
    let event = loop {
        if let Some(event) = next(&mut events).await.unwrap().events.pop() {
            break event;
        }
    };
    assert_eq!([event.prev_kv, event.kv].map(|side| side.unwrap().r#type), ["text", "number"]);
}

#[tokio::test]
async fn an_undo_restores_the_exact_type() {
    const TYPES: [&str; 4] = ["none", "text", "text?", "number:n"];
    let api = Client::new();
    for earlier in TYPES {
        write(&api, "1", earlier).await.unwrap();
        let expected = type_at(&api, 0).await;
        for (value, later) in TYPES.map(|later| ("2", later)).into_iter().chain([("2", ""), ("1", "json")]) {
            undo(&api, write(&api, value, later).await.unwrap()).await;
            assert_eq!(type_at(&api, 0).await, expected, "after {later}");
        }
        let deleted = api.delete(v1::DeleteRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        undo(&api, deleted.header.unwrap().revision).await;
        assert_eq!(type_at(&api, 0).await, expected);
    }
}

#[tokio::test]
async fn an_undo_of_untyped_keys_needs_no_new_feature() {
    let api = Client::new();
    write(&api, "1", "").await.unwrap();
    undo(&api, write(&api, "2", "").await.unwrap()).await;
    assert!(api.writes().iter().filter_map(Command::feature).all(|feature| feature.is_enabled_at(6)));
}

#[tokio::test]
async fn an_invalid_type_is_refused_with_its_key() {
    let api = Client::new();
    let refused = error(write(&api, "1", "integer").await);
    assert!(refused.message().contains("key \"k\": unknown type: expected text, number"), "{refused}");

    let change = v1::KeyChange { key: "k".into(), delete: true, r#type: "text".into(), ..Default::default() };
    let request = v1::ApplyRequest { changes: vec![change], ..Default::default() };
    assert_eq!(reason(api.call(false).await.unwrap().apply(request).await), refused.reason);
    assert!(api.writes().is_empty());
}
