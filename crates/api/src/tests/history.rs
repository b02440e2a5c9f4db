//! Undo against a scripted node. An undo writes only when its stream is polled, so a test can act between its plan and
//! its transactions.

use v1::undo_key::Action;

use super::*;

fn undo(revision: u64) -> v1::UndoRequest {
    v1::UndoRequest { revision, ..Default::default() }
}

/// Deletes all keys with a prefix, and returns the revision.
async fn delete_prefix(api: &Client, prefix: &str) -> u64 {
    let delete = v1::DeleteRangeRequest { prefix: prefix.to_owned(), ..Default::default() };
    api.delete_range(delete).await.unwrap().header.unwrap().revision
}

/// Creates and deletes more keys than one transaction of an undo takes. Returns the revision of the deletion.
async fn delete_many(api: &Client) -> u64 {
    for number in 0..10_001 {
        api.set(set(&format!("k{number:05}"))).await.unwrap();
    }
    delete_prefix(api, "k").await
}

#[tokio::test]
async fn a_large_page_is_limited_only_by_its_size() {
    let api = Client::new();
    let revision = delete_many(&api).await - 1;
    for (large_page, limit, keys) in [(false, 0, 1000), (true, 0, 10_001), (true, 5, 5)] {
        let list =
            v1::ListRequest { prefix: "k".to_owned(), revision, large_page, limit, ..Default::default() };
        let page = api.list(list).await.unwrap();
        assert_eq!((page.kvs.len(), page.more), (keys, keys < 10_001));
    }

    // Changes are larger than keys, so a page ends before the last one.
    for (large_page, limit, items) in [(false, 0, 1000..=1000), (true, 0, 5000..=6000), (true, 5, 5..=5)] {
        let changes =
            api.changes(v1::ChangesRequest { large_page, limit, ..Default::default() }).await.unwrap();
        assert!(items.contains(&changes.changes.len()), "{} changes", changes.changes.len());
        assert_ne!(changes.next_page_token, "");

        let diff = v1::DiffRequest { from_revision: revision, large_page, limit, ..Default::default() };
        let diff = api.diff(diff).await.unwrap();
        assert!(items.contains(&diff.diffs.len()) && diff.more, "{} keys", diff.diffs.len());
    }
}

#[tokio::test]
async fn an_undo_skips_what_changed_or_expired_after_its_plan() {
    let api = Client::new();
    api.grant(grant(7)).await.unwrap();
    api.set(v1::SetRequest { lease: 7, ..set("k/leased") }).await.unwrap();
    api.set(set("k/quiet")).await.unwrap();
    api.set(set("k/rewritten")).await.unwrap();
    let mut responses = api.undo(undo(delete_prefix(&api, "k/").await)).await.unwrap();
    assert_eq!(next(&mut responses).await.unwrap().total_keys, 3);
    let one_key = v1::UndoRequest { key: "k/leased".to_owned(), ..undo(5) };
    let mut leased = api.undo(one_key).await.unwrap();
    assert_eq!(next(&mut leased).await.unwrap().total_keys, 1);

    api.revoke(v1::RevokeRequest { id: 7 }).await.unwrap();
    api.set(v1::SetRequest { value: "newer".to_owned(), ..set("k/rewritten") }).await.unwrap();
    let actions: Vec<_> = next(&mut responses).await.unwrap().keys.iter().map(v1::UndoKey::action).collect();
    assert_eq!(actions, [Action::Create, Action::SkipChanged]);
    for responses in [&mut responses, &mut leased] {
        assert_eq!(next(responses).await.unwrap().keys[0].action(), Action::SkipLeaseExpired);
    }
    assert!(responses.next().await.is_none());
    let kvs = api.list(v1::ListRequest::default()).await.unwrap().kvs;
    let pairs: Vec<_> = kvs.iter().map(|kv| (&*kv.key, &*kv.value)).collect();
    assert_eq!(pairs, [("k/quiet", "v"), ("k/rewritten", "newer")]);
}

#[tokio::test]
async fn a_failed_undo_reports_whether_it_may_have_written_and_can_be_repeated() {
    let api = Client::new();
    let revision = delete_many(&api).await;
    for (responses_before, outcome) in [(1, WriteOutcome::NotApplied), (2, WriteOutcome::Unknown)] {
        let mut responses = api.undo(undo(revision)).await.unwrap();
        for _ in 0..responses_before {
            next(&mut responses).await.unwrap();
        }
        api.script.fail_with(RequestError::NoLeader { waited_ms: 1 });
        assert_eq!(error(next(&mut responses).await).outcome, Some(outcome));
        api.script.recover();
    }
    let mut responses = api.undo(undo(revision)).await.unwrap();
    assert_eq!(next(&mut responses).await.unwrap().total_keys, 9001);
}

