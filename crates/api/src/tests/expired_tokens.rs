//! Expired tokens and the recovery from lost ones, when the auth state is full.

use futures_util::future::try_join_all;
use lograft_kv::MAX_ACCESS_BYTES;
use lograft_service::RootToken;

use super::*;

/// Gives `user` a token that expires at `expires_s`, and returns a client with it.
async fn add_dated(api: &Client, user: &str, expires_s: u64) -> Client {
    let (secret, v1::Token { user, sha256, .. }) = new_token(user);
    api.apply_as_root(AccessChange::AddToken { user, sha256, created_s: 1_700_000_000, expires_s }).await;
    api.bearer(&secret)
}

/// Gives the last byte of the auth state to the name of a role.
async fn fill(api: &Client) {
    let mut length = 0;
    for step in (0..=MAX_ACCESS_BYTES.ilog2()).rev().map(|bit| 1 << bit) {
        let role = |length| AccessChange::SetRole { name: "x".repeat(length), role: Role::default() };
        api.apply_as_root(role(length + step)).await;
        let roles = api.user("root").show_auth(v1::ShowAuthRequest {}).await.unwrap().roles;
        if roles.iter().any(|role| role.name == "x".repeat(length + step)) {
            length += step;
            api.apply_as_root(AccessChange::RemoveRole { name: "x".repeat(length) }).await;
        }
    }
    api.apply_as_root(AccessChange::SetRole { name: "x".repeat(length), role: Role::default() }).await;
}

async fn add_token(api: &Client, user: &str) -> Result<Client, Error> {
    let (secret, token) = new_token(user);
    api.change(Change::AddToken(token)).await?;
    Ok(api.bearer(&secret))
}

async fn add_root_token(api: &Client, secret: &str) -> Result<RootToken, Error> {
    let call = api.user("root").call(false).await?;
    call.service().ensure_root_token(&call.context, &token::digest(secret).unwrap()).await
}

async fn tokens(api: &Client) -> usize {
    api.user("root").show_auth(v1::ShowAuthRequest {}).await.unwrap().tokens.len()
}

#[tokio::test]
async fn a_change_removes_only_the_oldest_expired_tokens_that_it_needs_and_audits_that() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("audit.log");
    let api = audited(&path, true).with_auth().await;
    let newer = add_dated(&api, "ann", 2).await;
    let oldest = add_dated(&api, "ann", 1).await;
    let valid = add_dated(&api, "ann", u32::MAX.into()).await;
    add_token(&api.user("root"), "ann").await.unwrap();
    assert_eq!(reason(oldest.get(get("a")).await), Reason::TokenExpired, "there was space");

    fill(&api).await;
    let added = add_token(&api.user("root"), "ann").await.unwrap();
    added.get(get("a")).await.unwrap();
    valid.get(get("a")).await.unwrap();
    assert_eq!(reason(newer.get(get("a")).await), Reason::TokenExpired);
    let removed = error(oldest.get(get("a")).await);
    assert!(removed.reason == Reason::Unauthenticated && removed.message().contains("expired"), "{removed}");
    let is_recorded = |line: &str| line.contains("token expire") && line.contains(r#""target":"ann""#);
    eventually(async || std::fs::read_to_string(&path).unwrap().lines().any(is_recorded)).await;
}

#[tokio::test]
async fn concurrent_changes_all_get_the_space_of_expired_tokens() {
    let api = Client::new().with_auth().await;
    for _ in 0..10 {
        add_dated(&api, "ann", 1_700_000_001).await;
    }
    fill(&api).await;
    let root = api.user("root");
    try_join_all((0..8).map(|_| add_token(&root, "ann"))).await.unwrap();
    root.change(Change::SetUser(v1::User { name: "bob".to_owned(), ..Default::default() })).await.unwrap();
}

#[tokio::test]
async fn a_change_that_cannot_fit_or_is_denied_removes_no_token() {
    let api = Client::new().with_auth().await;
    add_dated(&api, "root", 1).await;
    add_dated(&api, "ann", 2).await;
    fill(&api).await;
    let root = api.user("root");
    let keys = vec![v1::KeyPermission { prefix: "p".repeat(500), read: true, ..Default::default() }];
    let large = Change::SetRole(v1::Role { name: "large".to_owned(), keys, ..Default::default() });
    let refused = error(root.change(large).await);
    assert_eq!((refused.reason, refused.outcome), (Reason::AuthStateFull, Some(WriteOutcome::NotApplied)));
    assert_eq!(reason(add_token(&api.user("ann"), "ann").await), Reason::PermissionDenied);
    assert_eq!(tokens(&api).await, 2);

    add_token(&root, "ann").await.unwrap();
    assert_eq!(reason(add_token(&root, "ann").await), Reason::AuthStateFull, "an operator keeps a token");
}

#[tokio::test]
async fn before_the_upgrade_a_root_token_gets_the_space_of_expired_tokens() {
    let api = Client::new().with_auth().await;
    api.apply(Command::Upgrade { feature_level: 5 }).await;
    let expired = add_dated(&api, "ann", 1).await;
    for _ in 0..3 {
        add_dated(&api, "ann", 2).await;
    }
    fill(&api).await;

    let old_secret = expired.authorization.as_deref().unwrap().trim_start_matches("Bearer ");
    add_root_token(&api, old_secret).await.unwrap();
    assert_eq!(reason(expired.get(get("a")).await), Reason::TokenExpired, "it has come back");

    let secret = token::new();
    assert_eq!(add_root_token(&api, &secret).await.unwrap(), RootToken::Valid);
    api.bearer(&secret).get(get("b")).await.unwrap();
}

#[tokio::test]
async fn both_recoveries_have_space_among_unexpired_tokens() {
    let api = Client::new().with_auth().await;
    fill(&api).await;
    for _ in 0..2 {
        let secret = token::new();
        assert_eq!(add_root_token(&api, &secret).await.unwrap(), RootToken::Valid);
        assert_eq!(reason(add_token(&api.bearer(&secret), "root").await), Reason::AuthStateFull);

        let call = api.user("root").call(false).await.unwrap();
        assert!(call.service().force_disable_auth(&call.context).await.unwrap());
        assert_eq!(reason(add_token(&api, "ann").await), Reason::AuthStateFull);
        let operator = add_token(&api, "root").await.unwrap();
        operator.change(Change::Enabled(true)).await.unwrap();

        let lost = v1::Token { sha256: token::digest(&secret).unwrap(), ..Default::default() };
        operator.change(Change::RemoveToken(lost)).await.unwrap();
        assert_eq!(add_root_token(&api, &secret).await.unwrap(), RootToken::Revoked);
    }
}
