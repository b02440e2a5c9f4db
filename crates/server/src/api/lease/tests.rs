use lograft_node::limits::Limits;

use super::*;
use crate::scripted_node::{Script, api};

async fn granted(id: u64) -> (Api, Script) {
    let (api, script) = api(Limits::default());
    let lease = api
        .grant(v1::GrantRequest { ttl_ms: 10_000, id, ..Default::default() }, None)
        .await
        .expect("the id is free");
    assert_eq!((lease.id, lease.ttl_ms), (id, 10_000));
    (api, script)
}

#[track_caller]
fn message<T: std::fmt::Debug>(result: Result<T, ApiError>) -> String {
    result.expect_err("it is refused").to_string()
}

#[tokio::test]
async fn a_lease_that_nobody_can_have_is_refused() {
    let (api, script) = api(Limits::default());
    for ttl_ms in [0, 86_400_001] {
        let refused = message(api.grant(v1::GrantRequest { ttl_ms, ..Default::default() }, None).await);
        assert_eq!(refused, format!("ttl_ms is {ttl_ms}, but must be 1 to 86400000 (--max-lease-ttl)"));
    }
    let long = v1::GrantRequest { ttl_ms: 1, name: "x".repeat(129), ..Default::default() };
    assert_eq!(message(api.grant(long, None).await), "name is 129 bytes, the limit is 128");
    let zero = "no lease has the id 0";
    assert_eq!(message(api.revoke(v1::RevokeRequest { id: 0 }, None).await), zero);
    assert_eq!(message(api.keep_alive(v1::KeepAliveRequest { id: 0 }, None).await), zero);
    assert!(script.seen().is_empty(), "the node is not asked");
}

#[tokio::test]
async fn an_id_is_given_once_and_a_lease_that_has_ended_is_unknown() {
    let (api, _script) = granted(7).await;
    let again = message(api.grant(v1::GrantRequest { ttl_ms: 1, id: 7, ..Default::default() }, None).await);
    assert_eq!(again, "not applied: there is a lease 7 already: choose another id, or none");
    assert_eq!(api.keep_alive(v1::KeepAliveRequest { id: 7 }, None).await.unwrap().ttl_ms, 10_000);
    assert_eq!(api.revoke(v1::RevokeRequest { id: 7 }, None).await.unwrap().deleted, 0);
    let gone = "there is no lease 7: it has ended, or was never granted";
    assert_eq!(message(api.revoke(v1::RevokeRequest { id: 7 }, None).await), format!("not applied: {gone}"));
    assert_eq!(
        message(
            api.time_to_live(v1::TimeToLiveRequest { id: 7, keys: true, ..Default::default() }, None).await
        ),
        gone
    );
    assert_eq!(api.keep_alive(v1::KeepAliveRequest { id: 7 }, None).await.unwrap().ttl_ms, 0);
    let random = api.grant(v1::GrantRequest { ttl_ms: 1, ..Default::default() }, None).await.unwrap().id;
    assert!((1..=i64::MAX as u64).contains(&random));
}

#[tokio::test]
async fn the_keys_of_a_lease_are_listed_and_go_with_it() {
    let (api, _script) = granted(7).await;
    for key in ["a", "b"] {
        let set =
            v1::SetRequest { key: key.to_owned(), lease: 7, if_mod_revision: Some(0), ..Default::default() };
        api.set(set, None).await.unwrap();
    }
    let time = api
        .time_to_live(v1::TimeToLiveRequest { id: 7, keys: true, ..Default::default() }, None)
        .await
        .unwrap();
    let keys: Vec<_> = time.kvs.iter().map(|kv| (kv.key.as_str(), kv.lease)).collect();
    assert_eq!((keys, time.ttl_ms), (vec![("a", 7), ("b", 7)], 10_000));
    assert_eq!(api.revoke(v1::RevokeRequest { id: 7 }, None).await.unwrap().deleted, 2);
    assert_eq!(
        api.get(v1::GetRequest { key: "a".to_owned(), ..Default::default() }, None).await.unwrap().kv,
        None
    );
}

#[tokio::test]
async fn leases_are_listed_page_by_page() {
    let (api, _script) = granted(7).await;
    for id in [3, 9] {
        let name = format!("lock {id}");
        api.grant(v1::GrantRequest { ttl_ms: 1, id, name }, None).await.unwrap();
    }
    let all = api.leases(v1::LeaseListRequest::default(), None).await.unwrap().leases;
    assert_eq!(all.iter().map(|lease| &*lease.name).collect::<Vec<_>>(), ["lock 3", "", "lock 9"]);
    assert!(all.iter().all(|lease| lease.granted_s > 1_700_000_000), "{all:?}");
    let page = async |start_after, limit| {
        let list = api.leases(v1::LeaseListRequest { start_after, limit }, None).await.unwrap();
        (list.leases.iter().map(|lease| lease.id).collect::<Vec<_>>(), list.more)
    };
    assert_eq!(page(0, 2).await, (vec![3, 7], true));
    assert_eq!(page(7, 2).await, (vec![9], false));
    let refused = message(api.leases(v1::LeaseListRequest { start_after: 0, limit: 1001 }, None).await);
    assert_eq!(refused, "limit is 1001 leases, the limit is 1000");
}

#[tokio::test]
async fn pitfall_57_a_write_under_a_lease_that_has_ended_is_refused() {
    let (api, _script) = granted(7).await;
    let set = |if_lease| v1::SetRequest { key: "k".to_owned(), if_lease, ..Default::default() };
    api.set(set(Some(7)), None).await.unwrap();
    let delete = v1::DeleteRequest { key: "k".to_owned(), if_lease: Some(7), ..Default::default() };
    assert_eq!(api.delete(delete.clone(), None).await.unwrap().deleted, 1);
    api.revoke(v1::RevokeRequest { id: 7 }, None).await.unwrap();
    let gone = "not applied: there is no lease 7: it has ended, or was never granted";
    assert_eq!(message(api.set(set(Some(7)), None).await), gone);
    assert_eq!(message(api.delete(delete, None).await), gone);
    let range = v1::DeleteRangeRequest { prefix: "k".to_owned(), if_lease: Some(7), ..Default::default() };
    assert_eq!(message(api.delete_range(range, None).await), gone);
    let txn = v1::TxnRequest { if_lease: Some(7), ..Default::default() };
    assert_eq!(message(api.txn(txn, None).await), gone);
}