#[tokio::test]
async fn an_undo_that_loses_its_permission_midway_has_an_unknown_outcome() {
    let api = Client::new().with_users().await;
    let revision = delete_many(&api).await;
    let root = api.user("root");
    root.change(Change::Enabled(true)).await.unwrap();
    let mut responses = root.undo(undo(revision)).await.unwrap();
    for _ in 0..2 {
        next(&mut responses).await.unwrap();
    }
    let role = Role { operator: true, ..Role::default() };
    api.apply_as_root(AccessChange::SetRole { name: "root".to_owned(), role }).await;
    let denied = error(next(&mut responses).await);
    assert_eq!((denied.reason, denied.outcome), (Reason::PermissionDenied, Some(WriteOutcome::Unknown)));
}

#[tokio::test]
async fn an_undo_of_a_prefix_leaves_leased_keys_alone_and_reports_a_lost_deadline() {
    let api = Client::new();
    let with_ttl = |key| v1::SetRequest { ttl_ms: Some(60_000), ..set(key) };
    let newer = |request| v1::SetRequest { value: "newer".to_owned(), ..request };
    let leased = |key| v1::SetRequest { lease: 7, ..set(key) };
    api.grant(grant(7)).await.unwrap();
    for request in [with_ttl("k/deleted"), with_ttl("k/expired"), leased("k/held"), with_ttl("k/running")] {
        api.set(request).await.unwrap();
    }
    let from_revision = api.set(set("k/was permanent")).await.unwrap().header.unwrap().revision;

    delete_prefix(&api, "k/deleted").await;
    api.script.expire("k/expired");
    for request in [
        newer(leased("k/held")),
        leased("k/new lock"),
        with_ttl("k/new session"),
        newer(v1::SetRequest { keep_lease: true, ..set("k/running") }),
        newer(with_ttl("k/was permanent")),
    ] {
        api.set(request).await.unwrap();
    }

    let request = v1::UndoRequest { prefix: "k/".to_owned(), from_revision, ..Default::default() };
    let responses: Vec<_> = api.undo(request).await.unwrap().collect().await;
    let keys = responses.into_iter().flat_map(|response| response.unwrap().keys);
    let lost: Vec<_> = keys.filter(|key| key.deadline_lost).map(|key| key.key).collect();
    assert_eq!(lost, ["k/deleted"]);
    let kvs = api.list(v1::ListRequest::default()).await.unwrap().kvs;
    let found: Vec<_> = kvs.iter().map(|kv| (&*kv.key, &*kv.value, kv.lease != 0)).collect();
    let expected = [
        ("k/held", "newer", true),
        ("k/new lock", "v", true),
        ("k/new session", "v", true),
        ("k/running", "v", true),
        ("k/was permanent", "v", false),
    ];
    assert_eq!(found, expected);
}

#[tokio::test]
async fn the_history_and_a_watch_report_why_a_key_was_deleted() {
    use v1::DeleteCause::{Deleted, Expired, Revoked};

    let api = Client::new();
    api.grant(grant(7)).await.unwrap();
    api.set(set("a")).await.unwrap();
    api.set(v1::SetRequest { ttl_ms: Some(60_000), ..set("b") }).await.unwrap();
    api.set(v1::SetRequest { lease: 7, ..set("c") }).await.unwrap();
    let mut watch = api.watch(watch("")).await.unwrap();
    next(&mut watch).await.unwrap();
    delete_prefix(&api, "a").await;
    api.script.expire("b");
    api.revoke(v1::RevokeRequest { id: 7 }).await.unwrap();

    let mut causes = Vec::new();
    while causes.len() < 3 {
        causes.extend(next(&mut watch).await.unwrap().events.iter().map(v1::Event::cause));
    }
    assert_eq!(causes, [Deleted, Expired, Revoked]);
    let changes = api.call(false).await.unwrap().changes(Default::default()).await.unwrap().changes;
    assert_eq!(changes[..3].iter().map(v1::Change::cause).collect::<Vec<_>>(), [Revoked, Expired, Deleted]);
}
