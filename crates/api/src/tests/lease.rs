//! Leases.

use prost::Message;

use super::*;

async fn granted(id: u64) -> Client {
    let api = Client::new();
    let lease = api.grant(v1::GrantRequest { ttl_ms: 10_000, ..grant(id) }).await.unwrap();
    assert_eq!((lease.id, lease.ttl_ms), (id, 10_000));
    api
}

#[track_caller]
fn invalid<T>(result: Result<T, Error>) -> String {
    let error = error(result);
    assert_eq!(error.reason, Reason::InvalidRequest);
    error.to_string()
}

#[track_caller]
fn assert_not_applied<T>(result: Result<T, Error>, reason: Reason) {
    let error = error(result);
    assert_eq!((error.reason, error.outcome), (reason, Some(WriteOutcome::NotApplied)), "{error}");
}

#[tokio::test]
async fn an_invalid_lease_is_rejected() {
    let api = Client::new();
    for ttl_ms in [0, 9_000_000_000_001] {
        let refused = invalid(api.grant(v1::GrantRequest { ttl_ms, ..Default::default() }).await);
        assert_eq!(refused, format!("ttl_ms is {ttl_ms}, but must be 1 to 9000000000000 (--max-lease-ttl)"));
    }
    let long = v1::GrantRequest { ttl_ms: 1, name: "x".repeat(129), ..Default::default() };
    assert_eq!(invalid(api.grant(long).await), "name is 129 bytes, the limit is 128");
    let zero = "lease id must not be 0";
    assert_eq!(invalid(api.revoke(v1::RevokeRequest { id: 0 }).await), zero);
    assert_eq!(invalid(api.keep_alive(v1::KeepAliveRequest { id: 0 }).await), zero);
    assert!(api.seen().is_empty(), "the node is not asked");
}

#[tokio::test]
async fn a_lease_id_is_granted_once_and_an_ended_lease_is_not_found() {
    let api = granted(7).await;
    assert_not_applied(api.grant(grant(7)).await, Reason::LeaseExists);
    assert_eq!(api.keep_alive(v1::KeepAliveRequest { id: 7 }).await.unwrap().ttl_ms, 10_000);
    assert_eq!(api.revoke(v1::RevokeRequest { id: 7 }).await.unwrap().deleted, 0);
    assert_not_applied(api.revoke(v1::RevokeRequest { id: 7 }).await, Reason::LeaseExpired);
    let time = v1::TimeToLiveRequest { id: 7, keys: true, ..Default::default() };
    assert_eq!(reason(api.time_to_live(time).await), Reason::LeaseExpired);
    assert_eq!(api.keep_alive(v1::KeepAliveRequest { id: 7 }).await.unwrap().ttl_ms, 0);
    let random = api.grant(v1::GrantRequest { ttl_ms: 1, ..Default::default() }).await.unwrap().id;
    assert!((1..=i64::MAX as u64).contains(&random));
}

#[tokio::test]
async fn the_keys_of_a_lease_are_listed_and_deleted_with_it() {
    let api = granted(7).await;
    for key in ["a", "b"] {
        let set =
            v1::SetRequest { key: key.to_owned(), lease: 7, if_mod_revision: Some(0), ..Default::default() };
        api.set(set).await.unwrap();
    }
    let time =
        api.time_to_live(v1::TimeToLiveRequest { id: 7, keys: true, ..Default::default() }).await.unwrap();
    let keys: Vec<_> = time.kvs.iter().map(|kv| (kv.key.as_str(), kv.lease)).collect();
    assert_eq!((keys, time.ttl_ms), (vec![("a", 7), ("b", 7)], 10_000));
    assert_eq!(api.revoke(v1::RevokeRequest { id: 7 }).await.unwrap().deleted, 2);
    assert_eq!(api.get(v1::GetRequest { key: "a".to_owned(), ..Default::default() }).await.unwrap().kv, None);
}

