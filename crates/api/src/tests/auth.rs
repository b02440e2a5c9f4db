//! Authentication and authorization. The tables in `tests/api` check every request against every missing permission.

use lograft_kv::Resources;
use lograft_service::{Detail, RootToken};

use super::*;
use Reason::{PermissionDenied, Unauthenticated};

/// Replaces the role of the user ann.
async fn allow_ann(api: &Client, keys: v1::KeyPermission) {
    let role = v1::Role { name: "ann".to_owned(), keys: vec![keys], ..Default::default() };
    api.user("root").change(Change::SetRole(role)).await.unwrap();
}

#[tokio::test]
async fn only_an_operator_can_enable_auth() {
    let api = Client::new().with_users().await;
    let anonymous = error(api.change(Change::Enabled(true)).await);
    assert_eq!(anonymous.reason, Reason::WouldLockOut);
    assert!(anonymous.message().ends_with("of an operator: root"), "{anonymous}");
    assert_eq!(reason(api.user("ann").change(Change::Enabled(true)).await), Reason::WouldLockOut);
    assert_eq!(reason(api.bearer("truncated").change(Change::Enabled(true)).await), Unauthenticated);
    api.user("root").change(Change::Enabled(true)).await.unwrap();
}

#[tokio::test]
async fn a_token_needs_a_private_connection_and_takes_precedence_over_a_certificate() {
    let root = Client::new().with_auth().await.user("root");
    let (secret, token) = new_token("ann");
    root.change(Change::AddToken(token)).await.unwrap();
    let ann = root.bearer(&secret);
    ann.get(get("a")).await.unwrap();
    assert_eq!(reason(ann.get(get("b")).await), PermissionDenied);
    for (client, advice) in [
        (Client { remote: Remote { is_private: false, ..ann.remote.clone() }, ..ann.clone() }, "https"),
        (root.bearer(&secret[..20]), "truncated"),
        (Client { authorization: Some("Basic YTpi".to_owned()), ..ann.clone() }, "Bearer"),
    ] {
        let denied = error(client.get(get("a")).await);
        assert!(denied.reason == Unauthenticated && denied.message().contains(advice), "{denied}");
    }
}

#[tokio::test]
async fn reads_need_permission_for_every_key_they_may_return() {
    let api = Client::new().with_auth().await;
    let ann = api.user("ann");
    let root = api.user("root");
    let list = |prefix: &str| v1::ListRequest { prefix: prefix.to_owned(), ..Default::default() };
    assert_eq!(reason(api.get(get("a")).await), Unauthenticated);
    assert_eq!(reason(api.user("eve").get(get("a")).await), Unauthenticated);
    ann.get(get("a")).await.unwrap();
    let present = error(ann.get(get("b")).await);
    let missing = error(ann.get(get("missing")).await);
    assert_eq!((present.reason, missing.reason), (PermissionDenied, PermissionDenied));
    assert_eq!(
        missing.message().replace("missing", "b"),
        present.message(),
        "it reveals whether a key exists"
    );
    ann.list(list("a")).await.unwrap();
    assert_eq!(reason(ann.list(list("")).await), PermissionDenied);
    root.list(list("")).await.unwrap();
    let metrics = metrics(&root).await;
    assert!(metrics.contains("\nlograft_denials_total 5\n"), "{metrics}");
}

async fn metrics(client: &Client) -> String {
    let call = client.call(false).await.unwrap();
    call.service().metrics(&call.context).await.unwrap()
}

#[tokio::test]
async fn only_operators_and_observers_see_and_change_the_cluster() {
    let api = Client::new().with_auth().await;
    assert_eq!(reason(api.status(Default::default()).await), Unauthenticated);
    for name in ["ann", "eyes", "saver", "root"] {
        let check = |allowed: &[&str], error: Option<Error>| {
            let is_denied = error.is_some_and(|error| error.reason == PermissionDenied);
            assert_eq!(is_denied, !allowed.contains(&name), "{name}");
        };
        let user = api.user(name);
        check(&["root", "eyes"], user.status(Default::default()).await.err());
        check(&["root"], user.transfer_leadership(Default::default()).await.err());
        check(&["root"], user.member_change(Default::default()).await.err());
        check(&["root"], user.show_auth(v1::ShowAuthRequest {}).await.err());
        check(&["root", "saver"], user.snapshot(v1::SnapshotRequest {}).await.err());
        check(&["root", "saver"], user.backup_chunks(Default::default()).await.err());
    }
}

