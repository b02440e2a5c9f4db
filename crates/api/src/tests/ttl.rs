//! The TTLs of keys, by their names.

use lograft_node::LeaseAction;

use super::*;

/// Has the permanent keys `a` and `b`, `a/leased` with a lease of 1 s, and `a/own` with a TTL of 5 s.
async fn with_keys() -> Client {
    let api = Client::new().with_users().await;
    api.grant(grant(7)).await.unwrap();
    api.set(v1::SetRequest { lease: 7, ..set("a/leased") }).await.unwrap();
    api.set(v1::SetRequest { ttl_ms: Some(5000), ..set("a/own") }).await.unwrap();
    api
}

fn key(key: &str) -> v1::KeyTtlRequest {
    v1::KeyTtlRequest { key: key.to_owned(), ..Default::default() }
}

async fn ttl(api: &Client, name: &str) -> Result<v1::KeyTtlResponse, Error> {
    api.call(false).await?.key_ttl(key(name)).await
}

async fn renew(api: &Client, name: &str) -> Result<v1::KeyTtlResponse, Error> {
    api.call(false).await?.renew_key(key(name)).await
}

async fn list(api: &Client, prefix: &str, start: &str) -> Result<v1::ListTtlsResponse, Error> {
    let request =
        v1::ListTtlsRequest { prefix: prefix.to_owned(), start: start.to_owned(), ..Default::default() };
    api.call(false).await?.list_ttls(request).await
}

/// The number of renewals that have reached the node.
fn renewals(api: &Client) -> usize {
    let is_renewal = |request: &&ClientRequest| {
        matches!(
            request,
            ClientRequest::Lease { action: LeaseAction::Renew | LeaseAction::RenewWithoutAuth, .. }
        )
    };
    api.seen().iter().filter(is_renewal).count()
}

#[tokio::test]
async fn only_the_own_ttl_of_a_key_is_renewed_and_only_on_request() {
    let api = with_keys().await;
    for (name, expected) in
        [("a", (None, false)), ("a/leased", (Some(1000), false)), ("a/own", (Some(5000), true))]
    {
        let found = ttl(&api, name).await.unwrap();
        assert_eq!((found.ttl_ms, found.renewable), expected, "{name}");
    }
    list(&api, "a", "").await.unwrap();
    for (name, expected) in
        [("a", Reason::NoKeyTtl), ("a/leased", Reason::NoKeyTtl), ("c", Reason::KeyNotFound)]
    {
        assert_eq!(reason(renew(&api, name).await), expected, "{name}");
    }
    assert_eq!(renewals(&api), 0);

    renew(&api, "a/own").await.unwrap();
    assert_eq!(renewals(&api), 1);
}

#[tokio::test]
async fn a_ttl_is_shown_to_readers_and_renewed_by_writers() {
    let api = with_keys().await;
    api.user("root").change(Change::Enabled(true)).await.unwrap();
    let ann = api.user("ann");
    ttl(&ann, "a/own").await.unwrap();
    list(&ann, "a", "").await.unwrap();
    assert_eq!(reason(ttl(&ann, "b").await), Reason::PermissionDenied);
    assert_eq!(reason(list(&ann, "", "").await), Reason::PermissionDenied);
    assert_eq!(reason(renew(&ann, "a/own").await), Reason::PermissionDenied);
    assert_eq!(renewals(&api), 0);
    renew(&api.user("root"), "a/own").await.unwrap();
}

#[tokio::test]
async fn ttls_are_listed_in_pages_without_those_of_granted_leases() {
    let api = with_keys().await;
    for number in 0..1000 {
        api.set(set(&format!("a/p{number:03}"))).await.unwrap();
    }
    let page = list(&api, "a/", "").await.unwrap();
    let first: Vec<_> = page.keys[..3].iter().map(|key| (&*key.key, key.lease != 0, key.left_ms)).collect();
    assert_eq!(first, [("a/leased", true, None), ("a/own", true, Some(5000)), ("a/p000", false, None)]);
    assert_eq!((page.keys.len(), page.more), (1000, true));
    let rest = list(&api, "a/", "a/p998").await.unwrap();
    assert_eq!((rest.keys.len(), rest.more), (2, false));
}