#[tokio::test]
async fn a_grant_can_join_the_queue_of_a_lock() {
    let api = Client::new();
    let join = async |id, lock: &str| {
        api.grant(v1::GrantRequest { ttl_ms: 10_000, lock: lock.to_owned(), ..grant(id) }).await.unwrap()
    };
    let first = join(7, "job").await;
    let second = join(8, "job").await;
    assert_eq!([first.holds_lock, second.holds_lock], [Some(true), Some(false)]);
    let queue = api.list(v1::ListRequest { prefix: "job/".to_owned(), ..Default::default() }).await.unwrap();
    let queue: Vec<_> = queue.kvs.iter().map(|kv| (kv.lease, Some(kv.create_revision))).collect();
    assert_eq!(queue, [(7, first.lock_revision), (8, second.lock_revision)]);

    let refused = join(9, &"long".repeat(2000)).await;
    assert_eq!((refused.id, refused.lock_revision, refused.holds_lock), (9, None, None));
}

#[tokio::test]
async fn leases_are_listed_page_by_page() {
    let api = granted(7).await;
    for id in [3, 9] {
        let name = format!("lock {id}");
        api.grant(v1::GrantRequest { ttl_ms: 1, id, name, ..Default::default() }).await.unwrap();
    }
    let all = api.leases(v1::LeaseListRequest::default()).await.unwrap().leases;
    assert_eq!(all.iter().map(|lease| &*lease.name).collect::<Vec<_>>(), ["lock 3", "", "lock 9"]);
    assert!(all.iter().all(|lease| lease.granted_s > 1_700_000_000), "{all:?}");
    let page = async |start_after, limit| {
        let list =
            api.leases(v1::LeaseListRequest { start_after, limit, ..Default::default() }).await.unwrap();
        (list.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), list.more)
    };
    assert_eq!(page(0, 2).await, (vec![3, 7], true));
    assert_eq!(page(7, 2).await, (vec![9], false));
    let refused = invalid(api.leases(v1::LeaseListRequest { limit: 1001, ..Default::default() }).await);
    assert_eq!(refused, "the requested limit is 1001 leases, the maximum is 1000");
}

#[tokio::test]
async fn a_large_page_has_more_than_a_thousand_leases() {
    let api = Client::new();
    for id in 1..=1001 {
        api.grant(grant(id)).await.unwrap();
    }
    for (large_page, limit, leases) in [(false, 0, 1000), (true, 0, 1001), (true, 5, 5)] {
        let page =
            api.leases(v1::LeaseListRequest { large_page, limit, ..Default::default() }).await.unwrap();
        assert_eq!((page.leases.len(), page.more), (leases, leases < 1001));
    }
}

#[tokio::test]
async fn a_large_page_of_leases_with_the_longest_names_fits_into_a_grpc_message() {
    const GRPC_DEFAULT_LIMIT_BYTES: usize = 4 << 20;
    let api = Client::new().with_auth().await;
    let owner = "o".repeat(256);
    let roles = ["root".to_owned()].into();
    api.apply_as_root(AccessChange::SetUser { name: owner.clone(), roles }).await;
    let api = api.user(&owner);
    for number in 0..12_000 {
        let name = "n".repeat(128);
        api.grant(v1::GrantRequest { name, ..grant(i64::MAX as u64 - number) }).await.unwrap();
    }

    let page = api.leases(v1::LeaseListRequest { large_page: true, ..Default::default() }).await.unwrap();
    assert_eq!(page.leases[0].owner, owner);
    assert!(page.encoded_len() < GRPC_DEFAULT_LIMIT_BYTES, "{} bytes", page.encoded_len());
    assert!(page.more);
}

#[tokio::test]
async fn a_write_under_a_lease_that_has_ended_is_refused() {
    let api = granted(7).await;
    let set = |if_lease| v1::SetRequest { key: "k".to_owned(), if_lease, ..Default::default() };
    api.set(set(Some(7))).await.unwrap();
    let delete = v1::DeleteRequest { key: "k".to_owned(), if_lease: Some(7), ..Default::default() };
    assert_eq!(api.delete(delete.clone()).await.unwrap().deleted, 1);
    api.revoke(v1::RevokeRequest { id: 7 }).await.unwrap();
    assert_not_applied(api.set(set(Some(7))).await, Reason::LeaseExpired);
    assert_not_applied(api.delete(delete).await, Reason::LeaseExpired);
    let range = v1::DeleteRangeRequest { prefix: "k".to_owned(), if_lease: Some(7), ..Default::default() };
    assert_not_applied(api.delete_range(range).await, Reason::LeaseExpired);
    let txn = v1::TxnRequest { if_lease: Some(7), ..Default::default() };
    assert_not_applied(api.txn(txn).await, Reason::LeaseExpired);
}