#[tokio::test]
async fn a_node_that_has_not_caught_up_authorizes_against_a_confirmed_state() {
    let dir = tempfile::tempdir().unwrap();
    let file = lograft_actor::testing::snapshot_file(dir.path(), 1, 1);
    let api = Client::with_file(&file, |_| {}).with_auth().await;
    // Until the node has replayed its log, its state does not show that auth is enabled.
    api.handle().feed().publish(api.handle().feed().present(), None, None);
    assert_eq!(reason(api.transfer_leadership(Default::default()).await), Unauthenticated);
    assert_eq!(reason(api.member_change(remove_member("n9")).await), Unauthenticated);
    assert_eq!(reason(api.snapshot(v1::SnapshotRequest {}).await), Unauthenticated);
    for serializable in [false, true] {
        let backup = v1::BackupRequest { serializable, ..Default::default() };
        assert_eq!(reason(api.backup_chunks(backup).await), Unauthenticated);
    }
}

#[tokio::test]
async fn a_denied_write_is_not_replicated() {
    let api = Client::new().with_auth().await;
    let ann = api.user("ann");
    let before = api.writes();
    assert_eq!(reason(api.set(set("a")).await), Unauthenticated);
    assert_eq!(reason(ann.set(set("a")).await), PermissionDenied);
    let empty = v1::DeleteRangeRequest { start: "b".to_owned(), end: "a".to_owned(), ..Default::default() };
    assert_eq!(reason(ann.delete_range(empty).await), PermissionDenied);
    assert_eq!(reason(api.user("eyes").revoke(v1::RevokeRequest { id: 7 }).await), Reason::LeaseExpired);
    assert_eq!(api.writes(), before);
}

#[tokio::test]
async fn a_user_at_the_lease_limit_leaves_capacity_for_other_users() {
    let api = Client::configured(Limits { max_leases: 12, ..Limits::default() }, |_| {}).with_auth().await;
    let ann = api.user("ann");
    for id in 1..=12 {
        ann.grant(grant(id)).await.unwrap();
    }
    assert_eq!(reason(ann.grant(grant(13)).await), Reason::Overloaded);
    assert_eq!(reason(ann.grant(grant(12)).await), Reason::LeaseExists, "the grant may be a retry");
    api.user("root").grant(grant(13)).await.unwrap();
}

#[tokio::test]
async fn a_denied_retry_is_never_reported_as_not_applied() {
    let api = Client::new().with_auth().await;
    let ann = api.user("ann");
    let set = |id: &str| v1::SetRequest { request_id: id.to_owned(), ..set("b") };
    allow_ann(&api, v1::KeyPermission { write: true, ..Default::default() }).await;
    ann.set(set("1")).await.unwrap();
    allow_ann(&api, v1::KeyPermission::default()).await;
    for (client, id, reason, outcome) in [
        (&ann, "1", PermissionDenied, WriteOutcome::Unknown),
        (&ann, "2", PermissionDenied, WriteOutcome::NotApplied),
        (&ann, "", PermissionDenied, WriteOutcome::NotApplied),
        // An unauthenticated client cannot find out which requests ann has sent.
        (&api, "1", Unauthenticated, WriteOutcome::Unknown),
        (&api, "2", Unauthenticated, WriteOutcome::Unknown),
    ] {
        let denied = error(client.set(set(id)).await);
        assert_eq!((denied.reason, denied.outcome), (reason, Some(outcome)), "{id}: {denied}");
    }
}

#[tokio::test]
async fn a_watch_ends_when_its_permission_is_revoked() {
    let api = Client::new().with_auth().await;
    let ann = api.user("ann");
    let root = api.user("root");
    assert_eq!(reason(ann.watch(watch("")).await), PermissionDenied);
    let mut watch = ann.watch(watch("a")).await.unwrap();
    next(&mut watch).await.unwrap();
    root.set(set("a")).await.unwrap();
    assert_eq!(next(&mut watch).await.unwrap().events.len(), 1);
    root.change(Change::RemoveRole("ann".to_owned())).await.unwrap();
    root.set(set("a")).await.unwrap();
    assert_eq!(reason(next(&mut watch).await), PermissionDenied);
}

#[tokio::test]
async fn a_permission_may_cover_binary_keys() {
    let api = Client::new().with_auth().await;
    let permission = v1::KeyPermission { prefix_bytes: vec![0xff].into(), read: true, ..Default::default() };
    allow_ann(&api, permission.clone()).await;
    let get = |key: &'static [u8]| v1::GetRequest { key_bytes: key.into(), ..Default::default() };
    api.user("ann").get(get(&[0xff, 0])).await.unwrap();
    assert_eq!(reason(api.user("ann").get(get(&[0xfe])).await), PermissionDenied);
    let shown = api.user("root").show_auth(v1::ShowAuthRequest {}).await.unwrap();
    assert!(shown.roles.iter().any(|role| role.keys == [permission.clone()]), "{:?}", shown.roles);
}

#[tokio::test]
async fn a_token_authenticates_until_it_is_removed() {
    let api = Client::new().with_auth().await;
    let (secret, token) = new_token("ann");
    let ann = api.bearer(&secret);
    let root = api.user("root");
    assert_eq!(reason(ann.get(get("a")).await), Unauthenticated);
    root.change(Change::AddToken(token.clone())).await.unwrap();
    ann.get(get("a")).await.unwrap();
    let shown = root.show_auth(v1::ShowAuthRequest {}).await.unwrap().tokens;
    assert!(shown[0].user == "ann" && shown[0].sha256 == token.sha256 && shown[0].created_s > 0, "{shown:?}");
    let by_prefix = v1::Token { sha256: token.sha256[..12].to_owned(), ..Default::default() };
    root.change(Change::RemoveToken(by_prefix.clone())).await.unwrap();
    assert_eq!(reason(root.change(Change::RemoveToken(by_prefix)).await), Reason::TokenNotFound);
    assert_eq!(reason(ann.get(get("a")).await), Unauthenticated);
    let truncated = v1::Token { sha256: token.sha256[..9].to_owned(), ..token };
    assert_eq!(reason(root.change(Change::AddToken(truncated)).await), Reason::InvalidRequest);
}

#[tokio::test]
async fn an_expired_token_is_reported_with_its_date() {
    let api = Client::new().with_auth().await;
    let (secret, v1::Token { user, sha256, .. }) = new_token("ann");
    let add = |expires_s| AccessChange::AddToken {
        user: user.clone(),
        sha256: sha256.clone(),
        created_s: 1,
        expires_s,
    };
    let ann = api.bearer(&secret);
    api.apply_as_root(add(u32::MAX.into())).await;
    ann.get(get("a")).await.unwrap();
    api.apply_as_root(add(1)).await;
    let denied = error(ann.get(get("a")).await);
    assert_eq!(denied.reason, Reason::TokenExpired);
    assert!(denied.message().contains("1970-01-01T00:00:01Z"), "{denied}");
    assert_eq!(reason(ann.change(Change::Enabled(true)).await), Reason::TokenExpired);
}

#[tokio::test]
async fn operators_are_warned_before_their_last_token_expires() {
    let root = Client::new().with_auth().await.user("root");
    let add = async |expires_in_s| {
        root.change(Change::AddToken(v1::Token { expires_in_s, ..new_token("root").1 })).await.unwrap();
        root.status(Default::default()).await.unwrap().warnings
    };
    let warnings = add(60).await;
    assert!(
        matches!(&warnings[..], [one] if one.starts_with("the last operator token expires")),
        "{warnings:?}"
    );
    assert_eq!(add(0).await, Vec::<String>::new());
}

#[tokio::test]
async fn the_write_permission_covers_conditions_leases_and_fencing_but_not_the_previous_value() {
    let api = Client::new().with_auth().await;
    allow_ann(&api, v1::KeyPermission { prefix: "b".to_owned(), write: true, ..Default::default() }).await;
    let ann = api.user("ann");
    ann.grant(grant(7)).await.unwrap();
    let first = v1::SetRequest { lease: 7, if_mod_revision: Some(0), ..set("b/1") };
    ann.set(first.clone()).await.unwrap();
    ann.set(v1::SetRequest { if_lease: Some(7), keep_lease: true, ..set("b/1") }).await.unwrap();
    let failed = error(ann.set(first).await);
    assert!(matches!(
        (failed.reason, failed.detail),
        (Reason::ConditionFailed, Some(Detail::ModRevision(_)))
    ));
    let swap = v1::SetRequest { prev_kv: true, ..set("b/1") };
    let denied = error(ann.set(swap.clone()).await);
    assert_eq!((denied.reason, denied.outcome), (PermissionDenied, Some(WriteOutcome::NotApplied)));
    assert!(denied.message().ends_with("read the key \"b/1\""), "{denied}");
    assert_eq!(api.user("root").set(swap).await.unwrap().prev_kv.unwrap().value, "v");
}

#[tokio::test]
async fn a_lease_is_visible_only_to_its_owner_and_to_operators() {
    let api = Client::new().with_auth().await;
    api.user("ann").grant(grant(7)).await.unwrap();
    api.user("root").grant(grant(8)).await.unwrap();
    let listed = async |user| {
        let list = api.user(user).leases(Default::default()).await.unwrap();
        list.leases.into_iter().map(|lease| format!("{} {}", lease.id, lease.owner)).collect::<Vec<_>>()
    };
    assert_eq!(listed("root").await, ["7 ann", "8 root"]);
    assert_eq!(listed("ann").await, ["7 ann"]);
    assert!(listed("eyes").await.is_empty());
    let attempts = async |user, id| {
        let api = api.user(user);
        let kept = api.keep_alive(v1::KeepAliveRequest { id }).await.map(|kept| kept.ttl_ms);
        let read =
            api.time_to_live(v1::TimeToLiveRequest { id, keys: true, ..Default::default() }).await.map(drop);
        let fenced = api.txn(v1::TxnRequest { if_lease: Some(id), ..Default::default() }).await.map(drop);
        let revoked = api.revoke(v1::RevokeRequest { id }).await.map(drop);
        format!("{kept:?} {read:?} {fenced:?} {revoked:?}").replace(&id.to_string(), "ID")
    };
    for user in ["ann", "eyes"] {
        assert_eq!(attempts(user, 8).await.matches("PermissionDenied").count(), 4, "{user}");
        assert!(!attempts(user, 6).await.contains("PermissionDenied"), "{user}");
    }
    assert_eq!(attempts("ann", 7).await, "Ok(1000) Ok(()) Ok(()) Ok(())");
    assert_eq!(attempts("root", 8).await, "Ok(1000) Ok(()) Ok(()) Ok(())");
}

#[tokio::test]
async fn a_quiet_watch_ends_when_its_token_is_revoked_or_expires() {
    let api = Client::new().with_auth().await;
    let root = api.user("root");
    for (expected, expires) in [(Unauthenticated, false), (Reason::TokenExpired, true)] {
        let (secret, token) = new_token("ann");
        root.change(Change::AddToken(token.clone())).await.unwrap();
        let mut watch = api.bearer(&secret).watch(watch("a")).await.unwrap();
        next(&mut watch).await.unwrap();
        let change = match expires {
            true => Change::AddToken(v1::Token { expires_in_s: 2, ..token }),
            false => Change::RemoveToken(token),
        };
        root.change(change).await.unwrap();
        // The watch is dropped although its client does not read.
        eventually(async || api.handle().feed().watches() == 0).await;
        assert_eq!(reason(next(&mut watch).await), expected);
        assert!(watch.next().await.is_none());
    }
}

#[tokio::test]
async fn watches_backups_and_member_lists_are_denied_only_by_confirmed_auth_state() {
    let api = Client::new().with_auth().await;
    // The token may be so new that this node has not applied it yet.
    let unknown = api.bearer(&token::new());
    assert_eq!(reason(unknown.watch(watch("")).await), Unauthenticated);
    api.script.fail_with(RequestError::ReadTimedOut { waited_ms: 1000 });
    assert_eq!(reason(unknown.watch(watch("")).await), Reason::NodeLagging);
    assert_eq!(reason(unknown.backup_chunks(Default::default()).await), Reason::NoLeader);
    assert_eq!(reason(unknown.snapshot(v1::SnapshotRequest {}).await), Reason::NoLeader);
    assert_eq!(reason(unknown.member_list(Default::default()).await), Reason::NoLeader);
    let stale = v1::BackupRequest { serializable: true, ..Default::default() };
    assert_eq!(
        reason(api.backup_chunks(stale).await),
        Unauthenticated,
        "a serializable backup still needs a token"
    );
}

#[tokio::test]
async fn the_watch_quota_of_a_role_is_enforced_and_exported() {
    let api = Client::new().with_auth().await;
    let keys = vec![KeyPermission::for_prefix("a", true, false)];
    let role = Role { keys, quota: Resources { watches: 1, ..Resources::default() }, ..Role::default() };
    api.apply_as_root(AccessChange::SetRole { name: "ann".to_owned(), role }).await;
    let ann = api.user("ann");
    let first = ann.watch(watch("a")).await.unwrap();
    assert_eq!(reason(ann.watch(watch("a")).await), Reason::TooManyWatches);
    let metrics = metrics(&api.user("root")).await;
    for number in ["used", "quota"] {
        let line = format!("lograft_role_{number}{{resource=\"watches\",role=\"ann\"}} 1\n");
        assert!(metrics.contains(&line), "{metrics}");
    }
    drop(first);
    assert!(ann.watch(watch("a")).await.is_ok());
}

#[tokio::test]
async fn the_bounds_of_an_empty_range_are_shown_only_to_their_readers() {
    let ann = Client::new().with_auth().await.user("ann");
    let call = ann.call(false).await.unwrap();
    let may_read = call.service().may_read(&call.context);
    for (start, end, is_shown) in [("a2", "a1", true), ("secret", "a", false), ("a", "0", false)] {
        let range = lograft_kv::KeyRange { start: start.into(), end: Some(end.into()) };
        assert_eq!(may_read(&range), is_shown, "{range:?}");
    }
}

#[tokio::test]
async fn a_root_token_enables_auth_only_once() {
    let api = Client::new();
    let (secret, v1::Token { sha256, .. }) = new_token("root");
    let start = async || {
        let call = api.call(false).await.unwrap();
        call.service().ensure_root_token(&call.context, &sha256).await.unwrap()
    };
    assert_eq!(start().await, RootToken::Valid);
    assert_eq!(reason(api.set(set("a")).await), Unauthenticated);

    api.bearer(&secret).change(Change::Enabled(false)).await.unwrap();
    assert_eq!(start().await, RootToken::AuthDisabled);
    api.set(set("a")).await.unwrap();
}

#[test]
fn the_debug_output_of_a_message_has_no_password_or_token() {
    let secret = || "hunter2".to_owned();
    let messages = (
        v1::LoginRequest { user: "ann".to_owned(), password: secret() },
        v1::LoginResponse { token: secret(), ..Default::default() },
        v1::Password { user: "ann".to_owned(), password: secret() },
    );
    assert!(!format!("{messages:?}").contains(&secret()), "{messages:?}");
}
